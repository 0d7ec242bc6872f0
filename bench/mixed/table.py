"""The figures of the mixed load, and their tables."""

import datetime
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from statistics import median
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
    """One run of a system in a row."""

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
    rows: dict[Row, list[Figures]] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)


def report_of(results: Sequence[Result]) -> Report:
    """An overview, which has a column for each system. The details have all figures."""
    overview = markdown_table(
        ["beside", *(result.title for result in results)],
        [
            [row.title, *(overview_of(each.rows.get(row, [])) for each in results)]
            for row in _rows_of(results)
        ],
    )
    return replace(_report(results, overview), details=_all_figures(results))


def full_report_of(results: Sequence[Result]) -> Report:
    return _report(results, _all_figures(results))


def overview_of(runs: Sequence[Figures]) -> str:
    if not runs:
        return ""
    times = _times([run.to_delivery_s for run in runs])
    return f"{times} ({_rates(runs)})" if runs[0].records_per_s else times


def _rows_of(results: Sequence[Result]) -> list[Row]:
    return list(dict.fromkeys(row for result in results for row in result.rows))


def _report(results: Sequence[Result], table: str) -> Report:
    versions = [f"{result.title}: {result.versions}." for result in results if result.versions]
    problems = [f"{each.title} failed {problem}." for each in results for problem in each.problems]
    rounds = max((len(runs) for result in results for runs in result.rows.values()), default=1)
    runs = "One run" if rounds == 1 else f"Medians of {rounds} runs"
    heading = f"{machine()}. {runs}, on {datetime.datetime.now(datetime.UTC):%Y-%m-%d}."
    text = f"{heading}\n\n{table}\n{markdown_list(versions + problems)}"
    return Report(text, has_failures=bool(problems))


def _all_figures(results: Sequence[Result]) -> str:
    rows = _rows_of(results)
    cells = [_cells(result, row) for row in rows for result in results if row in result.rows]
    return markdown_table(_TITLES, cells)


def _cells(result: Result, row: Row) -> list[str]:
    runs, quiet = result.rows[row], result.rows.get(QUIET, [])
    changes = [run.leader_changes for run in runs if run.leader_changes is not None]
    return [
        row.title,
        result.title,
        _latencies(*([run.to_acknowledgement_s for run in each] for each in (runs, quiet))),
        _latencies(*([run.to_delivery_s for run in each] for each in (runs, quiet))),
        _rates(runs),
        f"{median(run.disk_bytes_per_s for run in runs) / 2**20:,.0f} MiB/s",
        str(sum(changes)) if changes else "",
    ]


def _latencies(runs_s: Sequence[Sequence[float]], quiet_s: Sequence[Sequence[float]]) -> str:
    """Both percentiles are multiples of the quiet p50, unless its runs have failed."""
    if not quiet_s:
        return _times(runs_s)
    ratios = (_median_s(runs_s, percent) / _median_s(quiet_s, 50) for percent in (50, 99))
    return f"{'; '.join(f'{ratio:,.1f}' for ratio in ratios)} x ({_times(runs_s)})"


def _times(runs_s: Sequence[Sequence[float]]) -> str:
    return "; ".join(three_digits(1000 * _median_s(runs_s, it)) for it in (50, 99)) + " ms"


def _median_s(runs_s: Sequence[Sequence[float]], percent: float) -> float:
    return median(percentile(run_s, percent) for run_s in runs_s)


def _rates(runs: Sequence[Figures]) -> str:
    neighbours = zip(*(run.records_per_s for run in runs), strict=True)
    return "; ".join(f"{three_digits(median(rates))}/s" for rates in neighbours)
