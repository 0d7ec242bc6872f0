"""The records that queues have read ahead stay within the memory of their node."""

import asyncio

import pytest

from quorumlog._base.runtime.budgets import Budgets
from quorumlog.server.groups import queue_state
from quorumlog.server.groups.reading import LaneReader
from support.coordinators import on_nodes
from support.group_members import drain, fill, send, take

BUDGET = 512 * 1024
PARTITIONS = 8


@pytest.fixture(autouse=True)
def small_budget(monkeypatch):
    monkeypatch.setattr(Budgets, "queue_read_ahead_bytes", BUDGET, raising=False)


@pytest.fixture
def fresh_bytes(monkeypatch):
    """Returns the memory of the fresh records of all queues."""
    states, original = [], queue_state.QueueState.__init__

    def note(self, *arguments):
        states.append(self)
        original(self, *arguments)

    def count():
        fresh = [each for state in states for lane in state.lanes.values() for each in lane.fresh]
        return sum(300 + len(each.content.encoded if each.content else b"") for each in fresh)

    monkeypatch.setattr(queue_state.QueueState, "__init__", note)
    return count


@pytest.mark.long
@pytest.mark.parametrize(("records", "size_bytes"), [(10, 10_000), (2, 200_000)])
@on_nodes(1)
async def test_a_queue_works_beside_a_stuck_one_and_both_share_a_budget(
    cluster, client, fresh_bytes, records, size_bytes
):
    await fill(client, "in", PARTITIONS)
    for partition in range(PARTITIONS):
        await send(client, "in", [bytes([partition]) * size_bytes] * records, partition)
    async with (
        client.queue("in", "stuck", start="earliest") as stuck,
        client.queue("in", "g", start="earliest") as queue,
    ):
        await take(stuck, 1)
        await asyncio.sleep(1)
        assert 0 < fresh_bytes() <= BUDGET
        seen = []
        for _ in range(PARTITIONS * records):
            job = await queue.get(10)
            assert job.record.value == bytes([job.partition]) * size_bytes
            seen.append((job.partition, job.offset))
            if len(seen) % 50 == 1:
                assert fresh_bytes() <= BUDGET
            await job.accept()
        assert sorted(seen) == [(p, offset) for p in range(PARTITIONS) for offset in range(records)]
        assert await drain(queue) == []


@on_nodes(1)
async def test_small_records_count_with_their_objects(cluster, client, fresh_bytes):
    await fill(client, "in", PARTITIONS, 500)
    async with client.queue("in", "g", start="earliest") as queue:
        await take(queue, 1)
        await asyncio.sleep(1)
        assert BUDGET // 4 < fresh_bytes() <= BUDGET


@on_nodes(1)
async def test_a_record_without_room_is_not_fetched_again_and_again(cluster, client, monkeypatch):
    async def counted(self, *arguments):
        fetches.append(self)
        assert len(fetches) < 20
        return await original(self, *arguments)

    fetches, original = [], LaneReader._fetch
    monkeypatch.setattr(LaneReader, "_fetch", counted)
    await fill(client, "in", 1)
    await send(client, "in", [b"small"] * 5 + [bytes(BUDGET)])
    async with client.queue("in", "g", start="earliest") as queue:
        await (await queue.get(10)).accept()
        await asyncio.sleep(1)
        assert await drain(queue) == [(offset, 1) for offset in range(1, 6)]
