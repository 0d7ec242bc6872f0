"""Puts each load on all systems before the next, so that a slow period hits them alike.

What fails is noted, and the rest goes on.
"""

import asyncio
import contextlib
import tempfile
from collections.abc import AsyncIterator, Sequence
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
from bench.peers.processes import server_pids
from bench.peers.system import client_version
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
    # Kafka may not carry this load. So it comes last, and no other run meets its backlog.
    steady.HIGH_RATE: (NATIVE, JETSTREAM, KAFKA_DEFAULT, KAFKA),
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
        asyncio.run(measurer.measure(cells))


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
        self._directory = directory
        self._results = results
        self._tools = running_tools
        self._warm_up_s = warm_up_s
        self._warm: Nodes | None = None
        """The nodes that need a warm-up. They are idle while other systems have their turn."""
        self._running = contextlib.AsyncExitStack()

    async def measure(self, cells: Sequence[Cell]) -> None:
        async with self._running:
            for number, (system, load) in enumerate(cells):
                if not any(later.needs_warm_up for later, _ in cells[number:]):
                    await self._running.aclose()
                try:
                    result = await self._measure(system, load)
                except Exception as error:  # each client has errors of its own
                    result = Result(system.name, load.name, problem=error_text(error))
                self._results.add(result)
                say(f"{result.system}, {result.load}: {tables.line_of(result)}")

    async def _measure(self, system: System, load: Load) -> Result:
        result = partial(Result, system.name, load.name, system.version())
        disk = None
        if _needs_slow_disk(load):
            disk = SlowDisk(self._directory, steady.SYNC_DELAY_S, steady.SYNCS_PER_S)
        started = (
            self._warm_nodes(system) if system.needs_warm_up else self._new_nodes(system, disk)
        )
        async with started as nodes:
            if isinstance(load, ToolLoad):
                client = f"the tools of Kafka {kafka.version()}"
                return result(client, tools=await tools.measure(load, nodes, system, self._tools))
            client = client_version(system.protocol.package)
            return result(client, await steady.measure(load, nodes, system, disk))

    @contextlib.asynccontextmanager
    async def _new_nodes(self, system: System, disk: SlowDisk | None) -> AsyncIterator[Nodes]:
        with tempfile.TemporaryDirectory(dir=self._directory) as directory:
            async with system.run(Path(directory), disk.launcher if disk else ()) as nodes:
                yield nodes

    @contextlib.asynccontextmanager
    async def _warm_nodes(self, system: System) -> AsyncIterator[Nodes]:
        if self._warm is None:
            self._warm = await self._running.enter_async_context(self._new_nodes(system, None))
            say(f"{system.title}: warming up for {self._warm_up_s:.0f} s")
            await steady.warm_up(self._warm, system.protocol, self._warm_up_s)
        try:
            yield self._warm
        finally:
            self._warm.delete_topic()
            await steady.settle(server_pids(self._warm.directory))
