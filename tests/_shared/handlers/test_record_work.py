"""``work`` of consumers with asyncio, in virtual time."""

import asyncio
import random
from contextlib import suppress

import pytest

from quorumlog import (
    JSON,
    InvalidArgument,
    Reject,
    StaleFencingToken,
    Unavailable,
    UndecodableValue,
)
from quorumlog._shared.handlers import read_ahead
from support.coordinators import new_client, on_nodes

both_kinds = pytest.mark.parametrize("kind", ["group", "checkpoint"])


async def fill(client, count, keys=7, partitions=1):
    await client.create_topic("in", partitions=partitions)
    rng = random.Random(1)
    async with client.producer("in") as producer:
        await producer.send_many([(b"%d" % rng.randrange(keys), b"%d" % n) for n in range(count)])


def reader(client, kind="group", **options):
    options = {"follow": False, "codec": JSON, **options}
    if kind == "group":
        return client.consumer("in", group="g", **options)
    return client.consumer(["in"], checkpoint="c", **options)


async def rest(client, kind="group"):
    async with reader(client, kind, auto_commit_s=5 if kind == "group" else None) as consumer:
        return [record.value async for record in consumer]


async def stored(client, topic):
    async with client.consumer(topic, follow=False) as consumer:
        return [record async for record in consumer]


async def fenced_producer(client):
    await client.create_topic("fenced")
    await client.fence("fenced", 0, 2)
    return client.producer("fenced", fencing_token=1)


class Sink:
    """A handler of uneven speed."""

    def __init__(self):
        self.records = []
        self.rng = random.Random(2)

    async def handle(self, given):
        await asyncio.sleep(self.rng.uniform(0, 0.2))
        self.records += given if isinstance(given, list) else [given]

    def check_once_and_in_order(self, count):
        assert sorted(each.value for each in self.records) == list(range(count))
        for key in {each.key for each in self.records}:
            values = [each.value for each in self.records if each.key == key]
            assert values == sorted(values)


@both_kinds
@pytest.mark.parametrize("concurrency", [1, 4])
@on_nodes(1)
async def test_the_next_run_begins_at_the_record_that_failed(cluster, client, kind, concurrency):
    async def handle(record):
        await asyncio.sleep(0.01)
        if record.value == 20:
            raise KeyError

    await fill(client, 50)
    async with reader(client, kind) as consumer:
        with pytest.raises(KeyError):
            await consumer.work(handle, concurrency=concurrency)
    assert await rest(client, kind) == list(range(20, 50))


@both_kinds
@pytest.mark.parametrize(("concurrency", "batch_size"), [(1, None), (1, 5), (6, None), (4, 5)])
@on_nodes(1)
async def test_stops_repeat_no_record(cluster, client, kind, concurrency, batch_size):
    count = 50 * concurrency * (batch_size or 1)
    await fill(client, count, keys=12, partitions=3)
    sink, runs = Sink(), 0
    while len(sink.records) < count:
        runs += 1
        async with reader(client, kind) as consumer:
            asyncio.get_running_loop().call_later(sink.rng.uniform(0.1, 1), consumer.stop)
            await consumer.work(
                sink.handle, concurrency=concurrency, batch_size=batch_size, grace_s=3
            )
    assert runs > 3
    sink.check_once_and_in_order(count)


@pytest.mark.parametrize(("batch_size", "auto_commit_s"), [(None, 1), (2, None)])
@on_nodes(1)
async def test_rebalances_repeat_no_record(cluster, client, batch_size, auto_commit_s):
    await fill(client, 900, keys=30, partitions=4)
    sink, revoked = Sink(), []

    async def member(delay_s):
        await asyncio.sleep(delay_s)
        async with reader(client, on_revoked=revoked.append, auto_commit_s=auto_commit_s) as each:
            await each.work(sink.handle, concurrency=3, batch_size=batch_size)

    await asyncio.gather(member(0), member(1), member(3))
    assert len(revoked) > 3
    sink.check_once_and_in_order(900)


@both_kinds
@on_nodes(1)
async def test_a_hanging_handler_bounds_the_window_and_the_commit(
    cluster, client, kind, monkeypatch
):
    monkeypatch.setattr(read_ahead, "WINDOW_RECORDS", 50)
    monkeypatch.setattr(read_ahead, "READ_RECORDS", 10)
    seen = []

    async def handle(record):
        seen.append(record.value)
        if record.value == 3:
            await consumer.commit()
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()

    await fill(client, 200, keys=10**9)
    async with reader(client, kind) as consumer:
        asyncio.get_running_loop().call_later(6, consumer.stop)
        await consumer.work(handle, concurrency=2, grace_s=1)
    assert len(seen) == 60
    assert (await rest(client, kind))[0] == 3


@on_nodes(1)
async def test_a_member_that_lost_its_lease_repeats_and_loses_nothing(cluster, client):
    await fill(client, 100)
    sink, lost = Sink(), []
    async with reader(client, on_lost=lost.append) as consumer:
        asyncio.get_running_loop().call_later(1, consumer._member.leave, "a test")
        await consumer.work(sink.handle, concurrency=3)
    assert lost
    assert {each.value for each in sink.records} == set(range(100))


@pytest.mark.parametrize("batch_size", [None, 4])
@on_nodes(1)
async def test_only_bad_records_become_dead_letters(cluster, client, batch_size):
    await fill(client, 8)
    async with client.producer("in") as producer:
        await producer.send_many([b"{", b"9"])
    done, outages = [], [Unavailable("down")] * 4

    async def handle(given):
        values = [each.value for each in (given if batch_size else [given])]
        if outages:
            raise RuntimeError from outages.pop()
        if 2 in values:
            raise ValueError("two")
        if 5 in values:
            raise Reject("five")
        done.extend(values)

    async with reader(client) as consumer:
        await consumer.work(
            handle,
            batch_size=batch_size,
            max_attempts=3,
            retry_delay_s=0.01,
            dead_letter_topic="dead",
        )
    assert done == [0, 1, 3, 4, 6, 7, 9]
    letters = {
        each.value: each.headers["quorumlog-attempts"] for each in await stored(client, "dead")
    }
    assert letters == {b"2": b"3", b"5": b"1", b"{": b"1"}
    assert await rest(client) == []


@on_nodes(1)
async def test_an_undecodable_record_ends_the_work(cluster, client):
    await fill(client, 3)
    async with client.producer("in") as producer, reader(client, follow=True) as consumer:
        await producer.send_many([b"{", b"4"])
        with pytest.raises(UndecodableValue):
            await consumer.work(Sink().handle, batch_size=10)
        assert consumer.position("in", 0) == 3


@pytest.mark.parametrize("call", ["produce", "submit", "submit_many"])
@on_nodes(1)
async def test_a_record_whose_output_is_lost_is_unfinished(cluster, client, call):
    await fill(client, 6)
    await client.create_topic("out")
    good, bad = client.producer("out"), await fenced_producer(client)

    async def handle(record):
        await getattr(bad if record.value == 4 else good, call)([b""] if "many" in call else b"")

    async with reader(client) as consumer:
        with pytest.raises(StaleFencingToken):
            await consumer.work(handle, dead_letter_topic="dead")
    bad.abort()
    assert await rest(client) == [4, 5]


@pytest.mark.parametrize("kind", ["group", "checkpoint", "queue"])
@on_nodes(1)
async def test_a_producer_of_another_client_fails_no_record(cluster, client, kind):
    await fill(client, 10)
    opened = client.queue("in", "q", codec=JSON) if kind == "queue" else reader(client, kind)
    async with new_client(cluster, "metrics") as other, opened as consumer:
        producer, sink = await fenced_producer(other), Sink()
        working = asyncio.create_task(consumer.work(sink.handle))
        for _ in range(100):
            await producer.produce(b"")
            await asyncio.sleep(0.08)
        consumer.stop()
        await working
        producer.abort()
    sink.check_once_and_in_order(10)


@both_kinds
@on_nodes(1)
async def test_an_error_caught_from_flush_fails_no_commit(cluster, client, kind):
    await fill(client, 3)
    producer = await fenced_producer(client)

    async def handle(record):
        await producer.produce(b"")
        with pytest.raises(StaleFencingToken):
            await producer.flush()

    async with reader(client, kind, auto_commit_s=None) as consumer:
        await handle(await anext(consumer))
        assert await consumer.commit()
        await consumer.work(handle)
    assert await rest(client, kind) == []


@pytest.mark.parametrize("batch_size", [None, 3])
@on_nodes(1)
async def test_transactions_of_handlers_write_each_output_once(cluster, client, batch_size):
    await fill(client, 20)
    await client.create_topic("out")
    faults = {4: "raise", 11: "leave"}

    async def handle(given):
        async with consumer.transaction() as transaction:
            for record in given if batch_size else [given]:
                transaction.append("out", b"%d" % record.value)
                fault = faults.pop(record.value, None)
                if fault == "raise":
                    raise KeyError
                if fault == "leave":
                    consumer._member.leave("a test")

    async with reader(client, auto_commit_s=None) as consumer:
        with pytest.raises(InvalidArgument, match="concurrency=1"):
            await consumer.work(handle, batch_size=batch_size and 1, concurrency=2)
        await consumer.work(handle, batch_size=batch_size, max_attempts=2)
    await asyncio.sleep(1)
    assert [int(each.value) for each in await stored(client, "out")] == list(range(20))


@pytest.mark.parametrize("is_decorated", [False, True])
@both_kinds
@on_nodes(1)
async def test_a_task_that_the_handler_returns_is_a_part_of_it(cluster, client, kind, is_decorated):
    async def store(record):
        await asyncio.sleep(1)
        if record.value == 2:
            raise OSError("the database is down")

    async def handle(record):
        return asyncio.create_task(store(record))

    async def decorated(record):
        return handle(record)

    await fill(client, 4)
    async with reader(client, kind) as consumer:
        with pytest.raises(OSError, match="is down"):
            await consumer.work(decorated if is_decorated else handle)
    assert await rest(client, kind) == [2, 3]
