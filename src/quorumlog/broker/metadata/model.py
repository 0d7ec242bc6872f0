"""The nodes, topics, partitions and settings in the metadata, and the checks of their values."""

from dataclasses import dataclass, fields, replace
from enum import StrEnum
from typing import Final

from google.protobuf.message import Message

from quorumlog.broker._pb import metadata_pb2
from quorumlog.errors import InvalidArgument
from quorumlog.log.cleaning.retention import Retention
from quorumlog.protocol import table_limits as limits
from quorumlog.types import GroupId, NodeId

FSYNC_MODES: Final = ("always", "interval")

DELETE: Final = "delete"
COMPACT: Final = "compact"
SCAVENGE: Final = "scavenge"
CLEANUP_POLICIES: Final = (DELETE, COMPACT, SCAVENGE)

UNSET: Final = -1
"""For a limit: there is none. For ``segment_bytes``: the setting of the node."""

_DAY_MS: Final = 86_400_000
MAX_RETENTION_MS: Final = 1000 * 366 * _DAY_MS
MIN_SEGMENT_BYTES: Final = 64 * 1024
MAX_SEGMENT_BYTES: Final = 2 << 30
_MAX_COUNT: Final = 2**63 - 1

_BOUNDS: Final = {
    "retention_ms": (1, MAX_RETENTION_MS, "no limit"),
    # The limit includes the headers of the files: a smaller value would delete everything.
    "retention_bytes": (MIN_SEGMENT_BYTES, _MAX_COUNT, "no limit"),
    "retention_records": (1, _MAX_COUNT, "no limit"),
    "segment_bytes": (MIN_SEGMENT_BYTES, MAX_SEGMENT_BYTES, "the setting of the nodes"),
    "min_compaction_lag_ms": (0, MAX_RETENTION_MS, "no minimum"),
    "max_compaction_lag_ms": (0, MAX_RETENTION_MS, "no limit"),
    "tombstone_retention_ms": (0, MAX_RETENTION_MS, "keeping all tombstones"),
    "max_tombstone_retention_ms": (0, MAX_RETENTION_MS, "no limit"),
}
"""The lowest and the highest value of each number in :class:`TopicConfig`, and what ``UNSET``
means."""


@dataclass(frozen=True, slots=True)
class TopicConfig:
    """The configuration of a topic. It applies to each of its partitions.

    A segment is deleted as soon as it exceeds one of the three retention limits, with every
    value of ``cleanup``.

    Attributes:
        fsync: ``always``: an acknowledged record is on the disks of a majority. ``interval``: it is
            in the memory of a majority, and on disk within a second.
        retention_ms: keep the records of this time, in milliseconds; -1: no limit.
        retention_bytes: keep this size of the newest segments; -1: no limit.
        retention_records: keep the newest records, up to this number of offsets; -1: no limit.
        segment_bytes: the size of a segment, the unit of deletion; -1: the setting of the nodes.
        key_index: keep an index of the keys, with versions.
        cleanup: ``delete``: only retention deletes records. ``compact``: also remove each record
            whose key has a newer one. ``scavenge``: also remove the records that a tombstone or
            ``truncate_key`` has deleted, and keep all others. It is for event stores, needs
            ``key_index``, and cannot be changed again.
        min_compaction_lag_ms: do not compact records that are younger than this. A repeated
            ``append_keyed`` is recognized only as long as its records exist.
        max_compaction_lag_ms: compact a partition when a record has waited this long, even if there
            is little to remove or the partition is idle; -1: no limit.
        tombstone_retention_ms: keep a tombstone for this time after all replicas have removed the
            older records of its key; -1: forever.
        max_tombstone_retention_ms: keep it for up to this time if a checkpoint has not passed it;
            -1: no limit.
        table: the topic is a table: only ``client.table`` and its locks write to it. A table has
            one partition, is compacted, and has no retention limit. It cannot be turned off.
    """

    fsync: str = "always"
    retention_ms: int = UNSET
    retention_bytes: int = UNSET
    retention_records: int = UNSET
    segment_bytes: int = UNSET
    key_index: bool = False
    cleanup: str = DELETE
    min_compaction_lag_ms: int = 60_000
    max_compaction_lag_ms: int = _DAY_MS
    tombstone_retention_ms: int = _DAY_MS
    max_tombstone_retention_ms: int = 7 * _DAY_MS
    table: bool = False

    @staticmethod
    def of_new_topic(message: Message) -> "TopicConfig":
        """The defaults, with the fields that are set in ``message``. Tables have other defaults."""
        config = TopicConfig().changed_by(message)
        return TopicConfig().as_table().changed_by(message) if config.table else config

    def as_table(self) -> "TopicConfig":
        """This configuration with the defaults of tables."""
        return replace(
            self,
            segment_bytes=limits.SEGMENT_BYTES,
            cleanup=COMPACT,
            min_compaction_lag_ms=limits.MIN_COMPACTION_LAG_MS,
            table=True,
        )

    @property
    def retention(self) -> Retention:
        return Retention(
            age_s=None if self.retention_ms == UNSET else self.retention_ms / 1000,
            bytes=None if self.retention_bytes == UNSET else self.retention_bytes,
            records=None if self.retention_records == UNSET else self.retention_records,
        )

    def changed_by(self, message: Message) -> "TopicConfig":
        """This configuration with the fields that are set in ``message``, a TopicConfig message of
        the metadata or of the API."""
        named = {field.name: value for field, value in message.ListFields()}
        return replace(
            self, **{each.name: named[each.name] for each in _FIELDS if each.name in named}
        )


_FIELDS: Final = fields(TopicConfig)


def check_topic_config(message: metadata_pb2.TopicConfig) -> None:
    """Raise InvalidArgument if a field has an invalid value. Fields may be missing."""
    if message.fsync and message.fsync not in FSYNC_MODES:
        raise InvalidArgument(f"fsync must be {' or '.join(FSYNC_MODES)}, not {message.fsync!r}")
    if message.cleanup and message.cleanup not in CLEANUP_POLICIES:
        raise InvalidArgument(
            f"cleanup must be delete, compact or scavenge, not {message.cleanup!r}; the retention "
            "limits apply with each of them"
        )
    for name, (lowest, highest, otherwise) in _BOUNDS.items():
        value = getattr(message, name)
        if message.HasField(name) and value != UNSET and not lowest <= value <= highest:
            raise InvalidArgument(
                f"{name} must be {lowest} to {highest}, or {UNSET} for {otherwise}, not {value}"
            )


def check_cleanup(before: TopicConfig, after: TopicConfig) -> None:
    """Raise InvalidArgument unless a topic's settings can change from ``before`` to ``after``."""
    if before.cleanup == SCAVENGE and after.cleanup != SCAVENGE:
        raise InvalidArgument(
            f"cleanup cannot be changed from scavenge to {after.cleanup}: to pause it, set a long "
            "min_compaction_lag_ms"
        )
    if after.cleanup == SCAVENGE and not after.key_index:
        raise InvalidArgument("cleanup scavenge needs the key index: set key_index too")


def check_table(config: TopicConfig, partitions: int) -> None:
    """Raise InvalidArgument if the topic is a table, and could lose keys with these settings."""
    if not config.table:
        return
    if partitions != 1:
        raise InvalidArgument(
            f"a table must have 1 partition, not {partitions}: use several tables"
        )
    if config.cleanup != COMPACT or config.retention != TopicConfig().retention:
        raise InvalidArgument(
            "a table must have cleanup compact and no retention limit: give its keys a time to live"
        )


MAX_PARTITIONS_PER_TOPIC: Final = 10_000

MAX_PARTITIONS: Final = 50_000
"""Limit of a cluster: every node has all partitions in its metadata."""

MAX_REPLICAS: Final = 0xFFFF
"""Limit of a partition, from the format of Raft configurations."""


class MembershipStatus(StrEnum):
    """What operators decided about a node. It does not tell whether the node is up."""

    ACTIVE = "active"
    DRAINING = "draining"
    """The node must not lead a group, and gets no new replicas."""
    LEAVING = "leaving"
    """The node is being removed: its replicas move to other nodes."""


class Liveness(StrEnum):
    """Whether a node is up, as the metadata's leader recorded it
    (:mod:`quorumlog.broker.reconcilers.liveness`)."""

    PRESENT = "present"
    LEFT = "left"
    """The node announced that it leaves, and is silent since."""
    FAILED = "failed"
    """The node is silent for longer than a restart takes, and did not announce it."""


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """``address`` is the ``host:port`` of the node's gRPC endpoint."""

    id: NodeId
    name: str
    address: str
    version: str
    status: MembershipStatus = MembershipStatus.ACTIVE
    liveness: Liveness = Liveness.PRESENT
    absent_since_ms: int = 0
    """The time of the last contact, in ms since the Unix epoch; 0 while the node is present."""

    def has_same_identity(self, other: "NodeInfo") -> bool:
        """Whether both have the same id, name, address and release."""
        mine = (self.id, self.name, self.address, self.version)
        return mine == (other.id, other.name, other.address, other.version)


@dataclass(frozen=True, slots=True)
class PartitionInfo:
    """A partition: its Raft group and the nodes that replicate it.

    The first replica is the preferred leader. During a reassignment, any of :attr:`holders` may be
    a member of the group.
    """

    partition: int
    group: GroupId
    replicas: tuple[NodeId, ...]
    """The voters of the group, as its leader last reported them."""
    pending_replicas: tuple[NodeId, ...] = ()
    """The voters after the present reassignment; empty if there is none."""
    superseded_replicas: tuple[NodeId, ...] = ()
    """The pending replicas of earlier reassignments that were replaced before they were complete,
    sorted. They may be members of the group."""
    reassignment_index: int = 0
    """Index of the metadata command that began the last reassignment; 0: there was none."""
    config_index: int = 0
    """Through this index of the group's log, ``replicas`` is the newest configuration; 0: the
    replicas are those with which the partition was created."""

    @property
    def target(self) -> tuple[NodeId, ...]:
        """The replicas after the present reassignment, if there is one."""
        return self.pending_replicas or self.replicas

    @property
    def holders(self) -> tuple[NodeId, ...]:
        """The nodes that must not delete their data of the partition, sorted."""
        if not self.pending_replicas:
            return tuple(sorted(self.replicas))
        return tuple(sorted({*self.replicas, *self.pending_replicas, *self.superseded_replicas}))


@dataclass(frozen=True, slots=True)
class Topic:
    """``partitions[n]`` is partition n. A new partition gets ``replicas`` replicas."""

    name: str
    replicas: int
    config: TopicConfig
    partitions: tuple[PartitionInfo, ...]
    target_replicas: int = 0
    """The number of replicas to which the topic grows as nodes join; 0: it is not stored
    (:mod:`quorumlog.broker.metadata.growth`)."""


def check_partition_count(partitions: int) -> None:
    if not 1 <= partitions <= MAX_PARTITIONS_PER_TOPIC:
        raise InvalidArgument(
            f"a topic must have 1 to {MAX_PARTITIONS_PER_TOPIC} partitions, not {partitions}"
        )


def check_replica_count(replicas: int, candidates: int) -> None:
    """Raise InvalidArgument unless ``candidates`` nodes are enough for ``replicas`` replicas."""
    if replicas < 1:
        raise InvalidArgument("a partition must have at least 1 replica, not 0")
    if replicas > candidates:
        nodes = "1 node is" if candidates == 1 else f"{candidates} nodes are"
        raise InvalidArgument(
            f"{replicas} replicas need {replicas} live nodes, but only {nodes} available: ask "
            "for fewer replicas or start more nodes"
        )


MIN_REPLACE_FAILED_S: Final = 5
"""With a shorter time, a node could be replaced while it restarts."""

MAX_REPLACE_FAILED_S: Final = 604_800

VOTER_COUNTS: Final = (0, 3, 5)
"""The valid values of ``metadata_voters``."""

MAX_NAMED_VOTERS: Final = 5


@dataclass(frozen=True, slots=True)
class ClusterSettings:
    """Settings of the whole cluster.

    They are part of the metadata, not of the nodes' settings: every leader must use the same
    values, and operators can change them without a restart.
    """

    replace_failed_after_s: int = 0
    """The replicas of a node move to other nodes after the metadata's leader has not heard from it
    for this time; 0: never. 5 to 604,800 (a week). A shorter time restores full redundancy sooner.
    It also copies data in vain if the node returns."""
    metadata_voters: int = 0
    """The number of voters of the cluster's metadata: 3 or 5, if there are enough nodes. 0: three,
    or five if the cluster was formed with more than three voters or an operator added some."""
    named_voters: tuple[NodeId, ...] = ()
    """The nodes that operators named as voters, the newest last: the cluster prefers them."""

    def changed_by(self, message: metadata_pb2.SetCluster) -> "ClusterSettings":
        """These settings with the fields that are set in ``message``."""
        changed = self
        if message.HasField("replace_failed_after_s"):
            changed = replace(changed, replace_failed_after_s=message.replace_failed_after_s)
        if message.HasField("metadata_voters"):
            changed = replace(changed, metadata_voters=message.metadata_voters)
        if message.HasField("named_voters"):
            named = tuple(NodeId(node) for node in message.named_voters.nodes)
            changed = replace(changed, named_voters=named)
        return changed


def check_cluster_settings(message: metadata_pb2.SetCluster) -> None:
    """Raise InvalidArgument if a field has an invalid value."""
    seconds = message.replace_failed_after_s
    if seconds and not MIN_REPLACE_FAILED_S <= seconds <= MAX_REPLACE_FAILED_S:
        raise InvalidArgument(
            f"replace_failed_after_s must be {MIN_REPLACE_FAILED_S} to {MAX_REPLACE_FAILED_S}, "
            f"or 0 to never replace a failed node, not {seconds}"
        )
    if message.metadata_voters not in VOTER_COUNTS:
        raise InvalidArgument(
            f"metadata_voters must be 3 or 5, or 0 to let the cluster choose, not "
            f"{message.metadata_voters}"
        )
    if len(message.named_voters.nodes) > MAX_NAMED_VOTERS:
        raise InvalidArgument(
            f"at most {MAX_NAMED_VOTERS} voters can be named, not {len(message.named_voters.nodes)}"
        )


@dataclass(frozen=True, slots=True)
class RestoreInfo:
    """The restore that has created a cluster. Times are in ms since the Unix epoch.

    Attributes:
        cluster_id: the cluster that was backed up.
        backup_ms: when the oldest of the backups was complete.
        restore_ms: when they were restored.
    """

    cluster_id: str
    backup_ms: int
    restore_ms: int
