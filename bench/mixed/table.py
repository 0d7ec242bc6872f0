"""The figures of the mixed load, and their tables."""

import datetime
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from bench.figures import percentile, three_digits
from bench.markdown import markdown_list, markdown_table
from bench.mixed.rows import QUIET, Row
from bench.report import Report, machine

_TITLES: Final = (
    "beside",
    "system",
    "to acknowledgement, p50; p99",
    "to delivery, p50; p99",
    "neighbour's records",
    "disk reads",
    "leader changes",
)


@dataclass(frozen=True)
class Figures:
    """One system in one row."""

    to_acknowledgement_s: Sequence[float]
    to_delivery_s: Sequence[float]
    records_per_s: Sequence[float]
    """Of each neighbour."""
    disk_bytes_per_s: float
    leader_changes: int | None = None


@dataclass
class Result:
    """All rows of one system. ``problems`` say which are missing."""

    title: str
    versions: str = ""
    rows: dict[Row, Figures] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)


def report_of(results: Sequence[Result]) -> Report:
    rows = dict.fromkeys(row for result in results for row in result.rows)
    cells = [cells_of(result, row) for row in rows for result in results if row in result.rows]
    versions = [f"{result.title}: {result.versions}." for result in results if result.versions]
    problems = [f"{each.title} failed {problem}." for each in results for problem in each.problems]
    heading = f"{machine()}. One run, on {datetime.datetime.now(datetime.UTC):%Y-%m-%d}."
    overview = markdown_table(
        ["beside", *(result.title for result in results)],
        [[row.title, *(_overview(each.rows.get(row)) for each in results)] for row in rows],
    )
    return Report(
        f"{heading}\n\n{overview}\n{markdown_list(versions + problems)}",
        details=markdown_table(_TITLES, cells),
        has_failures=bool(problems),
    )


def _overview(figures: Figures | None) -> str:
    if figures is None:
        return ""
    times = _times(figures.to_delivery_s)
    return f"{times} ({_rates(figures)})" if figures.records_per_s else times


def cells_of(result: Result, row: Row) -> list[str]:
    figures, quiet = result.rows[row], result.rows[QUIET]
    return [
        row.title,
        result.title,
        _latencies(figures.to_acknowledgement_s, quiet.to_acknowledgement_s),
        _latencies(figures.to_delivery_s, quiet.to_delivery_s),
        _rates(figures),
        f"{figures.disk_bytes_per_s / 2**20:,.0f} MiB/s",
        "" if figures.leader_changes is None else str(figures.leader_changes),
    ]


def _latencies(latencies_s: Sequence[float], quiet_s: Sequence[float]) -> str:
    """Both percentiles are multiples of the quiet p50."""
    shown_s = [percentile(latencies_s, percent) for percent in (50, 99)]
    ratios = "; ".join(f"{each / percentile(quiet_s, 50):,.1f}" for each in shown_s)
    return f"{ratios} x ({_times(latencies_s)})"


def _times(latencies_s: Sequence[float]) -> str:
    return "; ".join(three_digits(1000 * percentile(latencies_s, it)) for it in (50, 99)) + " ms"


def _rates(figures: Figures) -> str:
    return "; ".join(f"{three_digits(rate)}/s" for rate in figures.records_per_s)
