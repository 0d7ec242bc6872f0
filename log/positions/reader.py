"""Reads single records with the position files: first the row of an offset, then its record.

This never reports corruption. Where a row is missing or does not match, it stops, and the caller
reads the whole batch, whose own checksum decides.
"""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import takewhile
from operator import attrgetter
from typing import Final

from fastcrc.crc32 import iscsi as crc32c

from quorumlog._base.ports import File, read_each
from quorumlog._base.runtime.cached_reads import WouldBlock
from quorumlog.errors import Corrupt, ProtocolError, QuorumlogError, StorageError
from quorumlog.log.format.batch import (
    ENCRYPTION_OVERHEAD_BYTES,
    HEADER_SIZE,
    INTACT_CRC,
    MAX_BODY_BYTES,
    TRANSACTIONAL,
    Batch,
    decode_header,
)
from quorumlog.log.format.indexed import ROW_FIELDS, WHOLE_BATCH
from quorumlog.log.format.loops import loads
from quorumlog.log.key_index.reading import EncodedRecord
from quorumlog.log.memory.state import LogState
from quorumlog.log.positions.file import HEAD_BYTES, ROW_BYTES, nothing_located, read_located
from quorumlog.log.reading.lookup import Lookup
from quorumlog.log.reading.reader import batch_of
from quorumlog.log.segments.disk_errors import is_interruption
from quorumlog.log.segments.segment import DATA_START, MIN_LOCATED_BYTES, Located, Segment
from quorumlog.log.segments.segment_files import OpenSegment, SegmentFiles

Found = dict[int, EncodedRecord | Batch]

_MAX_FOUND_BYTES: Final = 256 * 1024
"""A call takes no further record at this size, and no read for several records is larger."""
_READ_BYTES: Final = 16 * 1024
"""A read of its own counts as this much more, so that a call is a short step for an event loop."""
_NEAR_BYTES: Final = 4096
"""Rows or records with less than this between them share a read."""
_NEAR_OFFSETS: Final = _NEAR_BYTES // ROW_BYTES
_MAX_STORED_BYTES: Final = HEADER_SIZE + MAX_BODY_BYTES + ENCRYPTION_OVERHEAD_BYTES
_MANY_RECORDS: Final = 64
_MAX_SPREAD: Final = 4
_MAX_SUSPECTS: Final = 64
_KNOWN_BASE_OFFSET: Final = attrgetter("known_base_offset")


class _BadRow(Exception):
    """The row of the next offset is damaged, or the record is damaged or removed."""


class Positions:
    """The position files of one log. Any thread may read.

    Attributes:
        suspects: some offsets whose rows have failed. The ``PositionWriter`` takes them out.
        damage: why the writer could not read a segment. A node takes it out to repair the segment,
            and the writer then tries again.
    """

    def __init__(self, state: LogState, files: SegmentFiles, lookup: Lookup) -> None:
        self.state = state
        self.files = files
        self.lookup = lookup
        self.suspects: set[int] = set()
        self.damage: StorageError | None = None

    @property
    def last_final_index(self) -> int:
        """The batches through this one are in their segments, and are never truncated."""
        return min(self.state.commit_floor, self.state.layout.written_index)

    def records_at(self, offsets: Sequence[int], may_lock: bool = True) -> Found:
        """As ``LogView.records_at``, up to the first offset without a usable row."""
        found: Found = {}
        room_bytes = _MAX_FOUND_BYTES
        count = -1
        read = self._read_segment if may_lock else self._read_open_segment
        try:
            self.state.check_usable()
            while count < len(found) < len(offsets) and room_bytes > 0:
                count = len(found)
                room_bytes = read(offsets, found, room_bytes)
        except _BadRow:
            if len(self.suspects) < _MAX_SUSPECTS:
                self.suspects.add(offsets[len(found)])
        except WouldBlock:
            if may_lock and not found:
                raise
        except QuorumlogError:
            pass  # the read of the batch raises it again, after the records before it
        return found

    def _likely_segment(self, offset: int) -> Segment:
        """Without a lock or a read. It may be a wrong one while some segments are not loaded."""
        segments = self.state.layout.segments
        return segments[bisect_right(segments, offset, key=_KNOWN_BASE_OFFSET) - 1]

    def _read_segment(self, offsets: Sequence[int], found: Found, room_bytes: int) -> int:
        """Add the next records, as far as they are in one segment. Returns the remaining room."""
        offset = offsets[len(found)]
        segment = self._likely_segment(offset)
        if segment.located is None or offset not in segment.located.offsets:
            segment = self.lookup.segment_at(offset)
        located = segment.located
        if located is None:
            may_have_rows = segment.is_sealed or segment.end >= DATA_START + MIN_LOCATED_BYTES
            if not may_have_rows or segment.first_index > self.last_final_index:
                return room_bytes
        elif offset not in located.offsets:
            return room_bytes
        opened = self.lookup.acquire(segment)
        if opened is None:
            return room_bytes
        with opened:
            located = located or self._load(segment, opened)
            readable = located.offsets
            if offset not in readable:
                return room_bytes
            if readable.start < self.state.start_offset:
                readable = range(self.state.start_offset, readable.stop)
            try:
                file = opened.positions or self.files.open_positions(opened)
                return _read(file, opened, located, readable, offsets, found, room_bytes)
            except OSError as error:
                if is_interruption(error):
                    raise
                raise _BadRow from error

    def _read_open_segment(self, offsets: Sequence[int], found: Found, room_bytes: int) -> int:
        """As :meth:`_read_segment`, if that has opened the files before."""
        segment = self._likely_segment(offsets[len(found)])
        located, opened = segment.located, self.files.if_open(segment)
        # To open a cipher may take the lock of the key ring.
        if not (located and opened and opened.positions) or opened.header.key is not None:
            return room_bytes
        return _read(opened.positions, opened, located, located.offsets, offsets, found, room_bytes)

    def _load(self, segment: Segment, opened: OpenSegment) -> Located:
        """Find out what the file has, before the writer has come to this segment."""
        final_index = self.last_final_index
        try:
            located = read_located(opened.positions or self.files.open_positions(opened), opened)
        except FileNotFoundError:
            located = nothing_located(opened.header)
        if located.next_index > final_index + 1:
            # After a crash, the commit floor is lower for a while.
            return nothing_located(opened.header)
        with self.state.lock:
            segment.located = segment.located or located
            return segment.located


def _read(
    file: File,
    opened: OpenSegment,
    located: Located,
    readable: range,
    offsets: Sequence[int],
    found: Found,
    room_bytes: int,
) -> int:
    """Add the next records while they are ``readable``. Returns the remaining room."""
    unread = list(takewhile(readable.__contains__, offsets[len(found) :]))
    ends = range(DATA_START + 1, located.end + 1)
    while unread and room_bytes > 0:
        count, are_near = _next_group(unread)
        group, unread = unread[:count], unread[count:]
        numbers = [offset - located.offsets.start for offset in group]
        begin, data = 0, b""
        if are_near:
            low, high = min(numbers), max(numbers)
            all_rows = file.read_at(HEAD_BYTES + low * ROW_BYTES, (high + 1 - low) * ROW_BYTES)
            if len(all_rows) < (high + 1 - low) * ROW_BYTES:
                raise _BadRow
            if _fill_their_batches(all_rows, count):
                return 0
            begin, data = _read_together(opened.file, all_rows, count, located.end)
            starts = [(number - low) * ROW_BYTES for number in numbers]
            rows = [all_rows[start : start + ROW_BYTES] for start in starts]
        else:
            rows = read_each(file, [(HEAD_BYTES + it * ROW_BYTES, ROW_BYTES) for it in numbers])
            if min(map(len, rows)) < ROW_BYTES:
                raise _BadRow
        read_bytes = 0 if data else _READ_BYTES
        places, room_bytes = loads.places_in(rows, ends, _MAX_STORED_BYTES, room_bytes, read_bytes)
        if not places:
            raise _BadRow
        if data:
            parts = [data[position - begin : position - begin + size] for position, size in places]
        else:
            parts = read_each(opened.file, places)
        stored = dict(zip(places, parts, strict=True))
        if not _add(opened, located.seed, group, rows, stored, found):
            return 0
    return room_bytes


def _next_group(offsets: Sequence[int]) -> tuple[int, bool]:
    """How many of the first offsets are read together, and whether their rows are near each other.
    Otherwise each has reads of its own."""
    if len(offsets) == 1:
        return 1, False
    are_near = abs(offsets[1] - offsets[0]) <= _NEAR_OFFSETS
    count = len(offsets)
    for number in range(2, count):
        if (abs(offsets[number] - offsets[number - 1]) <= _NEAR_OFFSETS) is not are_near:
            count = number if are_near else number - 1  # a near pair begins the next group
            break
    return count if are_near else min(count, _MAX_FOUND_BYTES // _READ_BYTES), are_near


def _add(
    opened: OpenSegment,
    seed: int,
    offsets: list[int],
    rows: list[bytes],
    stored: dict[tuple[int, int], bytes],
    found: Found,
) -> bool:
    """Verify the rows with what is ``stored`` at their places, and add their records. Returns
    whether it has added all."""
    number = 0
    while True:
        if opened.header.key is None:  # otherwise only a whole batch is authenticated
            number = loads.add_verified(found, offsets, rows, number, stored, seed)
        if number == len(rows):
            return True
        position, size, _, version = ROW_FIELDS.unpack_from(rows[number])
        data = stored.get((position, size))
        if data is None:
            return False
        if version != WHOLE_BATCH or crc32c(rows[number], seed) != INTACT_CRC:
            raise _BadRow
        batch = _whole_batch(opened, position, data, offsets[number])
        if batch.header.flags & TRANSACTIONAL:
            return False  # only `batches_at` hides aborted records
        in_batch = range(batch.header.base_offset, batch.header.next_offset)
        while number < len(rows) and offsets[number] in in_batch:
            found[offsets[number]] = batch
            number += 1


def _fill_their_batches(rows: bytes, count: int) -> bool:
    """Whether many of these rows are wanted, and half of them were appended together. One checksum
    for their batch is then cheaper than one for each record."""
    total = len(rows) // ROW_BYTES
    if count < _MANY_RECORDS or total > _MAX_SPREAD * count:
        return False
    samples = (ROW_FIELDS.unpack_from(rows, n * ROW_BYTES) for n in (0, total // 2, total - 1))
    first_ms, middle_ms, last_ms = (timestamp_ms for _, _, timestamp_ms, _ in samples)
    return middle_ms in (first_ms, last_ms)


def _read_together(segment: File, rows: bytes, count: int, end: int) -> tuple[int, bytes]:
    """The bytes from the record of the first row through that of the last, and their position. No
    bytes if the ``count`` wanted records are too far apart. The rows are not verified yet."""
    begin, _, _, _ = ROW_FIELDS.unpack_from(rows)
    last, size, _, _ = ROW_FIELDS.unpack_from(rows, len(rows) - ROW_BYTES)
    limit = min(end, begin + count * _NEAR_BYTES, begin + _MAX_FOUND_BYTES)
    if DATA_START <= begin < last + size <= limit:
        return begin, segment.read_at(begin, last + size - begin)
    return 0, b""


def _whole_batch(opened: OpenSegment, position: int, stored: bytes, offset: int) -> Batch:
    try:
        header = decode_header(stored, 0)
        if header.base_offset <= offset < header.next_offset:
            return batch_of(opened, position, header, stored)
    except (ProtocolError, Corrupt) as error:
        raise _BadRow from error
    raise _BadRow
