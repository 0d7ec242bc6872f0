"""Undecodable requests, sent as raw bytes to every method of a node over a real connection."""

import logging
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2
from structlog.testing import capture_logs

from quorumlog._shared.net.channels import open_channel
from quorumlog._shared.net.rpc_status import error_from_rpc
from quorumlog.api.health_service import HEALTH, HealthService
from quorumlog.api.peers.service import PEER, PeerService
from quorumlog.api.services import Services
from quorumlog.api.serving.grpc_handlers import GrpcHandlers
from quorumlog.errors import InvalidArgument, UnknownTopic
from quorumlog.protocol._pb import peer_pb2, proglog_pb2, quorumlog_pb2
from support.brokers import Brokers
from support.grpc_servers import stop_server
from support.grpc_stubs import quorumlog_pb2_grpc
from support.requests import produce

FILES = (quorumlog_pb2, proglog_pb2, peer_pb2, health_pb2)
METHODS = {
    f"/{service.full_name}/{method.name}": method
    for file in FILES
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
GARBAGE = b"\xff\xff\xff"


@pytest.fixture
async def cluster():
    async with Brokers("a") as cluster:
        await cluster.create("t", leader="a")
        yield cluster


@pytest.fixture
async def served(
    cluster: Brokers, caplog: pytest.LogCaptureFixture
) -> AsyncIterator[tuple[Services, grpc.aio.Channel]]:
    """gRPC itself logs nothing about these requests."""
    server = grpc.aio.server()
    services = cluster.services
    services.add(PEER, PeerService(SimpleNamespace(reports=None)))
    services.add(HEALTH, HealthService())
    server.add_generic_rpc_handlers([GrpcHandlers(services)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with open_channel(f"127.0.0.1:{port}") as channel:
        yield services, channel
    await stop_server(server)
    assert [each for each in caplog.records if each.levelno >= logging.ERROR] == []


async def send(channel: grpc.aio.Channel, method: str, encoded: bytes) -> Any:
    """Return the first response as bytes."""
    descriptor = METHODS[method]
    if not descriptor.client_streaming and not descriptor.server_streaming:
        return await channel.unary_unary(method)(encoded)
    if not descriptor.client_streaming:
        return await channel.unary_stream(method)(encoded).read()
    if not descriptor.server_streaming:
        return await channel.stream_unary(method)(iter([encoded]))
    call = channel.stream_stream(method)()
    await call.write(encoded)
    return await call.read()


@pytest.mark.long
@pytest.mark.parametrize("method", METHODS)
async def test_an_undecodable_request_is_an_invalid_argument(
    served: tuple[Services, grpc.aio.Channel], method: str
) -> None:
    services, channel = served
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await send(channel, method, GARBAGE)
    assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    error = error_from_rpc(caught.value)
    assert type(error) is InvalidArgument
    assert not error.retryable
    assert "request" in str(error)
    assert services.undecodable == 1


async def test_the_connection_survives_an_undecodable_request(
    cluster: Brokers, served: tuple[Services, grpc.aio.Channel]
) -> None:
    _, channel = served
    for _ in range(3):
        with pytest.raises(grpc.aio.AioRpcError):
            await send(channel, "/quorumlog.v1.Log/Produce", GARBAGE)
    log: Any = quorumlog_pb2_grpc.LogStub(channel)
    assert (await log.Produce(produce(b"a"))).base_offset == 0
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await log.Produce(produce(b"a", topic="nobody"))
    assert isinstance(error_from_rpc(caught.value), UnknownTopic)
    start = quorumlog_pb2.Start(offset=0)
    consuming = log.Consume(quorumlog_pb2.ConsumeRequest(topic="t", start=start))
    assert (await consuming.read()).batches
    consuming.cancel()
    assert len(cluster.submitted) == 1


async def test_many_undecodable_requests_are_counted_and_rarely_logged(
    served: tuple[Services, grpc.aio.Channel],
) -> None:
    services, channel = served
    with capture_logs() as lines:
        for _ in range(50):
            with pytest.raises(grpc.aio.AioRpcError):
                await send(channel, "/quorumlog.v1.Admin/CreateTopic", GARBAGE)
    assert services.undecodable == 50
    (line,) = [each for each in lines if each["event"] == "request_not_decoded"]
    assert (line["method"], line["size_bytes"]) == ("/quorumlog.v1.Admin/CreateTopic", 3)
