"""The node prepares the next response of a replay, and a consumer notices nothing of that."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from quorumlog.server.broker.broker import Broker
from quorumlog.server.broker.response_memory import OWNER_BYTES, ResponseMemory
from quorumlog.server.kafka import read_ahead
from quorumlog.server.kafka.wire.codes import Code
from support.brokers import Brokers
from support.kafka_wire import batch_of, records_in, session_of
from support.virtual_time import simulated

VALUE_BYTES = 70_000
MAX_BYTES = 100_000
"""A response has room for one record."""


async def fill(brokers, wire, byte):
    await brokers.create("t", 1, len(brokers.nodes), leader="a")
    for _ in range(6):
        await wire.produce("t", batch_of(byte * VALUE_BYTES))


async def fetch(wire, offset, max_bytes=MAX_BYTES):
    """The error, or the offset and the first byte of each record."""
    (result,) = await wire.fetch("t", offset, max_bytes=max_bytes)
    await asyncio.sleep(0.01)
    return result.error_code or [(at, value[:1]) for at, value in records_in(result)]


@asynccontextmanager
async def replaying(monkeypatch, nodes="a"):
    """Yields the brokers, a connection that has read two records, and the offsets of all reads."""
    reads, broker_fetch = [], Broker.fetch

    def noting(self, topic, partition, offset, *more, **options):
        reads.append(offset)
        return broker_fetch(self, topic, partition, offset, *more, **options)

    monkeypatch.setattr(Broker, "fetch", noting)
    async with Brokers(nodes) as brokers, session_of(brokers) as wire:
        await fill(brokers, wire, b"a")
        assert (await fetch(wire, 0), reads) == ([(0, b"a")], [0])
        assert await fetch(wire, 1) == [(1, b"a")]
        yield brokers, wire, reads


@simulated
async def test_a_replay_reads_each_batch_once_and_before_its_request(monkeypatch):
    async with replaying(monkeypatch) as (_, wire, reads):
        for offset in range(2, 6):
            assert reads == [*range(offset + 1)]
            assert await fetch(wire, offset) == [(offset, b"a")]
        assert reads == [*range(6)]


@simulated
async def test_another_offset_gets_its_own_records(monkeypatch):
    async with replaying(monkeypatch) as (_, wire, _):
        for offset in (4, 1, 1, 2):
            assert await fetch(wire, offset) == [(offset, b"a")]


@simulated
async def test_a_smaller_limit_applies_to_prepared_batches(monkeypatch):
    async with replaying(monkeypatch) as (_, wire, _):
        for _ in range(2):
            assert len(await fetch(wire, 0, 2 * VALUE_BYTES + 1000)) == 2
        assert await fetch(wire, 2) == [(2, b"a")]


@simulated
async def test_deleted_records_are_not_returned(monkeypatch):
    async with replaying(monkeypatch) as (brokers, wire, _):
        await brokers.broker.delete_before("t", 0, 3)
        assert await fetch(wire, 2) == Code.OFFSET_OUT_OF_RANGE


@simulated
async def test_a_new_topic_of_the_same_name_returns_its_own_records(monkeypatch):
    monkeypatch.setattr(read_ahead, "KEEP_S", 3600.0)
    async with replaying(monkeypatch) as (brokers, wire, _):
        await brokers.delete("t")
        await fill(brokers, wire, b"b")
        assert await fetch(wire, 2) == [(2, b"b")]


@simulated
async def test_a_former_leader_returns_no_prepared_batches(monkeypatch):
    monkeypatch.setattr(read_ahead, "KEEP_S", 3600.0)
    async with replaying(monkeypatch, "abc") as (brokers, wire, _):
        await brokers.lead("t", "b")
        assert await fetch(wire, 2) == Code.NOT_LEADER_OR_FOLLOWER


@simulated
async def test_nothing_is_kept_or_prepared_for_a_slow_consumer(monkeypatch):
    async with replaying(monkeypatch) as (_, wire, reads):
        await asyncio.sleep(read_ahead.KEEP_S)
        assert await fetch(wire, 2) == [(2, b"a")]
        assert reads == [0, 1, 2, 2]


@pytest.mark.parametrize("end", ["close", "time", "next response"])
@simulated
async def test_connections_share_a_limit_and_give_their_part_back(end):
    async def prepare():
        return [], 0

    memory = ResponseMemory()
    first, second = read_ahead.ReadAhead(memory, 1), read_ahead.ReadAhead(memory, 2)
    for connection in (first, first, second, second):
        connection.begin({"key": prepare}, OWNER_BYTES)
    assert first
    assert not second
    if end == "close":
        first.close()
    elif end == "time":
        await asyncio.sleep(2 * read_ahead.KEEP_S)
    else:
        first.begin({}, 0)
    assert memory.used_bytes == 0
    assert not first
