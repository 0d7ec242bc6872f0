"""The checker of tables accepts what a table may do, and nothing else."""

import math

import pytest

from quorumlog.coordination.models import Change
from support.history.tables import Contradiction, TableOperation, check_table

CHANGES = [Change("k", b"one", 1, 0), Change("k", b"two", 2, 0)]


def put(value: bytes, revision: int, start_s: float, end_s: float, **more) -> TableOperation:
    return TableOperation("writer", start_s, end_s, writes={"k": value}, revision=revision, **more)


def get(revision: int, start_s: float, end_s: float) -> TableOperation:
    return TableOperation("reader", start_s, end_s, revisions={"k": revision})


ONE, TWO = put(b"one", 1, 0, 1), put(b"two", 2, 2, 9)


@pytest.mark.parametrize(
    "operations",
    [
        [ONE, TWO, get(1, 3, 4), get(2, 5, 6)],
        [ONE, TWO, get(2, 3, 6), get(1, 4, 5)],
        [ONE, put(b"two", 0, 2, math.inf), put(b"lost", 0, 2, math.inf), get(1, 20, 21)],
    ],
    ids=["during a write", "overlapping reads", "unknown outcomes"],
)
def test_a_linearizable_history_is_accepted(operations: list[TableOperation]) -> None:
    check_table(operations, CHANGES)


@pytest.mark.parametrize(
    "operations",
    [
        [ONE, TWO, get(1, 10, 11)],
        [ONE, TWO, get(2, 3, 4), get(1, 5, 6)],
        [ONE, TWO, get(2, 1.2, 1.4)],
        [ONE, put(b"two", 2, 2, 9, revisions={"k": 0})],
        [ONE, TWO, put(b"three", 3, 10, 11)],
        [put(b"one", 1, 10, 11), TWO],
        [ONE],
    ],
    ids=["stale", "backwards", "future", "unmet condition", "lost", "reordered", "unexplained"],
)
def test_a_contradiction_is_found(operations: list[TableOperation]) -> None:
    with pytest.raises(Contradiction):
        check_table(operations, CHANGES)
