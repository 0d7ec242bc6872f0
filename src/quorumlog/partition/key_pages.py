"""The records of the keys that were read last.

An event store reads a *stream*, the records of one key, before each append to it. Each of these
records is usually a batch of its own. With the result of the last read, the node has to find and
parse only the records after it.

The result of one read of a key is a *page*. :mod:`.key_index` keeps the pages here.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Hashable
from dataclasses import dataclass
from typing import Final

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


@dataclass(slots=True)
class KnownPage:
    """All records that a read of a key has found, oldest first.

    Attributes:
        start: the version and the lowest offset at which the read began.
        deleted: a value that changes whenever the key index deletes records, taken before the
            read. While it stays the same, another read from ``start`` begins with the same
            records. The caller compares both fields, and this cache does not.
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
