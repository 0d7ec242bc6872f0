"""The command of ``make sim`` and similar targets: runs seeds, and prints progress and failures."""

import argparse
import json
import math
import os
import shutil
import subprocess
import sys
import time
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from sim.campaign import Run, SeedFailed, Tally, run_seeds

PROGRESS_S: Final = 10.0
"""The interval of progress lines if stderr is not a terminal."""

SHOWN_FAILURES: Final = 3

CAMPAIGNS: Final = (
    Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    / "quorumlog"
    / "campaigns.jsonl"
)


class Progress:
    """Writes failures to stderr immediately, and progress at intervals."""

    def __init__(self) -> None:
        self._terminal = sys.stderr.isatty()
        self._shown = 0
        self._next_s = 0.0 if self._terminal else time.monotonic() + PROGRESS_S

    def __call__(self, tally: Tally) -> None:
        now_s = time.monotonic()
        for seed, text in tally.failures[self._shown :]:
            print(f"seed {seed}: {text.splitlines()[0]}", file=sys.stderr, flush=True)
        self._shown = len(tally.failures)
        if now_s >= self._next_s:
            self._next_s = now_s + (0.2 if self._terminal else PROGRESS_S)
            print(tally.line(), end="\r" if self._terminal else "\n", file=sys.stderr, flush=True)


def main(run: Run, target: str, description: str, arguments: list[str] | None = None) -> int:
    """Run the seeds that the arguments select. Returns the exit code.

    ``target`` is the name of the target in the Makefile.
    """
    parser = argparse.ArgumentParser(prog=target, description=description)
    parser.add_argument("--seeds", type=int, default=1000, help="Run N seeds (default 1000).")
    parser.add_argument("--start", type=int, default=0, help="Start with this seed (default 0).")
    parser.add_argument("--jobs", type=int, default=1, help="Use N processes (default 1).")
    parser.add_argument(
        "--minutes", type=float, default=math.inf, help="Start no seed after this time."
    )
    parser.add_argument("--trace", action="store_true", help="Print every event.")
    options = parser.parse_args(arguments)
    if options.seeds < 1 or options.jobs < 1 or options.start < 0:
        parser.error("--seeds and --jobs must be at least 1, and --start at least 0")
    seeds = range(options.start, options.start + options.seeds)
    if options.trace:
        return _trace(run, seeds)
    limit_s = options.minutes * 60
    tally = run_seeds(run, seeds, options.seeds, options.jobs, Progress(), limit_s)
    _record(target, seeds, tally)
    print(tally.summary())
    for _, text in tally.failures[:SHOWN_FAILURES]:
        print(f"\n{text}")
    for seed, text in tally.failures[SHOWN_FAILURES:]:
        print(f"\nmake {target} SEEDS=1 START={seed}: {text.splitlines()[0]}")
    return 1 if tally.failures else 0


def _record(target: str, seeds: range, tally: Tally) -> None:
    """Add the result to the list of all campaigns of this user, so that it is not lost."""
    commit = ""
    if shutil.which("git"):
        commit = subprocess.run(("git", "rev-parse", "HEAD"), capture_output=True, text=True).stdout
    line = {
        "time": datetime.now(UTC).isoformat(timespec="seconds"),
        "target": target,
        "commit": commit.strip(),
        "start": seeds.start,
        "seeds": tally.done,
        "failed": {seed: text.splitlines()[0] for seed, text in tally.failures},
    }
    with suppress(OSError):
        CAMPAIGNS.parent.mkdir(parents=True, exist_ok=True)
        with CAMPAIGNS.open("a") as file:
            file.write(json.dumps(line) + "\n")


def _trace(run: Run, seeds: range) -> int:
    for seed in seeds:
        try:
            print(run(seed, echo=print))
        except SeedFailed as failure:
            print(failure)
            return 1
    return 0
