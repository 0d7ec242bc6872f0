"""The layer beneath all connections."""

import asyncio
import subprocess
import sys

import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse

from quorumlog.api.health_service import HealthService
from quorumlog.errors import InvalidArgument
from quorumlog.server.access.callers import LOCAL_CALLER
from support.handler_calls import settle


@pytest.mark.long
def test_the_services_load_neither_grpc_nor_tls_nor_gossip():
    program = (
        "import sys, quorumlog.api.services, quorumlog.server.broker.broker\n"
        "import quorumlog.server.control.controller\n"
        "print(*sys.modules)"
    )
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    slow = ("grpc", "google.rpc", "quorumlog.discovery", "quorumlog._shared.net.tls.certificates")
    assert [name for name in loaded if name.startswith(slow)] == []


@pytest.mark.parametrize("name", ["Produce", "ProduceStream"])
async def test_produce_requests_have_their_own_decoder(cluster, name):
    async def receive():
        return b"\xff"

    method = cluster.services.methods[f"/quorumlog.v1.Log/{name}"]
    call = (
        method.stream(receive, None, LOCAL_CALLER)
        if method.is_stream
        else method.unary(b"\xff", LOCAL_CALLER)
    )
    with pytest.raises(InvalidArgument, match="not a valid produce request"):
        await call


async def test_a_watcher_of_the_health_gets_only_changes_and_a_shutdown_is_final(caller):
    health, request = HealthService(), HealthCheckRequest()
    watch = health.Watch(request, caller)
    assert (await anext(watch)).status == HealthCheckResponse.SERVICE_UNKNOWN
    health.set({"": True})
    assert (await anext(watch)).status == HealthCheckResponse.SERVING
    coming = asyncio.ensure_future(anext(watch))
    await settle()
    health.set({"": True, "liveness": False})
    await settle()
    health.shut_down()
    health.set({"": True})
    assert (await coming).status == HealthCheckResponse.NOT_SERVING
