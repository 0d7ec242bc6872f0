"""Offsets without a record count for nothing: in retention, lags and "the last N records"."""

import asyncio
import random
from contextlib import suppress

import pytest

from quorumlog.errors import DiskFull, NotLeader, OutcomeUnknown, Unavailable
from quorumlog.log.cleaning import counting
from quorumlog.log.config import LogConfig
from quorumlog.log.format.transaction_end import Outcome
from quorumlog.replication.config import ReplicationConfig
from quorumlog.server.cleaning import aborted
from quorumlog.server.partition.record_counts import RecordCounts
from quorumlog.server.status.backlogs import backlogs_here
from support.cleaned_transactions import COMPACTED, Cleaned, values_of
from support.kafka_batches import Sent
from support.virtual_time import simulated

COMMIT, ABORT = Outcome.COMMIT, Outcome.ABORT
LARGE = bytes(3000)


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(counting, "_BLOCK_INDEXES", 16)
    monkeypatch.setattr(counting, "_COMPACTED_BLOCK_BYTES", 4096)
    monkeypatch.setattr(counting, "_KEPT_RUNS", 1)


class SmallDisks(Cleaned):
    replication = ReplicationConfig(disk_full_retry_s=0.5)
    log = LogConfig(segment_bytes=256 * 1024)

    def wipe(self, name):
        super().wipe(name)
        self._disks[name].capacity_bytes = 8 << 20


async def write(writer, outcome, count, value=LARGE):
    for _ in range(count):
        await writer.send(Sent(value))
    if outcome is not None:
        await writer.end(outcome)


async def restart(cluster):
    await cluster.power_off("a")
    await cluster.power_on("a")
    await cluster.wait(2)
    return cluster.nodes["a"].broker


@pytest.mark.long
@pytest.mark.parametrize("limit", [{"retention_records": 30}, {"retention_bytes": 200_000}])
@simulated
async def test_open_and_aborted_records_expire_no_committed_one_and_do_not_fill_the_disk(limit):
    async with Cleaned("a") as cluster:
        one, two = await cluster.writers(**limit)
        await write(one, COMMIT, 10)
        await write(two, None, 120)
        await cluster.wait(2)
        assert len(await cluster.read()) == 10
        await two.end(ABORT)
        await write(one, COMMIT, 5)
        await cluster.wait(3)
        assert len(cluster.stored()) == len(await cluster.read()) == 15

        one.broker = await restart(cluster)
        assert len(await cluster.read()) == 15
        await write(one, COMMIT, 60, b"new" * 1000)
        await cluster.wait(2)
        kept = values_of(await cluster.read())
        assert LARGE not in kept
        assert 30 <= len(kept) <= (40 if "retention_records" in limit else 60)


@pytest.mark.long
@pytest.mark.parametrize(
    ("names", "limit"), [("a", {"retention_records": 30}), ("abc", {"retention_bytes": 200_000})]
)
@simulated
async def test_an_aborted_transaction_that_has_filled_the_disks_frees_them(names, limit):
    async with SmallDisks(names) as cluster:
        one, two = await cluster.writers(**limit)
        await write(one, COMMIT, 10)
        with pytest.raises((DiskFull, OutcomeUnknown, TimeoutError)):
            await asyncio.wait_for(write(two, None, 1000, bytes(60_000)), 5)
        async with asyncio.timeout(20):
            while cluster.transactions().open:
                await cluster.wait(1)
                # A full replica is reopened, so the leader may change.
                for node in cluster.nodes.values():
                    two.broker = node.broker
                    with suppress(OutcomeUnknown, NotLeader, Unavailable):
                        await two.end(ABORT)
        await cluster.wait(5)
        await cluster.elect("t", "a")
        await write(one, COMMIT, 5)
        assert len(await cluster.read()) == 15


@pytest.mark.long
@simulated
async def test_aborted_records_in_the_bucket_expire_no_committed_one():
    async with Cleaned("a") as cluster:
        one, two = await cluster.writers(local_retention_bytes=65_536)
        for outcome, writer, count in ((COMMIT, one, 10), (ABORT, two, 100), (COMMIT, one, 20)):
            await write(writer, outcome, count)
        await cluster.wait(3)
        assert cluster.replica().log.start_offset > 110
        await cluster.configure(retention_records=30)
        one.broker = await restart(cluster)
        assert len(await cluster.read()) == 30
        await write(one, COMMIT, 12)
        await cluster.wait(3)
        assert 30 <= len(await cluster.read()) <= 32


@pytest.mark.long
@simulated
async def test_compacted_records_expire_no_other_key_and_leave_few_segments():
    async with Cleaned("a") as cluster:
        one, _ = await cluster.writers(retention_records=16, **COMPACTED)
        await one.send(Sent(b"rare", b"a"))
        for _ in range(30):
            await one.send(*[Sent(b"often", b"b")] * 4)
            await one.end(COMMIT)
            await cluster.wait(1.5)
        assert values_of(await restart(cluster) and await cluster.read()) == [b"rare", b"often"]
        assert len(cluster.replica().log.segments()) < 10


@pytest.mark.long
@pytest.mark.parametrize(
    "config",
    [{}, {"purged": True}, COMPACTED, {"local_retention_bytes": 65_536}],
    ids=["aborted", "purged", "compacted", "uploaded"],
)
@simulated
async def test_counts_agree_with_what_a_reader_gets(config, monkeypatch):
    config, rng = dict(config), random.Random(1)
    if config.pop("purged", False):
        monkeypatch.setattr(aborted, "PURGE_AT", 1)
    async with Cleaned("a") as cluster:
        writers = await cluster.writers(**config)
        for step in range(120):
            writer = rng.choice(writers)
            keys = (b"%d" % rng.randrange(150) for _ in range(rng.randint(1, 4)))
            await writer.send(*(Sent(rng.randbytes(500), key) for key in keys))
            if rng.random() < 0.5:
                await writer.end(rng.choice((COMMIT, ABORT)))
            if step % 40 == 39:
                await cluster.wait(3)
                await check_counts(cluster)
        assert cluster.replica().log.start_offset or "local_retention_bytes" not in config


async def check_counts(cluster):
    broker = cluster.broker
    offsets = [each.offset for each in await cluster.read()]
    _, end = broker.led("t", 0).readable
    assert len(offsets) < end
    for until in (end, end // 2, end // 3):
        before = [offset for offset in offsets if offset < until]
        for count in range(1, len(before) + 1, 3):
            assert await broker.start_of_last("t", 0, count, until) == before[-count]
        assert await broker.start_of_last("t", 0, len(before) + 1, until) == 0
    for position, found in (await broker.unread("t", 0, range(end + 2))).items():
        later = [offset for offset in offsets if offset >= position]
        if position >= cluster.replica().log.start_offset:
            assert found == (len(later), later[0] if later else end)
        else:
            assert len(later) <= found.records <= end - position


@simulated
async def test_a_backlog_has_neither_the_number_nor_the_age_of_aborted_records():
    async with Cleaned("a") as cluster:
        one, two = await cluster.writers()
        host, position = cluster.nodes["a"].host, (cluster.group("t"), 0)
        await write(two, ABORT, 5, b"aborted")
        await cluster.wait(3)
        backlog = (await backlogs_here(host, [position]))[position]
        assert (backlog.records_from(0), backlog.age_ms) == (0, 0)
        await write(one, COMMIT, 2, b"committed")
        await cluster.wait(1)
        backlog = (await backlogs_here(host, [position]))[position]
        assert (backlog.records_from(0), backlog.age_ms) == (2, 1000)


@simulated
async def test_a_count_without_time_keeps_records_and_hides_no_lag():
    async with Cleaned("a") as cluster:
        one, two = await cluster.writers()
        await write(one, COMMIT, 3)
        await write(two, ABORT, 5)
        now_s = asyncio.get_running_loop().time()
        counts = RecordCounts(cluster.replica(), None, now_s)
        assert await counts.start_of_newest(1) == 0
        assert await counts.unread([1]) == {1: (7, 1)}
        assert counts.is_late
