"""The tables: on the terminal and in docs/benchmarks.md."""

import os
import platform
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import grpc

from bench.figures import Figure, Scale
from quorumlog import __version__

PAGE: Final = Path("docs/benchmarks.md")


@dataclass(frozen=True)
class Report:
    """What a part of the benchmarks publishes."""

    text: str
    """Markdown."""
    plot: str = ""
    """SVG."""


def render(figures: Sequence[Figure], scale: Scale) -> str:
    """The figures as Markdown, with their goals where there are any."""
    columns = ["what", "configured", "measured", "compared"]
    if any(figure.goal for figure in figures):
        columns.append("goal")
    rows = [[getattr(figure, column) for column in columns] for figure in figures]
    lines = [
        f"quorumlog {__version__}, Python {platform.python_version()}, grpcio {grpc.__version__}, "
        f"uvloop; {machine()}. All processes share the machine. "
        f"Medians of {scale.repeats} runs in turns.",
        "",
        markdown_table(columns, rows),
    ]
    return "\n".join(lines)


def machine() -> str:
    """Processor, memory and kernel."""
    found = re.search(r"model name\s*: (.+)", Path("/proc/cpuinfo").read_text(encoding="utf-8"))
    processor = found[1] if found else platform.machine()
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    kernel = ".".join(platform.release().split(".")[:2])
    return f"{processor}, {os.cpu_count()} CPUs, {memory:.0f} GiB, Linux {kernel}"


def markdown_table(titles: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """The lines of a table, each with its line end."""
    lines = [_row(titles), "|" + "---|" * len(titles), *map(_row, rows)]
    return "\n".join(lines) + "\n"


def _row(cells: Sequence[str]) -> str:
    return f"| {' | '.join(cells)} |"


def publish(part: str, report: Report, page: Path = PAGE) -> None:
    """Put ``report`` in the place of the one of ``part`` in ``page``.

    Its plot is written beside the page, as ``PART.svg``.

    Raises:
        ValueError: the markers of the place are missing. Nothing was written.
    """
    begin, end = f"<!-- {part} -->\n", f"<!-- end of {part} -->"
    before, found_begin, rest = page.read_text(encoding="utf-8").partition(begin)
    _, found_end, after = rest.partition(end)
    if not (found_begin and found_end):
        raise ValueError(f"{page} lacks the markers {begin.strip()} and {end}")
    text = report.text
    if report.plot:
        page.with_name(f"{part}.svg").write_text(report.plot, encoding="utf-8")
        text += f"\n![The figures of the table as bars]({part}.svg)\n"
    page.write_text(f"{before}{begin}{text}{end}{after}", encoding="utf-8")
