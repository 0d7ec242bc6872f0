"""Backs up a whole cluster over the network to a bucket, and restores it (docs/design/backups.md).

This code runs in the process of the command, and not in a node. In reading order:

- ``stored/``: what a backup consists of, and how it is read and written.
- ``calls.py``: the requests to the nodes.
- ``taking/``: makes a backup.
- ``restoring/``: makes a new cluster or one topic from backups.
- ``catalogs.py``: finds out from a log which records are in object storage, for both directions.
- ``to_directory.py``: ``client.backup``, which is a backup that is restored at once.
"""
