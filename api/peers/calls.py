"""The gRPC transport for calls from one node to another.

It keeps one channel for each address, adds the credentials of this node to each call, and converts
the statuses of gRPC to errors of ``quorumlog.errors``. It knows only two methods, which need more
than that: ``Propose`` and ``Identify``. ``PeerCalls`` finds all others by their names.
"""

import asyncio
import re
import time
from collections.abc import Callable
from typing import Any

import grpc
from google.protobuf.message import Message

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.rate_limit import RateLimit
from quorumlog._shared.net.channels import (
    PEER_OPTIONS,
    PROBE_OPTIONS,
    Metadata,
    NodeChannel,
    diagnosis_of,
    open_channel,
)
from quorumlog._shared.net.peer_calls import Introduction, PeerCalls, RemoteMethod, introduction_of
from quorumlog._shared.net.rpc_status import error_from_rpc
from quorumlog._shared.net.tls.certificates import Certificates
from quorumlog._shared.net.tls.diagnosis import Diagnosis
from quorumlog.errors import (
    NotLeader,
    OutcomeUnknown,
    ProtocolError,
    QuorumlogError,
    Unavailable,
)
from quorumlog.protocol._pb import peer_pb2
from quorumlog.server.access.callers import FORWARDED
from quorumlog.types import NodeId

_log = get_logger(__name__)

_WARNING_INTERVAL_S = 10.0
_CONNECT_TIMEOUT_S = 1.0
_PROPOSE_TIMEOUT_S = 12.0
_IDENTIFY_TIMEOUT_S = 2.0
"""Includes the time to connect, which takes three round trips."""
_BUSY_IDENTIFY_TIMEOUT_S = 12.0
"""The limit once there is a connection. gRPC's own threads complete the handshake, so it shows that
the address is right and the process runs, however busy its event loop is."""

_PROPOSE = RemoteMethod("/quorumlog.peer.v1.Peer/Propose", peer_pb2.ProposeReply)
_IDENTIFY = RemoteMethod("/quorumlog.peer.v1.Peer/Identify", peer_pb2.Introduction)

_CONNECT_ERROR = re.compile(r"Failed to connect to remote host: (?:connect: )?(.+)$")
"""Matches the reason at the end of gRPC's message, which lists all addresses that it tried."""


class GrpcPeerCalls(PeerCalls):
    """The calls of this node to other nodes, over gRPC."""

    def __init__(
        self,
        resolve: Callable[[NodeId], str | None],
        certificates: Certificates | None = None,
        metadata: Callable[[], Metadata] = tuple,
    ) -> None:
        """``resolve`` returns the address of a node, if it is known. Without ``certificates``, the
        calls use clear text. ``metadata`` returns the headers for a call, such as the node's token.
        """
        self._metadata = metadata
        self._resolve = resolve
        self._certificates = certificates
        self._warnings = RateLimit(_WARNING_INTERVAL_S)
        self._channels: dict[str, NodeChannel] = {}

    def address_of(self, node: NodeId) -> str | None:
        return self._resolve(node)

    async def propose(self, peer: NodeId, command: bytes) -> bytes:
        """Let ``peer`` apply a metadata command as the leader, and return its result."""
        address = self._resolve(peer)
        if address is None:
            raise NotLeader("the leader's address is not known yet")
        channel = self._channel(address)
        # Connect first: a failure up to here is certain to have had no effect.
        try:
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                await channel.channel_ready()
        except TimeoutError:
            raise Unavailable(f"{address} cannot be reached") from None
        request = peer_pb2.ProposeRequest(command=command)
        try:
            reply = await _bind(channel, _PROPOSE, request)(
                request, timeout=_PROPOSE_TIMEOUT_S, metadata=self._metadata()
            )
        except grpc.aio.AioRpcError as error:
            # The channel was connected, so the request may have arrived before a failure.
            raise error_from_rpc(error, cut_off=OutcomeUnknown) from error
        if reply is None:
            raise OutcomeUnknown(f"the response of {address} cannot be decoded")
        return bytes(reply.result)

    async def identify(self, address: str, caller: NodeId | None = None) -> Introduction:
        """Return the identity of the node that responds at ``address``."""
        # A channel for this call only: most addresses are called once, and some have no node.
        async with open_channel(address, PROBE_OPTIONS, self._certificates) as channel:
            try:
                request = peer_pb2.IdentifyRequest(node_id=caller or "")
                call = _bind(channel, _IDENTIFY, request)(
                    request, timeout=_BUSY_IDENTIFY_TIMEOUT_S, metadata=self._metadata()
                )
                reply = await _unless_unconnected(call, channel)
            except grpc.aio.AioRpcError as error:
                await self._check_tls(diagnosis_of(address, self._certificates), error)
                raise _no_connection(error) from error
        _check_decoded(reply, address)
        return introduction_of(reply)

    async def unary(
        self, address: str, method: RemoteMethod, request: Message, timeout_s: float
    ) -> Any:
        call = _bind(self._channel(address), method, request)
        diagnosis = self._channels[address].diagnosis
        try:
            # The mark tells the other node that it is not serving a client directly.
            metadata = (*self._metadata(), (FORWARDED, "1"))
            reply = await call(request, timeout=timeout_s, metadata=metadata)
        except grpc.aio.AioRpcError as error:
            await self._check_tls(diagnosis, error)
            raise error_from_rpc(error) from error
        _check_decoded(reply, address)
        return reply

    async def _check_tls(self, diagnosis: Diagnosis, error: grpc.aio.AioRpcError) -> None:
        """Raise as ``Diagnosis.check``. Most callers just try again, so this logs the cause, also
        if the other node does not accept this one as a node."""
        if error.code() is grpc.StatusCode.PERMISSION_DENIED:
            if self._warnings.allows(time.monotonic()):
                _log.warning("not_accepted_as_node", error=error.details())
            # A client whose request this node forwards must not be told that it lacks a permission.
            raise Unavailable(f"another node has refused this one: {error.details()}") from error
        try:
            await diagnosis.check(error.details())
        except Unavailable as failure:
            if self._warnings.allows(time.monotonic()):
                _log.warning("tls_failed", error=str(failure))
            raise

    def _channel(self, address: str) -> grpc.aio.Channel:
        channel = self._channels.get(address)
        if channel is None:
            channel = self._channels[address] = NodeChannel(
                address, PEER_OPTIONS, self._certificates
            )
        return channel.current()

    async def close(self) -> None:
        for channel in self._channels.values():
            await channel.close()
        self._channels.clear()


def _bind(channel: grpc.aio.Channel, method: RemoteMethod, request: Message) -> Any:
    """Return the function that makes the call, as a generated stub has one for each method."""
    return channel.unary_unary(
        method.path, type(request).SerializeToString, method.response_type.FromString
    )


async def _unless_unconnected(call: Any, channel: grpc.aio.Channel) -> Any:
    """Return the response to ``call``, or raise Unavailable if there is no connection in time."""

    def check() -> None:
        if channel.get_state() is not grpc.ChannelConnectivity.READY:
            limit.reschedule(0)

    timer = asyncio.get_running_loop().call_later(_IDENTIFY_TIMEOUT_S, check)
    try:
        async with asyncio.timeout(None) as limit:
            return await call
    except TimeoutError:
        raise Unavailable(f"no answer within {_IDENTIFY_TIMEOUT_S:g} s") from None
    finally:
        timer.cancel()


def _no_connection(error: grpc.aio.AioRpcError) -> QuorumlogError:
    """Return a readable error for an address at which no node responds."""
    if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
        return Unavailable(f"no answer within {_BUSY_IDENTIFY_TIMEOUT_S:g} s")
    reason = _CONNECT_ERROR.search(error.details() or "")
    return Unavailable(reason[1]) if reason is not None else error_from_rpc(error)


def _check_decoded(reply: Any, address: str) -> None:
    """Raise ProtocolError if gRPC could not decode the response, and returned None."""
    if reply is None:
        raise ProtocolError(
            f"{address} does not respond as a quorumlog node does: check that no other program "
            "uses this address"
        )
