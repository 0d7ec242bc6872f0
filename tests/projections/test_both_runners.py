"""The rules for stopping and waiting, which the synchronous and the asyncio runner share."""

import asyncio
import inspect
import math
import threading

import pytest

import quorumlog
from projections.read_models import counting_orders, orders_in
from quorumlog.eventstore import NewEvent
from quorumlog.projections import AsyncProjectionRunner, ProjectionRunner
from support.waiting import until


async def call(method, *arguments, **named):
    if inspect.iscoroutinefunction(method):
        return await method(*arguments, **named)
    return await asyncio.to_thread(method, *arguments, **named)


def order():
    return NewEvent({"customer": "Ada"}, "order-placed")


@pytest.fixture(params=[ProjectionRunner, AsyncProjectionRunner])
def runner_class(request):
    return request.param


@pytest.fixture
async def store(runner_class):
    if runner_class is ProjectionRunner:
        opened = quorumlog.open_event_store(None)
    else:
        opened = await quorumlog.open_event_store_async(None)
    await call(opened.append, "orders", order())
    yield opened
    await call(opened.close)


async def test_an_applied_event_needs_no_time(runner_class, store, path):
    runner = runner_class(counting_orders(), store, path)
    await call(runner.catch_up)
    await call(runner.wait_for, 0, timeout_s=0)


async def test_a_timeout_can_be_infinite(runner_class, store, path):
    runner = runner_class(counting_orders(), store, path)
    await call(runner.start)
    waiting = asyncio.create_task(call(runner.wait_for, 1, timeout_s=math.inf))
    await until(lambda: runner._projection_loop.waiters)
    await call(store.append, "orders", order())
    await waiting
    await call(runner.stop)


async def test_a_timeout_of_the_database_is_not_taken_for_that_of_the_wait(runner_class, store):
    def connect():
        raise TimeoutError("of the database")

    runner = runner_class(counting_orders(), store, connect)
    with pytest.raises(TimeoutError):
        await call(runner.run)
    with pytest.raises(TimeoutError, match=r"^of the database$"):
        await call(runner.wait_for, 0)


@pytest.mark.parametrize("method", ["start", "run", "catch_up"])
async def test_stop_waits_only_for_a_thread_or_task_of_the_runner(
    runner_class, store, path, method
):
    """Otherwise released programs stop it in a thread that their handlers need."""
    waits = method == "start" or (runner_class, method) == (AsyncProjectionRunner, "run")
    entered, released = threading.Event(), threading.Event()

    def hold(*_):
        entered.set()
        released.wait()

    runner = runner_class(counting_orders(before=hold), store, path)
    running = asyncio.create_task(call(getattr(runner, method)))
    await until(lambda: entered.is_set() and (method != "start" or running.done()))
    stopping = asyncio.create_task(call(runner.stop))
    early, _ = await asyncio.wait([stopping], timeout=0.05 if waits else 30)
    released.set()
    await asyncio.gather(stopping, running)
    assert bool(early) != waits
    assert orders_in(path) == {"Ada": 1}


@pytest.mark.parametrize("method", ["run", "catch_up"])
async def test_a_runner_can_be_stopped_at_once_and_repeatedly(runner_class, store, path, method):
    runner = runner_class(counting_orders(), store, path)
    running = asyncio.create_task(call(getattr(runner, method)))
    stops = []
    for _ in range(10):
        stops.append(asyncio.create_task(call(runner.stop)))
        await asyncio.sleep(0)
    await asyncio.wait([running, *stops])
    assert not running.cancelled()
    await running
    with pytest.raises(quorumlog.Closed):
        await call(runner.wait_for, 9, timeout_s=30)


@pytest.mark.parametrize("runner_class", [AsyncProjectionRunner])
@pytest.mark.parametrize("method", ["start", "run", "catch_up"])
async def test_no_caller_waits_for_a_runner_that_was_cancelled_at_once(store, path, method):
    runner = AsyncProjectionRunner(counting_orders(), store, path)
    running = asyncio.create_task(getattr(runner, method)())
    await asyncio.sleep(0)
    running.cancel()
    await asyncio.wait([running])
    assert running.cancelled()
    with pytest.raises(quorumlog.Closed):
        await runner.wait_for(9, timeout_s=0)
