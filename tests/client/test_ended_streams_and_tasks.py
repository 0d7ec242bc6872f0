"""A consumer does not wait for a stream or a task that has ended. It continues, or it raises."""

import asyncio

import pytest

from quorumlog.api.reading.tail_stream import TailStream
from quorumlog.client.consuming.reader import PartitionReader
from quorumlog.client.consuming.standalone_topic import StandaloneTopic
from quorumlog.client.consuming.topic_finder import TopicFinder
from quorumlog.client.groups import joining
from quorumlog.client.groups.member import Member
from quorumlog.client.groups.session import Session
from quorumlog.errors import Closed, InvariantViolation, OutcomeUnknown, Unavailable
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from support.coordinators import on_nodes
from support.group_members import fill, send

PARTITIONS = 16
CONSUMERS = {
    "standalone": lambda client: client.consumer("in"),
    "topics": lambda client: client.consumer(["in*"]),
    "group": lambda client: client.consumer("in", group="g", auto_commit_s=5),
    "group of topics": lambda client: client.consumer(["in*"], group="g", auto_commit_s=5),
    "queue": lambda client: client.queue("in", "g"),
}


@pytest.mark.parametrize("kind", ["standalone", "group"])
@pytest.mark.parametrize("error", [OutcomeUnknown, Unavailable])
@on_nodes(1)
async def test_all_partitions_are_read_although_each_record_ends_the_shared_stream(
    cluster, client, monkeypatch, kind, error
):
    def put(stream, numbers, encoded, original=TailStream._put):
        if not pb.FetchResponse.FromString(encoded).batches:
            return original(stream, numbers, encoded)
        stream._error = error("the stream has failed")
        stream._wakeup.notify()
        return True

    monkeypatch.setattr(TailStream, "_put", put)
    await fill(client, "in", PARTITIONS, 1)
    async with CONSUMERS[kind](client) as consumer, asyncio.timeout(5):
        partitions = [(await anext(consumer)).partition for _ in range(PARTITIONS)]
    assert sorted(partitions) == list(range(PARTITIONS))


def break_function(monkeypatch, owner, name):
    """Returns the errors that the event loop logs."""

    async def fail(*arguments, **named):
        raise KeyError("a bug")

    monkeypatch.setattr(owner, name, fail)
    logged = []
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(loop, "call_exception_handler", lambda it: logged.append(it["exception"]))
    return logged


async def assert_raises_the_bug(consumer, logged):
    with pytest.raises(InvariantViolation, match="KeyError") as raised:
        async with asyncio.timeout(60):
            await anext(aiter(consumer))
    assert raised.value.__cause__ in logged


@pytest.mark.parametrize(
    ("kind", "owner", "name"),
    [
        ("standalone", PartitionReader, "_catch_up"),
        ("standalone", StandaloneTopic, "_watch_topic"),
        ("topics", PartitionReader, "_catch_up"),
        ("topics", TopicFinder, "watch"),
        ("group", PartitionReader, "_catch_up"),
        ("group", Member, "_apply"),
        ("group of topics", TopicFinder, "watch"),
        ("queue", Session, "_receive"),
    ],
)
@on_nodes(1)
async def test_a_consumer_raises_if_a_bug_ends_one_of_its_tasks(
    cluster, client, monkeypatch, kind, owner, name
):
    await client.create_topic("in")
    logged = break_function(monkeypatch, owner, name)
    async with CONSUMERS[kind](client) as consumer:
        await assert_raises_the_bug(consumer, logged)


@on_nodes(1)
async def test_a_consumer_raises_if_a_bug_keeps_it_from_a_new_partition(
    cluster, client, monkeypatch
):
    await client.create_topic("in")
    async with client.consumer("in") as consumer:
        logged = break_function(monkeypatch, StandaloneTopic, "_first_offsets")
        await client.alter_topic("in", partitions=2)
        await assert_raises_the_bug(consumer, logged)


@pytest.mark.parametrize("kind", ["group", "queue"])
@on_nodes(1)
async def test_a_member_raises_if_a_bug_keeps_it_from_joining_again(
    cluster, client, monkeypatch, kind
):
    await client.create_topic("in")
    async with CONSUMERS[kind](client) as consumer:
        logged = break_function(monkeypatch, joining, "join_again")
        for task in asyncio.all_tasks():
            if task.get_name().startswith("lease of") and "_keep" in task.get_coro().__qualname__:
                task.cancel()
        await assert_raises_the_bug(consumer, logged)


@on_nodes(1)
async def test_a_consumer_raises_if_its_reader_is_cancelled_before_it_begins(cluster, client):
    await client.create_topic("in")
    await send(client, "in", [b"a"], 0)
    async with client.consumer("in") as consumer:
        await anext(consumer)
        await consumer.seek(0, 0)
        for task in asyncio.all_tasks():
            if task.get_name() == "consume-in-0":
                task.cancel()
        with pytest.raises(Closed, match="cancelled"):
            async with asyncio.timeout(60):
                await anext(consumer)
