"""Clients get away from a node that is cut off, although it passes the TCP check of their proxy.

Each caller is a generator that prepares itself, yields until the cut, and then has to succeed. They
share one cut and run at the same time, because most of them first wait for a timeout.
"""

import asyncio
from contextlib import AsyncExitStack, closing
from functools import partial
from http.client import HTTPConnection
from uuid import uuid4

import grpc
import pytest

from quorumlog import AsyncClient
from quorumlog._base.runtime.tasks import together
from quorumlog._shared.net.channels import CLIENT_OPTIONS, open_channel
from quorumlog.api.serving.cut_off import CLOSE_AFTER_S
from quorumlog.protocol._pb import plain_pb2 as pb
from quorumlog.protocol._pb import quorumlog_pb2
from quorumlog.testing import Cluster
from support.group_members import send
from support.grpc_stubs import stubs_of
from support.proxies import retried, running_proxy, unreachable

pytestmark = pytest.mark.slow

STUBS = stubs_of(pb.DESCRIPTOR) | stubs_of(quorumlog_pb2.DESCRIPTOR)
APPEND = pb.AppendRequest(topic="orders", records=[{"value": b"stub"}])
NEW_PRODUCER = quorumlog_pb2.InitProducerRequest()


class Site:
    """Gives each caller its own proxy, whose first connection leads to ``node``."""

    def __init__(self, cluster, stack):
        self.cluster, self.node, self._stack = cluster, cluster.nodes[0], stack
        self.own_partition = [cluster.leader_of("single", n) for n in range(3)].index(self.node)

    def proxy(self, port="address"):
        first, second, third = (getattr(each, port) for each in self.cluster.nodes)
        # `running_proxy` itself makes one connection.
        return self._stack.enter_context(running_proxy("HAProxy, TCP", [third, first, second]))

    async def channel(self, options=()):
        channel = open_channel(self.proxy(), CLIENT_OPTIONS + options)
        await self._stack.enter_async_context(channel)
        metadata = await STUBS["AdminStub"](channel).GetMetadata(quorumlog_pb2.MetadataRequest())
        assert metadata.responder == self.node.id
        return channel

    def http(self):
        connection = HTTPConnection(self.proxy("http_address"), timeout=60)
        return self._stack.enter_context(closing(connection))


async def appender(site, timeout_s=None):
    records = STUBS["RecordsStub"](await site.channel())
    yield
    await retried(lambda: records.Append(APPEND, timeout=timeout_s))


async def other_language(site):
    log = STUBS["LogStub"](await site.channel((("grpc.primary_user_agent", "grpc-go/1.70.0"),)))
    yield
    await retried(lambda: log.InitProducer(NEW_PRODUCER))


async def event_writer(site):
    events = STUBS["EventServiceStub"](await site.channel())
    event = pb.Event(id=str(uuid4()), type="Written", data=b"{}")
    request = pb.AppendEventsRequest(topic="events", stream="s", events=[event])
    yield
    await retried(lambda: events.AppendEvents(request))


async def follower(site, service, method, request, field, first_request=None):
    begin = getattr(STUBS[service](await site.channel()), method)
    opened = [begin(first_request or request)]
    await opened[0].read()
    yield

    async def read():
        call = opened.pop() if opened else begin(request)
        while not getattr(await call.read(), field):
            pass

    await retried(read)


class Membership:
    """The requests of each call of JoinGroup."""

    async def __aiter__(self):
        yield pb.JoinGroupRequest(join={"topic": "orders", "group": "workers"})
        while True:
            await asyncio.sleep(1)
            yield pb.JoinGroupRequest()


async def python_producer(site):
    async with AsyncClient(site.proxy(), request_timeout_s=60) as client:
        await send(client, "single", [b"before"], site.own_partition)
        yield
        for partition in range(3):
            await send(client, "orders", [b"python"], partition)


async def new_python_client(site):
    """Its first call knows no address but that of the proxy."""
    async with AsyncClient(site.proxy(), connect_timeout_s=60, request_timeout_s=60) as client:
        yield
        await client.alter_topic("orders", config={"key_index": True})
        await send(client, "single", [b"python"], site.own_partition)


async def http_writer(site):
    connection = site.http()

    def post():
        connection.request("POST", "/v1/topics/orders/records", b"http")
        with connection.getresponse() as response:
            response.read()
            return response.status

    yield
    assert await asyncio.to_thread(post) in (503, 504)
    while await asyncio.to_thread(post) != 200:
        pass


async def http_follower(site):
    connection = site.http()

    def begin():
        connection.request("GET", "/v1/topics/orders/follow?from=0")
        return connection.getresponse()

    response = await asyncio.to_thread(begin)
    assert response.status == 200
    yield
    while b'"offset"' not in (line := await asyncio.to_thread(response.readline)):
        if not line:
            response.close()
            response = await asyncio.to_thread(begin)
    response.close()


async def served_caller(site):
    """Its stream outlasts calls that fail like those of a node and of an HTTP/2 proxy."""
    channel = await site.channel()
    records, own = (
        STUBS["RecordsStub"](channel),
        {"topic": "single", "partition": site.own_partition},
    )
    producer_id = (await records.NewProducer(pb.NewProducerRequest())).producer_id
    stream = records.Read(pb.ReadRequest(**own, follow=True))
    yield
    for call in (
        STUBS["LogStub"](channel).InitProducer(NEW_PRODUCER),
        records.Append(APPEND, metadata=[("x-forwarded-for", "127.0.0.1")]),
    ):
        with pytest.raises(grpc.aio.AioRpcError):
            await call
    await asyncio.sleep(2 * CLOSE_AFTER_S)  # a wrong disconnect would have happened by then
    last = [{"value": b"last"}]
    await records.Append(
        pb.AppendRequest(**own, records=last, producer_id=producer_id, request_number=1)
    )
    while b"last" not in [each.value for each in (await stream.read()).records]:
        pass


def callers_of(site):
    read = partial(pb.ReadRequest, topic="orders", follow=True)
    subscribe = partial(pb.ReadEventsRequest, topic="events", follow=True)
    return [
        appender(site),
        appender(site, timeout_s=3),
        other_language(site),
        event_writer(site),
        follower(site, "RecordsStub", "Read", read(), "records", read(latest=True)),
        follower(site, "GroupServiceStub", "JoinGroup", Membership(), "records"),
        follower(site, "EventServiceStub", "ReadEvents", subscribe(), "events"),
        follower(site, "EventServiceStub", "ReadEvents", subscribe(stream="s"), "events"),
        python_producer(site),
        new_python_client(site),
        http_writer(site),
        http_follower(site),
        served_caller(site),
    ]


async def advance(callers):
    async def step(caller):
        await anext(caller, None)

    async with together() as tasks:
        for caller in callers:
            tasks.create_task(step(caller))


@pytest.fixture
def cluster():
    with Cluster(http="auto", stream_port=0) as cluster:
        cluster.client().create_topic("orders", partitions=3)
        cluster.client().create_topic("single", partitions=3, replicas=1)
        yield cluster


@pytest.mark.timeout(200)
async def test_unserved_callers_move_and_served_ones_stay(cluster):
    async with AsyncExitStack() as stack:
        site = Site(cluster, stack)
        with unreachable(cluster.servers):
            callers = callers_of(site)
            await advance(callers)
            cluster.partition(site.node, cluster.nodes[1:])
            await advance(callers)
    async with AsyncClient(site.node.address) as operator:
        assert len((await operator.cluster_status()).nodes) == 3
