"""Runs blocking functions in virtual time. They have random durations, and can be interrupted."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

from sim.process import Process

T = TypeVar("T")

IN_THREAD: ContextVar[bool] = ContextVar("in_thread", default=False)
"""Whether an executor runs the present code."""


@dataclass(frozen=True, slots=True)
class ExecutorSpeed:
    """The duration of a function. With the probability ``slow_chance``, it is up to ``slow_s``."""

    shortest_s: float = 0.0002
    longest_s: float = 0.002
    slow_chance: float = 0.0
    slow_s: float = 0.2


class SimExecutor:
    """A ``Executor`` that runs each function at once, at a random time within its duration.

    So the function can see what its caller does after the call, as in a thread that starts late.
    And its effects are on the disk before the caller gets the result.
    """

    def __init__(
        self,
        process: Process,
        rng: random.Random,
        speed: ExecutorSpeed,
        begins: Callable[[Callable[[], object]], None] = lambda function: None,
        lag_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """
        Args:
            begins: called with each function before it runs.
            lag_s: returns the additional duration of the flushes since its last call.
        """
        self._process = process
        self._rng = rng
        self.speed = speed
        self._begins = begins
        self._lag_s = lag_s
        self._unfinished: dict[int, Callable[[], Any]] = {}
        self._count = 0

    def run(self, function: Callable[[], T]) -> Awaitable[T]:
        loop = asyncio.get_running_loop()
        done: asyncio.Future[T] = loop.create_future()
        speed, rng = self.speed, self._rng
        duration_s = rng.uniform(speed.shortest_s, speed.longest_s)
        if speed.slow_chance and rng.random() < speed.slow_chance:
            duration_s = rng.uniform(speed.longest_s, speed.slow_s)
        effect_s = duration_s * rng.random()
        self._count += 1
        number = self._count
        self._unfinished[number] = function

        def take_effect() -> None:
            del self._unfinished[number]
            self._lag_s()
            try:
                result = _in_thread(function)
            except Exception as error:
                loop.call_later(duration_s - effect_s, _fail, done, error)
            else:
                rest_s = duration_s - effect_s + self._lag_s()
                loop.call_later(rest_s, _succeed, done, result)

        loop.call_later(effect_s, take_effect)
        self._begins(function)
        return done

    def cut_short(self, limit: Callable[[Callable[[], Any]], None]) -> None:
        """Pass all functions that have not run to ``limit``, which may run a part of them.

        This is for crashes.
        """
        unfinished, self._unfinished = self._unfinished, {}
        for function in unfinished.values():
            limit(partial(_in_thread, function))


def _in_thread(function: Callable[[], T]) -> T:
    token = IN_THREAD.set(True)
    try:
        return function()
    finally:
        IN_THREAD.reset(token)


def _succeed(done: "asyncio.Future[Any]", result: object) -> None:
    if not done.done():
        done.set_result(result)


def _fail(done: "asyncio.Future[Any]", error: Exception) -> None:
    if not done.done():
        done.set_exception(error)
