"""Stops the gRPC servers that tests start themselves."""

from contextlib import aclosing
from functools import partial
from types import SimpleNamespace
from typing import Final

import grpc

from quorumlog._base.runtime.metrics import RequestMetrics
from quorumlog.api.serving.grpc_handlers import handler_of
from quorumlog.api.serving.methods import Method
from quorumlog.server.access.gate import Gate

_GRACE_S: Final = 0.05


async def stop_server(server: grpc.aio.Server) -> None:
    """Stop ``server``, and cancel its calls.

    Without a grace period, the server sends GOAWAY with an error, which gRPC prints on stderr for
    each connection. A closed channel still has one while an object of its calls exists.
    """
    await server.stop(_GRACE_S)


def duplex_handler(behavior, decode, encode, listener):
    """Serve ``behavior(requests, context)`` as a node serves its duplex methods."""

    async def respond(requests, caller):
        async with aclosing(behavior(requests, caller.context)) as responses:
            async for response in responses:
                yield SimpleNamespace(SerializeToString=partial(encode, response))

    path = "/quorumlog.v1.Log/ProduceStream"
    method = Method(path, respond, decode, Gate(), RequestMetrics(), is_stream=True, is_duplex=True)
    return handler_of(method, listener)
