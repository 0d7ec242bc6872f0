"""Queues and groups without work are not polled, and still act at once. All in virtual time."""

import asyncio
from collections import Counter

import pytest

from quorumlog import deliver_after
from quorumlog.server.groups.assignor import Assignor
from quorumlog.server.groups.queue_server import QueueServer
from quorumlog.types import RecordData
from support.coordinators import in_cluster, on_nodes
from support.group_members import Reader, fail_leader, fill, send

TTL_S = 400
"""No lease is renewed during a test, so no change of a table hides a missing wake-up."""
AT_ONCE_S = 0.2


def now_s():
    return asyncio.get_running_loop().time()


@pytest.mark.parametrize("size", [1, 3])
# A table with leases stores its clock once in 10 s, unless it writes renewals.
@pytest.mark.parametrize(("ttl_s", "steps"), [(TTL_S, 1), (10, 0)])
def test_the_duties_of_idle_queues_and_groups_do_not_run(size, ttl_s, steps, monkeypatch):
    calls = Counter()

    def count(cls, name):
        method = getattr(cls, name)

        def counted(self):
            calls[cls.__name__, name] += 1
            return method(self)

        monkeypatch.setattr(cls, name, counted)

    count(QueueServer, "_step")
    count(QueueServer, "_close_all")  # the turn of a follower
    count(Assignor, "_step")

    async def test(cluster, client):
        await fill(client, "in", 1)
        async with client.queue("in", "q", ttl_s=ttl_s) as queue, Reader(client, ttl_s=ttl_s):
            waiting = asyncio.create_task(queue.get())
            await asyncio.sleep(20)
            calls.clear()
            await asyncio.sleep(10)
            assert calls == Counter({("QueueServer", "_step"): steps, ("Assignor", "_step"): steps})
            await send(client, "in", [b"a"])
            await asyncio.wait_for(waiting, AT_ONCE_S)

    in_cluster(test, size)


def test_an_idle_queue_delivers_delayed_and_released_jobs_when_they_are_due():
    @on_nodes(1)
    async def test(cluster, client):
        await fill(client, "in", 1)
        async with client.queue("in", "g", ttl_s=TTL_S) as queue:
            await send(client, "in", [RecordData(b"later", None, deliver_after(6.3))])
            sent_s = now_s()
            job = await queue.get(10)
            assert now_s() - sent_s == pytest.approx(6.3, abs=AT_ONCE_S)
            await job.release(2.6)
            released_s = now_s()
            await queue.get(10)
            assert now_s() - released_s == pytest.approx(2.6, abs=AT_ONCE_S)

    test()


def test_idle_queues_and_groups_get_a_new_partition_at_once():
    @on_nodes(1)
    async def test(cluster, client):
        await fill(client, "in", 1)
        queue, reader = client.queue("in", "q", ttl_s=TTL_S), Reader(client, ttl_s=TTL_S)
        async with queue, reader:
            waiting = asyncio.create_task(queue.get())
            await asyncio.sleep(21)
            await client.alter_topic("in", partitions=2)
            await send(client, "in", [b"a"], partition=1)
            assert (await asyncio.wait_for(waiting, AT_ONCE_S)).partition == 1
            await asyncio.sleep(AT_ONCE_S)
            assert reader.count == 2

    test()


def test_a_new_leader_of_an_idle_queue_delivers_the_delayed_job():
    @on_nodes(3)
    async def test(cluster, client):
        await fill(client, "in", 1)
        async with client.queue("in", "g", ttl_s=TTL_S) as queue:
            await send(client, "in", [RecordData(b"later", None, deliver_after(9.3))])
            sent_s = now_s()
            waiting = asyncio.create_task(queue.get(20))
            await asyncio.sleep(1)
            await fail_leader(cluster, "quorumlog-queue.g")
            await waiting
            assert now_s() - sent_s == pytest.approx(9.3, abs=AT_ONCE_S)

    test()


def test_a_waiting_request_leaves_a_former_leader_at_once():
    @on_nodes(3)
    async def test(cluster, client):
        await fill(client, "in", 1)
        async with client.queue("in", "g", ttl_s=TTL_S) as queue:
            waiting = asyncio.create_task(queue.get())
            await asyncio.sleep(6)
            await client.transfer_leadership("quorumlog-queue.g", 0)
            await send(client, "in", [b"a"])
            await asyncio.wait_for(waiting, 1)

    test()
