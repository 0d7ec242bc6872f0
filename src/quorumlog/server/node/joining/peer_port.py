"""Handles the requests that other nodes send to this one, with the parts of this node.

``api/peers/service.py`` decodes each request of the Peer service, and calls the member of
:class:`NodePeerPort` with its name. Most members only pass the request on to one part. This module
itself decides whether a new node may join the cluster.

``Bootstrap`` forms or joins the cluster, and has this node's stored identity. *
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

from quorumlog._shared.net.peer_calls import Introduction, PeerCalls
from quorumlog.api.peers.reports import ReportService
from quorumlog.api.peers.streams import GrpcPeers
from quorumlog.errors import NodeTooOld, Unavailable, UnsafeChange, WrongCluster
from quorumlog.protocol._pb import peer_pb2, quorumlog_pb2
from quorumlog.protocol.releases import (
    Level,
    is_older_peer,
    level_text,
    older_peer_text,
    release_of,
)
from quorumlog.replication.host import GroupHost
from quorumlog.server.control.controller import Controller
from quorumlog.server.control.members.claim_check import objection_to
from quorumlog.server.control.members.registration import register
from quorumlog.server.metadata.levels import parse_level
from quorumlog.server.metadata.model import NodeInfo
from quorumlog.server.node.joining.bootstrap import Bootstrap
from quorumlog.server.node.joining.long_tags import LongTags
from quorumlog.server.status.gossip_view import RUNNING
from quorumlog.types import NodeId


class NodePeerPort:
    """A real node's answers to other nodes. Implements
    :class:`quorumlog.api.peers.service.PeerPort`."""

    def __init__(
        self,
        peers: GrpcPeers,
        bootstrap: Bootstrap,
        controller: Controller,
        calls: PeerCalls,
        host: GroupHost,
        problems: Callable[[], Awaitable[Sequence[quorumlog_pb2.Problem]]],
        metrics: Callable[[], Awaitable[bytes]],
        membership: LongTags,
        gossip_address: str,
    ) -> None:
        self._peers = peers
        self._bootstrap = bootstrap
        self._controller = controller
        self._calls = calls
        self._membership = membership
        self._gossip_address = gossip_address
        self.reports = ReportService(controller, host, problems, metrics)
        self.announce = peers.answer
        self.bootstrap_prepare = bootstrap.prepare
        self.bootstrap_decide = bootstrap.decide
        self.bootstrap_abort = bootstrap.abort
        self.bootstrap_status = bootstrap.status

    def introduce(self, caller: str = "") -> Introduction:
        """Return the identity of this node, the nodes that it cannot reach, and its long tags."""
        found = self._controller.reachability.answer(caller)
        return replace(
            self._peers.introduce(),
            unreachable=found,
            more_tags=self._membership.left_out,
            gossip_address=self._gossip_address,
        )

    async def join(self, request: peer_pb2.JoinRequest) -> peer_pb2.JoinReply:
        """Register a node with this cluster. The new node sends the request from its bootstrap.

        Raises:
            Unavailable: this node is not in a cluster yet, or it cannot reach the new node at its
                advertised address.
            WrongCluster: the request is for another cluster.
            NodeTooOld: this release does not work with that of the node.
            UnsafeChange: the release of the node is below the feature level.
        """
        identity = self._bootstrap.identity
        if not identity.cluster_id:
            raise Unavailable("this node is not in a cluster yet")
        if request.cluster_id != identity.cluster_id:
            raise WrongCluster(f"this node is of cluster {identity.cluster_id}")
        seat = request.node
        node = NodeInfo(
            NodeId(seat.node_id), seat.name, seat.address, self._version_of(seat.node_id)
        )
        # This node calls the new one back, to check the address that it advertises.
        objection = await objection_to(node, identity.cluster_id, self._calls.identify)
        if objection:
            raise Unavailable(f"{node.name} cannot join: {objection}")
        self._check_release(node)
        await self._controller.propose(register(node))
        members = [
            peer_pb2.BootstrapMember(node_id=seat.node_id, name=seat.name, address=seat.address)
            for seat in identity.voters
        ]
        return peer_pb2.JoinReply(
            cluster_id=identity.cluster_id, members=members, level=level_text(self._level())
        )

    def _version_of(self, node_id: str) -> str:
        """The release of a node according to gossip, because the request to join has none."""
        running = (member.tags for member in self._membership.members() if member.state in RUNNING)
        return next((tags.get("ver", "") for tags in running if tags.get("id") == node_id), "")

    def _level(self) -> Level:
        """Return the cluster's feature level. When it is raised, the directory has it before the
        metadata does."""
        return max(self._bootstrap.identity.level, self._controller.metadata.level)

    def _check_release(self, node: NodeInfo) -> None:
        if not (node.version and self._controller.caught_up):
            raise Unavailable(f"the release of {node.name}, or the feature level, is not known yet")
        if is_older_peer(node.version):
            raise NodeTooOld(older_peer_text(node.name, node.version))
        if release_of(node.version) < self._level():
            level = level_text(self._level())
            raise UnsafeChange(
                f"{node.name} runs release {node.version}, and the cluster has feature level "
                f"{level}: install release {level} or later on this node"
            )

    async def require_level(self, request: peer_pb2.RequireLevelRequest) -> None:
        """Mark this node's directory for a feature level that is about to be raised. A trial only
        checks that this node can be reached, and is a member.

        Raises InvalidArgument, Unavailable, StorageError.
        """
        level = parse_level(request.level)
        if request.node_id != self._bootstrap.identity.node_id:
            raise Unavailable("another node responds at its address")
        self._controller.check_is_member()
        if not request.is_trial:
            await self._bootstrap.require_level(level)

    async def propose(self, command: bytes) -> bytes:
        """Apply a metadata command as the leader, and return the encoded result."""
        result = await self._controller.propose_here(command)
        return result.SerializeToString()
