"""Handlers and callbacks of each kind run to their end, or are refused."""

import asyncio
import functools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar

import pytest

from quorumlog import AsyncClient, Client, InvalidArgument, RetryLater
from quorumlog.testing import MemoryNode
from support import function_kinds as kinds
from support.function_kinds import KINDS
from support.waiting import wait_for

FOR_THREADS = kinds.PLAIN | kinds.WITH_OWN_LOOP
FOR_TASKS = (kinds.ASYNC | kinds.HIDDEN_ASYNC | kinds.WITH_OWN_LOOP).keys() - {
    "lambda with coroutine"
}
EACH_KIND = [
    kind if kind.startswith("decorat") else pytest.param(kind, marks=pytest.mark.slow)
    for kind in KINDS
]
TENANT: ContextVar[str] = ContextVar("tenant", default="none")


@pytest.fixture(scope="module")
def node():
    with MemoryNode() as node, Client(node.address) as client:
        client.create_topic("in")
        with client.producer("in") as producer:
            producer.send_many([b"0", b"1"])
        yield node


@pytest.fixture
def client(node):
    with Client(node.address) as client:
        yield client
        client.group("g").delete()


def check_untouched(client):
    with client.queue("in", "g") as queue:
        assert [queue.get(20).attempt for _ in range(2)] == [1, 1]


def work_in_tasks(node, make_handler, body=lambda job: None):
    """Work until ``body`` has run for both jobs."""

    async def work():
        loop, stop, done = asyncio.get_running_loop(), asyncio.Event(), []

        def run(job):
            done.append(body(job))
            if len(done) == 2:
                loop.call_soon_threadsafe(stop.set)

        async with AsyncClient(node.address) as client, client.queue("in", "g") as queue:
            await asyncio.wait_for(queue.work(make_handler(run), stop=stop), 20)
        return done

    return asyncio.run(work())


def work_in_threads(client, make_handler, body=lambda job: None):
    def run(job):
        done.append(body(job))
        if len(done) == 2:
            stop.set()

    stop, done = threading.Event(), []
    with client.queue("in", "g") as queue:
        queue.work(make_handler(run), stop=stop)
    return done


@pytest.mark.long
@pytest.mark.parametrize("kind", EACH_KIND)
def test_handler_in_a_task(node, client, kind):
    if kind in FOR_TASKS:
        work_in_tasks(node, KINDS[kind])
        assert client.group("g").describe().lag == 0
    else:
        with pytest.raises(InvalidArgument, match=r"`async def`|`yield`"):
            work_in_tasks(node, KINDS[kind])
        check_untouched(client)


@pytest.mark.long
@pytest.mark.parametrize("kind", EACH_KIND)
def test_handler_in_a_thread(client, kind):
    if kind in FOR_THREADS:
        work_in_threads(client, KINDS[kind])
        assert client.group("g").describe().lag == 0
    else:
        with pytest.raises(InvalidArgument, match=r"`async`|`yield`"):
            work_in_threads(client, KINDS[kind])
        check_untouched(client)


@pytest.mark.parametrize("then", [lambda it: it, asyncio.ensure_future, asyncio.run])
def test_decorated_handler_has_the_variables_of_its_decorator_and_can_settle(node, client, then):
    def make_handler(run):
        async def handle(job):
            await job.reject(TENANT.get())
            run(job)

        @functools.wraps(handle)
        def wrapper(job):
            TENANT.set(f"{TENANT.get()}, then {job.offset}")
            coroutines.append(coroutine := handle(job))
            return then(coroutine)

        return wrapper

    coroutines = []
    work_in_tasks(node, make_handler)
    for each in coroutines:
        each.close()  # otherwise the collector warns of the call in a thread, at any later moment
    group = client.group("g")
    letters = wait_for("dead letters", lambda: list(group.dead_letters("in"))[1:])
    assert letters[0].reason == "none, then 1"


def test_each_job_in_a_thread_has_a_copy_of_the_context(client):
    def body(job):
        return TENANT.set("of a job").old_value

    token = TENANT.set("of the program")
    assert work_in_threads(client, lambda run: run, body) == ["of the program"] * 2
    TENANT.reset(token)


@pytest.mark.long
@pytest.mark.parametrize("is_async", [False, True])
def test_a_job_waits_for_the_executor_of_its_decorator(node, client, is_async):
    def fail_once(job):
        if (job.offset, job.attempt) == (0, 1):
            raise OSError
        return job.offset, job.attempt

    def make_handler(run):
        async def handle(job):
            run(job)

        if is_async:
            return functools.wraps(handle)(lambda job: pool.submit(asyncio.run, handle(job)))
        return functools.partial(pool.submit, run)

    work, where = (work_in_tasks, node) if is_async else (work_in_threads, client)
    with ThreadPoolExecutor() as pool:
        done = work(where, make_handler, fail_once)
    assert sorted(done) == [(0, 2), (1, 1)]


@pytest.mark.parametrize("kind", ["async method", *kinds.HIDDEN_ASYNC, "decorated generator"])
def test_callback_of_a_group_in_a_thread_that_does_not_run_is_refused(node, kind):
    with (
        Client(node.address) as client,
        pytest.raises(InvalidArgument, match=r"`async`|`yield`"),
        client.consumer(
            "in", group="other", on_assigned=KINDS[kind](print), auto_commit_s=5
        ) as consumer,
    ):
        next(consumer)


@pytest.mark.parametrize("kind", ["async decorator without await", "decorated async generator"])
def test_callback_of_a_group_in_a_task(node, kind):
    async def read():
        async with (
            AsyncClient(node.address) as client,
            client.consumer(
                "in", group="other", on_assigned=KINDS[kind](calls.append), auto_commit_s=5
            ) as consumer,
        ):
            await anext(consumer)

    calls = []
    if kind in FOR_TASKS:
        asyncio.run(read())
        assert calls == [[("in", 0)]]
    else:
        with pytest.raises(InvalidArgument, match="on_assigned is a generator"):
            asyncio.run(read())


@pytest.mark.parametrize("start", ["task", "thread"])
@pytest.mark.parametrize("is_decorated", [False, True])
def test_a_job_fails_with_the_future_that_its_handler_returns(node, client, start, is_decorated):
    def fail():
        raise RetryLater(delay_s=0)

    def make_handler(run):
        async def handle(job):
            if job.offset in failed:
                return run(job)
            failed.add(job.offset)
            if start == "thread":
                return pool.submit(fail)
            return asyncio.create_task(asyncio.to_thread(fail))

        return functools.wraps(handle)(lambda job: handle(job)) if is_decorated else handle

    failed = set()
    with ThreadPoolExecutor(1) as pool:
        assert sorted(work_in_tasks(node, make_handler, lambda job: job.offset)) == [0, 1]


async def test_synchronous_work_does_not_finish_a_record_with_a_task(client):
    """As in a notebook, whose event loop cannot run the task until ``work`` has returned."""
    pending = asyncio.get_running_loop().create_future()
    with (
        client.consumer("in", group="g", follow=False) as consumer,
        pytest.raises(InvalidArgument, match="AsyncClient"),
    ):
        consumer.work(lambda record: pending)
    offsets = []
    with client.consumer("in", group="g", follow=False) as consumer:
        consumer.work(lambda record: offsets.append(record.offset))
    assert offsets == [0, 1]
