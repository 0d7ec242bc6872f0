"""Publish the figures that the last `make bench ONLY=peers` has saved, also if it was stopped."""

import argparse
import tempfile
from dataclasses import replace
from functools import partial
from pathlib import Path

from bench.figures import FULL
from bench.peers import RESULTS, SYSTEMS, report_of
from bench.peers.measure import compare
from bench.peers.results import Comparison
from bench.report import publish


def main() -> None:
    systems = {system.name: system for system in SYSTEMS}
    parser = argparse.ArgumentParser(prog="python -m bench.peers", description=__doc__)
    parser.add_argument(
        "--again", choices=systems, help="measure this system again first, and replace its figures"
    )
    again = parser.parse_args().again
    if not RESULTS.exists():
        parser.error(f"there is no {RESULTS}: run `make bench ONLY=peers` first")
    comparison = Comparison.load(RESULTS)
    if again:
        comparison.forget(again)
        scale, save = replace(FULL, repeats=comparison.rounds), partial(comparison.save, RESULTS)
        with tempfile.TemporaryDirectory(dir=RESULTS.parent) as directory:
            compare([systems[again]], Path(directory), scale, comparison, save)
    report = report_of(comparison)
    print(report.text, report.details, sep="\n")
    publish("peers", report)


if __name__ == "__main__":
    main()
