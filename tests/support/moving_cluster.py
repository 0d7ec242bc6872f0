"""A simulated cluster for tests that inject each fault explicitly.

It runs the code of real nodes in virtual time, and checks the invariants after every turn of the
event loop. Gossip knows immediately which nodes have failed.
"""

import asyncio
import random
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from typing import Any, Final

from quorumlog._base.ports import Member, MemberState
from quorumlog.errors import QuorumlogError
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.log.format.records import encode_body
from quorumlog.protocol._pb import peer_pb2
from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.core.config import RaftConfig
from quorumlog.replication.core.members import Members
from quorumlog.replication.replica import Replica
from quorumlog.server.broker.limits import Limits
from quorumlog.server.cleaning.retention import RetentionConfig
from quorumlog.server.control.leaders.leader_balance import BalanceConfig
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.server.metadata.commands import raise_for
from quorumlog.server.metadata.model import PartitionInfo
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.bucket.storage import TieringConfig
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId, RecordData
from sim.checkers import Checker
from sim.executor import ExecutorSpeed
from sim.loop import SimLoop
from sim.machines import Machines, address_of
from sim.membership import Roster, member
from sim.network import LinkQuality, SimNetwork
from sim.node import NodeSettings, SimNode, World
from sim.process import Process
from sim.rpc import RpcFabric
from sim.trace import Trace

TOPIC: Final = "t"
RECORDS: Final = 20
LIMIT_S: Final = 90.0
_PROPOSE: Final = "/quorumlog.peer.v1.Peer/Propose"

SETTINGS: Final = NodeSettings(
    replication=ReplicationConfig(raft=RaftConfig(election_timeout_s=0.3, heartbeat_s=0.1)),
    log=LogConfig(segment_bytes=1 << 16),
    limits=Limits(),
    retention=RetentionConfig(interval_s=1.0, max_lag_s=2.0),
    balance=BalanceConfig(interval_s=0.5, rest_s=0.5, settle_s=2.0),
    executor=ExecutorSpeed(),
    scrubs=False,
    max_drift=0.0,
    max_skew_ms=0,
)


class KnowingRoster(Roster):
    """Gossip members with the states and addresses that a test has set. By default, nodes are alive
    and have their real addresses."""

    def __init__(self, loop: SimLoop, members: Sequence[Member]) -> None:
        super().__init__(loop, random.Random(0), members)
        self.states: dict[NodeId, MemberState] = {}
        self.says: dict[NodeId, str] = {}
        """The wrong addresses that nodes advertise."""
        self.tags: dict[NodeId, dict[str, str]] = {}
        """Further tags."""

    @property
    def members(self) -> list[Member]:
        return [self._seen(each, NodeId(each.tags["id"])) for each in super().members]

    def _seen(self, known: Member, node: NodeId) -> Member:
        tags = (
            known.tags | {"rpc": self.says.get(node, known.tags["rpc"])} | self.tags.get(node, {})
        )
        return replace(known, state=self.states.get(node, known.state), tags=tags)


class MovingCluster:
    """The nodes ``n1``, ``n2`` and so on. The first three form the cluster, and the others join
    it."""

    def __init__(
        self,
        size: int,
        settings: NodeSettings = SETTINGS,
        tiering: TieringConfig | None = None,
        checker: Any = None,
        limit_s: float | None = None,
    ) -> None:
        self.loop = loop = SimLoop(end_s=limit_s or LIMIT_S)
        self.trace = Trace(loop.time)
        self.network = SimNetwork(loop, random.Random("network"), self.trace, LinkQuality())
        self.names = [NodeId(f"n{number}") for number in range(1, size + 1)]
        first = [member(name, address_of(name)) for name in self.names[:3]]
        self.roster = KnowingRoster(loop, first)
        self.fabric = RpcFabric(self.network)
        world = World(
            loop=loop,
            trace=self.trace,
            network=self.network,
            fabric=self.fabric,
            settings=settings,
            roster=self.roster,
            voters=Members(tuple(self.names[:3])),
            tiering=tiering,
        )
        self.machines = Machines(world, seed=0)
        self.nodes = self.machines.nodes
        self.checker: Checker = checker or Checker(self.nodes)
        self.network.tap(self.checker.sent)
        self.after_turn: Callable[[], None] = lambda: None
        loop.after_turn = self._after_turn
        for node in self.nodes.values():
            node.on_left = self.checker.left
            node.on_crash = self.checker.before_crash
        self.machines.on_join = self._joined
        self._operator = Process("operator")

    def run(self, scenario: Callable[["MovingCluster"], Coroutine[Any, Any, None]]) -> None:
        """Run ``scenario`` in virtual time. Raises its errors and those of the checkers. Can only
        be called once."""
        try:
            self.loop.run_until_complete(scenario(self))
        finally:
            self.loop.dispose()

    def _after_turn(self, ran: dict[Process, None]) -> None:
        self.checker.after_turn(ran)
        self.after_turn()

    def _joined(self, node: SimNode) -> None:
        node.on_left = self.checker.left
        node.on_crash = self.checker.before_crash

    # -- what happens to nodes -----------------------------------------------------------------

    async def start(self, *replicas: str, partitions: int = 1) -> None:
        """Start all nodes, and create the topic with partition 0 on ``replicas``. The first of them
        leads it. Then append some records."""
        for node in self.nodes.values():
            node.start()
        for _ in self.names[3:]:
            self.machines.join()
        await self.until(
            lambda: all(
                node.ready and len(node.metadata.nodes()) == len(self.names)
                for node in self.nodes.values()
            )
        )
        create = pb.CreateTopic(
            name=TOPIC, partitions=partitions, replicas=len(replicas), candidates=replicas
        )
        await self.order(pb.Command(create_topic=create))
        await self.until(lambda: self.leader(self.group) is not None)
        for number in range(RECORDS):
            body = encode_body([RecordData(b"%d" % number)])
            leader = await self.led()
            context = leader.process.context()
            replica = self.replica(leader, self.group)
            await context.run(replica.propose, Draft.of(body, 1, Kind.RECORDS))

    def crash(self, node: SimNode) -> None:
        """Let the power of the node's machine fail. Gossip reports this immediately."""
        self.loop.call_outside(0.0, self._crash, node)

    def _crash(self, node: SimNode) -> None:
        if node.up:
            node.crash(power=True)
            self.roster.states[node.node_id] = MemberState.FAILED

    def restart(self, node: SimNode, delay_s: float = 0.0) -> None:
        self.loop.call_outside(delay_s, self._restart, node)

    def _restart(self, node: SimNode) -> None:
        if not node.up:
            self.roster.states.pop(node.node_id, None)
            node.start()

    def isolate(self, node: SimNode, for_s: float) -> None:
        """Disconnect the node from all others for this time. The groups that it leads elect other
        leaders."""
        self.loop.call_outside(0.0, self._cut, node)
        self.loop.call_outside(for_s, self.network.heal)

    def _cut(self, node: SimNode) -> None:
        for other in self.nodes:
            if other != node.node_id:
                self.network.cut(node.node_id, other)
                self.network.cut(other, node.node_id)

    # -- what is known -------------------------------------------------------------------------

    @property
    def metadata(self) -> MetadataState:
        """The newest metadata of all nodes."""
        return self.machines.metadata

    @property
    def partition(self) -> PartitionInfo:
        return self.metadata.partition(TOPIC, 0)

    @property
    def group(self) -> RaftGroupId:
        return self.partition.group

    def replica(self, node: SimNode, group: RaftGroupId) -> Replica:
        assert node.host is not None
        return node.host.replicas[group]

    def leader(self, group: RaftGroupId = METADATA_GROUP) -> SimNode | None:
        """Return the leader of ``group`` in the newest term."""
        serving = [
            (node.host.replicas[group].core.term, node)
            for node in self.nodes.values()
            if node.up
            and node.host is not None
            and group in node.host.replicas
            and node.host.replicas[group].serving
        ]
        return max(serving, key=lambda each: each[0])[1] if serving else None

    async def led(self) -> SimNode:
        """Wait for a leader of partition 0, and return it."""
        await self.until(lambda: self.leader(self.group) is not None)
        leader = self.leader(self.group)
        assert leader is not None
        return leader

    async def hand_metadata_to(self, node: SimNode) -> None:
        """Transfer the leadership of the metadata to ``node``."""
        leader = self.leader()
        if leader is node:
            return
        assert leader is not None
        replica = self.replica(leader, METADATA_GROUP)
        leader.process.context().run(replica.transfer_leadership, node.node_id)
        await self.until(lambda: self.leader() is node)

    # -- orders --------------------------------------------------------------------------------

    async def order(self, command: pb.Command) -> pb.Result:
        """Propose ``command`` to the leader of the metadata, and repeat this while the outcome is
        unknown.

        Raises the error with which the metadata refuses the command.
        """
        connector = self.fabric.client(self._operator)
        request = peer_pb2.ProposeRequest(command=command.SerializeToString())
        while True:
            for address in self.machines.addresses.values():
                try:
                    connection = connector.connect(address)
                    reply = await connection.unary(_PROPOSE, request, peer_pb2.ProposeReply, 5.0)
                except QuorumlogError:
                    continue
                return raise_for(pb.Result.FromString(bytes(reply.result)))
            await asyncio.sleep(0.1)

    async def move(self, *wanted: str) -> pb.Result:
        message = pb.AssignReplicas(group=self.group, wanted=wanted)
        return await self.order(pb.Command(assign_replicas=message))

    def begin(self, order: Callable[["MovingCluster"], Coroutine[Any, Any, Any]]) -> None:
        """Run ``order`` in another process than the test."""
        self.loop.spawn(self._operator, order(self), "order")

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until ``condition`` is true. The test fails at the event loop's limit of virtual
        time."""
        while not condition():
            await asyncio.sleep(0.05)

    async def until_whole(self) -> None:
        """Wait until all nodes are running, and every group has exactly its pending replicas. Then
        check the metadata and the records."""
        await self.until(
            lambda: (
                all(node.ready for node in self.nodes.values())
                and self.checker.converged()
                and self.checker.moved()
            )
        )
        self.checker.check_metadata()
        self.checker.check_starts()
        assert len(self.checker.history(self.group).records) == RECORDS


def without_checks(size: int = 3) -> MovingCluster:
    """For repairs and older files, which the checker would take for a loss."""
    cluster = MovingCluster(size)
    cluster.loop.after_turn = lambda ran: None
    cluster.network.tap(lambda *_: None)
    for node in cluster.nodes.values():
        node.on_crash = lambda *_, **__: None
    return cluster
