"""Aggregates: commands on the state of a stream, with snapshots as a cache.

The *state* of a stream is what the program's *fold* function makes of its events. A *command*
decides on that state which events to append. A *snapshot* is a state that is kept, so that the next
command need not fold all events again. In reading order:

- ``api.py`` has the public classes, and ``engine.py`` runs their commands.
- ``states.py`` finds the present state of a stream.
- ``snapshots.py`` defines a snapshot. ``cache.py`` keeps snapshots in memory, and ``files.py`` on
  disk.
- ``state_codec.py`` encodes a state, and finds the classes that it may contain.
- ``calls.py`` lets threads and asyncio share this code.
"""
