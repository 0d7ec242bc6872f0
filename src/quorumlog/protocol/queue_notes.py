"""What the table of a queue stores for operators, beside the states of its jobs.

A redrive passes the dead letters in their order, up to the offset in the key ``redrive``. A dead
letter that an operator has redriven or discarded alone is *picked*, and later redrives omit it.
"""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import Final, NamedTuple

from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import Source

MAX_PICKED_RANGES: Final = 10_000


class Failure(NamedTuple):
    """The first job of a partition that waits after a failed or postponed attempt.

    Attributes:
        since_ms: the first such attempt that was noted, by the wall clock.
        reason: that of the last one.
    """

    offset: int
    since_ms: int
    reason: str


class _Picked(NamedTuple):
    """``bounds`` has the start and the end of each range in turn."""

    bounds: list[int]


def picked_in(value: bytes | None) -> list[range]:
    """The offsets in a key ``picked``, ascending."""
    bounds = (keys.decode(_Picked, value) or _Picked([])).bounds
    return joined(map(range, bounds[::2], bounds[1::2]))


def encode_picked(picked: Sequence[range]) -> bytes | None:
    bounds = [bound for each in picked for bound in (each.start, each.stop)]
    return keys.encode(_Picked(bounds)) if bounds else None


def joined(ranges: Iterable[range]) -> list[range]:
    """The same offsets as ascending ranges that do not touch."""
    result: list[range] = []
    for each in sorted(filter(None, ranges), key=attrgetter("start")):
        if result and each.start <= result[-1].stop:
            result[-1] = range(result[-1].start, max(result[-1].stop, each.stop))
        else:
            result.append(each)
    return result


def is_picked(picked: Sequence[range], offset: int) -> bool:
    index = bisect_right(picked, offset, key=attrgetter("start"))
    return index > 0 and offset in picked[index - 1]


def count_picked(picked: Sequence[range], start: int) -> int:
    """The number of those from ``start`` on."""
    return sum(len(range(max(each.start, start), each.stop)) for each in picked)


def ahead_key(source: Source, offset: int) -> bytes:
    """Release 0.7 drops the states beyond the position. This key lets a later one restore them."""
    return f"{keys.AHEAD}{source}/{offset}".encode()


def death_key(source: Source, offset: int) -> bytes:
    """With leading zeros, so that dead letters keep the order of their partition."""
    return f"{keys.DEAD}{source}/{offset:019}".encode()
