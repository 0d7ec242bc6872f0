"""The nodes, topics, partitions and settings in the metadata, and the checks of their values."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Final, NamedTuple

from quorumlog.errors import InvalidArgument, PartitionOutOfRange
from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.types import NodeId, RaftGroupId

MAX_PARTITIONS_PER_TOPIC: Final = 10_000

MAX_PARTITIONS: Final = 50_000
"""Limit of a cluster: every node has all partitions in its metadata."""

MAX_REPLICAS: Final = 0xFFFF
"""Limit of a partition, from the format of Raft configurations."""


FIRST_KEEP_DELETED_S: Final = 86_400
"""The time for which a new cluster keeps deleted topics."""

LOCAL_ADDRESS: Final = "local:0"
"""The address of the node behind ``memory:`` or ``file:``. Nothing can be reached at port 0."""


class MembershipStatus(StrEnum):
    """What operators decided about a node. It does not tell whether the node is up."""

    ACTIVE = "active"
    DRAINING = "draining"
    """The node must not lead a Raft group. It gets a replica only of a new partition that could
    not be created otherwise."""
    LEAVING = "leaving"
    """The node is being removed: its replicas move to other nodes."""


class Liveness(StrEnum):
    """Whether a node is up, as the metadata's leader recorded it
    (:mod:`quorumlog.server.control.liveness`)."""

    PRESENT = "present"
    LEFT = "left"
    """The node announced that it leaves, and is silent since."""
    FAILED = "failed"
    """The node is silent for longer than a restart takes, and did not announce it."""


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """A registered node. ``address`` is the ``host:port`` of its gRPC endpoint."""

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
    group: RaftGroupId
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
    is_pinned: bool = False
    """An operator has chosen its nodes, so balancing leaves it as it is."""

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
    """A topic. ``partitions[n]`` is partition n. A new partition gets ``replicas`` replicas."""

    name: str
    replicas: int
    config: TopicConfig
    partitions: tuple[PartitionInfo, ...]
    target_replicas: int = 0
    """The number of replicas to which the topic grows as nodes join; 0: it is not stored
    (:mod:`quorumlog.server.metadata.growth`)."""
    owner: str = ""
    """The principal that has created it; empty: permissions were off."""
    kafka_settings: Mapping[str, str] = field(default_factory=dict, hash=False)
    """The settings as Kafka's clients have given them (docs/design/kafka.md)."""

    def partition(self, number: int) -> PartitionInfo:
        if not 0 <= number < len(self.partitions):
            raise PartitionOutOfRange(self.name, number, len(self.partitions))
        return self.partitions[number]


class LastBackup(NamedTuple):
    """The newest backup of the cluster. The fields are those of the command ``NoteBackup``."""

    time_ms: int
    max_age_s: int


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

MAX_KEEP_DELETED_S: Final = 366 * 86_400

MIN_EXPIRE_GROUPS_S: Final = 60
"""As in Kafka. With a shorter time, a group could expire while its members restart."""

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
    balance: bool = False
    """The cluster spreads replicas and preferred leaders by itself."""
    keep_deleted_s: int = 0
    """The time for which a deleted topic can be brought back, up to a year."""
    expire_groups_after_s: int = 0
    """A consumer group is deleted after this time without members and commits; 0: never."""

    def changed_by(self, message: metadata_pb2.SetCluster) -> "ClusterSettings":
        """These settings with the fields that are set in ``message``."""
        changed = self
        if message.HasField("replace_failed_after_s"):
            changed = replace(changed, replace_failed_after_s=message.replace_failed_after_s)
        if message.HasField("metadata_voters"):
            changed = replace(changed, metadata_voters=message.metadata_voters)
        if message.HasField("keep_deleted_s"):
            changed = replace(changed, keep_deleted_s=message.keep_deleted_s)
        if message.HasField("expire_groups_after_s"):
            changed = replace(changed, expire_groups_after_s=message.expire_groups_after_s)
        if message.HasField("balance"):
            changed = replace(changed, balance=message.balance)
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
    if message.keep_deleted_s > MAX_KEEP_DELETED_S:
        raise InvalidArgument(
            f"keep_deleted_s must be 0 to {MAX_KEEP_DELETED_S}, not {message.keep_deleted_s}"
        )
    if 0 < message.expire_groups_after_s < MIN_EXPIRE_GROUPS_S:
        raise InvalidArgument(
            f"expire_groups_after_s must be {MIN_EXPIRE_GROUPS_S} or more, or 0 to keep all "
            f"groups, not {message.expire_groups_after_s}"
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
