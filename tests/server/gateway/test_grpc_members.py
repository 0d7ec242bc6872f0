"""``JoinGroup`` for consumer groups and queues."""

from uuid import uuid4

import pytest

from quorumlog.client.groups.session import Session
from support.group_members import send, take
from support.plain_calls import reason_of
from support.waiting import until

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.long]


def offsets(records):
    return [each.offset for each in records.values()]


async def test_a_member_gets_its_window_and_commits_up_to_the_first_gap(client, topic, calls):
    await send(client, topic, [b"v"] * 10)
    member = await calls.join(topic, topic, window=4)
    assert offsets(await member.take(4)) == [0, 1, 2, 3]
    await member.send(ack_through=1, ack_ids=[1, 3])
    assert offsets(await member.take(2)) == [4, 5]
    await member.send(ack_ids=[2, 6])
    await member.leave()
    async with client.consumer(topic, group=topic, auto_commit_s=5) as consumer:
        assert (await anext(consumer)).offset == 3


@pytest.mark.parametrize("acknowledges", [True, False])
async def test_a_python_member_continues_after_the_acknowledged_records(
    client, calls, monkeypatch, acknowledges
):
    if not acknowledges:
        monkeypatch.setattr("quorumlog.server.gateway.group_member.DEFAULT_GRACE_S", 0.0)
    topic = (await client.create_topic(uuid4().hex, partitions=2)).name

    async def append_to_both():
        for partition in (0, 1):
            await calls("Append", topic=topic, partition=partition, records=[{"value": b"v"}])

    await append_to_both()
    member = await calls.join(topic, topic)
    await member.take(2)
    async with client.consumer(topic, group=topic, auto_commit_s=5) as consumer:
        while not (kept := (await member.call.read()).assignment.partitions):
            pass
        await append_to_both()
        if acknowledges:
            await member.send(ack_through=2)
        moved = await anext(consumer)
        assert (moved.partition, moved.offset) == (1 - kept[0], int(acknowledges))
        (own,) = (await member.take(1)).values()
        assert (own.partition, own.offset) == (kept[0], 1)
        await member.leave()


@pytest.mark.slow
@pytest.mark.parametrize("queue", [None, {}])
@pytest.mark.parametrize("is_silent", [True, False])
async def test_the_records_of_a_caller_that_has_gone_are_delivered_again(
    client, topic, calls, queue, is_silent
):
    await send(client, topic, [b"a", b"b"])
    member = await calls.join(topic, topic, queue=queue, window=1, timeout_ms=3000 * is_silent)
    await member.take(1)
    await member.send(ack_through=1)
    await member.take(1)
    if is_silent:
        assert await reason_of(member.end()) == "UNAVAILABLE"
    member.call.cancel()
    successor = await calls.join(topic, topic, queue=queue)
    assert offsets(await successor.take(1)) == [1]


@pytest.mark.slow
async def test_a_caller_that_neither_reads_nor_writes_loses_its_partition(
    client, topic, node, calls, caplog
):
    await send(client, topic, [bytes(500_000)] * 40)
    stalled = await calls.join(topic, topic, timeout_ms=1000)
    async with client.consumer(topic, group=topic, auto_commit_s=5) as consumer:
        assert (await anext(consumer)).offset == 0
    stalled.call.cancel()
    await until(lambda: node._broker.response_memory.used_bytes == 0)
    assert "ExecuteBatchError" not in caplog.text


async def test_a_queue_member_accepts_releases_and_rejects(client, topic, calls):
    await send(client, topic, [b"good", b"later", b"bad"])
    member = await calls.join(topic, topic, queue={}, window=3)
    await member.take(3)
    await member.send(ack_through=3, failures=[{"id": 2}, {"id": 3, "reject": True}])
    assert (await member.take(1))[4].value == b"later"
    assert member.attempts == [1, 1, 1, 2]
    await member.leave()
    async with client.queue(topic, topic) as queue:
        job = await queue.get()
        assert (job.value, job.attempt) == (b"later", 3)
    async with client.consumer(f"{topic}.{topic}.dead-letters") as dead:
        assert (await anext(dead)).value == b"bad"


@pytest.mark.parametrize(
    "wrong", [{"ack_through": 2}, {"join": {}}, {"ack_through": 1, "failures": [{"id": 1}]}]
)
async def test_an_invalid_request_acknowledges_nothing(client, topic, calls, wrong):
    await send(client, topic, [b"v"])
    member = await calls.join(topic, topic)
    await member.take(1)
    await member.send(**wrong)
    assert await reason_of(member.end()) == "INVALID_ARGUMENT"
    assert offsets(await (await calls.join(topic, topic)).take(1)) == [0]


async def test_an_invalid_join_is_refused(topic, calls):
    assert await reason_of(calls.join("missing", "g")) == "UNKNOWN_TOPIC"
    for call in (
        calls.join(topic, ""),
        calls.join("a*", "g"),
        calls.join(topic, "g", window=10_001),
    ):
        assert await reason_of(call) == "INVALID_ARGUMENT"


@pytest.mark.parametrize("queue", [None, {}])
async def test_a_member_ends_with_its_topic(client, topic, calls, queue):
    member = await calls.join(topic, topic, queue=queue)
    await client.delete_topic(topic, force=True)
    assert await reason_of(member.end()) == "UNKNOWN_TOPIC"


async def test_a_member_without_partitions_ends_with_its_topic(client, calls):
    topic = (await client.create_topic(uuid4().hex, partitions=1)).name
    await send(client, topic, [b"v"])
    async with client.consumer(topic, group=topic, auto_commit_s=None) as owner:
        await anext(owner)
        spare = await calls.join(topic, topic)
        await client.delete_topic(topic, force=True)
        assert await reason_of(spare.end()) == "UNKNOWN_TOPIC"


async def test_the_jobs_that_a_node_reads_ahead_are_counted_and_limited(
    client, topic, node, calls, monkeypatch
):
    # As after a burst of small jobs.
    monkeypatch.setattr(Session, "_recently_settled", lambda _: 1000)
    monkeypatch.setattr("quorumlog.client.groups.session._UNUSED_S", 600.0)
    await send(client, topic, [bytes(500_000)] * 20)
    member = await calls.join(topic, topic, queue={})
    await member.take(1)
    await until(lambda: node._broker.response_memory.used_bytes > 1024 * 1024)
    async with client.queue(topic, topic) as queue:
        assert len(await take(queue, 8)) == 8  # the node has left them
    await member.leave()
