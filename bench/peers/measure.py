"""Measures the systems in alternation. What fails is noted, and the rest goes on.

All clusters run from the start, and one works at a time. The runs of one kind of work follow each
other within a minute or two, so a slow period of the machine hits all systems alike.
"""

import asyncio
import contextlib
import math
import os
import signal
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from bench.figures import Scale, order_of_round
from bench.peers.results import STILL_FASTER, Comparison
from bench.peers.steps import (
    OUTAGE,
    PRODUCE_EACH,
    PRODUCE_LARGE,
    RUN_S,
    SILENCE,
    SINGLE_P50,
    SMALL,
    STOCKS,
    Column,
    Ledger,
    Step,
    Stock,
    readers_of,
    single_latencies,
    writers_of,
)
from bench.peers.system import Cluster, Missing, Run, System, Variant, is_steady, package_version
from bench.report import say

WARM_UP_RUN_S: Final = 0.4

_SIGNALS: Final = {OUTAGE: signal.SIGKILL, SILENCE: signal.SIGSTOP}
"""A stopped process closes no connection, like a machine without power."""

_TRIALS: Final = 2
_MOST_WARM_UP_RUNS: Final = 8
_RUN_LIMIT_S: Final = 30.0
_FILL_LIMIT_S: Final = 240.0
_MOST_LOST_S: Final = 70.0
"""When failures have taken this time, a cluster is given up, so that the others keep their time."""


def compare(
    systems: Sequence[System],
    directory: Path,
    scale: Scale,
    comparison: Comparison,
    save: Callable[[], None] = lambda: None,
) -> None:
    """Add the figures of those systems that this machine has. Calls ``save`` after each round."""
    import uvloop

    measurer = partial(_Measurer, comparison, save, directory.absolute(), scale)
    installed = []
    for system in systems:
        with measurer().noting(system.name):
            comparison.packages |= {it: package_version(it) for it in system.packages}
            comparison.versions[system.name] = system.version()
            installed.append(system)
    uvloop.run(_compare_work(installed, measurer, scale.repeats))
    # These need a new cluster in each round.
    failovers = [(measurer(), system) for system in installed]
    for column in _SIGNALS:
        for number in range(1, scale.repeats + 1):
            for each, system in failovers:
                uvloop.run(each.measure_outage(system, column, number))


async def _compare_work(
    systems: Sequence[System], new_measurer: Callable[[], "_Measurer"], rounds: int
) -> None:
    async with contextlib.AsyncExitStack() as clusters:
        entrants: list[_Entrant] = []
        for run, variants in (each for system in systems for each in system.clusters):
            measurer = new_measurer()
            with measurer.noting(variants[0].label):
                cluster = await clusters.enter_async_context(
                    measurer.started(run, variants[0].label)
                )
                entrants += await measurer.entrants(cluster, variants)
        for stock in STOCKS:
            # Readers get the same from the page cache, whatever the durability.
            durable = [each for each in entrants if each.variant.on_disk]
            readers = [each for each in durable if await each.measurer.fill(each, stock)]
            await _compare_column(readers, stock.column, rounds)
        # Single records are last, because their latency depends most on warm JVMs.
        for column in (PRODUCE_EACH, PRODUCE_LARGE, SINGLE_P50):
            await _compare_column(entrants, column, rounds)


async def _compare_column(entrants: Sequence["_Entrant"], column: Column, rounds: int) -> None:
    say(f"warming up for {column.title}")
    ready = [
        (each, step) for each in entrants if (step := await each.measurer.prepare(each, column))
    ]
    say(f"measuring {column.title}")
    for number in range(rounds):
        for entrant, step in order_of_round(ready, number):
            await entrant.measurer.measure(entrant.variant, step)
    for entrant, step in ready:
        await entrant.measurer.check_stored(entrant, step)


@dataclass(frozen=True)
class _Entrant:
    """A variant on its running cluster."""

    measurer: "_Measurer"
    cluster: Cluster
    variant: Variant
    ways: dict[Column, list[Step]]
    """By the first column of each kind of work that its client can do."""


class _Measurer:
    """Measures on clusters of one configuration, until failures have taken too much time."""

    def __init__(
        self, comparison: Comparison, save: Callable[[], None], directory: Path, scale: Scale
    ) -> None:
        self._comparison = comparison
        self._save = save
        self._directory = directory
        self._scale = scale
        self._lost_s = 0.0
        self._ledger = Ledger(directory)
        self._is_filled: dict[Stock, bool] = {}

    @contextlib.asynccontextmanager
    async def started(self, run: Run, what: str) -> AsyncIterator[Cluster]:
        say(f"starting for {what}")
        with tempfile.TemporaryDirectory(dir=self._directory) as directory:
            async with run(Path(directory)) as cluster:
                yield cluster

    async def entrants(self, cluster: Cluster, variants: Sequence[Variant]) -> list[_Entrant]:
        """Warm up the programs of the variants whose clients are installed."""
        entrants = []
        for number, variant in enumerate(variants):
            with self.noting(variant.label):
                client = cluster.client(variant)
                await self._heat(cluster, variant)
                kinds = (
                    *writers_of(client, f"v{number}", self._ledger),
                    *readers_of(client, STOCKS),
                )
                ways = {steps[0].columns[0]: steps for steps in kinds if steps}
                entrants.append(_Entrant(self, cluster, variant, ways))
        return entrants

    async def fill(self, entrant: _Entrant, stock: Stock) -> bool:
        """Once for all variants. Returns whether the topic has all its records."""
        if stock not in self._is_filled:
            self._is_filled[stock] = False
            what = f"{entrant.variant.system}, filling {stock.topic}"
            count = math.ceil(stock.records * self._scale.factor)
            say(what)
            with self.noting(what):
                async with asyncio.timeout(_FILL_LIMIT_S):
                    await entrant.cluster.fill(stock.topic, stock.value, count, singly=stock.singly)
                self._is_filled[stock] = True
        return self._is_filled[stock]

    async def prepare(self, entrant: _Entrant, column: Column) -> Step | None:
        """Return the way to measure, after its warm-up. None if there is none that works."""
        variant, ways = entrant.variant, entrant.ways.get(column)
        if self._has_given_up:
            self._note(f"{variant.label}: left out after these failures")
        elif ways:
            with self.noting(f"{variant.label}, {column.title}"):
                if ways[0].writes:
                    await entrant.cluster.create(ways[0].topic, variant)
                await _sync_disks()
                return await self._fastest(variant, ways)
        return None

    async def measure(self, variant: Variant, step: Step) -> None:
        await _sync_disks()
        figures = await self._run(variant, step, RUN_S)
        for column, figure in zip(step.columns, figures, strict=False):
            self._comparison.add(variant, column, figure)
        self._save()

    async def check_stored(self, entrant: _Entrant, step: Step) -> None:
        """Drop the figures of a writer whose records are missing, and delete its topic."""
        if not step.writes:
            return
        variant, acknowledged = entrant.variant, self._ledger.acknowledged[step.topic]
        with self.noting(variant.label):
            async with asyncio.timeout(_RUN_LIMIT_S):
                stored = await entrant.cluster.stored(step.topic)
            if stored < acknowledged:
                for column in step.columns:
                    self._comparison.figures.get(variant, {}).pop(column, None)
                self._note(
                    f"{variant.label}: {acknowledged} records of {step.topic} were acknowledged, "
                    f"but {stored} stored, so its figures are left out"
                )
            entrant.cluster.delete(step.topic)

    async def measure_outage(self, system: System, column: Column, number: int) -> None:
        if self._has_given_up:
            return
        variant, topic = Variant(system.name), "outage"
        what = f"{variant.label}, {column.title}, round {number}"
        with self.noting(what):
            async with self.started(system.failover, what) as cluster:
                await cluster.create(topic, variant)
                send = next(iter(cluster.client(variant).send_one.values()))
                if column is SILENCE:
                    send = await cluster.sender_for_silence(topic) or send
                async with asyncio.timeout(2 * _RUN_LIMIT_S):
                    await send(topic, SMALL)
                    await single_latencies(send, topic, SMALL, WARM_UP_RUN_S * self._scale.factor)
                    send_signal = await cluster.leader(topic)
                    failed = time.perf_counter()
                    send_signal(_SIGNALS[column])
                    self._comparison.add(variant, column, await send(topic, SMALL) - failed)
                self._save()

    @contextlib.contextmanager
    def noting(self, what: str) -> Iterator[None]:
        """Note an error of the block, and continue after it."""
        started = time.monotonic()
        try:
            yield
        except Missing as error:
            self._note(f"{what} is missing here: {error}")
        except Exception as error:
            self._lost_s += min(time.monotonic() - started, _RUN_LIMIT_S)
            self._note(f"{what} failed: {type(error).__name__}: {error}")

    @property
    def _has_given_up(self) -> bool:
        return self._lost_s >= _MOST_LOST_S

    async def _heat(self, cluster: Cluster, variant: Variant) -> None:
        with self.noting(f"{variant.label}, the warm-up of the programs"):
            if not await cluster.heat(variant, self._scale):
                self._note(f"{variant.label}: the servers were {STILL_FASTER}")

    async def _fastest(self, variant: Variant, ways: Sequence[Step]) -> Step | None:
        """Try all ways, and run the fastest one until it is steady. None if none works.

        These runs are not published, so luck in a trial does not become a figure.
        """
        speeds: dict[Step, list[float]] = {step: [] for step in ways}

        async def warm_up(step: Step) -> None:
            if figures := await self._run(variant, step, WARM_UP_RUN_S):
                speeds[step].append(step.speed(figures))
            else:
                del speeds[step]

        for _ in range(_TRIALS):
            for step in tuple(speeds):
                await warm_up(step)
        while speeds:
            fastest = max(speeds, key=lambda step: max(speeds[step][:_TRIALS]))
            column = fastest.columns[0]
            steady = is_steady(speeds[fastest])
            if steady or len(speeds[fastest]) >= _MOST_WARM_UP_RUNS:
                if not steady:
                    self._note(f"{variant.label}, {column.title}: {STILL_FASTER}")
                if fastest.name:
                    self._comparison.chosen.setdefault(variant, {})[column] = fastest.name
                return fastest
            await warm_up(fastest)
        return None

    async def _run(self, variant: Variant, step: Step, seconds: float) -> Sequence[float]:
        """No figures if it fails."""
        if not self._has_given_up:
            with self.noting(f"{variant.label}, {step.columns[0].title} {step.name}".strip()):
                async with asyncio.timeout(_RUN_LIMIT_S):
                    return await step.run(seconds * self._scale.factor)
        return ()

    def _note(self, problem: str) -> None:
        problem = " ".join(problem.split())
        say(problem)
        if problem not in self._comparison.problems:
            self._comparison.problems.append(problem)
            self._save()


async def _sync_disks() -> None:
    """What a variant without fsync has written must not keep the disk busy for the next one."""
    await asyncio.to_thread(os.sync)
