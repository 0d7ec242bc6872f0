"""Connects the parts of a node's metrics, and reads those that need no visit of each replica.

A node counts as it works, but gathers its figures only when they are asked for::

    the parts ──> Scraper ──> the text for Prometheus, at /metrics
                     └──────> ProblemWatch ──> the problems in `quorumlog cluster status`

A *part* is a function that adds the values of some metrics to ``Samples``. Parts that visit many
replicas or tokens call ``defer_if_long``, with which they let other tasks run in between.

``node/node.py`` creates one :class:`NodeMetrics` in each worker. The node of a ``file:`` address
creates it only when a client asks for the status. ``families.py`` (``f``) declares the metrics. The
arguments of ``samples.set`` are the metric, its value, and the values of its labels.
"""

import time
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

import quorumlog
from quorumlog._base.ports import MemberState
from quorumlog._base.runtime.metrics import OTHER, Histogram, RequestMetrics, Samples
from quorumlog._base.runtime.scheduler import scheduler_of_loop
from quorumlog._base.runtime.system import descriptor_limit
from quorumlog._shared.net.peer_calls import PeerCalls
from quorumlog.replication.readiness import KEY_INDEX, LOG, TABLE
from quorumlog.server.access.quotas.tenants import Tenants
from quorumlog.server.metadata.growth import count_machines
from quorumlog.server.node.config import NodeConfig
from quorumlog.server.node.core import NodeCore, Resources
from quorumlog.server.node.metrics import families as f
from quorumlog.server.node.metrics.checkpoint_lag import CheckpointLagMetrics
from quorumlog.server.node.metrics.damage import DamageMetrics, kept_files
from quorumlog.server.node.metrics.expiry import add_certificates, add_tokens
from quorumlog.server.node.metrics.files import FileMetrics
from quorumlog.server.node.metrics.group_lag import GroupLagMetrics
from quorumlog.server.node.metrics.limit_use import LimitMetrics
from quorumlog.server.node.metrics.partitions import PartitionMetrics, peer_labels
from quorumlog.server.node.metrics.problems import ProblemWatch
from quorumlog.server.node.metrics.quotas import add_quotas
from quorumlog.server.node.metrics.scraper import Scraper
from quorumlog.server.status.backlogs import backlogs_at
from quorumlog.server.status.gossip_view import without_removed
from quorumlog.server.status.reports.bucket import BucketFault
from quorumlog.types import METADATA_GROUP

if TYPE_CHECKING:
    from quorumlog._shared.net.http_server.server import HttpServer
    from quorumlog._shared.net.tls.certificates import NodeCertificates
    from quorumlog.api.peers.streams import GrpcPeers
    from quorumlog.discovery.gossip import Gossip


class NodeMetrics:
    """All metrics of one node.

    Args:
        requests: the counts and durations of the node's calls.
        network: the node's gossip and its connections to other nodes. None: it has no network.
        other_clusters: returns a message and an action for each node of another cluster.
        loop_delays: how late the event loop runs. None: a node that may sleep does not measure it.

    Attributes:
        scraper: collects the metrics.
        problems: finds problems in them.
        limits: measures the use of the cluster's limits.
        http: the HTTP server, for its connections and responses. The node sets it when it exists.
        tenants: the clients' use of their quotas. The node sets it when it exists.
    """

    def __init__(
        self,
        *,
        name: str,
        config: NodeConfig,
        core: NodeCore,
        resources: Resources,
        requests: RequestMetrics,
        is_ready: Callable[[], bool],
        calls: PeerCalls,
        network: "tuple[Gossip, GrpcPeers] | None" = None,
        certificates: "NodeCertificates | None" = None,
        other_clusters: Callable[[], Sequence[tuple[str, str]]] = tuple,
        loop_delays: Histogram | None = None,
    ) -> None:
        host, controller, tables = core.host, core.controller, core.broker.tables
        disk, executor, clock = resources.disk, resources.executors.disk, resources.clock
        self.http: HttpServer | None = None
        self.tenants: Tenants | None = None
        self._storage = core.broker.storage
        self._admission = core.broker.admission
        self._response_memory = core.broker.response_memory
        self._max_names = config.metrics_max_names
        self._started_s = time.time()
        self._identity = (host.node_id, name, config.rack, quorumlog.__version__)
        """The labels of ``quorumlog_node_info``, but for the id of the cluster, which comes
        later."""
        self._loop_delays = loop_delays
        self._counted = requests
        self._is_ready = is_ready
        self._host = host
        self._controller = controller
        self._network = network
        self._clock = clock
        self._certificates = certificates
        self._other_clusters = other_clusters
        self._damage = DamageMetrics(host, controller.metadata)
        limit = config.metrics_max_names
        partitions = PartitionMetrics(host, controller, tables, limit)
        groups = GroupLagMetrics(
            host, controller.metadata, tables, partial(backlogs_at, calls), limit
        )
        files = FileMetrics(host, disk, config.data_dir, executor, lambda: partitions.labels)
        self.limits = LimitMetrics(name, host, controller, tables, network[0] if network else None)
        self.scraper = Scraper(
            {
                "node": self._collect,
                "partitions": partitions.collect,
                "files": files.collect,
                "groups": groups.collect,
                "checkpoints": CheckpointLagMetrics(host, controller.metadata, limit).collect,
                "tokens": self._add_tokens,
                "quotas": self._add_quotas,
                "limits": self.limits.collect,
            }
        )
        self.problems = ProblemWatch(
            node_id=host.node_id,
            name=name,
            clock=clock,
            scraper=self.scraper,
            read_node=self._read_node,
            refusal=lambda: certificates.refusal if certificates is not None else "",
            calls=calls,
            waiting_moves=lambda: controller.move_room.waiting,
            bucket_fault=lambda: controller.bucket.reason,
            late_purges=lambda: partitions.late_purges,
            damaged=self._damage.only_copies,
            repairs=self._damage.recent_repairs,
            unreadable=self._damage.unreadable,
            quarantined=lambda: kept_files(controller),
            other_clusters=other_clusters,
        )

    async def close(self) -> None:
        await self.problems.close()
        await self.scraper.close()

    async def _collect(self, samples: Samples) -> None:
        self._read_node(samples)

    def _read_node(self, samples: Samples) -> None:
        """Add the metrics that are only read from attributes. This is quick, and never waits."""
        self._add_process(samples)
        self._add_loop(samples)
        self._add_requests(samples)
        self._add_metadata(samples)
        self._add_disk(samples)
        if self._network is not None:
            self._add_peers(samples, *self._network)
        if self._certificates is not None:
            add_certificates(samples, self._certificates, self._clock.wall_ms() / 1000)

    async def _add_tokens(self, samples: Samples) -> None:
        tokens = self._controller.metadata.policy.native_tokens()
        await add_tokens(samples, tokens, self._clock.wall_ms() / 1000)

    async def _add_quotas(self, samples: Samples) -> None:
        if self.tenants is not None:
            await add_quotas(samples, self.tenants, self._storage, self._max_names)

    def _add_process(self, samples: Samples) -> None:
        samples.set(f.NODE_INFO, 1, *self._identity, self._controller.cluster_id)
        samples.set(f.READY, self._is_ready())
        samples.set(f.CPU, time.process_time())
        samples.set(f.MAX_FDS, descriptor_limit())
        samples.set(f.MEMORY_TOTAL, self._host.budgets.total_bytes)
        if self._host.budgets.limit_bytes:
            samples.set(f.MEMORY_LIMIT, self._host.budgets.limit_bytes)
        samples.set(f.START_TIME, self._started_s)

    def _add_loop(self, samples: Samples) -> None:
        if self._loop_delays is not None:
            samples.set(f.LOOP_DELAY, self._loop_delays)
        scheduler, reads = scheduler_of_loop(), self._host.reads
        for work, spent_s in scheduler.cpu_s.items():
            samples.set(f.WORK_TIME, spent_s, work.value)
            samples.set(f.WORK_WAIT, scheduler.waited_s[work], work.value)
        samples.set(f.WORK_TIME, scheduler.urgent_cpu_s(), "urgent")
        samples.set(f.WAITING_READS, reads.waiting)
        samples.set(f.DISK_READS, reads.completed)
        samples.set(f.DISK_READ_TIME, reads.waited_s)

    def _add_requests(self, samples: Samples) -> None:
        requests = self._counted
        requests.collect(samples, f.REQUEST_DURATION, f.REQUEST_ERRORS)
        for method, count in requests.open_streams.items():
            samples.set(f.OPEN_STREAMS, count.value, method.removeprefix("/"))
        samples.set(f.WAITING_CALLS, self._admission.waiting)
        samples.set(f.REFUSED_CALLS, self._admission.refused)
        samples.set(f.RESPONSE_MEMORY, self._response_memory.used_bytes)
        samples.set(f.RESPONSE_MEMORY_WAITS, self._response_memory.waiting)
        samples.set(f.STALLED_CONNECTIONS, self._response_memory.closed_connections)
        if self.http is not None:
            samples.set(f.HTTP_CONNECTIONS, self.http.connections)
            for code, responses in self.http.responses.items():
                samples.set(f.HTTP_RESPONSES, responses, str(code))

    def _add_metadata(self, samples: Samples) -> None:
        """Add the state of the metadata's Raft group, and what the metadata says of the cluster."""
        replica = self._host.replicas.get(METADATA_GROUP)
        leader = replica.core.leader_id if replica is not None and replica.takes_part else None
        samples.set(f.METADATA_HAS_LEADER, leader is not None)
        samples.set(f.METADATA_IS_LEADER, leader == self._host.node_id)
        if replica is not None:
            samples.set(f.METADATA_TERM, replica.core.term)
            samples.set(f.METADATA_COMMIT_INDEX, replica.core.commit_index)
        topics = self._controller.metadata.topics()
        samples.set(f.CLUSTER_NODES, count_machines(self._controller.metadata.nodes()))
        samples.set(f.CLUSTER_TOPICS, len(topics))
        samples.set(f.CLUSTER_PARTITIONS, sum(len(topic.partitions) for topic in topics))
        guarded = sorted(topic.name for topic in topics if topic.config.loss_guard)
        for number, name in enumerate(guarded):
            samples.set(f.LOSS_GUARD, 1, name if number < self._max_names else OTHER)
        if (backup := self._controller.metadata.last_backup) is not None:
            samples.set(f.BACKUP_AGE, max(self._clock.wall_ms() - backup.time_ms, 0) / 1000)
            if backup.max_age_s:
                samples.set(f.BACKUP_MAX_AGE, backup.max_age_s)
        loading = self._host.readiness.loading().values()
        for state in (LOG, TABLE, KEY_INDEX):
            missing = [each.total - each.done for each in loading if each.state == state]
            samples.set(f.LOADING_REPLICAS, len(missing), state)
            samples.set(f.LOADING_BACKLOG, sum(missing), state)
        samples.set(f.WAITING_MOVES, len(self._controller.move_room.waiting))
        counts = self._host.counts
        samples.set(f.LEADER_CHANGES, counts.metadata_leaders, "metadata")
        samples.set(f.LEADER_CHANGES, counts.partition_leaders, "partition")

    def _add_disk(self, samples: Samples) -> None:
        """Add the metrics of the disk, of retention and compaction, and of object storage."""
        host, cleaned = self._host, self._controller.cleaned
        samples.set(f.FLUSH_DURATION, host.disk_monitor.latency.durations)
        samples.set(f.JOURNAL_FLUSHES, host.journal.counts.writes)
        samples.set(f.JOURNAL_APPENDS, host.journal.counts.members)
        samples.set(f.JOURNAL_SIZE, host.journal.size_bytes)
        samples.set(f.DISK_DELAY, host.disk_monitor.delay_s())
        samples.set(f.DISK_FULL, host.space.is_low)
        self._damage.add(samples)
        remains = self._controller.quarantine.remains
        for state, is_kept in ("waiting", False), ("kept", True):
            found = [each for each in remains if bool(each.reason) == is_kept]
            samples.set(f.QUARANTINED_FILES, sum(each.files for each in found), state)
            samples.set(f.QUARANTINED_BYTES, sum(each.size_bytes for each in found), state)
        indexes = self._controller.key_indexes.values()
        samples.set(f.UNINDEXED_RECORDS, sum(index.missing_records for index in indexes))
        samples.set(f.EXPIRED_RECORDS, cleaned.expired_records)
        samples.set(f.FREED_BYTES, cleaned.removed_bytes)
        samples.set(f.COMPACTED_RECORDS, cleaned.compacted_records)
        samples.set(f.COMPACTED_BYTES, cleaned.compacted_bytes)
        samples.set(f.CLEANING_FAILURES, cleaned.failures)
        reader = self._controller.bucket_reader
        samples.set(f.UPLOADED_BYTES, reader.storage.uploaded_bytes)
        samples.set(f.DOWNLOADED_BYTES, reader.storage.downloaded_bytes)
        samples.set(f.OBJECT_FAILURES, reader.storage.failures)
        samples.set(f.OBJECT_CACHE, reader.cache.size_bytes)
        samples.set(f.LOST_OBJECTS, self._controller.object_check.count_lost())
        for fault in BucketFault:
            samples.set(f.WRONG_BUCKET, self._controller.bucket.fault is fault, fault.value)

    def _add_peers(self, samples: Samples, gossip: "Gossip", peers: "GrpcPeers") -> None:
        """Add what this node sees of the others: in gossip, on its connections, and of their
        clocks."""
        members = without_removed(gossip.members(), self._controller.metadata.is_removed)
        states = Counter(member.state for member in members)
        for state in MemberState:
            samples.set(f.GOSSIP_MEMBERS, states[state], state.value)
        for reason, count in gossip.rejected.items():
            samples.set(f.GOSSIP_REJECTED, count, reason)
        samples.set(f.GOSSIP_UNSENT, gossip.unsent_packets)
        samples.set(f.OTHER_CLUSTER_NODES, len(self._other_clusters()))
        offsets_s = self._host.clock_offsets_s
        for node, peer in peer_labels(self._controller.metadata, self._host.node_id).items():
            samples.raise_to(f.PEER_CONNECTED, peers.connected(node), peer)
            if node in offsets_s:
                samples.set(f.CLOCK_OFFSET, offsets_s[node], peer)
