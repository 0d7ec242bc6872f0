"""The systems get each load in turn, in several rounds, so that a slow period hits them alike.

What fails is noted, and the rest goes on.
"""

import asyncio
import contextlib
import tempfile
from collections import defaultdict
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from bench.figures import FULL, Scale, order_of_round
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

Cell = tuple[System, Load]


@dataclass(frozen=True)
class Plan:
    """The loads of one part of the benchmarks. Kafka starts and warms up once for all."""

    place: str
    """Of the table of its steady loads."""
    systems_of: Mapping[Load, Sequence[System]]

    @property
    def cells(self) -> list[Cell]:
        return [(system, load) for load, systems in self.systems_of.items() for system in systems]

    @property
    def results(self) -> Path:
        return Path(".run", f"{self.place}.json")


_COMPARED: Final = (NATIVE, JETSTREAM, KAFKA_DEFAULT, KAFKA)
MAIN: Final = Plan(
    "steady",
    {
        steady.ONE_PARTITION: _COMPARED,
        steady.MANY_PARTITIONS: _COMPARED,
        steady.ONE_BUSY_PARTITION: _COMPARED,
        # Kafka may not carry this load. So it comes last, and no other load meets its backlog.
        steady.HIGH_RATE: _COMPARED,
    },
)
_KAFKA_PROTOCOL: Final = (PORT, KAFKA_DEFAULT, KAFKA)
FURTHER: Final = Plan(
    "further_steady",
    {
        # The many small requests of the tools continue Kafka's warm-up.
        tools.LOAD: _KAFKA_PROTOCOL,
        steady.ONE_PARTITION: _KAFKA_PROTOCOL,
        steady.MANY_PARTITIONS: _KAFKA_PROTOCOL,
        steady.LOW_RATE: (NATIVE, JETSTREAM),
        steady.SLOW_DISK: (NATIVE,),
        steady.MOST_PARTITIONS: (NATIVE,),
    },
)


def measure_loads(plan: Plan, directory: Path, scale: Scale) -> dict[str, Report]:
    is_full = scale.factor == FULL.factor
    results = Results(plan.results if is_full else directory / plan.results.name)
    cells = [(system, _scaled(load, scale)) for system, load in plan.cells]
    measure(cells, directory, results, scale)
    return tables.reports(results, plan.place)


def measure(cells: Sequence[Cell], directory: Path, results: Results, scale: Scale = FULL) -> None:
    """Add a result for each cell."""
    with contextlib.closing(Tools()) as running_tools:
        warm_up_s = steady.WARM_UP_S * scale.factor
        measurer = _Measurer(directory.absolute(), results, running_tools, warm_up_s)
        asyncio.run(measurer.measure(_runs_of(cells, scale.repeats)))


def _runs_of(cells: Sequence[Cell], rounds: int) -> list[Cell]:
    """In their order. The tools repeat their runs themselves."""
    runs: list[Cell] = []
    for load in dict.fromkeys(load for _, load in cells):
        compared = [cell for cell in cells if cell[1] == load]
        for number in range(rounds if isinstance(load, SteadyLoad) else 1):
            runs += order_of_round(compared, number)
    return runs


def _combined(runs: Sequence[Result]) -> Result:
    """A failure in any round counts: the other rounds alone could flatter the system."""
    if failed := [run for run in runs if run.problem]:
        return failed[0]
    figures = [run.steady for run in runs if run.steady]
    if not figures:
        return runs[-1]
    return replace(runs[-1], steady=steady.median_of(figures), runs=len(runs))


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

    async def measure(self, runs: Sequence[Cell]) -> None:
        finished: defaultdict[Cell, list[Result]] = defaultdict(list)
        async with self._running:
            for number, (system, load) in enumerate(runs):
                if not any(later.needs_warm_up for later, _ in runs[number:]):
                    await self._running.aclose()
                own = finished[system, load]
                try:
                    result = await self._measure(system, load, len(own))
                except Exception as error:  # each client has errors of its own
                    result = Result(system.name, load.name, problem=error_text(error))
                own.append(result)
                self._results.add(_combined(own))
                say(f"{result.system}, {result.load}, run {len(own)}: {tables.line_of(result)}")

    async def _measure(self, system: System, load: Load, round_number: int) -> Result:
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
            return result(client, await steady.measure(load, nodes, system, disk, round_number))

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
