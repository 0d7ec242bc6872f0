"""Object storage: S3, Google Cloud Storage, Azure, or a folder.

These are the implementations of :class:`quorumlog._base.ports.Bucket`, for the old records of
topics and for backups. ``locations.py`` chooses between ``folder.py`` and ``cloud.py``, whose
errors ``failures.py`` explains. ``read_only.py`` wraps either of them.
"""
