"""The command of ``make year``."""

import argparse
import shutil
import signal
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Final

from sim.campaign import SeedFailed
from year.runs import Result, run_with_processes, simulate
from year.scenario import COMMANDS, Script, report

ROUNDS: Final = {"simulated": 1, "processes": 1}

# The simulation redirects stdout while one of its commands runs.
_print = partial(print, file=sys.stdout, flush=True)


def main() -> int:
    options = _parse_arguments()
    # As after Ctrl-C, the nodes are then killed and their disks unmounted.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    has_failed = False
    for world in [options.world] if options.world else ROUNDS:
        for seed in range(options.start, options.start + options.seeds):
            script = Script(seed, options.rounds or ROUNDS[world], options.commands)
            _print(f"WORLD={world} {script}")
            began_s = time.monotonic()
            try:
                result = _run(world, script, shows_log=options.log)
            except SeedFailed as failure:
                has_failed = True
                _print(failure)
                continue
            _print(report(result.counts))
            _print(f"{result.days:.0f} days in {time.monotonic() - began_s:.0f} s\n")
    return 1 if has_failed else 0


def _run(world: str, script: Script, *, shows_log: bool) -> Result:
    if world == "simulated":
        return simulate(script, _print, _print if shows_log else None)
    directory = Path(tempfile.mkdtemp(prefix="year-"))
    _print(f"after a failure, the logs of the nodes stay in {directory}")
    result = run_with_processes(script, directory, _print)
    shutil.rmtree(directory)
    return result


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="year", description="Run a year of a cluster.")
    parser.add_argument("--world", choices=ROUNDS, help="Run only there (default: in both).")
    parser.add_argument("--seeds", type=int, default=1, help="Run N seeds (default 1).")
    parser.add_argument("--start", type=int, default=0, help="Start with this seed (default 0).")
    parser.add_argument("--rounds", type=int, help="Run each command N times.")
    parser.add_argument(
        "--commands",
        type=lambda text: tuple(text.split(",")),
        default=(),
        help=f"Run these commands, separated by commas: {', '.join(COMMANDS)}.",
    )
    parser.add_argument("--log", action="store_true", help="Print what simulated nodes log.")
    options = parser.parse_args()
    if unknown := set(options.commands) - COMMANDS.keys():
        parser.error(f"{', '.join(sorted(unknown))} is not one of {', '.join(COMMANDS)}")
    return options


if __name__ == "__main__":
    sys.exit(main())
