"""``append_once``, with real nodes in virtual time."""

import asyncio
import random

import pytest

from quorumlog import (
    InvalidArgument,
    OutcomeUnknown,
    RecordData,
    RecordIdReused,
    RecordTooLarge,
    Unavailable,
    UnknownTopic,
    partition_of_key,
)
from quorumlog.client.producing.deduplication import table_of_ids
from quorumlog.client.routing.routes import LAYOUT_AGE_S
from quorumlog.protocol.names import check_topic_name
from quorumlog.testing import memory_client
from sim.process import Process
from support.moving_cluster import MovingCluster


def run(scenario):
    async def started(cluster):
        await cluster.start("n1")
        cluster.loop.after_turn = lambda ran: None  # the checkers need unique values
        addresses = list(cluster.machines.addresses.values())
        one, other = (
            cluster.fabric.new_client(addresses, Process(name), random.Random(name), 10.0)
            for name in ("one", "other")
        )
        async with one, other:
            await one.create_topic("p", 3)
            await scenario(cluster, one, other)

    MovingCluster(3).run(started)


async def read(client, topic="p"):
    async with client.consumer(topic, follow=False) as consumer:
        return [record async for record in consumer]


def test_an_id_counts_in_all_partitions_until_its_window_ends() -> None:
    async def scenario(cluster, one, other):
        first = RecordData(b"1", b"key", {"h": b"x"})
        assert await one.append_once("p", {"a": first}, window_s=5) == (("a",), (), True)
        await asyncio.sleep(4)
        again = {"b": b"2", "a": RecordData(b"1", b"key", {"attempt": b"2"})}
        assert await other.append_once("p", again, window_s=5) == (("b",), ("a",), True)
        await asyncio.sleep(2)
        again["a"] = b"another key", b"3"
        assert await other.append_once("p", again, window_s=5) == (("a",), ("b",), True)
        assert await other.append_once("p", {}, window_s=5) == ((), (), True)
        records = {each.value: each for each in await read(one)}
        assert sorted(records) == [b"1", b"2", b"3"]
        assert (records[b"1"].key, records[b"1"].headers) == (b"key", {"h": b"x"})

    run(scenario)


def test_another_record_with_a_known_id_is_refused_unless_release_0_8_has_stored_the_id() -> None:
    async def scenario(cluster, one, other):
        await one.append_once("p", {"a": (b"k", b"1")}, window_s=60)
        for changed in (b"k", b"2"), (b"other", b"1"), (b"k", None), b"1":
            with pytest.raises(RecordIdReused) as caught:
                await other.append_once("p", {"b": b"new", "a": changed}, window_s=60)
            assert caught.value.record_id == b"a"
        assert [each.value for each in await read(one)] == [b"1"]
        ids = one.table(table_of_ids("p"))
        (entry,) = await ids.list("")
        await ids.put(entry.key, b"", ttl_s=60)
        assert (await other.append_once("p", {"a": b"2"}, window_s=60)).duplicates == ("a",)

    run(scenario)


@pytest.mark.long
def test_concurrent_clients_append_each_id_once_while_leaders_crash() -> None:
    async def scenario(cluster, one, other):
        appended = []

        async def send(client, size):
            for start in range(0, 60, size):
                batch = {str(n): (b"%d" % n, b"%d" % n) for n in range(start, start + size)}
                while True:
                    try:
                        appended.extend((await client.append_once("p", batch, window_s=80))[0])
                        break
                    except (OutcomeUnknown, Unavailable):
                        pass

        async def crash_leaders():
            for count, topic in ((10, table_of_ids("p")), (30, "p"), (45, table_of_ids("p"))):
                while len(appended) < count:
                    await asyncio.sleep(0.001)
                if leader := cluster.leader(cluster.metadata.partition(topic, 0).group):
                    cluster.crash(leader)
                    cluster.restart(leader, 1.0)

        await asyncio.gather(send(one, 3), send(other, 4), crash_leaders())
        assert sorted(map(int, appended)) == list(range(60))
        assert sorted(int(each.value) for each in await read(one)) == list(range(60))

    run(scenario)


@pytest.mark.long
def test_ids_and_keys_follow_a_topic_that_another_client_changes() -> None:
    async def scenario(cluster, one, other):
        await one.append_once("p", {"a": b"old"}, window_s=60)
        await other.delete_topic("p")
        await other.create_topic("p")
        assert (await one.append_once("p", {"a": b"new"}, window_s=60)).appended == ("a",)
        assert (await other.append_once("p", {"a": b"new"}, window_s=60)).duplicates == ("a",)
        await other.alter_topic("p", 4)
        await asyncio.sleep(LAYOUT_AGE_S + 1)
        key = next(key for key in (b"a", b"b", b"c") if partition_of_key(key, 4))
        await one.append_once("p", {"b": (key, b"moved")}, window_s=60)
        found = {each.value: each.partition for each in await read(other)}
        assert found == {b"new": 0, b"moved": partition_of_key(key, 4)}
        await other.delete_topic(table_of_ids("p"))
        await asyncio.sleep(1)  # until all nodes know that
        assert (await one.append_once("p", {"a": b"new"}, window_s=60)).appended == ("a",)

    run(scenario)


def test_a_call_with_a_wrong_argument_changes_nothing() -> None:
    async def scenario(cluster, one, other):
        for records in ([b"v"], {"": b"v"}, {"x" * 257: b"v"}, {7: b"v"}, {"a": b"", "b": "text"}):
            with pytest.raises(InvalidArgument):
                await one.append_once("p", records, window_s=1)
        for window_s in (0, -1, float("nan"), float("inf"), "1"):
            with pytest.raises(InvalidArgument, match="window_s"):
                await one.append_once("p", {"a": b"v"}, window_s=window_s)
        with pytest.raises(RecordTooLarge):
            await one.append_once("p", {"a": b"v", "b": bytes(2 << 20)}, window_s=1)
        with pytest.raises(UnknownTopic, match="'missing'"):
            await one.append_once("missing", {"a": b"v"}, window_s=1)
        assert sorted(topic.name for topic in await one.list_topics()) == ["p", "t"]

    run(scenario)


def test_a_large_call_of_a_thread_is_split_and_keeps_its_order() -> None:
    topic = "t" * 249
    records = {f"{n:0256}": b"%d" % n for n in range(510)}
    records |= {f"large {n}": bytes([n]) * 800_000 for n in range(3)}
    with memory_client() as client:
        client.create_topic(topic)
        assert client.append_once(topic, records, window_s=60).appended == tuple(records)
        assert client.append_once(topic, records, window_s=60).duplicates == tuple(records)
        with client.consumer(topic, follow=False) as consumer:
            assert [record.value for record in consumer] == list(records.values())


def test_long_topics_have_tables_with_valid_and_different_names() -> None:
    names = {table_of_ids("t" * length + end) for length in range(230, 249) for end in "ab"}
    assert len(names) == 38
    for name in names:
        check_topic_name(name)
