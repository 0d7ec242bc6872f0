"""The sweeps of ``support/interruptions.py`` find planted bugs, and accept correct code."""

import asyncio
import threading
from pathlib import Path
from typing import Any

import pytest

import quorumlog
from support.interruptions import Ledger, await_points, signal_points, watchdog

_READER = """
import asyncio

class Reader:
    position = 0

    def correct(self):
        return self._take()

    def _take(self):
        item = abs(self.position)
        self.position += 1
        return item

    def calls_a_builtin(self):
        return abs(self._take())

    def calls_a_class(self):
        return int(self._take())

    def calls_a_function(self):
        return (lambda item: item)(self._take())

    def loops(self):
        item = self._take()
        for _ in (1, 2):
            pass
        return item

    def swallows(self):
        try:
            return self._take()
        except OSError:
            return self._take()

    def waits(self, lock):
        lock.acquire(True, 0.001)

    async def awaits(self, future):
        return await future

    async def swallows_cancellation(self):
        try:
            await asyncio.sleep(0)
        except asyncio.CancelledError:
            pass
"""


def _reader() -> Any:
    names: dict[str, Any] = {}
    exec(compile(_READER, Path(quorumlog.__file__).with_name("planted.py"), "exec"), names)
    return names["Reader"]()


def _sweep(method: str) -> None:
    for point in signal_points(sample=100):
        read, ledger = getattr(_reader(), method), Ledger(range(2))
        with point:
            ledger.add(read())
        while not ledger.is_complete:
            ledger.add(read())
        ledger.check()


def test_the_return_of_a_python_function_is_no_point() -> None:
    _sweep("correct")


@pytest.mark.parametrize("bug", ["calls_a_builtin", "calls_a_class", "calls_a_function", "loops"])
def test_a_position_that_moves_too_early_is_found(bug: str) -> None:
    with pytest.raises(AssertionError, match="item 0 is 1 instead of 0"):
        _sweep(bug)


def test_a_swallowed_exception_is_found() -> None:
    with pytest.raises(AssertionError, match="got None instead of Alarm"):
        _sweep("swallows")


def test_a_handler_runs_at_the_entry_twice_in_a_wait_and_after_it() -> None:
    reader, lock, calls = _reader(), threading.Lock(), []
    lock.acquire()
    for point in signal_points(KeyboardInterrupt):
        with point.calling(lambda: calls.append(1)):
            reader.waits(lock)
    assert len(calls) == 4


async def test_a_task_is_cancelled_while_it_waits_and_when_its_result_has_arrived() -> None:
    async def some_iterations() -> None:
        for _ in range(5):
            await asyncio.sleep(0)

    had_result = []
    for point in await_points():
        work = asyncio.create_task(some_iterations())
        await point.run(_reader().awaits(work))
        if point.was_reached:
            had_result.append(not work.cancelled())
    assert had_result == [False, True]


async def test_a_swallowed_cancellation_is_found() -> None:
    async def sweep() -> None:
        for point in await_points():
            await point.run(_reader().swallows_cancellation())

    with pytest.raises(AssertionError, match="the cancelled call has returned"):
        await sweep()


def test_the_watchdog_ends_a_wait() -> None:
    with pytest.raises(pytest.fail.Exception, match="hangs"), watchdog(0.05):
        threading.Event().wait()
