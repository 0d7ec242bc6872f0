"""Groups and queues whose positions name records that the topic does not have."""

import asyncio

import pytest
from structlog.testing import capture_logs

from quorumlog.errors import OffsetOutOfRange
from support.coordinators import on_nodes
from support.group_members import drain, fail_leader, fill, positions, records_of, send


async def store_position(cluster, client, table: str, offset: int) -> None:
    """What remains if the topic loses the records before this position."""
    number = cluster.metadata.partition("in", 0).group
    await client.table(table).put(f"position/in/{number}/0", b"%d" % offset)


async def read_all(client) -> None:
    await fill(client, "in", 1, 3)
    async with client.consumer("in", group="g", auto_commit_s=5) as consumer:
        assert len(await consumer.getmany(5)) == 3
        await consumer.commit()


def events(logs, name: str) -> list[dict]:
    return [each for each in logs if each["event"] == name]


@on_nodes(1)
async def test_a_queue_beyond_the_end_delivers_the_records_that_came_since(cluster, client):
    await fill(client, "in", 1, 3)
    async with client.queue("in", "g") as queue:
        assert len(await drain(queue)) == 3
    await store_position(cluster, client, "quorumlog-queue.g", 10)
    await asyncio.sleep(1)
    await send(client, "in", [b"x", b"y"])
    with capture_logs() as logs:
        async with client.queue("in", "g") as queue:
            assert await drain(queue) == [(3, 1), (4, 1)]
    (event,) = events(logs, "group_rewound")
    assert (event["position"], event["end"], event["new_position"]) == (10, 5, 3)


@on_nodes(1)
async def test_a_group_beyond_the_end_raises_until_a_new_leader_moves_it_back(cluster, client):
    await read_all(client)
    await store_position(cluster, client, "quorumlog-group.g", 10)
    with pytest.raises(OffsetOutOfRange, match="offset 10"):
        async with client.consumer("in", group="g", auto_commit_s=5) as consumer:
            await consumer.getmany(5)
    await send(client, "in", [b"x"])
    await fail_leader(cluster, "quorumlog-group.g")
    await asyncio.sleep(10)
    await send(client, "in", [b"y"] * 20)
    assert await positions(client) == [3]


@on_nodes(1)
async def test_a_leader_keeps_the_first_position_that_it_has_stored_itself(cluster, client):
    """Kafka's clients may commit any offset, and expect to read it back."""
    await fill(client, "in", 1, 3)
    await store_position(cluster, client, "quorumlog-group.g", 10)
    await asyncio.sleep(60)
    assert await positions(client) == [10]


@pytest.mark.long
@on_nodes(1)
async def test_a_position_that_the_topic_has_passed_again_is_reported(cluster, client):
    await read_all(client)
    with capture_logs() as logs:
        await asyncio.sleep(10)
        await send(client, "in", [b"x"] * 20)
        await fail_leader(cluster, "quorumlog-group.g")
        await asyncio.sleep(10)
        assert not events(logs, "group_position_suspect")
        await store_position(cluster, client, "quorumlog-group.g", 30)
        await asyncio.sleep(10)
        await send(client, "in", [b"y"] * 20)
        await fail_leader(cluster, "quorumlog-group.g")
        await asyncio.sleep(10)
    (event,) = events(logs, "group_position_suspect")
    assert (event["position"], event["first_unread"]) == (30, 23)
    assert await positions(client) == [30]


@on_nodes(1)
async def test_a_position_among_compacted_records_is_not_reported(cluster, client):
    """The gap that replaces them has the time of the last one."""
    lags = {"min_compaction_lag_ms": 0, "max_compaction_lag_ms": 20_000}
    await client.create_topic("in", partitions=1, config={"cleanup": "compact", **lags})
    async with client.producer("in") as producer:
        for number in range(10):
            await producer.send(b"v", key=b"k")
            await producer.flush()
            if number == 0:
                async with client.consumer("in", group="g", auto_commit_s=5) as consumer:
                    await consumer.getmany(5)
                    await consumer.commit()
                await asyncio.sleep(6)
    await asyncio.sleep(30)
    assert [each.offset for each in await records_of(client, "in")] == [9]
    with capture_logs() as logs:
        await fail_leader(cluster, "quorumlog-group.g")
        await asyncio.sleep(35)
    assert not events(logs, "group_position_suspect")
