"""The node that leads the metadata, for tests of what only this node does."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, Protocol

from quorumlog._base.ports import Member, MemberState
from quorumlog.server.control.liveness import FailureDetector
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.server.metadata.commands import raise_for
from quorumlog.server.metadata.placement import PickNode
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.status.gossip_view import GossipView
from quorumlog.server.status.reports.usage import Usage
from quorumlog.server.status.room import DiskRoom, moving_partitions
from quorumlog.types import NodeId


class Reconciler(Protocol):
    async def reconcile(self) -> None: ...


@dataclass
class MetadataLeader:
    """The replica of group 0 on node ``a``, with its contacts, gossip and clock.

    Commands take effect at once."""

    metadata: MetadataState = field(default_factory=MetadataState)
    now: float = 1000.0
    skew_ms: int = 0
    term: int = 1
    serving: bool = True
    silent: dict[NodeId, float] = field(default_factory=dict)
    """The silent nodes, with the time of the last contact."""
    states: dict[NodeId, MemberState] = field(default_factory=dict)
    """The members that gossip knows."""
    tags: dict[NodeId, dict[str, str]] = field(default_factory=dict)
    """Further tags of members."""
    disks: dict[NodeId, Usage] = field(default_factory=dict)

    @property
    def core(self) -> Any:
        return self

    def replica(self) -> Any:
        return self

    @property
    def clock(self) -> Any:
        return self

    def monotonic_s(self) -> float:
        return self.now

    def wall_ms(self) -> int:
        return int(self.now * 1000) + self.skew_ms

    def has_contact(self, node: NodeId) -> bool:
        return node not in self.silent

    def last_contact_at(self, node: NodeId) -> float:
        return self.silent.get(node, self.now)

    async def pick_by_room(self, nodes: Iterable[NodeId]) -> PickNode:
        return DiskRoom(moving_partitions(self.metadata), self.disks).pick

    def register(self, nodes: Iterable[str], version: str = "1") -> None:
        for node in map(NodeId, nodes):
            info = pb.Node(id=node, name=f"node-{node}", address=f"{node}:7400", version=version)
            self.do(pb.Command(register_node=pb.RegisterNode(node=info)))
            self.states[node] = MemberState.ALIVE

    def do(self, command: pb.Command) -> pb.Result:
        encoded = command.SerializeToString()
        return raise_for(self.metadata.apply(encoded, self.metadata.applied_index + 1))

    def lose(self, *nodes: NodeId) -> None:
        for node in nodes:
            self.silent[node] = self.now
            self.states[node] = MemberState.FAILED

    def find(self, *nodes: NodeId) -> None:
        for node in nodes:
            del self.silent[node]
            self.states[node] = MemberState.ALIVE

    def gossip(self) -> GossipView:
        membership: Any = SimpleNamespace(members=self._gossip_members)
        return GossipView(membership, lambda: "c")

    def _gossip_members(self) -> list[Member]:
        return [
            Member(node, node, 1, state, {"id": node, "cluster": "c"} | self.tags.get(node, {}))
            for node, state in self.states.items()
        ]

    def detector(self) -> FailureDetector:
        return FailureDetector(
            node_id=NodeId("a"),
            metadata=self.metadata,
            replica=self.replica,
            has_contact=self.has_contact,
            clock=self.clock,
        )


async def wait(leader: MetadataLeader, reconciler: Reconciler, seconds: float) -> None:
    """Reconcile once a second, like the controller."""
    for _ in range(int(seconds)):
        leader.now += 1.0
        await reconciler.reconcile()
