"""Concurrent reads by key of one client share calls, and still have results of their own."""

import asyncio
import random

import pytest

from quorumlog.api.log_service import LogService
from quorumlog.errors import InvalidArgument, UnknownTopic
from quorumlog.log.key_index.key_reads import AsyncKeyReads
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.access.call_rules import rule_of
from quorumlog.types import LOSS_STEP
from sim.key_stores import SimKeyStores
from sim.process import Process
from support.moving_cluster import TOPIC, MovingCluster

KEYS = [b"key %d" % number for number in range(10)]


@pytest.fixture
def sizes(monkeypatch):
    """The number of reads in each request."""
    counts, answer = [], LogService.ReadKey

    async def counted(service, request, caller):
        counts.append(1 + len(request.more))
        return await answer(service, request, caller)

    monkeypatch.setattr(LogService, "ReadKey", counted)
    monkeypatch.setattr(SimKeyStores, "cached_share", 1.0)
    return counts


def run(test):
    async def scenario(cluster):
        await cluster.start("n1", "n2", "n3")
        addresses, process = cluster.machines.servers, Process("client")
        async with cluster.fabric.new_client(addresses, process, random.Random(0), 5.0) as client:
            await client.alter_topic(TOPIC, config={"key_index": True})
            await client.append_keyed(TOPIC, [(key, b"v%d" % n) for n, key in enumerate(KEYS * 3)])
            await asyncio.sleep(2)  # until the index has these
            await client.append_keyed(TOPIC, [(key, key) for key in KEYS])
            await test(client)

    MovingCluster(3).run(scenario)


async def read(client, key, start=None, reverse=False):
    return [each async for each in client.read_key(TOPIC, key, start, reverse=reverse)]


def test_reads_of_each_kind_share_a_call_and_return_what_they_would_alone(sizes):
    kinds = [
        (KEYS[0],),
        (KEYS[1],),
        (KEYS[2], 2),
        (KEYS[3], None, True),
        (KEYS[4], 1, True),
        (b"",),
    ]

    async def test(client):
        shared = await asyncio.gather(*(read(client, *each) for each in kinds))
        assert sizes == [1, 5]
        assert [*map(len, shared)] == [4, 4, 2, 4, 2, 0]
        assert shared == [await read(client, *each) for each in kinds]

    run(test)


def test_long_and_large_reads_are_sent_again_alone(sizes):
    async def test(client):
        await client.append_keyed(TOPIC, [(b"long", b"long %d" % n) for n in range(50)])
        await client.append_keyed(TOPIC, [(b"large", bytes(200_000))])
        found = await asyncio.gather(*(read(client, key) for key in [*KEYS, b"long", b"large"]))
        assert [*map(len, found)] == [4] * 10 + [50, 1]
        assert sizes == [1, 11, 1, 1]

    run(test)


def test_a_long_read_is_shared_once_its_page_is_known_and_sees_each_change(sizes):
    async def test(client):
        async def versions():
            sizes.clear()
            *_, long = await asyncio.gather(*(read(client, key) for key in [*KEYS, b"long"]))
            return [each.version for each in long]

        await client.append_keyed(TOPIC, [(b"long", b"long %d" % n) for n in range(50)])
        await versions()
        await client.append_keyed(TOPIC, [(b"long", b"newer")])
        assert (await versions(), sizes) == ([*range(51)], [1, 10])
        await client.truncate_key(TOPIC, b"long", 40)
        await asyncio.sleep(2)  # until the index has the truncation
        assert (await versions(), sizes) == ([*range(40, 51)], [1, 10])

    run(test)


def test_a_read_neither_joins_nor_waits_for_a_call_that_is_under_way(monkeypatch):
    answer, held = LogService.ReadKey, []

    async def first_is_slow(service, request, caller):
        response = await answer(service, request, caller)
        if not held:
            held.append(request)
            await asyncio.sleep(1)
        return response

    async def test(client):
        earlier = asyncio.ensure_future(read(client, KEYS[0]))
        await asyncio.sleep(0.2)
        await client.append_keyed(TOPIC, [(KEYS[0], b"new")])
        assert len(await read(client, KEYS[0])) == 5
        assert not earlier.done()
        assert len(await earlier) == 4

    monkeypatch.setattr(LogService, "ReadKey", first_is_slow)
    run(test)


@pytest.mark.parametrize("refused", [1, 2])
def test_the_refusal_of_one_event_store_does_not_fail_the_reads_of_others(refused, sizes):
    async def test(client):
        logs = [client.event_store(TOPIC)._log for _ in range(4)]
        for log in logs:
            await log._open()
        for step in range(1001):
            logs[refused]._seen.add(step * LOSS_STEP)
        reads = [AsyncKeyReads(log._read_page).newest(KEYS[0]) for log in logs]
        found = await asyncio.gather(*reads, return_exceptions=True)
        assert sizes[:2] == [1, 3]
        assert isinstance(found.pop(refused), InvalidArgument)
        assert [each.version for each in found] == [3] * 3

    run(test)


def test_each_read_of_a_call_gets_the_error_of_its_topic():
    async def test(client):
        await client.delete_topic(TOPIC)
        found = await asyncio.gather(*(read(client, key) for key in KEYS), return_exceptions=True)
        assert {type(each) for each in found} == {UnknownTopic}

    run(test)


def test_a_call_with_too_many_reads_is_refused():
    async def test(client):
        requests = [pb.ReadKeyRequest(key=b"a")] * 64
        request = pb.ReadKeyRequest(topic=TOPIC, more=requests)
        with pytest.raises(InvalidArgument, match="64 reads, not 65"):
            await client._keyed_calls.reads._send((TOPIC, 0, 0), request)

    run(test)


@pytest.mark.parametrize("method", ["ReadKey", "ReadKeyStream"])
def test_each_read_of_a_call_counts_against_quotas(method):
    request = pb.ReadKeyRequest(topic="t", more=[pb.ReadKeyRequest(topic="other")] * 2)
    cost = rule_of(f"/quorumlog.v1.Log/{method}").cost.cost(request, request.ByteSize())
    assert (cost.parts, cost.reads) == ([("t", 0)] * 3, True)
