"""Joins the pages of a query into the records that it had at one moment. It does no I/O.

    load = QueryLoad(items)
    while load.next is not None:
        load.take(log.read_query(load.next))

The moment is that of the last page. Records can only leave the earlier pages, so the load then asks
for their witnesses (``queries.py``). If one is deleted, or has expired, it begins again.
"""

from itertools import islice
from typing import Final

from quorumlog.log.key_index.queries import Items, QueryPage, QueryRead
from quorumlog.log.key_index.reading import decoded
from quorumlog.types import VersionedRecord

_WITNESSES_PER_READ: Final = 1000


class QueryLoad:
    """The state of one load.

    Attributes:
        next: the read whose result :meth:`take` needs. None: the load is complete.
        records: the result, oldest first.
        end_offset: that of the log at the moment of the result.
    """

    def __init__(self, items: Items) -> None:
        self._items = items
        self._begin()

    def _begin(self) -> None:
        self.next: QueryRead | None = QueryRead(self._items)
        self.records: list[VersionedRecord] = []
        self.end_offset = 0
        self._unverified: dict[bytes, int] = {}

    def take(self, page: QueryPage) -> None:
        read, records = self.next, self.records
        if read is None:
            return
        is_expired = bool(records) and records[0].offset < page.start_offset
        if page.deleted_key is not None or (read.items and is_expired):
            self._begin()
            return
        if read.items:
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
