"""Lets a journal make the newest batches of a log durable, so that its own flush can wait.

Such batches are *deferred*. They count as durable, but stay pending work of the log, in memory,
until an ordinary flush writes them. So a segment never has data that waits for a sync, and its mark
stays exact.

The owner of the log calls :meth:`Deferral.begin`, stores the returned batches in the journal, and
then calls :meth:`Deferral.confirm`. No flush of the log may run from the first call to the second.
"""

from quorumlog.log.format.batch import Batch, size_of
from quorumlog.log.memory.state import LogState
from quorumlog.log.segments.segment import DATA_START, PREALLOCATION_STEP_BYTES
from quorumlog.log.writing.flusher import Flushed, Flusher
from quorumlog.log.writing.writer import SegmentWriter
from quorumlog.types import Index, Term


class Deferral:
    """The part of a log that hands batches to a journal. Only the owner of the log calls it,
    except for :meth:`reserve_space`.

    Attributes:
        size_bytes: the size of the batches that :meth:`begin` has returned.
        needs_space: :meth:`begin` will soon return no batches without :meth:`reserve_space`.
    """

    def __init__(self, state: LogState, writer: SegmentWriter, flusher: Flusher) -> None:
        self.size_bytes = 0
        self.needs_space = False
        self._state = state
        self._layout = state.layout
        self._writer = writer
        self._flusher = flusher
        self._reach = Flushed(Index(0), Term(0))
        """The last batch that ``begin`` has returned, or the last one that a truncation has
        left."""

    def reserve_space(self) -> None:
        """Extend the last segment if it needs space and the disk has some. Blocks, but does not
        sync. Any thread may call it."""
        self._flusher.reserve_space()

    def begin(self, max_new_bytes: int, max_deferred_bytes: int) -> list[Batch]:
        """The batches that are not durable, if the journal may take them. Otherwise none.

        Args:
            max_new_bytes: the limit for the size of these batches.
            max_deferred_bytes: the limit for them together with those that are deferred already.
        """
        layout, writer = self._layout, self._writer
        work = layout.only_append
        if work is None:
            return []
        last_index = layout.last_index
        end = work.segment.end
        is_possible = (
            layout.journaled_index < last_index
            # The first batch of a term goes to the segment. So the term is saved, and a replay
            # knows which batches continue the log.
            and layout.last_term == writer.last.term
            # So does the first batch of a segment, because an empty log counts as a new one.
            and work.byte_position > DATA_START
            # A replay must have room on a full disk.
            and end <= writer.allocated_bytes
            and writer.durable_start == self._state.start_offset
            # No GAP, and nothing that a flush has written before the disk became full.
            and len(work.batches) == last_index - layout.written_index
            and end - work.byte_position <= max_deferred_bytes
        )
        if not is_possible:
            return []
        # The work ends with the log. After a direct flush, all of it is new.
        batches = work.batches[layout.journaled_index - last_index :]
        size_bytes = size_of(batches)
        if size_bytes > max_new_bytes:
            return []
        self._reach = Flushed(last_index, layout.last_term)
        self.size_bytes = size_bytes
        is_near_end = end + PREALLOCATION_STEP_BYTES // 2 > writer.allocated_bytes
        self.needs_space = is_near_end and writer.has_little_space(end)
        return batches

    def confirm(self) -> Flushed:
        """The batches of :meth:`begin` are on stable storage. Returns the last one that is still in
        the log."""
        self._layout.journaled(self._reach.last_index)
        return self._reach

    def truncated(self, last_index: Index, last_term: Term) -> None:
        """The log was truncated after ``last_index``. :meth:`confirm` must not report more."""
        if last_index < self._reach.last_index:
            self._reach = Flushed(last_index, last_term)

    def deferred(self) -> list[Batch]:
        """The batches that only the journal has on stable storage. Also for a log that is fenced or
        closed."""
        layout = self._layout
        with self._state.lock:
            first_index = max(layout.written_index, self._writer.synced_index) + 1
            if first_index > layout.journaled_index:
                return []
            size_bytes = layout.tail.bytes_between(first_index, layout.journaled_index + 1)
            return layout.tail.slice(first_index, layout.journaled_index, size_bytes)
