"""The gRPC server of a node of a replicated state machine, and how it answers the other nodes.

Such nodes form one Raft group. They use the same service ``Peer`` as the nodes of a cluster, for
the same bootstrap and the same streams of Raft messages. :class:`GroupPeerPort` supplies what that
service asks of a node. It has nothing for the calls that concern only a cluster.
"""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace

import grpc

from quorumlog._shared.net.channels import Endpoint
from quorumlog._shared.net.peer_calls import Introduction
from quorumlog.api.peers.service import PEER, PeerPort, PeerService
from quorumlog.api.peers.streams import GrpcPeers
from quorumlog.api.serving.grpc_handlers import GrpcHandlers
from quorumlog.api.serving.methods import MethodTable
from quorumlog.errors import IdentityError, Unavailable, WrongCluster
from quorumlog.protocol._pb import peer_pb2
from quorumlog.replicated.config import name_of
from quorumlog.server.control.members.reachability import Reachability
from quorumlog.server.node.joining.bootstrap import Bootstrap
from quorumlog.types import NodeId


class GroupPeerPort:
    """The :class:`quorumlog.api.peers.service.PeerPort` of a node of a replicated state machine."""

    def __init__(
        self,
        names: Mapping[str, str],
        peers: GrpcPeers,
        bootstrap: Bootstrap,
        answer: Callable[[bytes], Awaitable[bytes]],
        reachability: Reachability,
    ) -> None:
        """``names`` has the addresses of all nodes by name. ``answer`` handles requests to the
        leader."""
        self._names = names
        self._bootstrap = bootstrap
        self._answer = answer
        self._peers = peers
        self._reachability = reachability
        self.announce = peers.answer
        self.bootstrap_prepare = bootstrap.prepare
        self.bootstrap_decide = bootstrap.decide
        self.bootstrap_abort = bootstrap.abort
        self.bootstrap_status = bootstrap.status

    reports = None
    """Only a cluster has partitions, and so only its nodes report on them."""

    async def require_level(self, request: peer_pb2.RequireLevelRequest) -> None:
        raise WrongCluster("this is a node of a replicated state machine, not of a cluster")

    def introduce(self, caller: str = "") -> Introduction:
        """Return the identity of this node, and the nodes that it cannot reach."""
        found = self._reachability.answer(caller)
        return replace(self._peers.introduce(), unreachable=found)

    async def join(self, request: peer_pb2.JoinRequest) -> peer_pb2.JoinReply:
        """Return the nodes that formed the group to a later node. This does not make it a member.

        Raises:
            Unavailable: this node is not in a group yet.
            WrongCluster: the request is for another group.
            IdentityError: the name of the node is not in the peers of this node.
        """
        identity = self._bootstrap.identity
        if not identity.cluster_id:
            raise Unavailable("this node is in no group yet")
        if request.cluster_id != identity.cluster_id:
            raise WrongCluster(f"this node is of group {identity.cluster_id}")
        name = name_of(NodeId(request.node.node_id))
        if name not in self._names:
            raise IdentityError(f"{name!r} is not among the peers of this node")
        members = [
            peer_pb2.BootstrapMember(node_id=seat.node_id, name=seat.name, address=seat.address)
            for seat in identity.voters
        ]
        return peer_pb2.JoinReply(cluster_id=identity.cluster_id, members=members)

    async def propose(self, command: bytes) -> bytes:
        """Handle a request to the leader (:mod:`quorumlog.replicated.messages`)."""
        return await self._answer(command)


async def start_server(
    endpoint: Endpoint, peer_port: PeerPort, replication: grpc.GenericRpcHandler
) -> None:
    """Serve the calls of other nodes at ``endpoint``. ``replication`` handles their streams."""
    table = MethodTable()
    table.add(PEER, PeerService(peer_port))
    endpoint.server.add_generic_rpc_handlers([GrpcHandlers(table, replication)])
    await endpoint.start()
