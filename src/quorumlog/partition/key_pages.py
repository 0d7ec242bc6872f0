"""The records of the keys that were read last.

An event store reads a *stream*, the records of one key, before each append to it. Each of these
records is usually a batch of its own. With the result of the last read, the node has to find and
parse only the records after it.

The result of one read of a key is a *page*. :class:`KeyPages` limits the memory of all pages of a
node. A partition uses them through :class:`IndexPages`, which decides whether a page is valid.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass
from typing import Final

from quorumlog.log.key_index.index import KeyIndex
from quorumlog.log.key_index.reading import EncodedRecord

MAX_BYTES: Final = 4 * 1024 * 1024
"""Of all pages of a node. Beyond it, those that were stored first are dropped."""
MAX_PAGE_BYTES: Final = 512 * 1024
"""Enough for a full response of small events. A larger page would replace too many others."""
KEPT_S: Final = 10.0
"""All pages are dropped this long after the first was stored. So a program can keep many idle
directories open, and deleted records do not stay in memory."""

_OVERHEAD_BYTES: Final = 200
"""What Python needs for a record or a key, in addition to its bytes."""

_Read = Callable[[bytes, int, int, bool, int], Awaitable[tuple[list[EncodedRecord], bool]]]
"""Takes ``key``, ``version``, ``limit``, ``reverse`` and ``min_offset``. Returns the records, and
whether there may be more."""


@dataclass(slots=True)
class KnownPage:
    """All records that a read of a key has found, oldest first.

    Attributes:
        start: the version and the lowest offset at which the read began.
        deleted: a value that changes whenever the key index deletes records, taken before the
            read. While it stays the same, another read from ``start`` begins with the same
            records.
        size_bytes: the memory that the page takes.
    """

    start: Hashable
    deleted: Hashable
    records: list[EncodedRecord]
    size_bytes: int

    @staticmethod
    def empty(key: bytes, start: Hashable, deleted: Hashable) -> "KnownPage":
        return KnownPage(start, deleted, [], len(key) + 2 * _OVERHEAD_BYTES)

    def extended(self, newer: list[EncodedRecord]) -> "KnownPage":
        size_bytes = self.size_bytes
        for encoded, _, _, _ in newer:
            size_bytes += len(encoded) + _OVERHEAD_BYTES
        return KnownPage(self.start, self.deleted, self.records + newer, size_bytes)


class KeyPages:
    """The cache of the known pages of all partitions of a node. Called in the event loop, but
    any thread may ``get`` a page, which never changes."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self._pages: OrderedDict[Hashable, KnownPage] = OrderedDict()
        self.get = self._pages.get
        self._clearing: asyncio.TimerHandle | None = None

    def put(self, name: Hashable, page: KnownPage) -> None:
        """Keep ``page`` in place of the one with this name, unless it is too large."""
        replaced = self._pages.pop(name, None)
        if replaced is not None:
            self.size_bytes -= replaced.size_bytes
        if page.size_bytes > MAX_PAGE_BYTES:
            return
        if self._clearing is None:
            self._clearing = asyncio.get_running_loop().call_later(KEPT_S, self.clear)
        self._pages[name] = page
        self.size_bytes += page.size_bytes
        while self.size_bytes > MAX_BYTES:
            _, oldest = self._pages.popitem(last=False)
            self.size_bytes -= oldest.size_bytes

    def clear(self) -> None:
        """Drop all pages."""
        if self._clearing is not None:
            self._clearing.cancel()
        self._pages.clear()
        self.size_bytes, self._clearing = 0, None


class IndexPages:
    """The pages of one key index. None of them outlives a deletion that the index has applied."""

    def __init__(self, pages: KeyPages, index: KeyIndex) -> None:
        self._pages = pages
        self._index = index
        self._owner = object()
        """Not the index itself, because its pages stay in the cache after it is closed."""

    def first_records(
        self, key: bytes, version: int, limit: int, min_offset: int
    ) -> list[EncodedRecord]:
        """The known records with which this read begins, fewer than ``limit``. For any thread."""
        page = self._valid_page(key, (version, min_offset), limit)
        return [] if page is None else page.records

    async def read(
        self, key: bytes, version: int, limit: int, min_offset: int, from_log: _Read
    ) -> tuple[list[EncodedRecord], bool]:
        """Read forwards, with ``from_log`` for the records that are not known, and keep them."""
        start = (version, min_offset)
        page = self._valid_page(key, start, limit)
        if page is not None:
            _, _, _, last_version = page.records[-1]
            rest = limit - len(page.records)
            newer, has_more = await from_log(key, last_version + 1, rest, False, min_offset)
            # That read may have waited for the index to apply a deletion.
            if page.deleted == self._index.removal_stamp:
                return self._extend(key, page, newer, has_more), has_more
        page = KnownPage.empty(key, start, self._index.removal_stamp)
        records, has_more = await from_log(key, version, limit, False, min_offset)
        return self._extend(key, page, records, has_more), has_more

    def _valid_page(self, key: bytes, start: tuple[int, int], limit: int) -> KnownPage | None:
        page = self._pages.get((self._owner, key))
        if page is None or page.start != start or len(page.records) >= limit:
            return None
        return page if page.deleted == self._index.removal_stamp else None

    def _extend(
        self, key: bytes, page: KnownPage, newer: list[EncodedRecord], has_more: bool
    ) -> list[EncodedRecord]:
        """Return the records of ``page`` and ``newer``, and keep them for the next read."""
        if not newer:
            return page.records
        page = page.extended(newer)
        # A single record may be a tombstone. When compaction removes it, the versions of its key
        # begin again, and the index counts that deletion only a moment later.
        if not has_more and len(page.records) > 1:
            self._pages.put((self._owner, key), page)
        return page.records
