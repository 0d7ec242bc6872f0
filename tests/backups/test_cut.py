"""The search for the newest consistent cut."""

from itertools import product
from random import Random

import pytest

from quorumlog.backups.cut import UNKNOWN, Outline, Place, Reference, cut


def outline(length: int, *references: tuple[int, int, int], fixed: int = 0) -> Outline:
    """A log with one record in each batch. References are (offset, group, end)."""
    found = [Reference(Place(offset + 1, offset), group, end) for offset, group, end in references]
    return Outline(Place(length + 1, length), length, fixed_index=fixed, references=found)


def ends_after_cut(*logs: Outline) -> tuple[int, ...]:
    cut(dict(enumerate(logs)))
    return tuple(each.end.offset for each in logs)


@pytest.mark.parametrize("seed", range(5))
def test_the_cut_is_the_newest_consistent_one(seed: int) -> None:
    rng = Random(seed)
    for _ in range(60):
        lengths, references = [0, 0, 0], [[], [], []]
        for _ in range(12):
            log, other = rng.sample(range(3), 2)
            if rng.random() < 0.7:
                references[log].append((lengths[log], other, lengths[other]))
            lengths[log] += 1
        copied = [rng.randint(0, each) for each in lengths]
        consistent = [
            ends
            for ends in product(*(range(each + 1) for each in copied))
            if all(
                at >= ends[log] or end <= ends[other]
                for log in range(3)
                for at, other, end in references[log]
            )
        ]
        logs = (
            outline(length, *(each for each in found if each[0] < length))
            for length, found in zip(copied, references, strict=True)
        )
        assert ends_after_cut(*logs) == max(consistent, key=sum)


def test_a_log_is_not_cut_below_what_a_compacted_one_needs() -> None:
    """Cutting the group would repeat outputs that cannot be removed."""
    topic, group, outputs = outline(2), outline(3, (2, 0, 5)), outline(1, (0, 1, 3), fixed=1)
    assert ends_after_cut(topic, group, outputs) == (2, 3, 1)


def test_nothing_is_removed_for_a_reference_that_stays_dangling() -> None:
    assert ends_after_cut(outline(2), outline(4, (0, 0, 3), (2, 0, 4), fixed=1)) == (2, 4)


def test_references_to_records_that_a_leader_may_have_replaced_are_removed() -> None:
    topic = outline(4)
    topic.trusted_end = 2
    assert ends_after_cut(topic, outline(3, (0, 0, 2), (1, 0, 3))) == (4, 1)


def test_a_reference_to_a_partition_that_does_not_exist_yet_is_removed() -> None:
    assert ends_after_cut(outline(3, (0, 7, 9), (1, UNKNOWN, 0))) == (1,)


def test_a_long_chain_between_two_logs_is_followed_to_its_beginning() -> None:
    count = 20_000
    first = outline(count, *((at, 1, at) for at in range(count)))
    second = outline(count, (0, 0, count + 1), *((at, 0, at + 1) for at in range(1, count)))
    assert ends_after_cut(first, second) == (1, 0)
