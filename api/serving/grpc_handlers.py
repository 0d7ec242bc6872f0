"""Connects a gRPC server to the methods of ``methods.py``, and turns their errors into statuses.

The handlers exchange bytes with gRPC. With a decoder, gRPC would decode a request before its caller
is admitted, and would treat a malformed request as a bug of the server.

To *admit* a caller is to check, by the rule of the method, that it may call the method at all. A
``Method`` does that itself. A *duplex* method has a stream in each direction. A node creates one
:class:`GrpcHandlers` for its gRPC server (``node/ports/server.py``).
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, closing, suppress
from typing import Any, Final

import grpc

from quorumlog._base.runtime.scheduler import CLIENT
from quorumlog._shared.net.accepted_sockets import AcceptedSockets
from quorumlog._shared.net.channels import TARGET_KEY, reader_of
from quorumlog._shared.net.rpc_status import status_of
from quorumlog._shared.net.tcp_streams.handshake import METADATA_KEY
from quorumlog._shared.net.tcp_streams.listener import StreamListener
from quorumlog._shared.net.tcp_streams.switching import SwitchingStream
from quorumlog.api.serving.cut_off import StrandedClients
from quorumlog.api.serving.duplex import AwaitedMessages, Messages
from quorumlog.api.serving.grpc_caller import CALL_DETAILS, GrpcCaller, header_in
from quorumlog.api.serving.grpc_relay import GrpcRelay, RelayFailed
from quorumlog.api.serving.methods import Method, MethodTable
from quorumlog.errors import OffsetOutOfRange, QuorumlogError
from quorumlog.server.access.call_rules import rule_of
from quorumlog.server.access.checked_call import CheckedCall
from quorumlog.server.access.gate import Gate
from quorumlog.server.broker.response_memory import UNCOUNTED_BYTES

BULK_METHODS: Final = (
    "/quorumlog.v1.Records/Append",
    "/quorumlog.v1.Records/Read",
    "/quorumlog.v1.EventService/AppendEvents",
    "/quorumlog.v1.EventService/ReadEvents",
    "/quorumlog.v1.EventService/ReadQuery",
    "/quorumlog.v1.EventService/ReadStream",
    "/log.v1.Log/Produce",
    "/log.v1.Log/Consume",
    "/quorumlog.v1.Log/Produce",
    "/quorumlog.v1.Log/Fetch",
    "/quorumlog.v1.Log/AppendKeyed",
    "/quorumlog.v1.Log/ReadKey",
    "/quorumlog.tables.v1.Tables/Get",
    "/quorumlog.tables.v1.Tables/Write",
    "/quorumlog.tables.v1.Tables/Receive",
)
"""The methods of which programs make a new call for each record or key. Each has its own queue in
gRPC, so that a flood of it delays no probe and no new stream. They are few, because a full queue
takes memory (docs/design/overload.md#new-grpc-calls)."""

_FIRST_REQUEST_S: Final = 0.5
"""How long the refusal of a stream waits for the caller's first message."""

_FAILED_SENDS: Final = tuple(
    f"ExecuteBatchError raised in core by servicer method [/{package}."
    for package in ("quorumlog", "log.v1", "grpc.health")
)

_OnFailure = Callable[[Method, GrpcCaller, BaseException], None]


def _ignore(method: Method, caller: GrpcCaller, error: BaseException) -> None:
    pass


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """If a caller cancels while the status of its call is sent, gRPC logs that as a bug of the
    server. The handler has returned by then, so only a filter can prevent it."""
    return not record.getMessage().startswith(_FAILED_SENDS)


class GrpcHandlers:
    """A ``grpc.GenericRpcHandler`` for the methods that ``table`` has now."""

    def __init__(
        self,
        table: MethodTable,
        replication: grpc.GenericRpcHandler | None = None,
        listener: StreamListener | None = None,
        relay: GrpcRelay | None = None,
        sockets: AcceptedSockets | None = None,
        stranded: StrandedClients | None = None,
    ) -> None:
        """``replication`` serves the stream between nodes, which decodes its messages itself.
        Clients can move the messages of duplex methods to the port of ``listener``. ``relay`` takes
        the calls of clients that name another node. With ``sockets``, a stalled client can lose its
        connection. ``stranded`` is told of the calls that fail."""
        logging.getLogger("grpc._cython.cygrpc").addFilter(_is_worth_logging)
        self._on_failure: _OnFailure = _ignore if stranded is None else stranded.call_failed
        listener = listener or StreamListener()
        self._handlers = {
            path: handler_of(method, listener, sockets, self._on_failure)
            for path, method in table.methods.items()
        }
        self._replication = replication
        self._gate = table.gate
        self._methods = table.methods
        self._relay = relay
        self._sockets = sockets

    def service(self, details: grpc.HandlerCallDetails) -> Any:
        """Return the handler for a call, or None for an unknown method. gRPC calls this at the
        start of each call."""
        # `GrpcCaller` takes the metadata from there, which is faster than decoding it again.
        CALL_DETAILS.set(details)
        handler = self._handlers.get(details.method)
        if handler is not None and self._relay is not None:
            method = self._methods[details.method]
            target = header_in(details.invocation_metadata, TARGET_KEY)
            if target and method.is_for_clients and not self._relay.is_this_node(target):
                return _relaying(self._relay, method, target, self._sockets, self._on_failure)
        if handler is not None or self._replication is None:
            return handler
        unchecked = self._replication.service(details)
        return _admitting(unchecked, details.method, self._gate) if unchecked else None


def handler_of(
    method: Method,
    listener: StreamListener,
    sockets: AcceptedSockets | None = None,
    on_failure: _OnFailure = _ignore,
) -> Any:
    """Return the gRPC handler for ``method``, of the kind that fits its streams."""
    path = method.path

    async def unary(encoded: bytes, context: Any) -> Any:
        caller = _begin_call(context, method, sockets)
        try:
            return await method.unary(encoded, caller)
        except asyncio.CancelledError as error:
            on_failure(method, caller, error)
            raise
        except QuorumlogError as error:
            on_failure(method, caller, error)
            del encoded  # see `abort`
            await abort(context, error, path)

    # Not a generator: gRPC would not close it when the caller has gone.
    async def stream(encoded: bytes, context: Any) -> None:
        async def receive() -> bytes:
            return encoded

        caller = _begin_call(context, method, sockets)
        try:
            await method.stream(receive, _writer_of(context), caller)
        except asyncio.CancelledError as error:
            on_failure(method, caller, error)
            raise
        except QuorumlogError as error:
            on_failure(method, caller, error)
            await abort(context, error, path)

    async def duplex(unused: object, context: Any) -> None:
        await _serve_duplex(method, context, listener, sockets, on_failure)

    if method.is_duplex:
        return grpc.stream_stream_rpc_method_handler(duplex)
    if method.is_stream:
        return grpc.unary_stream_rpc_method_handler(stream)
    return grpc.unary_unary_rpc_method_handler(unary)


async def abort(context: Any, error: QuorumlogError, method: str = "") -> None:
    """End a call of ``method`` with the status of ``error``, by raising gRPC's exception."""
    localized = None
    if isinstance(error, OffsetOutOfRange) and method.startswith("/log.v1."):
        # `log.v1` is the API of proglog, which a node also serves. Its clients show this text.
        localized = f"The requested offset is outside the log's range: {error.offset}"
    status = status_of(error, localized)
    # gRPC's exception is in a reference cycle, and refers to this one. Their frames would keep each
    # refused request until a full garbage collection.
    cause: BaseException | None = error
    while cause is not None and cause.__traceback__ is not None:
        cause.__traceback__ = None
        cause = cause.__cause__ or cause.__context__
    await context.abort(*status)


def _writer_of(context: Any) -> Callable[[bytes], Awaitable[None]]:
    """A write that waits for flow control fails when the caller cancels, before gRPC cancels the
    handler. Both are a cancellation for the method."""

    async def write(response: bytes) -> None:
        try:
            await context.write(response)
        except grpc.aio.InternalError as error:
            raise asyncio.CancelledError from error

    return write


def _begin_call(context: Any, method: Method, sockets: AcceptedSockets | None) -> GrpcCaller:
    """Return the caller, for whose connection the task of the call works from now on."""
    caller = GrpcCaller(context, method.path, sockets)
    caller.accept_relay(method.gate)
    CLIENT.set(caller.address())
    return caller


async def _serve_duplex(
    method: Method,
    context: Any,
    listener: StreamListener,
    sockets: AcceptedSockets | None,
    on_failure: _OnFailure,
) -> None:
    """Serve a call with streams in both directions. If the caller asks for it in its metadata,
    offer to continue on plain TCP, which is faster (``net/tcp_streams/``)."""
    caller = _begin_call(context, method, sockets)
    is_admitted = False

    # The method calls this only after it has admitted the caller.
    async def connect() -> Messages:
        nonlocal is_admitted
        is_admitted = True
        if not any(key == METADATA_KEY for key, _ in context.invocation_metadata() or ()):
            return AwaitedMessages(reader_of(context), _writer_of(context))
        stream = SwitchingStream(
            reader_of(context), _writer_of(context), is_caller=False, buffered_bytes=UNCOUNTED_BYTES
        )
        stack.enter_context(closing(stream))
        # The result is None only for a call in clear text, also if the caller shows no certificate.
        needs_tls = caller.certificate() is not None
        offer = stack.enter_context(listener.offering(stream, needs_tls=needs_tls))
        await context.send_initial_metadata(((METADATA_KEY, offer),))
        return stream

    # The stack closes the TCP connection only after `abort` has sent the status.
    with ExitStack() as stack:
        try:
            await method.stream_on(connect, caller)
        except asyncio.CancelledError as error:
            on_failure(method, caller, error)
            raise
        except QuorumlogError as error:
            on_failure(method, caller, error)
            if not is_admitted:
                await _await_first_request(context)
            await abort(context, error, method.path)


def _relaying(
    relay: GrpcRelay,
    method: Method,
    target: str,
    sockets: AcceptedSockets | None,
    on_failure: _OnFailure,
) -> Any:
    """Return a handler that admits the caller, and leaves all further checks to ``target``."""

    async def serve(unused: object, context: Any) -> None:
        caller = GrpcCaller(context, method.path, sockets)
        try:
            CheckedCall(method.gate, method.path, rule_of(method.path), caller)
            await relay.serve(method, target, caller)
        except QuorumlogError as error:
            await abort(context, error)
        except RelayFailed as failure:
            on_failure(method, caller, failure)
            await context.abort(*failure.status)

    return grpc.stream_stream_rpc_method_handler(serve)


def _admitting(handler: Any, path: str, gate: Gate) -> Any:
    """Wrap the handler of the replication stream, so that only nodes reach it."""

    async def serve(requests: Any, context: Any) -> None:
        try:
            # The constructor is the check: it raises an error if it does not admit the caller.
            CheckedCall(gate, path, rule_of(path), GrpcCaller(context, path))
        except QuorumlogError as error:
            await _await_first_request(context)
            await abort(context, error)
        else:
            await handler.stream_stream(requests, context)

    return handler._replace(stream_stream=serve)


async def _await_first_request(context: Any) -> None:
    """Wait a moment before a refusal. gRPC for Python loses the status of a call that ends during
    the caller's first write."""
    with suppress(TimeoutError):
        async with asyncio.timeout(_FIRST_REQUEST_S):
            await context.read()
