"""What a node knows of its cluster: the metadata, and the state of the nodes."""

from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING

from quorumlog._base.ports import MemberState
from quorumlog._base.runtime.tasks import gather
from quorumlog.errors import InvalidArgument, Unavailable
from quorumlog.protocol.workers import machine_of
from quorumlog.replication.host import GroupHost
from quorumlog.server.control.controller import Controller
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.bucket.storage import NOT_CONFIGURED
from quorumlog.server.partition.uploaded import stable_offset_of, start_of
from quorumlog.server.partition.values import ClusterView, PartitionStatus
from quorumlog.server.status.gossip_view import RUNNING, without_removed
from quorumlog.server.status.reports.usage import DiskFault, Usage
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.server.status.reports.led_groups import LedGroups
    from quorumlog.server.status.reports.replacements import Replacement
    from quorumlog.server.status.reports.replica_states import ReplicaStates
    from quorumlog.server.tiering.identity import BucketIdentity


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


class StatusBroker(MetadataBroker):
    """Tells which nodes are up, what they hold, and whether they reach the bucket."""

    @property
    def bucket(self) -> "BucketIdentity":
        return self._controller.bucket

    def check_has_bucket(self) -> None:
        """Raise InvalidArgument unless this node has object storage."""
        if not self._controller.has_bucket:
            raise InvalidArgument(f"local retention needs a bucket, but {NOT_CONFIGURED}")

    def alive_nodes(self) -> list[NodeId]:
        """The registered nodes that gossip sees alive, and this node."""
        seen = self.gossip.states()
        return [
            NodeId(node.id)
            for node in self._metadata.nodes()
            if seen.get(node.id) is MemberState.ALIVE or node.id == self.node_id
        ]

    def running_nodes(self) -> list[NodeId]:
        """The registered nodes that may answer: gossip sees them running, or their messages
        arrive."""
        seen = self.gossip.states()
        return [
            node.id
            for node in self._metadata.nodes()
            if seen.get(node.id) in RUNNING or self._host.has_contact(node.id)
        ]

    def expects_workers(self) -> bool:
        """Whether a live node has only just started, and some of its workers are not up yet."""
        starting = self.gossip.starting_workers()
        if not starting:
            return False
        alive = self.alive_nodes()
        up = Counter(map(machine_of, alive))
        return any(up[node] < count for node, count in starting.items() if node in alive)

    def leads_or_follows(self) -> bool:
        """Whether this node hears the metadata's leader, or leads a group itself. Unlike a survey,
        this costs no message."""
        replicas = self._host.replicas
        leader = replicas[METADATA_GROUP].core.leader_id if METADATA_GROUP in replicas else None
        if leader is not None and self._host.has_contact(leader):
            return True
        return any(replica.serving for replica in replicas.values())

    def cluster_status(self) -> ClusterView:
        """The metadata group and gossip as this node sees them. No other node is asked."""
        replica = self._controller.replica
        members = replica.core.members
        roles = {node: "learner" for node in members.learners}
        roles.update({node: "voter" for node in members.voters})
        return ClusterView(
            cluster_id=self._controller.cluster_id,
            # A fenced replica remembers its last leader.
            leader=replica.core.leader_id if replica.takes_part else None,
            term=replica.core.term,
            commit_index=replica.core.commit_index,
            roles=roles,
            members=without_removed(self.gossip.members(), self._metadata.is_removed),
            clock_offsets_s=self._host.clock_offsets_s,
            unreachable=self._controller.unreachable_nodes(),
        )

    async def led_groups(self, groups: Sequence[RaftGroupId]) -> "LedGroups":
        """The ``groups`` as their leaders see them, with their impaired replicas. 0 is the metadata
        group.

        All nodes that are up are asked. If a group has no leader, the call waits some seconds for
        an election."""
        if not groups:
            return {}
        from quorumlog.server.status.safety import with_impaired

        survey, alive = self._controller.survey, self.alive_nodes()
        led, states, disk_faults = await gather(
            survey.led_groups(groups, alive),
            survey.replica_states(groups, alive),
            self._controller.usage.disk_faults(alive),
        )
        return with_impaired(led, states, disk_faults)

    async def replica_states(
        self, groups: Sequence[RaftGroupId] = (), *, may_be_recent: bool = False
    ) -> "ReplicaStates":
        """The state of the replicas of ``groups``; without ``groups``, of all groups.

        All nodes that are up are asked, for two seconds at most. With ``may_be_recent``, the result
        may be up to one second old."""
        survey, nodes = self._controller.survey, self.running_nodes()
        if may_be_recent and not groups:
            return await survey.recent_states(nodes, self._metadata.next_group)
        return await survey.replica_states(groups, nodes)

    async def disk_faults(self) -> dict[NodeId, DiskFault]:
        """The running nodes whose disks are not known to accept records."""
        return await self._controller.usage.disk_faults(
            sorted({self.node_id, *self.running_nodes()})
        )

    async def usage(
        self, topic: RaftGroupId | None = None, nodes: Sequence[NodeId] = ()
    ) -> dict[NodeId, Usage]:
        """The reports on sizes and rates of those ``nodes`` that answer; without ``nodes``, of all.

        With the first group of a ``topic``, a report has the history of that topic's rates.
        Otherwise it has only the newest rates of each topic.
        """
        nodes = nodes or sorted({self.node_id, *self.running_nodes()})
        return await self._controller.usage.of(nodes, topic)

    async def replacements(self) -> Sequence["Replacement"]:
        """The failed nodes and the state of their replacement, from the metadata's leader. Empty if
        the cluster does not replace failed nodes, or the leader does not answer."""
        return await self._controller.replacements()
