"""The comparison as Markdown: the best figure of each system, and then all figures."""

import statistics
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from bench.peers import steps
from bench.peers.measure import RUN_S, WARM_UP_RUN_S
from bench.peers.results import Comparison
from bench.peers.steps import COLUMNS, Column
from bench.peers.system import PYTHON, STEADY_GAIN, System, Variant
from bench.report import markdown_table

BEST_TITLE: Final = "best figure"

_IN_README: Final = (
    *(steps.PRODUCE_LARGE, steps.CONSUME_LARGE),
    *(steps.SINGLE_P50, steps.OUTAGE, steps.MEMORY),
)
_LEGEND: Final = (
    "A record is acknowledged when it is on the disks of a majority, and the best such figure of a "
    "row is bold. *In memory* means without fsync, the default of these systems. Clients run in "
    "Python unless the cell names another language."
)
_METHOD: Final = (
    "Three nodes and one client share the machine. One cluster runs at a time, so a change in the "
    "speed of the machine affects the systems differently. Topics have one partition and three "
    "replicas. Nothing is compressed.",
    f"The warm-up tries each candidate for the client's settings in two runs of {WARM_UP_RUN_S:g} "
    f"s. It repeats the fastest until two runs gain at most {100 * (STEADY_GAIN - 1):.0f} %. Then "
    f"each round measures each figure for about {RUN_S:g} s. These are figures of bursts, not of "
    "hours.",
    "*Produce* ends with the last acknowledgement. *Consume* reads the newest records from the "
    "page cache, so it is measured with one durability. The clients are connected before. *One by "
    "one*: records of 100 B, with a call and an answer, or an object, for each.",
    "*One record*: 100 B, sent when the one before is acknowledged. *At a rate*: records are sent "
    "on a fixed schedule, and each counts from the time at which it was due, so there is no "
    "coordinated omission.",
    "*Leader killed*: from `kill -9` to the next acknowledgement, on a new cluster in each round. "
    "*Memory*: anonymous memory after each round, without the page cache. It includes what earlier "
    "columns of the same cluster have left.",
)


class Best(NamedTuple):
    """The best median of a system, and the variant that has it."""

    figure: float
    variant: Variant


def best(
    comparison: Comparison, system: str, column: Column, *, on_disk: bool = True, language: str = ""
) -> Best | None:
    """Over all settings, and over all clients unless ``language`` names one."""
    medians = [
        Best(statistics.median(figures[column]), variant)
        for variant, figures in comparison.figures.items()
        if (variant.system, variant.on_disk) == (system, on_disk)
        and language in ("", variant.language)
        and column in figures
    ]
    return _best_of(medians, column)


def show(figure: float, column: Column) -> str:
    return _digits(figure) + column.unit


def render(comparison: Comparison, systems: Sequence[System]) -> str:
    """The line about the machine, the best figures, the method, and a table for each system."""
    parts = [
        f"{comparison.machine}. `make bench ONLY=peers` on {comparison.date}. Medians of "
        f"{comparison.rounds} rounds.\n",
        _best_table(comparison, systems, COLUMNS),
        f"{_LEGEND}\n",
        _list([*_METHOD, *(f"{problem}." for problem in comparison.problems)]),
    ]
    for system in systems:
        if any(variant.system == system.name for variant in comparison.figures):
            parts += _section(comparison, system)
    return "\n".join(parts)


def summary(comparison: Comparison, systems: Sequence[System]) -> str:
    """Some rows of the best figures, and the names of the others in which ``systems[0]`` loses."""
    lost = []
    for column in COLUMNS:
        winners = _winners(comparison, systems, column)
        if column not in _IN_README and winners and systems[0].name not in winners:
            lost.append(f"*{column.title}* ({', '.join(winners)})")
    also = f" A peer also leads in {', '.join(lost)}." if lost else ""
    return (
        f"Three nodes and a client on one machine ({comparison.machine}), each peer with the best "
        f"settings that were found:\n\n{_best_table(comparison, systems, _IN_README)}\n"
        f"{_LEGEND}{also}\n"
    )


def ratios(comparison: Comparison, ours: str) -> str:
    """Our figures as multiples of the best of each peer from Python, for the terminal."""
    lines = []
    for column in COLUMNS:
        found = {it: best(comparison, it, column, language=PYTHON) for it in comparison.versions}
        if base := found.pop(ours, None):
            each = (f"{base.figure / it.figure:.2f} x {name}" for name, it in found.items() if it)
            lines.append(f"{column.title}, from Python: {', '.join(each)}\n")
    return "".join(lines)


def _best_of(candidates: Sequence[Best], column: Column) -> Best | None:
    choose = max if column.more_is_better else min
    return choose(candidates, key=lambda it: it.figure, default=None)


def _winners(comparison: Comparison, systems: Sequence[System], column: Column) -> list[str]:
    """The systems whose figure on disk is the best, as far as it is shown."""
    bests = [found for it in systems if (found := best(comparison, it.name, column))]
    top = _best_of(bests, column)
    return [it.variant.system for it in bests if top and _digits(it.figure) == _digits(top.figure)]


def _best_table(
    comparison: Comparison, systems: Sequence[System], columns: Sequence[Column]
) -> str:
    measured = {(variant.system, variant.on_disk) for variant in comparison.figures}
    kinds = [
        (it.name, disk) for disk in (True, False) for it in systems if (it.name, disk) in measured
    ]
    rows = []
    for column in columns:
        winners = _winners(comparison, systems, column)
        bests = [best(comparison, name, column, on_disk=disk) for name, disk in kinds]
        if any(bests):
            cells = (_best_cell(comparison, column, it, winners) if it else "" for it in bests)
            rows.append([column.title, *cells])
    titles = (name if disk else f"{name}, in memory" for name, disk in kinds)
    return markdown_table([BEST_TITLE, *titles], rows)


def _best_cell(comparison: Comparison, column: Column, found: Best, winners: Sequence[str]) -> str:
    cell, variant = show(found.figure, column), found.variant
    if variant.on_disk and variant.system in winners:
        cell = f"**{cell}**"
    # Memory is that of the servers, whatever the client.
    if variant.language == PYTHON or column == steps.MEMORY:
        return cell
    python = best(comparison, variant.system, column, on_disk=variant.on_disk, language=PYTHON)
    beside = f"; Python: {show(python.figure, column)}" if python else ""
    return f"{cell} ({variant.language}{beside})"


def _section(comparison: Comparison, system: System) -> Iterator[str]:
    variants = [variant for variant in comparison.figures if variant.system == system.name]
    variants.sort(key=lambda variant: not variant.on_disk)
    rows = [
        [column.title, *(_cell(comparison, it, column) for it in variants)] for column in COLUMNS
    ]
    titles = ["median (lowest to highest)", *(variant.title for variant in variants)]
    clients = ", ".join(f"{package} {comparison.packages[package]}" for package in system.packages)
    chosen = [note for variant in variants if (note := _chosen(comparison, variant))]
    yield f"### {system.name} {comparison.versions[system.name]}\n"
    yield markdown_table(titles, [row for row in rows if any(row[1:])])
    yield _list([*system.notes, f"Clients in Python: {clients}.", *chosen])


def _cell(comparison: Comparison, variant: Variant, column: Column) -> str:
    figures = comparison.figures[variant].get(column)
    if not figures:
        return ""
    spread = f"{_digits(min(figures))} to {_digits(max(figures))}"
    if len(figures) < comparison.rounds:
        spread += f"; {len(figures)} of {comparison.rounds} rounds"
    return f"{show(statistics.median(figures), column)} ({spread})"


def _chosen(comparison: Comparison, variant: Variant) -> str:
    titles: dict[str, list[str]] = {}
    for column, way in comparison.chosen.get(variant, {}).items():
        titles.setdefault(way, []).append(column.title.removesuffix(", p50"))
    ways = "; ".join(f"{way} for *{'*, *'.join(each)}*" for way, each in titles.items())
    return f"Client {variant.title}: {ways}." if ways else ""


def _digits(figure: float) -> str:
    """Three significant digits: the rounds differ by more."""
    rounded = float(f"{figure:.3g}")
    return f"{rounded:,.{0 if rounded >= 100 else 1 if rounded >= 10 else 2}f}"


def _list(items: Sequence[str]) -> str:
    return "".join(f"- {item}\n" for item in items)
