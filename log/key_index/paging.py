"""Reads the records of one key in pages, which together are of one moment.

A log answers one :class:`KeyRead` with one :class:`RecordPage`, which is of one moment itself.
Between two pages, the key can get new records, and lose its oldest ones. :class:`KeyCursor` plans
the reads, for embedded logs and for clients, and ``key_reads.py`` makes them::

    cursor = KeyCursor(key)
    while cursor.next is not None:
        records += cursor.take(log.read_page(cursor.next))

The first page names the newest record of the key, and the cursor ends there. Every deletion removes
the oldest records first. So if the versions of the pages are consecutive, they are the records that
the key had at the first page. Otherwise the cursor holds the page, and asks for a record before
the gap. If that is gone, a deletion has overtaken the reader. If not, a repair has lost the missing
ones.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from quorumlog.log.key_index.reading import EncodedRecord
from quorumlog.types import MAX_VERSION, PAGE_BYTES

MAX_PAGE_RECORDS: Final = 1000
FIRST_PAGE_RECORDS: Final = 100
SHORT_PAGE_RECORDS: Final = 32
"""First pages of a read that the program may not finish. The short one is for a log in this
process, where a further page costs no round trip."""
_MAX_GROWTH: Final = 4
"""Pages grow in steps, because the next records may be far larger."""


class KeyRead(NamedTuple):
    """A request for the records of ``key`` from ``version`` on, or back from it with ``reverse``.

    Attributes:
        max_records: 0 means ``MAX_PAGE_RECORDS``. A page also ends at about ``PAGE_BYTES``.
        min_offset: omit the records before this offset.
    """

    key: bytes
    version: int = 0
    reverse: bool = False
    max_records: int = 0
    min_offset: int = 0


@dataclass(slots=True)
class RecordPage:
    """The result of a :class:`KeyRead`. The oldest record of a key may be a tombstone.

    Attributes:
        has_more: there may be more records after these.
        end_offset: the offset after the newest record of the key. 0: not known. It is set for a
            forward read with ``has_more``.
    """

    records: Sequence[EncodedRecord]
    has_more: bool
    end_offset: int = 0


class Overtaken(Exception):
    """The next records of a read were deleted. The last one that it has returned is at
    ``last_offset``."""

    def __init__(self, last_offset: int) -> None:
        super().__init__(last_offset)
        self.last_offset = last_offset


class _Held(NamedTuple):
    """A page that is valid only if the key still has the record ``witness``."""

    read: KeyRead
    page: RecordPage
    witness: EncodedRecord

    def probe(self) -> KeyRead:
        return self.read._replace(version=_version_of(self.witness), max_records=1)


class KeyCursor:
    """The state of one read of a key. It does no input or output.

    Attributes:
        next: the read whose result :meth:`take` needs. None: there are no more records.
    """

    __slots__ = ("_end_offset", "_held", "_is_whole", "_last", "next")

    def __init__(
        self,
        key: bytes,
        version: int | None = None,
        *,
        reverse: bool = False,
        first_count: int = FIRST_PAGE_RECORDS,
        min_offset: int = 0,
        is_whole: bool = True,
    ) -> None:
        """
        Args:
            version: the first one. None: the oldest, or with ``reverse`` the newest.
            first_count: the most records in the first page.
            is_whole: with False, or with ``reverse``, the read omits the records that are deleted
                meanwhile. A forward read then also has those that are appended meanwhile.
        """
        if version is None:
            version = MAX_VERSION if reverse else 0
        self.next: KeyRead | None = KeyRead(key, version, reverse, first_count, min_offset)
        self._is_whole = is_whole and not reverse
        self._end_offset = 0
        self._last: EncodedRecord | None = None
        self._held: _Held | None = None

    def limit_page(self, count: int) -> None:
        """Let the next page have at most ``count`` records."""
        if self.next is not None and count < self.next.max_records:
            self.next = self.next._replace(max_records=count)

    def take(self, page: RecordPage) -> Sequence[EncodedRecord]:
        """The records that follow the earlier ones, given the result of ``next``. There may be none
        although the read continues. Raises Overtaken."""
        read = self.next
        if read is None:
            return ()
        if self._held is not None:
            return self._release(self._held, page)
        if not self._is_whole:
            return self._advance(read, page)
        witness = self._last
        if witness is None:
            if not page.records:
                return self._advance(read, page)
            witness, self._end_offset = page.records[0], page.end_offset
        if is_consecutive(page.records) and (self._last is None or self._follows(read, page)):
            return self._advance(read, page)
        self._held = _Held(read, page, witness)
        self.next = self._held.probe()
        return ()

    def _follows(self, read: KeyRead, page: RecordPage) -> bool:
        """A key whose records are all gone begins at version 0 again, so the offset counts too."""
        if not page.records:
            return False
        first = page.records[0]
        return _version_of(first) == read.version and _offset_of(first) < self._end_offset

    def _release(self, held: _Held, answer: RecordPage) -> Sequence[EncodedRecord]:
        """Continue with the ``answer`` to a question about the held page."""
        offset = _offset_of(answer.records[0]) if answer.records else -1
        self._held = None
        if offset == _offset_of(held.witness):
            return self._advance(held.read, held.page)
        if self._last is not None:
            raise Overtaken(_offset_of(self._last))
        self.next = held.read  # nothing was returned yet, so the read begins again
        return ()

    def _advance(self, read: KeyRead, page: RecordPage) -> Sequence[EncodedRecord]:
        records, end_offset, last = page.records, self._end_offset, self._last
        self.next = None
        if not records:
            return records
        if read.reverse and last is not None and _offset_of(records[0]) > _offset_of(last):
            return ()  # the key has begun at version 0 again
        if 0 < end_offset <= _offset_of(records[-1]) + 1:
            return [record for record in records if _offset_of(record) < end_offset]
        if page.has_more:
            self._last = records[-1]
            version = _version_of(self._last) + (-1 if read.reverse else 1)
            size_bytes = sum([len(encoded) for encoded, _, _, _ in records])
            count = min(fitting_count(len(records), size_bytes), _MAX_GROWTH * read.max_records)
            if version >= 0:
                self.next = read._replace(version=version, max_records=count)
        return records


def is_consecutive(records: Sequence[EncodedRecord]) -> bool:
    """Whether no version is missing in a page."""
    return not records or abs(_version_of(records[-1]) - _version_of(records[0])) < len(records)


def fitting_count(count: int, size_bytes: int) -> int:
    """The number of items that fill a page, if they are like ``count`` others of ``size_bytes``."""
    return min(1 + PAGE_BYTES * count // (size_bytes + 1), MAX_PAGE_RECORDS)


def _offset_of(record: EncodedRecord) -> int:
    _, offset, _, _ = record
    return offset


def _version_of(record: EncodedRecord) -> int:
    _, _, _, version = record
    return version
