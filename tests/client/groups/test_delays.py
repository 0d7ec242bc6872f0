"""Queues with many delayed records: due ones pass them, and each limit is reported."""

import asyncio
import gc
import random
import sys
from itertools import count

import pytest

from quorumlog import deliver_after
from quorumlog._shared.tables.changes import Changes
from quorumlog._shared.tables.state import TableState, size_of
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import QueueSettings, Source
from quorumlog.protocol.pending_jobs import CHUNK, IS_SCHEDULED, Content, Pending, encode_states
from quorumlog.protocol.table_limits import MAX_TABLE_BYTES
from quorumlog.server.broker.tables import NodeTables
from quorumlog.server.groups import queue_state
from quorumlog.server.groups.queue_state import QueueState, unfinished_limit
from quorumlog.types import RecordData
from support.coordinators import on_nodes
from support.group_members import drain, fail_leader, fill, send, take

SOURCE = Source("in", 1, 0)
YEAR_MS = 365 * 86_400_000


def delayed(delay_s: float, key: bytes | None = None) -> RecordData:
    return RecordData(b"later", key, deliver_after(delay_s))


@pytest.fixture
def small_limits(monkeypatch):
    monkeypatch.setattr(queue_state, "MAX_PENDING", 10)
    monkeypatch.setattr(queue_state, "MAX_UNFINISHED", 200)
    monkeypatch.setattr(queue_state, "_STEPS", 50)


async def described(client):
    await asyncio.sleep(0.3)
    (found,) = (await client.group("g").describe()).partitions
    return found.waiting, found.is_blocked


@pytest.mark.long
@pytest.mark.parametrize("ordered", [pytest.param(False, marks=pytest.mark.slow), True])
def test_due_records_pass_delayed_ones_which_come_in_time_from_another_leader(
    small_limits, ordered
):
    @on_nodes(3)
    async def test(cluster, client):
        await fill(client, "in", 1)
        await send(client, "in", [*(delayed(6, b"%d" % at) for at in range(150)), b"due"])
        async with client.queue("in", "g", ordered=ordered) as queue:
            assert await drain(queue, 1) == [(150, 1)]
            assert await described(client) == (150, False)
            await fail_leader(cluster, "quorumlog-queue.g")
            await send(client, "in", [b"due"])
            (job,) = await take(queue, 1)
            assert job.offset == 151
            await job.accept()
            assert sorted(await drain(queue, 6)) == [(at, 1) for at in range(150)]
            assert await described(client) == (0, False)

    test()


def test_due_records_pass_those_that_wait_for_a_retry(small_limits):
    @on_nodes(1)
    async def test(cluster, client):
        await fill(client, "in", 1, 31)
        async with client.queue("in", "g") as queue:
            for _ in range(30):
                await (await queue.get(10)).release(3600)
            assert await drain(queue) == [(30, 1)]

    test()


@on_nodes(1)
async def test_a_delayed_record_keeps_its_place_among_those_of_its_key(cluster, client):
    await fill(client, "in", 1)
    records = [delayed(2, b"a"), RecordData(b"", b"a"), delayed(1, b"a"), delayed(1, b"b")]
    await send(client, "in", records)
    async with client.queue("in", "g", ordered=True) as queue:
        assert [offset for offset, _ in await drain(queue, 3)] == [3, 0, 1, 2]


def test_a_partition_at_its_limit_is_described_and_logged_until_it_has_room(small_limits, caplog):
    @on_nodes(1)
    async def test(cluster, client):
        await fill(client, "in", 1)
        await send(client, "in", [*[delayed(3600)] * 199, delayed(3)])
        async with client.queue("in", "g") as queue:
            assert await drain(queue) == []
            assert await described(client) == (200, False)
            assert "queue_blocked" not in caplog.text
            await send(client, "in", [b"due"])
            assert await drain(queue) == []
            assert await described(client) == (200, True)
            assert caplog.text.count("queue_blocked") == 1
            assert await drain(queue, 3) == [(199, 1), (200, 1)]
            assert await described(client) == (199, False)
            assert not await client.table("quorumlog-queue.g").list(keys.BLOCKED)

    test()


def test_the_table_has_room_for_a_million_scattered_records_and_for_new_workers():
    key = f"{keys.PENDING}{'t' * 30}/100/10/{10**9}".encode()
    scattered_bytes = 10**6 * size_of(key, encode_states([(0,) * 8]))
    assert unfinished_limit(scattered_bytes) > 10**6
    assert unfinished_limit(MAX_TABLE_BYTES * 3 // 4) == queue_state.MAX_PENDING
    assert unfinished_limit(MAX_TABLE_BYTES * 7 // 8) == 0


def table_with_delayed(records: int) -> TableState:
    """Each record has a key of its own, and is due between the times 1000 and 2000."""
    changes, rng, hashes = Changes(TableState(), 0), random.Random(1), count(1, 2)
    changes.begin()
    changes.write(f"{keys.POSITION}{SOURCE}".encode(), b"%d" % records)
    for chunk in range(records // CHUNK):
        states = (
            (place, IS_SCHEDULED, 0, 9, next(hashes), 0, 0, rng.randrange(1000, 2000))
            for place in range(CHUNK)
        )
        changes.write(f"{keys.PENDING}{SOURCE}/{chunk}".encode(), encode_states(states))
    return changes.state


@pytest.mark.long
@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("records", [32_000, pytest.param(1_000_000, marks=pytest.mark.slow)])
def test_a_leader_loads_delayed_records_in_steps_and_keeps_them_encoded(records, ordered):
    table, state = table_with_delayed(records), QueueState("in", QueueSettings(ordered=ordered))
    gc.collect()
    blocks = sys.getallocatedblocks()
    assert sum(1 for _ in state.add_lane(table, SOURCE)) > records / 2100
    assert sys.getallocatedblocks() - blocks < records * (2 * ordered + 0.2)

    lane, state.max_unfinished = state.lanes[SOURCE], unfinished_limit(table.size_bytes)
    lane.fresh.append(Pending(SOURCE, records, 0, 0, 1, 0, content=Content(b"", 0)))
    assert state.pass_time(0, 500) == 0.5
    assert [each.offset for each in state.deliver(1, 1, 10, 500)] == [records]

    for _ in range(10):
        state.pass_time(0, 2000)
    assert 1000 < lane.count < 2100, "records that are all due wait encoded for their workers"


@pytest.mark.long
def test_a_batch_is_read_again_once_for_all_of_its_records_that_are_due_soon(monkeypatch):
    fetch, offsets = NodeTables.fetch, []

    async def counted(self, source, offset, max_bytes, wait_s):
        offsets.append(offset)
        return await fetch(self, source, offset, max_bytes, wait_s)

    @on_nodes(1)
    async def test(cluster, client):
        await fill(client, "in", 1)
        await send(client, "in", [delayed(2 + at % 10 / 5) for at in range(100)])
        async with client.queue("in", "g") as queue:
            assert await drain(queue) == []
        await asyncio.sleep(0.3)  # without workers, the leader forgets the contents
        monkeypatch.setattr(NodeTables, "fetch", counted)
        async with client.queue("in", "g") as queue:
            assert len(await drain(queue, 2)) == 100
        assert sum(offset < 100 for offset in offsets) == 1

    test()


@pytest.mark.parametrize("later_step_ms", [0, YEAR_MS], ids=["was ahead", "is behind"])
@on_nodes(1)
async def test_a_timestamp_in_the_future_does_not_change_a_delay(cluster, client, later_step_ms):
    clock = cluster.nodes["n1"].clock
    clock.skew_ms = YEAR_MS
    await fill(client, "in", 1, 1)
    clock.skew_ms = 0
    await send(client, "in", [delayed(4)])
    async with client.queue("in", "g") as queue:
        assert await drain(queue, 1) == [(0, 1)]
        clock.skew_ms = later_step_ms
        assert await drain(queue, 2) == []
        assert await drain(queue, 2) == [(1, 1)]
