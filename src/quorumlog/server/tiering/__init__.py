"""Keeps the objects in the bucket as the settings of topics and the metadata require.

In reading order:

- ``uploads.py`` moves old records to the bucket, and removes the objects of deleted records.
- ``holders.py`` checks that all nodes of a partition could read an upload.
- ``erasure.py`` writes objects again without the records of deleted streams, and
  ``erasure_checkpoint.py`` lets a new leader continue that.
- ``upkeep.py`` removes the objects of purged topics.
- ``recognition.py`` judges whether a node has the cluster's bucket, and ``identity.py`` collects
  the verdicts of all nodes.
- ``object_check.py`` looks for lost objects.
- ``registry.py`` has the bucket's lists of nodes and partitions.
"""
