"""Loads the pickles that earlier releases have made of frozen dataclasses with slots.

Such a pickle has the values of the fields in a list, without names. The standard ``__setstate__``
leaves a later field unset, or gives it the value of another. ``import_paths.py`` finds the classes.
"""

from collections.abc import Sequence
from dataclasses import MISSING, fields
from typing import Any, Final

ADDED_FIELDS: Final = {
    "ClusterInfo": [
        "has_majority partitions_under_replicated partitions_unknown closed replicas_closed "
        "permissions",
        "problems feature_level available_feature_level restored",
    ],
    "ClusterSettings": ["metadata_voters", "balance keep_deleted_s", "expire_groups_after_s"],
    "Compaction": ["keeps_history"],
    "ConsumedBatch": ["end codec"],
    "CopiedLog": ["left_out", "committed_offset"],
    "Finding": ["advice"],
    "GroupPartition": ["is_blocked", "deleted", "stuck"],
    "ImportedLogs": ["tables", "left_out"],
    "LoadedStream": ["_newest"],
    "LogConfig": ["is_segment_full"],
    "NewEvent": ["timestamp", "tags"],
    "NodeBackup": ["left_out", "missing"],
    "NodeConfig": [
        "compaction_bytes_s disk_reserve_bytes gossip_advertise stream_port tls_ca tls_cert "
        "tls_key tls_mode http http_api http_hosts metrics_max_names auth_mode audit_log",
        "initial_feature_level kafka kafka_advertise kafka_auto_partitions object_storage "
        "object_cache_bytes workers",
        "memory_bytes",
    ],
    "NodeInfo": [
        "replicas_in_sync lag_records lag_bytes clock clock_ahead_ms unreachable tls_mode exposed"
        " unauthenticated",
        "stored_bytes disk_bytes free_bytes rates http_address workers",
        "verified_ms",
    ],
    "PartitionInfo": ["replica_states", "is_pinned", "open_transaction"],
    "RecordData": ["timestamp"],
    "RecoveryReport": ["was_created"],
    "ReplicaInfo": ["verified_ms"],
    "ReplicatedConfig": ["stream_port"],
    "ReplicationConfig": [
        "state_batch_bytes state_offset_bytes reserve_bytes clock_interval_s clock_tolerance_s "
        "idle_after_s",
        "is_alone is_read_only",
        "journal",
        "small_backlog",
    ],
    "RestoredNode": ["is_consistent notes", "left_out needed_folders", "expired"],
    "StopInfo": ["actions"],
    "TopicConfig": [
        "protected local_retention_ms local_retention_bytes",
        "compression",
        "loss_guard",
    ],
    "TopicInfo": ["id config", "size_bytes object_bytes rates kept_until_ms", "warnings"],
}
"""For each class, the fields that successive releases have added. A new last field with a default
loads without an entry, except in a subclass with fields of its own."""


def restore_fields(value: Any, class_name: str, state: Sequence[Any]) -> None:
    """Set the fields of ``value`` from ``state``. Those that it omits get their defaults."""
    declared = fields(value)
    names = _pickled_names([each.name for each in declared], class_name, len(state))
    # A pickle of a later release has further values.
    pickled = dict(zip(names, state, strict=False))
    for each in declared:
        if each.name in pickled:
            object.__setattr__(value, each.name, pickled[each.name])
        elif each.default is not MISSING:
            object.__setattr__(value, each.name, each.default)
        elif each.default_factory is not MISSING:
            object.__setattr__(value, each.name, each.default_factory())


def _pickled_names(present: list[str], class_name: str, count: int) -> list[str]:
    """The fields of the release that had ``count`` of them, or else the present ones."""
    names = present
    for added in reversed(ADDED_FIELDS.get(class_name, [])):
        if len(names) > count:
            names = [name for name in names if name not in added.split()]
    return names if len(names) == count else present
