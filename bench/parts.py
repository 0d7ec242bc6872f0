"""The parts of the benchmarks, and the run of one of them."""

import shutil
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from bench.capacity import measure_capacity
from bench.coordination import measure_coordination
from bench.directory import measure_directory
from bench.embedded_log import measure_embedded_log
from bench.eventstore import measure_eventstore
from bench.failing_handlers import measure_failing_handlers
from bench.figures import Figure, Scale
from bench.grown.measure import measure_grown
from bench.handlers import measure_handlers
from bench.loads.measure import FURTHER, MAIN, measure_loads
from bench.memory.measure import measure_memory
from bench.mixed.measure import measure_mixed, measure_neighbours
from bench.one_address import measure_one_address
from bench.overload.measure import measure_overload
from bench.partitions import measure_partitions
from bench.peers import measure_peers
from bench.plain import measure_plain
from bench.rebalance import measure_rebalance
from bench.records import measure_records
from bench.report import Report, publish, render
from bench.scenarios import measure_large_cluster, measure_stalls
from bench.soak import measure_soak
from bench.stores.aged import measure_aged_store
from bench.stores.busy import measure_busy_store
from bench.stores.decisions import measure_decisions
from bench.stores.first_loads import measure_first_loads
from bench.tenants import measure_tenants
from bench.workers import measure_workers

DIRECTORY: Final = Path(".run/bench")

Measure = Callable[[Path, Scale], Report | dict[str, Report]]
"""A part with several tables returns them by their places in the page."""


def _table_of(
    *measures: Callable[[Path, Scale], list[Figure]], published: tuple[str, ...] = ("",)
) -> Measure:
    """Only the rows whose titles begin with one of ``published`` are for the page."""

    def report(directory: Path, scale: Scale) -> Report:
        rows = [
            row if row.what.startswith(published) else replace(row, is_published=False)
            for measure in measures
            for row in measure(directory, scale)
        ]
        return render(rows, scale)

    return report


PUBLISHED: Final[dict[str, Measure]] = {
    "directory": _table_of(
        measure_directory,
        measure_tenants,
        published=("`execute`", "Load a stream", "A script", "Memory for each"),
    ),
    "busy": measure_busy_store,
    "decisions": measure_decisions,
    "peers": measure_peers,
    "records": measure_records,
    "loads": partial(measure_loads, MAIN),
    "mixed": measure_mixed,
    "further_loads": partial(measure_loads, FURTHER),
    "neighbours": measure_neighbours,
    "overload": measure_overload,
    "memory": measure_memory,
    "capacity": measure_capacity,
    "stalls": measure_stalls,
    "grown": measure_grown,
    "scale": measure_large_cluster,
    "eventstore": measure_eventstore,
    "first_loads": measure_first_loads,
    "aged": measure_aged_store,
    "coordination": _table_of(measure_coordination),
    "partitions": measure_partitions,
    "workers": _table_of(measure_workers),
    "log": _table_of(measure_embedded_log),
}
"""In the order of their importance."""

PARTS: Final[dict[str, Measure]] = {
    **PUBLISHED,
    "handlers": _table_of(measure_handlers),
    "failing_handlers": _table_of(measure_failing_handlers),
    "plain": _table_of(measure_plain),
    "rebalance": _table_of(measure_rebalance),
    "relay": _table_of(measure_one_address),
    "soak": measure_soak,
}


def run_part(part: str, scale: Scale, publishes: bool) -> None:
    """The main function of a process. It exits with 1 if a figure could not be measured."""
    shutil.rmtree(DIRECTORY, ignore_errors=True)
    DIRECTORY.mkdir(parents=True)
    try:
        measured = PARTS[part](DIRECTORY.absolute(), scale)
    except KeyboardInterrupt:
        sys.exit(130)
    finally:
        shutil.rmtree(DIRECTORY, ignore_errors=True)
    reports = measured if isinstance(measured, dict) else {part: measured}
    for place, report in reports.items():
        print(report.text, report.details, report.goals, sep="\n", flush=True)
        if publishes and part in PUBLISHED:
            publish(place, report)
    sys.exit(any(report.has_failures for report in reports.values()))
