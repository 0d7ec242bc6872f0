"""The state of replication in ``Admin.Status``: of each node, and of the cluster.

Only the leader of a partition knows which replicas are in sync. The node that serves the call has
asked all nodes for the Raft groups that they lead (``ReplicaStates``). This module compares their
reports with the replicas that the metadata assigns.
"""

from collections import Counter
from collections.abc import Container, Iterator, Mapping, Sequence
from functools import partial
from itertools import combinations, islice
from typing import Final

from quorumlog.protocol._pb import quorumlog_pb2
from quorumlog.protocol.wire_errors import clip
from quorumlog.replication.host import REOPENING
from quorumlog.replication.readiness import Backlog
from quorumlog.server.broker.roles.cluster import MetadataBroker
from quorumlog.server.metadata.growth import DEFAULT_REPLICAS, count_active, replicas_due
from quorumlog.server.metadata.model import PartitionInfo, Topic
from quorumlog.server.metadata.state import MetadataState, names_of
from quorumlog.server.status.redundancy import one_replica_warning, two_replicas_warning
from quorumlog.server.status.reports.replica_states import (
    GroupView,
    ReplicaState,
    ReplicaStates,
    ReplicaView,
)
from quorumlog.server.status.reports.usage import DiskFault, Usage
from quorumlog.server.status.stopping import WAY_OUT_IF_STUCK
from quorumlog.server.status.warnings import UNREACHABLE_S
from quorumlog.types import LOSS_JUMP, METADATA_GROUP, NodeId, RaftGroupId

_MAX_DESCRIPTION_BYTES: Final = 12 * 1024 * 1024
"""Beyond this size, the description of a topic lacks the states of further replicas."""

MAX_CLOSED_NAMED: Final = 20
"""Maximum number of closed replicas that a status lists. It also has the total number."""
MAX_LEADERLESS_NAMED: Final = 5
MAX_PROBLEMS: Final = 5
"""Of one kind."""

TWO_REPLICAS: Final = "TwoReplicas"
REPLICAS_LOADING: Final = "ReplicasLoading"
BATCHES_DAMAGED: Final = "BatchesDamaged"

_LEAST_LOAD: Final = 10_000
"""A smaller state loads within a moment of each start, which is no problem."""

_WAIT_FOR_LOADING: Final = (
    "Wait: a replica gets no leadership until it has loaded. If it falls further behind, reduce "
    "the writes to its partition."
)


class ReplicationSummary:
    """The counts of partitions and replicas, for the cluster and for each node.

    It makes one pass, which takes about a microsecond per partition: partitions with the same
    replicas in the same state are counted together.

    Attributes:
        unknown: the partitions that seem to have a leader, which has not reported them.
        awaiting_repair: those without a leader that have a majority, and damaged batches.
        leaderless: the names of the first few other partitions without a leader.
        leads, holds, in_sync: by node, the partitions that it leads, its replicas, and those of its
            replicas that are in sync.
    """

    def __init__(
        self, broker: MetadataBroker, metadata: MetadataState, states: ReplicaStates | None
    ) -> None:
        """``states`` is None if this node does not know the partitions."""
        self.partitions = self.moving = 0
        self.without_leader = self.under_replicated = self.unknown = self.awaiting_repair = 0
        self.leaderless: list[str] = []
        self.leads: Counter[NodeId] = Counter()
        self.holds: Counter[NodeId] = Counter()
        self.in_sync: Counter[NodeId] = Counter()
        self.reported: Counter[NodeId] = Counter()
        """The number of replicas whose state their leader has reported, by node."""
        self._states = states
        self._metadata = metadata
        alike: Counter[tuple[GroupView, tuple[NodeId, ...], int]] = Counter()
        nodes = count_active(metadata.nodes())
        for topic in metadata.topics():
            self.partitions += len(topic.partitions)
            for partition in topic.partitions:
                view = states.view(partition.group) if states is not None else None
                due = replicas_due(topic, partition, nodes)
                if view is None:
                    self._count_unreported(broker, partition, due)
                else:
                    alike[view, partition.replicas, due] += 1
                if partition.pending_replicas:
                    self.moving += 1
        for (view, replicas, due), count in alike.items():
            self._count_reported(view, replicas, due, count)

    def _count_reported(
        self, view: GroupView, replicas: tuple[NodeId, ...], due: int, count: int
    ) -> None:
        """Count ``count`` partitions that share ``view``. ``due`` is the number of replicas that
        each should have."""
        self.leads[view.leader] += count
        for node in replicas:
            self.holds[node] += count
            self.reported[node] += count
            self.in_sync[node] += count * (node in view.in_sync)
        if len(replicas) < due or not view.in_sync.issuperset(replicas):
            self.under_replicated += count

    def _count_unreported(self, broker: MetadataBroker, partition: PartitionInfo, due: int) -> None:
        self.holds.update(partition.replicas)
        states = self._states
        leader = broker.partition_status(partition.group).leader
        if leader is None or (states is not None and states.has_no_leader(partition.holders)):
            self.without_leader += 1
            if states is not None and _awaits_repair(states, partition):
                self.awaiting_repair += 1
            elif len(self.leaderless) < MAX_LEADERLESS_NAMED:
                topic = self._metadata.topic_of(partition.group)
                self.leaderless.append(f"{topic.name}/{partition.partition}")
            self.under_replicated += 1
            return
        self.leads[leader] += 1
        self.unknown += 1
        self.under_replicated += len(partition.replicas) < due

    def fill_node(self, node: quorumlog_pb2.Node) -> None:
        """Set the fields of ``node`` about its replicas."""
        node_id = NodeId(node.id)
        node.leads = self.leads[node_id]
        node.replicas = self.holds[node_id]
        if self._states is None:
            return
        if node_id in self._states.reports:
            own = self._states.reports[node_id]
            node.clock = own.clock
            if own.oldest_verified_ms is not None:
                node.verified_ms = own.oldest_verified_ms
        if self.reported[node_id]:
            node.replicas_in_sync = self.in_sync[node_id]
        for report in self._states.reports.values():
            for led in report.led:
                for replica in led.view.replicas:
                    if replica.node == node_id:
                        node.lag_records += replica.lag_records
                        node.lag_bytes += replica.lag_bytes

    def fill_status(self, status: quorumlog_pb2.ClusterStatus) -> None:
        """Set the fields of ``status`` about all partitions."""
        status.partitions = self.partitions
        status.partitions_moving = self.moving
        status.partitions_without_leader = self.without_leader
        status.partitions_awaiting_repair = self.awaiting_repair
        status.leaderless.extend(self.leaderless)
        if self._states is None:
            return
        status.partitions_under_replicated = self.under_replicated
        status.partitions_unknown = self.unknown
        for node, report in sorted(self._states.reports.items()):
            for group, reason in report.closed.items():
                if reason == REOPENING:
                    continue  # it needs no operator, and counts as under-replicated meanwhile
                status.replicas_closed += 1
                if len(status.closed) < MAX_CLOSED_NAMED:
                    status.closed.append(self._closed(node, group, reason))
        if self._states.damage:
            status.problems.extend(self._damaged(self._states))
        status.problems.extend(self._loading(self._states))
        status.problems.extend(self._two_replicas())
        status.problems.extend(islice(self._one_replica(), MAX_PROBLEMS))
        status.problems.extend(islice(self._unheard(self._states), MAX_PROBLEMS))
        if not self.under_replicated:
            status.problems.extend(self._voters_behind(self._states))

    def _damaged(self, states: ReplicaStates) -> Iterator[quorumlog_pb2.Problem]:
        from quorumlog.server.status.damage import advice_on

        metadata = self._metadata
        groups = [it for it in sorted(states.damage) if it == METADATA_GROUP or metadata.group(it)]
        critical = partial(quorumlog_pb2.Problem, name=BATCHES_DAMAGED, severity="critical")
        for group in groups[:MAX_PROBLEMS]:
            topic = "" if group == METADATA_GROUP else metadata.topic_of(group).name
            for message, action in advice_on(metadata, group, states.damage[group]):
                yield critical(message=clip(message), action=action, topic=topic)
        if len(groups) > MAX_PROBLEMS:
            yield critical(
                message=f"{len(groups):,} partitions in all have batches that are not repaired",
                action="Solve the others first, or run `quorumlog cluster scrub` for all places.",
            )

    def _loading(self, states: ReplicaStates) -> Iterator[quorumlog_pb2.Problem]:
        """First the replicas that are stuck, then those that lack the most."""
        metadata = self._metadata
        found = sorted(
            (not backlog.error, backlog.done - backlog.total, group, node)
            for group, backlogs in states.loading.items()
            for node, backlog in backlogs.items()
            if group == METADATA_GROUP or metadata.group(group) is not None
            if backlog.error or _is_large(backlog.done, backlog.total)
        )
        for *_, group, node in found[:MAX_PROBLEMS]:
            backlog, partition = states.loading[group][node], metadata.group(group)
            topic, name = "", "the cluster's metadata"
            if partition is not None:
                topic = metadata.topic_of(group).name
                name = f"{topic}/{partition.partition}"
            yield _warning(
                REPLICAS_LOADING,
                f"the replica of {name} on {names_of(metadata, [node])} {backlog.describe()}",
                WAY_OUT_IF_STUCK if backlog.error else _WAIT_FOR_LOADING,
                node=node,
                topic=topic,
            )
        if len(found) > MAX_PROBLEMS:
            message = f"{len(found):,} replicas in all are loading"
            yield _warning(REPLICAS_LOADING, message, _WAIT_FOR_LOADING)

    def _two_replicas(self) -> Iterator[quorumlog_pb2.Problem]:
        """With fewer than three nodes, no command would help. So that is no problem."""
        nodes = count_active(self._metadata.nodes())
        count = 0
        for topic in self._metadata.topics() if nodes >= DEFAULT_REPLICAS else ():
            warning = two_replicas_warning(topic, nodes)
            count += warning is not None
            if warning is not None and count <= MAX_PROBLEMS:
                yield _warning(TWO_REPLICAS, *warning, topic=topic.name)
        if count > MAX_PROBLEMS:
            yield _warning(
                TWO_REPLICAS,
                f"{count:,} topics in all have two replicas",
                "See `quorumlog topic list --all`, and give them three in the same way.",
            )

    def _one_replica(self) -> Iterator[quorumlog_pb2.Problem]:
        nodes = count_active(self._metadata.nodes())
        if nodes < DEFAULT_REPLICAS:
            return
        for topic in self._metadata.topics():
            if warning := one_replica_warning(topic, nodes):
                yield _warning("UnderReplicated", *warning, topic=topic.name)

    def _unheard(self, states: ReplicaStates) -> Iterator[quorumlog_pb2.Problem]:
        """Find nodes that both respond to this one, but not to each other."""
        for one, other in combinations(sorted(states.reports), 2):
            unheard_s = max(
                states.reports[one].unheard_s.get(other, 0),
                states.reports[other].unheard_s.get(one, 0),
            )
            if unheard_s >= UNREACHABLE_S:
                both = " and ".join(names_of(self._metadata, [node]) for node in (one, other))
                yield _warning(
                    "NodeDown",
                    f"{both} run, but do not hear each other",
                    "Check the network between them, and their advertised addresses.",
                )

    def _voters_behind(self, states: ReplicaStates) -> Iterator[quorumlog_pb2.Problem]:
        """The counts are of partitions, so they do not show a running voter of the metadata that
        is not in sync."""
        view = states.view(METADATA_GROUP)
        for replica in states.replicas_of(METADATA_GROUP, view.voters if view else ()):
            is_behind = replica.state in (ReplicaState.BEHIND, ReplicaState.SILENT)
            if is_behind and replica.node in states.reports:
                name = names_of(self._metadata, [replica.node])
                yield _warning(
                    "UnderReplicated",
                    f"the replica of the cluster's metadata on {name} is not in sync",
                    "Stop no other node until it has caught up. If it does not, see its log.",
                    node=replica.node,
                )

    def _closed(self, node: NodeId, group: RaftGroupId, reason: str) -> quorumlog_pb2.ClosedReplica:
        partition = self._metadata.group(group)
        if group == METADATA_GROUP:
            return quorumlog_pb2.ClosedReplica(node=node, reason=reason)
        if partition is None:
            return quorumlog_pb2.ClosedReplica(node=node, topic=f"group {group}", reason=reason)
        return quorumlog_pb2.ClosedReplica(
            node=node,
            topic=self._metadata.topic_of(group).name,
            partition=partition.partition,
            reason=reason,
        )


def _awaits_repair(states: ReplicaStates, partition: PartitionInfo) -> bool:
    """Whether damage explains that it has no leader. A recovery would not help then."""
    group = partition.group
    if group not in states.damage:
        return False
    up = [node for node in partition.replicas if node in states.reports]
    usable = [
        node for node in up if node in states.damage[group] or not states.is_closed(group, node)
    ]
    return 2 * len(usable) > len(partition.replicas)


def _warning(
    name: str, message: str, action: str, *, node: str = "", topic: str = ""
) -> quorumlog_pb2.Problem:
    return quorumlog_pb2.Problem(
        name=name, severity="warning", message=message, action=action, node=node, topic=topic
    )


def correct_leaders(message: quorumlog_pb2.Topic, node_id: NodeId, states: ReplicaStates) -> None:
    """Replace the leaders that the node ``node_id`` assumes by those that have reported.

    A node without a replica only guesses the leader, and has no term. A closed replica remembers
    its last leader. An open one may know a leader that was elected during the survey."""
    for partition in message.partitions:
        group, assumed = RaftGroupId(partition.group), NodeId(partition.leader)
        view = states.view(group)
        if view is not None and states.term(group) >= partition.term:
            partition.leader = view.leader
            partition.term = states.term(group)
        elif not partition.term or any(states.is_closed(group, it) for it in (node_id, assumed)):
            partition.leader = ""


def fill_replica_states(
    message: quorumlog_pb2.Topic, topic: Topic, states: ReplicaStates, usage: Mapping[NodeId, Usage]
) -> None:
    """Add the state of each replica to the description of ``topic``, as far as a message has
    room."""
    full = {node for node, report in usage.items() if report.lacks_space}
    size_bytes = message.ByteSize()
    for described, partition in zip(message.partitions, topic.partitions, strict=True):
        nodes = tuple(dict.fromkeys([*partition.replicas, *partition.pending_replicas]))
        loading = states.loading.get(partition.group, {})
        replicas = _replica_messages(states.replicas_of(partition.group, nodes), full, loading)
        for replica in replicas:
            verified_ms = states.verified_ms(partition.group, NodeId(replica.node))
            if verified_ms is not None:
                replica.verified_ms = verified_ms
        size_bytes += sum(replica.ByteSize() for replica in replicas)
        if size_bytes > _MAX_DESCRIPTION_BYTES:
            return
        described.replica_states.extend(replicas)


def _replica_messages(
    replicas: Sequence[ReplicaView], full: Container[NodeId], loading: Mapping[NodeId, Backlog]
) -> list[quorumlog_pb2.Replica]:
    def reason_of(node: NodeId) -> str:
        if node in full:
            return f"its disk {DiskFault.FULL}"
        return f"it {loading[node].describe()}" if node in loading else ""

    return [
        quorumlog_pb2.Replica(
            node=replica.node,
            state=replica.state,
            lag_records=0 if replica.state is ReplicaState.IN_SYNC else replica.lag_records,
            lag_bytes=0 if replica.state is ReplicaState.IN_SYNC else replica.lag_bytes,
            reason=replica.reason or reason_of(replica.node),
        )
        for replica in replicas
    ]


def _is_large(done: int, total: int) -> bool:
    """A huge ``total`` may be offsets that a recovery has skipped. Those are passed in one step."""
    return (total if total < LOSS_JUMP else min(done, total - done)) >= _LEAST_LOAD
