"""Records that a client produces outside the context of its running handlers."""

import asyncio
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from contextvars import Context

import pytest

import quorumlog
from quorumlog import StaleFencingToken
from quorumlog.client.groups import session
from quorumlog.eventstore import NewEvent
from support.coordinators import on_nodes
from support.group_members import fill, send


def reader(client, kind, max_attempts=1):
    if kind == "queue":
        return client.queue("in", "g", max_attempts=max_attempts)
    if kind == "subscription":
        return client.event_store("in").subscribe()
    return client.consumer("in", **{kind: "g"})


async def prepare(client, count):
    """Returns a producer whose records are refused."""
    await fill(client, "in", 1, count)
    await client.create_topic("out")
    await client.fence("out", 0, 2)
    return client.producer("out", fencing_token=1)


def without_context(coroutine):
    return asyncio.create_task(coroutine, context=Context())


async def work_for(duration_s, consumer, handle, **options):
    async with consumer:
        asyncio.get_running_loop().call_later(duration_s, consumer.stop)
        await consumer.work(handle, **options)


async def lag(client):
    return (await client.group("g").describe()).lag


async def dead_letter_count(client):
    return await client.offset("in.g.dead-letters", 0, "latest")


@pytest.mark.parametrize("kind", ["queue", "group", "checkpoint", "subscription"])
@pytest.mark.parametrize("call", ["produce", "submit", "submit_many"])
def test_a_refused_record_of_a_thread_pool_leaves_its_input_unfinished(kind, call, monkeypatch):
    monkeypatch.setattr(session, "_LOST_OUTPUT_DELAYS_MS", (0, 0))

    def handle(_):
        producers.append(client.producer("out", fencing_token=len(producers) + 1))
        pool.submit(getattr(producers[-1], call), [b""] if "many" in call else b"").result()
        if len(producers) == 2:
            consumer.stop()

    producers = []
    with quorumlog.connect("memory:") as client, ThreadPoolExecutor(1) as pool:
        client.event_store("in").append("order-1", NewEvent({}, "placed"))
        client.create_topic("out")
        client.fence("out", 0, 2)
        with reader(client, kind, max_attempts=2) as consumer:
            if kind != "queue":
                with pytest.raises(StaleFencingToken):
                    consumer.work(handle)
            consumer.work(handle)
        for producer in producers:
            producer.abort()
        assert client.offset("out", 0, "latest") == 1


@pytest.mark.parametrize("accepts", [False, True])
@on_nodes(1)
async def test_a_job_whose_shared_output_is_always_refused_becomes_a_dead_letter(
    cluster, client, accepts
):
    async def handle(job):
        attempts.append(job.attempt)
        await without_context(producer.produce(b""))
        if accepts:
            await job.accept()

    producer, attempts = await prepare(client, 3), []
    await work_for(30, reader(client, "queue", 2), handle, concurrency=2)
    producer.abort()
    assert (Counter(attempts), await dead_letter_count(client)) == ({1: 3, 2: 3}, 3)


@pytest.mark.parametrize("has_transaction", [False, True])
@on_nodes(1)
async def test_a_shared_output_that_is_always_refused_ends_the_work(
    cluster, client, has_transaction
):
    async def handle(record):
        if record.offset == 4:
            await without_context(producer.produce(b""))
        if has_transaction:
            await consumer.transaction().append("copy", b"").commit()

    producer, consumer = await prepare(client, 6), reader(client, "group")
    await client.create_topic("copy")
    with pytest.raises(StaleFencingToken):
        await work_for(30, consumer, handle)
    producer.abort()
    assert await lag(client) == 2
    assert await client.offset("copy", 0, "latest") == 4 * has_transaction


@on_nodes(1)
async def test_a_task_that_an_earlier_job_has_started_produces_for_a_later_one(cluster, client):
    async def write():
        await is_due.wait()
        await producer.produce(b"")

    async def handle(job):
        offsets.append(job.offset)
        if job.offset == 0:
            writers.append(asyncio.create_task(write()))
        else:
            is_due.set()
            await writers[0]

    producer, is_due, offsets, writers = await prepare(client, 2), asyncio.Event(), [], []
    await work_for(10, reader(client, "queue", 2), handle)
    producer.abort()
    assert offsets == [0, 1, 1]


@pytest.mark.parametrize("kind", ["queue", "group"])
@pytest.mark.parametrize("call", ["produce", "submit", "submit_many"])
@on_nodes(1)
async def test_a_task_of_a_running_handler_produces_for_another_one(cluster, client, kind, call):
    async def write():
        await is_due.wait()
        await getattr(producer, call)([b""] if "many" in call else b"")
        is_written.set()

    async def handle(record):
        offsets.append(record.offset)
        if record.offset == 0:
            await asyncio.create_task(write())
            await asyncio.sleep(1)
        else:
            is_due.set()
            await is_written.wait()

    async def note(record):
        offsets.append(record.offset)

    producer, offsets = await prepare(client, 0), []
    is_due, is_written = asyncio.Event(), asyncio.Event()
    async with client.producer("in") as inputs:
        await inputs.send_many([(b"a", b""), (b"b", b"")])
    with nullcontext() if kind == "queue" else pytest.raises(StaleFencingToken):
        await work_for(1.5, reader(client, kind, 2), handle, concurrency=2)
    producer.abort()
    await work_for(10, reader(client, kind, 2), note)
    assert offsets.count(1) == 2


@on_nodes(1)
async def test_a_lost_record_that_a_handler_produces_itself_repeats_no_other_job(cluster, client):
    async def handle(job):
        offsets.append(job.offset)
        await asyncio.sleep(1)
        if job.offset == 0:
            await producer.produce(b"")
        await asyncio.sleep(1)

    producer, offsets = await prepare(client, 2), []
    await work_for(10, reader(client, "queue"), handle, concurrency=2)
    producer.abort()
    assert (offsets, await dead_letter_count(client)) == ([0, 1], 1)


@on_nodes(1)
async def test_an_error_that_the_handler_has_taken_repeats_nothing(cluster, client):
    async def handle(job):
        offsets.append(job.offset)
        future = await without_context(producer.submit(b""))
        with suppress(StaleFencingToken):
            await (future if job.offset else producer.flush())

    producer, offsets = await prepare(client, 2), []
    await work_for(5, reader(client, "queue"), handle)
    producer.abort()
    assert offsets == [0, 1]


@pytest.mark.parametrize("kind", ["queue", "group"])
@pytest.mark.parametrize("concurrency", [1, 3])
@pytest.mark.parametrize("interval_s", [0.07, 1.3])
@on_nodes(1)
async def test_no_input_is_finished_without_its_output_if_others_use_the_producer(
    cluster, client, kind, concurrency, interval_s
):
    async def report():
        while True:
            await asyncio.sleep(interval_s)
            await producer.produce(b"")

    async def handle(record):
        await without_context(producer.produce(b""))
        await asyncio.sleep(0.5)

    producer = await prepare(client, 6)
    reporting = asyncio.create_task(report())
    with nullcontext() if kind == "queue" else pytest.raises(StaleFencingToken):
        await work_for(40, reader(client, kind), handle, concurrency=concurrency)
    reporting.cancel()
    producer.abort()
    assert await (dead_letter_count(client) if kind == "queue" else lag(client)) == 6


@pytest.mark.parametrize("has_context", [False, True])
@on_nodes(1)
async def test_a_job_is_not_accepted_if_only_a_callback_got_the_failure(
    cluster, client, has_context
):
    async def handle(job):
        producing = producer.produce(b"", on_delivery=id)
        await (producing if has_context else without_context(producing))

    producer = await prepare(client, 1)
    await work_for(30, reader(client, "queue"), handle)
    producer.abort()
    assert await dead_letter_count(client) == 1


@pytest.mark.parametrize("kind", ["queue", "group"])
@on_nodes(3)
async def test_an_input_is_unfinished_while_its_shared_output_has_no_leader(cluster, client, kind):
    async def handle(_):
        await without_context(producer.produce(b""))

    await fill(client, "in", 1)
    await client.create_topic("out", replicas=1)
    [holder] = cluster.metadata.partition("out", 0).replicas
    async with client.producer("out") as producer, reader(client, kind) as consumer:
        cluster.crash(cluster.nodes[holder])
        await send(client, "in", [b""])
        working = asyncio.create_task(work_for(40, consumer, handle))
        await asyncio.sleep(20)
        assert await lag(client) == 1
        cluster.restart(cluster.nodes[holder])
        await working
    assert (await lag(client), await client.offset("out", 0, "latest")) == (0, 1)


@pytest.mark.parametrize("kind", ["queue", "group"])
@pytest.mark.parametrize("call", ["produce", "send"])
@on_nodes(3)
async def test_inputs_wait_for_a_busy_producer_without_a_leader_unless_its_caller_does(
    cluster, client, kind, call
):
    async def report():
        await has_begun.wait()
        while True:
            await getattr(producer, call)(b"")
            await asyncio.sleep(0.2)

    async def handle(record):
        has_begun.set()
        offsets.append(record.offset)
        await asyncio.sleep(0.3)

    has_begun, offsets = asyncio.Event(), []
    await fill(client, "in", 1)
    await client.create_topic("out", replicas=1)
    [holder] = cluster.metadata.partition("out", 0).replicas
    async with client.producer("out") as producer, reader(client, kind) as consumer:
        await producer.send(b"")
        cluster.crash(cluster.nodes[holder])
        await send(client, "in", [b""] * 10)
        reporting = asyncio.create_task(report())
        working = asyncio.create_task(work_for(40, consumer, handle))
        await asyncio.sleep(25)
        assert await lag(client) == (10 if call == "produce" else 0)
        reporting.cancel()
        cluster.restart(cluster.nodes[holder])
        await working
    assert (offsets, await lag(client)) == (list(range(10)), 0)
