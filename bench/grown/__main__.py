"""Measure the stalls of clients in a cluster with much data. The nodes' logs stay in .run/grown."""

import argparse
import shutil
from pathlib import Path

from bench.figures import Scale
from bench.grown.measure import measure_grown
from bench.report import publish


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.grown", description=__doc__)
    parser.add_argument("--share", type=float, default=1.0, help="use this share of the data")
    parser.add_argument("--data", type=Path, help="keep the built data here, and use it again")
    parser.add_argument("--publish", action="store_true", help="write the table into the manual")
    options = parser.parse_args()
    directory = Path(".run/grown").absolute()
    shutil.rmtree(directory, ignore_errors=True)
    report = measure_grown(directory, Scale(1, options.share), options.data)
    print(report.text)
    if options.publish:
        publish("grown", report)


if __name__ == "__main__":
    main()
