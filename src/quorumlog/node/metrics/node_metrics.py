"""Connects the parts of a node's metrics, and reads those that need no visit of each replica."""

import time
from collections import Counter
from typing import TYPE_CHECKING

import quorumlog
from quorumlog.api.peer_calls import GrpcPeerCalls
from quorumlog.api.peers import GrpcPeers
from quorumlog.broker.controller import Controller
from quorumlog.broker.reconcilers.gossip_view import without_removed
from quorumlog.broker.tables import NodeTables
from quorumlog.discovery.gossip import Gossip
from quorumlog.net.tls.certificates import NodeCertificates
from quorumlog.node.config import NodeConfig
from quorumlog.node.metrics import families as f
from quorumlog.node.metrics.checkpoint_lag import CheckpointLagMetrics
from quorumlog.node.metrics.expiry import add_certificates, add_tokens
from quorumlog.node.metrics.files import FileMetrics
from quorumlog.node.metrics.group_lag import GroupLagMetrics
from quorumlog.node.metrics.partitions import PartitionMetrics, peer_labels
from quorumlog.node.metrics.problems import ProblemWatch
from quorumlog.node.metrics.scraper import Scraper
from quorumlog.node.server import NodeServer
from quorumlog.ports import Clock, Disk, MemberState, Worker
from quorumlog.replication.host import GroupHost
from quorumlog.runtime.metrics import Samples
from quorumlog.runtime.system import descriptor_limit
from quorumlog.runtime.time_slices import TimeSlices
from quorumlog.types import METADATA_GROUP

if TYPE_CHECKING:
    from quorumlog.net.http_server.server import HttpServer


class NodeMetrics:
    """
    Attributes:
        http: the server whose connections and responses it reports.
    """

    def __init__(
        self,
        *,
        name: str,
        config: NodeConfig,
        server: NodeServer,
        host: GroupHost,
        controller: Controller,
        tables: NodeTables,
        gossip: Gossip,
        peers: GrpcPeers,
        calls: GrpcPeerCalls,
        disk: Disk,
        worker: Worker,
        clock: Clock,
        certificates: NodeCertificates | None,
    ) -> None:
        self.http: HttpServer | None = None
        self._started_s = time.time()
        self._identity = (host.node_id, name, config.rack, quorumlog.__version__)
        self._server = server
        self._host = host
        self._controller = controller
        self._gossip = gossip
        self._peers = peers
        self._clock = clock
        self._certificates = certificates
        limit = config.metrics_max_names
        partitions = PartitionMetrics(host, controller, tables, limit)
        groups = GroupLagMetrics(host, controller.metadata, tables, calls.backlogs, limit)
        files = FileMetrics(host, disk, config.data_dir, worker, lambda: partitions.labels)
        self.scraper = Scraper(
            {
                "node": self._collect,
                "partitions": partitions.collect,
                "files": files.collect,
                "groups": groups.collect,
                "checkpoints": CheckpointLagMetrics(host, controller.metadata, limit).collect,
                "tokens": self._tokens,
            }
        )
        self.problems = ProblemWatch(
            node_id=host.node_id,
            name=name,
            clock=clock,
            scraper=self.scraper,
            read_node=self._read_node,
            refusal=lambda: certificates.refusal if certificates is not None else "",
            ask_peer=calls.problems,
        )

    async def close(self) -> None:
        await self.problems.close()
        await self.scraper.close()

    async def _collect(self, samples: Samples, slices: TimeSlices) -> None:
        self._read_node(samples)

    def _read_node(self, samples: Samples) -> None:
        for add in (self._process, self._requests, self._metadata, self._disk, self._network):
            add(samples)
        if self._certificates is not None:
            add_certificates(samples, self._certificates, self._clock.wall_ms() / 1000)

    async def _tokens(self, samples: Samples, slices: TimeSlices) -> None:
        tokens = self._controller.metadata.policy.tokens.values()
        await add_tokens(samples, slices, tokens, self._clock.wall_ms() / 1000)

    def _process(self, samples: Samples) -> None:
        samples.set(f.NODE_INFO, 1, *self._identity, self._controller.cluster_id)
        samples.set(f.READY, self._server.is_serving("readiness"))
        samples.set(f.CPU, time.process_time())
        samples.set(f.MAX_FDS, descriptor_limit())
        samples.set(f.START_TIME, self._started_s)

    def _requests(self, samples: Samples) -> None:
        requests = self._server.requests
        requests.collect(samples, f.REQUEST_DURATION, f.REQUEST_ERRORS)
        for method, count in requests.open_streams.items():
            samples.set(f.OPEN_STREAMS, count.value, method.removeprefix("/"))
        if self.http is not None:
            samples.set(f.HTTP_CONNECTIONS, self.http.connections)
            for code, responses in self.http.responses.items():
                samples.set(f.HTTP_RESPONSES, responses, str(code))

    def _metadata(self, samples: Samples) -> None:
        replica = self._host.replicas.get(METADATA_GROUP)
        leader = replica.core.leader_id if replica is not None and replica.takes_part else None
        samples.set(f.METADATA_HAS_LEADER, leader is not None)
        samples.set(f.METADATA_IS_LEADER, leader == self._host.node_id)
        if replica is not None:
            samples.set(f.METADATA_TERM, replica.core.term)
            samples.set(f.METADATA_COMMIT_INDEX, replica.core.commit_index)
        topics = self._controller.metadata.topics()
        samples.set(f.CLUSTER_NODES, len(self._controller.metadata.nodes()))
        samples.set(f.CLUSTER_TOPICS, len(topics))
        samples.set(f.CLUSTER_PARTITIONS, sum(len(topic.partitions) for topic in topics))
        counts = self._host.counts
        samples.set(f.LEADER_CHANGES, counts.metadata_leaders, "metadata")
        samples.set(f.LEADER_CHANGES, counts.partition_leaders, "partition")

    def _disk(self, samples: Samples) -> None:
        host, cleaned = self._host, self._controller.cleaned
        samples.set(f.FLUSH_DURATION, host.disk_monitor.latency.durations)
        samples.set(f.DISK_DELAY, host.disk_monitor.delay_s())
        samples.set(f.DISK_FULL, host.space.is_low)
        samples.set(f.CORRUPTIONS, host.counts.corruptions)
        samples.set(f.EXPIRED_RECORDS, cleaned.expired_records)
        samples.set(f.FREED_BYTES, cleaned.removed_bytes)
        samples.set(f.COMPACTED_RECORDS, cleaned.compacted_records)
        samples.set(f.COMPACTED_BYTES, cleaned.compacted_bytes)
        samples.set(f.CLEANING_FAILURES, cleaned.failures)

    def _network(self, samples: Samples) -> None:
        members = without_removed(self._gossip.members(), self._controller.metadata.is_removed)
        states = Counter(member.state for member in members)
        for state in MemberState:
            samples.set(f.GOSSIP_MEMBERS, states[state], state.value)
        for reason, count in self._gossip.rejected.items():
            samples.set(f.GOSSIP_REJECTED, count, reason)
        samples.set(f.GOSSIP_UNSENT, self._gossip.unsent_packets)
        offsets_s = self._host.clock_offsets_s
        for node, peer in peer_labels(self._controller.metadata, self._host.node_id).items():
            samples.raise_to(f.PEER_CONNECTED, self._peers.connected(node), peer)
            if node in offsets_s:
                samples.set(f.CLOCK_OFFSET, offsets_s[node], peer)
