"""Decides from which partitions a consumer takes its next pages.

Partitions are served round-robin, one page at a time: the least recently served one comes first.
``ReadyQueue`` keeps that order, ``Rotation`` takes pages in it, and ``HeadStart`` chooses the very
first partition.
"""

import asyncio
from bisect import insort
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import count
from math import inf
from typing import Any, Final, Generic

from quorumlog.client.consuming.reader import PartitionReader
from quorumlog.client.consuming.record_pages import RecordPage
from quorumlog.types import V

FILL_RECORDS: Final = 1000
"""An iteration gets pages until they have this many records. A partition whose first record arrives
later waits for those."""

HEAD_START_S: Final = 0.2
"""The other partitions wait at most this long for the first page of the chosen one."""


class Rotation(Generic[V]):
    """Hands the pages of a consumer's readers to its cursor, and releases those that are finished.

    A page stays with its reader until the position has passed it. So the cursor may drop what it
    has got, and gets the same pages again.
    """

    def __init__(self, queue: "ReadyQueue[V]", head_start: "HeadStart") -> None:
        self._queue = queue
        self._head_start = head_start
        self._in_flight: list[tuple[PartitionReader[V], RecordPage[V]]] = []
        """The pages that :meth:`next_pages` has returned last, with their readers."""

    def next_pages(
        self, max_records: int, max_bytes: int, held_back: Collection[object] = ()
    ) -> list[RecordPage[V]]:
        """Return the next pages up to about these limits. The program must be asking for more.

        The result is empty if nothing has arrived, or if the error of a reader comes next.

        Args:
            held_back: the topics and numbers of partitions to skip. They keep their places.
        """
        readers = self._queue.readers
        if self._in_flight and (partly_read := self._release_pages()):
            readers = list(dict.fromkeys([*partly_read, *readers]))
        pages = []
        for reader, page in self._interleave(readers, held_back):
            self._in_flight.append((reader, page))
            pages.append(page)
            max_records -= reader.deliver(page)
            max_bytes -= page.size_bytes
            if max_records <= 0 or max_bytes <= 0:
                break
        return pages

    def _interleave(
        self, readers: Sequence[PartitionReader[V]], held_back: Collection[object]
    ) -> Iterator[tuple[PartitionReader[V], RecordPage[V]]]:
        """Yield the first page of each reader, then the second of each, and so on."""
        head_start = self._head_start
        served = []
        for reader in readers:
            if reader.account.is_paused:
                reader.drop_decoded()
                continue
            if held_back and (reader.topic, reader.partition) in held_back:
                continue
            if not reader.pages:
                return  # its error is next
            if head_start.is_over or head_start.admits(reader):
                served.append(reader)
                yield reader, reader.pages[0]
        index = 1
        while served := [reader for reader in served if len(reader.pages) > index]:
            for reader in served:
                yield reader, reader.pages[index]
            index += 1

    def _release_pages(self) -> list[PartitionReader[V]]:
        """Count the records that were returned as processed, and release the finished pages.
        Returns the readers of partly read pages, which are served first."""
        queue = self._queue
        partly_read = []
        for reader, page in self._in_flight:
            returned = page.position.mark_processed()
            if reader not in queue:
                continue
            if returned >= page.end:
                reader.release(page)
                queue.move_to_back(reader)
            elif returned > page.page.start:
                partly_read.append(reader)
        self._in_flight = []
        return partly_read

    def release_finished(self) -> None:
        """Free the last pages now, if the program has finished them. It must be asking for more."""
        if all(page.is_finished for _, page in self._in_flight):
            self._release_pages()

    def mark_processed(self) -> None:
        """Count all records that were returned as processed."""
        for _, page in self._in_flight:
            page.position.mark_processed()

    @property
    def is_processing(self) -> bool:
        """Whether the program has got records since it last asked for more."""
        return any(page.position.processed != page.position.returned for _, page in self._in_flight)


class ReadyQueue(Generic[V]):
    """The readers of a consumer in round-robin order. A reader is *ready* if it has a page or an
    error. Few of 1,000 partitions are ready at a time, so only those are kept sorted."""

    def __init__(self) -> None:
        self._sequences: dict[PartitionReader[V], int] = {}
        """For each reader, ready or not. The lowest one was served least recently."""
        self._next_sequences = count()
        self._ready: list[PartitionReader[V]] = []
        """Sorted by sequence."""
        self._ready_set: set[PartitionReader[V]] = set()

    @property
    def readers(self) -> Sequence[PartitionReader[V]]:
        """The ready readers in their order. It changes with the queue."""
        return self._ready

    def __contains__(self, reader: PartitionReader[V]) -> bool:
        return reader in self._sequences

    def move_to_back(self, reader: PartitionReader[V]) -> None:
        """Serve ``reader`` after all others. It may be a new one."""
        self._dequeue(reader)
        self._sequences[reader] = next(self._next_sequences)
        if reader.is_ready:
            self._ready_set.add(reader)
            self._ready.append(reader)

    def replace(self, old: PartitionReader[V], new: PartitionReader[V]) -> None:
        """``new`` has not begun to read, and gets the place of ``old``."""
        self._sequences[new] = self._sequences[old]
        self.remove(old)

    def remove(self, reader: PartitionReader[V]) -> None:
        self._dequeue(reader)
        del self._sequences[reader]

    def update(self, reader: PartitionReader[V]) -> None:
        """``reader`` may have become ready, or be so no longer. It may also have been removed."""
        if not reader.is_ready:
            self._dequeue(reader)
        elif reader not in self._ready_set and reader in self._sequences:
            self._ready_set.add(reader)
            insort(self._ready, reader, key=self._sequences.__getitem__)

    def _dequeue(self, reader: PartitionReader[V]) -> None:
        if reader in self._ready_set:
            self._ready_set.remove(reader)
            self._ready.remove(reader)


class HeadStart:
    """A short time in which the consumer takes only the page of one chosen reader.

    Without it, the partition that is asked first, or whose leader is nearest, would come first in
    each run. A program that takes a few records and ends would never get to the others. So a
    consumer that continues an earlier one offers the partitions that probably have records. Without
    a group it ranks them at random, and a member prefers the partition that has waited longest.

    It ends when the consumer takes its first page, and does not begin again.
    """

    def __init__(self, on_timeout: Callable[[], None]) -> None:
        """``on_timeout`` wakes the consumer, so that it looks at the other readers again."""
        self.is_over = False
        self._on_timeout = on_timeout
        self._chosen: PartitionReader[Any] | None = None
        self._rank = inf
        self._timer: asyncio.TimerHandle | None = None

    def offer(self, reader: PartitionReader[Any], rank: float) -> None:
        """Propose ``reader`` for the first page. The reader with the lowest rank is chosen."""
        if rank < self._rank and not self.is_over:
            self._stop_waiting()
            self._chosen, self._rank = reader, rank
            reader.account.set_head_start(True)
            self._timer = asyncio.get_running_loop().call_later(HEAD_START_S, self._time_out)

    def admits(self, reader: PartitionReader[Any]) -> bool:
        """Whether the consumer may take the page of ``reader``. If so, it has to, because this
        call has ended the head start."""
        chosen = self._chosen
        if chosen is not None and chosen is not reader:
            is_coming = self._timer is not None and not chosen.ended and chosen.error is None
            if chosen.pages or is_coming:
                return False
        self.end()
        return True

    def end(self) -> None:
        """End the head start. Also call this when a reader is replaced or stopped."""
        self._stop_waiting()
        self._chosen = None
        self.is_over = True

    def _time_out(self) -> None:
        self._timer = None
        self._on_timeout()

    def _stop_waiting(self) -> None:
        if self._chosen is not None:
            self._chosen.account.set_head_start(False)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
