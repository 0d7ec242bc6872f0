"""The command of ``make accidents``."""

import argparse
import os
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from fnmatch import fnmatchcase
from functools import partial
from itertools import product
from pathlib import Path
from typing import Final

from sim.campaign import SeedFailed
from sim.swarm import rng_for
from year.accidents.scenario import MOMENTS, Accident
from year.runs import Result, run_with_processes, simulate

LAYOUTS: Final = ((1, 1), (1, 3), (2, 3), (3, 3), (3, 5), (5, 5))
"""The replicas of each topic, and the nodes."""

_FIELDS: Final = 5

# The simulation redirects stdout while one of its commands runs.
_print = partial(print, file=sys.stdout, flush=True)


def main() -> int:
    options = _parse_arguments()
    # As after Ctrl-C, the nodes are then killed and their disks unmounted.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    began_s, counts = time.monotonic(), Counter[str]()
    with ExitStack() as stack:
        each_of: Callable[..., Iterator[Result | str]] = map
        if options.jobs > 1:
            each_of = stack.enter_context(ProcessPoolExecutor(options.jobs)).map
        accidents = _chosen(options, partial(each_of, partial(_outcome_of, options, False)))
        outcomes = each_of(partial(_outcome_of, options, len(accidents) == 1), accidents)
        for accident, outcome in zip(accidents, outcomes, strict=True):
            if isinstance(outcome, str):
                counts["accidents that have failed"] += 1
                _print(f"FAILED  {accident}\n{outcome}\n")
            else:
                counts.update(outcome.counts)
                _print(f"ok      {accident}")
    for name, count in sorted(counts.items()):
        _print(f"{count:>9,}  {name}")
    _print(f"{len(accidents)} accidents in {time.monotonic() - began_s:.0f} s")
    return 1 if counts["accidents that have failed"] or not accidents else 0


def _chosen(
    options: argparse.Namespace, run: Callable[[list[Accident]], Iterator[Result | str]]
) -> list[Accident]:
    """Runs without an accident show which ones are possible."""
    seeds = range(options.start, options.start + options.seeds)
    patterns = options.only.split(":")
    if len(patterns) == _FIELDS and "*" not in options.only:
        return [Accident.parse(options.only, seed) for seed in seeds]
    trials = [
        Accident(*layout, place, moment, seed=seed)
        for seed, layout, place in product(seeds, LAYOUTS, MOMENTS)
        for moment in MOMENTS[place]
    ]
    chosen: list[Accident] = []
    for outcome in run([each for each in trials if _matches(each, patterns[:3])]):
        if isinstance(outcome, str):
            raise SystemExit(outcome)
        chosen += (each for each in outcome.possible if _matches(each, patterns))
    if options.sample is not None and options.sample < len(chosen):
        drawn = set(rng_for(options.start, "sample").sample(chosen, options.sample))
        return [each for each in chosen if each in drawn]
    return chosen


def _matches(accident: Accident, patterns: list[str]) -> bool:
    return all(map(fnmatchcase, str(accident).split(":"), patterns))


def _outcome_of(options: argparse.Namespace, is_alone: bool, accident: Accident) -> Result | str:
    """Returns the message of a failure. A single accident prints all that the operator sees."""
    echo = _print if is_alone else None
    try:
        if options.world == "simulated":
            return simulate(accident, echo, _print if options.log else None)
        directory = Path(tempfile.mkdtemp(prefix="accident-"))
        _print(f"after a failure, the logs of the nodes stay in {directory}")
        result = run_with_processes(accident, directory, echo)
    except SeedFailed as failure:
        return str(failure)
    shutil.rmtree(directory)
    return result


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="year.accidents", description="Run accidents.")
    parser.add_argument("--world", choices=("simulated", "processes"), default="simulated")
    parser.add_argument("--seeds", type=int, default=1, help="Run N seeds (default 1).")
    parser.add_argument("--start", type=int, default=0, help="Start with this seed (default 0).")
    parser.add_argument(
        "--only",
        default="*",
        metavar="LAYOUT:PLACE:MOMENT:KIND:HARM",
        help="Run only these, such as 3of5 for three replicas on five nodes, or "
        "'1of*:node:stopped:*.log'. The last fields may be omitted.",
    )
    parser.add_argument("--sample", type=int, help="Run only N of them, drawn by the first seed.")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="Use N processes.")
    parser.add_argument("--log", action="store_true", help="Print what simulated nodes log.")
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
