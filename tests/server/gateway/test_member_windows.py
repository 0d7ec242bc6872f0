"""How the window of ``JoinGroup`` is filled and shared, and how postponed records leave it."""

from uuid import uuid4

import pytest
import pytest_asyncio

from support.group_members import send, take
from support.plain_calls import reason_of
from support.waiting import until

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.long]

HOUR_MS = 3_600_000


@pytest_asyncio.fixture(loop_scope="module")
async def pair(client):
    """A topic with two partitions."""
    return (await client.create_topic(uuid4().hex, partitions=2)).name


def places(records):
    return [(each.partition, each.offset) for each in records.values()]


def later(*ids, delay_ms=1):
    return [{"id": id, "retry_later": True, "delay_ms": delay_ms} for id in ids]


async def test_a_queue_fills_a_window_in_few_responses_and_takes_no_more(client, topic, calls):
    await send(client, topic, [b"v"] * 210)
    member = await calls.join(topic, topic, queue={"max_attempts": 1}, window=200)
    sizes = []
    while sum(sizes) < 200:
        sizes.append(len(await member.take(1)))
    assert len(sizes) < 20
    async with client.queue(topic, topic) as queue:
        assert [job.offset for job in await take(queue, 10)] == [*range(200, 210)]


async def test_a_postponed_job_uses_no_attempt_and_waits_outside_the_window(client, topic, calls):
    await send(client, topic, [b"a", b"b"])
    member = await calls.join(topic, topic, queue={"max_attempts": 1})
    await member.take(1)
    await member.send(failures=later(1, delay_ms=HOUR_MS))
    for id in (2, 3, 4):
        assert (await member.take(1))[id].value == b"b"
        await member.send(failures=later(id))
    assert member.attempts == [1] * 4


async def test_only_postponed_records_come_again_and_before_new_ones(client, topic, calls):
    await send(client, topic, [b"v"] * 10)
    member = await calls.join(topic, topic, window=5)
    await member.take(5)
    await member.send(failures=later(2, 4), ack_through=4)
    assert places(await member.take(4)) == [(0, 1), (0, 3), (0, 5), (0, 6)]
    await member.send(failures=later(7, delay_ms=HOUR_MS), ack_through=9)
    await member.leave()
    async with client.consumer(topic, group=topic, auto_commit_s=5) as consumer:
        assert (await anext(consumer)).offset == 3


async def test_a_redelivery_continues_after_the_finished_records(client, topic, calls):
    await send(client, topic, [bytes(100_000)] * 30)
    member = await calls.join(topic, topic)
    await member.take(30)
    await member.send(failures=later(1), ack_through=30)
    assert places(await member.take(1)) == [(0, 0)]
    await send(client, topic, [b"new"])
    assert places(await member.take(1)) == [(0, 30)]


async def test_a_paused_partition_leaves_the_window_to_the_others(client, pair, calls):
    await send(client, pair, [b"v"] * 9, 0)
    member = await calls.join(pair, pair, window=2)
    await member.take(2)
    await member.send(failures=later(1, delay_ms=HOUR_MS) + later(2))
    await send(client, pair, [b"v"] * 2, 1)
    assert places(await member.take(2)) == [(1, 0), (1, 1)]


async def test_partitions_take_turns(pair, calls):
    member = await calls.join(pair, pair, window=1)
    for partition in (0, 1):
        await calls("Append", topic=pair, partition=partition, records=[{"value": b"v"}] * 2000)
    partitions = []
    while min(partitions.count(0), partitions.count(1)) < 4:
        ((id, record),) = (await member.take(1)).items()
        partitions.append(record.partition)
        await member.send(ack_through=id)
    assert partitions[-6:] in ([0, 1] * 3, [1, 0] * 3)


async def test_a_stuck_partition_keeps_only_its_own_window_and_no_memory(client, pair, node, calls):
    await send(client, pair, [bytes(10_000)] * 100, 0)
    member = await calls.join(pair, pair, window=3, partition_window=2)
    assert places(await member.take(2)) == [(0, 0), (0, 1)]
    await send(client, pair, [b"v"] * 5, 1)
    for offset in range(5):
        assert places(await member.take(1)) == [(1, offset)]
        await member.send(ack_ids=[3 + offset])
    await until(lambda: node._broker.response_memory.used_bytes == 0)
    for id in (1, 2):
        await member.send(ack_ids=[id])
        assert places(await member.take(1)) == [(0, 1 + id)]


@pytest.mark.parametrize("gives_back", [True, False])
async def test_the_records_of_a_moved_partition_leave_the_window(
    client, pair, calls, monkeypatch, gives_back
):
    grace_s = 3600.0 if gives_back else 0.0
    monkeypatch.setattr("quorumlog.server.gateway.group_member.DEFAULT_GRACE_S", grace_s)
    for partition in (0, 1):
        await send(client, pair, [b"v"], partition)
    member = await calls.join(pair, pair, window=2)
    ids = {record.partition: id for id, record in (await member.take(2)).items()}
    successor = await calls.join(pair, pair)
    while not (assigned := (await member.call.read()).assignment.partitions):
        pass
    kept, moved = assigned[0], 1 - assigned[0]
    if gives_back:
        await member.send(failures=later(ids[moved]))
    assert places(await successor.take(1)) == [(moved, 0)]
    await send(client, pair, [b"v"], kept)
    assert places(await member.take(1)) == [(kept, 1)]
    await member.send(ack_ids=[ids[moved]])
    await member.leave()


async def test_the_ranges_of_postponed_records_are_limited(client, topic, calls, monkeypatch):
    monkeypatch.setattr("quorumlog.server.gateway.partition_feed.MAX_GAPS", 2)
    await send(client, topic, [b"v"] * 6)
    member = await calls.join(topic, topic)
    await member.take(6)
    await member.send(failures=later(1, 3, 5, delay_ms=HOUR_MS))
    assert await reason_of(member.end()) == "OVERLOADED"


@pytest.mark.parametrize("queue", [None, {}])
@pytest.mark.parametrize("wrong", [{"reject": True}, {"delay_ms": 2**64 - 1}])
async def test_an_invalid_postponement_is_refused(client, topic, calls, queue, wrong):
    await send(client, topic, [b"v"])
    member = await calls.join(topic, topic, queue=queue)
    await member.take(1)
    await member.send(failures=[{"id": 1, "retry_later": True, **wrong}])
    assert await reason_of(member.end()) == "INVALID_ARGUMENT"


async def test_a_queue_has_no_window_for_partitions(topic, calls):
    joining = calls.join(topic, topic, queue={}, partition_window=1)
    assert await reason_of(joining) == "INVALID_ARGUMENT"
