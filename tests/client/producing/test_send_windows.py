"""Steady loads on a node that is far away, slow or overloaded: latency, and size of the windows."""

import asyncio
import random
from dataclasses import dataclass, field
from functools import partial
from statistics import median

import pytest

from quorumlog.client.producing.link import HOLD_S
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from support.hooked_cluster import HookedCluster, client_of
from support.virtual_time import simulated

TICK_S = 0.001


@dataclass
class TimedNode:
    """A produce stream to a node that works on one message at a time, and stores nothing."""

    round_trip_s: float
    message_s: float = 0.0
    batch_s: float = 0.0
    slow_partitions: range = range(0)
    """Their responses take a second."""
    messages: list[int] = field(default_factory=list)
    """The number of batches in each."""
    _responses: asyncio.Queue = field(default_factory=asyncio.Queue)
    _busy_until_s: float = 0.0

    async def send(self, message):
        loop = asyncio.get_running_loop()
        requests = [message, *message.more]
        self.messages.append(len(requests))
        work_s = self.message_s + len(requests) * self.batch_s
        self._busy_until_s = max(self._busy_until_s, loop.time()) + work_s
        for is_slow in (False, True):
            chosen = [it for it in requests if (it.partition in self.slow_partitions) == is_slow]
            if ids := [each.request_id for each in chosen]:
                loop.call_at(self._busy_until_s + self.round_trip_s + is_slow, self._respond, ids)

    def _respond(self, ids):
        more = [pb.ProduceResponse(request_id=each) for each in ids[1:]]
        self._responses.put_nowait(
            pb.ProduceResponse(request_id=ids[0], more=more, takes_packed=True)
        )

    async def receive(self):
        return await self._responses.get()

    def cancel(self):
        pass


def cluster_with(node, partitions):
    """Only the first partition is real, because ``node`` gets all batches."""
    cluster = HookedCluster(nodes=1)
    cluster.add_topic("t")
    connection = cluster.connect(cluster.addresses[0])
    connection.stream = lambda method, response_type: node
    cluster.connect = lambda address: connection

    def add_partitions(address, response):
        for topic in response.topics:
            for number in range(1, partitions):
                topic.partitions.append(topic.partitions[0])
                topic.partitions[number].partition = number

    cluster.intercept("GetMetadata", after=add_partitions)
    return cluster


async def latencies_s(node, partitions, records_per_s, seconds, value=b"v"):
    """Send records to random partitions. Returns the latencies, without the slow partitions."""
    now_s, rng, latencies = asyncio.get_running_loop().time, random.Random(1), []

    def note(sent_s, position):
        if position.partition not in node.slow_partitions:
            latencies.append(now_s() - sent_s)

    async with client_of(cluster_with(node, partitions)) as client:
        producer = client.producer("t")
        await producer.send(value, partition=0)
        await asyncio.gather(
            *[await producer.submit(value, partition=n) for n in range(partitions)]
        )
        node.messages.clear()
        for _ in range(round(seconds / TICK_S)):
            for _ in range(round(records_per_s * TICK_S)):
                partition = rng.randrange(partitions)
                await producer.produce(value, partial(note, now_s()), partition=partition)
            await asyncio.sleep(TICK_S)
        while producer.buffered_bytes:  # `flush` would end the hold
            await asyncio.sleep(TICK_S)
    return latencies


@pytest.mark.parametrize(
    ("partitions", "records_per_s"),
    [(100, 2_000), pytest.param(1_000, 20_000, marks=pytest.mark.long)],
)
@simulated
async def test_a_distant_client_keeps_all_partitions_busy(partitions, records_per_s):
    node = TimedNode(round_trip_s=0.02, message_s=0.0001)
    latencies = await latencies_s(node, partitions, records_per_s, seconds=0.3)
    assert median(latencies) < 1.75 * node.round_trip_s
    assert max(latencies) < 3.2 * node.round_trip_s


@simulated
async def test_a_window_of_a_hundred_records_of_1_kib_is_one_message():
    node = TimedNode(round_trip_s=0.02)
    await latencies_s(node, 100, 5_000, seconds=0.1, value=bytes(1024))
    assert len(node.messages) <= 7


@pytest.mark.long
@pytest.mark.parametrize("cost", ["message_s", "batch_s"])
@simulated
async def test_a_slower_node_gets_fewer_and_larger_messages_and_batches(cost):
    share = {"message_s": 1, "batch_s": 1 / 100}[cost]
    nodes = [TimedNode(0.001, **{cost: share * window_s}) for window_s in (0.01, 0.08, 0.2)]
    for node in nodes:
        await latencies_s(node, 100, 2_000, seconds=1)
    messages = [len(node.messages) for node in nodes]
    batches = [sum(node.messages) for node in nodes]
    assert messages[0] > messages[1] > messages[2]
    assert batches[0] > batches[1] > batches[2], "for the same records"
    assert batches[0] / messages[0] < min(batches[1] / messages[1], batches[2] / messages[2])
    assert batches[2] / messages[2] > 40


@simulated
async def test_slow_partitions_do_not_set_the_pace_of_the_others():
    node = TimedNode(round_trip_s=0.02, slow_partitions=range(90, 100))
    latencies = await latencies_s(node, 100, 2_000, seconds=0.3)
    assert max(latencies) < 2.1 * node.round_trip_s


@simulated
async def test_a_window_of_only_slow_partitions_holds_the_others_for_a_limited_time():
    node = TimedNode(round_trip_s=0.001, slow_partitions=range(1, 300))
    now_s = asyncio.get_running_loop().time
    async with client_of(cluster_with(node, 300)) as client, client.producer("t") as producer:
        await asyncio.gather(*(producer.send(b"a", partition=n) for n in range(300)))
        for partition in node.slow_partitions:
            await producer.produce(b"b", partition=partition)
        await asyncio.sleep(TICK_S)
        began_s = now_s()
        await producer.send(b"c", partition=0)
        assert now_s() - began_s == pytest.approx(0.5, abs=0.01)


@simulated
async def test_a_hold_is_short_if_the_node_answers_a_request_behind_the_slow_ones():
    node = TimedNode(round_trip_s=0.02, slow_partitions=range(2, 200))
    now_s = asyncio.get_running_loop().time
    async with client_of(cluster_with(node, 200)) as client, client.producer("t") as producer:
        await asyncio.gather(*(producer.send(b"a", partition=n) for n in range(200)))
        for partition in (*node.slow_partitions, 1):
            await producer.produce(b"b", partition=partition)
        await asyncio.sleep(TICK_S)
        began_s = now_s()
        await producer.send(b"c", partition=0)
        assert now_s() - began_s == pytest.approx(HOLD_S + node.round_trip_s, abs=0.005)
