"""Registers services with a server, so that each call is checked and counted.

A request is decoded here, and only after its caller was admitted. gRPC would decode it for any
caller, and treat a failure as a bug of the service.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager, suppress
from time import perf_counter
from typing import Any, Final

import grpc
from google.protobuf.message import DecodeError

from quorumlog.api.call_rules import Callers, rule_of
from quorumlog.api.callers import CALL_DETAILS
from quorumlog.api.checked_call import CheckedCall
from quorumlog.api.duplex_handler import duplex_handler
from quorumlog.api.gate import Gate
from quorumlog.api.status import CANCELLED, abort, reason_of
from quorumlog.api.unknown_fields import decode_known
from quorumlog.errors import InvalidArgument, QuorumlogError
from quorumlog.net.tcp_streams.listener import StreamListener
from quorumlog.runtime.logger import get_logger
from quorumlog.runtime.metrics import RequestMetrics
from quorumlog.runtime.rate_limit import RateLimit

_LOG_INTERVAL_S: Final = 10.0
_FIRST_REQUEST_S: Final = 0.5
_MAX_OPEN_REQUEST_BYTES: Final = 300 * 1024
"""Of a method that needs no credentials. A decoded request can take forty times its size."""

_Behavior = Callable[..., Any]
_Decode = Callable[[bytes], Any]

_log = get_logger(__name__)


class HandlerRegistry:
    """Adds handlers to ``server``. A request that cannot be decoded gets the status
    INVALID_ARGUMENT, and one with an unknown field UNIMPLEMENTED (``unknown_fields.py``). Each call
    must pass the rule of its method (``call_rules.py``).

    If the request is part of a stream, the service gets the error when it reads the stream.
    """

    def __init__(
        self,
        server: grpc.aio.Server,
        listener: StreamListener | None = None,
        requests: RequestMetrics | None = None,
        gate: Gate | None = None,
        node: str = "this node",
    ) -> None:
        """Clients can move the messages of duplex methods to the port of ``listener``. ``node``
        names this node and its release in errors."""
        self._node = node
        self.undecodable = 0
        """The number of requests that could not be decoded."""
        self._server = server
        self._listener = listener or StreamListener()
        self._requests = requests or RequestMetrics()
        self._gate = gate or Gate()
        self._limit = RateLimit(_LOG_INTERVAL_S)

    def add_generic_rpc_handlers(self, handlers: Sequence[grpc.GenericRpcHandler]) -> None:
        self._server.add_generic_rpc_handlers([_Generic(each, self._checked) for each in handlers])

    def add_registered_method_handlers(
        self, service: str, handlers: Mapping[str, "grpc.RpcMethodHandler[Any, Any]"]
    ) -> None:
        checked = {
            name: self._checked(f"/{service}/{name}", handler) for name, handler in handlers.items()
        }
        self._server.add_registered_method_handlers(service, checked)

    def _checked(self, method: str, handler: Any) -> Any:
        if handler.request_deserializer is None:
            return handler._replace(stream_stream=self._raw_behavior(method, handler.stream_stream))
        decode = self._checked_decoder(method, handler.request_deserializer)
        encode = handler.response_serializer
        if handler.unary_unary:
            answer = self._unary_behavior(method, handler.unary_unary, decode)
            return grpc.unary_unary_rpc_method_handler(answer, None, encode)
        if handler.unary_stream:
            stream = self._stream_behavior(method, handler.unary_stream, decode)
            return grpc.unary_stream_rpc_method_handler(stream, None, encode)
        serve = self._duplex_behavior(method, handler.stream_stream, decode, encode)
        return grpc.stream_stream_rpc_method_handler(serve)

    def _unary_behavior(self, method: str, behavior: _Behavior, decode: _Decode) -> _Behavior:
        gate, rule = self._gate, rule_of(method)

        async def answer(encoded: bytes, context: Any) -> Any:
            arrived_s = perf_counter()
            try:
                try:
                    call = CheckedCall(gate, method, rule, context)
                    request = call.check(decode(encoded))
                except QuorumlogError as error:
                    await abort(context, error)
                if rule.waits:
                    return await call.run(behavior(request, context))
                if rule.is_audited:
                    return await call.run_audited(request, behavior(request, context))
                response = await behavior(request, context)
                return call.with_visible_topics(response) if rule.lists_topics else response
            except BaseException as error:
                self._requests.errors[method, reason_of(error, context)].value += 1
                raise
            finally:
                self._requests.durations[method].observe(perf_counter() - arrived_s)

        return answer

    def _stream_behavior(self, method: str, behavior: _Behavior, decode: _Decode) -> _Behavior:
        async def respond(request: Any, context: Any) -> None:
            responses = behavior(request, context)
            if asyncio.iscoroutine(responses):
                await responses  # it writes them itself, as Watch of the health service does
                return
            async with aclosing(responses):
                async for response in responses:
                    await context.write(response)

        # Not a generator: gRPC would not close it when the caller has gone.
        async def stream(encoded: bytes, context: Any) -> None:
            with self._counted_stream(method, context):
                try:
                    call = CheckedCall(self._gate, method, rule_of(method), context)
                    request = call.check(decode(encoded))
                except QuorumlogError as error:
                    await abort(context, error)
                await call.run(respond(request, context))

        return stream

    def _duplex_behavior(
        self, method: str, behavior: _Behavior, decode: _Decode, encode: Callable[[Any], bytes]
    ) -> _Behavior:
        """The services count the requests in the stream."""

        async def serve(requests: Any, context: Any) -> None:
            with self._counted_stream(method, context):
                call = await self._admitted(method, context)

                def checked(encoded: bytes) -> Any:
                    return call.check(decode(encoded))

                reader = decode if rule_of(method).checks_itself else checked
                duplex = duplex_handler(behavior, reader, encode, self._listener)
                await call.run(duplex.stream_stream(requests, context))

        return serve

    def _raw_behavior(self, method: str, behavior: _Behavior) -> _Behavior:
        """For the stream between nodes, which decodes its messages itself."""

        async def serve(requests: Any, context: Any) -> None:
            await self._admitted(method, context)
            await behavior(requests, context)

        return serve

    async def _admitted(self, method: str, context: Any) -> CheckedCall:
        """For a duplex call."""
        try:
            return CheckedCall(self._gate, method, rule_of(method), context)
        except QuorumlogError as error:
            # gRPC for Python loses the status of a call that ends during the caller's first write.
            with suppress(TimeoutError):
                async with asyncio.timeout(_FIRST_REQUEST_S):
                    await context.read()
            await abort(context, error)

    @contextmanager
    def _counted_stream(self, method: str, context: Any) -> Iterator[None]:
        """Cancellation is no error, because callers end streams in that way."""
        count = self._requests.open_streams[method]
        count.value += 1
        try:
            yield
        except Exception as error:
            if (reason := reason_of(error, context)) != CANCELLED:
                self._requests.errors[method, reason].value += 1
            raise
        finally:
            count.value -= 1

    def _checked_decoder(self, method: str, decode: _Decode) -> _Decode:
        is_for_anyone = rule_of(method).callers in (Callers.ALL, Callers.IDENTIFIED)
        # Others define the messages of the health service, of reflection and of `log.v1`.
        is_ours, node = method.startswith("/quorumlog."), self._node

        def decoded(encoded: bytes) -> Any:
            try:
                if is_for_anyone and len(encoded) > _MAX_OPEN_REQUEST_BYTES:
                    raise InvalidArgument(
                        f"a request of {method} must have at most {_MAX_OPEN_REQUEST_BYTES} bytes, "
                        f"not {len(encoded)}"
                    )
                return decode_known(decode, encoded, node) if is_ours else decode(encoded)
            except QuorumlogError as error:
                self._count_refusal(method, error, len(encoded))
                raise
            except DecodeError as error:
                refusal = InvalidArgument(f"the request of {method} cannot be decoded: {error}")
                self._count_refusal(method, refusal, len(encoded))
                raise refusal from error

        return decoded

    def _count_refusal(self, method: str, error: QuorumlogError, size_bytes: int) -> None:
        """Count a request that cannot be decoded, and log at most one line every ten seconds."""
        self.undecodable += 1
        if self._limit.allows(asyncio.get_running_loop().time()):
            _log.warning(
                "request_not_decoded",
                method=method,
                size_bytes=size_bytes,
                error=str(error),
                not_logged=self._limit.take_suppressed(),
            )


class _Generic:
    """The part of ``grpc.GenericRpcHandler`` that a server uses."""

    def __init__(self, handler: grpc.GenericRpcHandler, check: Callable[[str, Any], Any]) -> None:
        self._handler = handler
        self._check = check
        self._checked: dict[str, tuple[Any, Any]] = {}
        """By method: the original handler, and the checked one."""

    def service(self, details: grpc.HandlerCallDetails) -> Any:
        found = self._handler.service(details)
        if found is None:
            return None
        CALL_DETAILS.set(details)
        before, checked = self._checked.get(details.method, (None, None))
        if before is not found:
            checked = self._check(details.method, found)
            self._checked[details.method] = (found, checked)
        return checked
