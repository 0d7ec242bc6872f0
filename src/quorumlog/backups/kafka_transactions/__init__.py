"""Keeps Kafka's transactions whole in a restore (docs/design/backups.md).

1. ``traces.py`` notes what one copied log has of them.
2. ``decisions.py`` chooses from all traces which transactions commit. All others abort.
3. ``repair.py``, in the package above, cuts the logs for that and ends what is still open. The
   restore of one topic rewrites the batches instead (``cluster/restoring/transactions.py``).
"""
