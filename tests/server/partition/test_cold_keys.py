"""Calls by key that wait for the disk, while the test changes their partition."""

import asyncio
import random
from contextlib import asynccontextmanager
from functools import partial
from unittest.mock import patch

import pytest

from quorumlog._base.runtime.cached_reads import WouldBlock, may_block
from quorumlog._base.runtime.scheduler import Work
from quorumlog.client.routing.nodes import FIRST_ATTEMPT_TIMEOUT_S
from quorumlog.errors import ConditionFailed, NotLeader, Overloaded, RecordIdReused
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.log.format.records import encode_body
from quorumlog.log.key_index.paging import KeyRead
from quorumlog.log.key_index.store import DamagedIndex
from quorumlog.log.key_index.versions import RECORD_ID, versions_of
from quorumlog.protocol.leader_epochs import Admission
from quorumlog.server.cleaning.retention import RetentionConfig
from quorumlog.server.kafka.appending import Appender
from quorumlog.server.partition import key_reads, produce_queues
from quorumlog.server.partition.bucket.storage import TieringConfig
from quorumlog.server.partition.values import KeyedAck
from quorumlog.types import ABSENT, KeySpan, RecordData
from sim.tiering import SimBucket
from support.brokers import Brokers
from support.key_indexes import discard
from support.steps import let_steps_take
from support.virtual_time import simulated

EVENTS = 20


def event(key=b"key", value=bytes(500), record_id=None):
    headers = {RECORD_ID: record_id} if record_id else {}
    return Draft.of(encode_body([RecordData(value, key, headers)]), 1)


class Cold(Brokers):
    """``a`` is the new leader of a partition, and its reads in threads wait for the test."""

    log, retention = LogConfig(segment_bytes=2048), RetentionConfig(interval_s=0.5)

    def __init__(self):
        super().__init__()
        self.bucket = SimBucket(asyncio.get_running_loop(), random.Random(1))
        self.held_reads = self.early_reads = 0
        self.disk_answers = asyncio.Event()

    def tiering(self, node):
        return TieringConfig(bucket=self.bucket, object_bytes=2048, block_bytes=1024)

    async def run(self, read):
        """The first ``early_reads`` happen before the wait, and the others after it."""
        self.held_reads += 1
        result = self.nodes["a"].run(read) if self.held_reads <= self.early_reads else None
        await self.disk_answers.wait()
        return read() if result is None else result.result()

    def cache_index(self):
        index = self.nodes["a"].controller.key_indexes[self.group("t")]
        index._index._store.is_cached = True

    def evict_records(self):
        def from_disk(read, offsets):
            if not may_block():
                raise WouldBlock
            return read(offsets)

        log = self.replica.log
        log.batches_at = partial(from_disk, log.batches_at)
        log.records_at = partial(from_disk, log.records_at)

    async def held(self, call):
        task = asyncio.ensure_future(call)
        await asyncio.sleep(0.01)
        assert not task.done()
        return task

    async def held_load(self):
        """A load that has its entries, and has read the first quarter of its records."""
        self.disk_answers.set()
        await self.versions()
        await asyncio.sleep(11)  # until its page is dropped
        self.disk_answers.clear()
        self.cache_index()
        self.evict_records()
        self.held_reads, self.early_reads = 0, 1
        return await self.held(self.versions())

    async def versions(self):
        found = []
        while True:
            page = await self.broker.keyed.find("t", 0).read(
                KeyRead(b"key", found[-1] + 1 if found else 0)
            )
            found += [version for _, _, _, version in page.records]
            if not page.has_more:
                return found

    def append(self, expected, **fields):
        return self.broker.keyed.find("t", 0).append(event(**fields), {b"key": expected})


@asynccontextmanager
async def cold_stream(**config):
    async with Cold() as cluster:
        await cluster.create("t", replicas=3, leader="b", key_index=True, **config)
        await asyncio.sleep(1)
        for number in range(EVENTS):
            await cluster.leader.produce("t", 0, event(record_id=b"%d" % number))
            await cluster.leader.produce("t", 0, event(b"other"))
        await cluster.lead("t", "a")
        await asyncio.sleep(2)
        cluster.replica = cluster.nodes["a"].host.replicas[cluster.group("t")]
        cluster.nodes["a"].host.reads._executor = cluster
        try:
            yield cluster
        finally:
            cluster.disk_answers.set()


@simulated
async def test_the_scattered_reads_of_a_stream_overlap_and_delay_no_append():
    async with cold_stream() as cluster:
        load = await cluster.held_load()
        assert cluster.held_reads == 4
        await cluster.append(EVENTS - 1)
        cluster.disk_answers.set()
        assert await load == [*range(EVENTS)]


@simulated
async def test_a_stream_in_use_needs_no_thread():
    async with cold_stream() as cluster:
        cluster.cache_index()
        cluster.disk_answers.set()
        await cluster.versions()
        cluster.held_reads = 0
        for count in range(EVENTS, EVENTS + 3):
            await cluster.append(count - 1)
            await asyncio.sleep(2)  # until the store has it
            assert await cluster.versions() == [*range(count + 1)]
        assert cluster.held_reads == 0


@simulated
async def test_a_long_cached_stream_is_read_in_steps():
    async with cold_stream() as cluster:
        cluster.disk_answers.set()
        for _ in range(7 * EVENTS):
            await cluster.broker.produce("t", 0, event())
        scheduler = let_steps_take(0.001)
        assert await cluster.versions() == [*range(8 * EVENTS)]
        assert scheduler.waited_s[Work.READ]


@simulated
async def test_a_load_omits_the_records_that_retention_deletes_meanwhile():
    async with cold_stream() as cluster:
        load = await cluster.held_load()
        cluster.nodes["a"].host.reads._executor = cluster.nodes["a"]
        await cluster.broker.delete_before("t", 0, 30)
        await asyncio.sleep(2)
        cluster.disk_answers.set()
        assert await load == [*range(15, EVENTS)]


@simulated
async def test_a_load_does_not_join_a_later_start_of_the_log_with_an_earlier_end():
    async with cold_stream() as cluster:
        load = await cluster.held(cluster.versions())
        cluster.nodes["a"].host.reads._executor = cluster.nodes["a"]
        key_index(cluster).advance = lambda: None
        await cluster.append(EVENTS - 1)
        await cluster.broker.delete_before("t", 0, 2 * EVENTS)
        del key_index(cluster).advance
        cluster.disk_answers.set()
        assert await load == [EVENTS]


@simulated
async def test_a_load_follows_its_records_into_the_bucket():
    async with cold_stream(local_retention_bytes=64 * 1024) as cluster:
        load = await cluster.held_load()
        cluster.nodes["a"].host.reads._executor = cluster.nodes["a"]
        for _ in range(60):
            await cluster.broker.produce("t", 0, event(None, bytes(1500)))
        await asyncio.sleep(10)
        assert cluster.replica.log.start_offset > EVENTS
        cluster.disk_answers.set()
        assert await load == [*range(EVENTS)]


@simulated
async def test_a_load_has_no_gap_if_its_key_is_truncated_and_erased_meanwhile():
    async with cold_stream(cleanup="scavenge", min_compaction_lag_ms=1) as cluster:
        load = await cluster.held_load()
        cluster.nodes["a"].host.reads._executor = cluster.nodes["a"]
        await cluster.broker.keyed.find("t", 0).truncate(b"key", 15)
        async with asyncio.timeout(600):
            while cluster.replica.log.batch_at(20).header.kind is not Kind.GAP:
                await cluster.broker.produce("t", 0, event(b"other", bytes(20_000)))
                cluster.now_ms += 10_000
                await asyncio.sleep(10)
        cluster.disk_answers.set()
        assert await load == [*range(15, EVENTS)]


@simulated
async def test_a_load_is_retried_if_the_topic_is_deleted_meanwhile():
    async with cold_stream() as cluster:
        load = await cluster.held_load()
        await cluster.delete("t")
        await asyncio.sleep(5)
        cluster.disk_answers.set()
        with pytest.raises(NotLeader):
            await load


@simulated
async def test_no_append_comes_between_a_check_in_a_thread_and_its_append():
    async with cold_stream() as cluster:
        cluster.early_reads = 1
        first = await cluster.held(cluster.append(EVENTS - 1))
        second = await cluster.held(cluster.append(EVENTS - 1))
        plain = await cluster.held(cluster.broker.produce("t", 0, event()))
        cluster.disk_answers.set()
        assert (await first).versions == (EVENTS,)
        with pytest.raises(ConditionFailed):
            await second
        await plain
        assert await cluster.versions() == [*range(EVENTS + 2)]


@simulated
async def test_a_cancelled_append_leaves_its_key_to_the_next_one():
    async with cold_stream() as cluster:
        (await cluster.held(cluster.append(EVENTS - 1))).cancel()
        second = await cluster.held(cluster.append(EVENTS - 1))
        assert cluster.held_reads == 2
        cluster.disk_answers.set()
        assert (await second).versions == (EVENTS,)


@simulated
async def test_a_check_is_repeated_if_another_node_has_led_meanwhile():
    async with cold_stream() as cluster:
        cluster.early_reads = 1
        append = await cluster.held(cluster.append(EVENTS - 1))
        await cluster.lead("t", "b")
        await cluster.leader.produce("t", 0, event())
        await cluster.lead("t", "a")
        cluster.disk_answers.set()
        with pytest.raises(ConditionFailed):
            await append


@simulated
async def test_a_retry_is_not_acknowledged_by_a_read_from_an_earlier_term():
    async with cold_stream() as cluster:
        cluster.disk_answers.set()
        await cluster.append(EVENTS - 1, record_id=b"new")
        cluster.disk_answers.clear()
        cluster.evict_records()
        retry = await cluster.held(cluster.append(EVENTS - 1, record_id=b"new"))
        await cluster.lead("t", "b")
        cluster.disk_answers.set()
        with pytest.raises(NotLeader):
            await retry


@simulated
async def test_batches_keep_their_order_behind_a_lookup_up_to_a_limit(monkeypatch):
    monkeypatch.setattr(produce_queues, "_MAX_BYTES", 2200)
    async with cold_stream() as cluster:
        keys = b"key", None, b"other", b"key"
        outcomes = [await cluster.held(cluster.broker.produce("t", 0, event(key))) for key in keys]
        with pytest.raises(Overloaded):
            cluster.broker.produce("t", 0, event())
        cluster.disk_answers.set()
        offsets = [(await outcome).base_offset for outcome in outcomes]
        assert offsets == [*range(2 * EVENTS, 2 * EVENTS + 4)]
        versions = [versions_of(cluster.replica.log.batch_at(offset))[1] for offset in offsets]
        assert versions == [(EVENTS,), (), (EVENTS,), (EVENTS + 1,)]


@simulated
async def test_an_append_does_not_wait_for_all_lookups_of_a_bulk_producer():
    async with cold_stream() as cluster:
        let_steps_take(0)
        bulk = Draft.of(encode_body([RecordData(b"", b"other")] * 300), 300)
        outcomes = [await cluster.held(cluster.broker.produce("t", 0, bulk)) for _ in range(4)]
        append = await cluster.held(cluster.append(EVENTS - 1))
        cluster.disk_answers.set()
        await asyncio.gather(*outcomes)
        assert (await append).base_offset == 2 * EVENTS + 300


@simulated
async def test_a_change_of_the_leader_does_not_hide_the_cancellation_of_a_retry():
    async with cold_stream() as cluster:
        cluster.disk_answers.set()
        await cluster.append(EVENTS - 1, record_id=b"new")
        cluster.disk_answers.clear()
        cluster.evict_records()
        retry = await cluster.held(cluster.append(EVENTS - 1, record_id=b"new"))
        await cluster.lead("t", "b")
        retry.cancel()
        with pytest.raises(asyncio.CancelledError):
            await retry


async def from_kafka(broker):
    return await (await Appender(broker).append("t", 0, event(), lambda: True))


async def at_offset(broker):
    return await broker.append_at("t", 0, event(), 2 * EVENTS)


async def in_group(broker):
    return (await broker.keyed.find("t", 0).append_together([(event(), {})], 0, None))[0]


@pytest.mark.parametrize("append", [from_kafka, at_offset, in_group])
@simulated
async def test_each_kind_of_append_waits_for_its_versions(append):
    async with cold_stream() as cluster:
        appending = await cluster.held(append(cluster.broker))
        cluster.disk_answers.set()
        batch = cluster.replica.log.batch_at((await appending).base_offset)
        assert versions_of(batch)[1] == (EVENTS,)


def evict_only(cluster, *cold_keys):
    """Let only the queries for these keys need the disk."""

    def from_disk(query, key, *arguments, **options):
        if key in cold_keys and not may_block():
            raise WouldBlock
        return query(key, *arguments, **options)

    cluster.cache_index()
    index = key_index(cluster)._index
    index.newest = partial(from_disk, index.newest)
    index.entries = partial(from_disk, index.entries)


def key_index(cluster):
    return cluster.nodes["a"].controller.key_indexes[cluster.group("t")]


def append_together(cluster, *expected):
    led = cluster.broker.led("t", 0)
    admission = Admission(led.machine.epochs, led.replica.core.term, led.machine.epochs.ends, None)
    appends = [(event(key), {key: version}) for key, version in expected]
    return cluster.broker.keyed.find("t", 0).append_together(appends, 0, admission)


async def read_together(cluster, *keys):
    reads = [KeyRead(key, 0, False, 0, 0) for key in keys]
    pages = await cluster.broker.keyed.find("t", 0).read_together(reads)
    return {keys[number]: len(page.records) for number, page in pages.items()}


@simulated
async def test_calls_for_other_keys_neither_wait_for_a_lookup_nor_void_it():
    async with cold_stream() as cluster:
        evict_only(cluster, b"key")
        broker, cluster.early_reads = cluster.broker, 1
        append = await cluster.held(cluster.append(EVENTS - 1))
        async with asyncio.timeout(10):
            await broker.keyed.find("t", 0).append(event(b"other"), {b"other": EVENTS - 1})
            assert (
                len((await broker.keyed.find("t", 0).read(KeyRead(b"other", 0))).records)
                == EVENTS + 1
            )
            await broker.keyed.find("t", 0).truncate(b"other", 5)
            await broker.produce("t", 0, event(b"other", None))
            await broker.delete_before("t", 0, 10)
        await asyncio.sleep(2)
        cluster.disk_answers.set()
        assert (await append).versions == (EVENTS,)
        assert cluster.held_reads == 1


@simulated
async def test_an_append_waits_for_a_lookup_with_its_record_id():
    async with cold_stream() as cluster:
        evict_only(cluster, b"key")
        cluster.early_reads = 1
        first = await cluster.held(cluster.append(EVENTS - 1, record_id=b"new"))
        same_id = event(b"other", record_id=b"new")
        second = await cluster.held(cluster.broker.keyed.find("t", 0).append(same_id, {}))
        cluster.disk_answers.set()
        await first
        with pytest.raises(RecordIdReused):
            await second


@simulated
async def test_a_truncation_waits_for_a_lookup_of_its_key():
    async with cold_stream() as cluster:
        cluster.early_reads = 1
        append = await cluster.held(cluster.append(KeySpan(0, 2 * EVENTS - 2, 0)))
        cluster.cache_index()
        truncation = await cluster.held(cluster.broker.keyed.find("t", 0).truncate(b"key", 5))
        cluster.disk_answers.set()
        await asyncio.gather(append, truncation)


@simulated
async def test_a_check_is_repeated_if_retention_has_deleted_its_key_meanwhile():
    async with cold_stream() as cluster:
        cluster.early_reads = 1
        append = await cluster.held(cluster.append(EVENTS - 1))
        await cluster.broker.delete_before("t", 0, 2 * EVENTS)
        await asyncio.sleep(2)
        cluster.disk_answers.set()
        with pytest.raises(ConditionFailed):
            await append


@simulated
async def test_a_check_does_not_trust_an_index_that_was_discarded_meanwhile():
    async with cold_stream() as cluster:
        append = await cluster.held(cluster.append(ABSENT))
        discard(key_index(cluster)._index)
        cluster.disk_answers.set()
        with pytest.raises(ConditionFailed):
            await append


@simulated
async def test_appends_share_a_batch_beside_a_refused_one():
    async with cold_stream() as cluster:
        cluster.cache_index()
        first, refused, second = await append_together(
            cluster, (b"a", ABSENT), (b"other", ABSENT), (b"b", ABSENT)
        )
        assert (type(refused), cluster.held_reads) == (ConditionFailed, 0)
        assert (first.base_offset, second.base_offset) == (2 * EVENTS, 2 * EVENTS + 1)
        assert cluster.replica.log.batch_at(first.base_offset).header.record_count == 2


@simulated
async def test_a_later_call_does_not_overtake_a_cold_append_to_its_stream():
    async with cold_stream() as cluster:
        evict_only(cluster, b"key")
        first = await cluster.held(append_together(cluster, (b"key", EVENTS - 1), (b"a", ABSENT)))
        await asyncio.sleep(1)
        second = await cluster.held(append_together(cluster, (b"key", EVENTS), (b"b", ABSENT)))
        cluster.disk_answers.set()
        assert [type(each) for each in (*await first, *await second)] == [KeyedAck] * 4


@simulated
async def test_cold_and_long_reads_are_omitted_beside_a_quick_one():
    async with cold_stream() as cluster:
        evict_only(cluster, b"key")
        long = Draft.of(encode_body([RecordData(b"", b"long")] * 200), 200)
        await cluster.broker.produce("t", 0, long)
        assert await read_together(cluster, b"key", b"long", b"other") == {b"other": EVENTS}
        assert cluster.held_reads == 0


@simulated
async def test_a_response_with_several_reads_has_a_limited_size():
    async with cold_stream() as cluster:
        cluster.cache_index()
        keys = [b"%d" % number for number in range(20)]
        for key in keys:
            await cluster.broker.produce("t", 0, event(key, bytes(100_000)))
        assert [*await read_together(cluster, *keys)] == keys[:11]


@simulated
async def test_cold_calls_share_a_thread_unless_it_takes_long():
    async with cold_stream() as cluster:
        expected = (b"key", EVENTS - 1), (b"other", EVENTS - 1)
        assert await read_together(cluster, b"key", b"other") == {}
        cluster.disk_answers.set()
        cluster.held_reads = 0
        assert await read_together(cluster, b"key", b"other") == {b"key": EVENTS, b"other": EVENTS}
        acks = await append_together(cluster, *expected)
        assert [each.versions for each in acks] == [(EVENTS,)] * 2
        assert cluster.held_reads == 2


@simulated
async def test_shared_reads_do_not_trust_an_index_that_was_discarded_meanwhile():
    async with cold_stream() as cluster:
        reads = await cluster.held(read_together(cluster, b"key", b"other"))
        discard(key_index(cluster)._index)
        cluster.disk_answers.set()
        assert await reads == {}


@simulated
async def test_an_append_that_starts_a_rebuild_is_refused_before_its_attempt_times_out():
    """A timeout leaves its client in doubt, which a scavenging pass makes final."""

    def damaged(key):
        raise DamagedIndex("a wrong checksum")

    async with cold_stream() as cluster:
        index = key_index(cluster)
        index._executor, index._index.newest = cluster, damaged
        async with asyncio.timeout(FIRST_ATTEMPT_TIMEOUT_S):
            (outcome,) = await append_together(cluster, (b"key", EVENTS - 1))
        assert "being built" in str(outcome)


@pytest.mark.parametrize(("count", "is_deferred"), [(10, False), (40, True)])
@simulated
async def test_a_long_read_waits_for_its_turn_before_its_first_step(count, is_deferred):
    async with cold_stream() as cluster:
        cluster.cache_index()
        records = [RecordData(b"", b"long")] * count
        await cluster.broker.produce("t", 0, Draft.of(encode_body(records), count))
        with patch.object(key_reads, "defer", wraps=key_reads.defer) as defer:
            assert (
                len((await cluster.broker.keyed.find("t", 0).read(KeyRead(b"long", 0))).records)
                == count
            )
        assert defer.called == is_deferred
