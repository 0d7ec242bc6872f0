"""What a node does for backups over the network, and for the restore of a topic.

The service Backups (``api/backup_service.py``) passes its requests to these modules:

- ``reading.py`` reads the batches and the state of a Raft group.
- ``object_reading.py`` reads the objects that a partition has in the bucket.
- ``staging.py`` writes the replicas and objects of a topic that is being restored.
"""
