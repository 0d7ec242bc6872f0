"""Sweeps one scenario through the synchronous class and through its asyncio twin.

A scenario is a coroutine function. It passes the result of each call to :func:`done`, and the call
that is to be interrupted to :func:`interrupt`. With synchronous classes it never suspends, so it
runs without an event loop, as a synchronous program does.
"""

import asyncio
import inspect
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import quorumlog
from quorumlog.errors import Closed
from support.interruptions import AwaitPoint, Ledger, SignalPoint, await_points, signal_points

Point = SignalPoint | AwaitPoint

CLIENTS = ("sync-memory", "sync-file", "async-memory", "async-file")


class Program:
    """A synchronous program, or one with asyncio."""

    def __init__(self, *, is_async: bool) -> None:
        self.is_async = is_async
        self._runner = asyncio.Runner()

    def run(self, scenario: Any) -> Any:
        if self.is_async:
            return self._runner.run(scenario)
        try:
            scenario.send(None)
        except StopIteration as end:
            return end.value
        raise AssertionError("a synchronous scenario has awaited something")

    def sweep(self, scenario: Callable[[Point], Awaitable[None]], sample: int = 12) -> None:
        for point in (await_points if self.is_async else signal_points)(sample=sample):
            self.run(scenario(point))

    def close(self) -> None:
        self._runner.close()


async def done(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


async def interrupt(point: Point, call: Callable[[], Any]) -> Any:
    """Return the result of ``call``, or None if it was interrupted."""
    if isinstance(point, AwaitPoint):
        return await point.run(call())
    with point:
        return await done(call())
    return None


@asynccontextmanager
async def entered(manager: Any) -> AsyncIterator[Any]:
    if hasattr(manager, "__aenter__"):
        async with manager as value:
            yield value
    else:
        with manager as value:
            yield value


async def take(items: Any, into: list[Any], count: int | None = None) -> list[Any]:
    """Add items to ``into``, until they end or it has ``count``."""
    if len(into) == count:
        return into
    if isinstance(items, Iterator):
        for item in items:
            into.append(item)
            if len(into) == count:
                break
    else:
        async for item in items:
            into.append(item)
            if len(into) == count:
                break
    return into


async def check_read(
    point: Point,
    read: Callable[[], Any],
    name_of: Callable[[Any], Hashable],
    expected: Iterable[Hashable],
    *,
    is_endless: bool = False,
) -> None:
    """An interrupted read continues without a gap, or says that it cannot. A new one is whole."""
    ledger = Ledger(expected)
    count = len(ledger.expected) if is_endless else None
    items = None
    taken: list[Any] = []

    async def read_on() -> None:
        nonlocal items
        if items is None:
            items = read()
        await take(items, taken, count)

    await interrupt(point, read_on)
    try:
        await read_on()
    except Closed:
        assert point.was_reached
        taken += (await take(read(), [], count))[len(taken) :]
    ledger.add(*map(name_of, taken))
    ledger.check()


class Scenarios(dict[str, Callable[..., Awaitable[None]]]):
    """Scenarios by their names, and the methods that they interrupt."""

    def __init__(self) -> None:
        self._methods: set[str] = set()

    def of(self, methods: str) -> Callable[[Any], Any]:
        """Decorate a scenario that interrupts ``methods``, which are separated by spaces."""

        def add(scenario: Any) -> Any:
            self[scenario.__name__] = scenario
            for method in methods.split():
                assert method in inspect.getsource(scenario), f"{method} is not called"
                self._methods.add(method)
            return scenario

        return add

    def unswept(self, *classes: type) -> set[str]:
        """The public methods of ``classes`` that no scenario interrupts."""
        members = [each for kind in classes for each in inspect.getmembers(kind, callable)]
        return {name for name, _ in members if not name.startswith("_")} - self._methods


_numbers = itertools.count()


def new_name() -> str:
    """A name that is no prefix of another one."""
    return f"n{next(_numbers)}-"


def opened_program(kind: str, opening: Callable[[bool], Any]) -> Iterator[tuple[Program, Any]]:
    """The body of a fixture: a program, and what ``opening(is_async)`` opens in it."""
    program, stack = Program(is_async=kind.startswith("async")), AsyncExitStack()

    async def enter() -> Any:
        return await stack.enter_async_context(entered(opening(program.is_async)))

    try:
        yield program, program.run(enter())
        program.run(stack.aclose())
    finally:
        program.close()


def connected(kind: str, directory: Path) -> Any:
    """A client for a kind such as ``sync-memory`` or ``async-file``."""
    connect = quorumlog.connect_async if kind.startswith("async") else quorumlog.connect
    return connect("memory:" if kind.endswith("memory") else f"file:{directory}")
