"""A Flink job takes a new transactional id for each subtask and checkpoint, and runs for ever."""

import asyncio
from contextlib import asynccontextmanager
from itertools import count
from random import Random

import pytest

from quorumlog.backups.kafka_transactions.traces import TableTrace, key_of
from quorumlog.errors import NotLeader, Overloaded
from quorumlog.protocol.transaction_keys import IDLE, PACKED
from quorumlog.server.transactions import led_table, limits
from quorumlog.server.transactions.coordinator import Coordinator
from quorumlog.server.transactions.rules import Cause, TransactionRefused
from support import virtual_time
from support.table_logs import ListLog, server_of

pytestmark = pytest.mark.long

MINUTE_S, DAY_S = 60, 86_400
WEEK_S = 7 * DAY_S
TIMEOUT_MS = 3_600_000
BYTES_PER_ID = limits.ROOM_FOR_NEW_IDS_BYTES / (160 * WEEK_S / 10)
"""The room for each id of a job with 160 subtasks and a checkpoint every 10 s."""


class Table:
    """The coordinator on a log in a list, with the requests of Flink's sink."""

    def __init__(self):
        self.log = ListLog()
        self.server = server_of(self.log)
        self.replica = self.server.replica
        self.random = Random(1)
        self._producer_id = 0
        self.coordinator = Coordinator(self.replica, self._send, self._allocate, self._wall_ms)

    async def _send(self, target, endings):
        return True

    async def _allocate(self):
        self._producer_id += self.random.randint(1, 300)  # other subtasks take some too
        return self._producer_id, 0

    def _wall_ms(self):
        return 1_800_000_000_000 + self.replica.now_ms()

    async def wait(self, time_s):
        virtual_time.block(time_s + self.random.random())
        await asyncio.sleep(0.1)

    async def init(self, name):
        return await self.coordinator.initialize(name, None, TIMEOUT_MS)

    async def prepare(self, name):
        producer = await self.init(name)
        await self.coordinator.confirm(name, producer, [1], [], adds=True)
        return producer

    async def end(self, name, producer, *, is_commit=True, version=1):
        """Returns the cause of the refusal, or None."""
        try:
            await self.coordinator.end(
                name, producer, is_commit=is_commit, raises_epoch=version == 2
            )
        except TransactionRefused as refusal:
            return refusal.cause
        return None

    async def commit_new(self, name, version=2):
        producer = await self.prepare(name)
        assert await self.end(name, producer, version=version) is None
        return producer

    async def probe(self, stem, checkpoint):
        """Abort the transactions from this checkpoint on, and return the first unused one."""
        for number in count(checkpoint):
            if (await self.init(f"{stem}{number}")).epoch == 0:
                return number
            await self.wait(5)  # as long as a millisecond is for a large job

    async def entries(self, names):
        table = await self.coordinator.led()
        return [table.entry(name) for name in names]

    def keys(self, prefix):
        return self.replica.state.keys.page(prefix.encode(), b"", 1 << 30)


@asynccontextmanager
async def running():
    table = Table()
    tasks = [asyncio.create_task(each.run()) for each in (table.server, table.coordinator)]
    yield table
    for task in tasks:
        assert not task.done(), task.exception()
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def run(scenario):
    async def with_table():
        async with running() as table:
            await scenario(table)

    virtual_time.run(with_table(), end_s=10 * WEEK_S)


def set_room(monkeypatch, size_bytes):
    monkeypatch.setattr(limits, "ROOM_FOR_NEW_IDS_BYTES", size_bytes)
    monkeypatch.setattr(limits, "PACK_ABOVE_BYTES", size_bytes // 2)


@pytest.mark.slow
def test_a_job_runs_for_weeks_and_recovers_from_a_savepoint_until_its_ids_expire(monkeypatch):
    interval_s, stems = 15 * MINUTE_S, ("sink-0-", "sink-1-")
    per_day = DAY_S // interval_s
    room_bytes = int(BYTES_PER_ID * len(stems) * 7 * per_day)
    set_room(monkeypatch, room_bytes)

    async def scenario(table):
        producers, last = {}, 21 * per_day
        for checkpoint in range(1, last + 1):
            for stem in stems:
                producers[stem, checkpoint] = await table.commit_new(f"{stem}{checkpoint}")
            await table.wait(interval_s)
            assert table.replica.state.size_bytes < 0.8 * room_bytes  # not even a warning
            if checkpoint % per_day == 0:
                await table.commit_new("other")
                table.log.lose(NotLeader())
        assert len(table.keys(PACKED)) <= len(stems) * (7 * per_day // 100 + 2)

        stem, savepoint, expired = stems[0], last - 7 * per_day + 3, last - 7 * per_day - 3
        assert await table.end(f"{stem}{savepoint}", producers[stem, savepoint]) is None
        refusal = await table.end(f"{stem}{expired}", producers[stem, expired])
        assert refusal is Cause.UNKNOWN_PRODUCER
        lingering = await table.prepare(f"{stem}{last + 1}")
        assert await table.probe(stem, savepoint + 1) == last + 2
        assert await table.end(f"{stem}{last + 1}", lingering) is Cause.FENCED
        assert await table.end(f"{stem}{last - 200}", producers[stem, last - 200]) is Cause.FENCED

        await table.wait(2 * MINUTE_S)
        await asyncio.sleep(2)
        assert table.replica.state.size_bytes < 0.8 * room_bytes
        await table.wait(WEEK_S + DAY_S)
        await asyncio.sleep(2)
        assert table.keys("") == []

    run(scenario)


def test_a_pack_changes_no_entry_and_adds_none(monkeypatch):
    names = [f"jöb-{number:03}" for number in range(130)]

    async def scenario(table):
        for name in names:
            match table.random.randrange(5):
                case 0:
                    await table.init(name)
                case 1:
                    await table.end(name, await table.prepare(name), is_commit=False, version=2)
                case 2 | 3 as kind:
                    await table.commit_new(name, version=kind - 1)
        for other in ("x", "7", "job", "alone-17", "jöb-1٣٣"):
            await table.commit_new(other)
        before = await table.entries(names)
        await table.wait(DAY_S)
        assert table.keys(PACKED) == []  # in a small table
        monkeypatch.setattr(limits, "PACK_ABOVE_BYTES", 0)
        await table.wait(MINUTE_S)
        assert (len(table.keys(PACKED)), len(table.keys(IDLE))) == (2, 5)
        assert await table.entries(names) == before

    run(scenario)


def test_a_fenced_producer_does_not_come_back_from_a_pack(monkeypatch):
    monkeypatch.setattr(limits, "PACK_ABOVE_BYTES", 0)

    async def scenario(table):
        old, *_ = [await table.init(f"job-{number}") for number in range(10, 30)]
        await table.wait(DAY_S)
        assert table.keys(IDLE) == []
        new = await table.init("job-10")
        assert (new.id, new.epoch) == (old.id, 1)
        assert await table.end("job-10", old) is Cause.FENCED
        await table.wait(DAY_S)
        assert table.keys(IDLE) == []
        assert await table.end("job-10", old) is Cause.FENCED
        await table.init("job-11")  # keeps the pack
        await table.wait(6.5 * DAY_S)
        assert await table.end("job-10", old) is Cause.UNKNOWN_PRODUCER
        assert await table.end("job-10", new) is Cause.UNKNOWN_PRODUCER
        assert (await table.init("job-11")).epoch == 2

    run(scenario)


@pytest.mark.parametrize("fault", ["refused", "lost"])
def test_a_full_table_makes_room_although_a_batch_fails(monkeypatch, fault):
    names = [f"job-{number}" for number in range(100, 150)]

    def refuse(*_, **__):
        raise Overloaded("too many uncommitted bytes")

    async def scenario(table):
        for name in names:
            await table.init(name)
        before = await table.entries(names)
        await table.wait(DAY_S)
        set_room(monkeypatch, 10_000)
        with pytest.raises(TransactionRefused, match="limit of 10000 bytes of transactional ids"):
            await table.init("other")
        with monkeypatch.context() as failing:
            if fault == "refused":
                failing.setattr(table.log, "append", refuse)
            table.log.holds = True
            await table.wait(MINUTE_S)
        if fault == "lost":
            table.log.lose(NotLeader())
        table.log.commit()
        await table.wait(MINUTE_S)
        await table.init("other")
        assert await table.entries(names) == before

        monkeypatch.setattr(led_table, "MAX_TABLE_BYTES", 1)
        with pytest.raises(TransactionRefused) as refusal:
            await table.init(names[0])
        assert refusal.value.cause is Cause.BUSY

    run(scenario)


def test_a_restore_knows_that_a_packed_id_has_not_decided_its_next_transaction(monkeypatch):
    monkeypatch.setattr(limits, "PACK_ABOVE_BYTES", 0)

    async def scenario(table):
        names = [f"job-{number}" for number in range(10, 30)]
        for name in names:
            await table.init(name)
        compacted = len(table.log.batches)
        await table.wait(DAY_S)
        await table.commit_new(names[0])
        trace = TableTrace()
        for batch in table.log.batches[compacted:]:
            trace.add(batch)
        entries = await table.entries(names[:2])
        undecided = trace.undecided({entry.producer_id for entry in entries})
        assert undecided == set(map(key_of, entries))

    run(scenario)
