"""All nodes of a simulation, including later ones and removed ones."""

from collections.abc import Callable

from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import NodeId
from sim.membership import member
from sim.node import SimNode, World
from sim.swarm import rng_for


def address_of(node: NodeId) -> str:
    return f"{node}:7400"


class Machines:
    """The nodes by name, in the order in which they joined.

    Clients get ``addresses`` and ``servers``, to which later nodes are added.
    """

    def __init__(self, world: World, seed: int) -> None:
        """Create the initial nodes of ``world`` without starting them."""
        self.nodes: dict[NodeId, SimNode] = {}
        self.addresses: dict[NodeId, str] = {}
        self.servers: list[str] = []
        self.on_join: Callable[[SimNode], None] = lambda node: None
        """Called with each new node before it starts."""
        self._world = world
        self._seed = seed
        for name in world.voters.voters:
            self._add(name)

    def _add(self, name: NodeId) -> SimNode:
        address = self.addresses[name] = address_of(name)
        self.servers.append(address)
        rng = rng_for(self._seed, f"node {name}")
        node = self.nodes[name] = SimNode(self._world, name, address, rng)
        return node

    @property
    def members(self) -> list[SimNode]:
        """The nodes that the committed metadata has not removed."""
        return [node for node in self.nodes.values() if not node.removed]

    @property
    def metadata(self) -> MetadataState:
        """The newest metadata that any node has applied. Restarts do not make it older."""
        return max(
            (node.newest_metadata for node in self.nodes.values()),
            key=lambda metadata: metadata.applied_index,
        )

    def join(self, prefix: str = "n") -> NodeId:
        """Add a node with an empty disk, which starts after the present turn. Returns its name."""
        node = self._add(NodeId(f"{prefix}{len(self.nodes) + 1}"))
        self.on_join(node)
        self._world.roster.join(member(node.node_id, node.address, self._world.cluster_id))
        self._world.loop.call_outside(0.0, node.start)
        return node.node_id

    def may_destroy(self, name: NodeId) -> bool:
        """Whether every group keeps a majority without this node.

        This includes the configurations in all logs and the assignment in the metadata, because a
        group may be in the middle of a membership change.
        """
        lost = {node.node_id for node in self.nodes.values() if node.is_lost} | {name}
        metadata = self.metadata
        deleted = [each.topic for each in metadata.deleted_topics()]
        electorates = [
            metadata.voters,
            *(each.target for topic in (*metadata.topics(), *deleted) for each in topic.partitions),
            # Their logs are closed, and a move may have stopped before its switch.
            *(each.replicas for topic in deleted for each in topic.partitions),
        ]
        for node in self.members:
            for replica in node.host.replicas.values() if node.host else ():
                members = replica.core.members
                electorates += [members.voters, members.outgoing]
        return all(2 * len(lost.intersection(each)) < max(1, len(each)) for each in electorates)

    def destroy(self, name: NodeId) -> None:
        """Destroy the node after the present turn."""
        self._world.loop.call_outside(0.0, self.nodes[name].destroy)
