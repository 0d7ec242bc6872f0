"""The values that describe a cluster and its nodes. The rules of ``client/models.py`` apply.

Few programs need them, and each dataclass adds a millisecond to an import. So the client imports
this module at its first use.

A node's ``role`` is voter or learner of the metadata's Raft group. *Gossip* is the protocol by
which nodes find each other and notice failures, and its states are alive, suspect, failed and left.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from quorumlog.client.models import RatesInfo, rates_info
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.restore_info import RestoreInfo


@dataclass(frozen=True, slots=True)
class ReplacementInfo:
    """The replacement of a node that does not respond to the leader of the metadata.
    ``client.cluster_status`` returns it as the ``replacement`` of that node.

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
    """A node of the cluster, in ``client.cluster_status().nodes``.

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
    - ``verified_ms``: the oldest ``verified_ms`` (:class:`ReplicaInfo`) of its replicas, including
      the metadata, on all its workers.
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
    stored_bytes: int | None = None
    disk_bytes: int | None = None
    free_bytes: int | None = None
    rates: RatesInfo | None = None
    http_address: str = ""
    workers: "tuple[NodeInfo, ...]" = ()
    verified_ms: int | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class GossipMemberInfo:
    """A gossip member that is not a node of this cluster, or an earlier name of one.
    ``client.cluster_status`` returns these as ``others``.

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
    ``expire_groups_after_s``. ``client.cluster_status`` returns them as ``settings``."""

    replace_failed_after_s: int = 0
    metadata_voters: int = 0
    balance: bool = False
    keep_deleted_s: int = 0
    expire_groups_after_s: int = 0


@dataclass(frozen=True, slots=True)
class MoveInfo:
    """One of the ``moves`` of ``client.plan_balance``: a partition that should move from the nodes
    ``replicas`` to ``wanted`` (ids, the preferred leader first). ``reason`` is rack, disk, count,
    bytes or leader. ``copied_bytes`` is the size of its new replicas."""

    topic: str
    partition: int
    replicas: tuple[str, ...]
    wanted: tuple[str, ...]
    reason: str
    copied_bytes: int


@dataclass(frozen=True, slots=True)
class BalanceInfo:
    """The result of ``client.plan_balance``: the moves that would balance the cluster.

    ``moves`` has at most 1,000 entries. ``obstacle`` tells why no plan can be made now, or is
    empty. ``pinned`` is the number of partitions that balancing leaves as they are.
    """

    moves: tuple[MoveInfo, ...]
    obstacle: str
    pinned: int


@dataclass(frozen=True, slots=True)
class ClosedReplicaInfo:
    """A replica that is closed although its ``node`` (an id) runs, in
    ``client.cluster_status().closed``. ``topic`` is empty for the cluster's metadata."""

    node: str
    topic: str
    partition: int
    reason: str


@dataclass(frozen=True, slots=True)
class ProblemInfo:
    """A condition that needs an operator, in ``client.cluster_status().problems``.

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
    """The result of ``client.can_stop``: whether it is safe to stop a node now.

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
    actions: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ClusterInfo:
    """The result of ``client.cluster_status``: the cluster as node ``node_id`` knows it. ``leader``
    is the leader of the metadata.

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
    problems: tuple[ProblemInfo, ...] = ()
    feature_level: str = ""
    available_feature_level: str = ""
    restored: RestoreInfo | None = None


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
        verified_ms=node.verified_ms if node.HasField("verified_ms") else None,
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
