"""The event loop in virtual time: timers, processes, and errors that end a run."""

import asyncio
import gc
import inspect
import warnings
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack

import pytest

from sim.loop import (
    Deadlock,
    Livelock,
    SimLoop,
    SimulationError,
    UnhandledError,
    VirtualTimeout,
)
from sim.process import Process


@pytest.fixture
def loop() -> Iterator[SimLoop]:
    loop = SimLoop(end_s=1000.0)
    yield loop
    loop.dispose()


def test_sleeping_advances_virtual_time(loop: SimLoop) -> None:
    loop.run_until_complete(asyncio.sleep(500))
    assert loop.time() == 500


def test_timers_for_the_same_moment_fire_in_the_order_they_were_set(loop: SimLoop) -> None:
    fired: list[int] = []
    for number in range(50):
        loop.call_at(7.0, fired.append, number)
    loop.run_until_complete(asyncio.sleep(8))
    assert fired == list(range(50))


def test_timeouts_queues_and_task_groups_work(loop: SimLoop) -> None:
    async def work() -> list[object]:
        queue: asyncio.Queue[int] = asyncio.Queue()
        results: list[object] = []
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(queue.get(), 3)
        results.append(loop.time())
        async with asyncio.TaskGroup() as group:
            group.create_task(queue.put(5))
            taken = group.create_task(queue.get())
        results.append(taken.result())
        return results

    assert loop.run_until_complete(work()) == [3.0, 5]


def test_an_unhandled_error_of_a_task_ends_the_run(loop: SimLoop) -> None:
    async def fail() -> None:
        raise ValueError("not handled")

    loop.spawn(Process("p"), fail(), "work")
    with pytest.raises(UnhandledError, match="not handled"):
        loop.run_until_complete(asyncio.sleep(1))


def test_an_error_of_a_callback_ends_the_run(loop: SimLoop) -> None:
    loop.call_later(1, int, "no number")
    with pytest.raises(UnhandledError, match="no number"):
        loop.run_until_complete(asyncio.sleep(2))


def test_a_deadlock_ends_the_run(loop: SimLoop) -> None:
    with pytest.raises(Deadlock):
        loop.run_until_complete(loop.create_future())


def test_a_run_ends_at_its_time_limit(loop: SimLoop) -> None:
    with pytest.raises(VirtualTimeout):
        loop.run_until_complete(asyncio.sleep(1001))


def test_a_livelock_ends_the_run(loop: SimLoop) -> None:
    async def spin() -> None:
        while True:
            await asyncio.sleep(0)

    with pytest.raises(Livelock):
        loop.run_until_complete(spin())


def test_starting_a_thread_raises_an_error(loop: SimLoop) -> None:
    with pytest.raises(SimulationError, match="Executor"):
        loop.run_until_complete(asyncio.to_thread(int))


def test_a_killed_process_does_not_run_its_finally_blocks(loop: SimLoop) -> None:
    lines: list[str] = []

    async def work() -> None:
        try:
            while True:
                await asyncio.sleep(1)
                lines.append("alive")
        finally:
            lines.append("cleaned up")

    process = Process("p")
    loop.spawn(process, work(), "work")
    loop.call_at(2.5, process.kill)
    loop.run_until_complete(asyncio.sleep(10))
    assert lines == ["alive", "alive"]


def test_a_generator_that_a_killed_process_has_dropped_causes_no_warning() -> None:
    async def numbers() -> AsyncIterator[int]:
        yield 1

    async def work(process: Process) -> None:
        await anext(numbers())
        process.kill()

    loop, process = SimLoop(), Process("p")
    loop.spawn(process, work(process), "work")
    loop.run_until_complete(asyncio.sleep(1))
    loop.dispose()
    with warnings.catch_warnings(record=True, action="always") as caught:
        del loop, process
        gc.collect()
    assert not caught


def test_a_task_that_an_exit_stack_creates_too_late_causes_no_warning() -> None:
    async def close() -> None:
        await asyncio.create_task(asyncio.sleep(1))

    async def work() -> None:
        async with AsyncExitStack() as stack:
            stack.push_async_callback(close)
            stack.push_async_callback(close)
            await asyncio.sleep(100)

    loop = SimLoop()
    loop.spawn(Process("p"), work(), "work")
    loop.run_until_complete(asyncio.sleep(1))
    with warnings.catch_warnings(record=True, action="always") as caught:
        loop.dispose()
        del loop
        gc.collect()
    assert not caught


def test_a_resumed_process_continues(loop: SimLoop) -> None:
    times: list[float] = []

    async def work() -> None:
        for _ in range(3):
            await asyncio.sleep(1)
            times.append(loop.time())

    process = Process("p")
    loop.spawn(process, work(), "work")
    loop.call_at(1.5, process.pause)
    loop.call_at(6.0, loop.resume, process)
    loop.run_until_complete(asyncio.sleep(10))
    assert times == [1.0, 6.0, 7.0]


def test_a_task_that_is_started_after_the_end_does_not_warn_later() -> None:
    loop, failures = SimLoop(), []
    late = asyncio.sleep(0)

    async def keep_failure() -> None:
        try:
            await asyncio.sleep(10)
        finally:
            try:
                await asyncio.create_task(late)
            except RuntimeError as error:
                failures.append(error)

    _task = loop.create_task(keep_failure())
    loop.run_until_complete(asyncio.sleep(1))
    loop.dispose()
    assert failures
    assert inspect.getcoroutinestate(late) == inspect.CORO_CLOSED
