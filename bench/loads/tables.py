"""The results as Markdown for docs/benchmarks.md, and the goals for the terminal."""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from bench.figures import three_digits
from bench.loads import compressed, steady
from bench.loads.compressed import ToolFigures, ToolLoad
from bench.loads.results import Load, Result, Results
from bench.loads.steady import SteadyFigures, SteadyLoad
from bench.loads.systems import JETSTREAM, KAFKA, NATIVE, PORT, SYSTEMS, System
from bench.markdown import markdown_list, markdown_table
from bench.report import Report

_FAILED: Final = "failed"
_STEADY_TITLES: Final = (
    "ran for",
    "acknowledged; delivered",
    "to acknowledgement, p50; p99",
    "to delivery, p50; p99",
    "cores of nodes; clients",
)
_TOOL_TITLES: Final = ("records", "produce", "consume", "on disk", "to the consumer")


def line_of(result: Result) -> str:
    """All figures of a result, for the terminal."""
    if result.steady is not None:
        cells = zip(_STEADY_TITLES, _steady_cells(result.steady), strict=True)
    elif result.tools is not None:
        cells = zip(_TOOL_TITLES, _tool_cells(result.tools), strict=True)
    else:
        return f"{_FAILED}: {result.problem}"
    return " | ".join(f"{title}: {cell}" for title, cell in cells)


def steady_report(results: Results) -> Report:
    """Its texts are empty if no steady load was measured."""
    rows = []
    for load in steady.LOADS:
        for system in SYSTEMS:
            result = results.get(system.name, load.name)
            if result is not None:
                cells = _steady_cells(result.steady) if result.steady else _failed(_STEADY_TITLES)
                rows.append([load.title, system.title, *cells])
    if not rows:
        return Report("")
    table = markdown_table(["load", "system", *_STEADY_TITLES], rows)
    return Report(
        f"{table}\n{_origins(results, steady.LOADS)}",
        goals=markdown_list(list(_steady_goals(results))),
    )


def compressed_report(results: Results) -> Report:
    """Its texts are empty if the tools have not run."""
    rows = []
    for load in compressed.LOADS:
        for system in (PORT, KAFKA):
            result = results.get(system.name, load.name)
            if result is not None:
                cells = _tool_cells(result.tools) if result.tools else _failed(_TOOL_TITLES)
                rows.append([load.title, system.title, *cells])
    if not rows:
        return Report("")
    parts = [
        markdown_table(["load", "system", *_TOOL_TITLES], rows),
        _origins(results, compressed.LOADS),
    ]
    return Report(
        "\n".join(parts),
        goals=markdown_list(list(_tool_goals(results))),
    )


def _failed(titles: Sequence[str]) -> list[str]:
    return [_FAILED, *[""] * (len(titles) - 1)]


def _rate(records_per_s: float) -> str:
    return f"{three_digits(records_per_s)}/s"


def _latencies(p50_ms: float, p99_ms: float) -> str:
    return f"{three_digits(p50_ms)}; {three_digits(p99_ms)} ms"


def _steady_cells(figures: SteadyFigures) -> list[str]:
    if figures.is_carried:
        acknowledged = _latencies(figures.acknowledged_p50_ms, figures.acknowledged_p99_ms)
        delivered = _latencies(figures.delivered_p50_ms, figures.delivered_p99_ms)
    else:
        acknowledged, delivered = "", "not carried"
    return [
        f"{figures.seconds:.0f} s",
        f"{three_digits(figures.acknowledged_per_s)}; {_rate(figures.delivered_per_s)}",
        acknowledged,
        delivered,
        f"{figures.server_cores:.2f}; {figures.client_cores:.2f}",
    ]


def _tool_cells(figures: ToolFigures) -> list[str]:
    return [
        f"{figures.records:,}",
        _rate(figures.produced_per_s),
        _rate(figures.consumed_per_s),
        f"{three_digits(figures.stored_bytes)} B",
        f"{three_digits(figures.received_bytes)} B",
    ]


def _measured(results: Results, system: System, loads: Sequence[Load]) -> list[Result]:
    found = (results.get(system.name, load.name) for load in loads)
    return [result for result in found if result is not None]


def _origins(results: Results, loads: Sequence[Load]) -> str:
    """What was measured when and where, and why a load has failed."""
    titles = {load.name: load.title for load in loads}
    items = []
    for system in SYSTEMS:
        measured = _measured(results, system, loads)
        by_origin: dict[str, list[Result]] = {}
        for result in measured:
            if not result.problem:
                origin = f"{result.version}, with {result.client}; {result.machine}"
                by_origin.setdefault(origin, []).append(result)
        for origin, alike in by_origin.items():
            # Loads are named only if they differ in their origin.
            names = [titles[result.load] for result in alike] if len(by_origin) > 1 else []
            subject = " ".join([system.title, *(f"({name})" for name in names)])
            items.append(f"{subject}: {origin}; {_period(alike)}.")
        items += [
            f"{system.title} failed under *{titles[result.load]}*, {_period([result])}: "
            f"`{result.problem}`"
            for result in measured
            if result.problem
        ]
    return markdown_list(items)


def _period(results: Sequence[Result]) -> str:
    first, *later = sorted({result.ended.partition(" ")[0] for result in results})
    return f"{first} to {later[-1]}" if later else first


def _steady_figures(results: Results, system: System, load: SteadyLoad) -> SteadyFigures | None:
    result = results.get(system.name, load.name)
    return result.steady if result else None


def _carried(results: Results, system: System, load: SteadyLoad) -> SteadyFigures | None:
    figures = _steady_figures(results, system, load)
    return figures if figures and figures.is_carried else None


class _Ratio(NamedTuple):
    """A goal: the ``figures`` of ``system`` under ``load`` are at most ``limit`` times the same
    figures of ``other`` under ``other_load``."""

    title: str
    figures: Sequence[str]
    limit: float
    system: System
    load: SteadyLoad
    other: System
    other_load: SteadyLoad


_FIGURE_TITLES: Final = {
    "acknowledged_p50_ms": "p50 to acknowledgement",
    "acknowledged_p99_ms": "p99 to acknowledgement",
    "delivered_p50_ms": "p50 to delivery",
    "delivered_p99_ms": "p99 to delivery",
    "server_cores": "CPU time",
}


def _ratios_of(system: System) -> Iterator[_Ratio]:
    medians = ("acknowledged_p50_ms", "delivered_p50_ms")
    many, one = steady.MANY_PARTITIONS, steady.ONE_PARTITION
    high, low = steady.HIGH_RATE, steady.LOW_RATE
    figures: Sequence[str] = (*medians, "server_cores")
    yield _Ratio("100 partitions against 1", figures, 2, system, many, system, one)
    figures = ("acknowledged_p99_ms", "delivered_p99_ms")
    yield _Ratio("10,000/s against Kafka", figures, 0.1, system, high, KAFKA, high)
    if system is NATIVE:
        figures = ("delivered_p50_ms", "delivered_p99_ms")
        yield _Ratio("10,000/s against JetStream", figures, 0.5, system, high, JETSTREAM, high)
        yield _Ratio("200/s against JetStream", ["server_cores"], 1, system, low, JETSTREAM, low)
        title = "slow disk, 1,000 partitions against 100"
        yield _Ratio(title, medians, 3, system, steady.SLOW_DISK, system, steady.SLOW_DISK_BASELINE)


def _steady_goals(results: Results) -> Iterator[str]:
    for system in (NATIVE, PORT):
        for goal in _ratios_of(system):
            ours = _carried(results, goal.system, goal.load)
            theirs = _carried(results, goal.other, goal.other_load)
            for figure in goal.figures if ours and theirs else ():
                what = f"{system.title}, {_FIGURE_TITLES[figure]}, {goal.title}"
                yield _at_most(what, getattr(ours, figure) / getattr(theirs, figure), goal.limit)
        for load in steady.LOADS:
            figures = _steady_figures(results, system, load)
            if figures and (load.on_slow_disk or not figures.is_carried):
                what = f"{system.title}, {load.title}: {_rate(figures.delivered_per_s)}"
                yield goal_line(what, "carried", is_met=figures.is_carried)


class _Pair(NamedTuple):
    """The figures of the Kafka port and of Kafka under one load of the tools."""

    title: str
    ours: ToolFigures
    theirs: ToolFigures

    @property
    def rate_ratios(self) -> dict[str, float]:
        return {
            "produce": self.ours.produced_per_s / self.theirs.produced_per_s,
            "consume": self.ours.consumed_per_s / self.theirs.consumed_per_s,
        }

    @property
    def size_ratios(self) -> dict[str, float]:
        return {
            "on disk": self.ours.stored_bytes / self.theirs.stored_bytes,
            "to the consumer": self.ours.received_bytes / self.theirs.received_bytes,
        }


def _pair(results: Results, load: ToolLoad) -> _Pair | None:
    ours, theirs = results.get(PORT.name, load.name), results.get(KAFKA.name, load.name)
    if ours and ours.tools and theirs and theirs.tools:
        return _Pair(load.title, ours.tools, theirs.tools)
    return None


def _pairs(results: Results) -> list[_Pair]:
    return [pair for load in compressed.LOADS if (pair := _pair(results, load))]


def _tool_goals(results: Results) -> Iterator[str]:
    for pair in _pairs(results):
        for what, ratio in pair.rate_ratios.items():
            yield goal_line(
                f"{pair.title}, {what}: {ratio:.2f} x", "at least 1 x", is_met=ratio >= 1
            )
        for what, ratio in pair.size_ratios.items():
            yield _at_most(f"{pair.title}, bytes {what}", ratio, 1.2)


def _at_most(what: str, ratio: float, limit: float) -> str:
    return goal_line(f"{what}: {ratio:.2f} x", f"at most {limit:g} x", is_met=ratio <= limit)


def goal_line(measured: str, goal: str, is_met: bool) -> str:
    return f"{'met' if is_met else 'MISSED'}: {measured} (goal: {goal})"
