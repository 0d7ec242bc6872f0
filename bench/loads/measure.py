"""Puts loads on one system after the other. What fails is noted, and the rest goes on."""

import asyncio
import contextlib
import shutil
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from bench.figures import FULL, Scale
from bench.loads import clients, compressed, steady, tables
from bench.loads.compressed import ToolLoad, Tools
from bench.loads.results import Load, Result, Results
from bench.loads.steady import SteadyLoad
from bench.loads.systems import SYSTEMS, Nodes, System
from bench.peers import kafka
from bench.peers.system import package_version
from bench.report import Report, say
from bench.slow_disk import SlowDisk

RESULTS: Final = Path(".run/loads.json")


def measure_steady(directory: Path, scale: Scale) -> Report:
    """Some 24 minutes at full scale."""
    return tables.steady_report(_measure_all(steady.LOADS, directory, scale))


def measure_compressed(directory: Path, scale: Scale) -> Report:
    """Some 8 minutes at full scale."""
    return tables.compressed_report(_measure_all(compressed.LOADS, directory, scale))


def _measure_all(loads: Sequence[Load], directory: Path, scale: Scale) -> Results:
    results = Results(RESULTS if scale.factor == FULL.factor else directory / RESULTS.name)
    scaled = [replace(load, seconds=load.seconds * scale.factor) for load in loads]
    measure(SYSTEMS, scaled, directory, results, steady.WARM_UP_S * scale.factor)
    return results


def measure(
    systems: Sequence[System],
    loads: Sequence[Load],
    directory: Path,
    results: Results,
    warm_up_s: float = steady.WARM_UP_S,
) -> None:
    """Add a result for each system, and each of the loads that it can take."""
    with contextlib.closing(Tools(directory)) as tools:
        measurer = _Measurer(directory.absolute(), results, tools, warm_up_s)
        for system in systems:
            possible = [load for load in loads if _can_take(system, load)]
            if not system.needs_warm_up:
                for load in possible:
                    measurer.on_new_nodes(system, [load])
            elif possible:
                measurer.on_new_nodes(system, possible)


def _can_take(system: System, load: Load) -> bool:
    if isinstance(load, ToolLoad):
        return system.protocol is clients.KAFKA
    return system.can_be_slowed or not load.on_slow_disk


def _needs_slow_disk(load: Load) -> bool:
    return isinstance(load, SteadyLoad) and load.on_slow_disk


class _Measurer:
    """Starts nodes, measures loads on them, and saves and prints each result at once."""

    def __init__(self, directory: Path, results: Results, tools: Tools, warm_up_s: float) -> None:
        self._directory = directory / "nodes"
        self._results = results
        self._tools = tools
        self._warm_up_s = warm_up_s

    def on_new_nodes(self, system: System, loads: Sequence[Load]) -> None:
        waiting = list(loads)

        async def start_and_measure() -> None:
            version = system.version()
            disk = None
            if any(map(_needs_slow_disk, loads)):
                disk = SlowDisk(self._directory, steady.SYNC_DELAY_S, steady.SYNCS_PER_S)
            async with system.run(self._directory, disk.launcher if disk else ()) as nodes:
                if system.needs_warm_up:
                    say(f"{system.title}: warming up for {self._warm_up_s:.0f} s")
                    await steady.warm_up(nodes, system.protocol, self._warm_up_s)
                while waiting:
                    self._add(system, await self._measure(system, version, nodes, disk, waiting[0]))
                    del waiting[0]

        self._directory.mkdir()
        try:
            asyncio.run(start_and_measure())
        except Exception as error:  # each client has errors of its own, and other systems follow
            for load in waiting:
                self._add(system, Result(system.name, load.name, problem=_text_of(error)))
        finally:
            shutil.rmtree(self._directory)

    async def _measure(
        self, system: System, version: str, nodes: Nodes, disk: SlowDisk | None, load: Load
    ) -> Result:
        result = partial(Result, system.name, load.name, version)
        try:
            if isinstance(load, ToolLoad):
                client = f"the tools of Kafka {kafka.version()}"
                return result(client, tools=await compressed.measure(load, nodes, self._tools))
            client = f"{system.protocol.package} {package_version(system.protocol.package)}"
            slow_disk = disk if load.on_slow_disk else None
            return result(client, await steady.measure(load, nodes, system.protocol, slow_disk))
        except Exception as error:  # each client has errors of its own, and other loads follow
            return result(problem=_text_of(error))

    def _add(self, system: System, result: Result) -> None:
        self._results.add(result)
        say(f"{system.title}, {result.load}: {tables.line_of(result)}")


def _text_of(error: Exception) -> str:
    return " ".join(f"{type(error).__name__}: {error}".split())
