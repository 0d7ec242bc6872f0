"""Runs the service alone, and then beside each row's neighbours.

All systems are up, and take turns in each row. A service pauses while another system works. The p99
of a run depends on a few records, so one stall decides it, and only the median of the runs counts.
"""

import asyncio
import contextlib
import os
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from bench.figures import Scale, order_of_round
from bench.loads.steady import settle
from bench.loads.traffic import Schedule, Traffic, TrafficFailed, connected
from bench.mixed import page_cache
from bench.mixed.neighbour import SERVICE, Neighbour, NeighbourProcess, Site
from bench.mixed.rows import COMPARED, FURTHER, QUIET, SYSTEMS, Row, Source, System
from bench.mixed.table import Figures, Result, full_report_of, overview_of, report_of
from bench.peers.processes import disk_read_bytes, pin, server_pids
from bench.peers.system import client_version
from bench.report import Report, error_text, say
from bench.slow_disk import SlowReads

_RECORDS_PER_S: Final = 100
_SERVICE_LIMIT_S: Final = 3600.0
"""The service runs through all rows of a system."""
_LEAD_IN_S: Final = 0.5
"""The service runs for this time after the preparations, so that no run measures them."""
_WAIT_LIMIT_S: Final = 90.0
_CLOUD_DELAY_S: Final = 0.001
_CLOUD_BYTES_PER_S: Final = 125 * 2**20


def measure_mixed(directory: Path, scale: Scale) -> Report:
    """The rows that compare systems."""
    return report_of(measure(directory, scale, _systems_with(COMPARED)))


def measure_neighbours(directory: Path, scale: Scale) -> Report:
    """The rows that only quorumlog has."""
    return full_report_of(measure(directory, scale, _systems_with(FURTHER)))


def measure(directory: Path, scale: Scale, systems: Sequence[System]) -> list[Result]:
    """What fails is noted, and the rest goes on."""
    results = [Result(system.title) for system in systems]
    asyncio.run(_measure_systems(directory.absolute(), scale, systems, results))
    return results


def _systems_with(rows: Sequence[Row]) -> list[System]:
    systems = (system.with_only([row.name for row in rows]) for system in SYSTEMS)
    return [system for system in systems if system.rows]


@contextlib.contextmanager
def _noting_failure(result: Result, problem: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # each client has errors of its own
        say(f"{result.title} failed {problem}: {error_text(error)}")
        if problem not in result.problems:
            result.problems.append(problem)


async def _measure_systems(
    directory: Path, scale: Scale, systems: Sequence[System], results: Sequence[Result]
) -> None:
    disk = SlowReads(directory, _CLOUD_DELAY_S, _CLOUD_BYTES_PER_S)
    async with contextlib.AsyncExitStack() as running:
        measurers = []
        for system, result in zip(systems, results, strict=True):
            own = running.enter_context(tempfile.TemporaryDirectory(dir=directory))
            with _noting_failure(result, "to run"):
                started = _started(system, Path(own, "nodes"), scale, disk, result)
                measurers.append(await running.enter_async_context(started))
        servers = [pid for each in measurers for pid in each.servers]
        for row in (QUIET, *COMPARED, *FURTHER):
            having = [each for each in measurers if row is QUIET or row in each.system.rows]
            for number in range(scale.repeats if row.is_repeatable else 1):
                for each in order_of_round(having, number):
                    await settle(servers)
                    await each.add_run(row)


@contextlib.asynccontextmanager
async def _started(
    system: System, directory: Path, scale: Scale, disk: SlowReads, result: Result
) -> AsyncIterator["_Measurer"]:
    say(f"{system.title}: starting, and storing the data")
    result.versions = f"{system.version()}, with {client_version(system.protocol.package)}"
    async with contextlib.AsyncExitStack() as running:
        site = await running.enter_async_context(system.run(directory, scale, disk.launcher))
        for prepare in dict.fromkeys(each.prepare for row in system.rows.values() for each in row):
            await prepare(site)
        servers = server_pids(directory)
        schedule = Schedule(
            site.addresses, [SERVICE.name], SERVICE.partitions, _RECORDS_PER_S, _SERVICE_LIMIT_S
        )
        with _on_separate_cpus(servers):
            service = await running.enter_async_context(connected(system.protocol, schedule))
        if system.finish_setup:
            await system.finish_setup(site)
        yield _Measurer(system, site, servers, disk, service, result)


@contextlib.contextmanager
def _on_separate_cpus(servers: Sequence[int]) -> Iterator[None]:
    """A single node gets half of the CPUs, and the clients that start in the block get the rest."""
    cpus = sorted(os.sched_getaffinity(0))
    half = len(cpus) // 2
    if len(servers) == 1 and half:
        pin(servers[0], cpus[:half])
        pin(os.getpid(), cpus[half:])
    try:
        yield
    finally:
        pin(os.getpid(), cpus)


@dataclass(frozen=True)
class _Measurer:
    """Measures rows on nodes that have their data."""

    system: System
    site: Site
    servers: Sequence[int]
    disk: SlowReads
    service: Traffic
    result: Result

    async def add_run(self, row: Row) -> None:
        with _noting_failure(self.result, f"beside {row.title}"), _on_separate_cpus(self.servers):
            self.service.start()
            try:
                figures = await self._measure(row, self.system.rows.get(row, []))
            finally:
                self.service.pause()
            self.result.rows.setdefault(row, []).append(figures)
            say(f"{self.result.title} beside {row.title}: {overview_of([figures])}")

    async def _measure(self, row: Row, neighbours: Sequence[Neighbour]) -> Figures:
        is_cold = row.source is not Source.PAGE_CACHE
        with contextlib.ExitStack() as stack:
            processes = []
            for neighbour in neighbours:
                processes.append(NeighbourProcess(neighbour, self.site, is_cold=is_cold))
                stack.callback(processes[-1].close)
            await self._wait_for(
                "the start of the neighbours",
                lambda: all(each.progress.ready.is_set() for each in processes),
                processes,
            )
            if is_cold:
                page_cache.evict(self.site.directory)
            else:
                page_cache.load(self.site.directory)
            await self.service.wait(_LEAD_IN_S * self.site.scale.factor)
            before = await self._terms()
            if row.source is Source.CLOUD_DISK:
                stack.enter_context(self.disk.slowed())
            figures = await self._run(processes, row.seconds * self.site.scale.factor)
        if not before:
            return figures
        after = await self._terms()
        return replace(figures, leader_changes=sum(after[it] - before[it] for it in before))

    async def _run(self, processes: Sequence[NeighbourProcess], least_s: float) -> Figures:
        times = self.service.times
        read_before = disk_read_bytes(self.servers)
        first, began_s = times.due_now(), time.monotonic()
        for each in processes:
            each.start_work()
        await self.service.wait(least_s)
        await self._wait_for(
            "the first records of the neighbours",
            lambda: times.due_now() > first and all(each.progress.records for each in processes),
            processes,
        )
        numbers, seconds = range(first, times.due_now()), time.monotonic() - began_s
        rates = [each.progress.records / seconds for each in processes]
        read_bytes = disk_read_bytes(self.servers) - read_before

        def latencies_s() -> tuple[list[float], list[float]]:
            return times.to_acknowledgement_s(numbers), times.to_delivery_s(numbers)

        # The neighbours continue meanwhile, so the last records have no advantage.
        await self._wait_for(
            "the last records of the service",
            lambda: all(len(each) == len(numbers) for each in latencies_s()),
            processes,
        )
        return Figures(*latencies_s(), rates, read_bytes / seconds)

    async def _wait_for(
        self, what: str, condition: Callable[[], bool], processes: Sequence[NeighbourProcess]
    ) -> None:
        def holds() -> bool:
            for each in processes:
                each.check()
            return condition()

        await self.service.wait(_WAIT_LIMIT_S, until=holds)
        if not holds():
            raise TrafficFailed(f"timed out after {_WAIT_LIMIT_S:.0f} s waiting for {what}")

    async def _terms(self) -> dict[str, int]:
        return await self.system.terms(self.site) if self.system.terms else {}
