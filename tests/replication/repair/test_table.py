"""A sample of the table of FAST '18. ``make corruption`` runs all of it."""

import pytest

from sim.corruption_table import CASES, MODES, check
from support.thorough import times

ONE_INTACT_COPY_OF_EACH = 0b1101_1011_0110
"""Each replica has lost two or three batches."""


@pytest.mark.parametrize("mode", MODES)
def test_one_intact_copy_of_each_batch_is_enough(mode):
    check(mode, ONE_INTACT_COPY_OF_EACH)


@pytest.mark.long
@pytest.mark.parametrize("mode", MODES)
def test_cases_heal_or_name_their_loss(mode):
    for case in CASES[list(MODES).index(mode) :: times(411, 13)]:
        check(mode, case)
