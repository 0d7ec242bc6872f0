"""Where a consumer group is stored, and for how long (docs/design/tables-and-groups.md).

``store`` is the way to the keys of any group. ``shared`` serves the table that many Kafka groups
share, ``moving`` takes a group from there to a table of its own, and ``expiry`` deletes unused
groups.
"""
