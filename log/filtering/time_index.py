"""The time index of a segment: the smallest and the largest event time of ranges of its batches.

The event time of a record is given by its producer, so it need not increase with the offsets, and a
read cannot search for it. With this index the scanner skips the ranges that cannot match:

    offsets       [0, 900)      [900, 2000)    (not indexed)   [2500, 3000)
    event times   09:00-09:40   09:35-11:00                    08:00-08:10

The index is a cache, and may know any part of the segment. Its file is next to the segment, and is
never synced. The file contains one COMMAND batch with index 0, so it has the checksums of a batch,
and is encrypted with the key of the segment. Its body, little-endian:

======  ====  ==========  ======================================================================
offset  size  field       meaning
======  ====  ==========  ======================================================================
0       4     magic       ``QLT`` and the format version, 1
4       140   segment     the header of the segment
144     8     last        byte position of the last batch of the last range
152     80    head        the header of that batch, as stored
232     48n   ranges      the six fields of :class:`TimeRange`, signed, in the order of offsets
======  ====  ==========  ======================================================================

The file counts only if the segment still has both headers, ``segment`` and ``head``. So it is
ignored after the segment was rewritten or truncated, even by a release that does not know of it.

Appends do not fill the index. The *scanner* (:mod:`.scanner`), which carries out filtered reads,
adds the batches whose times it has parsed, and loads and saves the file.
"""

import struct
from bisect import bisect_right
from collections.abc import Sequence
from contextlib import closing, suppress
from operator import itemgetter
from typing import Final, NamedTuple

from quorumlog._base.ports import Disk
from quorumlog._base.runtime.durable_files import read_file
from quorumlog.errors import Corrupt, ProtocolError
from quorumlog.log.format.batch import (
    HEADER_SIZE,
    MAX_BODY_BYTES,
    Draft,
    Kind,
    iterate_batches,
)
from quorumlog.log.segments.disk_errors import is_interruption
from quorumlog.log.segments.paths import times_path_of
from quorumlog.log.segments.segment_files import OpenSegment
from quorumlog.log.segments.segment_header import HEADER_BYTES

_MAGIC: Final = b"QLT\x01"
_HEAD: Final = struct.Struct(f"<4s{HEADER_BYTES}sQ{HEADER_SIZE}s")
_RANGE: Final = struct.Struct("<6q")
_END: Final = itemgetter(1)
"""``TimeRange.end``, the key by which ranges are searched."""

MAX_RANGES: Final = 4096
"""The limit of ranges in one index. At the limit, the existing ranges grow instead."""


class TimeRange(NamedTuple):
    """A run of whole batches, with the bounds of their event times.

    Attributes:
        start, end: the batches have the offsets ``[start, end)``.
        min_ms, max_ms: no event time in them is outside of ``[min_ms, max_ms]``.
        size_bytes: their size in the segment file.
        last_index: the Raft index of the last batch.
    """

    start: int
    end: int
    min_ms: int
    max_ms: int
    size_bytes: int
    last_index: int

    @property
    def bounds(self) -> tuple[int, int]:
        return self.min_ms, self.max_ms


class TimeIndex:
    """The time ranges of one segment in memory, sorted by offset. One thread at a time may add,
    while others search.

    Attributes:
        unsaved_bytes: the size of the batches that were added since the last attempt to save.
        is_saved: the file has all ranges.
    """

    __slots__ = ("_range_bytes", "is_saved", "ranges", "unsaved_bytes")

    def __init__(self, ranges: list[TimeRange], range_bytes: int) -> None:
        """Adjacent ranges are joined up to ``range_bytes``."""
        self.ranges = ranges
        self._range_bytes = range_bytes
        self.unsaved_bytes = 0
        self.is_saved = True

    def find(self, offset: int) -> TimeRange | None:
        """The range that contains ``offset``. None: its batch is not indexed."""
        number = bisect_right(self.ranges, offset, key=_END)
        if number == len(self.ranges):
            return None
        candidate = self.ranges[number]
        # Its end is checked too, because another thread may have inserted a range meanwhile.
        return candidate if candidate.start <= offset < candidate.end else None

    def next_start(self, offset: int) -> int | None:
        """The start of the first range after ``offset``, if there is one."""
        ranges = self.ranges
        later = ranges[bisect_right(ranges, offset, key=_END) :]
        return next((each.start for each in later if each.start > offset), None)

    def add(self, added: TimeRange) -> None:
        """Add committed batches, unless some of them are known."""
        ranges = self.ranges
        ranges_before = bisect_right(ranges, added.start, key=_END)
        if ranges_before < len(ranges) and ranges[ranges_before].start < added.end:
            return
        self.unsaved_bytes += added.size_bytes
        self.is_saved = False
        is_full = len(ranges) >= MAX_RANGES
        last = ranges[ranges_before - 1] if ranges_before else None
        if (
            last
            and last.end == added.start
            and (last.size_bytes + added.size_bytes <= self._range_bytes or is_full)
        ):
            ranges[ranges_before - 1] = added._replace(
                start=last.start,
                min_ms=min(added.min_ms, last.min_ms),
                max_ms=max(added.max_ms, last.max_ms),
                size_bytes=last.size_bytes + added.size_bytes,
            )
        elif not is_full:
            ranges.insert(ranges_before, added)


def load_ranges(disk: Disk, opened: OpenSegment) -> list[TimeRange]:
    """The ranges in the file next to a segment. Empty if it is missing, damaged or outdated.

    Raises:
        KeyMissing, WrongKey
        OSError: the segment itself cannot be read.
    """
    path = times_path_of(opened.path)
    try:
        raw = read_file(disk, path, MAX_BODY_BYTES)
    except OSError as error:
        if is_interruption(error):
            raise
        return []
    with suppress(ProtocolError, Corrupt, struct.error, StopIteration):
        batch = next(iterate_batches(raw))
        body = (batch if opened.cipher is None else opened.cipher.decrypt(batch, path, 0)).body
        _, _, byte_position, _ = _HEAD.unpack_from(body)
        is_in_segment = byte_position < opened.file.size_bytes()
        if is_in_segment and body[: _HEAD.size] == _head(opened, byte_position):
            return list(map(TimeRange._make, _RANGE.iter_unpack(body[_HEAD.size :])))
    return []


def write_ranges(
    disk: Disk, opened: OpenSegment, ranges: Sequence[TimeRange], byte_position: int
) -> None:
    """Write the file. The last batch of ``ranges`` is at ``byte_position``. Raises OSError."""
    body = _head(opened, byte_position) + b"".join(
        [_RANGE.pack(*time_range) for time_range in ranges]
    )
    batch = Draft.of(body, kind=Kind.COMMAND).stamp(0, 0, 0, 0)
    if opened.cipher is not None:
        batch = opened.cipher.encrypt(batch)
    with closing(disk.open(times_path_of(opened.path), create=True)) as file:
        file.write_at(0, [batch.head, batch.body])
        file.truncate(batch.size_bytes)


def _head(opened: OpenSegment, byte_position: int) -> bytes:
    """The first four fields of the file, from what the segment has now at ``byte_position``."""
    head = opened.file.read_at(byte_position, HEADER_SIZE)
    return _HEAD.pack(_MAGIC, opened.header.encode(), byte_position, head)
