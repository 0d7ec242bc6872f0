"""A row for each port, and as details the curves and all kinds of calls at the highest load."""

from dataclasses import dataclass, field, replace
from itertools import groupby
from statistics import median

from bench.figures import Scale, three_digits
from bench.markdown import markdown_list, markdown_table
from bench.overload.load import RECOVERY_LIMIT_S, Kind, Outcomes
from bench.report import Report, heading


@dataclass(frozen=True)
class Run:
    kind: Kind
    clients: int
    multiple: int
    best: float
    """Calls a second."""
    outcomes: Outcomes
    elections: int
    lost: set[str]
    """By the bystander."""
    recovery_s: float


@dataclass
class Results:
    runs: list[Run] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)


def report_of(results: Results, scale: Scale) -> Report:
    curves, highest = [], []
    for (name, clients), group in groupby(results.runs, lambda run: (run.kind.name, run.clients)):
        runs = list(group)
        # The table has only the last run, and must not hide what happened in the others.
        last = replace(
            runs[-1],
            elections=sum(run.elections for run in runs),
            lost={what for run in runs for what in run.lost},
            recovery_s=max(run.recovery_s for run in runs),
        )
        highest.append(last)
        if len(runs) > 1:
            points = {f"at {run.multiple} x": cells_of(run)["completed"] for run in runs}
            curves.append({"completed": name, "clients": str(clients), **points})
    ports = dict.fromkeys(run.kind.port for run in highest)
    overview = [_overview([run for run in highest if run.kind.port == port]) for port in ports]
    parts = [heading(replace(scale, repeats=1)) + "\n", _table(overview)]
    if results.failures:
        parts.append(markdown_list([f"Not measured: {text}" for text in results.failures]))
    return Report(
        "\n".join(parts),
        goals="Goal: at least 0.7 x completed, no election, nothing lost, normal after 2 s\n",
        details=f"{_table(curves)}\n{_table([cells_of(run) for run in highest])}",
        has_failures=bool(results.failures),
    )


def _table(rows: list[dict[str, str]]) -> str:
    return markdown_table(list(rows[0]), [list(row.values()) for row in rows]) if rows else ""


def _overview(runs: list[Run]) -> dict[str, str]:
    """Of the runs of one port."""
    completed = [run.outcomes.rate / run.best for run in runs]
    return {
        "client": runs[0].kind.port,
        "cases": str(len(runs)),
        "completed, median": f"{median(completed):.2f} x",
        "lowest": f"{min(completed):.2f} x",
        "elections": str(sum(run.elections for run in runs)),
        "bystander lost": ", ".join(sorted({it for run in runs for it in run.lost})) or "nothing",
        "normal after": cells_of(max(runs, key=lambda run: run.recovery_s))["normal after"],
    }


def cells_of(run: Run) -> dict[str, str]:
    outcomes = run.outcomes
    errors = [f"{count:,} {name}" for name, count in outcomes.errors.most_common()]
    has_recovered = run.recovery_s < RECOVERY_LIMIT_S
    return {
        "call": run.kind.name,
        "clients": str(run.clients),
        "best": f"{three_digits(run.best)}/s",
        "offered": f"{outcomes.begun:,} at {outcomes.begun / outcomes.offered_s / run.best:.1f} x",
        "completed": f"{outcomes.rate / run.best:.2f} x",
        "refused": f"{outcomes.refused:,}",
        "other errors": ", ".join(errors) or "0",
        "elections": str(run.elections),
        "bystander lost": ", ".join(sorted(run.lost)) or "nothing",
        "normal after": f"{run.recovery_s:.1f} s" if has_recovered else f"> {RECOVERY_LIMIT_S:g} s",
    }
