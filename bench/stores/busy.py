"""How many commands one event store carries, beside PostgreSQL, SQLite and UmaDB."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from itertools import islice
from pathlib import Path
from statistics import median
from typing import Final

import uvloop

from bench.figures import Scale, in_turns, median_ratio, microseconds, three_digits
from bench.markdown import markdown_list, markdown_table
from bench.peers.system import Missing
from bench.report import Report, heading, say
from bench.stores.commands import PER_STREAM, Run, run_commands, shuffled
from bench.stores.systems import (
    System,
    start_postgresql,
    start_quorumlog,
    start_sqlite,
    start_umadb,
)

_STREAMS: Final = 20_000
_CALLERS: Final = 32
_WARM_UP_SHARE: Final = 0.04
_ALONE_SHARE: Final = 0.16
_TOGETHER_SHARE: Final = 0.8
"""Of the streams. The rounds divide them, so more rounds take no longer."""
_SYSTEMS: Final[Sequence[Callable[[AsyncExitStack, Path, int], Awaitable[System]]]] = (
    start_quorumlog,
    partial(start_quorumlog, nodes=3),
    partial(start_quorumlog, executes=True),
    start_postgresql,
    start_umadb,
    start_sqlite,
)
_GOALS: Final = (
    "Goals with 32 callers: PostgreSQL and UmaDB at most 1 x, 3 nodes and `execute` at least "
    "0.7 x. With 1 caller: PostgreSQL at most 2 x\n"
)


def measure_busy_store(directory: Path, scale: Scale) -> Report:
    streams, stack = scale.count(_STREAMS, 100), AsyncExitStack()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        try:
            systems, missing = runner.run(_start(stack, directory, streams))
            rows = _rows(runner, systems, streams, scale.repeats)
        finally:
            runner.run(stack.aclose())
    cpu = "CPU time of servers; client"
    corner = f"commands on {streams * PER_STREAM:,} events"
    titles = [corner, "1 caller", f"{_CALLERS} callers", f"{cpu}, at 1", f"at {_CALLERS}"]
    parts = [f"{heading(scale)}\n", markdown_table(titles, rows), markdown_list(missing)]
    return Report("\n".join(filter(None, parts)), goals=_GOALS)


async def _start(
    stack: AsyncExitStack, directory: Path, streams: int
) -> tuple[list[System], list[str]]:
    """The systems, and why the others are missing."""
    systems, missing = [], []
    for number, start in enumerate(_SYSTEMS):
        own = directory / str(number)
        own.mkdir()
        try:
            systems.append(await start(stack, own, streams))
            say(f"{systems[-1].name} has its events")
        except Missing as error:
            missing.append(f"{error}.")
    return systems, missing


def _rows(
    runner: asyncio.Runner, systems: Sequence[System], streams: int, rounds: int
) -> list[list[str]]:
    unused = {system.name: shuffled(streams) for system in systems}

    def run(system: System, callers: int, share: float) -> Run:
        chosen = list(islice(unused[system.name], max(1, int(streams * share))))
        command = system.lone_command if callers == 1 and system.lone_command else system.command
        return runner.run(run_commands(command, chosen, callers, system.pids))

    for system in systems:
        run(system, _CALLERS, _WARM_UP_SHARE)
    os.sync()  # or the syncs of the first runs would wait for the imports of others
    alone, together = (
        in_turns(rounds, *(partial(run, system, callers, share / rounds) for system in systems))
        for callers, share in ((1, _ALONE_SHARE), (_CALLERS, _TOGETHER_SHARE))
    )
    return [
        row_of(system.name, one, many, alone[0], together[0])
        for system, one, many in zip(systems, alone, together, strict=True)
    ]


def row_of(
    name: str, one: Sequence[Run], many: Sequence[Run], our_one: Sequence[Run], ours: Sequence[Run]
) -> list[str]:
    """The runs of a system with one caller and with many, and those that they are compared with."""
    return [name, _rate(one, our_one), _rate(many, ours), _cpu(one), _cpu(many)]


def _rate(runs: Sequence[Run], ours: Sequence[Run]) -> str:
    rates = [run.per_second for run in runs]
    ratio = median_ratio(rates, [run.per_second for run in ours])
    return f"{three_digits(median(rates))}/s; {ratio:.2f} x"


def _cpu(runs: Sequence[Run]) -> str:
    servers_s = median(run.servers_s for run in runs)
    return f"{servers_s * 1e6:,.0f}; {microseconds(median(run.client_s for run in runs))}"
