"""All reads of one key, for any log that can read a page (``paging.py``).

An embedded log and a topic each have one function that answers a ``KeyRead``. Event stores,
aggregates, the gateway and the ``read_key`` of logs and clients derive their reads from it here.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Sequence
from typing import NamedTuple

from quorumlog._base.runtime.complete_reads import complete_read
from quorumlog.log.key_index.paging import (
    MAX_PAGE_RECORDS,
    KeyCursor,
    KeyRead,
    Overtaken,
    RecordPage,
    is_consecutive,
)
from quorumlog.log.key_index.reading import EncodedRecord, decoded
from quorumlog.types import MAX_VERSION, VersionedRecord


class KeyTail(NamedTuple):
    """The newest records of a key, oldest first. ``is_whole``: it has no others."""

    records: list[VersionedRecord]
    is_whole: bool


class AsyncKeyReads:
    """The reads of one log. It has no state of its own."""

    def __init__(self, read_page: Callable[[KeyRead], Awaitable[RecordPage]]) -> None:
        self._read_page = read_page

    async def next_records(self, cursor: KeyCursor) -> Sequence[EncodedRecord]:
        """The next records of ``cursor``. Empty at its end. Raises Overtaken."""
        while cursor.next is not None:
            if records := cursor.take(await self._read_page(cursor.next)):
                return records
        return ()

    @complete_read
    async def records(self, cursor: KeyCursor) -> AsyncGenerator[VersionedRecord, None]:
        """The remaining records of ``cursor``. Raises Overtaken."""
        while records := await self.next_records(cursor):
            for record in records:
                yield decoded(*record)

    async def all_records(self, key: bytes) -> list[EncodedRecord]:
        """The records that ``key`` had at one moment, oldest first."""
        while True:
            cursor = KeyCursor(key, first_count=MAX_PAGE_RECORDS)
            records: list[EncodedRecord] = []
            try:
                while cursor.next is not None:
                    records += cursor.take(await self._read_page(cursor.next))
            except Overtaken:
                continue
            return records

    async def first(
        self, key: bytes, version: int = 0, *, min_offset: int = 0
    ) -> VersionedRecord | None:
        """The oldest record of ``key`` from ``version`` and ``min_offset`` on. If that is a
        tombstone, it has deleted the earlier ones."""
        page = await self._read_page(KeyRead(key, version, max_records=1, min_offset=min_offset))
        return decoded(*page.records[0]) if page.records else None

    async def newest(self, key: bytes) -> VersionedRecord | None:
        page = await self._read_page(KeyRead(key, MAX_VERSION, reverse=True, max_records=1))
        return decoded(*page.records[0]) if page.records else None

    async def tail(self, key: bytes, count: int) -> KeyTail:
        """The newest records of ``key``, at most ``count``, as they were at one moment."""
        page = await self._read_page(KeyRead(key, MAX_VERSION, reverse=True, max_records=count))
        records = [decoded(*record) for record in reversed(page.records)]
        return KeyTail(records, is_whole=not page.has_more and is_consecutive(page.records))

    async def version_at(self, key: bytes, offset: int) -> int:
        """The version of the first record of ``key`` that is not before ``offset``, or else the
        version that its next record gets."""
        # Asked first, or a record that is appended between the two reads would count as earlier.
        newest = await self.newest(key)
        if newest is None:
            return 0
        first = await self.first(key, min_offset=offset) if offset <= newest.offset else None
        return newest.version + 1 if first is None else first.version


class KeyReads:
    """As :class:`AsyncKeyReads`, for a log whose reads block."""

    # tools/blocking.py writes the rest of this class: run `make pages`.

    def __init__(self, read_page: Callable[[KeyRead], RecordPage]) -> None:
        self._read_page = read_page

    def next_records(self, cursor: KeyCursor) -> Sequence[EncodedRecord]:
        """The next records of ``cursor``. Empty at its end. Raises Overtaken."""
        while cursor.next is not None:
            if records := cursor.take(self._read_page(cursor.next)):
                return records
        return ()

    @complete_read
    def records(self, cursor: KeyCursor) -> Generator[VersionedRecord, None]:
        """The remaining records of ``cursor``. Raises Overtaken."""
        while records := self.next_records(cursor):
            for record in records:
                yield decoded(*record)

    def all_records(self, key: bytes) -> list[EncodedRecord]:
        """The records that ``key`` had at one moment, oldest first."""
        while True:
            cursor = KeyCursor(key, first_count=MAX_PAGE_RECORDS)
            records: list[EncodedRecord] = []
            try:
                while cursor.next is not None:
                    records += cursor.take(self._read_page(cursor.next))
            except Overtaken:
                continue
            return records

    def first(self, key: bytes, version: int = 0, *, min_offset: int = 0) -> VersionedRecord | None:
        """The oldest record of ``key`` from ``version`` and ``min_offset`` on. If that is a
        tombstone, it has deleted the earlier ones."""
        page = self._read_page(KeyRead(key, version, max_records=1, min_offset=min_offset))
        return decoded(*page.records[0]) if page.records else None

    def newest(self, key: bytes) -> VersionedRecord | None:
        page = self._read_page(KeyRead(key, MAX_VERSION, reverse=True, max_records=1))
        return decoded(*page.records[0]) if page.records else None

    def tail(self, key: bytes, count: int) -> KeyTail:
        """The newest records of ``key``, at most ``count``, as they were at one moment."""
        page = self._read_page(KeyRead(key, MAX_VERSION, reverse=True, max_records=count))
        records = [decoded(*record) for record in reversed(page.records)]
        return KeyTail(records, is_whole=not page.has_more and is_consecutive(page.records))

    def version_at(self, key: bytes, offset: int) -> int:
        """The version of the first record of ``key`` that is not before ``offset``, or else the
        version that its next record gets."""
        # Asked first, or a record that is appended between the two reads would count as earlier.
        newest = self.newest(key)
        if newest is None:
            return 0
        first = self.first(key, min_offset=offset) if offset <= newest.offset else None
        return newest.version + 1 if first is None else first.version
