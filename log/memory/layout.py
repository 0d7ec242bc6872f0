"""The logical state of a log: its contents after all pending disk work. In memory only.

An append or a truncation must not wait for the disk. So it changes only the :class:`Layout`: the
list of segments, their ends, and the *tail*, which has the newest batches. It also queues the
*work* that brings the files to the same state: a write, the *roll* to a new segment, or a
truncation.

A flush takes that work, does it on its own thread, and reports back. If the disk is full, it gives
the rest back. A truncation cancels the queued work for the batches that it removes.
"""

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from quorumlog.errors import InvariantViolation
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import (
    ENCRYPTED,
    ENCRYPTION_OVERHEAD_BYTES,
    HEADER_SIZE,
    Batch,
    BatchHeader,
    Draft,
    Kind,
)
from quorumlog.log.memory.pending import (
    AppendWork,
    RemakeWork,
    RollWork,
    TruncateWork,
    Work,
    last_kept_by,
)
from quorumlog.log.memory.tail import Tail
from quorumlog.log.segments.cipher import SegmentCipher, encrypted_size
from quorumlog.log.segments.paths import segment_name
from quorumlog.log.segments.segment import DATA_START, Segment
from quorumlog.log.segments.segment_header import SegmentHeader
from quorumlog.log.segments.sparse_index import SparseIndex
from quorumlog.types import Index, Offset, Term

_SMALL_BYTES: Final = 32 * 1024
"""The limit of a write that is small enough for a flush in the event loop."""

_MIN_FOLLOWING: Final = 4
"""Fewer batches are appended faster one by one."""

_End = tuple[list[Segment], int, Index, Offset, Term, int, int]
"""The state that an append changes: the segments, the end of the last one, the next index, the end
offset, the last term, the last timestamp, and the amount of pending work."""


class Layout:
    """The segments and the tail of one log, with the pending work that brings its files to the same
    state.

    Not thread-safe: the lock of the log guards it. One owner changes the layout. A flush takes the
    pending work (``take_work``), and reports its progress (``give_back``, ``written``). The list
    ``segments`` is never changed, but replaced. So a thread that has taken it may read it without
    the lock.

    ``taken`` is the work of the present flush, or of an interrupted one. The flush removes finished
    work.
    """

    def __init__(
        self, directory: str, config: LogConfig, segments: list[Segment], last: BatchHeader
    ) -> None:
        self._directory = directory
        self._config = config
        self._short_tail_bytes = min(config.tail_cache_bytes, _SMALL_BYTES)
        """The tail after ``append_and_take``. Tens of thousands of small batches in memory
        keep the garbage collector busy."""
        self._key_id = None if config.keys is None else config.keys.active or None
        rolls_only_by_size = self._key_id is None and config.segment_age_s is None
        self._surely_fits_until = DATA_START + config.segment_bytes if rolls_only_by_size else 0
        """A batch that ends at or before this byte position needs no new segment, unless the last
        one is encrypted."""
        self.segments = segments
        self.next_index = last.next_index
        self.end_offset = last.next_offset
        self.last_term = last.term
        self.last_timestamp_ms = last.timestamp_ms
        self.tail = Tail(self.next_index)
        self.written_index = Index(last.next_index - 1)
        """All batches through this one can be read from the files."""
        self.journaled_index = Index(0)
        """The batches after ``written_index`` through this one are durable in a journal."""
        self._expired_index = 0
        """The batches through this one leave the tail as soon as they are written."""
        self._work: list[Work] = []
        self.taken: list[Work] = []
        self._handed_out_next = self.next_index
        """The next index on disk after the work that was taken."""
        self._before_remake: Segment | None = None
        """The segment on disk while a RemakeWork is pending."""

    @property
    def has_work(self) -> bool:
        return bool(self._work or self.taken)

    @property
    def small_write_batches(self) -> int:
        """The number of pending batches, if the only pending work is one write of at most
        ``_SMALL_BYTES``. Otherwise 0."""
        work = self.only_append
        if work is not None and work.segment.end - work.byte_position <= _SMALL_BYTES:
            return len(work.batches)
        return 0

    @property
    def only_append(self) -> AppendWork | None:
        """The pending work, if it is one write and nothing else."""
        if self.taken or len(self._work) != 1:
            return None
        work = self._work[0]
        return work if isinstance(work, AppendWork) else None

    @property
    def durable_index(self) -> Index:
        """The last batch that is in the files or in a journal."""
        return max(self.written_index, self.journaled_index)

    @property
    def volatile_bytes(self) -> int:
        """The size of the batches that are only in memory."""
        return self.tail.bytes_between(self.durable_index + 1, self.next_index)

    def volatile_kinds(self) -> set[Kind]:
        """The kinds of these batches. Reads each of them."""
        batches = self.tail.slice(self.durable_index + 1, self.next_index - 1, self.volatile_bytes)
        return {batch.header.kind for batch in batches}

    def last_kept(self) -> BatchHeader | None:
        """The last batch that remains after the truncations that are not on disk yet. None: there
        are no such truncations."""
        return last_kept_by(self.taken + self._work)

    def append(self, batches: Sequence[Batch], now_ms: int) -> int:
        """Append all ``batches``, or none if a signal handler raises an exception. Returns their
        size in bytes.

        Raises:
            InvariantViolation: a batch does not continue the log. Nothing was changed.
        """
        before = (
            self.segments,
            self.segments[-1].end,
            self.next_index,
            self.end_offset,
            self.last_term,
            self.last_timestamp_ms,
            len(self._work),
        )
        try:
            size_bytes = number = 0
            count = len(batches)
            while number < count:
                size_bytes += self._append_one(batches[number], now_ms)
                number += 1
                if count - number >= _MIN_FOLLOWING:
                    run = batches[number : self._end_of_run(batches, number, now_ms)]
                    size_bytes += self._extend(run) if run else 0
                    number += len(run)
        except BaseException:
            self._undo_append(before)
            raise
        return size_bytes

    def _append_one(self, batch: Batch, now_ms: int) -> int:
        """Append ``batch``, and return its size. Every batch of a node comes here, so the usual one
        makes few calls."""
        header = batch.header
        if (
            header.index != self.next_index
            or header.base_offset != self.end_offset
            or header.term < self.last_term
            or header.timestamp_ms < self.last_timestamp_ms
            or (header.index_count != 1 and header.kind is not Kind.GAP)
            or header.flags & ENCRYPTED
        ):
            raise self._out_of_order(header)

        plain_bytes = HEADER_SIZE + len(batch.body)
        segment = self.segments[-1]
        if segment.end + plain_bytes > self._surely_fits_until or segment.key_id is not None:
            segment = self._segment_for(header, plain_bytes, now_ms)
        index = segment.index
        if index is None:
            raise InvariantViolation(f"{segment.path}: the last segment has no index")
        if segment.first_term is None:
            segment.first_term = header.term
            segment.first_timestamp_ms = header.timestamp_ms
        if segment.end >= index.due_byte_position or header.term != self.last_term:
            index.add(header, segment.end)

        work = self._work[-1] if self._work else None
        if isinstance(work, AppendWork):
            work.batches.append(batch)
        else:
            self._work.append(AppendWork(segment, segment.end, [batch]))
        segment.end += plain_bytes if segment.key_id is None else encrypted_size(header)
        self.tail.append(batch)
        self.next_index = Index(header.index + header.index_count)
        self.end_offset = Offset(header.base_offset + header.record_count)
        self.last_term = header.term
        self.last_timestamp_ms = header.timestamp_ms
        return plain_bytes

    def _end_of_run(self, batches: Sequence[Batch], first: int, now_ms: int) -> int:
        """The number of the first batch from ``first`` on that needs ``_append_one``, which has
        appended the one before. The others are RECORDS batches that continue the log in the same
        term and segment, and need no entry in the sparse index."""
        segment = self.segments[-1]
        if segment.index is None or self._is_old(segment, now_ms):
            return first
        due, full = segment.index.due_byte_position, DATA_START + self._config.segment_bytes
        added_bytes = HEADER_SIZE + _overhead_bytes(segment)
        index: int = self.next_index
        offset: int = self.end_offset
        end, term, timestamp_ms = segment.end, self.last_term, self.last_timestamp_ms
        for number in range(first, len(batches)):
            header = batches[number].header
            next_end = end + added_bytes + header.body_length
            if (
                end >= due
                or next_end > full
                or header.index != index
                or header.base_offset != offset
                or header.term != term
                or header.timestamp_ms < timestamp_ms
                or header.kind  # another one than RECORDS
                or header.index_count != 1
                or header.flags & ENCRYPTED
            ):
                return number
            index += 1
            offset += header.record_count
            end, timestamp_ms = next_end, header.timestamp_ms
        return len(batches)

    def _extend(self, run: Sequence[Batch]) -> int:
        """Append the batches that ``_end_of_run`` has passed, and return their size."""
        segment, work, last = self.segments[-1], self._work[-1], run[-1].header
        if not isinstance(work, AppendWork):
            raise InvariantViolation(f"{self._directory}: no write has the batch before a run")
        work.batches += run
        size_bytes = self.tail.extend(run)
        segment.end += size_bytes + len(run) * _overhead_bytes(segment)
        self.next_index, self.end_offset = last.next_index, last.next_offset
        self.last_timestamp_ms = last.timestamp_ms
        return size_bytes

    def append_and_take(self, draft: Draft, now_ms: int) -> AppendWork | None:
        """Append ``draft`` in the last term, and take the work for it, as ``take_work`` does.

        Returns None, and changes nothing, unless writing it at the end of the last file is all
        there is to do: no other work is pending, and it needs no new segment, no entry in the index
        and no encryption.
        """
        config = self._config
        segment = self.segments[-1]
        byte_position = segment.end
        index = self.next_index
        end = byte_position + HEADER_SIZE + len(draft.body)
        if (
            self._work
            or self.taken
            or end - DATA_START > config.segment_bytes
            or config.segment_age_s is not None
            or config.keys is not None
            or segment.index is None
            or byte_position >= segment.index.due_byte_position
        ):
            return None
        timestamp_ms = now_ms if now_ms > self.last_timestamp_ms else self.last_timestamp_ms
        batch = draft.stamp(index, self.last_term, self.end_offset, timestamp_ms)
        work = AppendWork(segment, byte_position, [batch])
        next_index, end_offset = Index(index + 1), Offset(self.end_offset + draft.record_count)
        try:
            self.tail.append(batch)
        except BaseException:
            self.tail.cut(index)
            raise
        # No call from here on: the exception of a signal handler must not leave this half done.
        self.taken, self._handed_out_next, segment.end = [work], next_index, end
        self.next_index, self.end_offset = next_index, end_offset
        self.last_timestamp_ms = timestamp_ms
        return work

    def written_alone(self, index: Index) -> None:
        """The work of ``append_and_take`` is done. ``index`` is that of its batch."""
        self.taken, self.written_index = [], index
        self.tail.evict(index, self._short_tail_bytes)

    def truncate(self, before: BatchHeader, byte_position: int, index: SparseIndex) -> None:
        """Remove all batches after ``before``.

        Args:
            before: header of the last remaining batch, or a placeholder for it.
            byte_position: where the first removed batch begins in its segment, which becomes the
                last one.
            index: the sparse index of that segment, without the removed batches.
        """
        from_index = before.next_index
        # Searched now, because the first segments may have been removed since ``byte_position`` was
        # found.
        number = self.segment_of_index(from_index)
        unrolled = self._drop_work(from_index)
        if unrolled is not None:
            # The segment that would now be empty was never created. The one before remains the
            # last.
            number -= 1
            byte_position = unrolled.end
            index = unrolled.index
        removed = tuple(self.segments[number + 1 :])
        self.segments = self.segments[: number + 1]
        segment = self.segments[number]
        segment.is_sealed = False
        segment.index = index
        segment.end = byte_position
        if byte_position == DATA_START:
            segment.first_term = segment.first_timestamp_ms = None
        # The files need a truncation only if they have, or will get, some of the removed batches.
        physical_next = self._work[-1].next_index if self._work else self._handed_out_next
        if from_index < physical_next:
            self._work.append(TruncateWork(segment, byte_position, before, removed))
        self.tail.cut(from_index)
        self.next_index = from_index
        self.end_offset = before.next_offset
        self.last_term = before.term
        self.last_timestamp_ms = before.timestamp_ms
        self.written_index = Index(min(self.written_index, from_index - 1))
        self.journaled_index = Index(min(self.journaled_index, from_index - 1))
        self._expired_index = min(self._expired_index, from_index - 1)

    def roll(self, now_ms: int) -> bool:
        """Begin a new segment, unless the last one has no batches."""
        if self.segments[-1].end == DATA_START:
            return False
        self._add_segment(now_ms)
        return True

    def remove_first(self, count: int) -> list[Segment]:
        """Remove the first ``count`` segments from the list, and return them."""
        removed, self.segments = self.segments[:count], self.segments[count:]
        return removed

    def holds(self, run: Sequence[Segment]) -> bool:
        """Whether the log contains the consecutive segments ``run``."""
        number = self.segment_of_index(run[0].first_index)
        return list(run) == self.segments[number : number + len(run)]

    def replace(self, old: Sequence[Segment], new: Segment) -> None:
        """Replace the segments ``old``, which the log contains, by ``new``."""
        number = self.segment_of_index(old[0].first_index)
        self.segments = [*self.segments[:number], new, *self.segments[number + len(old) :]]
        self.tail.forget(self.last_index_of(number))

    def take_work(self) -> None:
        """Move all pending work to ``taken``, in order. The caller performs it now."""
        self.taken, self._work = self.taken + self._work, []
        self._handed_out_next = self.next_index

    def give_back(self, on_disk_next: int) -> None:
        """Make unfinished taken work pending again, before newer work."""
        self._work, self.taken = self.taken + self._work, []
        self._handed_out_next = Index(on_disk_next)

    def written(self, index: Index) -> None:
        """All batches through ``index`` can be read from the files."""
        self.written_index = index
        if self._expired_index >= self.tail.first_index:
            self.tail.forget(min(self._expired_index, index))
        self.tail.evict(index, self._config.tail_cache_bytes)

    def expire_before(self, index: int) -> None:
        """Keep the batches before ``index`` in memory only until they are written."""
        self._expired_index = min(index, self.next_index) - 1
        self.tail.forget(min(self._expired_index, self.written_index))

    def segment_of_index(self, index: int) -> int:
        """The number in ``segments`` of the one that contains, or would contain, batch
        ``index``."""
        return bisect_right(self.segments, index, key=_first_index) - 1

    def last_index_of(self, number: int) -> int:
        """The last index in segment ``number``."""
        if number + 1 < len(self.segments):
            return self.segments[number + 1].first_index - 1
        return self.next_index - 1

    def _out_of_order(self, header: BatchHeader) -> InvariantViolation:
        """The error for a batch that leaves a gap, or goes back in term or time."""
        return InvariantViolation(
            f"a batch with index {header.index}, offset {header.base_offset}, term {header.term}, "
            f"timestamp {header.timestamp_ms}, flags {header.flags:#x} cannot follow: expected "
            f"index {self.next_index}, offset {self.end_offset}, term >= {self.last_term}, "
            f"timestamp >= {self.last_timestamp_ms}"
        )

    def _undo_append(self, before: _End) -> None:
        """Undo an append that was refused, or interrupted at any point."""
        segments, segment_end, next_index, end_offset, last_term, last_timestamp_ms, works = before
        del self._work[works:]
        work = self._work[-1] if self._work else None
        if isinstance(work, AppendWork):
            work.cut(next_index)
        self.segments = segments
        segment = segments[-1]
        segment.end = segment_end
        if segment.index is not None:
            segment.index = segment.index.until(next_index)
        if segment_end == DATA_START:
            segment.first_term = segment.first_timestamp_ms = None
        self.tail.cut(next_index)
        self.next_index = next_index
        self.end_offset = end_offset
        self.last_term = last_term
        self.last_timestamp_ms = last_timestamp_ms

    def _segment_for(self, header: BatchHeader, plain_bytes: int, now_ms: int) -> Segment:
        """The last segment, or a new one if the batch with ``header`` does not fit."""
        last = self.segments[-1]
        # A segment has one encryption key. So a new active key needs a new file.
        has_other_key = last.key_id != self._key_id
        if last.end == DATA_START:
            return self._remake_last(now_ms) if has_other_key else last
        if has_other_key:
            return self._add_segment(now_ms)
        size_bytes = plain_bytes if last.key_id is None else encrypted_size(header)
        is_full = last.end + size_bytes - DATA_START > self._config.segment_bytes
        return self._add_segment(now_ms) if is_full or self._is_old(last, now_ms) else last

    def _is_old(self, segment: Segment, now_ms: int) -> bool:
        max_age_s = self._config.segment_age_s
        return max_age_s is not None and now_ms - segment.header.created_ms >= max_age_s * 1000

    def _add_segment(self, now_ms: int) -> Segment:
        """Seal the last segment, which has batches, and begin a new one."""
        last = self.segments[-1]
        if last.index is None:
            raise InvariantViolation(f"{last.path}: the last segment has no index")
        header = SegmentHeader(
            self.next_index, self.end_offset, self.last_term, self.last_timestamp_ms, now_ms
        )
        path = f"{self._directory}/{segment_name(self.next_index)}"
        segment = self._new_segment(path, header)
        self._work.append(RollWork(last, last.end, last.index, segment))
        self.segments = [*self.segments, segment]
        return segment

    def _remake_last(self, now_ms: int) -> Segment:
        """Replace the last segment, which has no batches, by one with the active key."""
        last = self.segments[-1]
        header = replace(last.header, created_ms=now_ms, generation=0)
        segment = self._new_segment(last.path, header)
        self._before_remake = last
        self._work.append(RemakeWork(segment))
        self.segments = [*self.segments[:-1], segment]
        return segment

    def _new_segment(self, path: str, header: SegmentHeader) -> Segment:
        _, header = SegmentCipher.create(self._config.keys, header)
        return Segment.new(path, header, SparseIndex(self._config.index_interval_bytes))

    def _drop_work(self, from_index: int) -> RollWork | None:
        """Cancel the pending work for the removed batches.

        Returns:
            The cancelled creation of a segment that would have begun with ``from_index``, or None.
        """
        unrolled = None
        while self._work:
            work = self._work[-1]
            if isinstance(work, AppendWork):
                work.cut(from_index)
                if work.batches:
                    break
            elif isinstance(work, RemakeWork) and work.next_index >= from_index:
                self._keep_last(work)
            elif not isinstance(work, RollWork) or work.next_index < from_index:
                break
            elif work.next_index == from_index:
                unrolled = work
            self._work.pop()
        return unrolled

    def _keep_last(self, work: RemakeWork) -> None:
        """Keep the present last segment, because no batch remains for its replacement.

        Replacing it would need disk space. The disk may be full, which may be why the batches were
        removed.
        """
        before = self._before_remake
        if before is None:
            raise InvariantViolation(f"{work.segment.path} was never begun before")
        self.segments = [before if each is work.segment else each for each in self.segments]


def _overhead_bytes(segment: Segment) -> int:
    """What a batch with a body takes in ``segment`` in addition to its plain size."""
    return 0 if segment.key_id is None else ENCRYPTION_OVERHEAD_BYTES


def _first_index(segment: Segment) -> int:
    return segment.first_index
