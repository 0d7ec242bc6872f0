"""Requests for partitions of which some wait for a bucket or for a majority, in virtual time."""

import asyncio
import random
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from quorumlog.log.config import LogConfig
from quorumlog.replication.replica import Replica
from quorumlog.server.cleaning.retention import RetentionConfig
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.partition.bucket.storage import TieringConfig
from sim.tiering import SimBucket
from support.brokers import Brokers
from support.kafka_wire import batch_of, fetch_request, records_in, schema, session_of
from support.virtual_time import simulated

BATCHES = 3


class SlowBucket(SimBucket):
    delay_s = 0.0

    async def get(self, *arguments):
        await asyncio.sleep(self.delay_s)
        return await super().get(*arguments)


class Tiered(Brokers):
    log, retention = LogConfig(segment_bytes=4096), RetentionConfig(interval_s=0.5)

    def __init__(self):
        super().__init__("a")
        self.bucket = SlowBucket(asyncio.get_running_loop(), random.Random(0))

    def tiering(self, node):
        return TieringConfig(self.bucket, object_bytes=4096, block_bytes=4096)


@asynccontextmanager
async def uploaded(partitions, delay_s):
    """The records of the topic old are only in the bucket. The topic live is empty."""
    async with Tiered() as brokers, session_of(brokers) as wire:
        await brokers.create("live")
        await brokers.create("old", partitions, local_retention_ms=500)
        for partition in [*range(partitions)] * BATCHES:
            await wire.produce("old", batch_of(bytes(3000)), partition=partition)
        await asyncio.sleep(10)
        assert all(brokers.broker.local_start("old", it) == BATCHES for it in range(partitions))
        brokers.bucket.delay_s = delay_s
        yield brokers, wire


async def fetch_both(wire, old_offsets, live_offset, **options):
    """Returns the partitions of old, and that of live, which is the last one of the request."""
    request = fetch_request("old", *old_offsets, **options)
    topics = request.topics + fetch_request("live", live_offset).topics
    old, live = (await wire.call(replace(request, topics=topics))).responses
    return old.partitions, live.partitions[0]


def times_request(partitions, time_ms):
    pb = schema("list_offsets", 6)
    asked = (
        pb.ListOffsetsPartition(partition_index=it, timestamp=time_ms) for it in range(partitions)
    )
    topics = (pb.ListOffsetsTopic(name="old", partitions=tuple(asked)),)
    return pb.ListOffsetsRequest(replica_id=-1, isolation_level=0, topics=topics)


def never_confirm(patch, groups):
    """The leaders of ``groups`` keep their role, but confirm no read."""
    read_barrier = Replica.read_barrier

    def stuck(replica):
        return asyncio.Future() if replica.group in groups else read_barrier(replica)

    patch.setattr(Replica, "read_barrier", stuck)


@pytest.mark.long
@simulated
async def test_a_silent_bucket_delays_no_record_of_another_partition():
    async with uploaded(20, delay_s=3600) as (brokers, wire), session_of(brokers) as writer:
        async with asyncio.timeout(1.01):
            old, _ = await fetch_both(wire, [0] * 20, 0, wait_s=1)
        assert {(it.error_code, it.records, it.high_watermark) for it in old} == {(0, b"", BATCHES)}

        fetching = asyncio.create_task(fetch_both(wire, [0] * 20, 0, wait_s=20))
        await asyncio.sleep(1)
        await writer.produce("live", batch_of(b"new"))
        async with asyncio.timeout(0.01):
            assert records_in((await fetching)[1]) == [(0, b"new")]
            assert records_in((await fetch_both(wire, [0] * 20, 0))[1]) == [(0, b"new")]


@pytest.mark.long
@simulated
async def test_requests_leave_a_bounded_number_of_tasks_at_a_silent_bucket():
    async with uploaded(20, delay_s=3600) as (_, wire):
        before = len(asyncio.all_tasks())
        for _ in range(10):
            await fetch_both(wire, [0] * 20, 0)
        await asyncio.sleep(0.01)
        assert len(asyncio.all_tasks()) - before <= 8


@pytest.mark.long
@pytest.mark.parametrize("delay_s", [0.2, 4])
@pytest.mark.parametrize("is_live_busy", [False, True])
@simulated
async def test_a_replay_ends_although_each_download_takes_longer_than_a_fetch(
    delay_s, is_live_busy
):
    async with uploaded(10, delay_s) as (_, wire), asyncio.timeout(100 * delay_s):
        await wire.produce("live", batch_of(b"new"))
        received = [[] for _ in range(10)]
        while any(len(offsets) < BATCHES for offsets in received):
            old, _ = await fetch_both(
                wire, map(len, received), 0 if is_live_busy else 1, wait_s=0.1
            )
            for offsets, partition in zip(received, old, strict=True):
                assert partition.error_code == Code.NONE
                offsets += [offset for offset, _ in records_in(partition)]
            await asyncio.sleep(delay_s / 4)
        assert received == [[*range(BATCHES)]] * 10


@simulated
async def test_a_partition_in_the_bucket_keeps_its_turn_in_a_full_response():
    async with uploaded(1, delay_s=0) as (_, wire):
        await wire.fetch("old", 0, max_bytes=4000)
        await wire.produce("live", batch_of(bytes(3000)))
        (old,), live = await fetch_both(wire, [0], 0, max_bytes=4000)
        assert (len(records_in(old)), records_in(live)) == (1, [])


@simulated
async def test_a_commit_during_a_download_ends_the_wait_for_more_bytes():
    async with uploaded(1, delay_s=1) as (brokers, wire), session_of(brokers) as writer:
        fetching = asyncio.create_task(wire.fetch("old", BATCHES - 1, wait_s=20, min_bytes=5000))
        await asyncio.sleep(0.5)
        await writer.produce("old", batch_of(bytes(3000)))
        async with asyncio.timeout(10):
            (old,) = await fetching
        assert (records_in(old)[0][0], old.high_watermark) == (BATCHES - 1, BATCHES + 1)


@simulated
async def test_a_bucket_that_fails_is_an_error_of_its_partitions():
    async with uploaded(1, delay_s=0) as (brokers, wire):
        brokers.bucket.is_down = True
        (old,), live = await fetch_both(wire, [0], 0)
        assert (old.error_code, live.error_code) == (Code.NOT_LEADER_OR_FOLLOWER, Code.NONE)


@simulated
async def test_a_leader_that_cannot_confirm_its_end_delays_no_other_partition(monkeypatch):
    async with Brokers() as brokers, session_of(brokers) as wire:
        await brokers.create("t", 2, 3, leader="a")
        await wire.produce("t", batch_of(b"x"), partition=1)
        never_confirm(monkeypatch, [brokers.group("t", 0)])
        async with asyncio.timeout(0.01):
            beyond, other = await wire.fetch("t", 7, 0, wait_s=5)
        assert (beyond.error_code, records_in(other)) == (Code.NONE, [(0, b"x")])


@pytest.mark.long
@simulated
async def test_an_offset_out_of_range_is_reported_beside_a_partition_that_always_has_records():
    async with Brokers() as brokers, session_of(brokers) as wire:
        await brokers.create("t", 2, 3, leader="a")
        await wire.produce("t", batch_of(b"x"), partition=1)
        await asyncio.sleep(60)  # the groups are quiesced, and have no leases
        await wire.fetch("t", 7, 0)
        await asyncio.sleep(0.01)
        assert (await wire.fetch("t", 7, 0))[0].error_code == Code.OFFSET_OUT_OF_RANGE


@pytest.mark.long
@simulated
async def test_searches_by_time_wait_for_a_silent_bucket_only_once():
    async with uploaded(40, delay_s=3600) as (_, wire), asyncio.timeout(3):
        (topic,) = (await wire.call(times_request(40, 0))).topics
        assert {it.error_code for it in topic.partitions} == {Code.NOT_LEADER_OR_FOLLOWER}


@simulated
async def test_searches_by_time_in_a_slow_bucket_overlap():
    async with uploaded(10, delay_s=1) as (_, wire), asyncio.timeout(5):
        (topic,) = (await wire.call(times_request(10, 0))).topics
        assert {(it.error_code, it.offset) for it in topic.partitions} == {(Code.NONE, 0)}


@pytest.mark.long
@simulated
async def test_offsets_and_epochs_are_answered_although_some_leaders_cannot_confirm(monkeypatch):
    pb = schema("offset_for_leader_epoch", 4)
    asked = tuple(pb.OffsetForLeaderPartition(partition=it, leader_epoch=0) for it in range(4))
    topics = (pb.OffsetForLeaderTopic(topic="old", partitions=asked),)
    async with Brokers() as brokers, session_of(brokers) as wire:
        await brokers.create("old", 4, 3, leader="a")
        never_confirm(monkeypatch, [brokers.group("old", it) for it in range(3)])
        for request in (times_request(4, -1), pb.OffsetForLeaderEpochRequest(topics=topics)):
            async with asyncio.timeout(3):
                (topic,) = (await wire.call(request)).topics
            codes = [it.error_code for it in topic.partitions]
            assert codes == [*[Code.NOT_LEADER_OR_FOLLOWER] * 3, Code.NONE]
