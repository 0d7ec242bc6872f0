"""Clients of a topic that is deleted and created again, or that gets more partitions."""

import asyncio

import pytest

from examples.local_cluster import LocalCluster
from quorumlog import AsyncClient
from quorumlog.client.producing.partitioner import partition_of_key
from quorumlog.errors import TopicRecreated

LIMIT_S = 60.0


async def test_clients_distinguish_a_topic_that_was_deleted_and_created_again(
    cluster: LocalCluster,
) -> None:
    async with (
        asyncio.timeout(LIMIT_S),
        AsyncClient(*cluster.servers) as client,
        AsyncClient(*cluster.servers) as admin,
    ):
        old = await admin.create_topic("recreated", replicas=3)
        producer = client.producer("recreated")
        for number in range(6):
            await producer.send(b"old %d" % number)
        consumer = client.consumer("recreated", checkpoint="c", auto_commit_s=None)
        assert [(await anext(consumer)).offset for _ in range(6)] == list(range(6))

        await admin.delete_topic("recreated")
        new = await admin.create_topic("recreated", replicas=3)
        assert old.id != new.id
        assert [(await producer.send(b"new %d" % n)).offset for n in range(9)] == list(range(9))
        with pytest.raises(TopicRecreated):
            await anext(consumer)
        with pytest.raises(TopicRecreated):
            await consumer.commit()
        assert await client.checkpoints("recreated") == {}
        async with client.consumer(
            "recreated", checkpoint="c", follow=False, auto_commit_s=None
        ) as successor:
            values = [record.value async for record in successor]
        assert values == [b"new %d" % number for number in range(9)]


async def test_running_clients_notice_added_partitions(cluster: LocalCluster) -> None:
    keys = [b"key-%d" % number for number in range(20)]
    async with (
        asyncio.timeout(LIMIT_S),
        AsyncClient(*cluster.servers) as client,
        AsyncClient(*cluster.servers) as admin,
    ):
        await admin.create_topic("grown", replicas=3)
        async with (
            client.producer("grown") as producer,
            client.consumer("grown", start="latest") as consumer,
        ):
            await producer.send(b"before", key=keys[0])
            await admin.alter_topic("grown", partitions=4)
            # The producer learns the number from the first response of a node that has it.
            while (await producer.send(b"meanwhile", key=keys[0])).partition != (
                partition_of_key(keys[0], 4)
            ):
                await asyncio.sleep(0.05)
            for key in keys:
                sent = await producer.send(b"after", key=key)
                assert sent.partition == partition_of_key(key, 4)
            read: set[bytes | None] = set()
            while len(read) < len(keys):
                record = await anext(consumer)
                if record.value == b"after":
                    read.add(record.key)
            assert consumer.partitions == (0, 1, 2, 3)
