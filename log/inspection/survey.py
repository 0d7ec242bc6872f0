"""Finds the valid batches of a segment that may be damaged anywhere, and what is between them.

After a damaged place, the next batch is found by searching for its magic. The data of a record may
look like a batch. So a found batch counts only if it fits between its neighbours: indexes and
offsets have no gaps, so a batch that does not belong there contradicts one that does.

A *run* is a series of valid batches, each of which continues the one before. A *hole* is what lies
between the runs that are kept. A ``Point`` is the index, offset, term and time at which a batch has
to continue the log. Here batch 3 has a damaged header, and one of its records contains a batch::

    file     [1] [2] [damaged ... [90] ...] [4] [5]
    runs     1 to 2               90        4 to 5
    result   1 to 2  a hole                 4 to 5      90 cannot come before 4, so it is dropped

:func:`survey` first collects all runs (``_Walk.run``), and then chooses among them (``_choose``).
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Final

from fastcrc.crc32 import iscsi as crc32c

from quorumlog._base.ports import File
from quorumlog.errors import ProtocolError
from quorumlog.log.format.batch import HEADER_SIZE, MAGIC, Fields, decode_fields
from quorumlog.log.inspection.damage import ORIGIN, Point
from quorumlog.types import Buffer, Index, Offset, Term

MAX_HOLES: Final = 1_000
"""The most damaged places of a segment that are distinguished. The rest of the segment counts as
one."""

_CHUNK_BYTES: Final = 1024 * 1024
_SECTOR_BYTES: Final = 4096
_MAGIC_BYTES: Final = MAGIC.to_bytes(4, "little")

Visit = Callable[[int, Fields, Buffer, Buffer], str | None]
"""Called with byte position, fields, header and body of each batch that has correct checksums and
continues the one before. Returns what is wrong with the batch, or None. The buffers are valid only
during the call."""


@dataclass(frozen=True, slots=True)
class Run:
    """Consecutive valid batches: the bytes ``[byte_position, end)`` of the file."""

    byte_position: int
    end: int
    begin: Point
    after: Point


@dataclass(frozen=True, slots=True)
class Hole:
    """The bytes ``[byte_position, end)`` contain no batch that can be trusted.

    Attributes:
        before: what the first missing batch had to continue.
        after: what the batch after the hole continues. None: there is no such batch, and the number
            of missing batches is unknown. Its term and timestamp are only lower bounds.
        expected, found: what should be at ``byte_position``, and what is there.
    """

    byte_position: int
    end: int
    before: Point
    after: Point | None
    expected: str
    found: str


@dataclass(slots=True)
class Survey:
    """The contents of a segment, in order. ``after`` is what the next batch continues."""

    runs: list[Run] = field(default_factory=list)
    holes: list[Hole] = field(default_factory=list)
    after: Point = ORIGIN
    end: int = 0
    """The byte position after the last valid batch."""


class SafeReader:
    """Reads a file of which the disk cannot read some parts. These are returned as zeros, and
    recorded."""

    def __init__(self, file: File, progress: Callable[[int], None]) -> None:
        self._file = file
        self._progress = progress
        self._told = 0
        """The byte position up to which progress was reported. A repeated read does not count."""
        self._unreadable: dict[int, str] = {}
        """The error of each unreadable sector, by its byte position."""

    def read_at(self, byte_position: int, size_bytes: int) -> bytes:
        """As ``read_at`` of a file.

        Raises:
            IsADirectoryError: the path is a directory.
        """
        try:
            data = self._file.read_at(byte_position, size_bytes)
        except IsADirectoryError:
            raise
        except OSError:
            data = self._read_by_sectors(byte_position, size_bytes)
        if byte_position + len(data) > self._told:
            self._progress(byte_position + len(data) - max(self._told, byte_position))
            self._told = byte_position + len(data)
        return data

    def size_bytes(self) -> int:
        return self._file.size_bytes()

    def unreadable(self) -> list[tuple[int, int, str]]:
        """Byte position, size and error of each unreadable range. Neighbouring sectors are
        merged."""
        places: list[tuple[int, int, str]] = []
        for byte_position in sorted(self._unreadable):
            reason = self._unreadable[byte_position]
            size_bytes = min(_SECTOR_BYTES, self.size_bytes() - byte_position)
            if places and sum(places[-1][:2]) == byte_position and places[-1][2] == reason:
                begin, before, _ = places.pop()
                places.append((begin, before + size_bytes, reason))
            else:
                places.append((byte_position, size_bytes, reason))
        return places

    def _read_by_sectors(self, byte_position: int, size_bytes: int) -> bytes:
        parts = []
        end = min(byte_position + size_bytes, self._file.size_bytes())
        while byte_position < end:
            sector = byte_position - byte_position % _SECTOR_BYTES
            length = min(sector + _SECTOR_BYTES, end) - byte_position
            try:
                parts.append(self._file.read_at(byte_position, length))
            except OSError as error:
                parts.append(bytes(length))
                self._unreadable[sector] = error.strerror or str(error)
            byte_position += length
        return b"".join(parts)


def survey(
    reader: SafeReader,
    byte_position: int,
    begin: Point,
    end: int,
    bound: Point | None,
    visit: Visit,
) -> Survey:
    """Check all of ``[byte_position, end)``, which should contain consecutive batches.

    Args:
        begin: what the first batch continues.
        bound: what the batch after ``end`` continues, or None.
        visit: called for each valid batch in order. After damage, also for some that turn out not
            to belong there.
    """
    return _Walk(reader, byte_position, end, bound, visit).run(begin)


def follow(
    reader: SafeReader, byte_position: int, begin: Point, end: int, visit: Visit
) -> tuple[Run, str | None]:
    """The valid batches from ``byte_position`` to the first invalid one, and what is wrong with
    that, or None."""
    run, stop = _Walk(reader, byte_position, end, None, visit).follow(byte_position, begin)
    return run, None if stop is None else stop.found


@dataclass(frozen=True, slots=True)
class _Stop:
    """Why a run ended. ``behind`` is the byte position of the next batch, if the header is
    intact."""

    byte_position: int
    expected: str
    found: str
    behind: int | None = None
    after: Point | None = None


class _Walk:
    """One pass over a range of bytes in a segment. It follows the valid batches, and searches for
    the next one after damage."""

    def __init__(
        self, reader: SafeReader, byte_position: int, end: int, bound: Point | None, visit: Visit
    ) -> None:
        self._reader = reader
        self._byte_position = byte_position
        self._end = end
        self._bound = bound
        self._visit = visit
        self._chunk = memoryview(b"")
        self._chunk_byte_position = 0

    def run(self, begin: Point) -> Survey:
        """Follow batches and skip damage in turns, up to the end of the range."""
        runs: list[Run] = []
        stops: list[_Stop] = []
        byte_position, point = self._byte_position, begin
        # A batch that was found by searching may turn out not to belong there. So all searches
        # compare with the point that was reached before the first one.
        trusted: Point | None = None
        while byte_position < self._end and len(stops) < MAX_HOLES:
            run, stop = self.follow(byte_position, point)
            if run.end > run.byte_position:
                runs.append(run)
                point, byte_position = run.after, run.end
            if stop is None:
                break
            stops.append(stop)
            # If only the body is bad, the header tells where the next batch begins.
            if stop.behind is not None and stop.after is not None:
                point, byte_position = stop.after, stop.behind
                continue
            trusted = trusted or point
            found = self._search(byte_position, trusted)
            if found is None:
                break
            byte_position, point = found
        return self._sum_up(begin, runs, stops)

    def follow(self, byte_position: int, point: Point) -> tuple[Run, _Stop | None]:
        """The valid batches from ``byte_position``, and why they end. None: the end was reached."""
        begin, start = point, byte_position
        index, offset = point.index, point.offset
        term, timestamp_ms = point.term, point.timestamp_ms
        stop: _Stop | None = None
        while byte_position < self._end:
            expected = f"batch {index} at offset {offset}"
            try:
                fields = decode_fields(self._view(byte_position, HEADER_SIZE), 0)
            except ProtocolError as error:
                stop = _Stop(byte_position, expected, str(error))
                break
            # All fields, in the order of the format. A BatchHeader for each batch would be slower.
            (
                _magic,
                body_crc,
                body_length,
                record_count,
                batch_index,
                batch_term,
                batch_offset,
                batch_ms,
                _producer_id,
                _sequence,
                _producer_epoch,
                _kind,
                _codec,
                _flags,
                index_count,
            ) = fields
            is_next = batch_index == index and batch_offset == offset
            if not is_next or batch_term < term or batch_ms < timestamp_ms:
                found = (
                    f"batch {batch_index} at offset {batch_offset}, term {batch_term} after "
                    f"{term}, time {batch_ms} after {timestamp_ms}"
                )
                stop = _Stop(byte_position, expected, found)
                break
            behind = byte_position + HEADER_SIZE + body_length
            next_index = Index(index + index_count)
            after = Point(next_index, Offset(offset + record_count), Term(batch_term), batch_ms)
            if behind > self._end or not self._is_within(after):
                stop = _Stop(byte_position, expected, f"a batch that ends at {behind}")
                break
            view = self._view(byte_position, behind - byte_position)
            body = view[HEADER_SIZE:]
            wrong = None
            if len(body) < body_length:
                wrong = f"{len(body)} of the {body_length} bytes of its body"
            elif body_crc != (computed := crc32c(body)):
                wrong = f"body checksum {computed:#010x}, not {body_crc:#010x}"
            else:
                wrong = self._visit(byte_position, fields, view[:HEADER_SIZE], body)
            if wrong is not None:
                stop = _Stop(byte_position, expected, wrong, behind, after)
                break
            byte_position = behind
            index, offset, term, timestamp_ms = after.index, after.offset, after.term, batch_ms
        return Run(start, byte_position, begin, Point(index, offset, term, timestamp_ms)), stop

    def _view(self, byte_position: int, size_bytes: int) -> memoryview:
        at = byte_position - self._chunk_byte_position
        if at < 0 or at + size_bytes > len(self._chunk):
            wanted = max(size_bytes, min(_CHUNK_BYTES, self._end - byte_position))
            self._chunk = memoryview(self._reader.read_at(byte_position, wanted))
            self._chunk_byte_position = byte_position
            at = 0
        return self._chunk[at : at + size_bytes]

    def _search(self, byte_position: int, point: Point) -> tuple[int, Point] | None:
        """The next batch that may continue the log after a hole."""
        at = byte_position
        while at < self._end:
            chunk = self._reader.read_at(at, min(_CHUNK_BYTES, self._end - at))
            hit = chunk.find(_MAGIC_BYTES)
            while hit >= 0:
                place = at + hit
                begin = self._candidate(place, point)
                if begin is not None:
                    return place, begin
                hit = chunk.find(_MAGIC_BYTES, hit + 1)
            if len(chunk) <= len(_MAGIC_BYTES):
                break
            # The chunks overlap, so that a magic across their border is found.
            at += len(chunk) - len(_MAGIC_BYTES) + 1
        return None

    def _candidate(self, place: int, point: Point) -> Point | None:
        """What the batch at ``place`` continues, if it is valid and can follow ``point``.

        Its index must be greater than the next one, because at least one damaged batch was skipped.
        """
        try:
            fields = decode_fields(self._reader.read_at(place, HEADER_SIZE), 0)
        except ProtocolError:
            return None
        _, body_crc, body_length, count, index, term, offset, timestamp_ms, *_, indexes = fields
        is_later = index > point.index and offset >= point.offset
        if not is_later or term < point.term or timestamp_ms < point.timestamp_ms:
            return None
        after = Point(Index(index + indexes), Offset(offset + count), Term(term), timestamp_ms)
        body_at = place + HEADER_SIZE
        if body_at + body_length > self._end or not self._is_within(after):
            return None
        body = self._reader.read_at(body_at, body_length)
        if len(body) < body_length or crc32c(body) != body_crc:
            return None
        return Point(Index(index), Offset(offset), point.term, point.timestamp_ms)

    def _is_within(self, point: Point) -> bool:
        bound = self._bound
        if bound is None:
            return True
        is_within = point.index <= bound.index and point.offset <= bound.offset
        return is_within and point.term <= bound.term and point.timestamp_ms <= bound.timestamp_ms

    def _sum_up(self, begin: Point, runs: list[Run], stops: list[_Stop]) -> Survey:
        """Drop runs that contradict others, and determine the holes between the remaining ones."""
        kept = self._choose(runs)
        result = Survey(kept, [], begin, self._byte_position)
        for run in kept:
            if run.byte_position > result.end or not _precedes(run.begin, result.after):
                hole = self._hole(stops, result.end, run.byte_position, result.after, run.begin)
                result.holes.append(hole)
            result.after, result.end = run.after, run.end
        if result.end < self._end:
            after = self._bound
            if after is None and stops and stops[-1].behind == self._end:
                after = stops[-1].after
            result.holes.append(self._hole(stops, result.end, self._end, result.after, after))
        return result

    def _choose(self, runs: list[Run]) -> list[Run]:
        """The consistent runs with the most bytes.

        A run at the beginning or the end of the segment has precedence over all others: data within
        a record cannot begin the segment, and is unlikely to end it.

        This finds the heaviest chain in which each run may follow the one before. For each run, it
        extends the best chain that ends with an earlier run. Then it follows the links back from
        the best of all chains.
        """
        # No chain has more bytes than this, so the bonus outweighs any difference in size.
        edge_bonus = self._end
        best: list[tuple[int, int]] = []
        """For each run: the weight of the best selection that ends with it, and the previous run in
        it, or -1."""
        for number, run in enumerate(runs):
            weight, before = 0, -1
            for earlier in range(number):
                if best[earlier][0] > weight and _precedes(runs[earlier].after, run.begin):
                    weight, before = best[earlier][0], earlier
            weight += run.end - run.byte_position
            weight += edge_bonus * (
                (run.byte_position == self._byte_position) + (run.end == self._end)
            )
            best.append((weight, before))
        kept: list[Run] = []
        number = max(range(len(runs)), key=lambda each: best[each][0], default=-1)
        while number >= 0:
            kept.append(runs[number])
            number = best[number][1]
        kept.reverse()
        return kept

    def _hole(
        self, stops: list[_Stop], byte_position: int, end: int, before: Point, after: Point | None
    ) -> Hole:
        """Describe a hole, with the reason why a run stopped at its beginning, if one did."""
        if after is not None:
            after = replace(
                after,
                term=max(after.term, before.term),
                timestamp_ms=max(after.timestamp_ms, before.timestamp_ms),
            )
        expected = f"batch {before.index} at offset {before.offset}"
        found = "no batch that fits between its neighbours"
        if self._reader.size_bytes() <= byte_position:
            found = "the end of the file"
        else:
            for stop in stops:
                if stop.byte_position == byte_position:
                    expected, found = stop.expected, stop.found
        return Hole(byte_position, end, before, after, expected, found)


def _precedes(after: Point, begin: Point) -> bool:
    """Whether a run that ends at ``after`` can come before one that begins at ``begin``."""
    return after.index <= begin.index and after.offset <= begin.offset
