"""Joins the pages of a query into the records that it had at one moment. It does no I/O.

    load = QueryLoad(items)
    while load.next is not None:
        load.take(log.read_query(load.next))

The moment is that of the last page. Records can only leave the earlier pages. Each page tells which
have expired, and for the deleted ones the load asks for their witnesses at the end
(``queries.py``). If one is gone, it reads again from there.
"""

from bisect import bisect_left
from itertools import islice
from operator import attrgetter
from typing import Final

from quorumlog.errors import Unavailable
from quorumlog.log.key_index.queries import Items, QueryPage, QueryRead
from quorumlog.log.key_index.reading import decoded
from quorumlog.types import VersionedRecord

_WITNESSES_PER_READ: Final = 1000
_MAX_ATTEMPTS: Final = 50

_OFFSET: Final = attrgetter("offset")


class QueryLoad:
    """The state of one load.

    Attributes:
        next: the read whose result :meth:`take` needs. None: the load is complete.
        records: the result, oldest first.
        end_offset: that of the log at the moment of the result.
    """

    def __init__(self, items: Items) -> None:
        self._items = items
        self.next: QueryRead | None = QueryRead(items)
        self.records: list[VersionedRecord] = []
        self.end_offset = 0
        self._unverified: dict[bytes, int] = {}
        self._attempts = 1

    def take(self, page: QueryPage) -> None:
        """Raises Unavailable if deletions overtake each attempt."""
        read, records = self.next, self.records
        if read is None:
            return
        if page.deleted_key is not None:
            self._go_back(page.deleted_key, read.witnesses[page.deleted_key], page.start_offset)
            return
        if read.items:
            if records:
                del records[: bisect_left(records, page.start_offset, key=_OFFSET)]
            if not page.has_more:
                self._unverified = {each.key: each.offset for each in records[::-1] if each.key}
                self.end_offset = page.end_offset
            records += [decoded(*stored) for stored in page.records]
            if page.has_more:
                self.next = read.after(page)
                return
        witnesses = dict(islice(self._unverified.items(), _WITNESSES_PER_READ))
        for key in witnesses:
            del self._unverified[key]
        self.next = QueryRead((), witnesses=witnesses) if witnesses else None

    def _go_back(self, key: bytes, offset: int, start_offset: int) -> None:
        """Plan a later moment, because the witness of ``key`` at ``offset`` is gone."""
        if self._attempts == _MAX_ATTEMPTS:
            raise Unavailable(
                f"events of the query were deleted during each of {_MAX_ATTEMPTS} attempts to load "
                f"it, at last in stream {key.decode(errors='replace')!r}: use a narrower query, or "
                "`read`, whose events need not be of one moment"
            )
        self._attempts += 1
        start = self.end_offset if offset < start_offset else offset
        del self.records[bisect_left(self.records, start, key=_OFFSET) :]
        self.next = QueryRead(self._items, start)
