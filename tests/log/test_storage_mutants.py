"""The tests of the log find known bugs of storage engines."""

from collections.abc import Callable
from functools import partial
from unittest.mock import patch

import pytest

from sim.mutant import Mutant
from sim.storage import interruptions
from sim.storage.checks import compaction_cuts, corruption, half_writes, stale_index, torn_marks
from sim.storage.mutants import STORAGE_MUTANTS


def _named(mutant: Mutant) -> str:
    return mutant.name


@pytest.mark.parametrize("mutant", STORAGE_MUTANTS, ids=_named)
@pytest.mark.mutants
def test_the_checks_detect_each_known_bug(mutant: Mutant) -> None:
    # Logs that worked with the right function may fail with the wrong one.
    with patch.object(interruptions, "CHECKED_LOGS", set()):
        assert mutant.failure_of(mutant.check) is not None


@pytest.mark.long
@pytest.mark.parametrize(
    "check", [partial(compaction_cuts, 1), half_writes, corruption, stale_index, torn_marks]
)
def test_the_checks_pass_without_a_bug(check: Callable[[], None]) -> None:
    """``test_crash.py`` does the same for the scenarios."""
    check()
