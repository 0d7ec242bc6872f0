"""A flood of new gRPC calls delays no call of another method."""

import asyncio
import threading

import grpc
import pytest

from quorumlog import AsyncClient
from quorumlog._shared.net.channels import MAX_PENDING_CALLS, open_blocking_channel
from quorumlog.api.serving.grpc_handlers import BULK_METHODS, GrpcHandlers
from support.scrapes import node_in

FLOODED = "/quorumlog.v1.Records/Append"
OTHERS = (
    "/quorumlog.v1.Admin/GetMetadata",
    "/quorumlog.peer.v1.Peer/Identify",
    "/quorumlog.v1.Log/ProduceStream",
    "/quorumlog.v1.Log/Fetch",
)


@pytest.mark.long
async def test_probes_and_new_streams_overtake_a_full_queue(tmp_path, monkeypatch):
    accepted, service = [], GrpcHandlers.service

    def noting(handlers, details):
        accepted.append(details.method)
        return service(handlers, details)

    def begin(path):
        return channel.unary_unary(path).future(b"", timeout=100)

    def fill_queue():
        """This blocks the event loop of the node, so it accepts nothing meanwhile."""
        is_full = threading.Event()
        calls = [begin(FLOODED) for _ in range(MAX_PENDING_CALLS + 10)]
        for call in calls:
            call.add_done_callback(lambda _: is_full.set())
        assert is_full.wait(60)
        assert next(each for each in calls if each.done()).code() is grpc.StatusCode.CANCELLED
        return calls

    monkeypatch.setattr(GrpcHandlers, "service", noting)
    async with node_in(tmp_path) as node:
        with open_blocking_channel(node.address) as channel:
            calls = [*fill_queue(), *map(begin, OTHERS)]
            await asyncio.to_thread(lambda: [call.code() for call in calls])
    assert set(OTHERS) <= set(accepted[: MAX_PENDING_CALLS // 2])


async def test_each_bulk_method_exists(tmp_path):
    async with node_in(tmp_path) as node, AsyncClient(node.address) as client:
        await client.cluster_status()
        assert set(BULK_METHODS) <= node._server.services.methods.keys()
