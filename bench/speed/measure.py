"""Gives each load to two clusters in alternation, and compares what it costs them.

The speed of a virtual machine changes within seconds, so both clusters stay up, and the runs are
short. Two processes of the same code differ too, so each round starts new ones.
"""

import contextlib
import os
import statistics
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from bench.figures import in_turns, three_digits
from bench.markdown import markdown_table
from bench.speed.loads import LOADS, Run
from bench.speed.sides import LoadClient, Side

_RUNS: Final = 4
"""Of each side, for one load in one round."""


@dataclass(frozen=True)
class Cost:
    """What one operation has cost a side in one round."""

    nodes_cpu_s: float
    client_cpu_s: float
    p50_s: float


Costs = dict[str, Cost]
"""One round of one side, by the name of the load."""

_COLUMNS: Final = {
    "CPU time of the nodes": "nodes_cpu_s",
    "CPU time of the client": "client_cpu_s",
    "p50": "p50_s",
}


def measure_round(
    sources: Sequence[Path], loads: Sequence[str], seconds: float, directory: Path
) -> list[Costs]:
    """Return the costs of each source. Each runs each load for ``seconds`` in all."""
    costs: list[Costs] = [{} for _ in sources]
    with tempfile.TemporaryDirectory(dir=directory) as data, contextlib.ExitStack() as clusters:
        sides = [Side(source, Path(data, str(number))) for number, source in enumerate(sources)]
        for side in sides:
            clusters.enter_context(side.running())
        for load in loads:
            for of_side, cost in zip(costs, _measure(sides, load, seconds), strict=True):
                of_side[load] = cost
    return costs


def _measure(sides: Sequence[Side], load: str, seconds: float) -> list[Cost]:
    with contextlib.ExitStack() as processes:
        clients = [processes.enter_context(side.client(load)) for side in sides]
        for client in clients:
            client.wait_until_prepared()
        os.sync()
        runners = [
            partial(_run, side, client, seconds / _RUNS)
            for side, client in zip(sides, clients, strict=True)
        ]
        in_turns(1, *runners)  # warms up
        return [_cost_of(runs) for runs in in_turns(_RUNS, *runners)]


def _run(side: Side, client: LoadClient, seconds: float) -> tuple[Run, float]:
    """Also returns the CPU time of the nodes."""
    before_s = side.nodes_cpu_s()
    run = client.run(seconds)
    return run, side.nodes_cpu_s() - before_s


def _cost_of(runs: Sequence[tuple[Run, float]]) -> Cost:
    latencies_s = [latency_s for run, _ in runs for latency_s in run.latencies_s]
    return Cost(
        nodes_cpu_s=sum(nodes_cpu_s for _, nodes_cpu_s in runs) / len(latencies_s),
        client_cpu_s=sum(run.client_cpu_s for run, _ in runs) / len(latencies_s),
        p50_s=statistics.median(latencies_s),
    )


def table_of(new: Sequence[Costs], base: Sequence[Costs]) -> str:
    """The arguments have one item for each round."""
    rows = []
    for load in new[0]:
        cells = [LOADS[load].title]
        for field in _COLUMNS.values():
            new_s = [getattr(costs[load], field) for costs in new]
            base_s = [getattr(costs[load], field) for costs in base]
            cells.append(_cell(new_s, base_s))
        rows.append(cells)
    return markdown_table(["load", *_COLUMNS], rows)


def _cell(new_s: Sequence[float], base_s: Sequence[float]) -> str:
    if not all(base_s):
        return "too short to measure"
    ratios = [new / base for new, base in zip(new_s, base_s, strict=True)]
    return (
        f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}), "
        f"{three_digits(statistics.median(new_s) * 1000)} ms"
    )
