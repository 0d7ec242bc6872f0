"""Handler threads begin calls without the event loop. Here each test takes the steps of the threads
itself, in virtual time, so the event loop runs only where the test awaits."""

import asyncio
import threading
from collections import deque
from contextlib import asynccontextmanager
from contextvars import Context, ContextVar
from unittest.mock import patch

import pytest

from _shared.handlers.test_backlogs import fill, reader, remaining
from quorumlog import JSON, RetryLater, UndecodableValue
from quorumlog._base.runtime.metrics import Histogram
from quorumlog._shared.handlers.calls import MAX_RUN_S
from quorumlog._shared.handlers.outputs import Output, current_outputs
from quorumlog._shared.handlers.runner import InThreads, Runner
from support.coordinators import on_nodes
from support.waiting import until

COUNT = 20


class Threads:
    """Stands in for the pool."""

    def __init__(self, handler):
        self.handler = handler
        self.waiting = deque()
        self.submit = self.waiting.append
        self.seen = []

    def handle(self, record):
        self.seen.append(record.offset)
        self.handler(record)

    def run(self, count=None):
        """Run that many calls, or all, including those that begin meanwhile."""
        while self.waiting and count != 0:
            Context().run(self.waiting.popleft())  # a thread inherits no variables
            count = count and count - 1

    async def run_to_end(self):
        while not self.work.done():
            self.run()
            await asyncio.sleep(0.01)
        await self.work


async def never_called(_):
    raise AssertionError


@asynccontextmanager
async def working(consumer, handler=lambda _: None, **options):
    """Yields when the first calls wait for threads."""
    threads, run = Threads(handler), Runner.run

    def run_in_threads(runner, _, call_back):
        threads.runner, runner.can_cancel = runner, False
        return run(runner, InThreads(threads, threads.handle), call_back)

    with patch.object(Runner, "run", run_in_threads):
        threads.work = asyncio.create_task(consumer.work(never_called, concurrency=2, **options))
        await until(lambda: threads.waiting)
    yield threads
    assert threads.work.done()


@pytest.mark.parametrize("keys", [0, 1, 3])
@on_nodes(1)
async def test_threads_need_no_event_loop_between_records(cluster, client, keys):
    variable = ContextVar("variable")

    def handle(_):
        assert variable.get() == "of the caller"
        variable.set("of a handler")

    await fill(client, COUNT, keys=keys)
    variable.set("of the caller")
    async with reader(client) as consumer, working(consumer, handle) as threads:
        durations = threads.runner._scheduler._reports._durations = Histogram()
        threads.run()
        assert threads.seen == list(range(COUNT))
        await threads.run_to_end()
    assert sum(durations.counts) == COUNT
    assert await remaining(client) == []


@on_nodes(1)
async def test_a_codec_has_the_variables_of_the_caller_at_each_retry(cluster, client):
    variable, found = ContextVar("variable"), []

    class Noting:
        encode = JSON.encode

        def decode(self, data):
            found.append(variable.get(None))

    def handle(_):
        if len(threads.seen) < 4:
            raise RetryLater(delay_s=0.01)

    await fill(client, 1)
    variable.set("of the caller")
    async with reader(client, codec=Noting()) as consumer, working(consumer, handle) as threads:
        await threads.run_to_end()
    assert found == ["of the caller"] * 4


@on_nodes(1)
async def test_a_slow_record_holds_up_only_its_key_and_the_commit(cluster, client):
    await fill(client, COUNT, keys=2)
    async with reader(client) as consumer, working(consumer, grace_s=1) as threads:
        threads.waiting.popleft()
        threads.run()
        assert threads.seen == list(range(1, COUNT, 2))
        consumer.stop()
        await threads.run_to_end()
    assert await remaining(client) == list(range(0, COUNT, 2))


@on_nodes(1)
async def test_threads_wait_for_an_event_loop_that_is_late(cluster, client):
    await fill(client, COUNT, keys=1)
    async with reader(client) as consumer, working(consumer) as threads:
        threads.run(3)
        with patch.object(threads.runner, "now_s", lambda: cluster.loop.time() + 2 * MAX_RUN_S):
            threads.run()
        assert threads.seen == [0, 1, 2, 3]
        await threads.run_to_end()
    assert threads.seen == list(range(COUNT))


@pytest.mark.parametrize("cause", ["stop", "failure", "pause", "lost lease"])
@on_nodes(1)
async def test_threads_begin_no_call_after(cluster, client, cause):
    def handle(record):
        if record.offset == 4 and not has_happened:
            has_happened.append(True)
            causes[cause]()

    await fill(client, COUNT, keys=0)
    consumer, has_happened = reader(client), []
    causes = {
        "stop": consumer.stop,
        "failure": lambda: 1 / 0,
        "pause": consumer.pause,
        "lost lease": lambda: consumer._member.leave("a test"),
    }
    async with consumer, working(consumer, handle) as threads:
        threads.run()
        assert threads.seen == list(range(6))  # the other handler had its call already
        if cause != "failure":
            consumer.stop()
        await asyncio.gather(threads.run_to_end(), return_exceptions=True)
        assert threads.seen == list(range(6))
    first = {"failure": [4], "lost lease": list(range(6))}.get(cause, [])
    assert await remaining(client) == [*first, *range(6, COUNT)]


@on_nodes(1)
async def test_a_seek_sees_what_threads_have_just_handled(cluster, client):
    await fill(client, COUNT, keys=1)
    async with reader(client) as consumer, working(consumer) as threads:
        threads.run(5)
        consumer._member._readers.seek(("in", 0), 2)  # `seek` would await the event loop first
        await threads.run_to_end()
    assert threads.seen == [*range(6), *range(2, COUNT)]


@on_nodes(1)
async def test_a_revocation_commits_what_threads_have_just_handled(cluster, client):
    await fill(client, COUNT, keys=1)
    async with reader(client) as consumer, working(consumer) as threads:
        threads.run(5)
        await threads.runner._scheduler.release([("in", 0)], 0)
        assert consumer.position("in", 0) == 5
        threads.run()
        assert threads.seen == list(range(5))
        await threads.run_to_end()
    assert threads.seen == list(range(COUNT))


@pytest.mark.parametrize("fails", [False, True])
@on_nodes(1)
async def test_a_thread_leaves_its_call_to_an_event_loop_that_has_the_lock(cluster, client, fails):
    def handle(record):
        if fails and threads.seen == [0]:
            raise RetryLater

    await fill(client, COUNT, keys=1)
    async with reader(client) as consumer, working(consumer, handle) as threads:
        runner = threads.runner
        with runner.lock:
            calls = list(runner.calls)
            thread = threading.Thread(target=threads.run)
            thread.start()
            thread.join(20)
            with runner.lock:
                assert (thread.is_alive(), list(runner.calls)) == (False, calls)
        await threads.run_to_end()
    assert threads.seen == [0] * fails + list(range(COUNT))


@on_nodes(1)
async def test_the_successors_of_a_lost_output_are_repeated_with_it(cluster, client):
    output = Output(None)

    def handle(record):
        if record.offset == 3:
            current_outputs.get().add(output)

    await fill(client, COUNT, keys=1)
    async with reader(client) as consumer, working(consumer, handle) as threads:
        threads.run()
        assert len(threads.seen) == COUNT
        await consumer.commit()
        output.end(KeyError())
        with pytest.raises(KeyError):
            await threads.run_to_end()
    assert await remaining(client) == list(range(3, COUNT))


@pytest.mark.parametrize("cause", [RetryLater, UndecodableValue])
@on_nodes(1)
async def test_threads_neither_decode_nor_pass_on_an_undecodable_record(cluster, client, cause):
    def handle(record):
        assert record.value.pop() == record.offset
        if cause is RetryLater and threads.seen == [0]:
            raise RetryLater(delay_s=0)

    await fill(client, COUNT, keys=0)
    if cause is UndecodableValue:
        await client.append_at("in", 0, COUNT, [b"{"])
    async with (
        reader(client) as consumer,
        working(consumer, handle, dead_letter_topic="d") as threads,
    ):
        while len(threads.seen) < 4:
            waiting_count = len(threads.waiting)
            threads.run(1)
            assert len(threads.waiting) == waiting_count - 1
            await until(lambda: len(threads.waiting) == 2)
            if threads.seen.count(0) == 2:
                break
        await threads.run_to_end()
    assert sorted(threads.seen) == [0] * (cause is RetryLater) + list(range(COUNT))


@on_nodes(1)
async def test_a_thread_that_outlasts_the_work_keeps_its_key_and_finishes_nothing(cluster, client):
    await fill(client, COUNT, keys=2)
    async with reader(client) as consumer:
        async with working(consumer, lambda _: 1 / 0, grace_s=1) as first:
            late = first.waiting.popleft()
            with pytest.raises(ZeroDivisionError):
                await first.run_to_end()
        assert not consumer._member.services.readers.outputs.shared._in_flight
        async with working(consumer) as second:
            second.run()
            await asyncio.sleep(1)
            second.run()
            assert second.seen == list(range(1, COUNT, 2))
            late()
            await second.run_to_end()
    assert (first.seen, list(first.waiting)) == ([1], [])
    assert second.seen[COUNT // 2 :] == list(range(0, COUNT, 2))


@on_nodes(1)
async def test_an_error_between_two_calls_ends_the_work(cluster, client):
    await fill(client, COUNT, keys=1)
    async with reader(client) as consumer, working(consumer) as threads:
        with patch.object(threads.runner._scheduler._backlog, "take", side_effect=MemoryError):
            threads.run()
        with pytest.raises(MemoryError):
            await threads.run_to_end()
    assert await remaining(client) == list(range(1, COUNT))
