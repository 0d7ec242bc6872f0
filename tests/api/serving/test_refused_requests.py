"""A node rarely collects all garbage, so a call has to free its request without that."""

import asyncio
import gc
import tracemalloc
from contextlib import suppress

import grpc
import pytest

from quorumlog._base.runtime.metrics import Histogram
from quorumlog._shared.net.channels import listen_at, open_channel
from quorumlog._shared.net.tcp_streams.listener import StreamListener
from quorumlog.api.serving.call_streams import one_by_one
from quorumlog.api.serving.grpc_handlers import handler_of
from quorumlog.api.serving.methods import Method, MethodTable
from quorumlog.errors import Overloaded

SERVICE = "quorumlog.v1.Admin"
PATH = f"/{SERVICE}/Status"
REQUEST = bytes(2**20)


async def refuse(request, caller):
    await asyncio.sleep(0)
    raise Overloaded("not now")


def refuse_on_stream(requests, caller):
    return one_by_one(refuse, requests, caller, Histogram())


@pytest.mark.parametrize("is_stream", [False, True])
async def test_refused_requests_are_freed_without_a_garbage_collection(is_stream):
    table, handler = MethodTable(), refuse_on_stream if is_stream else refuse
    kind = {"is_stream": is_stream, "is_duplex": is_stream}
    method = Method(PATH, handler, bytearray, table.gate, table.requests, **kind)
    handlers = {"Status": handler_of(method, StreamListener())}
    endpoint = listen_at("127.0.0.1:0", "--listen")
    endpoint.server.add_generic_rpc_handlers(
        [grpc.method_handlers_generic_handler(SERVICE, handlers)]
    )
    await endpoint.start()
    gc.disable()
    tracemalloc.start()
    try:
        async with open_channel(f"127.0.0.1:{endpoint.port}") as channel:
            for _ in range(20):
                if is_stream:
                    call = channel.stream_stream(PATH)()
                    with suppress(grpc.RpcError):
                        await call.write(REQUEST)
                else:
                    call = channel.unary_unary(PATH)(REQUEST)
                await call.code()
        kept_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        gc.enable()
        await endpoint.stop(0)
    assert table.requests.errors[PATH, "OVERLOADED"].value == 20
    assert kept_bytes < 8 * len(REQUEST)
