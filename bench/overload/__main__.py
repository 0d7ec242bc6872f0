"""Offer a cluster of three nodes more than it can carry, and print what it completes.

    python -m bench.overload python-load --clients 1 --multiples 10     # about 25 s
    python -m bench.overload kafka http --clients 200 --seconds 0.5

A KIND is a kind of call, or a port for all its kinds. --clients and --multiples choose the runs.
--seconds is how long the calls arrive, so a run takes about the multiple of that.
Nothing is published: `python -m bench overload` does that.
"""

import argparse
import tempfile
from pathlib import Path

from bench.figures import FULL
from bench.overload.measure import CLIENTS, KINDS, OFFER_S, Plan, measure
from bench.overload.table import report_of


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m bench.overload",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    names = [kind.name for kind in KINDS]
    parser.add_argument("kinds", nargs="*", metavar="KIND", help=f"{', '.join(names)}; all if none")
    parser.add_argument("--clients", type=int, nargs="+", default=CLIENTS, help="1 and 200 if none")
    parser.add_argument("--multiples", type=int, nargs="+", default=(), help="of the best rate")
    parser.add_argument("--seconds", type=float, default=OFFER_S, help="%(default)s if none")
    options = parser.parse_args()
    chosen = set(options.kinds or names)
    unknown = chosen - {*names, *(kind.port for kind in KINDS)}
    if unknown:
        parser.error(f"there is no kind {min(unknown)!r}: the kinds are {', '.join(names)}")
    kinds = [kind for kind in KINDS if chosen & {kind.name, kind.port}]
    plan = Plan(kinds, options.clients, options.multiples, options.seconds)
    Path(".run").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="overload-", dir=".run") as directory:
        print(report_of(measure(Path(directory), plan), FULL).text)


if __name__ == "__main__":
    main()
