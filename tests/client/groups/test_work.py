"""``Queue.work`` with asyncio."""

import asyncio
from concurrent.futures import Future
from contextlib import asynccontextmanager
from contextvars import ContextVar

import pytest

from quorumlog import JSON, InvalidArgument, Reject
from support.coordinators import on_nodes
from support.group_members import drain, fill, letters, send
from support.waiting import until


@asynccontextmanager
async def working(queue, handler, **options):
    stop = asyncio.Event()
    async with queue:
        task = asyncio.create_task(queue.work(handler, stop=stop, **options))
        yield task
        stop.set()
        await asyncio.wait([task])
        assert task.cancelled() or task.result() is None


@on_nodes(1)
async def test_as_many_handlers_run_as_concurrency_says(cluster, client):
    async def handle(job):
        begun.append(job.offset)
        await asyncio.sleep(1)

    begun = []
    await fill(client, "in", 1, 7)
    async with working(client.queue("in", "g"), handle, concurrency=3):
        await asyncio.sleep(1.5)
        assert sorted(begun) == list(range(6))
    async with client.queue("in", "g") as queue:
        assert await drain(queue) == [(6, 1)]


@on_nodes(1)
async def test_the_delay_doubles_up_to_its_limit(cluster, client):
    async def handle(job):
        times_s.append(cluster.loop.time())
        raise KeyError("k")

    times_s = []
    await fill(client, "in", 1, 1)
    async with working(client.queue("in", "g", max_attempts=4), handle, max_retry_delay_s=3):
        await until(lambda: len(times_s) == 4)
    assert [int(times_s[at + 1] - times_s[at]) for at in range(3)] == [1, 2, 3]
    assert await letters(client) == [(0, 4, "KeyError: 'k'")]


@on_nodes(1)
async def test_each_way_to_end_a_handler_has_its_outcome(cluster, client):
    async def handle(job):
        if job.value == "reject":
            raise Reject("no")
        if job.value == "slow":
            await asyncio.sleep(10)
        if job.value == "cancelled":
            raise asyncio.CancelledError
        if job.value == "own":
            await job.accept()
            raise KeyError

    await fill(client, "in", 1)
    await send(client, "in", [b'"reject"', b"{", b'"slow"', b'"cancelled"', b'"own"', b"1"])
    queue = client.queue("in", "g", max_attempts=2, codec=JSON)
    async with working(queue, handle, timeout_s=0.5, retry_delay_s=0):
        await asyncio.sleep(2)
    rejected, undecodable, slow, cancelled = sorted(await letters(client))
    assert (rejected, undecodable[:2], cancelled) == (
        (0, 1, "no"),
        (1, 1),
        (3, 2, "CancelledError"),
    )
    assert slow == (2, 2, "the handler has not ended within 0.5 s")
    assert (await client.group("g").describe()).lag == 0


@on_nodes(1)
async def test_attempts_that_a_stop_or_a_cancellation_cuts_off_do_not_count(cluster, client):
    async def handle(job):
        await asyncio.sleep(1 + 10 * job.offset)

    await fill(client, "in", 1, 2)
    async with working(client.queue("in", "g"), handle, concurrency=2, grace_s=2):
        await asyncio.sleep(0.5)
    async with working(client.queue("in", "g"), handle) as task:
        await asyncio.sleep(0.5)
        task.cancel()
    async with client.queue("in", "g") as queue:
        assert await drain(queue) == [(1, 1)]


@pytest.mark.parametrize("suspends", [False, True])
@on_nodes(1)
async def test_a_task_serves_many_jobs_and_they_begin_in_order(cluster, client, suspends):
    async def handle(job):
        begun.append(job.offset)
        tasks.add(asyncio.current_task())
        if suspends:
            await asyncio.sleep(0)

    begun, tasks = [], set()
    await fill(client, "in", 1, 500)
    async with working(client.queue("in", "g"), handle, concurrency=4):
        await until(lambda: len(begun) == 500)
    assert begun == list(range(500))
    assert len(tasks) < 100


@on_nodes(1)
async def test_jobs_that_have_a_slot_do_not_begin_after_a_stop(cluster, client):
    async def handle(job):
        begun.append(job.offset)
        queue.stop()

    begun = []
    await fill(client, "in", 1, 3)
    async with client.queue("in", "g") as queue:
        await queue.work(handle, concurrency=3)
    async with client.queue("in", "g") as other:
        assert (begun, await drain(other)) == ([0], [(1, 1), (2, 1)])


@on_nodes(1)
async def test_a_job_that_waits_for_an_earlier_call_of_its_key_is_given_back(cluster, client):
    async def handle(job):
        begun.append(job.offset)
        return thread

    begun, thread = [], Future()
    thread.set_running_or_notify_cancel()
    await fill(client, "in", 1)
    await send(client, "in", [(b"k", b"")])
    async with client.queue("in", "g", ordered=True) as queue:
        for _ in range(2):
            cluster.loop.call_later(3, (stop := asyncio.Event()).set)
            await queue.work(handle, stop=stop, grace_s=1)
    async with client.queue("in", "g", ordered=True) as other:
        assert (begun, await drain(other)) == ([0], [(0, 1)])


@on_nodes(1)
async def test_work_takes_no_job_if_it_is_stopped_already_or_has_wrong_arguments(cluster, client):
    async def handle(job):
        raise AssertionError

    await fill(client, "in", 1, 1)
    async with client.queue("in", "g") as queue:
        for wrong in (
            {"handler": print},
            {"concurrency": 0},
            {"retry_delay_s": -1},
            {"timeout_s": "1"},
            {"grace_s": None},
            {"stop": True},
        ):
            with pytest.raises(InvalidArgument):
                await queue.work(**{"handler": handle} | wrong)
        (stop := asyncio.Event()).set()
        await queue.work(handle, stop=stop)
        assert await drain(queue) == [(0, 1)]


class Panic(BaseException):
    pass


class Unprintable(Exception):
    def __str__(self):
        raise TypeError


class UnprintableReject(Unprintable, Reject):
    pass


@on_nodes(1)
async def test_neither_variables_nor_cancellations_reach_the_next_job(cluster, client):
    async def handle(job):
        seen.append((tenant.get(), user.get(None)))
        if job.offset == 0:
            asyncio.current_task().cancel()
        elif job.offset == 1:
            tenant.set("of a job")
        elif job.offset == 2:
            user.set("of a job")
        else:
            await asyncio.sleep(1)

    seen, tenant, user = [], ContextVar("tenant"), ContextVar("user")
    tenant.set("of the program")
    await fill(client, "in", 1, 4)
    async with working(client.queue("in", "g", max_attempts=1), handle):
        await until(lambda: len(seen) == 4)
    assert seen == [("of the program", None)] * 4
    assert await letters(client) == []


@on_nodes(1)
async def test_unusual_exceptions_are_failed_attempts(cluster, client):
    async def handle(job):
        raise errors[job.offset]

    errors = [
        Unprintable(),
        UnprintableReject(),
        StopIteration(),
        ExceptionGroup("tasks", [Reject("no")]),
        ExceptionGroup("tasks", [OSError(), KeyError()]),
        BaseExceptionGroup("tasks", [asyncio.CancelledError()]),
    ]
    await fill(client, "in", 1, len(errors))
    async with working(client.queue("in", "g", max_attempts=2), handle, retry_delay_s=0):
        await asyncio.sleep(2)
    assert sorted(await letters(client)) == [
        (0, 2, "Unprintable: <Unprintable without a text>"),
        (1, 1, "<UnprintableReject without a text>"),
        (2, 2, "RuntimeError: coroutine raised StopIteration"),
        (3, 1, "no"),
        (4, 2, "ExceptionGroup: tasks (2 sub-exceptions)"),
        (5, 2, "CancelledError"),
    ]


@on_nodes(1)
async def test_an_error_that_is_no_exception_is_raised_and_only_its_attempt_counts(cluster, client):
    async def handle(job):
        await asyncio.sleep(1 + 100 * job.offset)
        raise error

    await fill(client, "in", 1, 2)
    for error in (Panic(), SystemExit(0), KeyboardInterrupt(), GeneratorExit()):
        async with client.queue("in", "g") as queue:
            with pytest.raises(type(error)):
                await queue.work(handle, concurrency=2, retry_delay_s=0, grace_s=1)
    async with client.queue("in", "g") as queue:
        assert sorted(await drain(queue)) == [(0, 5), (1, 1)]


@on_nodes(1)
async def test_a_handler_that_fails_when_it_is_cut_off_keeps_its_attempt(cluster, client):
    async def handle(job):
        try:
            await asyncio.sleep(100)
        finally:
            raise ConnectionError

    await fill(client, "in", 1, 1)
    async with working(client.queue("in", "g", max_attempts=1), handle, grace_s=1):
        await asyncio.sleep(1)
    async with client.queue("in", "g") as queue:
        assert await drain(queue) == [(0, 1)]


@pytest.mark.parametrize("log_messages", [False, True])
def test_messages_that_may_quote_a_record_are_logged_only_on_request(log_messages, caplog):
    @on_nodes(1)
    async def fail(cluster, client):
        async def handle(job):
            if job.offset == 0:
                return {}["customer_id"]
            try:
                return {}[job.value.decode()]
            finally:
                int(job.value)

        await fill(client, "in", 1)
        await send(client, "in", [b"", b"secret"])
        queue = client.queue("in", "g", max_attempts=1)
        async with working(queue, handle, log_messages=log_messages):
            await asyncio.sleep(1)

    fail()
    first, second = (each for each in caplog.records if each.event == "job_failed")
    error = "KeyError: 'customer_id'" if log_messages else "KeyError"
    assert first.values["error"] == error
    assert first.exc_text.endswith(f"\n{error}")
    assert 'return {}["customer_id"]' in first.exc_text
    assert ("KeyError: 'secret'" in second.exc_text) == log_messages
    assert ("secret" in second.getMessage()) == ("secret" in caplog.text) == log_messages
