"""The tables: on the terminal and in the pages."""

import os
import platform
import re
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Final

import grpc

from bench.figures import Figure, Scale
from bench.markdown import markdown_table
from bench.readme import QUOTED_PARTS, summary
from quorumlog import __version__
from quorumlog.log.format import loops

PAGE: Final = Path("docs/benchmarks.md")
PLACES_IN_PAGE: Final = ("peers", "steady", "records", "mixed", "busy", "directory")
FURTHER_PAGE: Final = Path("bench/RESULTS.md")
"""It has the tables that ``PAGE`` has no place for."""
_PAGES_OF_DETAILS: Final = {
    "peers": "bench/peers/RESULTS.md",
    "mixed": "bench/mixed/RESULTS.md",
    "overload": "bench/overload/RESULTS.md",
    "capacity": "docs/operations/capacity.md",
}


@dataclass(frozen=True)
class Report:
    """What a part of the benchmarks publishes."""

    text: str
    """Markdown."""
    plot: str = ""
    """SVG."""
    goals: str = ""
    """For the terminal only: the goals of developers, and the rows that the page leaves out."""
    details: str = ""
    """Markdown for another page."""
    has_failures: bool = False
    """Whether some figures could not be measured. The text says which, and the terminal why."""


def release() -> str:
    """The version, and which twins of the loops it uses."""
    return f"{__version__} with {loops.in_use().partition(' ')[0]} loops"


def heading(scale: Scale) -> str:
    """A line that names the release and the machine."""
    runs = "One run" if scale.repeats == 1 else f"Medians of {scale.repeats} runs"
    return (
        f"quorumlog {release()}, Python {platform.python_version()}, grpcio {grpc.__version__}, "
        f"uvloop; {machine()}. {runs}."
    )


def render(figures: Sequence[Figure], scale: Scale) -> Report:
    """The figures as a table, below the heading."""
    published = [figure for figure in figures if figure.is_published]
    unpublished = [figure for figure in figures if not figure.is_published]
    goals = "".join(
        f"Goal of row {number} ({figure.what}): {figure.goal}\n"
        for number, figure in enumerate([*published, *unpublished], 1)
        if figure.goal
    )
    if unpublished:
        goals = f"Further rows, which the page leaves out:\n\n{_table(unpublished)}\n{goals}"
    return Report(f"{heading(scale)}\n\n{_table(published)}", goals=goals)


def _table(figures: Sequence[Figure]) -> str:
    """The settings with which all rows begin are named once, above the table."""
    settings = [re.split(r"(?<=[,;]) ", f"{figure.configured};") for figure in figures]
    shared: list[str] = []
    for column in zip(*settings, strict=False):
        if len(column) == 1 or len({each[:-1] for each in column}) > 1:
            break
        shared.append(column[0])
    own = [" ".join(each[len(shared) :])[:-1] for each in settings]
    columns = {
        "what": [figure.what for figure in figures],
        "configured": [
            "as above" if this and this == above else this for above, this in pairwise(["", *own])
        ],
        "measured": [figure.measured for figure in figures],
        "compared": [figure.compared for figure in figures],
    }
    filled = {title: cells for title, cells in columns.items() if any(cells)}
    table = markdown_table(list(filled), list(zip(*filled.values(), strict=True)))
    return f"All rows: {' '.join(shared)[:-1]}.\n\n{table}" if shared else table


def machine() -> str:
    """Processor, memory and kernel."""
    found = re.search(r"model name\s*: (.+)", Path("/proc/cpuinfo").read_text(encoding="utf-8"))
    processor = found[1] if found else platform.machine()
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    kernel = ".".join(platform.release().split(".")[:2])
    return f"{processor}, {os.cpu_count()} CPUs, {memory:.0f} GiB, Linux {kernel}"


def say(text: str) -> None:
    """Show the progress of a long run."""
    print(f"bench: {time.strftime('%X')} {text}", file=sys.stderr, flush=True)


def error_text(error: Exception) -> str:
    """In one line."""
    return " ".join(f"{type(error).__name__}: {error}".split())


def replace_text(path: Path, text: str) -> None:
    """Replace a file in one step, so that an interruption leaves the one before."""
    new = path.with_suffix(".new")
    new.write_text(text, encoding="utf-8")
    new.replace(path)


def publish(place: str, report: Report, root: Path = Path()) -> None:
    """Put ``report`` between the markers of ``place``, in the pages of the repository ``root``.

    Its plot is written beside the page, as ``PLACE.svg``, and its details into their own page.
    If the README quotes the place, its table is written again.

    Raises:
        ValueError: the markers of a place are missing. Nothing was written.
    """
    page = root / (PAGE if place in PLACES_IN_PAGE else FURTHER_PAGE)
    texts = {}
    text = report.text
    if report.plot:
        texts[page.with_name(f"{place}.svg")] = report.plot
        text += f"\n![The figures of the table as bars]({place}.svg)\n"
    texts[page] = _with_part(page, place, text)
    if report.details:
        results = root / _PAGES_OF_DETAILS[place]
        texts[results] = _with_part(results, place, report.details)
    if place in QUOTED_PARTS:
        readme = root / "README.md"
        texts[readme] = _with_part(readme, "summary", summary(texts[page]))
    for path, content in texts.items():
        path.write_text(content, encoding="utf-8")


def _with_part(page: Path, part: str, text: str) -> str:
    begin, end = f"<!-- {part} -->\n", f"<!-- end of {part} -->"
    before, found_begin, rest = page.read_text(encoding="utf-8").partition(begin)
    _, found_end, after = rest.partition(end)
    if not (found_begin and found_end):
        raise ValueError(f"{page} lacks the markers {begin.strip()} and {end}")
    return f"{before}{begin}{text}{end}{after}"
