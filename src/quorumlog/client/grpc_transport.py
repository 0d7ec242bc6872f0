"""Implements the client's transport with one ``grpc.aio`` channel per node."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, Generic, NoReturn
from weakref import WeakSet

import grpc
import grpc.aio
from google.protobuf.message import DecodeError, Message

from quorumlog._base.runtime.calling_thread import is_loop_thread
from quorumlog._base.runtime.logger import error_text, get_logger
from quorumlog._base.runtime.tasks import is_being_cancelled, start_task
from quorumlog._base.runtime.threads import to_thread
from quorumlog._shared.net.channels import (
    CLIENT_OPTIONS,
    CONNECT_TIMEOUT_S,
    RELOAD_WAIT_S,
    TARGET_KEY,
    Metadata,
    NodeChannel,
    other_port,
    reader_of,
)
from quorumlog._shared.net.grpc_use import registered
from quorumlog._shared.net.rpc_status import (
    NOT_RELAYED,
    error_from_rpc,
    has_no_route,
    is_not_connected,
    no_route,
)
from quorumlog._shared.net.tcp_streams.handshake import METADATA_KEY
from quorumlog._shared.net.tcp_streams.switching import SwitchingStream
from quorumlog._shared.net.tls.certificates import Certificates
from quorumlog._shared.net.tls.settings import Tls
from quorumlog.client.defaults import PREFIX_BYTES, PROXY_BODY_BYTES
from quorumlog.client.routing.kept_streams import STREAMS
from quorumlog.client.routing.node_release import ask_release, check_release, has_options
from quorumlog.client.transport import Connection, MessageT, Stream
from quorumlog.errors import (
    Closed,
    InvariantViolation,
    NodeTooOld,
    OutcomeUnknown,
    ProtocolError,
    QuorumlogError,
    Unavailable,
)
from quorumlog.protocol.doubt import not_sent

_log = get_logger(__name__)

SWITCH_AFTER_RESPONSES: Final = 8
"""A stream with fewer responses stays on gRPC: a further connection would not pay off."""

LATE_RESPONSE_S: Final = 1.0
"""See :class:`RelayedCalls`. It is well below the time limit of an attempt."""

_FAILURES: Final = (
    grpc.aio.AioRpcError,
    grpc.aio.UsageError,
    asyncio.InvalidStateError,
    asyncio.CancelledError,
)

_UNDECODABLE: Final = (
    "a response in the stream cannot be decoded: check that a quorumlog node runs at this address"
)

_OnFailure = Callable[[str | None], Awaitable[None]]
"""Takes the message of the status with which a call has failed."""

_OWN_LIMIT_S: Final = 1.0
"""A call ends this time after its limit, even if gRPC does not end it. A process that lost the
threads of gRPC in a fork needs this."""

_COMPLETION_S: Final = 0.02
"""The time that gRPC gets to complete a cancelled call. That does not depend on the network, and
usually takes less than a millisecond."""


class GrpcConnector:
    """The ``Connector`` for gRPC. Each connection belongs to the event loop that creates it."""

    def __init__(
        self, tls: Tls | Certificates | None = None, metadata: Callable[[], Metadata] = tuple
    ) -> None:
        """Without ``tls``, they use clear text. Raises ConfigError if its files cannot be used.
        ``metadata`` returns the metadata for each call."""
        self._certificates = Certificates(tls) if isinstance(tls, Tls) else tls
        self._metadata = metadata

    def connect(self, address: str) -> Connection:
        return GrpcConnection(address, self._certificates, self._metadata)

    def connect_through(self, server: str, address: str) -> Connection:
        def metadata() -> Metadata:
            return (*self._metadata(), (TARGET_KEY, address))

        return GrpcConnection(server, self._certificates, metadata, is_relayed=True)


class GrpcConnection:
    """The ``Connection`` to one node. It maps gRPC's errors to ``quorumlog.errors``."""

    def __init__(
        self,
        address: str,
        certificates: Certificates | None = None,
        metadata: Callable[[], Metadata] = tuple,
        *,
        is_relayed: bool = False,
    ) -> None:
        self._is_relayed = is_relayed
        self._metadata = metadata
        channel = NodeChannel(address, CLIENT_OPTIONS, certificates)
        self._channel: NodeChannel | None = channel
        self._diagnosis = channel.diagnosis
        self._certificates = certificates
        self._address = address
        self._knows_release = False
        self._unary_calls = 0
        self._cancellations = _Cancellations()
        self._stream_calls: WeakSet[Any] = WeakSet()
        self._duplex: WeakSet[SwitchingStream] = WeakSet()

    @property
    def is_connected(self) -> bool:
        """False: the next call makes a new connection, which another process may accept."""
        return self._current().get_state() is grpc.ChannelConnectivity.READY

    def reconnect(self) -> None:
        """As :meth:`NodeChannel.reconnect`, unless a stream still uses the connection."""
        if self._channel is not None and all(call.done() for call in self._stream_calls):
            self._channel.reconnect()

    async def _on_failure(self, details: str | None) -> None:
        if details and details.startswith(NOT_RELAYED):
            self.reconnect()  # another node may reach the target
        await self._diagnosis.check(details)

    async def unary(
        self, method: str, request: Message, response_type: type[MessageT], timeout_s: float
    ) -> MessageT:
        if not self._knows_release and has_options(request):
            loop = asyncio.get_running_loop()
            deadline_s = loop.time() + timeout_s
            check_release(self._address, await ask_release(self._address, self, timeout_s))
            self._knows_release = True
            timeout_s = max(deadline_s - loop.time(), 0.001)
        if self._certificates is not None:
            await self._await_new_certificates(self._certificates)
        call = self._current().unary_unary(
            method,
            request_serializer=_serialize,
            response_deserializer=response_type.FromString,
        )
        self._unary_calls += 1
        try:
            async with asyncio.timeout(timeout_s + _OWN_LIMIT_S):
                response: MessageT | None = await call(
                    request, timeout=timeout_s, metadata=self._metadata()
                )
        except grpc.aio.AioRpcError as error:
            # Without the traceback: while a program keeps the error, its frames would keep gRPC in
            # use.
            error.with_traceback(None)
            await self._on_failure(error.details())
            raise _error_of(error, self._address, method, request.ByteSize()) from error
        except grpc.aio.UsageError as error:
            raise Unavailable("this connection is closed") from error
        except TimeoutError as error:
            raise OutcomeUnknown(f"gRPC did not end {method} in time") from error
        except asyncio.CancelledError as error:
            self._cancellations.note()
            # gRPC also raises CancelledError if the channel is closed during the call.
            if is_being_cancelled():
                raise
            if self._channel is None:
                raise Closed("this client is closed") from error
            raise OutcomeUnknown("the connection was closed during the call") from error
        finally:
            self._unary_calls -= 1
            del call
        if response is None:  # gRPC could not decode it
            raise OutcomeUnknown(
                f"the response to {method} cannot be decoded: check that a quorumlog node runs "
                "at this address"
            )
        return response

    async def _await_new_certificates(self, certificates: Certificates) -> None:
        """A connection keeps its certificate, so a new one should not begin with the old files."""
        self._current()  # without a connection, this reads the files
        if certificates.is_reloading:
            await to_thread(certificates.current, RELOAD_WAIT_S)

    def stream(
        self, method: str, response_type: type[MessageT], request: Message | None = None
    ) -> Stream[MessageT]:
        channel = self._current()
        if request is not None:
            call = channel.unary_stream(method)(
                request.SerializeToString(), metadata=self._metadata()
            )
            self._add_stream(call)
            return GrpcStream(
                call, response_type, reader_of(call), self._on_failure, self._address, method
            )
        call = channel.stream_stream(method)(metadata=((METADATA_KEY, "1"), *self._metadata()))
        kind: type[DuplexStream[MessageT]] = DuplexStream
        if self._is_relayed:
            kind = RelayedCalls if method in STREAMS.values() else RelayedStream
        stream = kind(
            call, response_type, self._address, method, self._on_failure, self._certificates
        )
        self._add_stream(call)
        self._duplex.add(stream.messages)
        return stream

    def _add_stream(self, call: Any) -> None:
        self._stream_calls.add(registered(call))
        cancellations = self._cancellations  # the call must not keep this connection alive
        call.add_done_callback(lambda _: cancellations.note())

    async def close(self) -> None:
        channel, self._channel = self._channel, None
        if self._unary_calls:
            self._cancellations.note()
        if channel is not None:
            await channel.close()
        for messages in list(self._duplex):
            await messages.wait_closed()
        await self._cancellations.wait()

    def _current(self) -> Any:
        if self._channel is None:
            raise Unavailable("this connection is closed")
        return self._channel.current()


class _Cancellations:
    """Keeps a program's event loop running until gRPC has completed the cancelled calls.

    ``grpc.aio`` reports such a call as ended at once, but completes it in other threads, and has no
    API to wait for that. If the call's loop is closed first, the next loop that uses gRPC logs
    "Event loop is closed", which is harmless.
    """

    def __init__(self) -> None:
        self._complete_s: float | None = None

    def note(self) -> None:
        self._complete_s = time.monotonic() + _COMPLETION_S

    async def wait(self) -> None:
        # The loop of a synchronous client stays open while gRPC is in use (`net/loop_pool.py`).
        if self._complete_s is not None and not is_loop_thread():
            await asyncio.sleep(self._complete_s - time.monotonic())


class GrpcStream(Generic[MessageT]):
    """A stream of responses. ``read`` returns them undecoded, and None at the end."""

    _damaged: type[QuorumlogError] = ProtocolError
    """The error for a response that cannot be decoded."""

    def __init__(
        self,
        call: Any,
        response_type: type[MessageT],
        read: Callable[[], Awaitable[bytes | None]],
        on_failure: _OnFailure,
        address: str,
        method: str,
    ) -> None:
        self._call = call
        self._address = address
        self._method = method
        self._on_failure = on_failure
        self._largest_request_bytes = 0
        self._decode = response_type.FromString
        self._read = read
        self._cancelled = False

    @property
    def has_ended(self) -> bool:
        return bool(self._call.done())

    async def send(self, request: Message) -> None:
        raise InvariantViolation("only a duplex stream takes further requests")

    async def receive(self) -> MessageT | None:
        try:
            encoded = await self._read()
            return None if encoded is None else self._decode(encoded)
        except _FAILURES as error:
            await self._raise_for(error)
        except (DecodeError, ProtocolError) as error:
            raise self._damaged(_UNDECODABLE) from error

    def cancel(self) -> None:
        self._cancelled = True
        self._call.cancel()

    async def _raise_for(self, error: BaseException) -> NoReturn:
        """Raise the error of ``quorumlog.errors`` for one of ``_FAILURES``."""
        if isinstance(error, grpc.aio.AioRpcError):
            await self._on_failure(error.details())
            raise _error_of(
                error, self._address, self._method, self._largest_request_bytes
            ) from error
        if isinstance(error, asyncio.CancelledError):
            # gRPC also raises this if the call was cancelled. Without this distinction, the task
            # that uses a broken stream would end as if it had been cancelled itself.
            if is_being_cancelled() or not self._call.done():
                raise error
        elif self._call.done() and not self._cancelled:
            # gRPC reports the use of a call after its end without the cause.
            code, details = await self._call.code(), await self._call.details()
            await self._on_failure(details)
            if has_no_route(code, details or ""):
                raise no_route() from error
            if code is grpc.StatusCode.UNIMPLEMENTED:
                raise _lacks_call(self._address, self._method, details) from error
            ended = Unavailable(f"the stream has ended: {details or code.name}")
            ended.is_definite = is_not_connected(details or "")
            ended._signals_overload = code is grpc.StatusCode.CANCELLED
            _name_body_limit(ended, code, self._largest_request_bytes)
            raise ended from error
        raise Unavailable("the stream is cancelled") from error


class DuplexStream(GrpcStream[MessageT]):
    """A stream of requests and responses. If it is used for long, it moves to plain TCP."""

    _damaged = OutcomeUnknown  # the node may have carried out the request

    def __init__(
        self,
        call: Any,
        response_type: type[MessageT],
        address: str,
        method: str,
        on_failure: _OnFailure,
        certificates: Certificates | None,
    ) -> None:
        log = partial(_log.debug, "stream_switched", address=address)
        messages = SwitchingStream(reader_of(call), call.write, is_caller=True, on_switch=log)
        self.messages = messages
        super().__init__(call, response_type, messages.receive, on_failure, address, method)
        self._certificates = certificates
        self._responses = 0
        call.add_done_callback(lambda _: messages.close())

    async def wait_open(self) -> None:
        try:
            await self._call.wait_for_connection()
        except _FAILURES as error:
            await self._raise_for(error)

    async def send(self, request: Message) -> None:
        encoded = request.SerializeToString()
        if self.messages.send_now(encoded):
            return
        self._largest_request_bytes = max(self._largest_request_bytes, len(encoded))
        try:
            await self.messages.send(encoded)
        except _FAILURES as error:
            await self._raise_for(error)

    async def receive(self) -> MessageT | None:
        response = await super().receive()
        self._responses += 1
        if self._responses == SWITCH_AFTER_RESPONSES:
            await self._switch()
        return response

    async def _switch(self) -> None:
        # The metadata has arrived before the first response, so this does not wait.
        offer = (await self._call.initial_metadata()).get(METADATA_KEY) or ""
        self.messages.connect(
            offer, partial(other_port, self._address), _log_no_tcp, self._certificates
        )

    async def deliver_responses(self, handler: Callable[[MessageT], None]) -> None:
        """On TCP, ``handler`` runs as soon as a response is read from the socket."""
        while self._responses < SWITCH_AFTER_RESPONSES:
            if (response := await self.receive()) is None:
                return
            handler(response)
        decode = self._decode
        try:
            await self.messages.deliver(lambda encoded: handler(decode(encoded)))
        except _FAILURES as error:
            await self._raise_for(error)
        except (DecodeError, ProtocolError) as error:
            raise self._damaged(_UNDECODABLE) from error


class RelayedStream(DuplexStream[MessageT]):
    """A duplex stream through a proxy or another node. Their connection says nothing about the
    node, so the stream is open only when the headers of the response have arrived."""

    open_limit_s = CONNECT_TIMEOUT_S
    _is_open = False

    async def wait_open(self) -> None:
        try:
            # A proxy may have passed this one call to a node that hangs.
            async with asyncio.timeout(self.open_limit_s):
                headers = await self._call.initial_metadata()
        except TimeoutError:
            raise not_sent(f"no node has accepted the stream at {self._address}") from None
        if METADATA_KEY in headers:
            self._is_open = True
            return
        await self._call.code()  # the call has failed, and its status follows
        try:
            await super().wait_open()
        except (OutcomeUnknown, Unavailable) as error:
            raise not_sent(str(error)) from error

    async def send(self, request: Message) -> None:
        if not self._is_open:
            await self.wait_open()
        await super().send(request)

    async def _switch(self) -> None:
        """The stream port is on a host that this client cannot reach."""


class RelayedCalls(RelayedStream[MessageT]):
    """A relayed stream with one response to each request, or a status that refuses it.

    Traefik holds a status back until the caller sends something. So if a response is late, the
    stream closes its own side. The response or the status still arrives.
    """

    _half_close: asyncio.Task[None] | None = None

    @property
    def has_ended(self) -> bool:
        return self._half_close is not None or super().has_ended

    async def receive(self) -> MessageT | None:
        timer = asyncio.get_running_loop().call_later(LATE_RESPONSE_S, self._end_requests)
        try:
            return await super().receive()
        finally:
            timer.cancel()

    def _end_requests(self) -> None:
        async def half_close() -> None:
            with suppress(grpc.aio.BaseError):  # `receive` gets the status
                await self._call.done_writing()

        self._half_close = start_task(half_close())


def _error_of(
    error: grpc.aio.AioRpcError, address: str, method: str, request_bytes: int
) -> QuorumlogError:
    failure = error_from_rpc(error)
    if failure.is_answer:
        return failure
    if error.code() is grpc.StatusCode.UNIMPLEMENTED and not failure.retryable:
        return _lacks_call(address, method, error.details())
    _name_body_limit(failure, error.code(), request_bytes)
    return failure


def _lacks_call(address: str, method: str, details: str | None) -> NodeTooOld:
    return NodeTooOld(
        f"the server at {address} does not have the call {method} ({details}): check that a "
        "quorumlog node runs there, and upgrade it"
    )


def _name_body_limit(failure: QuorumlogError, code: grpc.StatusCode, request_bytes: int) -> None:
    """At its limit, nginx answers 413 or resets the stream. It also resets it if a node dies, so
    the error stays one that is retried."""
    may_be_refusal = code in (grpc.StatusCode.INTERNAL, grpc.StatusCode.UNKNOWN)
    if may_be_refusal and request_bytes + PREFIX_BYTES > PROXY_BODY_BYTES:
        failure.args = (
            f"{failure}; a request of {request_bytes} bytes may exceed the body limit of a proxy, "
            "which is 1 MiB by default in nginx: set `client_max_body_size 0` there",
        )


def _log_no_tcp(address: str, error: Exception) -> None:
    _log.debug("stream_port_unreachable", address=address, error=error_text(error))


def _serialize(message: Message) -> bytes:
    return message.SerializeToString()
