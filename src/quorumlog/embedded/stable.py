"""What a follower may read of a replica, and of a log with Kafka's transactions.

In a node's replica, a follower sees only the batches that are known to be committed
(``log/replica/reader.py``). So nothing that it has examined or returned is ever replaced.

It also stops at the stable offset, where the oldest open transaction begins, and gets a GAP for
each aborted batch (``committed.py``). How it learns of transactions depends on the directory:

- In a **replica**, one can open at any time, and the end of the log must never be beyond it. So the
  follower looks at each header after the newest snapshot, unless that shows transactions already.
- In a **backup** and in an **embedded log**, it learns of them when a read meets one. Nothing can
  end a transaction after a program has opened the log, so then an open one holds nothing back.
"""

from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from threading import Lock
from typing import TYPE_CHECKING

from quorumlog.embedded.committed import has_transactional, new_outcomes
from quorumlog.errors import Corrupt, IndexOutOfRange
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.following.follower import FollowedLog
from quorumlog.log.format.batch import TRANSACTIONAL, Batch
from quorumlog.log.ownership import is_replica, was_embedded
from quorumlog.log.reading.reader import Fetched
from quorumlog.log.replica.reader import LogEnd, ReplicaReader
from quorumlog.log.state_snapshot import has_transactions, load_newest
from quorumlog.types import Index, Offset

if TYPE_CHECKING:
    from quorumlog.server.partition.transaction_outcomes import TransactionOutcomes


class StableLog:
    """A followed log up to its stable offset, as a source for ``reading.py``. Any number of threads
    may use it. The methods are those of :class:`FollowedLog`."""

    def __init__(self, log: FollowedLog) -> None:
        self._log = log
        self._readable = log.readable()
        self._is_replica = is_replica(log.disk, log.directory)
        self._reader = ReplicaReader(log.disk, log.directory) if log.is_member else None
        if self._reader is not None:
            self._reader.notice_single_node(LogEnd(*log.end()))
        self._mutex = Lock()
        self._outcomes: TransactionOutcomes | None = None
        """None: no transaction has turned up."""
        self._last_index = Index(0)
        """The last batch that was examined."""
        self._stable_offset: Offset | None = None
        """None: nothing is examined, and the whole log can be read."""
        if self._is_replica:
            self._stable_offset = Offset(0)
            self._begin_at_snapshot()

    @property
    def start_offset(self) -> Offset:
        return self._log.start_offset

    @property
    def end_offset(self) -> Offset:
        """The stable offset, as of the last ``refresh``."""
        if self._stable_offset is None:
            return self._log.end_offset
        with self._mutex:
            return max(self._stable_offset, self._log.start_offset)

    def refresh(self) -> bool:
        """Return whether the log, or the part that can be read, has changed."""
        before = self.end_offset
        has_changed = self._log.refresh()
        if not has_changed and self._may_have_lost_segment():
            self._log.refresh_listing()
        self._examine()
        return has_changed or self.end_offset != before

    def refresh_listing(self) -> None:
        self._log.refresh_listing()
        self._examine()

    def index_of_offset(self, offset: int) -> Index:
        return self._log.index_of_offset(offset)

    def stream(self, first_index: int, first_bytes: int) -> Iterator[list[Batch]]:
        for batches in self._log.stream(first_index, first_bytes):
            stable = self._stable_part(batches)
            if stable:
                yield stable
            if len(stable) < len(batches):
                return

    def stream_records(
        self, first_index: int, end_offset: int, first_bytes: int
    ) -> Iterator[tuple[Fetched, Index]]:
        """It ends when a transaction has turned up. Only :meth:`stream` can hide those."""
        for found in self._readable.stream_records(first_index, end_offset, first_bytes):
            if self._outcomes is not None:
                return
            yield found

    def batches_before(self, index: int, max_bytes: int) -> list[Batch]:
        return self._for_readers(self._log.batches_before(index, max_bytes))

    def scan(self, start: int, end: int, wanted: ReadFilter) -> tuple[list[Batch], int]:
        """It does not advance if ``start`` turns out not to be before the stable offset."""
        batches, next_offset = self._log.scan(start, end, wanted)
        stable = self._stable_part(batches)
        return stable, max(start, min(next_offset, self.end_offset))

    def scan_backward(self, start: int, end: int, wanted: ReadFilter) -> tuple[list[Batch], int]:
        batches, next_end = self._log.scan_backward(start, end, wanted)
        return self._for_readers(batches), next_end

    def _stable_part(self, batches: list[Batch]) -> list[Batch]:
        if self._outcomes is None and not has_transactional(batches):
            return batches
        self._notice_transactions()
        # The end first: another thread may examine more, and a GAP for a batch that was undecided
        # would then count as read.
        end_offset = self.end_offset
        return self._for_readers([it for it in batches if it.header.base_offset < end_offset])

    def _for_readers(self, batches: list[Batch]) -> list[Batch]:
        if not has_transactional(batches):
            return batches
        self._notice_transactions()
        with self._mutex:
            outcomes = self._outcomes or new_outcomes()
            return [outcomes.for_readers(batch) for batch in batches]

    def _notice_transactions(self) -> None:
        with self._mutex:
            if self._outcomes is None:
                self._begin_again()
                self._catch_up()

    def _begin_at_snapshot(self) -> None:
        log = self._log
        snapshot = load_newest(log.disk, log.directory, self._readable.last_index).snapshot
        if snapshot is None:
            return
        if has_transactions(snapshot.state):
            self._begin_again()
        else:
            self._last_index = snapshot.index

    def _begin_again(self) -> None:
        """Examine the whole log for its transactions. Nothing can be read before that has ended."""
        self._outcomes = new_outcomes()
        self._last_index = Index(0)
        self._stable_offset = Offset(0)

    def _examine(self) -> None:
        if self._is_replica or self._outcomes is not None:
            with self._mutex:
                self._catch_up()

    def _catch_up(self) -> None:
        """Examine the new batches, and move the stable offset. The caller holds the mutex."""
        self._advance_commit_floor()
        while True:
            # Repeated if the writer deletes these batches in the meantime.
            with suppress(IndexOutOfRange):
                # The offset first. Another thread may advance the floor, and all that can be read
                # has to be examined.
                end_offset = self._log.committed_offset()
                last_index = self._readable.commit_floor
                if self._outcomes is None and self._finds_flag(last_index):
                    self._begin_again()
                if self._outcomes is not None:
                    self._add_batches(self._outcomes, last_index)
                break
        undecided = None if self._outcomes is None else self._outcomes.first_undecided_offset
        if undecided is None or was_embedded(self._log.disk, self._log.directory):
            self._stable_offset = end_offset
        else:
            self._stable_offset = Offset(min(undecided, end_offset))

    def _advance_commit_floor(self) -> None:
        if self._reader is not None:
            log = self._readable
            end = LogEnd(*self._log.end())
            index = self._reader.committed_index(end, log.commit_floor, log.headers)
            self._log.advance_commit_floor(index)

    def _may_have_lost_segment(self) -> bool:
        """Whether a new leader may have made the replica remove the segment that is followed. The
        open file does not show that."""
        if self._reader is None:
            return False
        with self._mutex:
            return self._reader.is_behind(LogEnd(*self._log.end()))

    def _finds_flag(self, last_index: Index) -> bool:
        first_index = self._next_index()
        if first_index > last_index:
            return False
        # The reader may begin after the damage. If it does not, its own read reports that, and it
        # also finds the flag by itself.
        with suppress(Corrupt):
            for header in self._readable.headers(first_index):
                if header.flags & TRANSACTIONAL:
                    return True
                self._last_index = header.last_index
                if header.last_index >= last_index:
                    break
        return False

    def _add_batches(self, outcomes: "TransactionOutcomes", last_index: Index) -> None:
        first_index = self._next_index()
        if first_index > last_index:
            return
        for batch in chain.from_iterable(self._log.stream(first_index)):
            outcomes.add(batch)
            self._last_index = batch.header.last_index
            if self._last_index >= last_index:
                return

    def _next_index(self) -> Index:
        return max(Index(self._last_index + 1), self._readable.start_index)
