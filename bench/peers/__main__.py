"""Publish the figures that the last `make bench ONLY=peers` has saved, also if it was stopped."""

import argparse

from bench.peers import RESULTS, report_of
from bench.peers.results import Comparison
from bench.report import publish


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.peers", description=__doc__)
    parser.parse_args()
    if not RESULTS.exists():
        parser.error(f"there is no {RESULTS}: run `make bench ONLY=peers` first")
    report = report_of(Comparison.load(RESULTS))
    print(report.text, report.details, sep="\n")
    publish("peers", report)


if __name__ == "__main__":
    main()
