"""A known bug that can be put into the product, and the rule by which a test has found it.

A mutant is *found* if a check fails with it. It is *broken* if it no longer fits the product, and
for example uses an attribute that was renamed. Then every check fails, and that proves nothing.
"""

import fcntl
import inspect
import json
import os
import re
import textwrap
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import pytest

from quorumlog.errors import QuorumlogError
from sim.history import Violation

SEEDS_FILE: Final = Path(__file__).with_name("mutant_seeds.json")
"""``make mutants RECORD_SEEDS=1`` writes it."""

_FAILURES: Final = (AssertionError, pytest.fail.Exception, Violation, QuorumlogError)
_MISTAKES: Final = (
    AttributeError,
    ImportError,
    ModuleNotFoundError,
    NameError,
    NotImplementedError,
    SyntaxError,
    TypeError,
    UnboundLocalError,
)
_NAME_OF_MISTAKE: Final = re.compile("|".join(rf"\b{kind.__name__}\b" for kind in _MISTAKES))


class BrokenMutant(Exception):
    """The product has changed, and the mutant must be adapted to it."""


@dataclass(frozen=True, slots=True)
class Edit:
    """Replaces the text ``right``, which must occur once in a function, by ``wrong``."""

    right: str
    wrong: str


@dataclass(frozen=True, slots=True)
class Mutant:
    name: str
    """It is unique among the mutants of all simulators."""
    target: Any
    """The class or module that has the function."""
    attribute: str
    make: Callable[[Any], Any] | Edit
    """Returns the wrong function for the right one, or is a change of its source."""
    within: int = 1
    """At least one of this number of seeds has to fail."""
    shape: Callable[[Any], Any] = lambda drawn: drawn
    """Changes the settings of each seed, if the bug occurs rarely otherwise."""
    also: "Mutant | None" = None
    """Disables a second check in the product that would hide the bug."""
    first_seed: int = 0
    check: Callable[..., object] = lambda: None
    """What must fail, if it is not a seed of a simulator."""

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Put the bug into the product. Raises BrokenMutant if its function is gone."""
        if self.attribute not in vars(self.target):
            raise BrokenMutant(f"{self.name}: {self.target} has no {self.attribute}")
        right = vars(self.target)[self.attribute]
        with ExitStack() as stack:
            if isinstance(self.make, Edit):
                stack.enter_context(self._edited(right, self.make))
            else:
                stack.enter_context(patch.object(self.target, self.attribute, self.make(right)))
            if self.also is not None:
                stack.enter_context(self.also.applied())
            yield

    def failure_of(self, check: Callable[[], object]) -> BaseException | None:
        """Run ``check`` with the bug. Returns the failure that has found it, or None.

        Raises:
            BrokenMutant: the failure comes from a mistake in the mutant.
            TimeoutError: the test has timed out.
            Exception: any error of ``check`` that is neither a failed assertion nor of quorumlog.
        """
        with self.applied():
            try:
                check()
            except (*_FAILURES, *_MISTAKES) as failure:
                if "pytest-timeout" in str(failure):
                    raise TimeoutError(_first_line(failure)) from failure
                if _is_mistake(failure):
                    raise BrokenMutant(f"{self.name}: {_first_line(failure)}") from failure
                return failure
        return None

    @contextmanager
    def _edited(self, right: Any, edit: Edit) -> Iterator[None]:
        """Replace the code inside the function, which also reaches those who imported it."""
        function = _function_of(right)
        source = textwrap.dedent(inspect.getsource(function))
        if source.count(edit.right) != 1:
            raise BrokenMutant(f"{self.name}: {self.attribute} does not have {edit.right!r} once")
        names: dict[str, Any] = {}
        exec(source.replace(edit.right, edit.wrong), function.__globals__, names)
        right_code = function.__code__
        function.__code__ = _function_of(names[function.__name__]).__code__
        try:
            yield
        finally:
            function.__code__ = right_code


def find_failing_seed(
    mutant: Mutant, run: Callable[[Mutant, int], object]
) -> tuple[int, str] | None:
    """Return a seed that fails with ``mutant``, and its message. None: no seed fails.

    The recorded seed is tried first, and then all others. So the record changes only how long
    the search takes, and never whether it succeeds. Raises as :meth:`Mutant.failure_of`.

    Args:
        run: runs a seed with the settings of the mutant.
    """
    recorded = recorded_seeds().get(mutant.name)
    seeds = range(mutant.first_seed, mutant.first_seed + mutant.within)
    for seed in sorted(seeds, key=lambda seed: seed != recorded):
        failure = mutant.failure_of(partial(run, mutant, seed))
        if failure is not None:
            if os.environ.get("RECORD_SEEDS"):
                _record(mutant.name, seed)
            return seed, _first_line(failure)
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


def _is_mistake(error: BaseException) -> bool:
    """Simulators wrap errors, and a node passes on only their text."""
    if isinstance(error, _MISTAKES) or _NAME_OF_MISTAKE.search(str(error)):
        return True
    if isinstance(error, BaseExceptionGroup) and any(map(_is_mistake, error.exceptions)):
        return True
    return error.__cause__ is not None and _is_mistake(error.__cause__)


def _first_line(error: BaseException) -> str:
    return str(error).partition("\n")[0]


def _function_of(member: Any) -> Any:
    return member.fget if isinstance(member, property) else inspect.unwrap(member)
