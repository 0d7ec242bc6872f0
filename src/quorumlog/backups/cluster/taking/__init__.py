"""Takes a backup of a running cluster.

``backup.py`` has the steps. For each partition, ``log_copy.py`` copies the log, and
``object_copy.py`` the records in object storage. ``packs.py`` joins small parts into few objects.
"""
