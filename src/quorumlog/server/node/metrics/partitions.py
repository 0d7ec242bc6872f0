"""The metrics of the replicas on a node: their Raft state, their topics and their tables.

A node may have thousands of replicas, too many for a series each. So their figures are summed: for
the node, for each topic, and for each other node that follows this one. ``group`` is always the
Raft group of a partition here.

The *label* of a topic is its name, for at most ``max_names`` topics. All others share one label.
"""

import math
from collections import Counter
from typing import Final

from quorumlog._base.runtime.metrics import NameLimit, Samples
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.tables.server import TableServer
from quorumlog.protocol.names import LOCKS_TABLE, is_internal_table
from quorumlog.replication.host import GroupHost
from quorumlog.replication.replica import Replica
from quorumlog.server.broker.tables import NodeTables
from quorumlog.server.control.controller import Controller
from quorumlog.server.metadata.growth import count_active, replicas_due
from quorumlog.server.metadata.model import Topic
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.node.metrics import families as f
from quorumlog.server.node.metrics.conditions import LatePurge
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.server.partition.traffic import Traffic
from quorumlog.server.partition.transaction_values import MANY_ABORTED
from quorumlog.server.partition.uploaded import aborted_of, catalog_of, count_offsets, start_of
from quorumlog.server.status.held_back import held_back_in
from quorumlog.server.status.redundancy import needs_third_replica
from quorumlog.server.status.reports.replica_states import ReplicaState, seen_by_leader
from quorumlog.server.tiering.erasure import ErasureStatus
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

INTERNAL: Final = "(internal)"
"""The label of the tables of groups, queues, deduplication and outboxes."""

METADATA: Final = "(metadata)"

_STATES: Final = ("leader", "follower", "leaderless", "recovering", "closed")


def peer_labels(metadata: MetadataState, own: NodeId) -> dict[NodeId, str]:
    """The names of the other nodes of the cluster."""
    return {node.id: node.name or node.id for node in metadata.nodes() if node.id != own}


class PartitionMetrics:
    """The part of the metrics that visits each replica, once for each collection.

    It takes the counts out of the replicas and keeps their sums. So a counter does not decrease
    when a replica moves to another node.

    Attributes:
        labels: the label of the topic of each replica, as of the last scrape.
        late_purges: by label, the partition with the most aborted transactions, if it has too many.
    """

    def __init__(
        self, host: GroupHost, controller: Controller, tables: NodeTables, max_names: int
    ) -> None:
        self.labels: dict[RaftGroupId, str] = {}
        self.late_purges: dict[str, LatePurge] = {}
        self._host = host
        self._controller = controller
        self._metadata = controller.metadata
        self._tables = tables
        self._names = NameLimit(max_names)
        self._traffic: dict[str, Traffic] = {}
        self._expired_leases: Counter[str] = Counter()

    async def collect(self, samples: Samples) -> None:
        sums = _Sums()
        nodes = count_active(self._metadata.nodes())
        labels: dict[RaftGroupId, str] = {}
        late_purges: dict[str, LatePurge] = {}
        # A copy, because replicas are opened and closed during the pauses.
        for group, replica in self._host.replicas.copy().items():
            await defer_if_long(Work.REQUEST)
            machine = replica.state_machine
            partition = self._metadata.group(group)
            if partition is None or not isinstance(machine, PartitionMachine):
                continue
            topic = self._metadata.topic_of(group)
            label = labels[group] = self._label_of(topic)
            if label not in self._traffic:
                self._traffic[label] = Traffic()
            self._traffic[label].take_from(machine.traffic)
            sums.add_replica(replica)
            sums.add_verified(label, self._controller.survey.verified_ms(group))
            # Only the leader adds the figures of a partition, so that the cluster counts it once.
            if replica.serving:
                lacks = len(partition.replicas) < replicas_due(topic, partition, nodes)
                sums.add_leader(replica, label, self._host.node_id, lacks)
                sums.two_replicas += needs_third_replica(topic, partition, nodes)
                if (erasure := self._controller.erasure_status(group)) is not None:
                    sums.add_erasure(erasure, label)
                if machine.transactions.is_used:
                    _add_transactions(samples, replica, label, self._controller.cluster_time_ms())
                    name = f"{topic.name}/{partition.partition}"
                    self._note_late_purge(late_purges, replica, label, name)
            if (server := self._tables.server_of(group)) is not None:
                self._expired_leases[label] += server.expired_leases
                server.expired_leases = 0
                await _add_table(samples, server, label)
        sums.add_verified(METADATA, self._controller.survey.verified_ms(METADATA_GROUP))
        # These could not be opened, so the loop has not seen them.
        sums.states["closed"] += len(self._controller.closed_partitions().keys() - labels.keys())
        self.labels = labels
        self.late_purges = late_purges
        self._forget_others(set(labels.values()))
        sums.write(samples)
        for node, peer in peer_labels(self._metadata, self._host.node_id).items():
            sums.write_follower(samples, node, peer)
        self._write_counters(samples)

    def _note_late_purge(
        self, found: dict[str, LatePurge], replica: Replica, label: str, name: str
    ) -> None:
        """Put the partition ``name`` into ``found`` if it has too many aborted transactions, and
        more than the others with its ``label``."""
        count = len(aborted_of(replica) or ())
        if count < MANY_ABORTED or (label in found and found[label].aborted >= count):
            return
        names = {node.id: node.name for node in self._metadata.nodes()}
        nodes = [names.get(node) or node for node in self._controller.purge_waits_for(replica)]
        found[label] = LatePurge(name, count, nodes)

    def _label_of(self, topic: Topic) -> str:
        if topic.config.table and is_internal_table(topic.name):
            return LOCKS_TABLE if topic.name == LOCKS_TABLE else INTERNAL
        return self._names.label_of(topic.name)

    def _forget_others(self, labels: set[str]) -> None:
        """Drop the sums of topics that have no replica here any more, so that their labels become
        free."""
        self._names.keep(labels)
        for label in self._traffic.keys() - labels:
            del self._traffic[label], self._expired_leases[label]

    def _write_counters(self, samples: Samples) -> None:
        for label, traffic in self._traffic.items():
            samples.set(f.APPENDED_RECORDS, traffic.appended_records, label)
            samples.set(f.APPENDED_BYTES, traffic.appended_bytes, label)
            samples.set(f.FETCHED_RECORDS, traffic.fetched_records, label)
            samples.set(f.FETCHED_BYTES, traffic.fetched_bytes, label)
        for label, count in self._expired_leases.items():
            samples.set(f.EXPIRED_LEASES, count, label)


class _Sums:
    """The sums of the gauges of all replicas, during one collection."""

    def __init__(self) -> None:
        self.states = dict.fromkeys(_STATES, 0)
        self.two_replicas = 0
        self._quiesced = self._under_replicated = self._uncommitted = self._unapplied = 0
        # By the label of the topic:
        self._records: Counter[str] = Counter()
        self._uploaded: Counter[str] = Counter()
        self._erased_offsets: dict[str, int] = {}
        self._verified_ms: dict[str, int] = {}
        # By that label, the obstacle and the folder in the bucket:
        self._stuck_erasures: Counter[tuple[str, str, str]] = Counter()
        # By the node of the follower:
        self._behind: Counter[NodeId] = Counter()
        self._lag_records: Counter[NodeId] = Counter()
        self._lag_s: dict[NodeId, float] = {}

    def add_replica(self, replica: Replica) -> None:
        self.states[_state_of(replica)] += 1
        self._quiesced += replica.core.quiesced
        self._unapplied += max(replica.core.commit_index - replica.applied_index, 0)

    def add_verified(self, label: str, time_ms: int) -> None:
        self._verified_ms[label] = min(self._verified_ms.get(label, time_ms), time_ms)

    def add_leader(
        self, replica: Replica, label: str, node_id: NodeId, lacks_replicas: bool
    ) -> None:
        """Add a partition that this node leads. ``lacks_replicas``: it has fewer replicas than it
        should have, even if all of them are in sync."""
        offsets = range(start_of(replica), replica.high_watermark.value)
        self._records[label] += count_offsets(replica, offsets)
        if (catalog := catalog_of(replica)) is not None:
            self._uploaded[label] += catalog.size_bytes
        self._uncommitted += replica.log.last_index - replica.core.commit_index
        views = seen_by_leader(node_id, replica)
        behind = [view for view in views if view.state is not ReplicaState.IN_SYNC]
        self._under_replicated += lacks_replicas or bool(behind)
        for view in behind:
            self._behind[view.node] += 1
            self._lag_records[view.node] += view.lag_records
            lag_s = replica.lag_s(view.node)
            if math.isfinite(lag_s):
                self._lag_s[view.node] = max(self._lag_s.get(view.node, 0.0), lag_s)

    def add_erasure(self, erasure: ErasureStatus, label: str) -> None:
        """Add how far deleted records of a partition are erased from object storage, and what
        prevents more."""
        lowest = self._erased_offsets.get(label, erasure.complete_to)
        self._erased_offsets[label] = min(lowest, erasure.complete_to)
        if erasure.obstacle is not None:
            for folder in erasure.folders or [""]:
                self._stuck_erasures[label, erasure.obstacle.value, folder] += 1

    def write(self, samples: Samples) -> None:
        for state, count in self.states.items():
            samples.set(f.REPLICAS, count, state)
        samples.set(f.QUIESCED, self._quiesced)
        samples.set(f.UNDER_REPLICATED, self._under_replicated)
        samples.set(f.TWO_REPLICAS, self.two_replicas)
        samples.set(f.UNCOMMITTED, self._uncommitted)
        samples.set(f.UNAPPLIED, self._unapplied)
        for label, count in self._records.items():
            samples.set(f.TOPIC_RECORDS, count, label)
        for label, size_bytes in self._uploaded.items():
            samples.set(f.OBJECT_BYTES, size_bytes, label)
        for label, offset in self._erased_offsets.items():
            samples.set(f.ERASED_OFFSET, offset, label)
        for label, time_ms in self._verified_ms.items():
            samples.set(f.VERIFIED, time_ms / 1000, label)
        for labels, count in self._stuck_erasures.items():
            samples.set(f.ERASURE_STUCK, count, *labels)

    def write_follower(self, samples: Samples, node: NodeId, peer: str) -> None:
        samples.add(f.FOLLOWERS_BEHIND, self._behind[node], peer)
        samples.add(f.FOLLOWER_LAG_RECORDS, self._lag_records[node], peer)
        samples.raise_to(f.FOLLOWER_LAG_SECONDS, self._lag_s.get(node, 0.0), peer)


def _state_of(replica: Replica) -> str:
    if not replica.takes_part:
        return "closed"
    if replica.core.recovering:
        return "recovering"
    if replica.core.leadership is not None:
        return "leader"
    return "leaderless" if replica.core.leader_id is None else "follower"


def _add_transactions(samples: Samples, replica: Replica, label: str, now_ms: int) -> None:
    """Add a partition that this node leads, and that has had a transaction of Kafka."""
    age_s, waiting_records = 0.0, 0
    if (held := held_back_in(replica)) is not None:
        age_s = max(now_ms - held.began_ms, 0) / 1000
        waiting_records = held.waiting_records
    samples.raise_to(f.OPEN_TRANSACTION_AGE, age_s, label)
    samples.add(f.HELD_BACK_RECORDS, waiting_records, label)
    samples.raise_to(f.ABORTED_TRANSACTIONS, len(aborted_of(replica) or ()), label)


async def _add_table(samples: Samples, server: TableServer, label: str) -> None:
    """Add the figures of a table's partition. Each replica adds its memory, and only the leader the
    rest."""
    state = server.replica.state
    samples.add(f.TABLE_MEMORY, state.size_bytes, label)
    if not server.replica.log.term:
        return
    holders = waiters = 0
    # Each lock has a queue of leases: those that hold it, and then those that wait.
    for queue in list(state.queues.values()):
        await defer_if_long(Work.REQUEST)
        holding = queue.holders
        holders += holding
        waiters += len(queue.leases) - holding
    samples.add(f.TABLE_KEYS, state.keys.count(), label)
    samples.add(f.LEASES, len(state.leases), label)
    samples.add(f.LOCK_HOLDERS, holders, label)
    samples.add(f.LOCK_WAITERS, waiters, label)
    samples.add(f.TRANSACTIONS, len(state.parts), label)
