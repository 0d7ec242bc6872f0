"""The *history* of a key: its value in one layer of the index. It is pairs of numbers:

    pair 0      removed_before, visible_from
    pair 1...   for each record, by offset: its version, and ``offset << 1 | is_tombstone``

Both offsets of pair 0 also apply to the older layers, which is how those lose entries without being
written. Compaction has removed the records before the first. Those before the second are deleted,
but a search still finds them, as a scan of the log does. Scavenging keeps tombstones, so the entry
of a tombstone stays hidden until a purge finds its own offset among the removed ones.

The versions of visible entries increase. Version 0 hides all earlier entries: the key has begun
again. Another version replaces those that are not lower, which this replica has counted in another
way than the leader.
"""

from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from struct import Struct
from typing import Final

from quorumlog.log.format.indexed import NO_VERSION, Numbers, at_offset, at_version, numbers_of
from quorumlog.log.format.loops import key_index
from quorumlog.log.key_index.runs.run import Pieces, Value, pieces_of
from quorumlog.log.key_index.store import Entry

_PAIR: Final = Struct("=QQ")

_Part = tuple[Numbers, int, int]
"""A history, and a range of its pairs."""


def hiding_before(offset: int) -> bytes:
    return _PAIR.pack(0, offset)


def removing_before(offset: int) -> bytes:
    return _PAIR.pack(offset, offset)


def newest(newest_first: Iterable[Value], start_offset: int) -> Entry | None:
    """As ``KeyStore.newest``, with the key's histories."""
    for value in newest_first:
        numbers = numbers_of(value)
        start_offset = max(start_offset, numbers[1])
        last = len(numbers) - 1
        if last > 1:
            place = numbers[last]
            if place >> 1 < start_offset:
                return None
            return tuple.__new__(Entry, (numbers[last - 1], place >> 1, place & 1 == 1))
    return None


def offsets_in(value: Value, offsets: range, limit: int, reverse: bool) -> list[int]:
    """The first or last ``limit`` of ``offsets`` in one history, with the hidden ones."""
    numbers = numbers_of(value)
    if isinstance(value, bytes):
        return [place >> 1 for place in numbers[3::2] if place >> 1 in offsets]
    pairs = range(at_offset(numbers, offsets.start), at_offset(numbers, offsets.stop))
    pairs = pairs[-limit:] if reverse else pairs[:limit]
    return [place >> 1 for place in numbers[2 * pairs.start + 1 : 2 * pairs.stop : 2]]


def joined(oldest_first: Sequence[Value]) -> bytes | Pieces:
    """Merge the histories that a key has in consecutive layers."""
    # Nearly always, each one just continues the one before.
    history = key_index.continued(oldest_first)
    if history is not None:
        return history
    return _encoded(*_remaining(oldest_first, 0, lambda _: False))


def purged(
    oldest_first: Sequence[Value], start_offset: int, is_removed: Callable[[int], bool]
) -> bytes | Pieces:
    """As :func:`joined` if there is no older layer, without the entries before ``start_offset``,
    and without the tombstones that compaction has removed."""
    limits, parts = _remaining(oldest_first, start_offset, is_removed)
    return _encoded(limits, parts) if parts else b""


def _remaining(
    oldest_first: Sequence[Value], start_offset: int, is_removed: Callable[[int], bool]
) -> tuple[bytes, list[_Part]]:
    parts: list[_Part] = []
    removed_before = visible_from = start_offset
    stop_version = NO_VERSION
    for value in reversed(oldest_first):
        numbers = numbers_of(value)
        removed_before = max(removed_before, numbers[0])
        visible_from = max(visible_from, numbers[1])
        begin, first = at_offset(numbers, removed_before), at_offset(numbers, visible_from)
        end = at_version(numbers, first, stop_version)
        if begin < end:
            parts.append((numbers, begin, end))
        if begin > 1:
            passed = range(at_offset(numbers, start_offset), begin)
            parts += reversed(_tombstones_in(numbers, passed, is_removed))
        if first < end:
            stop_version = numbers[2 * first]
            if not stop_version:
                visible_from = numbers[2 * first + 1] >> 1
    return _PAIR.pack(removed_before, visible_from), parts[::-1]


def _tombstones_in(
    numbers: Numbers, pairs: range, is_removed: Callable[[int], bool]
) -> list[_Part]:
    """Those of ``pairs`` that are tombstones, and still in the log."""
    if not pairs:
        return []
    places = numbers[2 * pairs.start + 1 : 2 * pairs.stop : 2]
    return [
        (numbers, pair, pair + 1)
        for pair, place in zip(pairs, places, strict=True)
        if place & 1 and not is_removed(place >> 1)
    ]


def _encoded(limits: bytes, parts: Sequence[_Part]) -> Pieces:
    return chain([limits], *(pieces_of(each, 2 * begin, 2 * end) for each, begin, end in parts))
