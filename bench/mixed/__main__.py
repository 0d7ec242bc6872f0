"""Measure chosen rows of the mixed load, and print their table. No page is changed.

Nodes and clients run the quorumlog that this Python has installed, which can be an earlier release.
"""

import argparse
import sys
import tempfile
from pathlib import Path
from typing import Final

from bench.figures import FULL, Scale
from bench.mixed.measure import measure
from bench.mixed.rows import SYSTEMS
from bench.mixed.table import report_of

_PARENT: Final = Path(".run")
"""The system's temporary directory may be in memory, where no data is cold."""


def main() -> int:
    systems = [system.name for system in SYSTEMS]
    rows = list(dict.fromkeys(row.name for system in SYSTEMS for row in system.rows))
    parser = argparse.ArgumentParser(prog="python -m bench.mixed", description=__doc__)
    parser.add_argument(
        "--systems", nargs="+", choices=systems, default=systems, help="measure only these systems"
    )
    parser.add_argument(
        "--rows", nargs="+", choices=rows, default=rows, help="only these rows, and the quiet one"
    )
    parser.add_argument(
        "--share",
        type=float,
        default=1.0,
        help="use this share of the data and time; below 1, quorumlog keeps some data in memory",
    )
    options = parser.parse_args()
    if not options.share > 0:
        parser.error(f"--share must be greater than 0, not {options.share}")
    named = [system.with_only(options.rows) for system in SYSTEMS if system.name in options.systems]
    chosen = [system for system in named if system.rows]
    if not chosen:
        parser.error(f"none of these systems has the row {options.rows[0]}: omit --systems")

    _PARENT.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=_PARENT) as directory:
        report = report_of(measure(Path(directory), Scale(FULL.repeats, options.share), chosen))
    print(report.text)
    return report.has_failures


if __name__ == "__main__":
    sys.exit(main())
