"""The shares of a total."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from quorumlog._base.runtime.budgets import MIN_TOTAL_BYTES, Budgets
from quorumlog.errors import InvariantViolation


@given(st.integers(MIN_TOTAL_BYTES, 16 << 30))
@example(MIN_TOTAL_BYTES)
@example(1 << 50)
def test_every_total_that_a_container_can_have_keeps_the_relations(total_bytes):
    assert Budgets(total_bytes).assigned_bytes < total_bytes


def test_the_smallest_total_is_the_least_that_keeps_them():
    with pytest.raises(InvariantViolation, match="the largest request fits"):
        Budgets(MIN_TOTAL_BYTES - 1)
