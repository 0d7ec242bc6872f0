"""A call that is given up while its thread runs on is not overtaken by later records of its key."""

import asyncio
import functools
import threading
from contextlib import AsyncExitStack, suppress

import pytest

import quorumlog
from quorumlog import Reject, RetryLater
from quorumlog._base.runtime.tasks import shielded
from quorumlog.eventstore import NewEvent
from support.waiting import until, wait_for

CHANCE_S = 0.3
"""For how long a later record gets the chance to overtake. A slow machine can only miss a bug."""


class Table:
    """Its first write waits for a lock."""

    def __init__(self):
        self.rows, self.calls = {}, 0
        self.unlocked, self.written = threading.Event(), threading.Event()

    def write(self, given):
        self.calls += 1
        is_first = self.calls == 1
        if is_first:
            self.unlocked.wait(60)
        for each in given if isinstance(given, list) else [given]:
            is_event = hasattr(each, "stream")
            key = each.stream if is_event else each.key.decode()
            self.rows[key] = each.data["value"] if is_event else each.value.decode()
        if is_first:
            self.written.set()

    async def store(self, given):
        await asyncio.to_thread(self.write, given)

    async def unlock_and_expect(self, *keys):
        await asyncio.sleep(CHANCE_S)
        self.unlocked.set()
        await until(self.written.is_set)
        await until(lambda: all(self.rows.get(key) == "new" for key in keys), timeout_s=10)


@pytest.fixture
def table():
    table = Table()
    yield table
    table.unlocked.set()


@pytest.fixture
async def client():
    async with quorumlog.connect_async("memory:") as client:
        await client.create_topic("in", partitions=2)
        yield client


async def send(client, value, keys="a", partition=0):
    async with client.producer("in") as producer:
        for key in keys:
            await producer.send(value.encode(), key=key, partition=partition)


def opened(client, kind):
    if kind == "queue":
        return client.queue("in", "g", ordered=True)
    return client.consumer("in", **{kind: "g"})


def in_its_own_loop(handler):
    @functools.wraps(handler)
    def wrapper(given):
        return asyncio.run(handler(given))

    return wrapper


@pytest.mark.parametrize("is_decorated", [False, True])
async def test_a_rebalance_keeps_the_order_of_the_partition_that_stays(client, table, is_decorated):
    async def store(records):
        await table.store(records)

    await send(client, "old", "a", 0)
    await send(client, "old", "b", 1)
    options = {"concurrency": 4, "batch_size": 2, "batch_wait_s": 5, "grace_s": 0.1}
    async with AsyncExitStack() as stack:
        first = await stack.enter_async_context(opened(client, "group"))
        tasks = await stack.enter_async_context(asyncio.TaskGroup())
        tasks.create_task(first.work(in_its_own_loop(store) if is_decorated else store, **options))
        await until(lambda: table.calls)
        await send(client, "new", "a", 0)
        await send(client, "new", "b", 1)
        async with opened(client, "group") as second:
            tasks.create_task(second.work(store, batch_size=2))
            await until(lambda: second.assignment)
            [kept] = first.assignment
            await table.unlock_and_expect("ab"[kept.partition])
            first.stop()
            second.stop()
            await until(lambda: second._mode.wakeup.work is None)


@pytest.mark.parametrize("kind", ["group", "queue"])
async def test_a_lost_lease_keeps_the_order(client, table, kind):
    await send(client, "old")
    async with opened(client, kind) as consumer, asyncio.TaskGroup() as tasks:
        tasks.create_task(consumer.work(table.store, concurrency=4, grace_s=0.1))
        await until(lambda: table.calls)
        if kind == "group":
            consumer._member.leave("a test")
            await until(lambda: not consumer._mode.wakeup.work.window.partitions)
        else:
            consumer._session._on_lease_lost()
        await send(client, "new", "ba")
        await until(lambda: "b" in table.rows)
        await table.unlock_and_expect("a")
        consumer.stop()


@pytest.mark.parametrize("end", ["stop", "cancellation", "error"])
@pytest.mark.parametrize("kind", ["group", "checkpoint", "queue"])
async def test_the_next_work_waits_for_the_key_of_a_call_that_was_left(client, table, kind, end):
    async def store(given):
        if given.key == b"x":
            await until(lambda: table.calls)
            raise SystemExit
        await table.store(given)

    await send(client, "old", "ax" if end == "error" else "a")
    async with opened(client, kind) as consumer:
        stop = asyncio.Event()
        with suppress(SystemExit, TimeoutError):
            async with asyncio.timeout(None) as timeout, asyncio.TaskGroup() as tasks:
                waiting = tasks.create_task(until(lambda: table.calls))
                if end != "error":
                    ending = stop.set if end == "stop" else lambda: timeout.reschedule(0)
                    waiting.add_done_callback(lambda _: ending())
                await consumer.work(store, concurrency=2, stop=stop, grace_s=0.1)
        await send(client, "new", "ba")
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(consumer.work(table.store, concurrency=4))
            await until(lambda: "b" in table.rows)
            await table.unlock_and_expect("a")
            consumer.stop()


@pytest.mark.parametrize(("first", "second"), [(1, 3), (3, 1)])
async def test_the_next_work_may_have_another_concurrency(client, table, first, second):
    store = client.event_store("events")
    await store.append("a", *[NewEvent({"value": each}, "t") for each in ("old", "new")])
    async with store.subscribe() as events, asyncio.TaskGroup() as tasks:
        stop = asyncio.Event()
        work = tasks.create_task(events.work(table.store, concurrency=first, stop=stop, grace_s=0))
        await until(lambda: table.calls)
        stop.set()
        await work
        tasks.create_task(events.work(table.store, concurrency=second))
        await table.unlock_and_expect("a")
        events.stop()


@pytest.mark.parametrize("way", ["own timeout", "sibling", "shield", "dead letter"])
@pytest.mark.parametrize("kind", ["group", "queue"])
async def test_a_failed_call_lasts_until_its_threads_have_ended(client, table, kind, way):
    async def fail(error):
        await until(lambda: table.calls)
        raise error

    async def store(given):
        if table.calls:
            await table.store(given)
        elif way == "own timeout":
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(table.store(given))
                tasks.create_task(fail(TimeoutError))
        elif way == "shield":
            await asyncio.gather(shielded(table.store(given)), fail(ValueError))
        else:
            error = RetryLater(delay_s=0) if way == "sibling" else Reject("no")
            await asyncio.gather(table.store(given), fail(error))

    await send(client, "old")
    await send(client, "new")
    options = {} if kind == "queue" else {"max_attempts": 3, "dead_letter_topic": "dead"}
    async with opened(client, kind) as consumer, asyncio.TaskGroup() as tasks:
        tasks.create_task(consumer.work(store, concurrency=2, retry_delay_s=0.01, **options))
        await until(lambda: table.calls)
        await table.unlock_and_expect("a")
        consumer.stop()


@pytest.mark.parametrize("kind", ["group", "checkpoint", "queue"])
def test_the_next_synchronous_work_waits_for_a_thread_that_was_left(table, kind):
    def unlock_after_another_key():
        wait_for("another key", lambda: "b" in table.rows)
        table.written.wait(CHANCE_S)
        table.unlocked.set()
        table.written.wait(60)
        with suppress(AssertionError):
            wait_for("the new value", lambda: table.rows["a"] == "new", 10)
        consumer.stop()

    def write_and_stop(given):
        stop.set()
        table.write(given)

    stop = threading.Event()
    with quorumlog.connect("memory:") as client, client.producer("in") as producer:
        client.create_topic("in")
        producer.send(b"old", key="a")
        with opened(client, kind) as consumer:
            consumer.work(write_and_stop, concurrency=2, stop=stop, grace_s=0.1)
            producer.send_many([(b"b", b"new"), (b"a", b"new")])
            unlocking = threading.Thread(target=unlock_after_another_key)
            unlocking.start()
            consumer.work(table.write, concurrency=3)
            unlocking.join()
    assert table.rows == {"a": "new", "b": "new"}
