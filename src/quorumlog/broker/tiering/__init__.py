"""The old records of partitions in object storage (docs/design/backups.md).

This package has the formats and the reads. What decides to upload, erase or check is in
``broker/reconcilers/buckets``. In reading order:

- ``objects.py``: the bytes of an object. ``catalog.py``: the list of a partition's objects.
- ``storage.py``: the requests to the bucket. ``registry.py``: its lists of nodes and partitions.
- ``reader.py``, with ``cache.py``: reads for consumers and indexes.
- ``small_uploads.py``, ``deletions.py``, ``page_check.py``: parts of uploads, erasure and checks.
"""
