"""A known bug that can be put into the product, and the search for a seed that finds it."""

import fcntl
import json
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from sim.campaign import SeedFailed

SEEDS_FILE: Final = Path(__file__).with_name("mutant_seeds.json")
"""``make mutants RECORD_SEEDS=1`` writes it."""


@dataclass(frozen=True, slots=True)
class Mutant:
    name: str
    """It is unique among the mutants of all simulators."""
    target: Any
    """The class or module that has the function."""
    attribute: str
    make: Callable[[Any], Any]
    """Returns the wrong function for the right one."""
    within: int
    """At least one of this number of seeds, from 0 on, has to fail."""
    shape: Callable[[Any], Any] = lambda drawn: drawn
    """Changes the settings of each seed, if the bug occurs rarely otherwise."""
    also: "Mutant | None" = None
    """Disables a second check in the product that would hide the bug."""

    @contextmanager
    def applied(self) -> Iterator[None]:
        right = self.target.__dict__[self.attribute]
        with patch.object(self.target, self.attribute, self.make(right)), ExitStack() as stack:
            if self.also is not None:
                stack.enter_context(self.also.applied())
            yield


def find_failing_seed(
    mutant: Mutant, run: Callable[[Mutant, int], object]
) -> tuple[int, str] | None:
    """Return a seed that fails with ``mutant``, and its message. None: no seed fails.

    The recorded seed is tried first, and then all others. So the record changes only how long
    the search takes, and never whether it succeeds.

    Args:
        run: runs a seed with the settings of the mutant, and raises SeedFailed.

    Raises:
        TimeoutError: the test exceeded its time limit.
        TypeError: the wrong function has other parameters than the right one, which has changed.
    """
    recorded = recorded_seeds().get(mutant.name)
    seeds = sorted(range(mutant.within), key=lambda seed: seed != recorded)
    with mutant.applied():
        for seed in seeds:
            try:
                run(mutant, seed)
            except SeedFailed as failure:
                message = str(failure).splitlines()[0]
                if "pytest-timeout" in message:
                    raise TimeoutError(message) from failure
                if "TypeError" in message:
                    raise TypeError(
                        f"the mutant {mutant.name!r} does not fit its function: {message}"
                    ) from failure
                if os.environ.get("RECORD_SEEDS"):
                    _record(mutant.name, seed)
                return seed, message
    return None


def recorded_seeds() -> dict[str, int]:
    """Return the seed that found each mutant when the seeds were last recorded, by its name."""
    with SEEDS_FILE.open(encoding="utf-8") as file:
        fcntl.flock(file, fcntl.LOCK_SH)
        seeds: dict[str, int] = json.load(file)
    return seeds


def _record(name: str, seed: int) -> None:
    with SEEDS_FILE.open("r+", encoding="utf-8") as file:
        # Several test processes search at the same time.
        fcntl.flock(file, fcntl.LOCK_EX)
        seeds = json.load(file) | {name: seed}
        file.seek(0)
        file.write(json.dumps(seeds, indent=2, sort_keys=True) + "\n")
        file.truncate()
