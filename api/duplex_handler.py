"""Serves a duplex gRPC method so that a client can move its messages to plain TCP."""

from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, closing
from typing import Any

import grpc

from quorumlog.api.callers import caller_of
from quorumlog.net.channels import reader_of
from quorumlog.net.tcp_streams.handshake import METADATA_KEY
from quorumlog.net.tcp_streams.listener import StreamListener
from quorumlog.net.tcp_streams.switching import SwitchingStream


def duplex_handler(
    behavior: Callable[..., Any],
    decode: Callable[[bytes], Any],
    encode: Callable[[Any], bytes],
    listener: StreamListener,
) -> Any:
    """Return the handler for ``behavior``, an asynchronous generator of responses. It gets the same
    requests and context whichever way the messages take."""

    async def respond(
        receive: Callable[[], Any], send: Callable[[bytes], Any], context: Any
    ) -> None:
        async def requests() -> AsyncIterator[Any]:
            while (encoded := await receive()) is not None:
                yield decode(encoded)

        async with aclosing(behavior(requests(), context)) as responses:
            async for response in responses:
                await send(encode(response))

    async def serve(unused: object, context: Any) -> None:
        if not any(key == METADATA_KEY for key, _ in context.invocation_metadata() or ()):
            await respond(reader_of(context), context.write, context)
            return
        stream = SwitchingStream(reader_of(context), context.write, is_caller=False)
        needs_tls = caller_of(context) is not None
        with closing(stream), listener.offering(stream, needs_tls=needs_tls) as offer:
            await context.send_initial_metadata(((METADATA_KEY, offer),))
            await respond(stream.receive, stream.send, context)

    return grpc.stream_stream_rpc_method_handler(serve)
