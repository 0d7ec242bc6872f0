"""The deployment of a member of ``JoinGroup``, or of its node, uses no attempts."""

import asyncio
from uuid import uuid4

import pytest

from quorumlog import AsyncClient
from quorumlog._shared.net.channels import open_channel
from quorumlog.client.groups.relayed import RelayedMember
from quorumlog.protocol.finished_ranges import FinishedRanges
from quorumlog.server.gateway.member_stream import MemberStream
from support.group_members import send, take
from support.plain_calls import PlainCalls, reason_of
from support.scrapes import node_in

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.long]


async def next_jobs(client, topic, group, count):
    async with client.queue(topic, group) as queue:
        return [(job.value, job.attempt) for job in await take(queue, count)]


async def test_a_stopped_member_gets_no_jobs_and_gives_back_the_rest(client, topic, calls):
    await send(client, topic, [b"running", b"not begun"])
    member = await calls.join(topic, topic, queue={}, window=4)
    await member.take(2)
    await member.send(stop=True)
    assert await member.until_stopped() == []
    await send(client, topic, [b"new"])
    async with client.queue(topic, topic) as queue:
        new = await queue.get()
        await member.send(ack_through=1)
        await member.leave()
        jobs = [new, await queue.get()]
    assert [(job.value, job.attempt) for job in jobs] == [(b"new", 1), (b"not begun", 1)]


async def test_a_stopped_group_member_gets_no_records_and_still_commits(client, topic, calls):
    await send(client, topic, [b"v"] * 5)
    member = await calls.join(topic, topic, window=2)
    await member.take(2)
    await member.send(stop=True, ack_through=1)
    assert await member.until_stopped() == []
    await member.send(ack_through=2)
    await member.send(ack_through=3)
    assert await reason_of(member.end()) == "INVALID_ARGUMENT"  # there was no third record
    assert (await client.group(topic).describe()).lag == 3


async def test_a_job_that_was_never_sent_uses_no_attempt(client, topic, calls, monkeypatch):
    def send_and_disconnect(self, *args, send=MemberStream.send, **fields):
        send(self, *args, **fields)
        self.close()

    await send(client, topic, [b"sent"])
    member = await calls.join(topic, topic, queue={}, window=2)
    await member.take(1)
    monkeypatch.setattr(MemberStream, "send", send_and_disconnect)
    await send(client, topic, [b"unsent"])
    await member.end()
    assert sorted(await next_jobs(client, topic, topic, 2)) == [(b"sent", 2), (b"unsent", 1)]


@pytest.mark.parametrize("finishes", [True, False])
async def test_a_node_that_stops_waits_only_for_running_jobs(tmp_path, monkeypatch, finishes):
    monkeypatch.setattr("quorumlog.server.gateway.services._DRAIN_S", 3600.0 if finishes else 0.0)
    monkeypatch.setattr("quorumlog._base.runtime.tasks._CLEANUP_S", 60.0)
    async with node_in(tmp_path) as node, open_channel(node.address) as channel:
        async with AsyncClient(node.address) as client:
            await client.create_topic("t")
            await send(client, "t", [b"running", b"next"])
        calls = PlainCalls(channel)
        idle = await calls.join("t", "idle", latest=True)
        busy = await calls.join("t", "q", queue={})
        await busy.take(1)
        closing = asyncio.create_task(node.close())
        assert await reason_of(idle.end()) == "UNAVAILABLE"
        if finishes:
            assert await busy.until_stopped() == []
            assert await reason_of(calls.join("t", "late")) == "UNAVAILABLE"
            event = {"id": str(uuid4()), "type": "done", "data": b"1"}
            await calls("AppendEvents", topic="events", stream="a", events=[event])
            await busy.send(ack_through=1)
        assert await reason_of(busy.end()) == "UNAVAILABLE"
        await closing
    async with node_in(tmp_path) as node, AsyncClient(node.address) as client:
        assert await next_jobs(client, "t", "q", 1) == [(b"next" if finishes else b"running", 1)]


@pytest.mark.parametrize("size_bytes", [1, 300_000])
async def test_clean_leaves_repeat_no_acknowledged_record(client, topic, calls, size_bytes):
    await send(client, topic, [bytes(size_bytes)] * 8)
    for expected, finished in (
        ([*range(8)], {1, 2, 4, 7}),
        ([0], set()),
        ([0, 3], {3}),
        ([0, 5, 6], {6}),
    ):
        member = await calls.join(topic, topic, window=len(expected))
        records = await member.take(len(expected))
        assert [each.offset for each in records.values()] == expected
        await member.send(ack_ids=[id for id in records if records[id].offset in finished])
        await member.leave()
    await send(client, topic, [b"new"])
    handled = []

    async def handle(record):
        handled.append(record.offset)

    async with client.consumer(topic, group=topic, follow=False) as consumer:
        await consumer.work(handle)
    assert handled == [0, 5, 8]


async def test_ranges_that_are_older_than_their_records_skip_nothing(client, topic, calls):
    """As after a restore, when other records have got the same offsets."""
    await send(client, topic, [b"v"] * 3)
    earlier = RelayedMember(client, topic, topic, "earliest")
    await earlier.finish(await earlier.next_rebalance())
    await earlier.store({0: (0, FinishedRanges((1, 2), time_ms=1))})
    await earlier.close()
    member = await calls.join(topic, topic, window=2)
    assert [each.offset for each in (await member.take(2)).values()] == [0, 1]
