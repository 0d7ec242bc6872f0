"""Gossip proposes, Raft decides: the metadata's leader registers the nodes that gossip shows.

A new node, address or release becomes a command once the process at that address has confirmed it
(:mod:`quorumlog.server.control.members.claim_check`); a suspicion changes nothing. The same
leader keeps the members of the metadata's Raft group, group 0, equal to the node list: every node
is a member, the chosen nodes are voters, and a removed node without replicas is deleted from the
list.
"""

from collections.abc import Awaitable, Callable
from functools import partial

from quorumlog._base.ports import MemberState
from quorumlog.protocol.workers import is_further_worker, machine_of
from quorumlog.replication.replica import Replica
from quorumlog.server.control.members.claim_check import ClaimCheck
from quorumlog.server.control.placement.reassignment import has_caught_up, next_members
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.model import MembershipStatus, NodeInfo
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.status.gossip_view import GossipView
from quorumlog.types import NodeId


def register(node: NodeInfo) -> metadata_pb2.Command:
    """The command that registers ``node``, or updates its name, address and release."""
    message = metadata_pb2.Node(
        id=node.id, name=node.name, address=node.address, version=node.version
    )
    return metadata_pb2.Command(register_node=metadata_pb2.RegisterNode(node=message))


class RegistrationReconciler:
    """Keeps the node list up to date. It acts only at the metadata's leader."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        metadata: MetadataState,
        gossip: GossipView,
        check: ClaimCheck,
        replica: Callable[[], Replica],
        propose: Callable[[metadata_pb2.Command], Awaitable[object]],
    ) -> None:
        """``replica`` returns the replica of group 0; ``propose`` applies a command at the leader,
        which must be this node."""
        self._node_id = node_id
        self._metadata = metadata
        self._gossip = gossip
        self._check = check
        self._replica = replica
        self._propose = propose

    async def reconcile(self) -> None:
        """Update the node list and the members of group 0, if this node is the leader.

        Raises what proposing raises."""
        if not self._replica().serving:
            return
        await self._register_changed()
        await self._forget_removed()
        await self._update_members()

    async def _register_changed(self) -> None:
        changed = [node for node in self._claimed_nodes() if self._is_changed(node)]
        # This node knows its own name and address, and need not ask itself.
        own = [node for node in changed if node.id == self._node_id]
        others = [node for node in changed if node.id != self._node_id]
        for node in own + await self._check.confirmed(others):
            await self._propose(register(node))

    def _is_changed(self, node: NodeInfo) -> bool:
        known = self._metadata.node(node.id)
        if known is None:
            return not any(map(self._metadata.is_removed, (node.id, machine_of(node.id))))
        return not known.has_same_identity(node)

    def _claimed_nodes(self) -> list[NodeInfo]:
        """The nodes that gossip shows, except for those that two members claim to be.

        A node that restarted under another name appears twice until gossip finds that the old
        member has failed. Until then, the two would be registered in turn without end."""
        claimed: list[NodeInfo] = []
        for node_id, members in sorted(self._gossip.claims().items()):
            tags = members[0].tags
            is_alive = members[0].state is MemberState.ALIVE
            if len(members) == 1 and is_alive and tags.get("rpc"):
                info = NodeInfo(node_id, members[0].name, tags["rpc"], tags.get("ver", ""))
                claimed.append(info)
        return claimed

    async def _forget_removed(self) -> None:
        """Delete the removed nodes that have no replica and no vote on the metadata any more.

        Such a node is still a learner of the metadata, so it receives this command.
        """
        core = self._replica().core
        metadata = self._metadata
        leaving = {
            each.id: each for each in metadata.nodes() if each.status is MembershipStatus.LEAVING
        }
        for node in leaving.values():
            if is_further_worker(node.id) and machine_of(node.id) in leaving:
                continue  # it is forgotten with its machine
            if any(metadata.groups_of(each.id) for each in metadata.parts_of(node.id)):
                continue
            if node.id not in core.members.voting and core.commit_index >= core.members_index:
                message = metadata_pb2.ForgetNode(node=node.id)
                await self._propose(metadata_pb2.Command(forget_node=message))

    async def _update_members(self) -> None:
        """Make every registered node a voter or a learner of group 0.

        One step at a time: the next call follows when the change is applied.
        """
        replica = self._replica()
        core, leadership = replica.core, replica.core.leadership
        if leadership is None or core.commit_index < core.members_index:
            return
        step = next_members(
            core.members,
            self._metadata.voters or core.members.voters,
            [node.id for node in self._metadata.nodes()],
            has_caught_up=partial(has_caught_up, core, leadership),
            is_alive=lambda node: (
                node == self._node_id or (self._gossip.is_alive(node) and replica.answers(node))
            ),
        )
        if step is not None:
            await replica.change_members(step)
