"""Compare the speed of the working tree with an earlier commit, in about five minutes."""

import argparse
import signal
import sys
import tempfile
from pathlib import Path

from bench.report import machine, say
from bench.speed.loads import LOADS
from bench.speed.measure import Costs, measure_round, table_of
from bench.speed.sides import ROOT, ComparisonFailed, source_of
from examples.local_cluster import NodeFailed
from quorumlog.log.format import loops


def main() -> int:
    options = _parse_arguments()
    # The nodes have sessions of their own, and would outlive this process.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    # Not in /tmp, which may be in memory.
    (ROOT / ".run").mkdir(exist_ok=True)
    try:
        with tempfile.TemporaryDirectory(prefix="speed-", dir=ROOT / ".run") as directory:
            table = _compare(options, Path(directory))
    except (ComparisonFailed, NodeFailed) as error:
        say(str(error))
        return 1
    except KeyboardInterrupt:
        say("interrupted; no node is left running")
        return 130
    new = options.new or "the working tree"
    print(f"Ratios of {new} to {options.base}; above 1 is slower. {machine()}.")
    print(f"The loops are {loops.in_use()}.")
    print(f"Median (lowest to highest) of {options.rounds} rounds, and the time in {new}.\n")
    print(table, end="")
    return 0


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.speed", description=__doc__)
    parser.add_argument("base", help="the earlier commit: release 0.5 or later")
    parser.add_argument("new", nargs="?", help="measure this commit instead of the working tree")
    parser.add_argument(
        "--only", nargs="+", choices=LOADS, default=list(LOADS), help="run only these loads"
    )
    parser.add_argument(
        "--rounds", type=int, default=5, help="start new clusters this often (default: 5)"
    )
    parser.add_argument(
        "--seconds",
        type=float,
        default=2.4,
        help="run each load this long in a round (default: 2.4)",
    )
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error(f"--rounds must be at least 1, not {options.rounds}")
    if not options.seconds > 0:
        parser.error(f"--seconds must be greater than 0, not {options.seconds}")
    return options


def _compare(options: argparse.Namespace, directory: Path) -> str:
    new = source_of(options.new, directory / "new")
    base = source_of(options.base, directory / "base")
    loads = [load for load in LOADS if load in options.only]
    rounds: dict[Path, list[Costs]] = {new: [], base: []}
    for number in range(1, options.rounds + 1):
        say(f"round {number} of {options.rounds}")
        sources = [new, base] if number % 2 else [base, new]
        measured = measure_round(sources, loads, options.seconds, directory)
        for source, costs in zip(sources, measured, strict=True):
            rounds[source].append(costs)
    return table_of(rounds[new], rounds[base])


if __name__ == "__main__":
    sys.exit(main())
