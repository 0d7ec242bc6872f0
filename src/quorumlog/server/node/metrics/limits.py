"""The limits that a cluster can use up over time, each with what to do before it is reached.

``limit_use.py`` measures them, and the condition ``NearLimit`` (``conditions.py``) reports those
that are nearly used up. A new limit needs an entry here, its measurement, and a line in
docs/reference/limits.md.
"""

from typing import Final, NamedTuple

from quorumlog.protocol.names import KAFKA_TRANSACTIONS

NEAR_SHARE: Final = 0.8
"""As in the alert."""


class Limit(NamedTuple):
    """The texts of one limit. ``{name}`` in them stands for the table, topic or node that has it.
    In a command, that is the name of a topic, which needs no quotes.

    Attributes:
        what: completes "the limit of 1,000 ...".
        then: what happens when it is reached.
    """

    what: str
    then: str
    action: str


_MORE_GROUPS: Final = (
    "Stop the consumers that are not needed: `quorumlog group list` shows the groups."
)

LIMITS: Final = {
    "partitions": Limit(
        "partitions in the cluster",
        "new topics, tables and groups are refused",
        "Delete unused topics and groups: see `quorumlog topic list` and `quorumlog group list`.",
    ),
    "created_partitions": Limit(
        "partitions that the cluster has ever created",
        "new tables cannot have leases, which locks, groups and queues need",
        "Reuse topics and groups instead of creating new ones, and plan a move to a new cluster. "
        "Existing tables keep working.",
    ),
    "partition_files": Limit(
        "open files for partitions on {name}",
        "it gets no new replicas",
        "Raise its limit of open files (LimitNOFILE in a systemd unit) and restart it, or add "
        "nodes.",
    ),
    "metadata_bytes": Limit(
        "bytes of metadata",
        "its log is not trimmed any more, and new nodes cannot copy it",
        "Delete unused topics, and purge deleted ones: see `quorumlog topic list` and `quorumlog "
        "topic list --deleted`. The size is measured again with the next snapshot.",
    ),
    "members": Limit(
        "nodes and workers in gossip",
        "further ones cannot join",
        "Run fewer workers, or remove some of the nodes in `quorumlog cluster members`.",
    ),
    "rules": Limit(
        "permission rules",
        "new rules are refused",
        "Remove unused rules, or replace several by a prefix: see `quorumlog permissions list`.",
    ),
    "tokens": Limit(
        "tokens and passwords",
        "new ones are refused",
        "Revoke expired and unused tokens: see `quorumlog token list`.",
    ),
    "quotas": Limit(
        "subjects with a quota",
        "further ones are refused",
        "Replace quotas by the default quota or by a prefix: see `quorumlog quota list`.",
    ),
    "table_bytes": Limit(
        "bytes in table {name}",
        "writes that enlarge it are refused",
        "Delete keys or let them expire sooner, or spread them over several tables. `quorumlog kv "
        "list --count 20 -- {name}` shows some.",
    ),
    "checkpoints": Limit(
        "checkpoints in a partition of {name}",
        "new ones are refused",
        "Delete unused checkpoints: see `quorumlog checkpoint list -- {name}`.",
    ),
    "shared_group_bytes": Limit(
        "bytes of shared Kafka groups",
        "new groups are refused",
        "Delete the unused groups in `quorumlog group list`, or let them expire after a week with "
        "`quorumlog cluster settings --expire-groups-after-s 604800`.",
    ),
    "active_groups": Limit(
        "Kafka groups that {name} coordinates", "further groups wait", _MORE_GROUPS
    ),
    "active_group_bytes": Limit(
        "bytes of subscriptions and assignments on {name}", "further members wait", _MORE_GROUPS
    ),
    "transactional_id_bytes": Limit(
        "bytes of transactional ids",
        "new ids are refused",
        "Let producers reuse their ids: in Flink, use the naming strategy POOLING, or take fewer "
        f"checkpoints. Unused ids expire after 7 days. `quorumlog kv list {KAFKA_TRANSACTIONS} "
        "idle/ --count 20` shows some.",
    ),
    "unfinished_transactions": Limit(
        "unfinished Kafka transactions",
        "new ones wait",
        "Check that all partitions have leaders, and that producers end their transactions. "
        f"`quorumlog kv list {KAFKA_TRANSACTIONS} open/ --count 20` shows some.",
    ),
    "open_transactions": Limit(
        "open Kafka transactions in a partition of {name}",
        "new ones wait",
        "Use fewer producers, or shorter transactions. `quorumlog topic describe -- {name}` shows "
        "the oldest one.",
    ),
}
"""By the label ``limit`` of the metrics."""
