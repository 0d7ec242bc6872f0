"""The comparison with other systems as Markdown.

:func:`render` writes the best figure of each system for docs/benchmarks.md, and :func:`details` all
figures for RESULTS.md in this folder.

A *column* is one kind of figure, such as the rate of producing 1 KiB; the tables show it as a row.
A *variant* is a system with one durability and one client.
"""

import re
import statistics
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from bench.figures import three_digits
from bench.markdown import markdown_list, markdown_table
from bench.peers.results import Comparison
from bench.peers.steps import COLUMNS, RUN_S, Column
from bench.peers.system import PYTHON, System, Variant

BEST_TITLE: Final = "best figure"


class Best(NamedTuple):
    """The best median of a system, and the variant that has it."""

    figure: float
    variant: Variant


def best(
    comparison: Comparison, system: str, column: Column, *, on_disk: bool = True, language: str = ""
) -> Best | None:
    """Over all clients, unless ``language`` names one."""
    medians = [
        Best(statistics.median(figures[column]), variant)
        for variant, figures in comparison.figures.items()
        if (variant.system, variant.on_disk) == (system, on_disk)
        and language in ("", variant.language)
        and column in figures
    ]
    return _best_of(medians, column)


def show(figure: float, column: Column) -> str:
    return three_digits(figure) + column.unit


def render(comparison: Comparison, systems: Sequence[System]) -> str:
    """The line about the machine, the best figures, and what went wrong."""
    versions = ", ".join(f"{name} {version}" for name, version in comparison.versions.items())
    parts = [
        f"{versions}; {comparison.machine}. Medians of {comparison.rounds} runs of at least "
        f"{RUN_S:g} s, on {comparison.date}.\n",
        _best_table(comparison, systems),
    ]
    if comparison.problems:
        # The error itself is for whoever measures, and is on the terminal.
        problems = [re.sub(" failed: .*", " failed", problem) for problem in comparison.problems]
        parts.append(markdown_list([f"{problem}." for problem in problems]))
    return "\n".join(parts)


def details(comparison: Comparison, systems: Sequence[System]) -> str:
    """A table for each system, with the spread of its figures and its settings."""
    parts: list[str] = []
    for system in systems:
        if any(variant.system == system.name for variant in comparison.figures):
            parts += _section(comparison, system)
    return "\n".join(parts)


def _best_of(candidates: Sequence[Best], column: Column) -> Best | None:
    choose = max if column.more_is_better else min
    return choose(candidates, key=lambda it: it.figure, default=None)


def _winners(comparison: Comparison, systems: Sequence[System], column: Column) -> list[str]:
    """The systems whose figure on disk is the best, as far as its shown digits tell."""
    candidates = [best(comparison, system.name, column) for system in systems]
    bests = [candidate for candidate in candidates if candidate is not None]
    top = _best_of(bests, column)
    if top is None:
        return []
    return [
        other.variant.system
        for other in bests
        if three_digits(other.figure) == three_digits(top.figure)
    ]


def _was_measured(comparison: Comparison, system: str, on_disk: bool) -> bool:
    return any(
        variant.system == system and variant.on_disk == on_disk for variant in comparison.figures
    )


def _best_table(comparison: Comparison, systems: Sequence[System]) -> str:
    """The best figures, with the fsync columns first."""
    kinds = [
        (system.name, on_disk)
        for on_disk in (True, False)
        for system in systems
        if _was_measured(comparison, system.name, on_disk)
    ]
    rows = []
    for column in COLUMNS:
        winners = _winners(comparison, systems, column)
        bests = [best(comparison, name, column, on_disk=on_disk) for name, on_disk in kinds]
        if any(bests):
            cells = [
                _full_cell(comparison, column, figure, winners) if figure else ""
                for figure in bests
            ]
            rows.append([column.title, *cells])
    titles = [name if on_disk else f"{name} without fsync" for name, on_disk in kinds]
    return markdown_table([BEST_TITLE, *titles], rows)


def _bold_if_winner(column: Column, shown: Best, winners: Sequence[str]) -> str:
    cell = show(shown.figure, column)
    is_winner = shown.variant.on_disk and shown.variant.system in winners
    return f"**{cell}**" if is_winner else cell


def _full_cell(comparison: Comparison, column: Column, shown: Best, winners: Sequence[str]) -> str:
    """The figure, and beside that of a client in another language the best one from Python."""
    cell = _bold_if_winner(column, shown, winners)
    variant = shown.variant
    if variant.language == PYTHON:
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
    yield f"## {system.name} {comparison.versions[system.name]}\n"
    yield markdown_table(titles, [row for row in rows if any(row[1:])])
    yield markdown_list([*system.notes, f"Clients in Python: {clients}.", *chosen])


def _cell(comparison: Comparison, variant: Variant, column: Column) -> str:
    figures = comparison.figures[variant].get(column)
    if not figures:
        return ""
    spread = f"{three_digits(min(figures))} to {three_digits(max(figures))}"
    if len(figures) < comparison.rounds:
        spread += f"; {len(figures)} of {comparison.rounds} rounds"
    return f"{show(statistics.median(figures), column)} ({spread})"


def _chosen(comparison: Comparison, variant: Variant) -> str:
    titles: dict[str, list[str]] = {}
    for column, way in comparison.chosen.get(variant, {}).items():
        titles.setdefault(way, []).append(column.title.removesuffix(", p50"))
    ways = "; ".join(f"{way} for *{'*, *'.join(each)}*" for way, each in titles.items())
    return f"Client {variant.title}: {ways}." if ways else ""
