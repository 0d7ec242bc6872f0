"""The part of a partition's log that is in object storage (docs/design/backups.md).

:mod:`quorumlog.server.tiering` decides what is uploaded and erased. In reading order:

- ``objects.py``: the bytes of an object. ``catalog.py``: the list of a partition's objects.
- ``storage.py``: the requests to the bucket.
- ``reader.py``, with ``cache.py``: reads for consumers and indexes.
"""
