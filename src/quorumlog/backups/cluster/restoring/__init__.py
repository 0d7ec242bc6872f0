"""Restores a new cluster, or one topic, from the backups of a cluster.

``point.py`` reads the logs as they were at one time, and ``partition.py`` adds the records from
object storage. Two kinds of restore write the result:

- ``node.py`` writes the data directory of a new node, with ``plan.py`` and ``new_objects.py``.
- ``topic.py`` sends one topic to a running cluster, with ``fencing.py``.

``lacking.py`` tells without a restore which records a backup lacks.
"""
