"""The origin of a cluster that was restored from backups."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class RestoreInfo:
    """The restore that has created a cluster: ``client.cluster_status().restored``. Times are in ms
    since the Unix epoch.

    Attributes:
        cluster_id: the cluster that was backed up.
        backup_ms: when the oldest of the backups was complete.
        restore_ms: when they were restored, or when a restored single node first started. The age
            limits of topics count from this time at the earliest.
    """

    cluster_id: str
    backup_ms: int
    restore_ms: int
