"""The cluster as Kafka's clients see it: brokers with numbers, and the leaders of partitions.

A client replaces its list of brokers and leaders by what one node tells it, and asks the same node
again while the connection works. So a node that may know less than the others gives no answer. It
ends the connection, and the client asks another node.

Metadata, DescribeCluster and FindCoordinator take their answers from :meth:`Cluster.view`. A
*broker* is a running node with a Kafka port, whose address the others learn by gossip.
The class ``Broker`` is something else: this node's own access to the metadata and its replicas.

Two callers ignore the result of ``view``. A failed InitProducerId calls it so that a node which is
cut off ends the connection. ``topic_changes.until_led`` calls it to wait for the first leaders of
new partitions, and suppresses ``CannotVouch``.
"""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from hashlib import sha256
from typing import Final, NamedTuple

from quorumlog._base.ports import MemberState
from quorumlog._shared.net.addresses import parse_address
from quorumlog.errors import ConfigError, QuorumlogError, Unavailable
from quorumlog.server.admin.metadata_commands import apply_command
from quorumlog.server.broker.roles.cluster import StatusBroker
from quorumlog.server.kafka.departures import Departures
from quorumlog.server.kafka.leaders import NO_LEADER, Leader, Leaders
from quorumlog.server.kafka.recreated import RecreatedTopics
from quorumlog.server.metadata.commands import BARRIER
from quorumlog.server.metadata.model import PartitionInfo
from quorumlog.server.status.gossip_view import KAFKA_TAG, GossipView
from quorumlog.types import NodeId

NO_BROKER: Final = -1

_ID_BITS: Final = 30
"""A broker id has only this many bits, because Java's client names its connection to a coordinator
2**31 - 1 minus the broker id."""
_START_WAIT_S: Final = 3.0
"""For a node that has just started to load the metadata, and to learn the addresses of brokers."""
_CATCH_UP_WAIT_S: Final = 1.0
"""For the commands that a node has missed while it was down."""
_POLL_S: Final = 0.02


class CannotVouch(Unavailable):
    """The error of a node that may know less about the cluster than others. It ends
    the connection."""


class KafkaBroker(NamedTuple):
    """A node with the address of its Kafka port."""

    id: int
    host: str
    port: int
    rack: str | None


class ClusterView(NamedTuple):
    """What a node tells a client. ``leaders`` has one entry for each partition that was asked."""

    brokers: dict[NodeId, KafkaBroker]
    leaders: list[Leader]


def broker_id(node: NodeId) -> int:
    """Return the number by which Kafka's clients know a node. It is a hash of the node's id, so all
    nodes agree on it for ever without storing it."""
    return int.from_bytes(sha256(node.encode()).digest()[:4]) >> (32 - _ID_BITS)


class Cluster:
    """The source of every answer that names brokers."""

    def __init__(self, broker: StatusBroker, gossip: GossipView) -> None:
        self._broker = broker
        self._gossip = gossip
        self.leaders = Leaders(broker, gossip)
        self.recreated = RecreatedTopics(broker)
        self._departures = Departures(gossip)
        self._has_started = False

    @property
    def id(self) -> str:
        return self._broker.metadata.cluster_id

    async def until_started(self) -> None:
        """Wait until this node has loaded the metadata, and is a broker in it.

        Raises:
            CannotVouch: that takes too long.
        """
        await self._until_known([self._broker.node_id])
        if not self._has_started:
            # The node has applied its own log, but may lack the topics that were created while it
            # was down. A command without effect makes it catch up with the metadata's leader. It
            # tries that only once, because it also has to answer while there is no such leader.
            with suppress(QuorumlogError, TimeoutError):
                async with asyncio.timeout(_CATCH_UP_WAIT_S):
                    await apply_command(self._broker, BARRIER)
            self._has_started = True

    async def check_can_serve(self) -> None:
        """Raise CannotVouch if this node is cut off, and leads nothing for which a client could
        need it. ApiVersions calls this for clients that try another address only if that fails."""
        if not self._broker.leads_or_follows():
            await self.view()

    async def view(
        self, partitions: Sequence[PartitionInfo] = (), *, needs_all_topics: bool = False
    ) -> ClusterView:
        """The brokers, and the leaders of ``partitions``. This waits a short time for elections.

        Args:
            needs_all_topics: the answer also says which other topics exist, or do not.

        Raises:
            CannotVouch: this node is starting, or is cut off from the majority or from a leader.
        """
        await self.until_started()
        if not await self.leaders.reaches_majority():
            return self._view_of_minority(partitions, needs_all_topics)
        found = await self.leaders.of(partitions)
        leaders = [
            leader if leader.node else self._hidden_leader(partition)
            for partition, leader in zip(partitions, found, strict=True)
        ]
        await self._until_known({leader.node for leader in leaders if leader.node})
        return self._view_with(self._brokers(), leaders)

    def listed_brokers(self, view: ClusterView) -> list[KafkaBroker]:
        """The brokers for a Metadata response: those of ``view``, and then those that have just
        stopped (``departures.py``), unless another node has taken over their address."""
        listed = list(view.brokers.values())
        departed = self._departures.recent() - view.brokers.keys()
        if departed:
            taken = {(broker.host, broker.port) for broker in listed}
            for node, broker in self._known_brokers().items():
                if node in departed and (broker.host, broker.port) not in taken:
                    listed.append(broker)
        return listed

    def _view_with(self, brokers: dict[NodeId, KafkaBroker], leaders: list[Leader]) -> ClusterView:
        if self._broker.node_id not in brokers:
            # Its answers name this node as the controller, for which clients would wait.
            raise CannotVouch("this node is leaving its cluster, so clients must ask another one")
        return ClusterView(brokers, leaders)

    def _view_of_minority(
        self, partitions: Sequence[PartitionInfo], needs_all_topics: bool
    ) -> ClusterView:
        """The view of a node that is cut off from the majority. It answers only about partitions
        that work on its side, such as those with one replica, and otherwise raises CannotVouch."""
        leaders = self.leaders.known(partitions)
        are_led = all(leader.node and self.leaders.has_answered(leader.node) for leader in leaders)
        has_majorities = all(map(self.leaders.can_elect, partitions))
        if needs_all_topics or not (partitions and are_led and has_majorities):
            raise CannotVouch(
                "this node reaches neither the metadata's leader nor a majority of the nodes, so "
                "clients must ask another one: check the network, and `quorumlog cluster status`"
            )
        # The other nodes may be well, and the client needs their addresses for its next topic.
        return self._view_with(self._brokers(with_failed=True), leaders)

    def _hidden_leader(self, partition: PartitionInfo) -> Leader:
        """The leader of a partition that no node has reported. It may be on a node that is alive,
        but does not answer this one.

        Raises:
            CannotVouch: there is such a node, and the partition has several replicas. With one
                replica, that node must be the leader.
        """
        for node in partition.replicas:
            if self.leaders.has_answered(node) or not self._gossip.is_alive(node):
                continue
            if len(partition.holders) == 1:
                return NO_LEADER._replace(node=node, in_sync=frozenset([node]))
            raise CannotVouch(
                f"node {node} may lead a partition, but does not answer this node, so clients "
                "must ask another one: check the network between the two"
            )
        return NO_LEADER

    async def _until_known(self, nodes: Iterable[NodeId]) -> None:
        """Wait until ``nodes`` are in the metadata and in gossip. Raises CannotVouch."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + _START_WAIT_S
        while not self._are_known(nodes):
            if loop.time() >= deadline_s:
                raise CannotVouch(
                    "this node does not know the brokers of its cluster yet: if the error "
                    "persists, see its log for the nodes that it is waiting for"
                )
            await asyncio.sleep(_POLL_S)

    def _are_known(self, nodes: Iterable[NodeId]) -> bool:
        try:
            metadata = self._broker.metadata
        except Unavailable:
            return False
        claims = self._gossip.claims()
        return all(metadata.node(node) is not None and node in claims for node in nodes)

    def _brokers(self, *, with_failed: bool = False) -> dict[NodeId, KafkaBroker]:
        """The running nodes that have a Kafka port. ``with_failed``: also those that gossip takes
        for failed."""
        stopped = self.leaders.stopped_nodes()
        if with_failed:
            states = self._gossip.states()
            stopped = {node for node in stopped if states[node] is not MemberState.FAILED}
        return {node: each for node, each in self._known_brokers().items() if node not in stopped}

    def _known_brokers(self) -> dict[NodeId, KafkaBroker]:
        """The nodes whose Kafka port gossip knows, running or not."""
        brokers = {}
        claims = self._gossip.claims()
        for node in self._broker.metadata.nodes():
            members = claims.get(node.id, [])
            # Gossip does not know the node yet, or several processes claim its id.
            if len(members) != 1:
                continue
            tags = members[0].tags
            with suppress(ConfigError):
                host, port = parse_address(KAFKA_TAG, tags.get(KAFKA_TAG, ""))
                brokers[node.id] = KafkaBroker(broker_id(node.id), host, port, tags.get("rack"))
        return brokers
