"""Fetches that read the disk: their memory, their steps, and the overlap of their reads."""

import asyncio
from contextlib import asynccontextmanager

from quorumlog.replication.replica import Replica
from quorumlog.server.broker.response_memory import POOL_BYTES, Hold
from quorumlog.server.kafka.wire.codes import Code
from support.brokers import Brokers
from support.kafka_wire import batch_of, records_in, session_of
from support.virtual_time import simulated

VALUE = bytes(range(256)) * 800


@asynccontextmanager
async def filled():
    async with Brokers("a") as brokers, session_of(brokers) as wire:
        await brokers.create("t", 4)
        for partition in range(4):
            await wire.produce("t", batch_of(VALUE), partition=partition)
        yield brokers, wire, brokers.broker.response_memory


async def fetch_all(wire):
    return list(map(records_in, await wire.fetch("t", 0, 0, 0, 0, max_bytes=50 << 20)))


def slow_down_disk(monkeypatch):
    read = Replica.read

    async def slow_read(*arguments):
        result = await read(*arguments)
        await asyncio.sleep(1)
        return result

    monkeypatch.setattr(Replica, "read", slow_read)


@simulated
async def test_the_reads_of_several_partitions_overlap(monkeypatch):
    async with filled() as (_, wire, _), asyncio.timeout(1.5):
        slow_down_disk(monkeypatch)
        assert await fetch_all(wire) == [[(0, VALUE)]] * 4


@simulated
async def test_records_that_are_deleted_during_the_read_are_not_returned(monkeypatch):
    async with filled() as (brokers, wire, _):
        slow_down_disk(monkeypatch)
        fetching = asyncio.create_task(wire.fetch("t", 0))
        await asyncio.sleep(0.1)
        await brokers.broker.delete_before("t", 0, 1)
        assert [each.error_code for each in await fetching] == [Code.OFFSET_OUT_OF_RANGE]


@simulated
async def test_a_response_counts_until_the_client_has_taken_it():
    async with filled() as (_, wire, memory):
        wire.transport.stream.pause_writing()
        fetching = asyncio.create_task(fetch_all(wire))
        await asyncio.sleep(1)
        assert memory.used_bytes // len(VALUE) == 4
        wire.transport.stream.resume_writing()
        assert await fetching == [[(0, VALUE)]] * 4
        assert memory.used_bytes == 0


@simulated
async def test_responses_shrink_with_the_budget_but_not_those_at_the_end():
    async with filled() as (_, wire, memory):
        others = Hold(memory)
        others.keep(POOL_BYTES)
        assert await fetch_all(wire) == [[(0, VALUE)], [], [], []]
        others.keep(memory.limit_bytes)
        await wire.produce("t", batch_of(b"new"), partition=1)
        assert list(map(records_in, await wire.fetch("t", 0, 1))) == [[], [(1, b"new")]]
        others.release()
        assert (await fetch_all(wire))[3] == [(0, VALUE)]


@simulated
async def test_a_fetch_gets_the_memory_that_becomes_free_while_it_waits():
    async with filled() as (_, wire, memory):
        with Hold(memory) as others:
            others.keep(memory.limit_bytes)
            fetching = asyncio.create_task(fetch_all(wire))
            await asyncio.sleep(0.1)
            assert memory.waiting == 1
        assert await fetching == [[(0, VALUE)]] * 4
