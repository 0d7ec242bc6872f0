"""Finds the best rate of a kind of call, and offers a multiple of it."""

import asyncio
import itertools
import statistics
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from time import perf_counter
from typing import Final

from bench.overload.cluster import Node
from quorumlog import Overloaded

Call = Callable[[int], Awaitable[object]]
"""Gets a number that no other call has. Raises Overloaded for a refusal."""

RECOVERY_LIMIT_S: Final = 15.0
_MAX_CALLS: Final = 150_000
"""Of one run, because each is a task. Faster calls arrive for a shorter time."""
_DRAIN_LIMIT_S: Final = 35.0
"""After the last call has begun. It exceeds the timeouts of all clients."""
_TICK_S: Final = 0.005
_NORMAL_CALLS: Final = 5

_numbers: Final = itertools.count()


class Failed(Exception):
    """An error response. The text is its code."""


@dataclass(frozen=True)
class Kind:
    """``connect`` creates one client with its own connections, which the stack closes."""

    port: str
    call: str
    connect: Callable[[AsyncExitStack, list[Node], int], Awaitable[Call]]
    """Also gets the number of all clients."""
    has_curve: bool = False

    @property
    def name(self) -> str:
        return f"{self.port}-{self.call}"


@dataclass
class Outcomes:
    """The times count from the start of the run, until the last call began and ended."""

    begun: int = 0
    completed: int = 0
    refused: int = 0
    errors: Counter[str] = field(default_factory=Counter)
    offered_s: float = 0.0
    ended_s: float = 0.0
    start_s: float = field(default_factory=perf_counter)

    @property
    def rate(self) -> float:
        return self.completed / self.ended_s

    async def call(self, clients: Sequence[Call]) -> None:
        number = next(_numbers)
        self.begun += 1
        self.offered_s = perf_counter() - self.start_s
        try:
            await clients[number % len(clients)](number)
            self.completed += 1
        except Overloaded:
            self.refused += 1
        except Failed as error:
            self.errors[str(error)] += 1
        except Exception as error:
            self.errors[type(error).__name__] += 1
        finally:
            self.ended_s = perf_counter() - self.start_s


async def warm_up(client: Call) -> None:
    await client(next(_numbers))


async def best_rate(clients: Sequence[Call], step_s: float) -> float:
    """Raise the number of calls at a time until that gains less than a tenth."""

    async def keep_calling(outcomes: Outcomes) -> None:
        while outcomes.ended_s < step_s:
            await outcomes.call(clients)

    best = 0.0
    for at_a_time in (32, 128, 512, 2048):
        outcomes = Outcomes()
        await asyncio.gather(*(keep_calling(outcomes) for _ in range(at_a_time)))
        has_gained = outcomes.rate > 1.1 * best
        best = max(best, outcomes.rate)
        if not has_gained:
            break
    return best


async def offer(clients: Sequence[Call], rate: float, seconds: float) -> Outcomes:
    """Begin calls by the clock, however many are unanswered, and wait for all."""
    count = max(1, min(round(rate * seconds), _MAX_CALLS))
    outcomes = Outcomes()
    tasks: list[asyncio.Task[None]] = []
    while len(tasks) < count:
        await asyncio.sleep(_TICK_S)
        due = min(count, round((perf_counter() - outcomes.start_s) * rate))
        tasks += [asyncio.create_task(outcomes.call(clients)) for _ in range(due - len(tasks))]
    _, unfinished = await asyncio.wait(tasks, timeout=_DRAIN_LIMIT_S)
    for task in unfinished:
        outcomes.errors["unfinished"] += 1
        task.cancel()
    await asyncio.gather(*unfinished, return_exceptions=True)
    return outcomes


async def normal_latency_s(client: Call) -> float:
    """The limit of what counts as normal: three times the median of a calm cluster, and 5 ms."""
    return 3 * statistics.median([(await _probe(client)).ended_s for _ in range(15)]) + 0.005


async def recovery_s(client: Call, normal_s: float, run: Outcomes) -> float:
    """From the end of ``run`` to the first of five calls in a row with normal latency."""
    empty_s = run.start_s + run.ended_s
    normal_since_s, in_a_row = perf_counter(), 0
    while in_a_row < _NORMAL_CALLS and normal_since_s < empty_s + RECOVERY_LIMIT_S:
        probe = await _probe(client)
        in_a_row += 1
        if not probe.completed or probe.ended_s > normal_s:
            normal_since_s, in_a_row = perf_counter(), 0
    return normal_since_s - empty_s


async def _probe(client: Call) -> Outcomes:
    outcomes = Outcomes()
    await outcomes.call([client])
    return outcomes
