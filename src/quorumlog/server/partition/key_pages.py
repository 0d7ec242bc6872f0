"""The records of the keys that were read last.

An event store reads a *stream*, the records of one key, before each append to it. Each of these
records is usually a batch of its own. With the result of the last read, the node has to find and
parse only the records after it.

The result of one read of a key is a *page*. :class:`KeyPages` limits the memory of all pages of a
node. A partition uses them through :class:`IndexPages`, and ``PageRead`` decides whether one is
still valid.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Hashable
from typing import Final, NamedTuple

from quorumlog.log.key_index.page_read import EarlierPage
from quorumlog.log.key_index.paging import KeyRead, RecordPage

MAX_BYTES: Final = 4 * 1024 * 1024
"""Of all pages of a node. Beyond it, those that were stored first are dropped."""
MAX_PAGE_BYTES: Final = 512 * 1024
"""Enough for a full response of small events. A larger page would replace too many others."""
KEPT_S: Final = 10.0
"""All pages are dropped this long after the first was stored. So a program can keep many idle
directories open, and deleted records do not stay in memory."""

_OVERHEAD_BYTES: Final = 200
"""What Python needs for a record or a key, in addition to its bytes."""


class KnownPage(NamedTuple):
    """``start`` is the version and the lowest offset at which the read of ``page`` began.
    ``size_bytes`` is the memory that it takes."""

    start: Hashable
    page: EarlierPage
    size_bytes: int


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
    """The pages of one key index."""

    def __init__(self, pages: KeyPages) -> None:
        self._pages = pages
        self._owner = object()
        """Not this object, so that the cache keeps nothing of a closed index but its records."""

    def earlier(self, read: KeyRead) -> EarlierPage | None:
        """The last result of the same read. For any thread."""
        known = None if read.reverse else self._pages.get((self._owner, read.key))
        if known is None or known.start != (read.version, read.min_offset):
            return None
        return known.page

    def keep(self, read: KeyRead, page: RecordPage, stamp: Hashable) -> None:
        """Keep ``page``, if it is worth that. ``stamp`` is that of its ``PageRead``."""
        records = page.records
        # A single record may be a tombstone. When compaction removes it, the versions of its key
        # begin again, and the index counts that deletion only a moment later.
        if read.reverse or page.has_more or len(records) < 2:
            return
        name, start = (self._owner, read.key), (read.version, read.min_offset)
        known = self._pages.get(name)
        count, size_bytes = 0, len(read.key) + 2 * _OVERHEAD_BYTES
        if known is not None and (known.start, known.page.stamp) == (start, stamp):
            count, size_bytes = len(known.page.records), known.size_bytes
        if count < len(records):
            size_bytes += sum([len(each) + _OVERHEAD_BYTES for each, _, _, _ in records[count:]])
            self._pages.put(name, KnownPage(start, EarlierPage(records, stamp), size_bytes))
