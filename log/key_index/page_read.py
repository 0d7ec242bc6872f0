"""The rules of a read by key: which records make a page, and when that is of one moment.

A :class:`PageRead` takes three steps: ``query`` asks the index, the resulting ``PageReader`` reads
the records, and ``finish`` checks that they still belong together. ``run`` takes them all. Nothing
here has a thread, a task or a lock, so the same read serves everywhere:

- An embedded log runs it in the calling thread.
- A node runs it in the event loop, where a step that needs the disk raises WouldBlock
  (``runtime/cached_reads.py``). It repeats that step in a thread.
- A program's thread runs it on the files of an exclusive directory, or leaves it to the node.

``paging.py`` joins the pages of a longer read.
"""

from abc import ABC, abstractmethod
from collections.abc import Hashable, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple

from quorumlog.errors import Corrupt, OffsetOutOfRange
from quorumlog.log.key_index.index import IndexBehind, KeyIndex
from quorumlog.log.key_index.paging import MAX_PAGE_RECORDS, KeyRead, RecordPage
from quorumlog.log.key_index.reading import NO_VERSION, EncodedRecord, Find, PageReader, decoded
from quorumlog.log.key_index.recent import Committed, RecentKeys
from quorumlog.log.key_index.store import Entry
from quorumlog.types import MAX_VERSION, PAGE_BYTES

SHORT_RECORDS: Final = 32

_KEYS_PER_QUERY: Final = 32
"""Few, because a key can be as large as a record."""


class LongRead(Exception):
    """A read that has to be short would need more than ``SHORT_RECORDS`` records of the log."""


class StartMoved(IndexBehind):
    """Records were deleted since ``committed`` was taken, and others may have been appended before
    that. The read needs a new one, or it would join two moments."""


class EarlierPage(NamedTuple):
    """All records that a forward read has found, and its ``PageRead.stamp``. While the index has
    that stamp, the same read begins with the same records."""

    records: Sequence[EncodedRecord]
    stamp: Hashable


class Reading(ABC):
    """The steps of a read. They raise IndexBehind, and the errors of the log.

    Attributes:
        committed: the page is at least as new as this.
        stamp: the ``removal_stamp`` of the index before the last query.
    """

    __slots__ = ("_recent", "committed", "stamp")

    _recent: RecentKeys
    committed: Committed
    stamp: Hashable

    @abstractmethod
    def query(self) -> PageReader:
        """Find the entries of the page, and return the reader for their records."""

    @abstractmethod
    def finish(self, reader: PageReader) -> RecordPage | None:
        """The page with what ``reader`` has read. None: query again."""

    @abstractmethod
    def skip_to(self, offset: int) -> None:
        """Let the next query omit the records before ``offset``, which cannot be read."""

    def run(self, find: Find) -> RecordPage:
        """Take all steps. Raises OffsetOutOfRange for a record that only the bucket has."""
        while True:
            reader = self.query()
            try:
                reader.read_all(find)
            except OffsetOutOfRange as error:
                if error.offset >= self._recent.index.start_offset:
                    raise
                continue
            except Corrupt:
                if not reader.records:  # otherwise the next page raises it
                    raise
            page = self.finish(reader)
            if page is not None:
                return page


class PageRead(Reading):
    """One :class:`KeyRead`."""

    __slots__ = ("_earlier", "_end_offset", "_entries", "_is_short", "_limit", "_older", "_read")

    def __init__(
        self,
        recent: RecentKeys,
        committed: Committed,
        read: KeyRead,
        earlier: EarlierPage | None = None,
        *,
        is_short: bool = False,
    ) -> None:
        """With ``is_short``, it raises LongRead."""
        self._recent = recent
        self.committed = committed
        self._read = read
        self._limit = min(read.max_records or MAX_PAGE_RECORDS, MAX_PAGE_RECORDS)
        self._earlier = earlier if earlier and len(earlier.records) < self._limit else None
        self._is_short = is_short
        self._entries: Sequence[Entry] = ()
        self._end_offset = 0

    def query(self) -> PageReader:
        index, earlier = self._recent.index, self._earlier
        while True:
            stamp = self.stamp = index.removal_stamp
            self._older = earlier.records if earlier and earlier.stamp == stamp else ()
            if self._find_entries() and (not self._older or stamp == index.removal_stamp):
                break
        if index.start_offset != self.committed.start_offset:
            raise StartMoved
        return PageReader(self._entries)

    def _find_entries(self) -> bool:
        """Find the entries after ``_older``, and the end of the key. False: they are of different
        moments."""
        key, version, reverse, _, min_offset = self._read
        find = partial(self._recent.entries, self.committed, key, min_offset=min_offset)
        count = self._limit - len(self._older)
        if self._older:
            _, _, _, last_version = self._older[-1]
            version = last_version + 1
        if self._is_short:
            count = min(count, SHORT_RECORDS + 1)
        entries = self._entries = find(version, count, reverse=reverse)
        self._end_offset = 0
        if self._is_short and len(entries) > SHORT_RECORDS:
            raise LongRead
        if reverse or not entries or self._limit == 1:
            return True
        if len(entries) < count:
            self._end_offset = entries[-1].offset + 1
            return True
        newest = find(MAX_VERSION, 1, reverse=True)
        self._end_offset = newest[0].offset + 1 if newest else 0
        return find(version, 1, reverse=False) == entries[:1]

    def finish(self, reader: PageReader) -> RecordPage | None:
        entries, records, count = self._entries, reader.records, reader.count
        has_more = count < len(entries) or len(self._older) + count == self._limit
        if len(records) < count:
            if not self._may_skip(entries[:count], records):
                return None
            if has_more and not records and not self._older:
                # An empty page would end the read.
                version = entries[count - 1].version + (-1 if self._read.reverse else 1)
                self._read = self._read._replace(version=version)
                return None
        return RecordPage([*self._older, *records], has_more, self._end_offset if has_more else 0)

    def _may_skip(self, entries: Sequence[Entry], records: Sequence[EncodedRecord]) -> bool:
        """Whether the page holds without the records that are missing. After a removal, it might
        have some records of one deletion, and lack the others."""
        index = self._recent.index
        found = {offset for _, offset, _, _ in records}
        last_missing = max(entry.offset for entry in entries if entry.offset not in found)
        if not index.may_lack_record(last_missing, self.stamp):
            raise IndexBehind
        return self.stamp == index.removal_stamp

    def skip_to(self, offset: int) -> None:
        self._read = self._read._replace(min_offset=max(self._read.min_offset, offset))
        self._earlier = None


class IdRead(PageRead):
    """A read whose page has the record with an id, if a read of its key would return that. It first
    reads the record that the id leads to, and then asks for that record by its key."""

    __slots__ = ("_offset", "_record_id")

    def __init__(self, recent: RecentKeys, committed: Committed, record_id: bytes) -> None:
        super().__init__(recent, committed, KeyRead(b"", max_records=2))
        self._record_id = record_id
        self._offset: int | None = None
        """Set when the key is known."""

    def _find_entries(self) -> bool:
        if self._offset is not None:
            return super()._find_entries()
        index, last_index = self._recent.index, self.committed.last_index
        offset = index.ask(partial(index.offset_of, self._record_id), last_index)
        self._entries = ()
        if offset is not None and offset >= self._read.min_offset:
            self._entries = [Entry(NO_VERSION, offset, False)]
        return True

    def finish(self, reader: PageReader) -> RecordPage | None:
        page = super().finish(reader)
        if page is None or not page.records:
            return page
        record = decoded(*page.records[0])
        if self._offset is not None:
            return RecordPage(page.records if record.offset == self._offset else [], False)
        self._offset, self._limit = record.offset, 1
        self._read = KeyRead(record.key or b"", min_offset=record.offset)
        return None


def present_keys(
    index: KeyIndex, prefix: bytes, after: bytes | None, limit: int
) -> tuple[Sequence[bytes], bytes | None]:
    """A page of the keys whose newest record has a value, among the next ``limit`` keys. Also the
    key after which to continue, if there may be more. A query for ``KeyIndex.ask``."""
    kept: list[bytes] = []
    size_bytes = 0
    for count, key in enumerate(_keys(index, prefix, after), 1):
        newest = index.newest(key)
        if newest is not None and not newest.is_tombstone:
            kept.append(key)
        size_bytes += len(key)
        if count == limit or size_bytes >= PAGE_BYTES:
            return kept, key
    return kept, None


def _keys(index: KeyIndex, prefix: bytes, after: bytes | None) -> Iterator[bytes]:
    while True:
        found = index.keys(prefix, after, _KEYS_PER_QUERY)
        yield from found
        if len(found) < _KEYS_PER_QUERY:
            return
        after = found[-1]
