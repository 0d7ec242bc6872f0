"""The special times of ListOffsets, on real brokers in virtual time."""

import asyncio
import random
from contextlib import asynccontextmanager

import pytest

from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.records import encode_body
from quorumlog.log.format.transaction_end import Outcome
from quorumlog.log.reading.view import LogView
from quorumlog.server.cleaning.retention import RetentionConfig
from quorumlog.server.kafka.largest_time import LargestTimes
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.partition.bucket.storage import TieringConfig
from quorumlog.types import RecordData
from sim.tiering import SimBucket
from support.brokers import Brokers
from support.kafka_batches import TIME_MS, Sent, built, records_in
from support.kafka_wire import session_of
from support.partition_transactions import Writer
from support.virtual_time import simulated

EARLIEST, LARGEST, EARLIEST_LOCAL, LATEST_UPLOADED, EARLIEST_TO_UPLOAD = range(-2, -7, -1)
NOTHING = (-1, -1)
COMPACTED = {"cleanup": "compact", "min_compaction_lag_ms": 0, "max_compaction_lag_ms": 500}
UPLOADED = {"local_retention_ms": 500}


class CountingBucket(SimBucket):
    gets = 0

    async def get(self, *arguments):
        self.gets += 1
        return await super().get(*arguments)


class SmallSegments(Brokers):
    log, retention = LogConfig(segment_bytes=4096), RetentionConfig(interval_s=0.5)

    def __init__(self):
        super().__init__("a")
        self.bucket = CountingBucket(asyncio.get_running_loop(), random.Random(0))

    def tiering(self, node):
        return TieringConfig(self.bucket, object_bytes=4096, block_bytes=2048, page_objects=8)


@asynccontextmanager
async def topic_with(**config):
    async with SmallSegments() as brokers, session_of(brokers) as wire:
        await brokers.create("t", **config)
        yield brokers, wire


async def write(wire, *times_ms, key=b"k"):
    records = [Sent(bytes(600), key, time_ms=time_ms) for time_ms in times_ms]
    assert (await wire.produce("t", built(records))).error_code == Code.NONE


async def listed(wire, special, version=11):
    result = await wire.offset_at("t", special, version=version)
    assert result.error_code == Code.NONE
    return result.offset, result.timestamp


async def largest_by_reading(wire):
    start, _ = await listed(wire, EARLIEST)
    times_ms = {}
    offset = start
    while True:
        [partition] = await wire.fetch("t", offset)
        records = records_in(partition.records or b"")
        if not records:
            break
        times_ms |= {at: record.time_ms for at, record in records.items() if at >= start}
        offset = max(records) + 1
    return max(times_ms.items(), key=lambda record: record[1], default=NOTHING)


@simulated
async def test_the_first_record_with_the_largest_time_is_listed():
    async with topic_with() as (brokers, wire):
        assert await listed(wire, LARGEST) == NOTHING
        await write(wire, 5, 70, 70, 6)
        await write(wire, 70, 8)
        assert await listed(wire, LARGEST, version=7) == (1, 70)
        # A record without an event time has the time of its append.
        await brokers.broker.produce("t", 0, Draft.of(encode_body([RecordData(b"x")]), 1))
        offset, time_ms = await listed(wire, LARGEST)
        assert (offset, time_ms) == await largest_by_reading(wire)
        assert offset == 6
        await brokers.broker.delete_before("t", 0, 7)
        assert await listed(wire, LARGEST) == NOTHING


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("config", [{}, COMPACTED, UPLOADED], ids=["plain", "compact", "uploaded"])
@simulated
async def test_the_largest_time_is_that_of_the_records_that_are_left(config, seed):
    rng = random.Random(seed)
    async with topic_with(**config) as (brokers, wire):
        for _ in range(12):
            for _ in range(rng.randrange(8)):
                times_ms = [rng.randrange(1, 60) for _ in range(rng.randint(1, 4))]
                await write(wire, *times_ms, key=b"%d" % rng.randrange(6))
            offset, _ = await listed(wire, LARGEST)
            if offset >= 0 and rng.random() < 0.3:
                # Often inside a batch, whose bound then includes a deleted record.
                await brokers.broker.delete_before("t", 0, offset + 1)
            await asyncio.sleep(rng.choice([0, 5]))
            expected = await largest_by_reading(wire)
            assert await listed(wire, LARGEST) == expected
            if rng.random() < 0.5:
                wire.node.largest_times = LargestTimes()
                assert await listed(wire, LARGEST) == expected


@pytest.mark.long
@pytest.mark.parametrize("step_ms", [1, 0, -1], ids=["rising", "equal", "falling"])
@simulated
async def test_a_search_in_an_indexed_log_reads_once(monkeypatch, step_ms):
    reads = []
    fetch = LogView.fetch

    def counted(view, *arguments):
        reads.append(arguments)
        return fetch(view, *arguments)

    async with topic_with() as (brokers, wire):
        for number in range(20):
            await write(wire, *[1000 + step_ms * number] * 4)
        expected = await listed(wire, LARGEST)
        assert expected == ((76, 1019) if step_ms > 0 else (0, 1000))
        monkeypatch.setattr(LogView, "fetch", counted)
        wire.node.largest_times = LargestTimes()
        assert (await listed(wire, LARGEST), len(reads)) == (expected, 1)
        # A node that remembers the result needs no index for the offsets before it.
        monkeypatch.setattr(brokers.broker, "time_spans", None)
        assert (await listed(wire, LARGEST), len(reads)) == (expected, 2)


@pytest.mark.long
@simulated
async def test_a_search_downloads_only_the_catalog_and_the_object_with_the_record():
    async with topic_with(**UPLOADED) as (brokers, wire):
        for number in range(20):
            await write(wire, *[9000 if number == 7 else 1000 + number] * 4)
        await asyncio.sleep(20)
        assert await listed(wire, EARLIEST_LOCAL) == (80, -1)
        before = brokers.bucket.gets
        assert await listed(wire, LARGEST) == (28, 9000)
        assert brokers.bucket.gets - before < len(brokers.bucket.objects) / 2


@simulated
async def test_read_committed_is_told_of_no_record_of_an_open_or_aborted_transaction():
    async def by_isolation_level():
        results = [await wire.offset_at("t", LARGEST, version=7, isolation_level=n) for n in (0, 1)]
        return [(result.offset, result.timestamp) for result in results]

    async with topic_with() as (brokers, wire):
        writer = Writer(brokers.broker, producer_id=7)
        await write(wire, 10)
        await writer.send(b"aborted")
        await write(wire, 20)
        assert await by_isolation_level() == [(1, TIME_MS), (0, 10)]
        await writer.end(Outcome.ABORT)
        assert await by_isolation_level() == [(1, TIME_MS), (2, 20)]
        await writer.send(b"committed")
        assert await by_isolation_level() == [(1, TIME_MS), (2, 20)]
        await writer.end(Outcome.COMMIT)
        assert await by_isolation_level() == [(1, TIME_MS), (3, TIME_MS)]


@simulated
async def test_the_offsets_of_the_tiers_follow_the_uploads():
    async def tiers():
        specials = (EARLIEST_LOCAL, LATEST_UPLOADED, EARLIEST_TO_UPLOAD)
        return [(await listed(wire, special))[0] for special in specials]

    async with topic_with(**UPLOADED) as (brokers, wire):
        assert await tiers() == [0, -1, -1]
        await write(wire, 1, 2, 3)
        assert await tiers() == [0, -1, 0]
        await asyncio.sleep(10)
        assert await tiers() == [3, 2, -1]
        await write(wire, 4)
        assert await tiers() == [3, 2, 3]

        await brokers.delete("t")
        await brokers.create("t")
        await write(wire, 1, 2, 3)
        await brokers.broker.delete_before("t", 0, 1)
        assert await tiers() == [1, -1, -1]


@simulated
async def test_a_special_time_needs_its_version():
    too_old = {LARGEST: 6, EARLIEST_LOCAL: 7, LATEST_UPLOADED: 8, EARLIEST_TO_UPLOAD: 10, -7: 11}
    async with topic_with() as (_, wire):
        for special, version in too_old.items():
            result = await wire.offset_at("t", special, version=version)
            assert (result.error_code, result.offset) == (Code.UNSUPPORTED_VERSION, -1)
