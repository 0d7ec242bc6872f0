"""Lets a reader of a whole log skip the records that it does not want, with the key index.

A *search* is only a hint: the reader may get other records too, and applies its own filter. So each
step of a read can choose between the index and a scan, and a scan is always correct. Nodes and
embedded logs take the same steps:

1. :class:`Searcher`, a part of the reader, says whether to ask the index at this offset.
2. :func:`plan` asks it, and returns either offsets or a range to scan.
3. :class:`Hits` collects the records at these offsets.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence, Sized
from contextlib import suppress
from typing import Any, Final, NamedTuple

from quorumlog.errors import InvalidArgument
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.key_index.queries import AnyItem, SearchCondition, add_items, items_of
from quorumlog.log.key_index.reading import EncodedRecord, decoded
from quorumlog.log.key_index.selectors import Selector
from quorumlog.log.key_index.store import Entry, Found
from quorumlog.types import Offset

Find = Callable[[SearchCondition, range, int], Found]
"""As ``KeyIndex.find``."""

_MAX_CONDITIONS: Final = 8
_MAX_SELECTORS: Final = 1024
"""More are not worth their lookups. A query has its own limits."""

LOCAL_COST: Final = 16
"""A scan passes about this many records in the time that it takes to read one at its offset."""

_MIN_FOUND: Final = 64
_MAX_FOUND: Final = 4096
_RECORD_BYTES: Final = 256
"""A step asks the index for as many offsets as it has room for records of this size."""
_MAX_ENTRIES: Final = 256


class Search(NamedTuple):
    """Before the offset ``end``, a reader needs only the records with keys that meet all
    ``conditions``. At most one of them is a query."""

    conditions: Sequence[SearchCondition]
    end: int

    @staticmethod
    def of(message: Any) -> "Search | None":
        """Convert a ``FetchSearch``. None: it is too large."""
        given = [each.selectors for each in message.conditions[: _MAX_CONDITIONS + 1]]
        if not _is_within_limits(given):
            return None
        conditions: list[SearchCondition] = [
            [Selector(each.value, each.is_prefix, each.header) for each in selectors]
            for selectors in given
        ]
        if message.items:
            with suppress(InvalidArgument):  # it is too large, and only a hint
                conditions.insert(0, AnyItem(items_of(message.items)))
        return Search(conditions, message.end_offset)

    def add_to(self, message: Any) -> None:
        """Fill an empty ``FetchSearch``."""
        message.end_offset = self.end
        for condition in self.conditions:
            if isinstance(condition, AnyItem):
                add_items(condition.items, message.items)
            else:
                message.conditions.add(selectors=[each._asdict() for each in condition])


def _is_within_limits(conditions: Sequence[Sized]) -> bool:
    return len(conditions) <= _MAX_CONDITIONS and sum(map(len, conditions)) <= _MAX_SELECTORS


class Searcher:
    """Decides for one reader at which offsets a search may pay."""

    def __init__(self, search: Search) -> None:
        conditions = search.conditions
        if not _is_within_limits([each for each in conditions if not isinstance(each, AnyItem)]):
            conditions = [each for each in conditions if isinstance(each, AnyItem)]
        self._search = Search(conditions, search.end)
        self._scan_end = 0 if conditions else search.end
        self._had_records = False

    def search_at(self, offset: int, wanted: ReadFilter | None) -> Search | None:
        """None: scan. A scan skips the times that are not ``wanted`` without reading them, which
        the key index cannot. So it continues until it has reached matching records."""
        if wanted is not None and not self._had_records:
            return None
        return self._search if self._scan_end <= offset < self._search.end else None

    def note_step(self, scan_end: int, *, has_records: bool) -> None:
        """``scan_end`` is the end of the range that the step has planned to scan, or 0."""
        self._scan_end = max(self._scan_end, scan_end)
        self._had_records = has_records


def plan(
    find: Find, search: Search, offsets: range, max_bytes: int, cost: int = LOCAL_COST
) -> Found:
    """The offsets to read in a first part of ``offsets``, by the condition that is rarest there. If
    more than one in ``cost`` records meets each, the part is to be scanned. Raises as ``find``."""
    limit = min(max(max_bytes // _RECORD_BYTES, _MIN_FOUND), _MAX_FOUND)
    best, best_share = None, 1 / cost
    # The index may do better later: with a larger limit, or when it is rebuilt.
    scan_end = min(offsets.stop, offsets.start + limit * cost)
    for condition in search.conditions:
        found = find(condition, offsets, limit)
        if found.offsets is None:
            scan_end = min(scan_end, found.searched.stop)
            continue
        count = len(found.offsets)
        # Scanning this far costs no more than reading what was found, and spares searches.
        scan_end = min(scan_end, offsets.start + count * cost)
        share = count / len(found.searched)
        if share <= best_share:
            best, best_share = found, share
            if count < _MIN_FOUND:
                break  # another search would cost more than it can save
    return best or Found(range(offsets.start, scan_end), None)


class Hits:
    """Collects about ``max_bytes`` of the records at ``offsets``, a search's result up to ``end``.

    Attributes:
        records: those with the event times of ``wanted``.
    """

    def __init__(
        self, offsets: Sequence[int], end: int, max_bytes: int, wanted: ReadFilter | None
    ) -> None:
        self.records: list[EncodedRecord] = []
        self._offsets = offsets
        self._end = end
        self._max_bytes = max_bytes
        self._times = None if wanted is None else wanted.times
        self._count = self._size_bytes = 0

    @property
    def next_offset(self) -> int:
        """Where the reader continues after ``records``."""
        return self._offsets[self._count] if self._count < len(self._offsets) else self._end

    def next_entries(self) -> list[Entry]:
        """What to read next: as much as fits, by the sizes so far. Empty: the step is complete."""
        room_bytes = self._max_bytes - self._size_bytes
        if room_bytes <= 0:
            return []
        count = _MIN_FOUND
        if self._size_bytes:
            count = min(1 + room_bytes * self._count // self._size_bytes, _MAX_ENTRIES)
        offsets = self._offsets[self._count : self._count + count]
        return [Entry(-1, Offset(offset), False) for offset in offsets]

    def add(self, records: Iterable[EncodedRecord], count: int) -> None:
        """Take the records that compaction has left of the next ``count`` entries."""
        for record in records:
            message, offset, _, _ = record
            if self._size_bytes >= self._max_bytes:
                self._count = bisect_left(self._offsets, offset)
                return
            self._size_bytes += len(message)
            if self._times is None or decoded(*record).event_time_ms in self._times:
                self.records.append(record)
        self._count += count
