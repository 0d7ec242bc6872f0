"""Measure chosen systems under chosen loads, and write the tables from all saved results.

A new result replaces the saved one of the same system and load. Kafka starts once for all loads.
"""

import argparse
import tempfile
from pathlib import Path

from bench.loads import tables
from bench.loads.measure import CELLS, RESULTS, measure
from bench.loads.results import Results
from bench.loads.systems import SYSTEMS
from bench.report import publish


def main() -> None:
    systems = [system.name for system in SYSTEMS]
    loads = list(dict.fromkeys(load.name for _, load in CELLS))
    parser = argparse.ArgumentParser(prog="python -m bench.loads", description=__doc__)
    parser.add_argument(
        "--systems", nargs="+", choices=systems, default=[], help="measure these systems first"
    )
    parser.add_argument(
        "--loads", nargs="+", choices=loads, default=loads, help="only under these loads"
    )
    parser.add_argument(
        "--results", type=Path, default=RESULTS, help=f"use this file, not {RESULTS}"
    )
    parser.add_argument("--no-publish", action="store_true", help="leave the pages alone")
    options = parser.parse_args()
    if not options.systems and not options.results.exists():
        parser.error(f"there is no {options.results}: name the systems to measure with --systems")

    chosen = [it for it in CELLS if it[0].name in options.systems and it[1].name in options.loads]
    results = Results(options.results)
    RESULTS.parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=RESULTS.parent) as directory:
        measure(chosen, Path(directory), results)

    for place, report in tables.reports(results).items():
        print(report.text)
        if not options.no_publish:
            publish(place, report)


if __name__ == "__main__":
    main()
