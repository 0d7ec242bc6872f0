"""Makes the rows of a key index from records, and finds and merges them.

In ``key_index/runs/``, ``run.py`` describes a block, and ``histories.py`` the history of a key.
The caller has verified each block. A value is bytes, or the :class:`Numbers` of a long one.
"""

from array import array
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, pairwise
from struct import Struct
from typing import Any, Final

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.errors import InvalidBatch
from quorumlog.log.format.indexed import (
    ID,
    KEY,
    LABEL_TAGS,
    LIBRARY_KEY,
    LIBRARY_TAGS,
    NO_VERSION,
    TAGS,
    Entry,
    KeyedRecord,
    Numbers,
    at_offset,
    at_version,
    label_of,
    name_of,
    numbers_of,
    tag_labels,
)
from quorumlog.log.format.messages import parse_body
from quorumlog.types import RECORD_ID, Buffer, Offset

Rows = tuple[list[bytes], list[Any]]
"""Sorted names, and their values."""

_NAMES_END: Final = Struct("=I")
_BOUNDS: Final = Struct("=II")
_NUMBER: Final = Struct("=Q")
_PAIR: Final = Struct("=QQ")
_FIRST_ENTRY: Final = Struct("=16xQQ")
_NO_LIMITS: Final = bytes(_PAIR.size)


# -- new rows --------------------------------------------------------------------------------------


def keyed_records(body: Buffer) -> tuple[list[KeyedRecord], tuple[int, ...]]:
    """The records with a key in a plain body, and its stored versions. Raises InvalidBatch."""
    message = parse_body(body)
    deltas = message.offset_deltas
    found = []
    # A slice of a repeated field is faster to iterate, because the field ends with an IndexError.
    for number, record in enumerate(message.records[:]):
        if not record.HasField("key"):
            continue
        record_id = b""
        labels: tuple[bytes, ...] = ()
        tags = library_tags = None
        for header in record.headers[:]:
            name = header.key
            if name == RECORD_ID:
                record_id = header.value
            elif name in LABEL_TAGS:
                label = label_of(name, header.value)
                if label and label not in labels:
                    labels += (label,)
            elif name == TAGS:
                tags = header.value
            elif name == LIBRARY_TAGS and record.key == LIBRARY_KEY:
                library_tags = header.value
        if tags is None:
            tags = library_tags
        if tags is not None:
            labels += tag_labels(tags)
        if 0 < len(deltas) <= number:
            raise InvalidBatch(f"the body has only {len(deltas)} offset deltas for its records")
        delta = deltas[number] if deltas else number
        is_tombstone = not record.HasField("value")
        found.append(KeyedRecord(delta, record.key, is_tombstone, record_id, labels))
    return found, tuple(message.key_versions[:])


def add_entries(
    base_offset: int,
    records: Sequence[KeyedRecord],
    versions: Sequence[int],
    entries: list[tuple[bytes, Entry]],
    record_ids: list[tuple[bytes, Offset]],
    labels: dict[bytes, list[Offset]],
) -> bool:
    """Add the records of a batch to the last three. Returns whether one is a tombstone."""
    has_tombstone = False
    for record, version in zip(records, versions, strict=True):
        offset = Offset(base_offset + record.delta)
        entries.append((record.key, Entry(version, offset, record.is_tombstone)))
        has_tombstone |= record.is_tombstone
        if record.record_id:
            record_ids.append((record.record_id, offset))
        for label in record.labels:
            labels.setdefault(label, []).append(offset)
    return has_tombstone


def id_rows(record_ids: Iterable[tuple[bytes, int]]) -> dict[bytes, bytes]:
    """The row of each record id, with its last offset."""
    return {name_of(ID, record_id): _NUMBER.pack(offset) for record_id, offset in record_ids}


def add_key_rows(
    rows: dict[bytes, bytes], entries: Iterable[tuple[bytes, Entry]]
) -> dict[bytes, list[bytes]]:
    """Add a row with the first entry of each key. Returns the names that have further entries, with
    a history for each entry, which the caller has to join."""
    several: dict[bytes, list[bytes]] = {}
    for key, (version, offset, is_tombstone) in entries:
        name, history = name_of(KEY, key), _FIRST_ENTRY.pack(version, offset << 1 | is_tombstone)
        if name in rows:
            several.setdefault(name, [rows[name]]).append(history)
        else:
            rows[name] = history
    return several


# -- histories -------------------------------------------------------------------------------------


def continued(oldest_first: Sequence[bytes | Numbers]) -> bytes | None:
    """One history in place of several short ones, if each just continues the one before."""
    pieces: list[bytes] = []
    last_version = -1
    for value in oldest_first:
        if not isinstance(value, bytes) or len(value) == _PAIR.size:
            return None
        if not pieces:
            pieces.append(value)
        elif value.startswith(_NO_LIMITS) and _FIRST_ENTRY.unpack_from(value)[0] > last_version:
            pieces.append(value[_PAIR.size :])
        else:
            return None
        last_version, _ = _PAIR.unpack_from(value, -_PAIR.size)
    return b"".join(pieces)


def entries(
    newest_first: Iterable[bytes | Numbers],
    start_offset: int,
    version: int,
    limit: int,
    reverse: bool,
) -> list[Entry]:
    """As ``KeyStore.entries``, with the key's histories. It takes only those that it needs."""
    flat: list[int] = []
    if reverse:
        for numbers, begin, end in _visible(newest_first, start_offset, 0, version + 1):
            flat[:0] = numbers[max(2 * begin, 2 * (end - limit) + len(flat)) : 2 * end]
            if len(flat) == 2 * limit:
                break
    else:
        parts = [*_visible(newest_first, start_offset, version, NO_VERSION)]
        for numbers, begin, end in reversed(parts):
            flat += numbers[2 * begin : min(2 * end, 2 * (begin + limit) - len(flat))]
    pairs = zip(flat[::2], flat[1::2], strict=True)
    found = [Entry._make((each, place >> 1, place & 1 == 1)) for each, place in pairs]
    return found[::-1] if reverse else found


def _visible(
    newest_first: Iterable[bytes | Numbers],
    start_offset: int,
    start_version: int,
    stop_version: int,
) -> Iterator[tuple[Numbers, int, int]]:
    """The visible entries with versions in ``[start_version, stop_version)``, as ranges of the
    pairs in each history."""
    for value in newest_first:
        numbers = numbers_of(value)
        start_offset = max(start_offset, numbers[1])
        first = at_offset(numbers, start_offset)
        if first < len(numbers) // 2:
            lowest = numbers[2 * first]
            begin = first if lowest >= start_version else at_version(numbers, first, start_version)
            end = at_version(numbers, begin, stop_version)
            if begin < end:
                yield numbers, begin, end
            if lowest <= start_version:
                return
            stop_version = min(stop_version, lowest)
        if first > 1:
            return


# -- blocks ----------------------------------------------------------------------------------------


def encode_block(names: list[bytes], values: list[bytes]) -> bytes:
    """There is at least one row."""
    joined = b"\0%b\0" % b"\0".join(names)
    names_end = _NAMES_END.size + len(joined)
    bounds = array("I", accumulate(map(len, values), initial=names_end + 4 * len(names) + 4))
    return b"".join((_NAMES_END.pack(names_end), joined, bounds, *values))


def rows_in(block: bytes) -> tuple[list[bytes], list[bytes]]:
    (names_end,) = _NAMES_END.unpack_from(block)
    names = block[5 : names_end - 1].split(b"\0")
    bounds = array("I", block[names_end : names_end + 4 * len(names) + 4])
    return names, [block[begin:end] for begin, end in pairwise(bounds)]


def value_in(block: bytes, name: bytes) -> bytes:
    """Empty if the block has no such row. ``name`` has no zero byte."""
    (names_end,) = _NAMES_END.unpack_from(block)
    at = block.find(b"\0%b\0" % name, 4, names_end)
    if at < 0:
        return b""
    begin, end = _BOUNDS.unpack_from(block, names_end + 4 * block.count(0, 4, at))
    return block[begin:end]


def add_to_filter(words: "array[int]", masks: "array[int]", names: list[bytes]) -> None:
    """For each name, set the bits of one mask in one word. Both have numbers of 8 bytes."""
    word_count, mask_count = len(words), len(masks)
    for code in map(crc32c, names):
        words[code * word_count >> 32] |= masks[code % mask_count]


# -- merges ----------------------------------------------------------------------------------------


def merged(oldest_first: list[Rows], max_bytes: int) -> tuple[list[bytes], list[Any], list[int]]:
    """The rows of all parts, and the numbers of those that the caller has to join.

    These are the rows that several parts have, and those whose value is long or above
    ``max_bytes``. Each has a list of its values, oldest first.
    """
    rows: dict[bytes, Any] = {}
    for part in oldest_first:
        newer = dict(zip(*part, strict=True))
        for name in newer.keys() & rows.keys():
            newer[name] = [*_listed(rows[name]), newer[name]]
        rows.update(newer)
    names = sorted(rows)
    values = list(map(rows.__getitem__, names))
    numbers = [at for at, it in enumerate(values) if type(it) is not bytes or len(it) > max_bytes]
    for number in numbers:
        values[number] = _listed(values[number])
    return names, values, numbers


def _listed(value: Any) -> list[Any]:
    return value if type(value) is list else [value]
