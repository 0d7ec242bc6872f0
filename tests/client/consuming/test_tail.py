"""Consumers at the end of their partitions share one stream, and lose nothing if it ends."""

import asyncio
import random
from collections import Counter
from contextlib import aclosing

import pytest

from quorumlog.api.log_service import LogService
from quorumlog.client.consuming import tail
from quorumlog.errors import InvalidArgument, UnknownTopic
from sim.process import Process
from support.moving_cluster import TOPIC, MovingCluster


@pytest.fixture
def streams(monkeypatch):
    """Counts the calls of Consume and Tail that are open, by name."""
    counts = Counter()

    def count(name, original):
        async def counted(service, request, context):
            counts[name] += 1
            try:
                async with aclosing(original(service, request, context)) as responses:
                    async for response in responses:
                        yield response
            finally:
                counts[name] -= 1

        monkeypatch.setattr(LogService, name, counted)

    for name in ("Consume", "Tail"):
        count(name, getattr(LogService, name))
    return lambda: +counts


def run(test, count=3, **options):
    """Run ``test`` with ``count`` consumers that have read the last record."""

    async def scenario(cluster):
        await cluster.start("n1", "n2", "n3")
        addresses, process = cluster.machines.servers, Process("client")
        async with cluster.fabric.new_client(addresses, process, random.Random(0), 5.0) as client:
            consumers = [client.consumer(TOPIC, start="latest", **options) for _ in range(count)]
            for consumer in consumers:
                await consumer.open()
            await deliver(client, consumers, b"first")
            await test(cluster, client, consumers)

    MovingCluster(3).run(scenario)


async def deliver(client, consumers, *values):
    """Append ``values`` one by one. Then each consumer must return exactly these."""
    async with client.producer(TOPIC) as producer:
        for value in values:
            await producer.send(value, partition=0)
    for consumer in consumers:
        assert tuple([(await anext(consumer)).value for _ in values]) == values


@pytest.mark.long
def test_consumers_share_a_stream_until_the_last_one_is_closed(streams):
    async def test(cluster, client, consumers):
        await cluster.until(lambda: streams() == {"Tail": 1})
        while consumers:
            await asyncio.sleep(20)  # longer than the limit of silence
            await deliver(client, consumers, b"for %d" % len(consumers))
            assert streams() == {"Tail": 1}
            await consumers.pop().close()
        await cluster.until(lambda: not streams())

    run(test)


@pytest.mark.long
def test_a_consumer_that_does_not_read_leaves_the_stream_and_returns(streams, monkeypatch):
    monkeypatch.setattr(tail, "MAX_UNREAD_BYTES", 200)

    async def test(cluster, client, consumers):
        fast, slow = consumers
        values = [b"value %d" % number for number in range(20)]
        for value in values:
            await deliver(client, [fast], value)
        (link,) = client._reader_services.tails._links.values()
        assert len(link._subscriptions) == 1
        assert [(await anext(slow)).value for _ in values] == values
        await cluster.until(lambda: len(link._subscriptions) == 2)
        await deliver(client, consumers, b"last")

    run(test, 2, prefetch_bytes=1)


def test_a_response_for_several_consumers_is_sent_once(streams, monkeypatch):
    shares, original = [], tail.TailLink._deliver

    def deliver_noting(link, message):
        shares.extend(len(delivery.ids) for delivery in message.deliveries)
        original(link, message)

    monkeypatch.setattr(tail.TailLink, "_deliver", deliver_noting)

    async def test(cluster, client, consumers):
        await asyncio.sleep(1)
        await deliver(client, consumers, b"a")
        assert shares == [3, 3]  # "first" and "a"

    run(test)


def test_a_full_stream_is_followed_by_another(streams, monkeypatch):
    monkeypatch.setattr(tail, "MAX_SUBSCRIPTIONS", 2)

    async def test(cluster, client, consumers):
        await cluster.until(lambda: streams() == {"Tail": 2})
        await deliver(client, consumers, b"a")

    run(test)


@pytest.mark.long
@pytest.mark.parametrize("fault", ["crash", "isolation", "transfer"])
def test_consumers_continue_at_the_next_leader(streams, fault):
    async def test(cluster, client, consumers):
        await cluster.until(lambda: streams() == {"Tail": 1})
        leader = await cluster.led()
        if fault == "crash":
            cluster.crash(leader)
        elif fault == "isolation":
            cluster.isolate(leader, 60.0)
        else:
            replica = cluster.replica(leader, cluster.group)
            await client.transfer_leadership(TOPIC, 0, replica.core.members.voters[1])
        await deliver(client, consumers, b"a", b"b", b"c")

    run(test)


def test_consumers_get_the_error_that_ends_their_subscriptions(streams):
    async def test(cluster, client, consumers):
        await cluster.until(lambda: streams() == {"Tail": 1})
        await client.delete_topic(TOPIC)
        for consumer in consumers:
            with pytest.raises(UnknownTopic):
                await anext(consumer)

    run(test)


def test_no_consumer_returns_to_a_stream_that_has_fallen_silent(monkeypatch):
    calls, original = [], LogService.Tail

    async def stall_first(service, requests, context):
        calls.append(context)
        if len(calls) == 1:
            async for _ in requests:  # as behind a proxy that passes nothing on
                pass
        async with aclosing(original(service, requests, context)) as responses:
            async for response in responses:
                yield response

    monkeypatch.setattr(LogService, "Tail", stall_first)

    async def test(cluster, client, consumers):
        # The other consumer's limit of silence ends later, so its subscription keeps the stream.
        await asyncio.sleep(1)
        async with client.consumer(TOPIC, start="latest") as other:
            await deliver(client, [other, *consumers], b"a")
            await asyncio.sleep(1)
            async with asyncio.timeout(1):
                await deliver(client, [other, *consumers], b"b")

    run(test, 1)


@pytest.mark.long
def test_heartbeats_do_not_pile_up_for_a_consumer_that_does_not_read():
    async def test(cluster, client, consumers):
        await asyncio.sleep(1)
        async with client.producer(TOPIC) as producer:
            await producer.send(b"a", partition=0)
        await asyncio.sleep(21)
        reader = consumers[0]._mode.reader_at(TOPIC, 0)
        assert [page.is_finished for page in reader.pages] == [True, False]
        assert (await anext(consumers[0])).value == b"a"
        await deliver(client, consumers, b"b")

    run(test, 1, prefetch_bytes=1)


def test_a_refused_stream_costs_one_call_for_each_response(monkeypatch):
    calls = []

    async def refuse(service, requests, context):
        calls.append(context)
        raise InvalidArgument("refused")
        yield

    monkeypatch.setattr(LogService, "Tail", refuse)

    async def test(cluster, client, consumers):
        for value in (b"a", b"b"):
            await asyncio.sleep(1)
            await deliver(client, consumers, value)
        await asyncio.sleep(1)
        assert len(calls) == 4  # at the start, and after each of three records

    run(test, 1)
