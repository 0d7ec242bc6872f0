"""Writes the position files of a log, in short steps, from verified batches in its segments.

Only committed batches get rows, so no truncation outdates one. Each step opens the file and reads
its head again. So the writer keeps no descriptor, and notices a file that was removed.
"""

from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import replace
from typing import Final

from quorumlog._base.ports import File
from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import (
    Corrupt,
    KeyMissing,
    OffsetOutOfRange,
    QuorumlogError,
    StorageError,
    WrongKey,
)
from quorumlog.log.format.batch import HEADER_SIZE, MAX_COPIED_BYTES
from quorumlog.log.format.loops import runs
from quorumlog.log.positions.file import (
    HEAD_BYTES,
    ROW_BYTES,
    encode_head,
    encode_rows,
    encode_run,
    nothing_located,
    read_located,
    stored_size,
)
from quorumlog.log.reading.reader import Range, read_batches
from quorumlog.log.reading.view import LogView
from quorumlog.log.segments.disk_errors import is_interruption
from quorumlog.log.segments.paths import lone_position_files, positions_path_of
from quorumlog.log.segments.segment import MIN_LOCATED_BYTES, Located, Segment
from quorumlog.log.segments.segment_files import OpenSegment
from quorumlog.log.segments.sparse_index import Entry

_log = get_logger(__name__)

_NO_END: Final = 2**64
_MIN_RUN_BATCHES: Final = 32
_STEP_BYTES: Final = 1024 * 1024
"""Of the segment. After each system call, a thread may wait 5 ms for the interpreter, so smaller
steps would not keep up with an import."""
_REWRITE_BYTES: Final = 64 * 1024

_MAX_SIZE_RATIO: Final = 2
"""A segment gets no rows if they would take more than this multiple of its size, as after
compaction has removed most of its records."""

_KEPT_FREE_BYTES: Final = 1024**3
_KEPT_FREE_PART: Final = 10
"""The last GiB of a disk is left for records, or the last tenth if that is less."""


class PositionWriter:
    """The only writer of the position files of ``log``. One thread at a time calls :meth:`step`."""

    def __init__(self, log: LogView) -> None:
        self._view = log
        self._positions = positions = log.positions
        self._state, self._lookup = positions.state, positions.lookup
        self._disk = positions.files.disk
        self._segments: Sequence[Segment] = ()
        self._finished: set[Segment] = set()
        """Those of ``_segments`` that have all their rows, or get no more."""
        self._corrupt: set[Segment] = set()
        """Those of ``_finished`` that get more rows after a repair."""
        self._idle_index = -1
        """The last final batch when a step has last found nothing to do."""
        self._failure = ""

    @property
    def is_due(self) -> bool:
        """Whether :meth:`step` may have work. Reads no disk."""
        if not self._view.needs_positions:
            return False
        if self._corrupt and self._positions.damage is None:
            return True
        segments = self._state.layout.segments
        has_grown = self._idle_index != self._positions.last_final_index
        return has_grown or segments is not self._segments or bool(self._positions.suspects)

    def step(self) -> bool:
        """Write some rows, and return whether to continue now. Blocks. Reads do not depend on the
        files, so errors are only logged, and a later call tries again."""
        try:
            return self.is_due and self._step()
        except (QuorumlogError, OSError) as error:
            if isinstance(error, OSError) and is_interruption(error):
                raise
            if isinstance(error, StorageError):
                self._positions.damage = error
            if not self._state.is_closed and self._failure != str(error):
                self._failure = str(error)
                _log.warning("positions_not_written", error=self._failure)
            return False

    def _step(self) -> bool:
        final_index, segments = self._positions.last_final_index, self._state.layout.segments
        self._state.check_usable()
        self._idle_index = -1
        if not self._segments:
            # An earlier release leaves them when it removes segments.
            for name in lone_position_files(self._disk.list_directory(self._state.directory)):
                self._remove(f"{self._state.directory}/{name}")
        if segments is not self._segments:
            self._segments = segments
            self._finished.intersection_update(segments)
        if self._positions.damage is None:
            self._finished -= self._corrupt
            self._corrupt.clear()
        if not self._has_space():
            return False
        if self._positions.suspects:
            with suppress(OffsetOutOfRange, Corrupt, FileNotFoundError):
                self._rewrite(self._positions.suspects.pop())
        # The newest records are the most likely to be read.
        for number in reversed(range(len(segments))):
            if segments[number] in self._finished:
                continue
            try:
                if self._advance(number, final_index):
                    return True
            except Corrupt as error:
                self._finished.add(segments[number])
                self._corrupt.add(segments[number])
                self._positions.damage = error
            except (KeyMissing, WrongKey):
                self._finished.add(segments[number])  # reads report these
        if len(self._finished) >= len(segments) - 1:
            self._idle_index = final_index
        return bool(self._positions.suspects)

    def _has_space(self) -> bool:
        space = self._disk.space(self._state.directory)
        if space is None:
            return True
        return space.free_bytes >= min(_KEPT_FREE_BYTES, space.total_bytes // _KEPT_FREE_PART)

    def _advance(self, number: int, final_index: int) -> bool:
        """One step for one segment. Returns whether that has made progress."""
        segment, *later = self._segments[number : number + 2]
        if segment.first_index > final_index or not all(map(self._lookup.load, [segment, *later])):
            return False
        is_whole = bool(later) and segment.is_sealed and later[0].first_index <= final_index + 1
        last_index = min(final_index, later[0].first_index - 1) if later else final_index
        end_offset = later[0].base_offset if later else self._state.layout.end_offset
        before = segment.located or nothing_located(segment.header)
        rows_bytes = (end_offset - segment.base_offset) * ROW_BYTES
        is_wanted = 0 < rows_bytes <= _MAX_SIZE_RATIO * segment.end
        path = positions_path_of(segment.path)
        if is_whole and not is_wanted and self._disk.exists(path):
            self._publish(segment, nothing_located(segment.header))
            self._remove(path)  # an earlier release may have compacted the segment
        if before.next_index > last_index or not is_wanted:
            if is_whole:
                self._finished.add(segment)
            return is_whole
        if not is_whole and segment.end - before.end < MIN_LOCATED_BYTES:
            return False
        opened = self._lookup.acquire(segment)
        if opened is None:
            return False
        with opened:
            if opened.is_pinned:
                return False  # compaction has yet to remove the files of the former segment
            self._state.check_usable()
            with closing(self._disk.open(path, create=True)) as file:
                self._extend(file, segment, opened, last_index)
        if segment not in self._state.layout.segments:
            self._remove(path)
        after = segment.located or before
        if is_whole and after.next_index > last_index:
            self._finished.add(segment)
        return after != before

    def _extend(self, file: File, segment: Segment, opened: OpenSegment, last_index: int) -> None:
        located = read_located(file, opened)
        if located.next_index > last_index + 1:
            return  # after a crash, the commit floor is lower for a while
        self._publish(segment, located)
        if located.next_index > last_index:
            return
        valid_bytes = HEAD_BYTES + len(located.offsets) * ROW_BYTES
        if file.size_bytes() > valid_bytes:
            # These rows may be those of lost batches. No power failure may put them under a head.
            file.truncate(valid_bytes)
            file.sync()
        first = Entry(located.next_index, located.end, located.offsets.stop, 0, 0)
        where = Range(first, first.index, last_index, segment.end)
        last_position = _write_run(file, valid_bytes, opened, where, located.seed)
        if last_position is None:
            batches, rest = read_batches(opened, where, _STEP_BYTES)
            for at, rows in encode_rows(batches, located.end, opened.header, located.seed):
                file.write_at(at, [rows])
            last_position = rest.entry.byte_position - stored_size(batches[-1], opened.header)
        file.write_at(0, [encode_head(opened, last_position, located.seed)])
        self._publish(segment, read_located(file, opened))

    def _publish(self, segment: Segment, located: Located) -> None:
        with self._state.lock:
            before, segment.located = segment.located, located
        if before is not None and located.end < before.end:
            self._finished.discard(segment)
            self._positions.files.close_idle()  # they may have the file that was removed

    def _rewrite(self, offset: int) -> None:
        """Write the rows from the batch of ``offset`` on again. If they were damaged, the next ones
        are suspected too."""
        segment = self._lookup.segment_at(offset)
        located, path = segment.located, positions_path_of(segment.path)
        if located is None or offset not in located.offsets:
            return
        if not self._disk.exists(path):
            self._publish(segment, nothing_located(segment.header))
            return
        opened, where = self._lookup.at_offset(offset)
        with opened, closing(self._disk.open(path)) as file:
            if opened.header != segment.header:
                return
            stored = read_located(file, opened)
            if stored.end < located.end:
                self._publish(segment, stored)
                return
            where = replace(where, last_index=located.next_index - 1)
            batches, rest = read_batches(opened, where, _REWRITE_BYTES)
            position = where.entry.byte_position
            for at, rows in encode_rows(batches, position, opened.header, located.seed):
                if file.read_at(at, len(rows)) != rows:
                    file.write_at(at, [rows])
                    self._positions.suspects.add(rest.entry.base_offset)

    def _remove(self, path: str) -> None:
        with suppress(FileNotFoundError):
            self._disk.remove(path)


def _write_run(file: File, at: int, opened: OpenSegment, where: Range, seed: int) -> int | None:
    """Write rows at byte ``at`` if most of a step is one run of small batches, which is several
    times faster. Returns the byte position of its last batch, or None."""
    if opened.header.key is not None:
        return None
    begin, offset = where.entry.byte_position, where.entry.base_offset
    data = opened.file.read_at(begin, min(_STEP_BYTES, where.end - begin))
    indexes = range(where.first_index, where.last_index + 1)
    end, next_index, next_offset, is_plain, gaps = runs.skip(
        data, 0, len(data), indexes, range(offset, _NO_END), False, False
    )
    count = next_index - indexes.start
    if gaps or not is_plain or count < _MIN_RUN_BATCHES or end > count * MAX_COPIED_BYTES:
        return None
    if count < len(indexes) and end < len(data) // 2:
        return None
    verified_end, _, _, table = runs.take(data, 0, offset, next_offset, _NO_END)
    if verified_end != end:
        return None
    body_positions, lengths, _, counts, times_ms = (table[column::5] for column in range(5))
    body = runs.join(data, body_positions, lengths)
    rows = encode_run(body, counts, times_ms, data, begin, seed + offset)
    if rows is None:
        return None
    file.write_at(at, [rows])
    return begin + body_positions[-1] - HEADER_SIZE
