"""Requests that name topics by their ids, and pages of topics."""

import asyncio
import uuid
from dataclasses import replace

import pytest

from quorumlog import AsyncClient
from quorumlog.errors import TopicRecreated
from quorumlog.protocol.topic_id import parse_topic_id
from quorumlog.server.kafka.topic_ids import topic_uuid
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.testing import Cluster
from support.brokers import Brokers
from support.kafka_sessions import partitions_in
from support.kafka_wire import batch_of, connected, fetch_request, records_in, schema, session_of
from support.virtual_time import simulated


@simulated
async def test_a_fetch_by_id_notices_that_its_topic_was_created_again():
    async with Brokers("a") as brokers, session_of(brokers) as wire:
        await brokers.create("t")
        old_id = await wire.topic_id("t")
        await wire.produce("t", batch_of(b"old"))
        first = await wire.call(fetch_request(old_id, 0, version=13, session_epoch=0))
        assert first.responses[0].topic_id == old_id
        assert records_in(*partitions_in(first)) == [(0, b"old")]

        def following(epoch, *arguments, **options):
            request = fetch_request(*arguments, **{"version": 13} | options)
            return replace(request, session_id=first.session_id, session_epoch=epoch)

        waiting = asyncio.create_task(wire.call(following(1, old_id, 1, wait_s=10)))
        await asyncio.sleep(1)
        await brokers.delete("t")
        await brokers.create("t")
        assert [it.error_code for it in partitions_in(await waiting)] == [Code.UNKNOWN_TOPIC_ID]

        await wire.produce("t", batch_of(b"new", b"newer"))
        stale = await wire.call(following(2, old_id, 1))
        assert [it.error_code for it in partitions_in(stale)] == [Code.UNKNOWN_TOPIC_ID]

        new_id = await wire.topic_id("t")
        forgotten = schema("fetch", 13).ForgottenTopic(topic_id=old_id, partitions=(0,))
        request = replace(following(3, new_id, 0), forgotten_topics_data=(forgotten,))
        [topic] = (await wire.call(request)).responses
        assert topic.topic_id == new_id
        assert records_in(*topic.partitions) == [(0, b"new"), (1, b"newer")]

        by_name = await wire.call(following(4, "t", 2, version=12))
        assert by_name.error_code == Code.FETCH_SESSION_TOPIC_ID_ERROR


@simulated
async def test_only_the_id_of_a_topic_finds_it():
    async with Brokers("a") as brokers, session_of(brokers) as wire:
        await brokers.create("t", 2)
        await brokers.create("table", table=True, cleanup="compact")
        own = await wire.topic_id("t")
        others = {
            "random": uuid.UUID(int=12345),
            "zero": None,
            "partition 1": uuid.UUID(int=own.int + 1),
            "another cluster": uuid.UUID(int=own.int ^ 1 << 40),
            "another prefix": uuid.UUID(int=own.int ^ 1 << 100),
            "table": uuid.UUID(bytes=topic_uuid(brokers.metadata.topic_id("table"))),
        }
        for what, other in others.items():
            [partition] = await wire.fetch(other, 0, version=13)
            assert partition.error_code == Code.UNKNOWN_TOPIC_ID, what


@pytest.mark.long
@pytest.mark.cluster
def test_a_deletion_by_id_spares_a_later_topic_with_the_same_name():
    async def delete(cluster):
        async with (
            AsyncClient(*cluster.servers) as client,
            connected(cluster.kafka_servers) as wire,
        ):
            old = await client.create_topic("t")
            old_id = await wire.topic_id("t")
            [result] = await wire.delete_topics((None, old_id))
            assert (result.error_code, result.name, result.topic_id) == (Code.NONE, "t", old_id)

            await client.create_topic("t")
            [result] = await wire.delete_topics((None, old_id))
            assert (result.error_code, result.name) == (Code.UNKNOWN_TOPIC_ID, None)
            # As if the name had been taken again after the port has looked the id up.
            with pytest.raises(TopicRecreated):
                await client._delete_topic("t", force=False, only=parse_topic_id(old.id))
            results = await wire.delete_topics(("t", await wire.topic_id("t")), (None, None))
            assert [each.error_code for each in results] == [Code.INVALID_REQUEST] * 2
            assert [each.name for each in (await wire.metadata()).topics] == ["t"]

    with Cluster(1, kafka="auto") as cluster:
        asyncio.run(delete(cluster))


@simulated
async def test_the_pages_of_topics_have_each_partition_once():
    async with Brokers("a") as brokers, session_of(brokers) as wire:
        counts = {"a": 3, "b": 1, "c": 2}
        for name, count in counts.items():
            await brokers.create(name, count)
        await brokers.create("table", table=True, cleanup="compact")
        expected = [(name, index) for name, count in counts.items() for index in range(count)]
        for names in ((), ("c", "missing", "a", "b", "a")):
            for limit in range(1, 8):
                partitions, cursor = [], None
                while True:
                    page = await wire.page_of_topics(*names, limit=limit, cursor=cursor)
                    found = [(t.name, p.partition_index) for t in page.topics for p in t.partitions]
                    assert len(found) == min(limit, len(expected) - len(partitions))
                    partitions += found
                    if page.next_cursor is None:
                        break
                    cursor = (page.next_cursor.topic_name, page.next_cursor.partition_index)
                assert partitions == expected
        page = await wire.page_of_topics("missing", "table")
        assert [each.error_code for each in page.topics] == [Code.UNKNOWN_TOPIC_OR_PARTITION] * 2
