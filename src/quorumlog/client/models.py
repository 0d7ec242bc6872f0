"""The values that the client's calls return, without protobuf.

The functions at the end make them from the messages of a node. A node of an earlier release leaves
out the fields that it does not know, which then are None or empty here. Fields that were added
after a release have defaults, so that programs can still construct these classes.

The *metadata* is the cluster's list of nodes and topics, which a Raft group of its own replicates.
A node's ``role`` is voter or learner of that Raft group. *Gossip* is the protocol by which nodes
find each other and notice failures, and its states are alive, suspect, failed and left. A *worker*
is one process of a node. A *chunk* is records of one ``submit_many`` call that are acknowledged or
fail together.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Generic, NamedTuple

from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.restore_info import RestoreInfo
from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.protocol.topic_id import TopicId, text_of
from quorumlog.scalars import datetime_of
from quorumlog.types import (
    Offset,
    Record,
    V,
    VersionedRecord,
    given_time_ms,
    reduced_record,
    with_event_time,
)


@dataclass(frozen=True, slots=True)
class RecordMetadata:
    """The position of an acknowledged record.

    ``offset`` is None if the record is in the log, but the leader no longer knows its offset. This
    can happen when a retry arrives after many later batches.
    """

    topic: str
    partition: int
    offset: int | None
    timestamp_ms: int


@dataclass(frozen=True, slots=True)
class RunMetadata:
    """The offsets of an acknowledged chunk: ``[base_offset, base_offset + record_count)``.

    ``base_offset`` can be None, as in :class:`RecordMetadata`.
    """

    topic: str
    partition: int
    base_offset: int | None
    record_count: int
    timestamp_ms: int

    @property
    def last_offset(self) -> int | None:
        return None if self.base_offset is None else self.base_offset + self.record_count - 1


@dataclass(frozen=True, slots=True)
class SendSummary:
    """The result of ``send_many``: all ``record_count`` records are acknowledged."""

    record_count: int
    last_offsets: Mapping[int, int | None]
    """The offset of the last record of this call, by partition."""


class ConsumedRecord(NamedTuple, Generic[V]):
    """A record with its topic and partition. The first five fields are those of ``Record``."""

    offset: Offset
    value: V
    key: bytes | None
    headers: Mapping[str, bytes]
    timestamp_ms: int
    topic: str
    partition: int

    @property
    def event_time_ms(self) -> int:
        """The ``timestamp`` that the producer gave, or else ``timestamp_ms``."""
        # A record with such a timestamp is of a subclass that overrides this (`with_event_time`).
        return self.timestamp_ms

    @property
    def event_time(self) -> datetime:
        """``event_time_ms`` as a datetime in UTC."""
        return datetime_of(self.event_time_ms)

    def __reduce__(self) -> tuple[Any, ...]:
        return reduced_record(self, self.headers)


def in_partition(record: Record | VersionedRecord, topic: str, partition: int) -> ConsumedRecord:
    """``record`` with its topic and partition."""
    consumed = tuple.__new__(ConsumedRecord, (*record[:5], topic, partition))
    return with_event_time(consumed, given_time_ms(record))


@dataclass(frozen=True, slots=True)
class OffsetRange:
    """The offsets of a partition: ``[start, end)``."""

    start: int
    end: int


@dataclass(frozen=True, slots=True)
class ReplicaInfo:
    """The state of the replica on ``node`` (an id), as the partition's leader knows it.

    ``state`` is one of

    - in_sync: it responds, and has everything that the leader's log had two seconds ago;
    - behind: it responds, and lacks about ``lag_records`` records, ``lag_bytes`` bytes;
    - silent: it does not respond;
    - closed: its node runs, but has fenced the replica or could not open it, see ``reason``;
    - unknown: the partition has no leader, or its leader runs release 0.1.

    In another state than closed, ``reason`` is empty unless the replica is recovering lost data, or
    its disk is full. The latter is only known if the call has asked for ``usage``.
    """

    node: str
    state: str
    lag_records: int = 0
    lag_bytes: int = 0
    reason: str = ""


@dataclass(frozen=True, slots=True)
class OpenTransactionInfo:
    """The oldest open transaction of Kafka in a partition. Readers stop at its first record.

    ``began_ms`` is when that record was appended, in ms since 1970. ``waiting_records`` are the
    records from there on, also those of other producers. ``transactional_id`` is empty if the
    caller may not describe it, or the coordinator has not named it.
    """

    began_ms: int
    waiting_records: int
    transactional_id: str


@dataclass(frozen=True, slots=True)
class PartitionInfo:
    """A partition as the responding node knows it. If that is the leader, the offsets are
    ``exact``.

    ``leader``, ``replicas`` and ``wanted`` are node ids. ``leader`` is None if no leader is known.
    ``wanted`` are the nodes that the replicas move to, and empty if there is no reassignment.
    ``replica_states`` has the replicas on ``replicas`` and ``wanted``. Only ``describe_topic``
    returns it, and ``open_transaction``. ``is_pinned``: balancing leaves the partition as it is.
    """

    partition: int
    leader: str | None
    replicas: tuple[str, ...]
    term: int
    log_start_offset: int
    high_watermark: int
    exact: bool
    wanted: tuple[str, ...] = ()
    replica_states: tuple[ReplicaInfo, ...] = ()
    is_pinned: bool = field(default=False, kw_only=True)
    open_transaction: OpenTransactionInfo | None = field(default=None, kw_only=True)


@dataclass(frozen=True, slots=True)
class RatesInfo:
    """What clients wrote (``records_in``, ``bytes_in``) and read (``records_out``, ``bytes_out``)
    per second. Each has a number for up to 60 intervals of ``interval_s``. The last is the newest.
    """

    interval_s: int
    records_in: tuple[float, ...]
    bytes_in: tuple[float, ...]
    records_out: tuple[float, ...]
    bytes_out: tuple[float, ...]


@dataclass(frozen=True, slots=True)
class TopicInfo:
    """A topic. All settings are in ``config``. Those of release 0.1 are attributes as well.

    ``id`` distinguishes the topic from deleted topics of the same name. It is empty if a node of
    release 0.1 responded. ``size_bytes`` is that of one replica of all partitions, and
    ``object_bytes`` that in object storage. They and ``rates`` are None unless the call has asked
    for ``usage``, and the nodes have reported it.
    ``kept_until_ms`` is the time until which a deleted topic can be brought back.
    ``warnings`` say what is risky about the topic, such as two replicas, and what to do.
    """

    name: str
    replicas: int
    fsync: str
    partitions: tuple[PartitionInfo, ...]
    retention_ms: int = -1
    retention_bytes: int = -1
    retention_records: int = -1
    segment_bytes: int = -1
    id: str = ""
    config: TopicConfig = field(default_factory=TopicConfig)
    size_bytes: int | None = field(default=None, kw_only=True)
    object_bytes: int | None = field(default=None, kw_only=True)
    rates: RatesInfo | None = field(default=None, kw_only=True)
    kept_until_ms: int | None = field(default=None, kw_only=True)
    warnings: tuple[str, ...] = field(default=(), kw_only=True)


@dataclass(frozen=True, slots=True)
class ReplacementInfo:
    """The replacement of a node that does not respond to the leader of the metadata.

    ``stage`` is counting (the replacement starts in ``remaining_s``), moving, refused (see
    ``reason``) or replaced. That leader has not heard from the node for ``silent_s``. The node
    still has replicas of ``partitions`` partitions.
    """

    stage: str
    silent_s: float
    remaining_s: float
    partitions: int
    reason: str


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """A node of the cluster.

    - ``address``: its gRPC endpoint.
    - ``state``: its state according to gossip. ``rack`` is also from gossip, and may be empty.
    - ``standing``: its membership status in the metadata: active, draining, leaving, removed, or
      empty.
    - ``presence``: present, left or failed, as the metadata record it, or empty.
      ``absent_since_ms`` is when the node was last heard, in ms since 1970, or 0 if it is present.
    - ``replacement``: set if failed nodes are replaced and this node does not respond.
    - ``claimed_by``: the gossip members that have the id of this node, if there are several.
    - ``gossip_address``, ``gossip_name``: address and name in gossip, if they differ from the
      metadata.
    - ``leads``, ``replicas``, ``replicas_in_sync``: the number of partitions that it leads, of its
      replicas, and of those that are in sync (None if no leader reports it).
    - ``lag_records``, ``lag_bytes``: approximately what its replicas lack, in total.
    - ``clock``: whether its wall clock agrees with those of most nodes: confirmed, disputed, alone
      (there is no other clock to compare with), unknown, or empty. ``clock_ahead_ms`` is how far
      it is ahead of the clock of the responding node, or None.
    - ``unreachable``: the error, if other nodes cannot connect to its advertised address.
    - ``tls_mode``: accept, prefer or require; empty without TLS. ``exposed``: whether it accepts
      clear text at an address beyond loopback. ``unauthenticated``: whether callers need neither a
      certificate nor a token there. These are from gossip.
    - ``stored_bytes``: the size of its replicas. ``disk_bytes``, ``free_bytes``: the size and the
      free space of its file system. ``rates``: its traffic. None if it does not report them.
    - ``http_address``: that of its HTTP port according to gossip, or empty.
    - ``workers``: those of a node that has several. Its counts, sizes and rates are then their
      sums, and the rest is that of worker 0. Partitions name workers as their replicas.
    """

    id: str
    name: str
    address: str
    role: str
    state: str
    version: str
    leads: int
    replicas: int
    gossip_address: str
    standing: str = ""
    replacement: ReplacementInfo | None = None
    rack: str = ""
    presence: str = ""
    absent_since_ms: int = 0
    claimed_by: tuple[str, ...] = ()
    gossip_name: str = ""
    replicas_in_sync: int | None = None
    lag_records: int = 0
    lag_bytes: int = 0
    clock: str = ""
    clock_ahead_ms: int | None = None
    unreachable: str = ""
    tls_mode: str = ""
    exposed: bool = False
    unauthenticated: bool = False
    stored_bytes: int | None = field(default=None, kw_only=True)
    disk_bytes: int | None = field(default=None, kw_only=True)
    free_bytes: int | None = field(default=None, kw_only=True)
    rates: RatesInfo | None = field(default=None, kw_only=True)
    http_address: str = field(default="", kw_only=True)
    workers: "tuple[NodeInfo, ...]" = field(default=(), kw_only=True)


@dataclass(frozen=True, slots=True)
class GossipMemberInfo:
    """A gossip member that is not a node of this cluster, or an earlier name of one.

    ``gossip`` is its gossip endpoint. The other fields are as the member reports them, and can be
    empty: a Serf agent has no ``id``, and a node that is not in a cluster yet has no
    ``cluster_id``. ``address`` is its gRPC endpoint.
    """

    id: str
    name: str
    address: str
    state: str
    version: str
    rack: str
    cluster_id: str
    gossip: str


@dataclass(frozen=True, slots=True)
class ClusterSettings:
    """The settings of the cluster, which ``AsyncClient.alter_cluster`` changes and describes:
    ``replace_failed_after_s``, ``metadata_voters``, ``balance``, ``keep_deleted_s`` and
    ``expire_groups_after_s``."""

    replace_failed_after_s: int = 0
    metadata_voters: int = 0
    balance: bool = field(default=False, kw_only=True)
    keep_deleted_s: int = field(default=0, kw_only=True)
    expire_groups_after_s: int = field(default=0, kw_only=True)


@dataclass(frozen=True, slots=True)
class MoveInfo:
    """A partition that should move from the nodes ``replicas`` to ``wanted`` (ids, the preferred
    leader first). ``reason`` is rack, disk, count, bytes or leader. ``copied_bytes`` is the size of
    its new replicas."""

    topic: str
    partition: int
    replicas: tuple[str, ...]
    wanted: tuple[str, ...]
    reason: str
    copied_bytes: int


@dataclass(frozen=True, slots=True)
class BalanceInfo:
    """The result of ``AsyncClient.plan_balance``.

    ``moves`` has at most 1,000 entries. ``obstacle`` tells why no plan can be made now, or is
    empty. ``pinned`` is the number of partitions that balancing leaves as they are.
    """

    moves: tuple[MoveInfo, ...]
    obstacle: str
    pinned: int


@dataclass(frozen=True, slots=True)
class ClosedReplicaInfo:
    """A replica that is closed although its ``node`` (an id) runs. ``topic`` is empty for the
    cluster's metadata."""

    node: str
    topic: str
    partition: int
    reason: str


@dataclass(frozen=True, slots=True)
class ProblemInfo:
    """A condition that needs an operator.

    - ``name``: that of its alert without ``Quorumlog``, such as ``DiskFull``; or
      ``ProblemsUnknown``. Later releases may add names.
    - ``severity``: critical or warning.
    - ``message``, ``action``: what is wrong and where, and what to do. The words may change.
    - ``node`` (an id), ``topic``, ``group`` (also a queue or a checkpoint): what it is about. Each
      can be empty.
    """

    name: str
    severity: str
    message: str
    action: str
    node: str = ""
    topic: str = ""
    group: str = ""


@dataclass(frozen=True, slots=True)
class StopInfo:
    """The result of ``AsyncClient.can_stop``.

    ``obstacles`` has the reasons against it by partition (``TOPIC/PARTITION``, or ``metadata``).
    ``unavailable`` names the partitions that would be unavailable meanwhile, which the caller has
    accepted. Both have at most 100 entries; the counts include all. ``actions`` say what to do
    about the obstacles that may not end by themselves.
    """

    can_stop: bool
    obstacles: Mapping[str, str]
    obstacle_count: int
    unavailable: tuple[str, ...] = ()
    unavailable_count: int = 0
    actions: tuple[str, ...] = field(default=(), kw_only=True)


@dataclass(frozen=True, slots=True)
class ClusterInfo:
    """The cluster as node ``node_id`` knows it. ``leader`` is the leader of the metadata.

    - ``has_majority``: False if that node knows no leader of the metadata. Then nothing can be
      changed, and this information may be outdated.
    - ``partitions_under_replicated``: the number of partitions with a replica that is missing or
      not in sync (:class:`ReplicaInfo`), or None if unknown.
    - ``partitions_unknown``: the number of partitions whose leader does not report their replicas.
    - ``closed``: some of the ``replicas_closed`` closed replicas.
    - ``others``: gossip members that are not in ``nodes``.
    - ``permissions``: whether permissions are on.
    - ``problems``: all that needs an operator, the critical ones first. Empty only if every node
      has reported, and none has found any.
    - ``feature_level``: such as ``"0.3"``; empty if that node does not tell it.
    - ``available_feature_level``: if it is another one, ``raise_feature_level`` can be called.
    - ``restored``: the restore that has created the cluster, or None.
    """

    cluster_id: str
    node_id: str
    version: str
    leader: str | None
    term: int
    commit_index: int
    topics: int
    partitions: int
    partitions_without_leader: int
    nodes: tuple[NodeInfo, ...] = field(default_factory=tuple)
    partitions_moving: int = 0
    settings: ClusterSettings = field(default_factory=ClusterSettings)
    others: tuple[GossipMemberInfo, ...] = ()
    has_majority: bool = True
    partitions_under_replicated: int | None = None
    partitions_unknown: int = 0
    closed: tuple[ClosedReplicaInfo, ...] = ()
    replicas_closed: int = 0
    permissions: bool = False
    problems: tuple[ProblemInfo, ...] = field(default=(), kw_only=True)
    feature_level: str = field(default="", kw_only=True)
    available_feature_level: str = field(default="", kw_only=True)
    restored: RestoreInfo | None = field(default=None, kw_only=True)


def partition_info(message: pb.Partition) -> PartitionInfo:
    return PartitionInfo(
        message.partition,
        message.leader or None,
        tuple(message.replicas),
        message.term,
        message.log_start_offset,
        message.high_watermark,
        message.exact,
        tuple(message.wanted),
        tuple(
            ReplicaInfo(each.node, each.state, each.lag_records, each.lag_bytes, each.reason)
            for each in message.replica_states
        ),
        is_pinned=message.pinned,
        open_transaction=_open_transaction_info(message),
    )


def _open_transaction_info(partition: pb.Partition) -> OpenTransactionInfo | None:
    if not partition.HasField("open_transaction"):
        return None
    opened = partition.open_transaction
    return OpenTransactionInfo(opened.began_ms, opened.waiting_records, opened.transactional_id)


def topic_info(message: pb.Topic) -> TopicInfo:
    config = TopicConfig()._changed_by(message.config)
    return TopicInfo(
        message.name,
        message.replicas,
        config.fsync,
        tuple(partition_info(partition) for partition in message.partitions),
        config.retention_ms,
        config.retention_bytes,
        config.retention_records,
        config.segment_bytes,
        text_of(TopicId(message.id)),
        config,
        size_bytes=message.size_bytes if message.HasField("size_bytes") else None,
        object_bytes=message.object_bytes if message.HasField("size_bytes") else None,
        rates=rates_info(message.rates),
        kept_until_ms=message.kept_until_ms or None,
        warnings=tuple(message.warnings),
    )


def rates_info(message: pb.Rates) -> RatesInfo | None:
    if not message.interval_s:
        return None
    series = message.records_in, message.bytes_in, message.records_out, message.bytes_out
    rounded = [tuple(round(rate, 1) for rate in rates) for rates in series]
    return RatesInfo(message.interval_s, *rounded)


def _node_info(node: pb.Node) -> NodeInfo:
    return NodeInfo(
        node.id,
        node.name,
        node.address,
        node.role,
        node.state,
        node.version,
        node.leads,
        node.replicas,
        node.gossip_address,
        node.standing,
        _replacement_info(node.replacement) if node.HasField("replacement") else None,
        node.rack,
        node.presence,
        node.absent_since_ms,
        tuple(node.claimed_by),
        node.gossip_name,
        node.replicas_in_sync if node.HasField("replicas_in_sync") else None,
        node.lag_records,
        node.lag_bytes,
        node.clock,
        node.clock_ahead_ms if node.HasField("clock_ahead_ms") else None,
        node.unreachable,
        node.tls_mode,
        node.exposed,
        node.unauthenticated,
        stored_bytes=node.stored_bytes if node.HasField("stored_bytes") else None,
        disk_bytes=node.disk_bytes if node.HasField("disk_bytes") else None,
        free_bytes=node.free_bytes if node.HasField("free_bytes") else None,
        rates=rates_info(node.rates),
        http_address=node.http_address,
        workers=tuple(map(_node_info, node.workers)),
    )


def cluster_info(message: pb.ClusterStatus) -> ClusterInfo:
    return ClusterInfo(
        message.cluster_id,
        message.node_id,
        message.version,
        message.leader or None,
        message.term,
        message.commit_index,
        message.topics,
        message.partitions,
        message.partitions_without_leader,
        tuple(map(_node_info, message.nodes)),
        message.partitions_moving,
        cluster_settings(message.settings),
        tuple(_gossip_member_info(each) for each in message.others),
        message.has_majority if message.HasField("has_majority") else bool(message.leader),
        message.partitions_under_replicated
        if message.HasField("partitions_under_replicated")
        else None,
        message.partitions_unknown,
        tuple(
            ClosedReplicaInfo(each.node, each.topic, each.partition, each.reason)
            for each in message.closed
        ),
        message.replicas_closed,
        message.permissions,
        feature_level=message.feature_level,
        available_feature_level=message.available_feature_level,
        restored=_restore_info(message.restored) if message.HasField("restored") else None,
    )


def _restore_info(message: pb.Restore) -> RestoreInfo:
    return RestoreInfo(message.cluster_id, message.backup_ms, message.restore_ms)


def stop_info(message: pb.CanStopResponse) -> StopInfo:
    return StopInfo(
        message.can_stop,
        {each.name: each.reason for each in message.obstacles},
        message.obstacle_count,
        tuple(message.unavailable),
        message.unavailable_count,
        actions=tuple(message.actions),
    )


def _gossip_member_info(message: pb.GossipMember) -> GossipMemberInfo:
    return GossipMemberInfo(
        message.node_id,
        message.name,
        message.address,
        message.state,
        message.version,
        message.rack,
        message.cluster_id,
        message.gossip,
    )


def cluster_settings(message: pb.ClusterSettings) -> ClusterSettings:
    return ClusterSettings(
        message.replace_failed_after_s,
        message.metadata_voters,
        balance=message.balance,
        keep_deleted_s=message.keep_deleted_s,
        expire_groups_after_s=message.expire_groups_after_s,
    )


def balance_info(message: pb.BalancePlan) -> BalanceInfo:
    moves = (
        MoveInfo(
            move.topic,
            move.partition,
            tuple(move.replicas),
            tuple(move.wanted),
            move.reason,
            move.copied_bytes,
        )
        for move in message.moves
    )
    return BalanceInfo(tuple(moves), message.obstacle, message.pinned)


def _replacement_info(message: pb.Replacement) -> ReplacementInfo:
    return ReplacementInfo(
        message.stage,
        message.silent_s,
        message.remaining_s,
        message.partitions,
        message.reason,
    )
