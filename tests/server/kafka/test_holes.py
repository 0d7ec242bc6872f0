"""What clients get of compacted partitions, on real brokers in virtual time."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from quorumlog.log.config import LogConfig
from quorumlog.server.cleaning.retention import RetentionConfig
from support.brokers import Brokers
from support.kafka_batches import Sent, batches_in, built
from support.kafka_wire import records_in, schema, session_of
from support.last_tombstones import remove_last_tombstones
from support.virtual_time import simulated

AT_ONCE = {
    "cleanup": "compact",
    "min_compaction_lag_ms": 0,
    "max_compaction_lag_ms": 500,
    "tombstone_retention_ms": 0,
}
WITHOUT_MARKERS, WITH_MARKERS = 10, 11
"""Versions of Fetch."""


class Compacting(Brokers):
    log, retention = LogConfig(segment_bytes=4096), RetentionConfig(interval_s=0.25)


@asynccontextmanager
async def compacted(*batches, **config):
    """Yields a connection to the leader of the topic t. A batch is a text with a letter for the key
    of each record, whose value is that letter. A capital letter is a tombstone."""
    async with Compacting() as brokers, session_of(brokers) as wire:
        await brokers.create("t", 1, 3, leader="a", **AT_ONCE | config)
        for number, letters in enumerate(batches):
            await write(wire, letters, producer_id=number + 1)
        await asyncio.sleep(10)
        yield wire


async def write(wire, letters, producer_id=999):
    """Each batch has its own producer, so compaction keeps its header."""
    records = [Sent(it.encode() if it.islower() else None, it.lower().encode()) for it in letters]
    result = await wire.produce("t", built(records, producer=(producer_id, 0, 0)))
    assert result.error_code == 0


async def latest(wire, version, isolation_level=0):
    pb = schema("list_offsets", version)
    partition = pb.ListOffsetsPartition(partition_index=0, timestamp=-1)
    topics = (pb.ListOffsetsTopic(name="t", partitions=(partition,)),)
    request = pb.ListOffsetsRequest(replica_id=-1, isolation_level=isolation_level, topics=topics)
    (result,) = (await wire.call(request)).topics[0].partitions
    assert result.error_code == 0
    return result.offset


@pytest.fixture
def as_release_0_3(monkeypatch):
    remove_last_tombstones(monkeypatch)


@pytest.mark.long
@pytest.mark.parametrize("version", [4, WITH_MARKERS])
@pytest.mark.parametrize("max_bytes", [1, 1 << 20])
@simulated
async def test_a_fetch_at_any_offset_begins_with_the_next_record(version, max_bytes):
    # There are holes at the start of a batch, inside it and at its end, and over many segments.
    batches = ["xaxbx", *["xy" * 2] * 80, "cxx", "xxd", "xy"]
    letters = "".join(batches)
    kept = sorted((letters.rindex(it), it.encode()) for it in set(letters))
    async with compacted(*batches) as wire:
        for offset in range(len(letters)):
            await asyncio.sleep(0.001)  # so many requests at one instant would look like a livelock
            (found,) = await wire.fetch("t", offset, version=version, max_bytes=max_bytes)
            # As in Kafka, a batch that compaction has not changed is sent from its beginning.
            first = batches_in(found.records)[0]
            assert first.next_offset > offset
            records = records_in(found)
            start = min(offset, first.base_offset)
            assert records == [it for it in kept if it[0] >= start][: len(records)]
            assert found.high_watermark == len(letters)
            for batch in batches_in(found.records):
                assert [it.offset for it in batch][-1:] == [batch.next_offset - 1]


@pytest.mark.long
@simulated
async def test_a_last_tombstone_stays_so_that_every_client_reaches_the_end():
    async with compacted("abc", "BC") as wire:
        (found,) = await wire.fetch("t", 1, version=4)
        assert (records_in(found), found.high_watermark) == ([(4, None)], 5)
        assert [await latest(wire, version) for version in (2, 6)] == [5, 5]


@pytest.mark.long
@simulated
async def test_a_partition_that_retention_has_emptied_starts_at_its_end():
    async with compacted("abc", "BC", retention_ms=3000) as wire:
        assert (await wire.offset_at("t", -2)).offset == await latest(wire, 2) == 5
        for version in (WITHOUT_MARKERS, WITH_MARKERS):
            (found,) = await wire.fetch("t", 5, version=version)
            assert (found.error_code, found.records, found.high_watermark) == (0, b"", 5)


ENDINGS = pytest.mark.parametrize(
    ("batches", "records_end"),
    [(["abB"], 1), (["ba", "B"], 2), (["xab", *["xy"] * 80, "XY"], 3), (["a", "A"], 0)],
    ids=["in a batch", "a batch", "many segments", "everything"],
)


@pytest.mark.long
@ENDINGS
@pytest.mark.usefixtures("as_release_0_3")
@simulated
async def test_a_marker_leads_a_newer_client_through_a_hole_at_the_end(batches, records_end):
    end = len("".join(batches))
    async with compacted(*batches) as wire:
        assert await latest(wire, 4) == await latest(wire, 2, isolation_level=1) == end
        offset, is_control = 0, []
        while offset < end:
            (found,) = await wire.fetch("t", offset, version=WITH_MARKERS)
            is_control += [batch.is_control_batch for batch in batches_in(found.records)]
            offset = batches_in(found.records)[-1].next_offset
            assert found.high_watermark == end
        assert (offset, is_control) == (end, [False] * bool(records_end) + [True])


@pytest.mark.long
@ENDINGS
@pytest.mark.usefixtures("as_release_0_3")
@simulated
async def test_for_an_older_client_a_partition_ends_after_its_last_record(batches, records_end):
    end = len("".join(batches))
    async with compacted(*batches) as wire:
        assert await latest(wire, 3) == records_end
        (found,) = await wire.fetch("t", 0, version=WITHOUT_MARKERS)
        assert found.high_watermark == records_end
        for offset in (records_end, end - 1, end):
            began_s = asyncio.get_running_loop().time()
            (found,) = await wire.fetch("t", offset, version=WITHOUT_MARKERS, wait_s=2)
            assert (found.error_code, found.records, found.high_watermark) == (0, b"", offset)
            assert asyncio.get_running_loop().time() - began_s > 1.9

        await write(wire, "z")
        (found,) = await wire.fetch("t", records_end, version=WITHOUT_MARKERS)
        assert records_in(found) == [(end, b"z")]
        assert found.high_watermark == await latest(wire, 3) == end + 1


@pytest.mark.long
@pytest.mark.usefixtures("as_release_0_3")
@simulated
async def test_a_full_fetch_before_a_hole_at_the_end_waits_without_spinning():
    async with compacted("ba", "B") as wire:
        limits = {"max_bytes": 1, "min_bytes": 1000, "wait_s": 2}
        (found,) = await wire.fetch("t", 1, version=WITHOUT_MARKERS, **limits)
        assert (records_in(found), found.high_watermark) == ([(1, b"a")], 2)
