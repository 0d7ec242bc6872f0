"""Runs the service on one system after the other, alone and then beside each row's neighbours."""

import asyncio
import contextlib
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from bench.figures import Scale, percentile
from bench.loads.traffic import Schedule, Traffic, TrafficFailed, connected
from bench.mixed import page_cache
from bench.mixed.neighbour import SERVICE, Neighbour, NeighbourProcess, Site
from bench.mixed.rows import QUIET, SYSTEMS, Row, Source, System
from bench.mixed.table import Figures, Result, cells_of, report_of
from bench.peers.processes import disk_read_bytes, pin, server_pids
from bench.peers.system import client_version
from bench.report import Report, error_text, say
from bench.slow_disk import SlowReads

_RECORDS_PER_S: Final = 100
_SERVICE_LIMIT_S: Final = 3600.0
"""The service runs through all rows of a system."""
_PAUSE_S: Final = 1.5
"""Before a row, the nodes finish what the previous neighbours have requested."""
_WAIT_LIMIT_S: Final = 90.0
_CLOUD_DELAY_S: Final = 0.001
_CLOUD_BYTES_PER_S: Final = 125 * 2**20


def measure_mixed(directory: Path, scale: Scale, systems: Sequence[System] = SYSTEMS) -> Report:
    """What fails is noted, and the rest goes on."""
    disk = SlowReads(directory, _CLOUD_DELAY_S, _CLOUD_BYTES_PER_S)
    results = [Result(system.title) for system in systems]
    for system, result in zip(systems, results, strict=True):
        with tempfile.TemporaryDirectory(dir=directory.absolute()) as own:
            try:
                asyncio.run(_measure_system(system, Path(own, "nodes"), scale, disk, result))
            except Exception as error:  # each client has errors of its own
                _note_failure(result, "to run", error)
    return report_of(results)


def _note_failure(result: Result, problem: str, error: Exception) -> None:
    say(f"{result.title} failed {problem}: {error_text(error)}")
    result.problems.append(problem)


async def _measure_system(
    system: System, directory: Path, scale: Scale, disk: SlowReads, result: Result
) -> None:
    say(f"{system.title}: starting, and storing the data")
    result.versions = f"{system.version()}, with {client_version(system.protocol.package)}"
    async with system.run(directory, scale, disk.launcher) as site:
        for prepare in dict.fromkeys(each.prepare for row in system.rows.values() for each in row):
            await prepare(site)
        servers = server_pids(directory)
        schedule = Schedule(
            site.addresses, [SERVICE.name], SERVICE.partitions, _RECORDS_PER_S, _SERVICE_LIMIT_S
        )
        with _on_separate_cpus(servers):
            async with connected(system.protocol, schedule) as service:
                if system.finish_setup:
                    await system.finish_setup(site)
                await _Measurer(system, site, servers, disk, service).add_rows(result)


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

    async def add_rows(self, result: Result) -> None:
        self.service.start()
        result.rows[QUIET] = await self._measure(QUIET, [])
        for row, neighbours in self.system.rows.items():
            try:
                result.rows[row] = await self._measure(row, neighbours)
            except TrafficFailed as error:
                _note_failure(result, f"beside {row.title}", error)
            else:
                say(" | ".join(cells_of(result, row)))
        # A node that was still warming up in the first quiet run would get too good ratios.
        quiet = result.rows[QUIET], await self._measure(QUIET, [])
        result.rows[QUIET] = min(quiet, key=lambda each: percentile(each.to_acknowledgement_s, 50))

    async def _measure(self, row: Row, neighbours: Sequence[Neighbour]) -> Figures:
        is_cold = row.source is not Source.PAGE_CACHE
        with contextlib.ExitStack() as stack:
            processes = []
            for neighbour in neighbours:
                processes.append(NeighbourProcess(neighbour, self.site, is_cold=is_cold))
                stack.callback(processes[-1].close)
            await asyncio.to_thread(os.sync)
            await self.service.wait(_PAUSE_S * self.site.scale.factor)
            await self._wait_for(
                "the start of the neighbours",
                lambda: all(each.progress.ready.is_set() for each in processes),
                processes,
            )
            if is_cold:
                page_cache.evict(self.site.directory)
            else:
                page_cache.load(self.site.directory)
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
