"""A decision over two tags: beside UmaDB, PostgreSQL and commands on streams, and at two sizes."""

import argparse
import asyncio
import os
import tempfile
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from statistics import median
from typing import Final

import uvloop

from bench.figures import FULL, Scale, in_turns, median_ratio, microseconds
from bench.markdown import markdown_list, markdown_table
from bench.peers.processes import wait_until_idle
from bench.peers.system import Missing
from bench.report import Report, heading, say
from bench.stores import enrollments, systems
from bench.stores.busy import row_of
from bench.stores.commands import LAST_MERGE_S, PER_STREAM, Run, run_commands, shuffled
from bench.stores.systems import System

_EVENTS: Final = 200_000
_GROWTH: Final = 10
_CALLERS: Final = 32
_WARM_UP_SHARE: Final = 0.0025
_SHARES: Final = {1: 0.0075, _CALLERS: 0.045}
"""The decisions for each number of callers, as a share of the events. The rounds divide them."""
_GOALS: Final = (
    "Goals with 32 callers: UmaDB at most 1 x, and `execute` at most 1.43 x `decide` in the same "
    "kind of store. With more events, a decision costs at most 1.5 x\n"
)


@dataclass(frozen=True)
class _Kind:
    """How to start a system with a number of events, and the keys of its commands."""

    start: Callable[[AsyncExitStack, Path, int], Awaitable[System]]
    keys: Callable[[int], Iterator[str]] = enrollments.unused_pairs


def _on_streams(nodes: int) -> _Kind:
    def start(stack: AsyncExitStack, directory: Path, events: int) -> Awaitable[System]:
        streams = events // PER_STREAM
        return systems.start_quorumlog(stack, directory, streams, nodes=nodes, executes=True)

    return _Kind(start, lambda events: shuffled(events // PER_STREAM))


_ONE_NODE: Final = _Kind(enrollments.start_quorumlog)
_KINDS: Final = (
    _ONE_NODE,
    _on_streams(nodes=1),
    _Kind(partial(enrollments.start_quorumlog, nodes=3)),
    _Kind(partial(enrollments.start_quorumlog, nodes=0)),
    _on_streams(nodes=0),
    _Kind(enrollments.start_umadb),
    _Kind(enrollments.start_eventsourcing),
)


def measure_decisions(directory: Path, scale: Scale) -> Report:
    return _report(directory, scale, (_rates, _growth))


def _report(
    directory: Path, scale: Scale, tables: Sequence[Callable[["_Stores", int], str]]
) -> Report:
    parts = [f"{heading(scale)}\n"]
    for number, table in enumerate(tables):
        with _stores(directory / str(number), scale) as stores:
            parts.append(table(stores, scale.count(_EVENTS, 1000)))
    return Report("\n".join(parts), goals=_GOALS)


def _rates(stores: "_Stores", events: int) -> str:
    missing = []
    for kind in _KINDS:
        try:
            stores.add(kind, events)
        except Missing as error:
            missing.append(f"{error}.")
    alone, together = stores.measure(events)
    rows = [
        row_of(system.name, one, many, alone[0], together[0])
        for system, one, many in zip(stores.systems, alone, together, strict=True)
    ]
    titles = [f"decisions on {events:,} events", "1 caller", f"{_CALLERS} callers"]
    titles += ["CPU time of servers; client, at 1", f"at {_CALLERS}"]
    return "\n".join(filter(None, [markdown_table(titles, rows), markdown_list(missing)]))


def _growth(stores: "_Stores", events: int) -> str:
    sizes = events, _GROWTH * events
    for size in sizes:
        stores.add(_ONE_NODE, size)
    rows = []
    for callers, runs in zip(_SHARES, stores.measure(events), strict=True):
        times_s = [[run.servers_s for run in each] for each in runs]
        cells = [
            f"{microseconds(median(each))}; {median_ratio(each, times_s[0]):.2f} x"
            for each in times_s
        ]
        rows.append(["1 caller" if callers == 1 else f"{callers} callers", *cells])
    titles = ["CPU time of a decision in the node", *(f"{size:,} events" for size in sizes)]
    return markdown_table(titles, rows)


class _Stores:
    """The systems of one table."""

    def __init__(
        self, runner: asyncio.Runner, stack: AsyncExitStack, directory: Path, scale: Scale
    ) -> None:
        self.systems: list[System] = []
        self._keys: list[Iterator[str]] = []
        self._runner = runner
        self._stack = stack
        self._directory = directory
        self._scale = scale

    def add(self, kind: _Kind, events: int) -> None:
        """Start a system, and import its events. Raises Missing."""
        self._directory.mkdir(exist_ok=True)
        own = Path(tempfile.mkdtemp(dir=self._directory))

        async def start() -> System:
            return await kind.start(self._stack, own, events)

        self.systems.append(self._runner.run(start()))
        self._keys.append(kind.keys(events))
        say(f"{self.systems[-1].name} has {events:,} events")

    def measure(self, events: int) -> list[list[list[Run]]]:
        """The runs by the number of callers, the system and the round."""
        numbers, rounds = range(len(self.systems)), self._scale.repeats
        for number in numbers:
            self._run(number, _CALLERS, events * _WARM_UP_SHARE)
        self._settle()
        results = []
        for callers, share in _SHARES.items():
            runs = (partial(self._run, each, callers, events * share / rounds) for each in numbers)
            results.append(in_turns(rounds, *runs))
        return results

    def _settle(self) -> None:
        """Wait for the merges and writes of the imports. Bare stores merge in this process."""
        say("waiting until the stores are idle")
        wait_until_idle([os.getpid()])
        for system in self.systems:
            wait_until_idle(system.pids)
        pids = [pid for system in self.systems for pid in system.pids]
        wait_until_idle(pids, LAST_MERGE_S * self._scale.factor)
        os.sync()
        # A virtual machine may drop idle pages of the page cache although it has free memory.
        for path in filter(Path.is_file, self._directory.rglob("*")):
            with suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
                while file.read(1 << 20):
                    pass

    def _run(self, number: int, callers: int, count: float) -> Run:
        system, keys = self.systems[number], list(islice(self._keys[number], max(1, int(count))))
        command = system.lone_command if callers == 1 and system.lone_command else system.command
        return self._runner.run(run_commands(command, keys, callers, system.pids))


@contextmanager
def _stores(directory: Path, scale: Scale) -> Iterator[_Stores]:
    stack = AsyncExitStack()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        try:
            yield _Stores(runner, stack, directory, scale)
        finally:
            runner.run(stack.aclose())


def main() -> None:
    tables = {"rates": _rates, "growth": _growth}
    parser = argparse.ArgumentParser(prog="python -m bench.stores.decisions", description=__doc__)
    parser.add_argument("table", choices=tables, help="measure only this table, and print it")
    parser.add_argument("--events", type=int, default=_EVENTS, help="the size of the smaller store")
    options = parser.parse_args()
    Path(".run").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=".run") as directory:
        scale = Scale(FULL.repeats, options.events / _EVENTS)
        report = _report(Path(directory).absolute(), scale, [tables[options.table]])
    print(report.text, report.goals, sep="\n")


if __name__ == "__main__":
    main()
