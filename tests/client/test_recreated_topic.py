"""A topic is deleted and created again while clients run. They never confuse the two."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from quorumlog.client.client import AsyncClient
from quorumlog.client.consuming.standalone_topic import LAYOUT_CHECK_S
from quorumlog.errors import (
    InvalidArgument,
    NotLeader,
    OutcomeUnknown,
    PartitionOutOfRange,
    QuorumlogError,
    TopicRecreated,
    Unavailable,
    UnknownTopic,
)
from quorumlog.protocol.topic_id import text_of
from support.hooked_cluster import HookedCluster, client_of
from support.virtual_time import run, simulated


async def fill(cluster: HookedCluster, word: str, count: int, partition: int = 0) -> None:
    """Append with a separate client."""
    async with client_of(cluster) as other, other.producer("t") as producer:
        await producer.send_many(
            [f"{word} {number}".encode() for number in range(count)], partition=partition
        )


# ------------------------------------------------------------------------------------ consumers


@simulated
async def test_a_consumer_raises_topic_recreated_and_returns_no_records_of_the_new_topic() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    await fill(cluster, "old", 6)
    async with client_of(cluster) as client, client.consumer("t") as consumer:
        for _ in range(6):
            await anext(consumer)
        cluster.recreate("t")
        await fill(cluster, "new", 9)
        with pytest.raises(TopicRecreated, match="create a new consumer"):
            async with asyncio.timeout(2 * LAYOUT_CHECK_S + 1):
                await anext(consumer)
        with pytest.raises(TopicRecreated):
            await anext(consumer)
        with pytest.raises(TopicRecreated):
            await consumer.seek(0, "earliest")
    async with client_of(cluster) as client, client.consumer("t", follow=False) as consumer:
        assert [record.value async for record in consumer][:1] == [b"new 0"]


def test_a_consumer_distinguishes_a_deleted_from_a_recreated_topic() -> None:
    async def scenario(exists_again: bool) -> None:
        cluster = HookedCluster()
        cluster.add_topic("t")
        await fill(cluster, "old", 1)
        async with client_of(cluster) as client, client.consumer("t") as consumer:
            await anext(consumer)
            waiting = asyncio.ensure_future(anext(consumer))
            await asyncio.sleep(1)
            if exists_again:
                cluster.recreate("t")
            else:
                cluster.delete_topic("t")
            cluster.fall_behind(cluster.addresses[0])
            cluster.break_streams()
            with pytest.raises(TopicRecreated if exists_again else UnknownTopic):
                await waiting

    run(scenario(exists_again=True))
    run(scenario(exists_again=False))


@simulated
async def test_a_consumer_that_saw_the_deletion_reports_a_new_topic_that_its_client_uses() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    await fill(cluster, "old", 1)
    async with client_of(cluster) as client, client.consumer("t") as consumer:
        await anext(consumer)
        cluster.delete_topic("t")
        cluster.break_streams()
        await asyncio.sleep(3 * LAYOUT_CHECK_S)
        cluster.add_topic("t")
        await client.producer("t").send(b"new")
        with pytest.raises(TopicRecreated):
            await anext(consumer)


@simulated
async def test_positions_of_a_deleted_topic_are_not_committed_in_the_new_one() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t", 2)
    await fill(cluster, "old", 3)
    async with client_of(cluster) as client:
        async with client.consumer("t", checkpoint="billing", auto_commit_s=None) as consumer:
            for _ in range(3):
                await anext(consumer)
            cluster.recreate("t", 2)
            await fill(cluster, "new", 5)
            with pytest.raises(TopicRecreated):
                await consumer.commit()
            with pytest.raises(TopicRecreated):
                await client.commit_checkpoint("t", "billing", {0: consumer.position(0)})
        assert await client.checkpoints("t") == {}
        async with client.consumer(
            "t", checkpoint="billing", follow=False, auto_commit_s=None
        ) as consumer:
            assert (await anext(consumer)).value == b"new 0"
            assert await consumer.commit() == {("t", 0): 1, ("t", 1): 0}


@simulated
async def test_a_consumer_that_opens_during_a_recreation_commits_in_the_new_topic() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    await fill(cluster, "old", 3)
    async with client_of(cluster) as client:
        await client.commit_checkpoint("t", "billing", {0: 3})
        cluster.fail("GetNotes", Unavailable("not now"))
        consumer = client.consumer("t", checkpoint="billing", auto_commit_s=None)
        opening = asyncio.ensure_future(consumer.open())
        while ("node1:7400", "ListOffsets") not in cluster.calls:
            await asyncio.sleep(0.0001)
        cluster.recreate("t")
        await fill(cluster, "new", 3)
        await opening
        for _ in range(3):
            await anext(consumer)
        assert await consumer.commit() == {("t", 0): 3}
        assert await client.checkpoints("t") == {"billing": {0: 3}}


@simulated
async def test_a_consumer_with_offsets_of_a_deleted_topic_does_not_open() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    await fill(cluster, "old", 5)
    async with client_of(cluster) as client:
        async with client.consumer("t") as consumer:
            await anext(consumer)
            kept, saved_id = consumer.position(0), consumer.topic_id
        assert saved_id == (await client.describe_topic("t")).id
        cluster.recreate("t")
        await fill(cluster, "new", 5)
        for _ in range(3):
            with pytest.raises(TopicRecreated):
                await client.consumer("t", start={0: kept}).open()
        async with client.consumer("t", start="earliest") as consumer:
            assert (await anext(consumer)).value == b"new 0"
        # The client has read the new topic, so the program must pass the id of the topic.
        async with client.consumer("t", start=kept, follow=False) as consumer:
            assert (await anext(consumer)).value == b"new 1"
        with pytest.raises(TopicRecreated):
            await client.consumer("t", start=kept, topic_id=saved_id).open()


# ------------------------------------------------------------------------------------ single calls


Call = Callable[[AsyncClient, str | None], Awaitable[object]]

CALLS_WITH_OFFSETS: dict[str, Call] = {
    "fetch": lambda client, id: client.fetch("t", 0, 3, topic_id=id),
    "offset": lambda client, id: client.offset("t", 0, 3, topic_id=id),
    "append_at": lambda client, id: client.append_at("t", 0, 3, [b"x"], topic_id=id),
    "delete_before": lambda client, id: client.delete_before("t", 0, 3, topic_id=id),
    "commit_checkpoint": lambda client, id: client.commit_checkpoint("t", "c", {0: 3}, topic_id=id),
}


@pytest.mark.parametrize("name", CALLS_WITH_OFFSETS)
@simulated
async def test_a_call_with_an_offset_of_a_deleted_topic_does_not_change_the_new_one(
    name: str,
) -> None:
    call = CALLS_WITH_OFFSETS[name]
    cluster = HookedCluster()
    cluster.add_topic("t")
    await fill(cluster, "old", 3)
    async with client_of(cluster) as client:
        old_id = (await client.describe_topic("t")).id
        assert await client.offset("t", 0, "latest") == 3
        created = cluster.recreate("t")[0]
        await fill(cluster, "new", 3)
        for _ in range(2):
            with pytest.raises(TopicRecreated) as refusal:
                await call(client, None)
        new_id = (await client.describe_topic("t")).id
        assert (refusal.value.topic_id, refusal.value.current_id) == (old_id, new_id)
        assert created.values() == [b"new 0", b"new 1", b"new 2"]
        assert (
            created.replica.log.start_offset,
            dict(created.machine.client_state.checkpoints),
        ) == (0, {})
        await call(client, new_id)
        with pytest.raises(TopicRecreated):
            await call(client, old_id)


@simulated
async def test_an_offset_that_a_producer_returned_belongs_to_its_topic() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    async with client_of(cluster) as client, client.producer("t") as producer:
        await client.offsets("t")
        await producer.send(b"old")
        cluster.recreate("t")
        await producer.send(b"new 0")
        written = await producer.send(b"new 1")
        assert written.offset == 1
        assert (await client.fetch("t", 0, written.offset))[0].values() == [b"new 1"]


@simulated
async def test_calls_without_an_offset_use_the_new_topic() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    await fill(cluster, "old", 3)
    async with client_of(cluster) as client:
        assert (await client.append_at("t", 0, 3, [b"old 3"])).offset == 3
        cluster.recreate("t", 2)
        assert (await client.append_at("t", 0, 0, [b"new 0"])).offset == 0
        assert [batch.values() for batch in await client.fetch("t", 0)] == [[b"new 0"]]
        assert {n: (r.start, r.end) for n, r in (await client.offsets("t")).items()} == {
            0: (0, 1),
            1: (0, 0),
        }
        assert await client.fence("t", 0, 1) == 1
        # The records that were just read are from the new topic.
        assert (await client.append_at("t", 0, 1, [b"new 1"])).offset == 1


@simulated
async def test_a_repeated_deletion_or_alteration_does_not_affect_a_recreated_topic() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    async with client_of(cluster) as client:
        cluster.fail("DeleteTopic", OutcomeUnknown("no answer"), is_done=True)
        deleting = asyncio.ensure_future(client.delete_topic("t"))
        while "t" in cluster.topics:
            await asyncio.sleep(0.0001)
        cluster.add_topic("t")
        await deleting
        assert "t" in cluster.topics
        cluster.fail("AlterTopic", OutcomeUnknown("no answer"), is_done=True)
        altering = asyncio.ensure_future(client.alter_topic("t", partitions=3))
        while len(cluster.topics["t"]) < 3:
            await asyncio.sleep(0.0001)
        cluster.recreate("t")
        with pytest.raises(TopicRecreated):
            await altering
        assert len(cluster.topics["t"]) == 1
        await client.delete_topic("t")
        assert cluster.topics == {}


@simulated
async def test_an_invalid_topic_id_is_refused() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    async with client_of(cluster) as client:
        for wrong in ("", "t", "5f3a9c1e", "5f3a9c1e-0", "5f3a9c1e-99999999999"):
            with pytest.raises(InvalidArgument, match="is not a topic id"):
                await client.offset("t", 0, "latest", topic_id=wrong)


# ------------------------------------------------------------------------------------ producers


@simulated
async def test_a_producer_continues_in_the_new_topic_with_a_new_sequence() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    async with client_of(cluster) as client, client.producer("t", batch_bytes=1) as producer:
        for number in range(3):
            await producer.send(b"old %d" % number)
        created = cluster.recreate("t")[0]
        pending = [await producer.submit(b"new %d" % number) for number in range(8)]
        assert [(await each).offset for each in pending] == list(range(8))
        assert created.values() == [b"new %d" % number for number in range(8)]


@simulated
async def test_a_record_that_a_deleted_topic_may_have_stored_is_not_sent_again() -> None:
    cluster = HookedCluster()
    old = cluster.add_topic("t")[0]
    async with client_of(cluster) as client, client.producer("t", batch_bytes=1) as producer:
        await producer.send(b"first")
        cluster.produce_script.append(OutcomeUnknown("the leadership was lost"))
        doubtful = await producer.submit(b"doubtful")
        while len(old.batches) < 2:
            await asyncio.sleep(0.0001)
        created = cluster.recreate("t")[0]
        later = await producer.submit(b"later")
        with pytest.raises(OutcomeUnknown, match="created again") as failure:
            await doubtful
        assert isinstance(failure.value.__cause__, TopicRecreated)
        assert (await later).offset == 0
        assert created.values() == [b"later"]
        with pytest.raises(OutcomeUnknown):
            await producer.flush()


@simulated
async def test_records_for_a_partition_that_the_new_topic_does_not_have_fail() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t", 3)
    async with client_of(cluster) as client, client.producer("t") as producer:
        await producer.send(b"old", partition=2)
        cluster.recreate("t", 1)
        with pytest.raises(PartitionOutOfRange):
            await producer.send(b"new", partition=2)
        assert (await producer.send(b"new", key=b"any")).partition == 0


@pytest.mark.parametrize("named", ["token", "id"])
@simulated
async def test_a_producer_with_a_fencing_token_does_not_write_to_the_new_topic(named: str) -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    async with client_of(cluster) as client:
        producer = client.producer(
            "t",
            fencing_token=7 if named == "token" else None,
            topic_id=(await client.describe_topic("t")).id if named == "id" else None,
        )
        await producer.send(b"old")
        created = cluster.recreate("t")[0]
        for _ in range(3):
            with pytest.raises(TopicRecreated):
                await producer.send(b"new")
        await producer.close()
        assert created.values() == []
        async with client.producer("t", fencing_token=8) as successor:
            assert (await successor.send(b"new")).offset == 0


@simulated
async def test_an_unused_fencing_token_is_valid_in_the_new_topic() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    async with client_of(cluster) as client:
        await client.offsets("t")
        cluster.recreate("t")
        async with client.producer("t", fencing_token=3) as producer:
            assert (await producer.send(b"new")).offset == 0


@pytest.mark.parametrize("answer", [NotLeader, TopicRecreated])
@simulated
async def test_outdated_metadata_does_not_return_a_client_to_the_deleted_topic(
    answer: type[QuorumlogError],
) -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    old = cluster.metadata.snapshot()
    old_id = text_of(cluster.metadata.topic_id("t"))
    async with client_of(cluster) as client, client.producer("t") as producer:
        await producer.send(b"old")
        cluster.recreate("t")
        await producer.send(b"new")
        cluster.produced.clear()
        cluster.produce_script.append(
            NotLeader() if answer is NotLeader else TopicRecreated("t", "5f3a9c1e-1", old_id)
        )
        sent = await producer.submit(b"new too")
        while cluster.produce_script:
            await asyncio.sleep(0.0001)
        for address in cluster.addresses:
            cluster.fall_behind(address, old)
        await asyncio.sleep(3)
        assert not sent.done()
        for address in cluster.addresses:
            cluster.catch_up(address)
        assert (await sent).offset == 1
        named = {request.topic_id for _, request in cluster.produced}
        assert named == {cluster.metadata.topic_id("t")}


@simulated
async def test_a_topic_in_a_new_cluster_has_another_id() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    await fill(cluster, "old", 2)
    async with client_of(cluster) as client, client.consumer("t") as consumer:
        await anext(consumer)
        await anext(consumer)
        cluster.form("another")
        cluster.add_topic("t")
        cluster.break_streams()
        with pytest.raises((TopicRecreated, Unavailable)) as raised:
            await anext(consumer)
        assert isinstance(raised.value, TopicRecreated)
