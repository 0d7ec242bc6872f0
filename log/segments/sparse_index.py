"""The sparse index of a segment: the byte positions of some of its batches.

There is an entry for the first batch, for the first batch of each term, and for one batch about
every ``interval_bytes``. So the entry at or before an index also has the exact term of that index.
Offsets and timestamps never decrease along a log, so the same index serves lookups by index, offset
and time.

The index file of a sealed segment is next to it, little-endian. It can be rebuilt from the segment:

======  ====  ===========  =====================================================================
offset  size  field        meaning
======  ====  ===========  =====================================================================
0       4     magic        ``QLI`` and the format version, 1
4       4     crc          CRC-32C of everything from byte 8 on
8       8     first_index  of the segment
16      8     created_ms   of the segment
24      8     generation   of the segment
32      8     last_index   of the segment
40      8     end          bytes of the segment file
48      8     count        entries
56      40n   entries      five columns of ``count`` numbers of 8 bytes, one column after the
                           other: index, byte_position, base_offset, timestamp_ms, term
======  ====  ===========  =====================================================================
"""

import struct
import sys
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from dataclasses import dataclass

from fastcrc.crc32 import iscsi as crc32c

from quorumlog._base.ports import File
from quorumlog.log.format.batch import BatchHeader
from quorumlog.types import Buffer

_MAGIC = b"QLI\x01"
_HEAD = struct.Struct("<4sI")
_SEAL = struct.Struct("<QQQQQQ")
_COLUMNS = 5
_WIDTH = 8
_NO_END = 2**64


@dataclass(frozen=True, slots=True)
class Seal:
    """Identifies the segment of an index file, and the state of that segment."""

    first_index: int
    created_ms: int
    generation: int
    last_index: int
    end: int


@dataclass(slots=True)
class Entry:
    """The byte position of a batch, with its index, base offset, timestamp and term."""

    index: int
    byte_position: int
    base_offset: int
    timestamp_ms: int
    term: int


class SparseIndex:
    """The entries of one segment, in order. One thread at a time changes it.

    Attributes:
        is_partial: it was built around destroyed batch headers, so it is not saved.
        unknown_terms: the indexes among those whose terms do not follow from their neighbours.
    """

    __slots__ = ("_columns", "_interval_bytes", "due_byte_position", "is_partial", "unknown_terms")

    def __init__(self, interval_bytes: int) -> None:
        self._interval_bytes = interval_bytes
        self._columns = tuple(array("Q") for _ in range(_COLUMNS))
        self.due_byte_position = 0
        """A batch from here on needs an entry, even if it has the term of the last one."""
        self.is_partial = False
        self.unknown_terms: tuple[range, ...] = ()

    def __len__(self) -> int:
        return len(self._columns[0])

    def entries(self) -> Iterator[Entry]:
        """All entries, in order."""
        return map(Entry, *self._columns)

    def first_of_each_term(self) -> list[Entry]:
        """The entries with which the terms begin in this segment, in order."""
        terms, firsts, at = self._columns[4], [], 0
        while at < len(terms):
            firsts.append(self._entry(at))
            at = bisect_right(terms, terms[at], lo=at + 1)
        return firsts

    def add(self, header: BatchHeader, byte_position: int) -> None:
        """Add the next batch of the segment, which is at ``byte_position``, if it needs an
        entry."""
        terms = self._columns[4]
        if byte_position < self.due_byte_position and terms[-1] == header.term:
            return
        entry = (header.index, byte_position, header.base_offset, header.timestamp_ms, header.term)
        for column, number in zip(self._columns, entry, strict=True):
            column.append(number)
        self.due_byte_position = byte_position + self._interval_bytes

    def insert(self, header: BatchHeader, byte_position: int) -> bool:
        """Give an earlier batch an entry. Returns False if it has one."""
        at = bisect_left(self._columns[0], header.index)
        if at < len(self) and self._columns[0][at] == header.index:
            return False
        entry = (header.index, byte_position, header.base_offset, header.timestamp_ms, header.term)
        for column, number in zip(self._columns, entry, strict=True):
            column.insert(at, number)
        return True

    def skip(self, indexes: range, *, are_terms_known: bool) -> None:
        """The headers of the next batches are destroyed. The batch after them gets an entry,
        because no reader can walk to it."""
        self.is_partial, self.due_byte_position = True, 0
        if not are_terms_known:
            self.unknown_terms += (indexes,)

    def term_at(self, index: int) -> int | None:
        """The term of batch ``index``, or None if it is unknown."""
        if self.unknown_terms and any(index in each for each in self.unknown_terms):
            return None
        return self.at_index(index).term

    def until(self, index: int) -> "SparseIndex":
        """A copy without the entries from ``index`` on."""
        copy = SparseIndex(self._interval_bytes)
        length = bisect_left(self._columns[0], index)
        copy._columns = tuple(column[:length] for column in self._columns)
        if length:
            copy.due_byte_position = copy._columns[1][-1] + self._interval_bytes
        copy.is_partial = self.is_partial
        copy.unknown_terms = tuple(
            range(each.start, min(each.stop, index))
            for each in self.unknown_terms
            if each.start < index
        )
        if self.is_partial:
            copy.due_byte_position = 0
        return copy

    def at_index(self, index: int) -> Entry:
        """The last entry at or before ``index``, or the first entry."""
        return self._entry(bisect_right(self._columns[0], index) - 1)

    def at_offset(self, offset: int) -> Entry:
        """The last entry with a base offset at or before ``offset``, or the first entry."""
        return self._entry(bisect_right(self._columns[2], offset) - 1)

    def interval_at(self, offset: int) -> tuple[Entry, range]:
        """As ``at_offset``, and the offsets up to the next entry. The last entry's have no end."""
        offsets = self._columns[2]
        after = bisect_right(offsets, offset)
        entry = self._entry(after - 1)
        return entry, range(entry.base_offset, offsets[after] if after < len(offsets) else _NO_END)

    def before_time(self, timestamp_ms: int) -> Entry:
        """The last entry with a timestamp before ``timestamp_ms``, or the first entry."""
        return self._entry(bisect_left(self._columns[3], timestamp_ms) - 1)

    def up_to_index(self, index: int, max_bytes: int) -> tuple[Entry, int]:
        """The range for reading about ``max_bytes`` that end with batch ``index``: the first entry,
        and the byte position after the range, or 0 if that is unknown."""
        indexes, byte_positions = self._columns[:2]
        near = max(bisect_right(indexes, index) - 1, 0)
        end = byte_positions[near + 1] if near + 1 < len(byte_positions) else 0
        begin = (end or byte_positions[near] + self._interval_bytes) - max_bytes
        return self._entry(min(bisect_left(byte_positions, begin), near)), end

    def encode(self, seal: Seal) -> bytes:
        parts: list[Buffer] = [
            _SEAL.pack(
                seal.first_index,
                seal.created_ms,
                seal.generation,
                seal.last_index,
                seal.end,
                len(self),
            )
        ]
        parts.extend(_little_endian(column).tobytes() for column in self._columns)
        body = b"".join(parts)
        return _HEAD.pack(_MAGIC, crc32c(body)) + body

    def _entry(self, at: int) -> Entry:
        return Entry(*[column[max(at, 0)] for column in self._columns])


def read_index(file: File) -> bytes:
    """All bytes of an index file, or none if its length does not match its header.

    So a damaged count cannot cause a large allocation.
    """
    size_bytes = file.size_bytes()
    head = file.read_at(0, _HEAD.size + _SEAL.size)
    if len(head) < _HEAD.size + _SEAL.size:
        return b""
    *_, count = _SEAL.unpack_from(head, _HEAD.size)
    if size_bytes != len(head) + count * _COLUMNS * _WIDTH:
        return b""
    return file.read_at(0, size_bytes)


def decode_seal(raw: bytes) -> Seal | None:
    """The seal of the index in ``raw``, or None if the index is damaged."""
    if len(raw) < _HEAD.size + _SEAL.size:
        return None
    magic, crc = _HEAD.unpack_from(raw)
    body = memoryview(raw)[_HEAD.size :]
    if magic != _MAGIC or crc != crc32c(body):
        return None
    *state, count = _SEAL.unpack_from(body)
    is_whole = count and len(body) - _SEAL.size == count * _COLUMNS * _WIDTH
    return Seal(*state) if is_whole else None


def decode_index(raw: bytes, seal: Seal, interval_bytes: int) -> SparseIndex | None:
    """The index in ``raw``, or None if it is damaged, or belongs to another segment or state."""
    if decode_seal(raw) != seal:
        return None
    entries = memoryview(raw)[_HEAD.size + _SEAL.size :]
    count = len(entries) // (_COLUMNS * _WIDTH)
    index = SparseIndex(interval_bytes)
    for number, column in enumerate(index._columns):
        begin = number * count * _WIDTH
        column.frombytes(entries[begin : begin + count * _WIDTH])
        _little_endian(column, in_place=True)
    return index


def _little_endian(column: "array[int]", *, in_place: bool = False) -> "array[int]":
    """``column`` in the byte order of the file. On most machines this is ``column`` itself."""
    if sys.byteorder == "little":
        return column
    swapped = column if in_place else column[:]
    swapped.byteswap()
    return swapped
