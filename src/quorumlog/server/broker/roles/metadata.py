"""What a node knows of the cluster's metadata, and how it proposes changes."""

from quorumlog.errors import Unavailable
from quorumlog.replication.host import GroupHost
from quorumlog.server.control.controller import Controller
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.uploaded import stable_offset_of, start_of
from quorumlog.server.partition.values import PartitionStatus
from quorumlog.types import NodeId, RaftGroupId


class MetadataBroker:
    """The metadata, and the leaders and addresses that this node knows without asking another."""

    def __init__(self, host: GroupHost, controller: Controller) -> None:
        self.node_id = host.node_id
        self.gossip = controller.gossip
        self._host = host
        self._controller = controller
        self._metadata = controller.metadata

    @property
    def is_alone(self) -> bool:
        """Whether this node has no network: it serves ``file:`` or ``memory:``."""
        return self._host.is_alone

    @property
    def metadata(self) -> MetadataState:
        """The cluster's metadata, as far as this node has applied it.

        Raises:
            Unavailable: the node has just started, and may not know all topics yet.
        """
        if not self._controller.caught_up:
            self._controller.check_is_member()
            raise Unavailable(
                "the metadata is not loaded yet: try again in a moment. In a cluster, check that "
                "a majority of the metadata's voters is up if the error persists"
            )
        return self._metadata

    @property
    def known_metadata(self) -> MetadataState:
        """The metadata, even if the node has not caught up yet: to show it, not to decide by it."""
        return self._metadata

    async def propose_metadata(self, command: metadata_pb2.Command) -> metadata_pb2.Result:
        """Apply ``command`` to the metadata, through the leader of the metadata group.

        Returns when the leader has applied the command; the ``metadata`` of this node may be
        behind. Raises NotLeader, Unavailable or OutcomeUnknown if there is no result.
        """
        return await self._controller.propose(command)

    async def allocate_producer(self) -> tuple[int, int]:
        """A new producer id and its epoch. No node has allocated the id before."""
        command = metadata_pb2.Command(allocate_producer=metadata_pb2.AllocateProducer())
        result = await self.propose_metadata(command)
        return result.producer_id, 0

    def cluster_time_ms(self) -> int:
        """The time in ms since 1970 by the clocks of all nodes, or by this node's while the others
        are not known."""
        return self._controller.cluster_time_ms()

    def address_of(self, node: NodeId | None) -> str | None:
        """The address of a node's gRPC endpoint: that in gossip, otherwise that in the metadata.

        The node has answered at the address in the metadata before. So that one is also used while
        this node cannot reach the address in gossip."""
        if node is None:
            return None
        registered = self._metadata.node(node)
        advertised = self.gossip.address_of(node)
        is_usable = advertised is not None and self._controller.reachability.reaches(node)
        return advertised if registered is None or is_usable else registered.address

    def partition_status(self, group: RaftGroupId) -> PartitionStatus:
        """Exact if this node is the leader. A follower returns what it last received, and a node
        without a replica only the preferred leader."""
        replica = self._host.replicas.get(group)
        if replica is None:
            return PartitionStatus(self._preferred_leader(group), 0, 0, 0, exact=False)
        return PartitionStatus(
            replica.core.leader_id,
            replica.core.term,
            start_of(replica),
            stable_offset_of(replica),
            exact=replica.serving,
        )

    def _preferred_leader(self, group: RaftGroupId) -> NodeId | None:
        partition = self._metadata.group(group)
        return partition.replicas[0] if partition is not None else None
