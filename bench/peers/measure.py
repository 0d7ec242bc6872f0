"""Measures one cluster after the other. What fails is noted, and the rest goes on."""

import asyncio
import contextlib
import math
import os
import shutil
import signal
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from bench.figures import Scale
from bench.peers.results import STILL_FASTER, Comparison
from bench.peers.steps import (
    OUTAGE,
    RUN_S,
    SILENCE,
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
    measurer = partial(_Measurer, comparison, save, directory.absolute() / "nodes", scale)
    failovers = []
    for system in systems:
        try:
            comparison.packages |= {it: package_version(it) for it in system.packages}
            comparison.versions[system.name] = system.version()
        except Exception as error:
            measurer().note_failure(system.name, error)
            continue
        for run, variants in system.clusters:
            measurer().measure(run, variants)
        failovers.append((measurer(), system.failover, Variant(system.name)))
    # These need a new cluster in each round anyway, so the systems can take turns.
    for column in _SIGNALS:
        for number in range(1, scale.repeats + 1):
            for each, run, variant in failovers:
                each.measure_outage(run, variant, column, number)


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

    def measure(self, run: Run, variants: Sequence[Variant]) -> None:
        async def work(cluster: Cluster) -> None:
            # Readers get the same from the page cache, whatever the durability.
            stocks = await self._fill(cluster, variants[0]) if variants[0].on_disk else []
            for number, variant in enumerate(variants):
                if self._has_given_up:
                    self._note(f"{variant.label}: left out after these failures")
                    continue
                with self._noting(variant.label):
                    readable = stocks if variant.on_disk else []
                    await self._measure_variant(cluster, variant, f"v{number}", readable)

        self._on_new_cluster(run, variants[0].label, work)

    def measure_outage(self, run: Run, variant: Variant, column: Column, number: int) -> None:
        async def work(cluster: Cluster) -> None:
            topic = "outage"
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

        if not self._has_given_up:
            self._on_new_cluster(run, f"{variant.label}, {column.title}, round {number}", work)

    def note_failure(self, what: str, error: Exception) -> None:
        if isinstance(error, Missing):
            self._note(f"{what} is missing here: {error}")
        else:
            self._note(f"{what} failed: {type(error).__name__}: {error}")

    @property
    def _has_given_up(self) -> bool:
        return self._lost_s >= _MOST_LOST_S

    def _on_new_cluster(
        self, run: Run, what: str, work: Callable[[Cluster], Awaitable[None]]
    ) -> None:
        import uvloop

        async def start_and_work() -> None:
            async with run(self._directory) as cluster:
                await work(cluster)

        say(f"starting for {what}")
        self._directory.mkdir()
        try:
            with self._noting(what), asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
                runner.run(start_and_work())
        finally:
            self._save()
            shutil.rmtree(self._directory)

    async def _heat(self, cluster: Cluster, variant: Variant) -> None:
        with self._noting(f"{variant.label}, the warm-up of the programs"):
            if not await cluster.heat(variant, self._scale):
                self._note(f"{variant.label}: the servers were {STILL_FASTER}")

    async def _fill(self, cluster: Cluster, variant: Variant) -> list[Stock]:
        """Returns the stocks that have all their records."""
        await self._heat(cluster, variant)  # a cold JVM would take minutes for the small requests
        filled = []
        for stock in STOCKS:
            say(f"filling {stock.topic}")
            count = math.ceil(stock.records * self._scale.factor)
            with self._noting(f"{variant.system}, filling {stock.topic}"):
                async with asyncio.timeout(_FILL_LIMIT_S):
                    await cluster.fill(stock.topic, stock.value, count, singly=stock.singly)
                filled.append(stock)
        return filled

    async def _measure_variant(
        self, cluster: Cluster, variant: Variant, prefix: str, stocks: Sequence[Stock]
    ) -> None:
        say(f"warming up {variant.label}")
        client = cluster.client(variant)
        await self._heat(cluster, variant)
        ledger = Ledger(self._directory)
        writers = [ways for ways in writers_of(client, prefix, ledger) if ways]
        readers = readers_of(client, stocks)
        topics = [ways[0].topic for ways in writers]
        for topic in topics:
            await cluster.create(topic, variant)
        await asyncio.to_thread(os.sync)  # what came before must not keep the disk busy
        kinds = (*writers, *readers)
        steps = [step for ways in kinds if (step := await self._fastest(variant, ways))]
        say(f"measuring {variant.label}")
        for _ in range(self._scale.repeats):
            for step in steps:
                figures = await self._run(variant, step, RUN_S)
                for column, figure in zip(step.columns, figures, strict=False):
                    self._comparison.add(variant, column, figure)
            self._save()
        for topic, acknowledged in ledger.acknowledged.items():
            async with asyncio.timeout(_RUN_LIMIT_S):
                stored = await cluster.stored(topic)
            if stored < acknowledged:
                for column in (it for step in steps if topic == step.topic for it in step.columns):
                    self._comparison.figures.get(variant, {}).pop(column, None)
                self._note(
                    f"{variant.label}: {acknowledged} records of {topic} were acknowledged, but "
                    f"{stored} stored, so its figures are left out"
                )
        for topic in topics:
            cluster.delete(topic)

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
            with self._noting(f"{variant.label}, {step.columns[0].title} {step.name}".strip()):
                async with asyncio.timeout(_RUN_LIMIT_S):
                    return await step.run(seconds * self._scale.factor)
        return ()

    @contextlib.contextmanager
    def _noting(self, what: str) -> Iterator[None]:
        started = time.monotonic()
        try:
            yield
        except Exception as error:
            self._lost_s += min(time.monotonic() - started, _RUN_LIMIT_S)
            self.note_failure(what, error)

    def _note(self, problem: str) -> None:
        problem = " ".join(problem.split())
        say(problem)
        if problem not in self._comparison.problems:
            self._comparison.problems.append(problem)
            self._save()
