"""One set of tests for the failures of all kinds of handlers. Each reads the events of a store."""

import asyncio
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from itertools import pairwise

import pytest

import quorumlog
from quorumlog import JSON, Codec, Reject, RetryLater, Unavailable
from quorumlog.eventstore import NewEvent
from support.coordinators import on_nodes
from support.gateway_worker import GatewayWorker
from support.waiting import until

KINDS = ["group", "checkpoint", "subscription", "queue"]
all_kinds = pytest.mark.parametrize("kind", KINDS)
with_grpc = pytest.mark.parametrize("kind", [*KINDS, "grpc queue", "grpc group"])
with_grpc_queue = pytest.mark.parametrize("kind", [*KINDS, "grpc queue"])
"""A consumer group of ``JoinGroup`` has no attempts and no dead letters."""


class Service:
    """Calls a handler with the data of each event. All events have one key."""

    def __init__(self, client, kind, cluster=None):
        self.client, self.kind, self._cluster = client, kind, cluster
        self.store = client.event_store("in")
        self.calls, self.done, self._dead = Counter(), [], []

    async def fill(self, count):
        await self.store.append("key", *[NewEvent({"n": n}, "t") for n in range(count)])

    async def dead(self):
        if self.kind in ("subscription", "grpc group"):
            return self._dead
        await asyncio.sleep(2)  # a queue moves them in the background
        async with self.client.consumer("in.g.dead-letters", codec=JSON, follow=False) as letters:
            return [each.value["n"] async for each in letters]

    @asynccontextmanager
    async def running(self, handler, max_attempts=2, codec=JSON, **options):
        async def handle(given):
            data = given.data if self.kind == "subscription" else given.value
            number = data["n"]
            self.calls[number] += 1
            await handler(data)
            self.done.append(number)

        client, options = self.client, {"retry_delay_s": 0.01, **options}
        if self.kind == "queue":
            opened = client.queue("in", "g", codec=codec, max_attempts=max_attempts, ordered=True)
        elif self.kind == "grpc queue":
            queue = {"max_attempts": max_attempts, "ordered": True}
            opened = GatewayWorker(self._cluster, topic="in", group="g", queue=queue, window=3)
        elif self.kind == "grpc group":
            opened = GatewayWorker(self._cluster, topic="in", group="g", partition_window=1)
        elif self.kind == "subscription":
            opened = self.store.subscribe()
            options["on_dead_letter"] = lambda event, _: self._dead.append(event.data["n"])
        else:
            opened = client.consumer("in", codec=codec, **{self.kind: "g"})
            options["dead_letter_topic"] = "in.g.dead-letters"
        if self.kind != "queue":
            options["max_attempts"] = max_attempts
        stop = asyncio.Event()
        async with opened as consumer, asyncio.TaskGroup() as tasks:
            tasks.create_task(consumer.work(handle, stop=stop, **options))
            yield
            stop.set()

    async def run(self, handler, **options):
        """With three events, until the last one is handled."""
        await self.fill(3)
        async with self.running(handler, **options):
            await until(lambda: 2 in self.done, timeout_s=60)


@with_grpc_queue
@on_nodes(1)
async def test_each_attempt_gets_the_value_as_it_is_stored(cluster, client, kind):
    async def handle(data):
        if data.pop("n") == 1:
            raise ConnectionError

    service = Service(client, kind, cluster)
    await service.run(handle, max_attempts=3)
    assert (service.calls[1], service.done, await service.dead()) == (3, [0, 2], [1])


@with_grpc_queue
@on_nodes(1)
async def test_a_rejected_record_gets_one_call(cluster, client, kind):
    async def handle(data):
        if data["n"] == 1:
            raise Reject("no") from Unavailable("the handler has the last word")

    service = Service(client, kind, cluster)
    await service.run(handle)
    assert (service.calls[1], await service.dead()) == (1, [1])


@with_grpc
@pytest.mark.parametrize(
    "error", [RetryLater(), ExceptionGroup("", [KeyError(), RetryLater()]), Unavailable("down")]
)
@on_nodes(1)
async def test_not_now_costs_no_attempt_and_keeps_the_order(cluster, client, kind, error):
    async def handle(data):
        if data["n"] == 1 and service.calls[1] < 6:
            raise error

    service = Service(client, kind, cluster)
    await service.run(handle, max_attempts=1, concurrency=3)
    assert (service.done, await service.dead()) == ([0, 1, 2], [])


@with_grpc
@pytest.mark.parametrize(("delay_s", "least_s", "most_s"), [(None, 1, 10.5), (12, 11.9, 12.5)])
@on_nodes(1)
async def test_the_delays_of_not_now(cluster, client, kind, delay_s, least_s, most_s):
    times_s = []

    async def handle(data):
        times_s.append(cluster.loop.time())
        if times_s[-1] - times_s[0] < 35:
            raise RetryLater(delay_s=delay_s)

    await Service(client, kind, cluster).run(handle, retry_delay_s=1)
    delays_s = [later - each for each, later in pairwise(times_s[:-2])]
    assert least_s - 0.01 <= min(delays_s)
    if kind.startswith("grpc"):  # its default does not grow
        assert max(delays_s) <= least_s + 0.6
    else:
        assert 8 <= max(delays_s) <= most_s


@pytest.mark.parametrize("kind", ["group", "checkpoint", "queue"])
@on_nodes(1)
async def test_a_codec_can_say_not_now(cluster, client, kind):
    refusals = [RetryLater("the registry is down")] * 7

    def decode(data):
        if refusals:
            raise refusals.pop()
        return JSON.decode(data)

    service = Service(client, kind)
    await service.run(lambda _: asyncio.sleep(0), max_attempts=1, codec=Codec(JSON.encode, decode))
    assert (service.done, await service.dead()) == ([0, 1, 2], [])


@all_kinds
@pytest.mark.parametrize("cause", ["cancelled task", "own timeout", "timeout_s"])
@on_nodes(1)
async def test_these_are_attempts_in_a_healthy_cluster(cluster, client, kind, cause):
    async def handle(data):
        if data["n"] == 1 and cause == "own timeout":
            await service.store.wait_for(0, stream="never", timeout_s=1)
        elif data["n"] == 1:
            task = asyncio.create_task(asyncio.sleep(100))
            if cause == "cancelled task":
                task.cancel()
            await task

    service = Service(client, kind)
    await service.run(handle, timeout_s=2)
    assert (service.calls[1], await service.dead()) == (2, [1])


@all_kinds
@pytest.mark.parametrize("call", ["send", "put"])
@on_nodes(1)
async def test_a_timeout_during_an_outage_is_no_attempt(cluster, client, kind, call):
    producer, table = client.producer("t"), client.table("rows")

    async def handle(data):
        if data["n"] == 1 and service.calls[1] == 1:
            node = cluster.leader()
            node.pause()
            cluster.loop.call_later(4, node.resume)
        await (producer.send(b"") if call == "send" else table.put("a", b""))

    service = Service(client, kind)
    async with producer:
        await service.run(handle, max_attempts=1, timeout_s=1.5)
    assert service.calls[1] > 1
    assert (service.done, await service.dead()) == ([0, 1, 2], [])


@with_grpc
@on_nodes(1)
async def test_deployments_cost_no_attempts(cluster, client, kind):
    service = Service(client, kind, cluster)
    await service.fill(1)
    for count in 1, 2:
        async with service.running(lambda _: asyncio.sleep(100), max_attempts=1, grace_s=0.1):
            await until(lambda count=count: service.calls[0] == count)
    assert await service.dead() == []


@all_kinds
@pytest.mark.parametrize("has_own_pool", [False, True])
async def test_a_thread_that_a_timeout_leaves_is_not_overtaken(kind, has_own_pool):
    loop, may_write, writes = asyncio.get_running_loop(), threading.Event(), []
    original = loop.run_in_executor

    def write(number, is_slow):
        if is_slow:
            may_write.wait()
        writes.append(number)

    async def handle(data):
        arguments = write, data["n"], service.calls.total() == 1
        try:
            await asyncio.gather(
                loop.run_in_executor(pool, *arguments)
                if has_own_pool
                else asyncio.to_thread(*arguments)
            )
        finally:
            loop.call_later(0.2, may_write.set)

    with ThreadPoolExecutor() as pool:
        async with quorumlog.connect_async("memory:") as client:
            service = Service(client, kind)
            await service.run(handle, timeout_s=0.1, max_attempts=100)
    assert may_write.is_set()
    assert writes == sorted(writes)
    assert loop.run_in_executor == original


@pytest.mark.parametrize(
    ("batch_size", "error", "raised", "where"),
    [
        (None, KeyError, KeyError, "record in/0@0"),
        (3, KeyError, KeyError, "a batch of 3 records in in/0@0-2"),
        (None, asyncio.CancelledError, RuntimeError, "record in/0@0"),
    ],
)
@on_nodes(1)
async def test_an_error_names_its_record(cluster, client, batch_size, error, raised, where):
    async def handle(_):
        raise error

    await Service(client, "group").fill(3)
    async with client.consumer("in", group="g") as consumer:
        with pytest.raises(raised) as caught:
            await consumer.work(handle, batch_size=batch_size)
    assert caught.value.__notes__ == [f"while handling {where}"]


STUCK = """
import sys, threading, quorumlog
is_stuck = threading.Event()

def handle(record):
    if record.offset == 0:
        is_stuck.set()
        threading.Event().wait()
    is_stuck.wait()
    sys.exit(3)

with quorumlog.connect("memory:") as client:
    client.create_topic("in")
    client.append_at("in", 0, 0, [b"", b""])
    with getattr(client, sys.argv[1])("in", group="g") as consumer:
        consumer.work(handle, concurrency=2, grace_s=0.1)
"""


@pytest.mark.slow
@pytest.mark.parametrize("method", ["consumer", "queue"])
def test_a_stuck_thread_does_not_keep_a_failed_process_alive(method):
    done = subprocess.run([sys.executable, "-c", STUCK, method], timeout=100, check=False)
    assert done.returncode == 3
