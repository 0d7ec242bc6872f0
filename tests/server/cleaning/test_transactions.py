"""Compaction, the purge, uploads and retention keep transactions whole. In virtual time."""

import asyncio
from contextlib import suppress

import pytest
from structlog.testing import capture_logs

from quorumlog.errors import Corrupt, DiskFull, OutcomeUnknown, Overloaded, Unavailable
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.format.transaction_end import Outcome, TransactionEnd
from quorumlog.log.segments.segment import DATA_START
from quorumlog.server.cleaning import aborted, local_compaction
from quorumlog.server.partition.leader import LedPartition
from quorumlog.server.partition.transactions import Confirmation
from server.admin.test_deleted_topics import fill_disk
from server.broker.test_full_disks import DISK_BYTES, Small
from server.cleaning.test_compaction import with_topic
from support.cleaned_transactions import COMPACTED, Cleaned, values_of
from support.kafka_batches import TIME_MS, Sent
from support.moving_cluster import TOPIC
from support.partition_transactions import Writer, transactional_draft
from support.replica_cluster import draft
from support.virtual_time import simulated

COMMIT, ABORT = Outcome.COMMIT, Outcome.ABORT
LARGE = bytes(3000)


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    for name, count in (("PURGE_AT", 3), ("SEAL_AT", 6), ("WARN_AT", 10)):
        monkeypatch.setattr(aborted, name, count)
    monkeypatch.setattr("quorumlog.server.partition.transactions.MAX_ABORTED", 20)


async def write(writer, outcome, *records):
    for record in records:
        await writer.send(record)
    await writer.end(outcome)


async def abort(writer, count):
    for _ in range(count):
        await write(writer, ABORT, b"aborted")


@pytest.mark.parametrize("is_later", [False, pytest.param(True, marks=pytest.mark.long)])
@simulated
async def test_aborted_and_open_records_supersede_and_delete_nothing(is_later):
    async with Cleaned("abc" if is_later else "a") as cluster:
        one, two = await cluster.writers(**({} if is_later else COMPACTED))
        await write(one, COMMIT, Sent(b"old", b"a"), Sent(b"a1", b"a"), Sent(b"b1", b"b"))
        await write(one, ABORT, Sent(b"aborted", b"a"), Sent(None, b"b"))
        if is_later:
            await cluster.configure(**COMPACTED)
        await cluster.wait(3)
        await two.send(Sent(b"open", b"a"), Sent(None, b"b"))
        await cluster.wait(2)
        for name in cluster.names:
            assert values_of(cluster.stored(name)) == [b"a1", b"b1", b"open", None]
            assert values_of(await cluster.read(name)) == [b"a1", b"b1"]
        await two.end(ABORT)
        await cluster.wait(2)
        for name in cluster.names:
            assert values_of(cluster.stored(name)) == [b"a1", b"b1"]


@simulated
async def test_the_last_committed_record_stays_although_aborted_ones_follow():
    async with Cleaned("a") as cluster:
        one, _ = await cluster.writers(**COMPACTED)
        await write(one, COMMIT, Sent(b"a1", b"a"), Sent(None, b"b"), Sent(None, b"a"))
        await abort(one, 7)
        await cluster.wait(4)
        assert [(each.key, each.value) for each in cluster.stored()] == [(b"a", None)]
        await write(one, COMMIT, b"c")
        await cluster.wait(3)
        assert values_of(cluster.stored()) == [b"c"]


@pytest.mark.long
@pytest.mark.parametrize("config", [{}, COMPACTED], ids=["purged", "compacted"])
@simulated
async def test_a_replica_that_copies_a_cleaned_log_gets_the_same_records_and_state(config):
    async with Cleaned() as cluster:
        one, two = await cluster.writers(**config)
        await write(one, COMMIT, b"first")
        await abort(two, 8)
        await write(one, COMMIT, b"last")
        await cluster.wait(4)
        damaged = cluster.replica("c")
        cluster.nodes["c"].host.report_damage(damaged.group, Corrupt("file", 0, "this", "that"))
        await cluster.wait(4)
        assert cluster.replica("c") is not damaged
        await cluster.power_off("c")
        await cluster.power_on("c")
        await cluster.wait(3)
        assert values_of(await cluster.read("c")) == [b"first", b"last"]
        assert len({cluster.replica(name).state_machine.snapshot() for name in "abc"}) == 1


@pytest.mark.long
@simulated
async def test_a_service_that_aborts_often_reaches_no_limit_and_leaves_few_segments():
    async with Cleaned("a") as cluster:
        one, two = await cluster.writers()
        for _ in range(12):
            await write(one, COMMIT, LARGE)
        cluster.replica().trimmer.roll()
        await cluster.wait(1)
        untouched = cluster.replica().log.segments()[:-1]
        for _ in range(20):
            await abort(two, 6)
            await write(one, COMMIT, b"committed")
            await cluster.wait(1.5)
            assert not cluster.transactions().aborted
        assert values_of(cluster.stored()) == [LARGE] * 12 + [b"committed"] * 20
        segments = cluster.replica().log.segments()
        assert [each.generation for each in segments[: len(untouched)]] == [0] * len(untouched)
        assert len(segments) - len(untouched) <= 10


@simulated
async def test_few_aborts_do_not_seal_the_active_segment():
    async with Cleaned("a") as cluster:
        one, _ = await cluster.writers()
        await abort(one, 5)
        await cluster.wait(1)
        assert len(cluster.replica().log.segments()) == 1
        cluster.replica().trimmer.roll()
        await cluster.wait(1.5)
        assert cluster.stored() == await cluster.read() == []
        assert not cluster.transactions().aborted


@pytest.mark.long
@pytest.mark.parametrize("failure", ["down", "full"])
@simulated
async def test_aborts_are_remembered_until_every_replica_has_purged_them(failure, monkeypatch):
    monkeypatch.setattr(local_compaction, "_FULL_DISK_COPY_BYTES", 0)
    async with Cleaned() as cluster:
        one, two = await cluster.writers()
        await write(one, COMMIT, b"committed")
        await two.send(b"aborted")
        await cluster.wait(1)
        if failure == "down":
            await cluster.power_off("c")
        else:
            fill_disk(cluster.nodes["c"], 0)
        with capture_logs() as events:
            await abort(two, 20)
            await cluster.wait(10)
        (warning,) = (each for each in events if each["event"] == "aborted_records_not_purged")
        assert warning["nodes"] == ["c"]
        assert cluster.nodes["a"].controller.purge_waits_for(cluster.replica()) == ["c"]
        assert cluster.replica().state_machine.purged_to == 0
        with pytest.raises(Overloaded, match="check that all its replicas are up"):
            await one.send(b"refused")
        if failure == "down":
            await cluster.power_on("c")
        else:
            cluster.nodes["c"].host.space.reserve.is_low = False
        for _ in range(32):
            await cluster.wait(0.25)
            if cluster.group("t") in cluster.nodes["c"].host.replicas:
                assert b"aborted" not in values_of(await cluster.read("c", 0))
        await write(one, COMMIT, b"again")
        await cluster.wait(1)
        for name in "abc":
            assert values_of(await cluster.read(name)) == [b"committed", b"again"]
            assert len(cluster.transactions(name).aborted) < aborted.SEAL_AT


@pytest.mark.long
@with_topic
async def test_a_former_replica_brings_back_no_purged_record(topic):
    """The node is down during both reassignments, so it never deletes its replica by itself."""
    cluster, former = topic.cluster, topic.cluster.nodes["n3"]
    writer = Writer(cluster.nodes["n1"].broker, 1, TOPIC)
    await cluster.until(lambda: topic.replica("n1").serving)
    await write(writer, COMMIT, b"committed")
    await abort(writer, 1)
    await topic.until_stored((b"committed", b"committed"), (b"aborted", b"aborted"))
    cluster.crash(former)
    await cluster.move("n1", "n2", "n4")
    await cluster.until(lambda: "n3" not in cluster.partition.holders)
    await abort(writer, 5)
    await cluster.until(lambda: not writer.transactions.aborted)
    await cluster.move("n1", "n2", "n3")
    cluster.restart(former)
    await cluster.until(lambda: "n4" not in cluster.partition.holders)
    await topic.until_stored((b"committed", b"committed"))


@pytest.mark.long
@simulated
async def test_a_purged_segment_is_repaired_from_a_peer():
    async with Cleaned() as cluster:
        one, two = await cluster.writers()
        await abort(two, 6)
        await write(one, COMMIT, b"committed")
        await cluster.wait(3)
        replica = cluster.replica("c")
        first = replica.log.segments()[0]
        assert first.generation == 1
        disk = cluster._disks["c"]
        intact = disk.content(first.path)
        disk.zero(first.path, DATA_START, first.size_bytes - DATA_START)
        with capture_logs() as events:
            damage = Corrupt(first.path, DATA_START, "a batch", "zeros")
            cluster.nodes["c"].host.report_damage(replica.group, damage)
            await cluster.wait(3)
        assert "damaged_segment_mended" in [each["event"] for each in events]
        assert disk.content(first.path) == intact
        assert (
            values_of(cluster.stored("c")) == values_of(await cluster.read("c")) == [b"committed"]
        )


@simulated
async def test_objects_have_no_aborted_or_open_record(monkeypatch):
    monkeypatch.setattr(aborted, "PURGE_AT", 1000)
    async with Cleaned("a") as cluster:
        one, two = await cluster.writers(local_retention_bytes=65_536)
        for number in range(8):
            await write(one, COMMIT, Sent(LARGE, time_ms=TIME_MS + number))
            await write(two, ABORT, *[Sent(b"aborted" + LARGE, time_ms=TIME_MS + 100)] * 2)
        first_open = await two.send(b"aborted")
        for _ in range(32):
            await write(one, COMMIT, Sent(LARGE))
        await cluster.wait(3)
        assert 0 < cluster.replica().log.start_offset <= first_open
        assert max(each.offset for each in cluster.uploaded()) < first_open
        await two.end(ABORT)
        await cluster.wait(3)
        assert cluster.replica().log.start_offset > first_open
        assert set(values_of(cluster.uploaded())) == {LARGE}
        assert values_of(await cluster.read()) == [LARGE] * 40
        assert len(await cluster.read(wanted=ReadFilter(since_ms=TIME_MS + 6))) == 2
        catalog = cluster.replica().state_machine.catalog
        assert max(each.max_ms for each in catalog.recent) == TIME_MS + 7
        findings, _ = await cluster.nodes["a"].controller.object_check.check(cluster.group("t"), 0)
        assert not findings.lost


@pytest.mark.parametrize("outcome", [COMMIT, ABORT])
@simulated
async def test_retention_waits_for_a_transaction_whose_rest_keeps_its_outcome(outcome):
    async with Cleaned("a") as cluster:
        one, _ = await cluster.writers(retention_records=8)
        for _ in range(20):
            await one.send(LARGE)
        await cluster.wait(1)
        assert cluster.replica().log.start_offset == 0
        await one.end(outcome)
        await cluster.wait(1)
        if outcome is COMMIT:
            assert 0 < cluster.replica().log.start_offset <= 12
        else:
            assert cluster.stored() == []
        assert await cluster.broker.delete_before("t", 0, 17) == 17
        await cluster.power_off("a")
        await cluster.power_on("a")
        await cluster.wait(2)
        offsets = [each.offset for each in await cluster.read()]
        assert offsets == ([17, 18, 19] if outcome is COMMIT else [])
        await cluster.nodes["a"].broker.delete_before("t", 0, 20)
        assert not cluster.transactions().aborted


@pytest.mark.long
@pytest.mark.parametrize("size", [1, 3])
@simulated
async def test_a_transaction_that_has_filled_the_disks_can_end(size):
    small = Small(size)
    await small.start()

    async def led():
        replica = await small.cluster.leader()
        return LedPartition(replica.group, replica, replica.state_machine, lambda: None)

    partition = await led()
    with partition.machine.transactions.guard(1) as guard:
        opening = transactional_draft([b"open"], (1, 0, 0))
        await partition.append_in_transaction(opening, Confirmation(guard, 0))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(small.produce(2 * DISK_BYTES), 10)
    partition = await led()
    assert partition.replica.log.start_offset == 0
    with pytest.raises(DiskFull):
        partition.append(draft(b"refused"))
    async with asyncio.timeout(20):
        # As a coordinator, repeat it: a full replica is reopened to give up unwritten batches.
        while (partition := await led()).machine.transactions.open:
            with suppress(OutcomeUnknown, Unavailable):
                await partition.append_end(TransactionEnd(1, 0, ABORT, 1))
        await small.produce(DISK_BYTES)
    await small.stop()
