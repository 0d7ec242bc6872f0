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
from bench.loads import steady, tables, tools
from bench.loads.results import Load, Result, Results
from bench.loads.steady import SteadyLoad
from bench.loads.systems import JETSTREAM, KAFKA, KAFKA_DEFAULT, NATIVE, PORT, Nodes, System
from bench.loads.tools import ToolLoad, Tools
from bench.peers import kafka
from bench.peers.system import package_version
from bench.report import Report, error_text, say
from bench.slow_disk import SlowDisk

RESULTS: Final = Path(".run/loads.json")

Cell = tuple[System, Load]

_SYSTEMS_OF: Final[dict[Load, Sequence[System]]] = {
    # The many small requests of the tools continue Kafka's warm-up.
    tools.LOAD: (PORT, KAFKA_DEFAULT, KAFKA),
    steady.LOW_RATE: (NATIVE, JETSTREAM),
    steady.ONE_PARTITION: (NATIVE, PORT, KAFKA_DEFAULT, KAFKA, JETSTREAM),
    steady.MANY_PARTITIONS: (NATIVE, PORT, KAFKA_DEFAULT, KAFKA, JETSTREAM),
    # A load that Kafka may not carry is its last one, so that no other one meets the backlog.
    steady.HIGH_RATE: (NATIVE, KAFKA_DEFAULT, KAFKA, JETSTREAM),
    steady.SLOW_DISK: (NATIVE,),
    steady.MOST_PARTITIONS: (NATIVE,),
}
CELLS: Final = [(system, load) for load, systems in _SYSTEMS_OF.items() for system in systems]


def measure_loads(directory: Path, scale: Scale) -> dict[str, Report]:
    """The steady loads and the tools are one part, so that Kafka starts and warms up only once."""
    results = Results(RESULTS if scale.factor == FULL.factor else directory / RESULTS.name)
    cells = [(system, _scaled(load, scale)) for system, load in CELLS]
    measure(cells, directory, results, steady.WARM_UP_S * scale.factor)
    return tables.reports(results)


def measure(
    cells: Sequence[Cell], directory: Path, results: Results, warm_up_s: float = steady.WARM_UP_S
) -> None:
    """Add a result for each cell."""
    with contextlib.closing(Tools()) as running_tools:
        measurer = _Measurer(directory.absolute(), results, running_tools, warm_up_s)
        for cell in cells:
            if not cell[0].needs_warm_up:
                measurer.on_new_nodes([cell])
        if warmed := [cell for cell in cells if cell[0].needs_warm_up]:
            measurer.on_new_nodes(warmed)


def _scaled(load: Load, scale: Scale) -> Load:
    if isinstance(load, ToolLoad):
        load = replace(load, records=scale.count(load.records))
    return replace(load, seconds=load.seconds * scale.factor)


def _needs_slow_disk(load: Load) -> bool:
    return isinstance(load, SteadyLoad) and load.on_slow_disk


class _Measurer:
    """Starts nodes, measures loads on them, and saves and prints each result at once."""

    def __init__(
        self, directory: Path, results: Results, running_tools: Tools, warm_up_s: float
    ) -> None:
        self._directory = directory / "nodes"
        self._results = results
        self._tools = running_tools
        self._warm_up_s = warm_up_s

    def on_new_nodes(self, cells: Sequence[Cell]) -> None:
        """The systems of ``cells`` have the same nodes."""
        system, waiting = cells[0][0], list(cells)

        async def start_and_measure() -> None:
            version = system.version()
            disk = None
            if any(_needs_slow_disk(load) for _, load in cells):
                disk = SlowDisk(self._directory, steady.SYNC_DELAY_S, steady.SYNCS_PER_S)
            async with system.run(self._directory, disk.launcher if disk else ()) as nodes:
                if system.needs_warm_up:
                    say(f"{system.title}: warming up for {self._warm_up_s:.0f} s")
                    await steady.warm_up(nodes, system.protocol, self._warm_up_s)
                while waiting:
                    self._add(await self._measure(*waiting[0], version, nodes, disk))
                    del waiting[0]

        self._directory.mkdir()
        try:
            asyncio.run(start_and_measure())
        except Exception as error:  # each client has errors of its own, and other systems follow
            for each, load in waiting:
                self._add(Result(each.name, load.name, problem=error_text(error)))
        finally:
            shutil.rmtree(self._directory)

    async def _measure(
        self, system: System, load: Load, version: str, nodes: Nodes, disk: SlowDisk | None
    ) -> Result:
        result = partial(Result, system.name, load.name, version)
        try:
            if isinstance(load, ToolLoad):
                client = f"the tools of Kafka {kafka.version()}"
                return result(client, tools=await tools.measure(load, nodes, system, self._tools))
            client = f"{system.protocol.package} {package_version(system.protocol.package)}"
            slow_disk = disk if load.on_slow_disk else None
            return result(client, await steady.measure(load, nodes, system, slow_disk))
        except Exception as error:  # each client has errors of its own, and other loads follow
            return result(problem=error_text(error))

    def _add(self, result: Result) -> None:
        self._results.add(result)
        say(f"{result.system}, {result.load}: {tables.line_of(result)}")
