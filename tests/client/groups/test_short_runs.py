"""Programs that take a few records and end get to all partitions over their runs."""

import asyncio
from collections import Counter

import pytest

from quorumlog.client.consuming.reader import PartitionReader
from quorumlog.client.consuming.rotation import HEAD_START_S
from quorumlog.server.broker.tables import NodeTables
from support.coordinators import on_nodes
from support.group_members import fill, send


@pytest.fixture
def late_s(monkeypatch):
    """How much later than the others each partition answers, as if its leader were far away."""
    delays_s, read, fetch = {1: 0.02, 2: 0.05}, PartitionReader._read, NodeTables.fetch

    async def read_late(self):
        await asyncio.sleep(delays_s.get(self.partition, 0))
        await read(self)

    async def fetch_late(self, source, *arguments):
        await asyncio.sleep(delays_s.get(source.partition, 0))
        return await fetch(self, source, *arguments)

    monkeypatch.setattr(PartitionReader, "_read", read_late)
    monkeypatch.setattr(NodeTables, "fetch", fetch_late)
    return delays_s


def test_the_runs_of_a_group_begin_with_the_partition_that_has_waited_longest(late_s):
    @on_nodes(1)
    async def test(cluster, client):
        await fill(client, "in", 3, 9)
        await fill(client, "other", 1, 9)
        served = []
        for _ in range(8):
            async with client.consumer(["in", "other"], group="g", auto_commit_s=5) as consumer:
                record = await anext(consumer)
                served.append((record.topic, record.partition))
                await consumer.commit()
        assert len(set(served)) == 4
        assert served[:4] == served[4:]

    test()


def test_the_runs_of_a_queue_begin_with_the_partition_that_has_waited_longest(late_s):
    @on_nodes(1)
    async def test(cluster, client):
        await fill(client, "in", 3, 9)
        served = []
        for _ in range(6):
            async with client.queue("in", "g") as queue:
                job = await queue.get()
                await job.accept()
                served.append(job.partition)
            await asyncio.sleep(0.2)  # without workers, the leader forgets whose turn it is
        assert Counter(served) == {0: 2, 1: 2, 2: 2}

    test()


@pytest.mark.parametrize("kind", ["checkpoint", "offsets", "topics"])
def test_the_runs_of_a_consumer_that_continues_get_to_all_partitions(late_s, kind):
    @on_nodes(1)
    async def test(cluster, client):
        topics = ["in", "other"] if kind == "topics" else ["in"]
        for topic in topics:
            await fill(client, topic, 3, 100)
        served, offsets = set(), {}
        for _ in range(100):
            if kind == "topics":
                consumer = client.consumer(topics, checkpoint="c", auto_commit_s=None)
            elif kind == "offsets":
                consumer = client.consumer("in", start=dict(offsets))
            else:
                consumer = client.consumer("in", checkpoint="c", auto_commit_s=None)
            async with consumer:
                record = await anext(consumer)
                offsets[record.partition] = record.offset + 1
                if kind != "offsets":
                    await consumer.commit()
            served.add((record.topic, record.partition))
            if len(served) == 3 * len(topics):
                return
        pytest.fail(f"only {served} were read")

    test()


def test_a_partition_that_does_not_answer_delays_the_others_only_briefly(late_s):
    @on_nodes(1)
    async def test(cluster, client):
        await fill(client, "in", 2, 9)
        async with client.consumer("in", group="g", auto_commit_s=5) as consumer:
            assert (await anext(consumer)).partition == 0
            await consumer.commit()
        late_s[1] = 60
        async with client.consumer("in", group="g", auto_commit_s=5) as consumer:
            assert (await consumer.next_batch(2 * HEAD_START_S)).partition == 0

    test()


@on_nodes(1)
async def test_a_seek_in_the_chosen_partition_holds_up_no_other(cluster, client):
    await fill(client, "in", 2)
    await send(client, "in", [b"old"], 1)
    async with client.consumer("in", start={}) as consumer:
        await asyncio.sleep(0.1)
        await consumer.seek(1, "latest")
        await send(client, "in", [b"new"], 0)
        assert [each.value for each in await consumer.next_batch(1)] == [b"new"]
