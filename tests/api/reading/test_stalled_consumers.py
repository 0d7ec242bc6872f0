"""Consumers that do not read take a bounded part of a node's memory, and stop no others."""

import asyncio
import gc
import weakref
from contextlib import aclosing

import pytest

from quorumlog._base.runtime.scheduler import CLIENT
from quorumlog._shared.net import local_calls
from quorumlog.api.log_service import LogService
from quorumlog.local.sessions import Session
from quorumlog.log.format.compression import readable_methods
from quorumlog.protocol._pb import plain_pb2
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.access.callers import LOCAL_CALLER
from quorumlog.server.broker.response_memory import POOL_BYTES, Hold, ResponseMemory
from support.handler_calls import settle
from support.requests import produce, values_of

LOG = "/quorumlog.v1.Log/"
VALUES = [bytes([number]) * 600_000 for number in range(3)]
RESPONSE_BYTES = 2 * 601_000
"""With the copy that gRPC keeps."""
LIMIT_BYTES = ResponseMemory().limit_bytes


@pytest.fixture
async def memory(cluster):
    """The budget of a node whose partitions both have ``VALUES``."""
    for partition in (0, 1):
        for value in VALUES:
            request = produce(value, partition=partition)
            await LogService(cluster.broker).Produce(request, LOCAL_CALLER)
    memory = cluster.broker.response_memory
    yield memory
    await settle()
    assert (memory.used_bytes, memory.waiting) == (0, 0)


@pytest.fixture
def others(memory):
    """The hold of stalled consumers, which have the whole pool."""
    with Hold(memory) as hold:
        hold.client = "others"
        hold.keep(POOL_BYTES)
        yield hold


def consume_request(cluster, offset=0, **fields):
    fields.setdefault("methods", readable_methods())
    fields.setdefault("topic_id", cluster.metadata.topic_id("t"))
    return pb.ConsumeRequest(topic="t", start={"offset": offset}, **fields)


def consume(cluster, *arguments, **fields):
    request = consume_request(cluster, *arguments, **fields)
    return aclosing(cluster.services.methods[LOG + "Consume"].handler(request, LOCAL_CALLER))


async def replay(cluster, **fields):
    async with consume(cluster, **fields) as responses:
        return [value async for each in responses for value in values_of(each)]


async def stall(cluster, client, path, *requests):
    """Make a call, and take no response with records."""

    async def send(response):
        if not path.endswith("/Read") or plain_pb2.ReadResponse.FromString(response).records:
            await asyncio.Future()

    CLIENT.set(client)
    queue = asyncio.Queue()
    for request in requests:
        queue.put_nowait(request.SerializeToString())
    await cluster.services.methods[path].stream(queue.get, send, LOCAL_CALLER)


@pytest.mark.parametrize("method", ["Consume", "Tail", "ConsumeSelected", "Read"])
async def test_beyond_the_pool_a_stalled_client_costs_one_response(cluster, memory, others, method):
    request = consume_request(cluster, allowance_bytes=1 << 30 if method == "Consume" else 0)
    calls = {
        "Consume": [(LOG + method, request)] * 8,
        "Tail": [(LOG + method, *(pb.TailRequest(id=n, consume=request) for n in range(8)))],
        "ConsumeSelected": [(LOG + method, pb.ConsumeSelectedRequest(topic="t", offset=0))],
        "Read": [("/quorumlog.v1.Records/Read", plain_pb2.ReadRequest(topic="t"))],
    }[method]
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(stall(cluster, n, *call)) for n in range(3) for call in calls]
        await asyncio.sleep(0.5)
        assert 2 * RESPONSE_BYTES < memory.used_bytes - POOL_BYTES <= 3 * RESPONSE_BYTES
        assert await replay(cluster) == VALUES
        for task in tasks:
            task.cancel()


async def test_subscriptions_that_share_a_large_read_stay_within_the_account(cluster, memory):
    async def subscribe(client):
        async def send(response):
            if len(response) > 1000:
                await asyncio.Future()

        CLIENT.set(client)
        requests = asyncio.Queue()
        request = pb.TailRequest(consume=consume_request(cluster, offset=3, follow=True))
        requests.put_nowait(request.SerializeToString())
        await cluster.services.methods[LOG + "Tail"].stream(requests.get, send, LOCAL_CALLER)

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(subscribe(client)) for client in range(300)]
        for value in (b"small", VALUES[0]):
            await LogService(cluster.broker).Produce(produce(value), LOCAL_CALLER)
            await asyncio.sleep(1)
        assert LIMIT_BYTES // 2 < memory.used_bytes < LIMIT_BYTES
        for task in tasks:
            task.cancel()


async def test_a_paused_consumer_does_not_stop_another_one_of_its_client(cluster, others):
    async with consume(cluster) as paused:
        await anext(paused), await anext(paused)
        assert await replay(cluster) == VALUES
        assert await replay(cluster, offset=2) == VALUES[2:]
        assert await replay(cluster, allowance_bytes=1 << 30) == VALUES
        assert await replay(cluster, topic_id=0) == VALUES


@pytest.mark.parametrize("used_bytes", [2 * POOL_BYTES, LIMIT_BYTES // 2])
async def test_other_clients_do_not_end_the_stream_of_a_stub(cluster, others, used_bytes):
    others.keep(used_bytes)
    assert await replay(cluster, methods=0) == VALUES


async def test_a_stub_may_read_its_streams_in_any_order(cluster, others):
    async with consume(cluster, methods=0) as unread, asyncio.timeout(1):
        await anext(unread)
        assert await replay(cluster, methods=0) == VALUES


async def test_the_stream_of_a_stub_waits_for_memory_and_is_never_ended(cluster, others):
    others.keep(LIMIT_BYTES // 2)
    async with consume(cluster, methods=0) as responses:
        assert values_of(await anext(responses)) == VALUES[:1]
        others.keep(LIMIT_BYTES)
        for _ in range(3):
            assert (await anext(responses)).next_offset == 1
        others.release()
        assert [value async for each in responses for value in values_of(each)] == VALUES[1:]


async def test_the_streams_of_one_stalled_stub_do_not_take_the_whole_budget(cluster, others):
    assert await replay(cluster, topic_id=0) == VALUES
    others.keep(LIMIT_BYTES // 2)
    request = consume_request(cluster, topic_id=0)
    async with asyncio.TaskGroup() as group, asyncio.timeout(1):
        tasks = [group.create_task(stall(cluster, 1, LOG + "Consume", request)) for _ in range(99)]
        await asyncio.sleep(0.5)
        assert await replay(cluster, topic_id=0) == VALUES
        for task in tasks:
            task.cancel()


async def test_a_full_budget_delays_only_replays_and_they_get_heartbeats(cluster, others):
    others.keep(LIMIT_BYTES)
    await LogService(cluster.broker).Produce(produce(b"new"), LOCAL_CALLER)
    async with asyncio.timeout(0.001):
        assert await replay(cluster, offset=3) == [b"new"]
    async with consume(cluster) as responses:
        assert (await anext(responses)).next_offset == 0
        asyncio.get_running_loop().call_later(1, others.release)
        assert values_of(await anext(responses)) == VALUES[:1]


async def test_the_task_of_a_finished_fetch_is_freed_without_a_garbage_collection(cluster, memory):
    """For a node's own clients, its result is the response."""
    request = pb.FetchRequest(topic="t", start={"offset": 0}).SerializeToString()
    gc.disable()
    try:
        task = asyncio.create_task(
            cluster.services.methods[LOG + "Fetch"].unary(request, LOCAL_CALLER)
        )
        await task
        task = weakref.ref(task)
        await settle()
        assert task() is None
    finally:
        gc.enable()


async def test_a_wait_for_records_holds_no_memory(cluster, memory):
    async with consume(cluster, offset=2, follow=True) as responses:
        await anext(responses)
        waiting = asyncio.ensure_future(anext(responses))
        await settle()
        assert memory.used_bytes == 0
        await waiting


async def test_records_that_a_quota_holds_back_take_no_memory_beyond_the_pool(
    cluster, memory, others
):
    limits = [{"name": "read_bytes_s", "value": 50_000}]
    await cluster.propose(set_quota={"subject": "prefix:t", "limits": limits})
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(replay(cluster, offset=2)) for _ in range(8)]
        await asyncio.sleep(0.5)
        assert memory.used_bytes == POOL_BYTES
        began_s = asyncio.get_running_loop().time()
    assert [task.result() for task in tasks] == [VALUES[2:]] * 8
    # In virtual time. Each record is paid for once, which takes 12 s.
    assert 6 * 12 < asyncio.get_running_loop().time() - began_s < 9 * 12


@pytest.mark.parametrize("is_stream", [False, True])
async def test_a_session_gets_no_further_response_while_its_buffer_is_full(
    cluster, others, is_stream
):
    session, sent = Session(cluster.services.methods), []
    session.pass_frame = lambda kind, *_: sent.append(kind)
    session.pause_writing()
    fetch = pb.FetchRequest(topic="t", start={"offset": 2}).SerializeToString()
    for call in range(3):
        if is_stream:
            session.arrived(local_calls.OPEN, call, f"{LOG}Consume".encode())
            request = consume_request(cluster, offset=2, allowance_bytes=1 << 30)
            session.arrived(local_calls.MESSAGE, call, request.SerializeToString())
        else:
            session.arrived(local_calls.UNARY, call, f"{LOG}Fetch\0".encode() + fetch)
    await asyncio.sleep(0.1)
    assert sent.count(local_calls.MESSAGE) == 1
    session.resume_writing()
    await asyncio.sleep(0.1)
    assert sent.count(local_calls.MESSAGE) == 3
