"""What a proxy answers by itself: 404 without a route, and the end of a call at its body limit."""

import asyncio
import os

import pytest

from quorumlog import AsyncClient
from quorumlog.client import grpc_transport
from quorumlog.client.grpc_transport import GrpcConnection, GrpcConnector
from quorumlog.client.routing.kept_streams import KeptStreams
from quorumlog.client.transport import LOG_SERVICE, TABLES_SERVICE
from quorumlog.errors import NodeTooOld, NotFound, OutcomeUnknown, QuorumlogError, Unavailable
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol._pb import table_pb2
from quorumlog.testing import Cluster
from quorumlog.testing.ports import reserve_port, text_of
from support.group_members import records_of, send
from support.proxies import running_proxy, unreachable

pytestmark = pytest.mark.slow

TRAEFIK = "Traefik, HTTP/2"
MIB = 1024 * 1024


@pytest.fixture(scope="module")
def servers():
    with Cluster(nodes=1, stream_port=0) as cluster, unreachable(cluster.servers):
        yield cluster.servers


@pytest.fixture
async def limited(servers):
    def edit(text):
        return text.replace("client_max_body_size 0;", "")

    with running_proxy("nginx, HTTP/2", servers, edit=edit) as address:
        async with AsyncClient(address) as client:
            yield client


def without_route(text):
    return text.replace("`/`", "`/other`")


async def error_with_404(call):
    """If the body of the response arrives early, gRPC reports a broken stream instead."""
    while True:
        with pytest.raises((Unavailable, OutcomeUnknown)) as caught:
            await call()
        if "HTTP status 404" in str(caught.value):
            return caught.value


async def test_consumers_and_producers_outlast_a_proxy_without_routes(servers):
    with reserve_port() as port:
        address = text_of(port.getsockname())
        async with AsyncClient(address, connect_timeout_s=30) as client:

            async def consume():
                async with client.consumer("restart") as consumer:
                    return [(await anext(consumer)).value for _ in range(2)]

            with running_proxy(TRAEFIK, servers, address=address):
                await client.create_topic("restart")
                consuming = asyncio.create_task(consume())
                await send(client, "restart", [b"before"], 0)
            with running_proxy(TRAEFIK, servers, edit=without_route, address=address):
                sending = asyncio.create_task(send(client, "restart", [b"after"], 0))
                # A new client cannot know whether its address is right, so it gives up soon.
                async with AsyncClient(address, connect_timeout_s=2) as new:
                    assert "address is right" in str(await error_with_404(new.list_topics))
            with running_proxy(TRAEFIK, servers, address=address):
                await sending
                assert await consuming == [b"before", b"after"]


@pytest.mark.parametrize("method", [LOG_SERVICE + "Produce", TABLES_SERVICE + "Get"])
async def test_no_kind_of_call_takes_404_for_an_old_node(servers, method):
    request, kind = pb.ProduceRequest(), pb.ProduceResponse
    with running_proxy(TRAEFIK, servers, edit=without_route) as address:
        connection = GrpcConnection(address)

        async def send_after_the_end():
            stream = connection.stream(method, kind)
            with pytest.raises(QuorumlogError):
                await stream.receive()
            await stream.send(request)

        for call in (
            lambda: connection.unary(method, request, kind, 30),
            lambda: connection.stream(method, kind, request).receive(),
            lambda: connection.stream(method, kind).receive(),
            send_after_the_end,
        ):
            assert (await error_with_404(call)).is_definite
        await connection.close()


async def test_a_method_that_the_node_lacks_is_final_behind_a_proxy(servers):
    with running_proxy("nginx, HTTP/2", servers) as address:
        connection = GrpcConnection(address)
        with pytest.raises(NodeTooOld):
            await connection.unary(LOG_SERVICE + "Later", pb.Start(), pb.Start, 30)
        await connection.close()


@pytest.mark.parametrize("partitions", [1, 3])
async def test_full_batches_pass_the_default_body_limit(limited, partitions):
    topic = str(partitions) * 200
    await limited.create_topic(topic, partitions=partitions)
    values = [os.urandom(200) for _ in range(30_000)]
    async with limited.producer(topic, delivery_timeout_s=30) as producer:
        await producer.send_many(values)
    assert sorted(each.value for each in await records_of(limited, topic)) == sorted(values)


async def test_the_error_for_a_larger_batch_names_the_limit(limited):
    await limited.create_topic("large")
    await send(limited, "large", [b"small"], 0)
    with pytest.raises(QuorumlogError, match="client_max_body_size 0"):
        async with limited.producer("large", batch_bytes=2 * MIB, delivery_timeout_s=3) as producer:
            await producer.send_many([os.urandom(MIB // 2) for _ in range(3)])


async def test_the_refusal_of_a_call_on_an_open_stream_passes_traefik(servers):
    with running_proxy(TRAEFIK, servers) as address:
        async with AsyncClient(address, connect_timeout_s=30) as client:
            await client.create_topic("config", config={"table": True})
        connection = GrpcConnector().connect_through(address, servers[0])
        streams = KeptStreams(connection)

        def get(table):
            request = table_pb2.GetRequest(table=table, keys=["mode"])
            return streams.call(TABLES_SERVICE + "Get", request, table_pb2.GetResponse, 15)

        await get("config")
        with pytest.raises(NotFound):
            await get("missing")
        await connection.close()


async def test_a_late_response_arrives_on_a_stream_that_is_then_replaced(servers, monkeypatch):
    monkeypatch.setattr(grpc_transport, "LATE_RESPONSE_S", 0)
    with running_proxy(TRAEFIK, servers) as address:
        async with AsyncClient(address, connect_timeout_s=30) as client:
            await client.create_topic("late", config={"table": True})
        connection = GrpcConnector().connect_through(address, servers[0])
        streams = KeptStreams(connection)
        command = {"transaction": {"changes": [{"key": "mode", "value": b"fast"}]}}
        request = table_pb2.WriteRequest(table="late", commands=[command])
        for _ in range(3):
            assert await streams.call(
                TABLES_SERVICE + "Write", request, table_pb2.WriteResponse, 15
            )
        await connection.close()
