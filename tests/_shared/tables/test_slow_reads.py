"""A table whose reads of its log wait for the disk."""

import asyncio
from types import SimpleNamespace

import pytest

from quorumlog._shared.tables.rows import committed_batches
from quorumlog.errors import Corrupt, NotLeader, Unavailable
from quorumlog.log.format.batch import Draft, gap_batch
from quorumlog.protocol._pb import table_pb2 as pb
from support.steps import let_steps_take
from support.table_logs import ListLog, put, server_of, transaction
from support.virtual_time import simulated


class SlowLog(ListLog):
    def __init__(self):
        super().__init__()
        self.disk_answers = asyncio.Event()
        self.first_cold = 0

    async def read(self, offset, max_bytes, work):
        if offset >= self.first_cold:
            await self.disk_answers.wait()
        return await super().read(offset, max_bytes, work)


async def log_with(*commands):
    log = SlowLog()
    table = server_of(log)
    for command in commands:
        await table.write([command])
    return log, table


async def held(call):
    task = asyncio.ensure_future(call)
    await asyncio.sleep(0.01)
    assert not task.done()
    return task


@simulated
async def test_writes_continue_while_a_history_and_a_watch_wait():
    log, table = await log_with(put("a", b"1"), put("a", b"2"))
    history = await held(table.history(pb.HistoryRequest(key="a")))
    watch = await held(table.watch(pb.WatchRequest(start_revision=1)))
    await table.write([put("a", b"3")])
    log.disk_answers.set()
    assert [event.value for event in (await history).events] == [b"2", b"1"]
    assert [event.value for event in (await watch).events] == [b"1"]


@simulated
async def test_calls_that_wait_for_the_same_load_do_not_apply_rows_twice():
    log, _ = await log_with(put("a", b"1"))
    table = server_of(log)
    write = await held(table.write([put("a", b"2")]))
    read = await held(table.get(pb.GetRequest(keys=["a"])))
    log.disk_answers.set()
    assert (await write)[0].revision == 2
    assert (await read).entries[0].value == b"2"


@simulated
async def test_a_call_neither_waits_for_ever_nor_outlives_the_leadership():
    log, _ = await log_with(put("a"))
    table = server_of(log)
    with pytest.raises(Unavailable, match="being loaded"):
        await table.write([put("b")])
    write = await held(table.write([put("b")]))
    log.term = 0
    log.disk_answers.set()
    with pytest.raises(NotLeader):
        await write


@simulated
async def test_a_load_starts_again_if_compaction_removes_a_tombstone_during_a_read():
    log, _ = await log_with(put("a"), put("a", None), put("b"))
    log.first_cold = 1
    listing = await held(server_of(log).list(pb.ListRequest()))
    log.batches[:2] = [gap_batch(1, 2, 0, 2, 1, 0)]
    log.compacted_to = log.tombstones_before = 2
    log.disk_answers.set()
    assert [entry.key for entry in (await listing).entries] == ["b"]


@simulated
async def test_a_large_batch_is_decoded_in_steps_and_applied_at_once():
    log, _ = await log_with(transaction(*(pb.Change(key=f"{n}", value=b"") for n in range(200))))
    log.disk_answers.set()
    let_steps_take(0.001)
    replica, seen = server_of(log).replica, []
    loading = asyncio.create_task(replica.catch_up())
    while not loading.done():
        await asyncio.sleep(0)
        seen.append(replica.state.end)
    assert set(seen) == {0, 200}
    assert len(seen) > 5


@simulated
async def test_a_local_read_at_a_follower_does_not_wait_for_later_writes():
    log, _ = await log_with(put("a", b"1"))
    later, _ = await log_with(put("a", b"1"), *[put("b")] * 30)
    log.term = 0

    async def overtaken(offset, max_bytes, work):
        await asyncio.sleep(0.1)
        log.append(Draft.of(later.batches[log.end].body, 1))
        return await ListLog.read(log, offset, max_bytes, work)

    log.read = overtaken
    response = await server_of(log).get(pb.GetRequest(keys=["a"], local=True))
    assert response.entries[0].value == b"1"


def test_a_replaced_batch_after_the_committed_ones_is_no_corruption():
    batch = gap_batch(1, 1, 0, 1, 1, 0)

    def torn_slice(index, max_bytes):
        if max_bytes > batch.size_bytes:
            raise Corrupt("segment", 0, "batch 2", "zeros")
        return [batch]

    log = SimpleNamespace(index_of_offset=lambda offset: 1, slice=torn_slice)
    assert committed_batches(log, 0, 1000, 1) == ([batch], 1)
