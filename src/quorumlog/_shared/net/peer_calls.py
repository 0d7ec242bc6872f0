"""How a node calls other nodes, for everything except replication, which has its own streams.

A caller names the method and passes the protobuf request::

    reply = await calls.ask_node("Replacements", peer_pb2.ReplacementsRequest(), leader)
    replies = await calls.ask_nodes("Usage", peer_pb2.UsageRequest(), nodes)

The service and the type of the response are found in the .proto file that defines the request. So a
new method needs no code here, and none in a transport. The transports are subclasses of
``PeerCalls``: gRPC in ``api/peers/calls.py``, and the simulated networks of the tests.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from quorumlog._base.runtime.tasks import gather
from quorumlog.errors import InvariantViolation, OutcomeUnknown, QuorumlogError, Unavailable
from quorumlog.protocol._pb import peer_pb2
from quorumlog.protocol.releases import Level, level_text
from quorumlog.types import NodeId

CALL_TIMEOUT_S: Final = 5.0
REPORT_TIMEOUT_S: Final = 1.5
"""The default time limit for a question. A node gives its disk one second to deliver the figures
for a report, and the rest is for the network."""
QUICK_TIMEOUT_S: Final = 1.0
"""The time limit for a question that the other node answers from its memory."""


class Unreachable(NamedTuple):
    """The address at which a running node does not answer, and the reason."""

    address: str
    reason: str


@dataclass(frozen=True, slots=True)
class Introduction:
    """What a node says about itself in response to ``Identify``.

    Attributes:
        cluster_id: empty before the node has joined a cluster.
        address: the address that the node advertises.
    """

    node: NodeId
    cluster_id: str
    address: str
    unreachable: Mapping[NodeId, Unreachable] | None = None
    """The nodes that this node cannot reach. None if it does not check."""
    more_tags: Mapping[str, str] = field(default_factory=dict)
    """The tags of the node that do not fit into gossip."""
    gossip_address: str = ""


class RemoteMethod(NamedTuple):
    """What a transport must know of a method. ``path`` is ``/package.Service/Name``."""

    path: str
    response_type: type[Message]


class PeerCalls(ABC):
    """The calls of one node to the others. A transport implements the three abstract methods.

    All calls raise errors of ``quorumlog.errors``. After ``Unavailable`` or ``OutcomeUnknown``, the
    request may have taken effect. A node whose release lacks the method responds with an error.
    """

    @abstractmethod
    def address_of(self, node: NodeId) -> str | None:
        """Return the address of ``node``, or None if it is not known yet."""

    @abstractmethod
    async def unary(
        self, address: str, method: RemoteMethod, request: Message, timeout_s: float
    ) -> Any:
        """Send one request to ``address``, and return the decoded response."""

    @abstractmethod
    async def propose(self, peer: NodeId, command: bytes) -> bytes:
        """Send a metadata command to ``peer``, and return the encoded ``Result``.

        A command must not be applied twice, and only the transport knows whether a failed request
        has left this node.

        Raises NotLeader, Unavailable (the command did not arrive), OutcomeUnknown.
        """

    async def call(
        self, address: str, method: str, request: Message, timeout_s: float = CALL_TIMEOUT_S
    ) -> Any:
        """Call the method with the name ``method`` at ``address``, and return its response."""
        remote = _find_method(method, request.DESCRIPTOR)
        return await self.unary(address, remote, request, timeout_s)

    async def ask_node(
        self, method: str, request: Message, node: NodeId, timeout_s: float = REPORT_TIMEOUT_S
    ) -> Any:
        """Call ``method`` at the present address of ``node``, and return its response."""
        address = self.address_of(node)
        if address is None:
            raise Unavailable(f"the address of {node} is not known yet")
        return await self.call(address, method, request, timeout_s)

    async def ask_nodes(
        self,
        method: str,
        request: Message,
        nodes: Iterable[NodeId],
        timeout_s: float = REPORT_TIMEOUT_S,
        on_failure: Callable[[NodeId, QuorumlogError], object] | None = None,
    ) -> dict[NodeId, Any]:
        """Ask all ``nodes`` at the same time, and return the responses in the order of ``nodes``.

        A node whose call fails is missing from the result, and ``on_failure`` gets its error.
        ``nodes`` must not contain this node, which may have no network.
        """
        # A wrong name is a bug of the caller. Below, it would look like nodes that do not answer.
        _find_method(method, request.DESCRIPTOR)

        async def ask(node: NodeId) -> Any:
            try:
                return await self.ask_node(method, request, node, timeout_s)
            except QuorumlogError as error:
                if on_failure is not None:
                    on_failure(node, error)
                return None

        asked = list(nodes)
        replies = await gather(*map(ask, asked))
        return {
            node: reply for node, reply in zip(asked, replies, strict=True) if reply is not None
        }

    async def identify(self, address: str, caller: NodeId | None = None) -> Introduction:
        """Return the identity of the node that answers at ``address``.

        With ``caller``, the id of this node, the other node learns that this one is running.
        The gRPC transport overrides this method. It waits two seconds for a connection, and longer
        for the response of a node that has accepted one.
        """
        request = peer_pb2.IdentifyRequest(node_id=caller or "")
        return introduction_of(await self.call(address, "Identify", request, QUICK_TIMEOUT_S))

    async def require_level(self, peer: NodeId, level: Level, is_trial: bool) -> None:
        """Make the releases before ``level`` refuse the directory of ``peer``. With ``is_trial``,
        only check that this is possible. The errors are worded to follow the name of the node."""
        address = self.address_of(peer)
        if address is None:
            raise Unavailable("its address is not known")
        request = peer_pb2.RequireLevelRequest(
            node_id=peer, level=level_text(level), is_trial=is_trial
        )
        try:
            await self.call(address, "RequireLevel", request)
        except (Unavailable, OutcomeUnknown) as error:
            if error.is_answer:  # the peer has sent this error, so it has responded
                raise
            raise Unavailable(f"no response at {address}") from error


@cache
def _find_method(name: str, request: Any) -> RemoteMethod:
    """Look for the method in the .proto file of ``request``, the descriptor of a message."""
    for service in request.file.services_by_name.values():
        method = service.methods_by_name.get(name)
        if method is not None and method.input_type.full_name == request.full_name:
            return RemoteMethod(f"/{service.full_name}/{name}", GetMessageClass(method.output_type))
    raise InvariantViolation(f"{request.file.name} has no method {name} that takes {request.name}")


def introduction_message(own: Introduction) -> peer_pb2.Introduction:
    """Encode for another node."""
    message = peer_pb2.Introduction(
        node_id=own.node,
        cluster_id=own.cluster_id,
        address=own.address,
        more_tags=own.more_tags,
        gossip_address=own.gossip_address,
    )
    if own.unreachable is not None:
        nodes = [
            peer_pb2.UnreachableNodes.Node(
                node_id=node, address=failure.address, reason=failure.reason
            )
            for node, failure in own.unreachable.items()
        ]
        message.unreachable.CopyFrom(peer_pb2.UnreachableNodes(nodes=nodes))
    return message


def introduction_of(message: peer_pb2.Introduction) -> Introduction:
    """Decode from another node."""
    unreachable = None
    if message.HasField("unreachable"):
        unreachable = {
            NodeId(entry.node_id): Unreachable(entry.address, entry.reason)
            for entry in message.unreachable.nodes
        }
    node, more_tags = NodeId(message.node_id), dict(message.more_tags)
    return Introduction(
        node, message.cluster_id, message.address, unreachable, more_tags, message.gossip_address
    )
