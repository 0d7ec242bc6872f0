"""Slow and stalled readers give their memory to others, and then continue without a gap."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager
from uuid import uuid4

import grpc
import pytest
import pytest_asyncio

from quorumlog._shared.net.channels import RELAY_OPTIONS, open_channel
from quorumlog.server.broker import response_memory
from quorumlog.server.broker.response_memory import Hold
from quorumlog.server.gateway.group_member import GroupMember
from support.group_members import send
from support.plain_calls import PlainCalls
from support.scrapes import three_nodes
from support.waiting import until

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.long]

COUNT = 300
VALUE = bytes(10_000)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def nodes(tmp_path_factory):
    async with three_nodes(tmp_path_factory.mktemp("nodes"), memory_bytes=1 << 30) as started:
        yield started


@asynccontextmanager
async def stub_of(node):
    """With its own connection, and a window that does not grow."""
    async with open_channel(node.address, RELAY_OPTIONS) as channel:
        yield PlainCalls(channel)


@asynccontextmanager
async def shortage(memory):
    """Another client waits for memory. Yields a function for the bytes of all others."""
    with Hold(memory) as full, Hold(memory) as needy:
        full.keep(memory.limit_bytes * 7 // 8)
        waiting = asyncio.create_task(needy.reserve(1))
        try:
            yield lambda: memory.used_bytes - full.size_bytes
        finally:
            waiting.cancel()
            await asyncio.wait([waiting])


async def add_events(calls, topic, count=COUNT, data=VALUE):
    for _ in range(3):
        event = {"type": "t", "data": data, "codec": "bytes"}
        events = [{"id": str(uuid4()), **event} for _ in range(count // 3)]
        await calls("AppendEvents", topic=topic, stream="a", events=events)


async def test_a_slow_member_keeps_few_records_and_gets_each_once(topic, node, calls):
    memory = node._broker.response_memory
    await add_events(calls, topic)
    member = await calls.join(topic, topic, window=7)
    records = await member.take(7)
    await until(lambda: memory.used_bytes > 1_000_000)
    async with shortage(memory) as used_bytes:
        await until(lambda: 0 < used_bytes() < 64 * 1024)
    while len(records) < COUNT:
        await member.send(ack_through=max(records))
        records |= await member.take(1)
    assert [each.offset for each in records.values()] == [*range(COUNT)]
    await member.leave()


@pytest.mark.parametrize(
    ("method", "fields"),
    [
        ("Read", {}),
        ("ReadEvents", {}),
        ("ReadEvents", {"stream": "a"}),
        ("ReadEvents", {"follow": True}),
        ("ReadEvents", {"follow": True, "types": ["t"]}),
    ],
)
async def test_a_paused_stub_keeps_one_response_and_its_call(topic, node, calls, method, fields):
    memory = node._broker.response_memory
    async with stub_of(node) as stub:
        if "follow" in fields:
            call = stub(method, topic=topic, **fields)
            await call.read()
            await add_events(calls, topic)
        else:
            await add_events(calls, topic)
            call = stub(method, topic=topic, **fields)
        await until(lambda: memory._spare and memory.used_bytes > 1_500_000)
        async with shortage(memory) as used_bytes:
            await until(lambda: not memory._spare and used_bytes() < 1_100_000)
        offsets = []
        while len(offsets) < COUNT:
            response = await call.read()
            if method == "Read":
                offsets += [each.offset for each in response.records]
            else:
                offsets += [each.position for each in response.events]
    assert offsets == [*range(COUNT)]


async def test_stalled_stubs_lose_their_connections_and_can_resume(topic, node, calls, monkeypatch):
    async def rest_of(stub, call):
        positions = []
        while len(positions) < 3:
            try:
                positions += [each.position for each in (await call.read()).events]
            except grpc.aio.AioRpcError as error:
                codes[error.code()] += 1
                call = stub("ReadEvents", topic=topic, position=len(positions))
        return positions

    memory, codes = node._broker.response_memory, Counter()
    await add_events(calls, topic, 3, bytes(1_000_000))
    async with AsyncExitStack() as stack:
        stubs = [await stack.enter_async_context(stub_of(node)) for _ in range(32)]
        stalled = [stub("ReadEvents", topic=topic) for stub in stubs]
        await until(lambda: sum(each._size_bytes for each in memory._transfers) > 64_000_000)
        monkeypatch.setattr(response_memory, "STALL_S", 0)
        async with shortage(memory) as used_bytes:
            await until(lambda: used_bytes() <= memory.limit_bytes // 4)
        monkeypatch.undo()
        assert await asyncio.gather(*map(rest_of, stubs, stalled)) == [[0, 1, 2]] * 32
    assert [*codes] == [grpc.StatusCode.UNAVAILABLE]


async def test_a_job_without_memory_waits_in_its_queue_and_loses_no_attempt(
    client, topic, node, calls
):
    memory = node._broker.response_memory
    member = await calls.join(topic, topic, queue={})
    async with shortage(memory) as used_bytes:
        await send(client, topic, [bytes(500_000)])
        await until(lambda: (memory.waiting, used_bytes()) == (2, 0))
    await member.take(1)
    assert member.attempts == [1]
    await member.leave()


async def test_a_watch_without_memory_misses_no_change(client, nodes, topic):
    table = client.table(f"table-{topic}")
    await table.put("first", b"")
    watch = table.watch()
    await watch.poll()
    accounts = [each._broker.response_memory for each in nodes]
    async with AsyncExitStack() as stack:
        for memory in accounts:
            await stack.enter_async_context(shortage(memory))
        await table.put("large", bytes(500_000))
        polling = asyncio.create_task(watch.poll(60))
        await until(lambda: sum(memory.waiting for memory in accounts) > len(accounts))
    assert [change.key for change in await polling] == ["large"]


async def test_idle_members_renew_together_and_do_not_commit(topic, calls, monkeypatch):
    async def serve(self, serve=GroupMember.serve):
        served.append(self)
        await serve(self)

    served = []
    monkeypatch.setattr(GroupMember, "serve", serve)
    members = [await calls.join(topic, topic) for _ in range(3)]
    leases = [each._member._lease for each in served]
    now_s = leases[0]._port.now_s()
    with monkeypatch.context() as frozen:
        frozen.setattr(type(leases[0]._port), "now_s", lambda _: now_s)
        intervals = [lease._until_renewal_s() / (lease.ttl_s / 4) for lease in leases]
    for each in intervals:
        assert each - intervals[0] == pytest.approx(round(each - intervals[0]), abs=1e-6)
    assert not any(each._has_progress.is_set() for each in served)
    for member in members:
        await member.leave()
