"""The order in which the partitions of a consumer hand their pages to its cursor.

The partition whose last turn is the oldest comes first. A consumer of 1,000 partitions has records
in only a few of them at a time, so only these are kept in order, and looked at.
"""

from bisect import insort
from collections.abc import Callable, Collection
from itertools import count
from math import inf
from time import monotonic
from typing import Final, Generic

from quorumlog._base.runtime.cursor import NO_ITEMS
from quorumlog.client.consuming.head_start import HeadStart
from quorumlog.client.consuming.reader import PartitionReader
from quorumlog.client.consuming.record_pages import RecordPage
from quorumlog.types import V

FILL_RECORDS: Final = 1000
"""An iteration gets pages until they have this many records. A partition whose first record arrives
later waits for those."""

_MAX_FILL_FACTOR: Final = 4
_QUICK_FILL_S: Final = 0.05


class FillFactor:
    """How many times ``FILL_RECORDS`` and ``max_bytes`` a synchronous consumer takes for one change
    of threads.

    A change costs as much as a hundred records. So a program that finishes its pages within
    milliseconds gets more at a time, which does not delay other partitions noticeably.
    """

    def __init__(self) -> None:
        self._factor = 1
        self._asked_s = -inf

    def next(self, last_count: int) -> int:
        """Call this whenever the program asks for more pages, after ``last_count`` records."""
        before_s, self._asked_s = self._asked_s, monotonic()
        is_quick = last_count >= FILL_RECORDS and self._asked_s - before_s < _QUICK_FILL_S
        self._factor = min(2 * self._factor, _MAX_FILL_FACTOR) if is_quick else 1
        return self._factor


class Rotation(Generic[V]):
    """The turns of the readers of one consumer. A turn is one page.

    Attributes:
        ready: the readers that have a page or an error, in the order of their turns.
    """

    def __init__(self, head_start: HeadStart, on_change: Callable[[], None]) -> None:
        """``on_change`` wakes the consumer."""
        self.ready: list[PartitionReader[V]] = []
        self._head_start = head_start
        self._on_change = on_change
        self._is_ready: set[PartitionReader[V]] = set()
        self._ranks: dict[PartitionReader[V], int] = {}
        """A lower rank has its turn earlier."""
        self._next_ranks = count()
        self._turns: list[tuple[PartitionReader[V], RecordPage[V]]] = []
        """What :meth:`next_pages` has returned last."""

    def move_to_end(self, reader: PartitionReader[V]) -> None:
        """Give a reader the last turn. It may be a new one."""
        self._ranks[reader] = next(self._next_ranks)
        if reader in self._is_ready:
            self.ready.remove(reader)
            self.ready.append(reader)

    def replace(self, old: PartitionReader[V], new: PartitionReader[V]) -> None:
        self._ranks[new] = self._ranks[old]
        for pauser in old.account.pausers:
            new.account.set_paused(True, pauser)
        new.high_watermark = old.high_watermark
        self.remove(old)

    def remove(self, reader: PartitionReader[V]) -> None:
        del self._ranks[reader]
        reader.account.close()
        if reader in self._is_ready:
            self._is_ready.remove(reader)
            self.ready.remove(reader)

    def note_change(self, reader: PartitionReader[V]) -> None:
        """``reader`` has a new page, a changed error or its end. It may have been removed."""
        is_ready = reader.pages or reader.error is not None
        if is_ready and reader not in self._is_ready and reader in self._ranks:
            self._is_ready.add(reader)
            insort(self.ready, reader, key=self._ranks.__getitem__)
        elif not is_ready and reader in self._is_ready:
            self._is_ready.remove(reader)
            self.ready.remove(reader)
        self._on_change()

    def mark_processed(self) -> None:
        """Count all records that were returned as processed."""
        for _, page in self._turns:
            page.position.processed = page.position.returned

    @property
    def is_processing(self) -> bool:
        """Whether the program has got records since it last asked for more."""
        return any(page.position.processed != page.position.returned for _, page in self._turns)

    def next_pages(
        self, max_records: int, max_bytes: int, held_back: Collection[object] = ()
    ) -> list[RecordPage[V]]:
        """Return the next pages up to about these limits. The program must be asking for more.

        A page stays with its reader until the position has passed it, so the result may be dropped.
        It is empty if nothing has arrived, or if it is the turn of :meth:`failed_reader`.
        The partitions ``held_back`` keep their turns.
        """
        readers = self._end_turns() if self._turns else self.ready
        head_start, turns = self._head_start, self._turns
        pages: list[RecordPage[V]] = []
        depth = 0  # the first page of each reader, then the second of each, and so on
        while readers:
            with_more = []
            for reader in readers:
                if reader.account.is_paused:
                    if reader.pages:  # the budget does not count decoded records
                        reader.pages[0].rest = NO_ITEMS
                    continue
                if held_back and (reader.topic, reader.partition) in held_back:
                    continue
                if not reader.pages:
                    return pages  # its error is next
                if not (head_start.is_over or head_start.admits(reader)):
                    continue
                page = reader.pages[depth]
                turns.append((reader, page))
                pages.append(page)
                if page.is_delivered:
                    max_records -= page.remaining_count
                else:
                    reader.note_delivered(page)
                    max_records -= page.count
                max_bytes -= page.size_bytes
                if max_records <= 0 or max_bytes <= 0:
                    return pages
                if len(reader.pages) > depth + 1:
                    with_more.append(reader)
            readers, depth = with_more, depth + 1
        return pages

    def release_finished(self) -> None:
        """Free the last pages now, if the program has finished them. It must be asking for more."""
        if all(page.is_finished for _, page in self._turns):
            self._end_turns()

    def paused_readers(self) -> list[PartitionReader[V]]:
        """Those that hold pages."""
        return [each for each in self.ready if each.account.is_paused and each.pages]

    def failed_reader(self) -> PartitionReader[V] | None:
        """The first reader that has only an error left for the program."""
        for reader in self.ready:
            if not (reader.pages or reader.account.is_paused):
                return reader
        return None

    def _end_turns(self) -> list[PartitionReader[V]]:
        """Release the pages that the program has finished. Returns the ready readers, with those
        first whose page it has begun."""
        ranks, ready = self._ranks, self.ready
        begun = []
        for reader, page in self._turns:
            position = page.position
            position.processed = returned = position.returned
            if reader not in ranks:
                continue
            if returned >= page.end:
                reader.release(page)
                ranks[reader] = next(self._next_ranks)
                ready.remove(reader)
                if reader.pages or reader.error is not None:
                    ready.append(reader)
                else:
                    self._is_ready.remove(reader)
            elif returned > page.page.start:
                begun.append(reader)
        self._turns = []
        return list(dict.fromkeys(begun + ready)) if begun else ready
