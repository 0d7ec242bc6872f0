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
from math import inf

from quorumlog._base.ports import Clock
from quorumlog.errors import InvariantViolation
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import (
    ENCRYPTED,
    ENCRYPTION_OVERHEAD_BYTES,
    HEADER_SIZE,
    Batch,
    BatchHeader,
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
from quorumlog.log.memory.terms import KnownTerms
from quorumlog.log.segments.cipher import SegmentCipher, encrypted_size
from quorumlog.log.segments.paths import segment_name
from quorumlog.log.segments.segment import DATA_START, Segment
from quorumlog.log.segments.segment_header import SegmentHeader
from quorumlog.log.segments.sparse_index import SparseIndex
from quorumlog.types import Index


class Layout:
    """The segments and the tail of one log, with the pending work that brings its files to the same
    state.

    Not thread-safe: the lock of the log guards it. One owner changes the layout. A flush takes the
    pending work (``take_work``), and reports its progress (``give_back``, ``written``). The list
    ``segments`` is never changed, but replaced. So a thread that has taken it may read it without
    the lock.

    Attributes:
        pending: the work that no flush has taken yet.
        taken: the work of the present flush, or of an interrupted one. The flush removes finished
            work.
        only_append: the pending work, if it is one write and no work is taken. Otherwise None.
    """

    def __init__(
        self, directory: str, config: LogConfig, segments: list[Segment], last: BatchHeader
    ) -> None:
        self._directory = directory
        self._config = config
        self._key_id = None if config.keys is None else config.keys.active or None
        self._overhead_bytes = HEADER_SIZE + (ENCRYPTION_OVERHEAD_BYTES if self._key_id else 0)
        """What a batch with a body takes in a file, in addition to that body."""
        self._max_end = DATA_START + config.segment_bytes
        self._usual_end = 0
        """A batch of the last term that ends at or before this byte position needs no entry in the
        sparse index, and no new segment before ``_old_at``. 0: it is not known."""
        self._old_at: tuple[float, float] | None = None
        """When the last segment reaches its maximum age, if it has one: in monotonic seconds, and
        as the timestamp of a batch. Only the timestamp advances while the machine sleeps."""
        self._max_tail_bytes = config.tail_cache_bytes + config.tail_cache_bytes // 8
        """Eviction waits for some excess, because it copies the remaining references."""
        self.segments = segments
        self._end_with(last)
        self.tail = Tail(self.next_index)
        self.terms = KnownTerms()
        self.terms.add(last.term, last.last_index, last.last_index)
        self.written_index = Index(last.next_index - 1)
        """All batches through this one can be read from the files."""
        self.journaled_index = Index(0)
        """The batches after ``written_index`` through this one are durable in a journal."""
        self._expired_index = 0
        """The batches through this one leave the tail as soon as they are written."""
        self.pending: list[Work] = []
        self.taken: list[Work] = []
        self.only_append: AppendWork | None = None
        self._handed_out_next = self.next_index
        """The next index on disk after the work that was taken."""
        self.truncations = 0
        """Counts them, so that a thread can tell whether bytes that it has read are outdated."""
        self._before_remake: Segment | None = None
        """The segment on disk while a RemakeWork is pending."""

    def _end_with(self, last: BatchHeader) -> None:
        self._last = last
        self.next_index, self.last_index = last.next_index, last.last_index
        self.end_offset = last.next_offset
        self.last_term = last.term
        self.last_timestamp_ms = last.timestamp_ms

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
        batches = self.tail.slice(self.durable_index + 1, self.last_index, self.volatile_bytes)
        return {batch.header.kind for batch in batches}

    def last_kept(self) -> BatchHeader | None:
        """The last batch that remains after the truncations that are not on disk yet. None: there
        are no such truncations."""
        return last_kept_by(self.taken + self.pending)

    def append(self, batches: Sequence[Batch], clock: Clock) -> int:
        """Append all ``batches``, or none if a signal handler raises an exception. Returns their
        size in bytes.

        Raises:
            InvariantViolation: a batch does not continue the log. Nothing was changed.
        """
        if self._old_at is not None and batches:
            old_at_s, old_at_ms = self._old_at
            if clock.monotonic_s() >= old_at_s or batches[-1].header.timestamp_ms >= old_at_ms:
                self._usual_end = 0
        last, segments, work_count = self._last, self.segments, len(self.pending)
        segment_end = segments[-1].end
        try:
            self._queue_writes(batches, clock)
            return self.tail.extend(batches)
        except BaseException:
            self._undo_append(last, segments, segment_end, work_count)
            raise

    def _queue_writes(self, batches: Sequence[Batch], clock: Clock) -> None:
        """Check each batch, give it a place in a segment, and move the end of the log past it."""
        work = None
        for batch in batches:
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

            end = self.segments[-1].end + self._overhead_bytes + len(batch.body)
            if end > self._usual_end or header.term != self.last_term or not batch.body:
                end = self._make_place(batch, clock)
                work = None  # the place may be in a new segment
            work = work or self._last_write()
            work.batches.append(batch)
            work.segment.end = end

            # As `_end_with`, without its calls. `Index()` and `Offset()` would be calls too.
            self.next_index += header.index_count  # type: ignore[assignment]
            self.last_index += header.index_count  # type: ignore[assignment]
            self.end_offset += header.record_count  # type: ignore[assignment]
            self.last_term, self.last_timestamp_ms = header.term, header.timestamp_ms
            self._last = header

    def _last_write(self) -> AppendWork:
        """The pending write at the end of the log. It is queued if there is none."""
        work = self.pending[-1] if self.pending else None
        if not isinstance(work, AppendWork):
            segment = self.segments[-1]
            work = AppendWork(segment, segment.end, [])
            self.only_append = None if self.pending or self.taken else work
            self.pending.append(work)
        return work

    def _make_place(self, batch: Batch, clock: Clock) -> int:
        """Give the next batch a new segment and an entry in the sparse index, if it needs them, and
        note how far the following ones need neither. Returns the byte position after the batch."""
        header, segment, now_ms = batch.header, self.segments[-1], clock.wall_ms()
        size_bytes = batch.size_bytes if self._key_id is None else encrypted_size(header)
        # A segment has one encryption key. So a new active key needs a new file.
        has_other_key = segment.key_id != self._key_id
        if segment.end == DATA_START:
            if has_other_key:
                segment = self._remake_last(now_ms)
        elif (
            has_other_key
            or segment.end + size_bytes > self._max_end
            or self._time_left_ms(segment, now_ms) <= 0
            or self._is_full(segment)
        ):
            segment = self._add_segment(now_ms)
        index = segment.index
        if index is None:
            raise InvariantViolation(f"{segment.path}: the last segment has no index")
        segment.note_batch(header, segment.end)
        self._usual_end = min(index.due_byte_position, self._max_end)
        if self._config.segment_age_s is not None:
            left_ms = self._time_left_ms(segment, now_ms)
            self._old_at = clock.monotonic_s() + left_ms / 1000, now_ms + left_ms
        return segment.end + size_bytes

    def follow(self, last: BatchHeader, written_index: Index, tail: Tail) -> None:
        """Another process owns the log, which now ends with ``last``."""
        self._end_with(last)
        self.written_index = written_index
        self.tail = tail
        self.terms = KnownTerms()  # the owner may have truncated the log

    def follow_segments(self, segments: list[Segment]) -> None:
        """That process has added, removed or replaced segments. :meth:`follow` comes next."""
        self.segments = segments

    def truncate(self, before: BatchHeader, byte_position: int, index: SparseIndex) -> None:
        """Remove all batches after ``before``.

        Args:
            before: header of the last remaining batch, or a placeholder for it.
            byte_position: where the first removed batch begins in its segment, which becomes the
                last one.
            index: the sparse index of that segment, without the removed batches.
        """
        from_index = before.next_index
        self.only_append, self._usual_end = None, 0
        self.truncations += 1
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
        segment.unseal(index)
        segment.cut(byte_position)
        # The files need a truncation only if they have, or will get, some of the removed batches.
        physical_next = self.pending[-1].next_index if self.pending else self._handed_out_next
        if from_index < physical_next:
            self.pending.append(TruncateWork(segment, byte_position, before, removed))
        self.tail.cut(from_index)
        self.terms.keep(range(from_index))
        self._end_with(before)
        self.written_index = Index(min(self.written_index, from_index - 1))
        self.journaled_index = Index(min(self.journaled_index, from_index - 1))
        self._expired_index = min(self._expired_index, from_index - 1)
        self._find_only_append()

    def roll(self, now_ms: int) -> bool:
        """Begin a new segment, unless the last one has no batches."""
        if self.segments[-1].end == DATA_START:
            return False
        self._add_segment(now_ms)
        return True

    def remove_first(self, count: int) -> list[Segment]:
        """Remove the first ``count`` segments from the list, and return them."""
        removed, self.segments = self.segments[:count], self.segments[count:]
        self.terms.keep(range(self.segments[0].first_index, self.next_index))
        return removed

    def holds(self, run: Sequence[Segment]) -> bool:
        """Whether the log contains the consecutive segments ``run``."""
        number = self.segment_of_index(run[0].first_index)
        return list(run) == self.segments[number : number + len(run)]

    def keep_terms(self, sealed: Segment, index: SparseIndex) -> None:
        """Keep the terms in the sparse index of a segment, unless it has left the log."""
        if self.holds([sealed]):
            number = self.segment_of_index(sealed.first_index)
            self.terms.add_segment(index, self.last_index_of(number))

    def replace(self, old: Sequence[Segment], new: Segment) -> None:
        """Replace the segments ``old``, which the log contains, by ``new``."""
        number = self.segment_of_index(old[0].first_index)
        self.segments = [*self.segments[:number], new, *self.segments[number + len(old) :]]
        self.tail.forget(self.last_index_of(number))

    def take_work(self) -> None:
        """Move all pending work to ``taken``, in order. The caller performs it now."""
        self.taken, self.pending, self.only_append = self.taken + self.pending, [], None
        self._handed_out_next = self.next_index

    def give_back(self, on_disk_next: int) -> None:
        """Make unfinished taken work pending again, before newer work."""
        self.pending, self.taken, self.only_append = self.taken + self.pending, [], None
        self._handed_out_next = Index(on_disk_next)
        self._find_only_append()

    def written(self, index: Index) -> None:
        """All batches through ``index`` can be read from the files."""
        self.written_index = index
        tail = self.tail
        if self._expired_index >= tail.first_index:
            tail.forget(min(self._expired_index, index))
        if tail.size_bytes() > self._max_tail_bytes:
            tail.evict(index, self._config.tail_cache_bytes)
        if self.pending:
            self._find_only_append()

    def journaled(self, index: Index) -> None:
        """All batches through ``index`` are durable, the unwritten ones in a journal."""
        if not self.journaled_index <= index < self.next_index:
            raise InvariantViolation(
                f"{self._directory}: batch {index} cannot be journaled: the journal has "
                f"{self.journaled_index}, and the log ends before {self.next_index}"
            )
        self.journaled_index = index
        if self.only_append is not None:
            self.only_append.is_deferred = True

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
        return self.last_index

    def _out_of_order(self, header: BatchHeader) -> InvariantViolation:
        """The error for a batch that leaves a gap, or goes back in term or time."""
        return InvariantViolation(
            f"a batch with index {header.index}, offset {header.base_offset}, term {header.term}, "
            f"timestamp {header.timestamp_ms}, flags {header.flags:#x} cannot follow: expected "
            f"index {self.next_index}, offset {self.end_offset}, term >= {self.last_term}, "
            f"timestamp >= {self.last_timestamp_ms}"
        )

    def _undo_append(
        self, last: BatchHeader, segments: list[Segment], segment_end: int, work_count: int
    ) -> None:
        """Return to this state from an append that was refused, or interrupted at any point."""
        self.only_append, self._usual_end = None, 0
        del self.pending[work_count:]
        work = self.pending[-1] if self.pending else None
        if isinstance(work, AppendWork):
            work.cut(last.next_index)
        self.segments = segments
        segments[-1].cut(segment_end)
        segments[-1].cut_index(last.next_index)
        self.tail.cut(last.next_index)
        self._end_with(last)
        self._find_only_append()

    def _find_only_append(self) -> None:
        work = self.pending[0] if len(self.pending) == 1 and not self.taken else None
        self.only_append = work if isinstance(work, AppendWork) else None

    def _is_full(self, active: Segment) -> bool:
        is_full = self._config.is_segment_full
        offsets = self.end_offset - active.header.base_offset
        return is_full is not None and is_full(active.end - DATA_START, offsets)

    def _time_left_ms(self, segment: Segment, now_ms: int) -> float:
        """The time until ``segment`` is too old for more batches."""
        max_age_s = self._config.segment_age_s
        return inf if max_age_s is None else segment.header.created_ms + max_age_s * 1000 - now_ms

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
        self.only_append, self._usual_end = None, 0
        self.pending.append(RollWork(last, last.end, last.index, segment))
        self.segments = [*self.segments, segment]
        return segment

    def _remake_last(self, now_ms: int) -> Segment:
        """Replace the last segment, which has no batches, by one with the active key."""
        last = self.segments[-1]
        header = replace(last.header, created_ms=now_ms, generation=0)
        segment = self._new_segment(last.path, header)
        self._before_remake = last
        self.only_append = None
        self.pending.append(RemakeWork(segment))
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
        while self.pending:
            work = self.pending[-1]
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
            self.pending.pop()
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


def _first_index(segment: Segment) -> int:
    return segment.first_index
