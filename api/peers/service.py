"""The Peer service: the unary calls that a node serves to other nodes.

The methods here form and join a cluster, identify a node, and pass commands to the leader. They
only unpack the request for a ``PeerPort``, because a node of a cluster and a node of a replicated
state machine (``quorumlog.replicated``) handle them differently. The methods that ask a node about
its state are in ``reports.py``. Replication has its own stream (``streams.py``).

In a cluster, the methods have these purposes:

- ``Announce``: a starting node asks the others whether its identity is free.
- ``Bootstrap...``: the two-phase commit that forms a new cluster. Its coordinator *prepares* a
  proposal on all members, and then *decides* or *aborts* it. A node that gets no decision asks for
  the *status*.
- ``Join``: a new node registers with a cluster that exists.
- ``RequireLevel``: before the cluster's feature level is raised, each node marks its directory, so
  that older releases refuse it.
- ``Propose``: a node forwards a command to the leader of the metadata, and gets the encoded result.
- ``Identify``: a node asks which node responds at an address.

The handlers ignore ``caller``, because ``serving/methods.py`` has admitted it before they run.
"""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final, Protocol

from google.protobuf.message_factory import GetMessageClass

from quorumlog._shared.net.peer_calls import Introduction, introduction_message
from quorumlog.errors import OutcomeUnknown
from quorumlog.protocol._pb import peer_pb2
from quorumlog.server.access.callers import Caller

if TYPE_CHECKING:
    from quorumlog.api.peers.reports import ReportService

PEER: Final = peer_pb2.DESCRIPTOR.services_by_name["Peer"]


class PeerPort(Protocol):
    """The part of a node that handles the requests of other nodes. ``peer.proto`` explains the
    messages, and ``node/joining/`` has the implementation for a cluster."""

    def announce(self, hello: peer_pb2.Hello) -> peer_pb2.HelloReply: ...

    async def bootstrap_prepare(
        self, proposal: peer_pb2.BootstrapProposal
    ) -> peer_pb2.BootstrapReply: ...

    async def bootstrap_decide(
        self, proposal: peer_pb2.BootstrapProposal
    ) -> peer_pb2.BootstrapReply: ...

    async def bootstrap_abort(
        self, proposal: peer_pb2.BootstrapProposal
    ) -> peer_pb2.BootstrapReply: ...

    def bootstrap_status(self, cluster_id: str, caller: str = "") -> peer_pb2.BootstrapReply: ...

    async def join(self, request: peer_pb2.JoinRequest) -> peer_pb2.JoinReply: ...

    async def require_level(self, request: peer_pb2.RequireLevelRequest) -> None: ...

    async def propose(self, command: bytes) -> bytes: ...

    def introduce(self, caller: str = "") -> Introduction:
        """``caller`` is the id of the calling node, and may be empty."""
        ...

    @property
    def reports(self) -> "ReportService | None":
        """None for a node of a replicated state machine, which has nothing to report."""
        ...


class PeerService:
    """The handlers of all methods of ``quorumlog.peer.v1.Peer``, each under the method's name."""

    def __init__(self, port: PeerPort) -> None:
        self._port = port
        # Each method that this class does not define asks for a report.
        for method in PEER.methods:
            if hasattr(self, method.name):
                continue
            if port.reports is None:
                handler = _empty_report(GetMessageClass(method.output_type))
            else:
                handler = getattr(port.reports, method.name)
            setattr(self, method.name, handler)

    async def Announce(self, request: peer_pb2.Hello, caller: Caller) -> peer_pb2.HelloReply:
        return self._port.announce(request)

    async def BootstrapPrepare(
        self, request: peer_pb2.BootstrapProposal, caller: Caller
    ) -> peer_pb2.BootstrapReply:
        return await self._port.bootstrap_prepare(request)

    async def BootstrapDecide(
        self, request: peer_pb2.BootstrapProposal, caller: Caller
    ) -> peer_pb2.BootstrapReply:
        return await self._port.bootstrap_decide(request)

    async def BootstrapAbort(
        self, request: peer_pb2.BootstrapProposal, caller: Caller
    ) -> peer_pb2.BootstrapReply:
        return await self._port.bootstrap_abort(request)

    async def BootstrapStatus(
        self, request: peer_pb2.BootstrapQuery, caller: Caller
    ) -> peer_pb2.BootstrapReply:
        return self._port.bootstrap_status(request.cluster_id, request.node_id)

    async def Join(self, request: peer_pb2.JoinRequest, caller: Caller) -> peer_pb2.JoinReply:
        return await self._port.join(request)

    async def RequireLevel(
        self, request: peer_pb2.RequireLevelRequest, caller: Caller
    ) -> peer_pb2.RequireLevelReply:
        await self._port.require_level(request)
        return peer_pb2.RequireLevelReply()

    async def Propose(
        self, request: peer_pb2.ProposeRequest, caller: Caller
    ) -> peer_pb2.ProposeReply:
        try:
            return peer_pb2.ProposeReply(result=await self._port.propose(request.command))
        except TimeoutError:
            # The command may be in the log already, and may still be committed.
            raise OutcomeUnknown("the command was not committed in time") from None

    async def Identify(
        self, request: peer_pb2.IdentifyRequest, caller: Caller
    ) -> peer_pb2.Introduction:
        return introduction_message(self._port.introduce(request.node_id))


def _empty_report(reply_type: type) -> Callable[[Any, Caller], Awaitable[Any]]:
    async def respond(request: Any, caller: Caller) -> Any:
        return reply_type()

    return respond
