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

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from struct import Struct
from typing import Final

from quorumlog.log.key_index.runs.run import Numbers, Pieces, Value, numbers_of, pieces_of
from quorumlog.log.key_index.store import Entry

_PAIR: Final = Struct("=QQ")
_FIRST_ENTRY: Final = Struct("=16xQQ")
_NO_LIMITS: Final = bytes(_PAIR.size)
_NO_VERSION: Final = 1 << 64

_Part = tuple[Numbers, int, int]
"""A history, and a range of its pairs."""


def of_entry(entry: Entry) -> bytes:
    version, offset, is_tombstone = entry
    return _FIRST_ENTRY.pack(version, offset << 1 | is_tombstone)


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


def entries(
    newest_first: Iterable[Value], start_offset: int, version: int, limit: int, reverse: bool
) -> list[Entry]:
    """As ``KeyStore.entries``, with the key's histories. It takes only those that it needs."""
    flat: list[int] = []
    if reverse:
        for numbers, begin, end in _visible(newest_first, start_offset, 0, version + 1):
            flat[:0] = numbers[max(2 * begin, 2 * (end - limit) + len(flat)) : 2 * end]
            if len(flat) == 2 * limit:
                break
    else:
        parts = [*_visible(newest_first, start_offset, version, _NO_VERSION)]
        for numbers, begin, end in reversed(parts):
            flat += numbers[2 * begin : min(2 * end, 2 * (begin + limit) - len(flat))]
    new, pairs = tuple.__new__, iter(flat)  # takes half the time of the constructor
    found = [new(Entry, (it, (place := next(pairs)) >> 1, place & 1 == 1)) for it in pairs]
    return found[::-1] if reverse else found


def _visible(
    newest_first: Iterable[Value], start_offset: int, start_version: int, stop_version: int
) -> Iterator[_Part]:
    """The visible entries with versions in ``[start_version, stop_version)``."""
    for value in newest_first:
        numbers = numbers_of(value)
        count = len(numbers) >> 1
        if numbers[1] > start_offset:
            start_offset = numbers[1]
        first = _at_offset(numbers, start_offset) if start_offset else 1
        if first < count:
            lowest = numbers[2 * first]
            begin = first if lowest >= start_version else _at_version(numbers, first, start_version)
            end = _at_version(numbers, begin, stop_version)
            if begin < end:
                yield numbers, begin, end
            if lowest <= start_version:
                return
            if lowest < stop_version:
                stop_version = lowest
        if first > 1:
            return


def offsets_in(value: Value, offsets: range, limit: int, reverse: bool) -> list[int]:
    """The first or last ``limit`` of ``offsets`` in one history, with the hidden ones."""
    numbers = numbers_of(value)
    if isinstance(value, bytes):
        return [place >> 1 for place in numbers[3::2] if place >> 1 in offsets]
    pairs = range(_at_offset(numbers, offsets.start), _at_offset(numbers, offsets.stop))
    pairs = pairs[-limit:] if reverse else pairs[:limit]
    return [place >> 1 for place in numbers[2 * pairs.start + 1 : 2 * pairs.stop : 2]]


def joined(oldest_first: Sequence[Value]) -> bytes | Pieces:
    """Merge the histories that a key has in consecutive layers."""
    # Nearly always, each one just continues the one before.
    pieces: list[bytes] = []
    last_version = -1
    for value in oldest_first:
        if not isinstance(value, bytes) or len(value) == _PAIR.size:
            break
        if not pieces:
            pieces.append(value)
        elif value.startswith(_NO_LIMITS) and _FIRST_ENTRY.unpack_from(value)[0] > last_version:
            pieces.append(value[_PAIR.size :])
        else:
            break
        last_version, _ = _PAIR.unpack_from(value, -_PAIR.size)
    else:
        return b"".join(pieces)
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
    stop_version = _NO_VERSION
    for value in reversed(oldest_first):
        numbers = numbers_of(value)
        removed_before = max(removed_before, numbers[0])
        visible_from = max(visible_from, numbers[1])
        begin, first = _at_offset(numbers, removed_before), _at_offset(numbers, visible_from)
        end = _at_version(numbers, first, stop_version)
        if begin < end:
            parts.append((numbers, begin, end))
        if begin > 1:
            passed = range(_at_offset(numbers, start_offset), begin)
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


def _at_offset(numbers: Numbers, offset: int) -> int:
    """The first pair with at least this offset."""
    if len(numbers) == 2 or numbers[3] >> 1 >= offset:
        return 1
    return bisect_left(range(1, len(numbers), 2), offset << 1, 1, key=numbers.__getitem__)


def _at_version(numbers: Numbers, first: int, version: int) -> int:
    """The first pair with at least this version, from the visible pair ``first`` on."""
    size = len(numbers)
    if numbers[size - 2] < version:
        return size >> 1
    return bisect_left(range(0, size, 2), version, first, key=numbers.__getitem__)
