"""Where a consumer group is stored, and for how long (docs/design/kafka.md).

A group has a table of its own, or is a part of the *shared table*. Only groups of Kafka's clients
begin there. ``shared`` serves that table, ``moving`` takes a group from it to a table of its own,
and ``expiry`` deletes unused groups of both kinds.
"""
