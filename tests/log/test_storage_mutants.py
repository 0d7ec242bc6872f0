"""The tests of the log find known bugs of storage engines."""

from collections.abc import Callable
from functools import partial

import pytest

from quorumlog.errors import QuorumlogError
from sim.storage.checks import compaction_cuts, corruption, half_writes, stale_index, torn_marks
from sim.storage.mutants import STORAGE_MUTANTS, StorageMutant


def _named(mutant: StorageMutant) -> str:
    return mutant.name


@pytest.mark.parametrize("mutant", STORAGE_MUTANTS, ids=_named)
@pytest.mark.mutants
def test_the_checks_detect_each_known_bug(mutant: StorageMutant) -> None:
    with mutant.applied(), pytest.raises((AssertionError, QuorumlogError)):
        mutant.check()


@pytest.mark.long
@pytest.mark.parametrize(
    "check", [partial(compaction_cuts, 1), half_writes, corruption, stale_index, torn_marks]
)
def test_the_checks_pass_without_a_bug(check: Callable[[], None]) -> None:
    """``test_crash.py`` does the same for the scenarios."""
    check()
