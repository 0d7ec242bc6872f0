"""Checkpoints of consumers, and fencing of producers."""

import asyncio

import pytest

from quorumlog import Client
from quorumlog.errors import (
    InvalidArgument,
    NotLeader,
    OffsetOutOfRange,
    OutcomeUnknown,
    StaleFencingToken,
    Unavailable,
    UnknownTopic,
)
from quorumlog.eventstore import NewEvent
from support.hooked_cluster import HookedCluster, client_of
from support.virtual_time import simulated


@simulated
async def test_a_consumer_continues_from_its_checkpoint() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t", 2)
    async with client_of(cluster) as client:
        async with client.producer("t") as producer:
            for number in range(6):
                await producer.send(b"%d" % number, partition=number % 2)
        async with client.consumer("t", checkpoint="billing", auto_commit_s=None) as consumer:
            read = [(await anext(consumer)).value for _ in range(2)]
            committed = await consumer.commit()
            assert sum(committed.values()) == 2
            assert await consumer.commit() == {}
        assert await client.checkpoints("t") == {"billing": {0: 2, 1: 0}}
        async with client.consumer(
            "t", checkpoint="billing", follow=False, auto_commit_s=None
        ) as consumer:
            read += [record.value async for record in consumer]
            await consumer.commit()
            assert sorted(value for value in read if value) == [b"%d" % n for n in range(6)]
            await consumer.seek(0, 1)
            assert await consumer.commit() == {("t", 0): 3}
            assert await consumer.commit(rewind=True) == {("t", 0): 1}
        other = client.consumer(
            "t", checkpoint="mail", start="latest", follow=False, auto_commit_s=None
        )
        async with other:
            assert [record async for record in other] == []
        await client.forget_checkpoint("t", "billing")
        assert await client.checkpoints("t") == {}


@simulated
async def test_a_consumer_can_seek_if_the_records_at_its_checkpoint_were_deleted() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t", 3)
    async with client_of(cluster) as client:
        async with client.producer("t") as producer:
            for number in range(30):
                await producer.send(b"%d" % number, partition=number % 3)
        await client.commit_checkpoint("t", "billing", {0: 1, 1: 2, 2: 3})
        for partition in (0, 1):
            await client.delete_before("t", partition, 5)
        consumer = client.consumer("t", checkpoint="billing", follow=False, auto_commit_s=None)
        offsets: dict[int, list[int]] = {0: [], 1: [], 2: []}
        overtaken = []
        while True:
            try:
                async for record in consumer:
                    offsets[record.partition].append(record.offset)
                break
            except OffsetOutOfRange as error:
                overtaken.append(error.partition or 0)
                await consumer.seek(overtaken[-1], "earliest")
        assert sorted(overtaken) == [0, 1]
        assert offsets == {0: [5, 6, 7, 8, 9], 1: [5, 6, 7, 8, 9], 2: [3, 4, 5, 6, 7, 8, 9]}
        assert await consumer.commit() == {("t", 0): 10, ("t", 1): 10, ("t", 2): 10}

        refused = client.consumer("t", checkpoint="billing", start=99)
        with pytest.raises(OffsetOutOfRange):
            await refused.seek(0, 99)
        with pytest.raises(InvalidArgument):
            await refused.seek(7, "earliest")


@simulated
async def test_a_checkpoint_can_be_read_and_committed_during_a_leader_change() -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client:
        async with client.producer("t") as producer:
            await producer.send(b"a")
        cluster.elect(partition, "node2:7400")
        cluster.fail("SetCheckpoint", NotLeader())
        assert await client.commit_checkpoint("t", "billing", {0: 1}) == {0: 1}
        assert await client.checkpoints("t") == {"billing": {0: 1}}


@simulated
async def test_a_checkpoint_is_read_if_another_partition_is_unavailable() -> None:
    cluster = HookedCluster()
    lost = cluster.add_topic("t", 2)[1]
    async with client_of(cluster) as client:
        async with client.producer("t") as producer:
            await producer.send(b"a", partition=0)
        await client.commit_checkpoint("t", "billing", {0: 1})
        cluster.elect(lost, None)
        async with client.consumer("t", partitions=[0], checkpoint="billing") as consumer:
            assert consumer.position(0) == 1


@pytest.mark.long
@simulated
async def test_a_consumer_that_failed_to_open_raises_the_error_again() -> None:
    cluster = HookedCluster()
    (partition,) = cluster.add_topic("t")
    async with client_of(cluster) as client:
        async with client.producer("t") as producer:
            await producer.send(b"a")
        consumer = client.consumer("t", checkpoint="billing", follow=False, auto_commit_s=None)
        cluster.elect(partition, None)
        for _ in range(2):
            with pytest.raises(Unavailable):
                await anext(consumer)
        cluster.elect(partition, "node2:7400")
        assert [record.value async for record in consumer] == [b"a"]
        await consumer.close()


@simulated
async def test_a_producer_with_a_stale_token_appends_nothing_and_reports_the_newest_token() -> None:
    cluster = HookedCluster(nodes=1)
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client:
        old = client.producer("t", fencing_token=1)
        await old.send(b"by 1")
        assert await client.fence("t", 0, 2) == 2
        with pytest.raises(StaleFencingToken) as caught:
            await old.send(b"late")
        assert (caught.value.token, caught.value.newest) == (1, 2)
        async with client.producer("t", fencing_token=2) as new:
            await new.send(b"by 2")
        async with client.producer("t") as free:
            await free.send(b"by nobody")
        assert partition.values() == [b"by 1", b"by 2", b"by nobody"]
        assert await client.fencing_token("t", 0) == 2
        with pytest.raises(StaleFencingToken):
            await client.fence("t", 0, 1)
        old.abort()


@simulated
async def test_a_stale_token_after_an_attempt_without_response_is_outcome_unknown() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    async with client_of(cluster) as client:
        old = client.producer("t", fencing_token=1)
        await old.send(b"by 1")
        cluster.lose_request = 1.0
        in_doubt = asyncio.ensure_future(old.send(b"late"))
        await asyncio.sleep(0.01)
        cluster.lose_request = 0.0
        await client.fence("t", 0, 2)
        with pytest.raises(OutcomeUnknown) as caught:
            await in_doubt
        assert isinstance(caught.value.__cause__, StaleFencingToken)
        with pytest.raises(StaleFencingToken):
            await old.send(b"later")
        old.abort()


@simulated
async def test_invalid_tokens_and_checkpoints_are_refused_before_anything_is_sent() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    async with client_of(cluster) as client:
        for token in (0, -1, 1 << 63, True):
            with pytest.raises(InvalidArgument):
                await client.fence("t", 0, token)
            with pytest.raises(InvalidArgument):
                client.producer("t", fencing_token=token)
        with pytest.raises(InvalidArgument):
            await client.commit_checkpoint("t", "a", {0: -1})
        with pytest.raises(InvalidArgument, match="has no checkpoint"):
            await client.consumer("t").commit()
        with pytest.raises(UnknownTopic):
            await client.checkpoints("nothing")
        assert not [call for call in cluster.calls if "Checkpoint" in call[1]]


@simulated
async def test_invalid_tokens_of_commits_and_event_stores_are_refused() -> None:
    cluster = HookedCluster(nodes=1)
    cluster.add_topic("t")
    async with client_of(cluster) as client:
        for token in (0, 1 << 63):
            with pytest.raises(InvalidArgument, match="fencing token must be"):
                await client.commit_checkpoint("t", "a", {0: 0}, fencing_token=token)
            with pytest.raises(InvalidArgument, match="fencing token must be"):
                await client.truncate_key("t", b"k", 1, fencing_token=token)
            with pytest.raises(InvalidArgument, match="fencing token must be"):
                client.consumer("t", checkpoint="a", fencing_token=token)
            with pytest.raises(InvalidArgument, match="fencing token must be"):
                client.event_store("t", fencing_token=token)
        with pytest.raises(InvalidArgument, match="has no checkpoint"):
            client.consumer("t", fencing_token=1)


def test_the_synchronous_client_passes_fencing_tokens() -> None:
    cluster = HookedCluster()
    cluster.delay_s = 0.0
    with Client(*cluster.addresses, connector=cluster) as client:
        client.event_store("t", fencing_token=2).append("a", NewEvent(1, "noted"))
        with pytest.raises(StaleFencingToken):
            client.commit_checkpoint("t", "a", {0: 1}, fencing_token=1)
        for consumer in (
            client.consumer("t", checkpoint="a", fencing_token=1, auto_commit_s=None),
            client.consumer(["t"], checkpoint="a", fencing_token=1, auto_commit_s=None),
        ):
            with consumer, pytest.raises(StaleFencingToken):
                consumer.commit()
