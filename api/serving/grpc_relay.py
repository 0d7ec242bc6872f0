"""Relays calls to the node that their client names but cannot reach
(docs/design/client.md#one-address).

Messages pass undecoded, one at a time in each direction. The other node, the *target*, gets the
client's credentials and address, and treats the call as one of that client. It does not get the
header that names it, so no call is relayed twice.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Final

import grpc

from quorumlog._base.runtime.scheduler import CLIENT
from quorumlog._base.runtime.tasks import gather, is_being_cancelled, start_task
from quorumlog._shared.net.channels import RELAY_OPTIONS, NodeChannel, reader_of
from quorumlog._shared.net.rpc_status import NOT_RELAYED, TrailingMetadata, is_not_connected
from quorumlog._shared.net.tcp_streams.handshake import METADATA_KEY
from quorumlog._shared.net.tls.certificates import Certificates
from quorumlog.api.serving.grpc_caller import GrpcCaller
from quorumlog.api.serving.methods import Method
from quorumlog.errors import Overloaded
from quorumlog.protocol.wire_errors import clip
from quorumlog.server.access.callers import RELAYED_FOR, NodeTokens
from quorumlog.server.broker.response_memory import (
    STALL_S,
    CallHold,
    Hold,
    ResponseMemory,
    Transfer,
)
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import NodeId

MAX_CALLS: Final = 4096
CLIENT_CALLS: Final = 1024


class RelayFailed(Exception):
    """The end of a relayed call with a ``status``. The relay's own failures have no details, so
    that the client takes them for a failed connection, and not for a response of the target."""

    def __init__(
        self,
        message: str,
        code: grpc.StatusCode = grpc.StatusCode.UNAVAILABLE,
        trailers: TrailingMetadata = (),
    ) -> None:
        super().__init__(message)
        self.status = code, message, trailers


class TargetUnreachable(RelayFailed):
    """This node has no connection to the target."""


class GrpcRelay:
    """The relay of one node. It has its own channel to each target, so that the records of clients
    do not delay the messages of Raft."""

    def __init__(
        self,
        node_id: NodeId,
        metadata: MetadataState,
        tokens: NodeTokens,
        certificates: Certificates | None,
        memory: ResponseMemory,
    ) -> None:
        self._memory = memory
        self._node_id = node_id
        self._metadata = metadata
        self._tokens = tokens
        self._certificates = certificates
        self._budget = RelayBudget()
        self._channels: dict[str, NodeChannel] = {}
        self._is_closed = False

    def is_this_node(self, address: str) -> bool:
        own = self._metadata.node(self._node_id)
        return own is not None and own.address == address

    async def serve(self, method: Method, target: str, caller: GrpcCaller) -> None:
        """Relay the call of an admitted ``caller`` until its end. Raises RelayFailed."""
        client, context = caller.address(), caller.context
        CLIENT.set(client)
        credentials = caller.credentials(method.gate.node_tokens)._replace(origin=client)
        options = {
            "metadata": (*self._tokens.on_behalf_of(credentials), (RELAYED_FOR, client)),
            "timeout": context.time_remaining(),
        }
        with ExitStack() as stack:
            try:
                stack.enter_context(self._budget.call(client))
                if method.is_duplex:
                    call = self._channel(target).stream_stream(method.path)(**options)
                else:
                    request = await reader_of(context)()
                    if request is None:
                        raise _not_relayed(target, "the call has no request")
                    stack.enter_context(self._hold_for(request))
                    # On the wire, a unary call is a stream with one response.
                    call = self._channel(target).unary_stream(method.path)(request, **options)
            except Overloaded as error:
                raise _not_relayed(target, str(error)) from None
            stack.callback(call.cancel)
            try:
                if method.is_duplex:
                    await self._copy_both_ways(call, caller)
                else:
                    await self._copy_responses(call, caller)
            except grpc.aio.AioRpcError as error:
                raise _failure_of(error, target) from None
            except Overloaded as error:
                raise RelayFailed(str(error)) from None
            except asyncio.CancelledError:
                # gRPC also raises this if the channel is closed during the call.
                if is_being_cancelled():
                    raise
                raise RelayFailed(f"the relay to {target} was closed") from None

    async def close(self) -> None:
        self._is_closed = True
        while self._channels:
            await self._channels.popitem()[1].close()

    def _channel(self, target: str) -> Any:
        if self._is_closed:
            raise _not_relayed(target, "this node is shutting down")
        if all(node.address != target for node in self._metadata.nodes()):
            raise _not_relayed(target, "no member of this cluster has that address")
        if target not in self._channels:
            self._channels[target] = NodeChannel(target, RELAY_OPTIONS, self._certificates)
        return self._channels[target].current()

    async def _copy_both_ways(self, call: Any, caller: GrpcCaller) -> None:
        async def copy_requests() -> None:
            # If the call has ended, the reader of its responses gets the status.
            with suppress(grpc.aio.AioRpcError, grpc.aio.InternalError, asyncio.InvalidStateError):
                await self._copy_requests(caller, call)
                await call.done_writing()

        await call.wait_for_connection()
        # The client waits for this header before its first request. It offers no stream port.
        await caller.context.send_initial_metadata(((METADATA_KEY, "none"),))
        requests = start_task(copy_requests())
        responses = start_task(self._copy_responses(call, caller))
        try:
            await asyncio.wait([requests, responses], return_when=asyncio.FIRST_COMPLETED)
            if not responses.done():
                requests.result()
            await responses
        finally:
            requests.cancel()
            responses.cancel()
            await gather(requests, responses, return_exceptions=True)

    async def _copy_requests(self, caller: GrpcCaller, call: Any) -> None:
        read = reader_of(caller.context)
        while (request := await read()) is not None:
            with self._hold_for(request):
                await call.write(request)
            del request  # the next one may take long

    def _hold_for(self, request: bytes) -> Hold:
        """The request is in memory already, so waiting for room would save nothing."""
        hold = CallHold(self._memory, purpose="request")
        if not hold.may_keep(len(request)):
            raise Overloaded("too many relayed requests are unread")
        return hold

    async def _copy_responses(self, call: Any, caller: GrpcCaller) -> None:
        read, close = reader_of(call), caller.closer()
        while (response := await read()) is not None:
            size_bytes = len(response)
            with CallHold(self._memory) as hold:
                if not hold.may_keep(size_bytes):
                    del response
                    call.cancel()
                    # Only a client that has had its turn finds room when it retries.
                    await hold.reserve(size_bytes, 2 * STALL_S)
                    raise Overloaded("too many responses are unread: call again from the last one")
                with Transfer(self._memory, size_bytes * hold.COPIES, close):
                    await _write(caller.context, response)
            del response  # the next one may take long


async def _write(context: Any, response: bytes) -> None:
    try:
        await context.write(response)
    except grpc.aio.InternalError:
        raise RelayFailed("the client has left") from None


def _failure_of(error: grpc.aio.AioRpcError, target: str) -> RelayFailed:
    message = error.details() or ""
    trailers = tuple(error.trailing_metadata() or ())
    if not trailers and is_not_connected(message):
        return TargetUnreachable(str(_not_relayed(target, message)))
    return RelayFailed(message, error.code(), trailers)


def _not_relayed(target: str, cause: str) -> RelayFailed:
    return RelayFailed(clip(f"{NOT_RELAYED} {target}: {cause}"))


class RelayBudget:
    """The budget of one node. A client is a connection. ``call`` raises Overloaded."""

    def __init__(self) -> None:
        self._calls = _Usage()

    @contextmanager
    def call(self, client: str) -> Iterator[None]:
        if self._calls.total >= MAX_CALLS or self._calls.by_client[client] >= CLIENT_CALLS:
            raise Overloaded(
                f"a node relays at most {MAX_CALLS} calls, and {CLIENT_CALLS} of one connection"
            )
        with self._calls.using(client, 1):
            yield


class _Usage:
    def __init__(self) -> None:
        self.total = 0
        self.by_client: Counter[str] = Counter()

    @contextmanager
    def using(self, client: str, amount: int) -> Iterator[None]:
        self.total += amount
        self.by_client[client] += amount
        try:
            yield
        finally:
            self.total -= amount
            self.by_client[client] -= amount
            if not self.by_client[client]:
                del self.by_client[client]
