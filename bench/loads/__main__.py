"""Measure chosen systems under chosen loads, and write the tables from all saved results.

A new result replaces the saved one of the same system and load. Kafka starts once for all loads.
"""

import argparse
import tempfile
from pathlib import Path

from bench.loads import tables
from bench.loads.measure import FURTHER, MAIN, measure
from bench.loads.results import Results
from bench.loads.systems import SYSTEMS
from bench.report import publish


def main() -> None:
    systems = [system.name for system in SYSTEMS]
    loads = list(dict.fromkeys(load.name for _, load in MAIN.cells + FURTHER.cells))
    parser = argparse.ArgumentParser(prog="python -m bench.loads", description=__doc__)
    parser.add_argument(
        "--systems", nargs="+", choices=systems, default=[], help="measure these systems first"
    )
    parser.add_argument(
        "--loads", nargs="+", choices=loads, default=loads, help="only under these loads"
    )
    parser.add_argument(
        "--further", action="store_true", help="use the part further_loads instead of loads"
    )
    parser.add_argument("--results", type=Path, help="use this file instead of the one in .run")
    parser.add_argument("--no-publish", action="store_true", help="leave the pages alone")
    options = parser.parse_args()
    plan = FURTHER if options.further else MAIN
    path = options.results or plan.results
    if not options.systems and not path.exists():
        parser.error(f"there is no {path}: name the systems to measure with --systems")

    chosen = [
        (system, load)
        for system, load in plan.cells
        if system.name in options.systems and load.name in options.loads
    ]
    if options.systems and not chosen:
        parser.error("this part gives none of these loads to these systems: see --further")
    results = Results(path)
    plan.results.parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=plan.results.parent) as directory:
        measure(chosen, Path(directory), results)

    for place, report in tables.reports(results, plan.place).items():
        print(report.text)
        if not options.no_publish:
            publish(place, report)


if __name__ == "__main__":
    main()
