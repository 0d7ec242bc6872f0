"""The results as Markdown."""

from collections.abc import Sequence
from typing import Final

from bench.figures import three_digits
from bench.loads import steady, tools
from bench.loads.results import Load, Result, Results
from bench.loads.steady import SteadyFigures
from bench.loads.systems import SYSTEMS, System
from bench.loads.tools import ToolFigures
from bench.markdown import markdown_list, markdown_table
from bench.report import Report

_FAILED: Final = "failed"
_STEADY_TITLES: Final = (
    "to acknowledgement, p50; p99",
    "to delivery, p50; p99",
    "cores of nodes; clients",
    "memory of nodes",
)
_TOOL_TITLES: Final = ("records", "produce", "consume")


def line_of(result: Result) -> str:
    """All figures of a result, for the terminal."""
    return f"{_FAILED}: {result.problem}" if result.problem else " | ".join(_cells(result))


def reports(results: Results, steady_place: str) -> dict[str, Report]:
    """By their places in the pages. A table without results is left out."""
    kinds: dict[str, tuple[Sequence[Load], Sequence[str]]] = {
        steady_place: (steady.LOADS, _STEADY_TITLES),
        "tools": ([tools.LOAD], _TOOL_TITLES),
    }
    found = {place: _report(results, *kind) for place, kind in kinds.items()}
    return {place: report for place, report in found.items() if report is not None}


def _report(results: Results, loads: Sequence[Load], titles: Sequence[str]) -> Report | None:
    rows, has_failures = [], False
    for load in loads:
        for system in SYSTEMS:
            if result := results.get(system.name, load.name):
                cells = _cells(result)
                rows.append([load.title, system.title, *cells, *[""] * (len(titles) - len(cells))])
                has_failures |= bool(result.problem)
    if not rows:
        return None
    table = markdown_table(["load", "system", *titles], rows)
    return Report(f"{table}\n{_origins(results, loads)}", has_failures=has_failures)


def _cells(result: Result) -> list[str]:
    if result.steady:
        return _steady_cells(result.steady)
    return _tool_cells(result.tools) if result.tools else [_FAILED]


def _rate(records_per_s: float) -> str:
    return f"{three_digits(records_per_s)}/s"


def _latencies(p50_ms: float, p99_ms: float) -> str:
    return f"{three_digits(p50_ms)}; {three_digits(p99_ms)} ms"


def _steady_cells(figures: SteadyFigures) -> list[str]:
    if figures.is_carried:
        acknowledged = _latencies(figures.acknowledged_p50_ms, figures.acknowledged_p99_ms)
        delivered = _latencies(figures.delivered_p50_ms, figures.delivered_p99_ms)
    else:
        acknowledged, delivered = "", f"not carried: {_rate(figures.delivered_per_s)}"
    return [
        acknowledged,
        delivered,
        f"{figures.server_cores:.2f}; {figures.client_cores:.2f}",
        f"{three_digits(figures.memory_mib)} MiB",
    ]


def _tool_cells(figures: ToolFigures) -> list[str]:
    return [f"{figures.records:,}", _rate(figures.produced_per_s), _rate(figures.consumed_per_s)]


def _measured(results: Results, system: System, loads: Sequence[Load]) -> list[Result]:
    found = (results.get(system.name, load.name) for load in loads)
    return [result for result in found if result is not None]


def _origins(results: Results, loads: Sequence[Load]) -> str:
    """What was measured when and where, and what has failed. Only the terminal shows why."""
    titles = {load.name: load.title for load in loads}
    items = []
    machines = {it.machine for system in SYSTEMS for it in _measured(results, system, loads)}
    for system in SYSTEMS:
        measured = _measured(results, system, loads)
        by_origin: dict[str, list[Result]] = {}
        for result in measured:
            if not result.problem:
                origin = f"{result.version}, with {result.client}"
                if result.steady:
                    origin += f"; medians of {result.runs} runs" if result.runs > 1 else "; one run"
                if len(machines) > 1:
                    origin += f"; {result.machine}"
                by_origin.setdefault(origin, []).append(result)
        for origin, alike in by_origin.items():
            # Loads are named only if they differ in their origin.
            names = [titles[result.load] for result in alike] if len(by_origin) > 1 else []
            subject = " ".join([system.title, *(f"({name})" for name in names)])
            items.append(f"{subject}: {origin}; {_period(alike)}.")
        items += [
            f"{system.title} failed under *{titles[result.load]}*, {_period([result])}."
            for result in measured
            if result.problem
        ]
    heading = f"{machines.pop()}.\n\n" if len(machines) == 1 else ""
    return heading + markdown_list(items)


def _period(results: Sequence[Result]) -> str:
    first, *later = sorted({result.ended.partition(" ")[0] for result in results})
    return f"{first} to {later[-1]}" if later else first
