"""Reads the records of a log, oldest or newest first.

``read`` of an embedded log, of an ``AsyncLog`` and of a follower all use this module. A log stores
its records in *batches*, and numbers batches by *index* and records by *offset*. Reading has two
steps: fetching a list of batches, which blocks on the disk, and decoding their records. The steps
are separate functions, so that an ``AsyncLog`` can run only the first on a thread.

Forwards these are :meth:`Cursor.lists` and :meth:`Cursor.of_batch`. Backwards they are
:func:`lists_backward` and :func:`newest_first`.
"""

from collections.abc import Callable, Generator, Iterator
from datetime import datetime
from typing import Final, Protocol, TypeVar

from quorumlog.errors import IndexOutOfRange, InvalidArgument, OffsetOutOfRange
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.format.batch import Batch, Kind
from quorumlog.log.format.records import decode_records
from quorumlog.runtime.complete_reads import complete_read
from quorumlog.scalars import argument, whole
from quorumlog.types import PAGE_BYTES, Index, Offset, Record, Start, VersionedRecord

Item = TypeVar("Item", bytes, VersionedRecord)

_FIRST_BYTES: Final = 4096
"""Size of the first read. Each further read is as large as all before it together: a program that
takes one record does not wait for a thousand, and one that takes all records soon reads in large
chunks."""

_BACKWARD_BYTES: Final = 256 * 1024


class Source(Protocol):
    """The methods of ``ReadableLog`` that reading needs."""

    @property
    def start_offset(self) -> Offset: ...

    def index_of_offset(self, offset: int) -> Index: ...

    def stream(self, first_index: int, first_bytes: int) -> Iterator[list[Batch]]: ...

    def batches_before(self, index: int, max_bytes: int) -> list[Batch]: ...

    def scan(self, start: int, end: int, wanted: ReadFilter) -> tuple[list[Batch], int]: ...

    def scan_backward(
        self, start: int, end: int, wanted: ReadFilter
    ) -> tuple[list[Batch], int]: ...


def checked_range(
    start: int | str | None,
    end: int | None,
    log_range: tuple[Offset, Offset],
    *,
    follow: bool,
    reverse: bool,
) -> tuple[int, int | None]:
    """Where a read begins and ends, in a log with the offsets ``log_range``.

    Raises:
        InvalidArgument, OffsetOutOfRange: see :meth:`quorumlog.EmbeddedLog.read`.
    """
    if follow and reverse:
        raise InvalidArgument(
            "follow and reverse must not both be set: a read either follows the log or goes "
            "backwards"
        )
    first, next_offset = log_range
    if isinstance(start, str):
        if start not in ("earliest", "latest"):
            raise InvalidArgument(
                f"a start must be 'earliest', 'latest', a whole number or a datetime, not {start!r}"
            )
        start = first if start == "earliest" else next_offset
    begin = first if start is None else whole("start", start)
    if not first <= begin <= next_offset:
        raise OffsetOutOfRange(begin, first, next_offset)
    stop = None if end is None else whole("end", end)
    if reverse:
        stop = next_offset if stop is None else min(stop, next_offset)
    return begin, stop


def resolved(start: Start | None, offset_for_time: Callable[[datetime], int]) -> int | str | None:
    """``start``, with an offset in place of a time."""
    start = argument(start)
    return offset_for_time(start) if isinstance(start, datetime) else start


class Cursor:
    """The place of one reader that goes forwards. It continues from there without a search."""

    def __init__(self, source: Source, offset: int, wanted: ReadFilter | None = None) -> None:
        self._source = source
        self._wanted = wanted
        self._index: Index | None = None
        """The index of the batch with ``offset``. None: it has to be searched."""
        self._read_bytes = 0
        """The size of all batches so far, which is the size of the next read."""
        self.offset = offset
        """The offset of the next record to read."""

    def records(self, limit: int) -> Iterator[Record]:
        """The records ``[offset, limit)``. Take all of them before the next call.

        Raises:
            OffsetOutOfRange: the records were deleted during the read.
            Corrupt, StorageError, LogFenced, Closed
        """
        for batches in self.lists(limit):
            for batch in batches:
                yield from self.of_batch(batch, limit)

    def lists(self, limit: int) -> Generator[list[Batch], None, None]:
        """The batches from the one that contains ``offset`` to at least ``limit``, in lists.

        Blocks. Pass each batch to ``of_batch`` before you ask for the next list. With a filter,
        batches have only the matching records, and a list may be empty.
        """
        while self._wanted is not None and self.offset < limit:
            batches, offset = self._source.scan(self.offset, limit, self._wanted)
            if offset == self.offset:
                return  # a follower has found an open transaction
            yield batches
            self.offset = offset
        if self.offset >= limit:
            return
        try:
            if self._index is None:
                self._index = self._source.index_of_offset(self.offset)
            for batches in self._source.stream(self._index, max(self._read_bytes, _FIRST_BYTES)):
                yield batches
                if self.offset >= limit:
                    return
        except IndexOutOfRange as error:
            raise OffsetOutOfRange(self.offset, self._source.start_offset, limit) from error

    def of_batch(self, batch: Batch, limit: int) -> Iterator[Record]:
        """The records of ``batch`` in ``[offset, limit)``, each decoded on demand."""
        header = batch.header
        if header.base_offset >= limit:
            return
        if header.kind is Kind.RECORDS:
            records = decode_records(header, batch.body, self.offset)
            if header.next_offset <= limit:
                yield from records
            else:
                yield from until(records, limit)
                # The batch continues beyond the limit, so its index stays for the next call.
                self.offset = limit
                return
        self.offset = max(self.offset, header.next_offset)
        self._index = header.next_index
        self._read_bytes += header.size_bytes


def until(records: Iterator[Record], end: int) -> Iterator[Record]:
    """The records before offset ``end``."""
    for record in records:
        if record.offset >= end:
            return
        yield record


def take_page(items: Iterator[Item], count: int) -> tuple[list[Item], bool]:
    """Up to ``count`` records or keys, fewer if they are large, and whether more may follow."""
    page: list[Item] = []
    size_bytes = 0
    for item in items:
        page.append(item)
        size_bytes += len(item) if isinstance(item, bytes) else len(item.value or b"")
        if len(page) == count or size_bytes >= PAGE_BYTES:
            return page, True
    return page, False


@complete_read
def backward(
    source: Source, start: int, end: int, wanted: ReadFilter | None = None
) -> Iterator[Record]:
    """The records ``[start, end)``, newest first. Ends early if older ones were deleted.

    Each batch is decoded as a whole.

    Raises:
        Corrupt, StorageError, LogFenced, Closed
    """
    for batches in lists_backward(source, start, end, wanted):
        for batch in reversed(batches):
            yield from newest_first(batch, start, end)


def lists_backward(
    source: Source, start: int, end: int, wanted: ReadFilter | None = None
) -> Generator[list[Batch], None, None]:
    """The batches that contain the offsets ``[start, end)``, and some around them.

    The newest list comes first. Within a list, the oldest batch comes first. With a filter, a list
    may be empty. Blocks.
    """
    if wanted is not None:
        while True:
            log_start = source.start_offset
            if max(start, log_start) >= end:
                return
            try:
                batches, end = source.scan_backward(start, end, wanted)
            except OffsetOutOfRange:
                if source.start_offset == log_start:
                    raise
                continue  # some records of this step were deleted, perhaps not all
            yield batches
    if start >= end:
        return
    index = Index(source.index_of_offset(end - 1) + 1)
    max_bytes = _FIRST_BYTES
    while batches := _batches_before(source, index, max_bytes):
        yield batches
        first = batches[0].header
        if first.base_offset <= start:
            return
        index = first.index
        max_bytes = min(2 * max_bytes, _BACKWARD_BYTES)


def _batches_before(source: Source, index: int, max_bytes: int) -> list[Batch]:
    """Some batches before ``index``, oldest first. Empty if they were deleted."""
    try:
        return source.batches_before(index, max_bytes)
    except IndexOutOfRange:
        return []


def newest_first(batch: Batch, start: int, end: int) -> list[Record]:
    """The records of ``batch`` in ``[start, end)``, newest first."""
    header = batch.header
    if header.kind is not Kind.RECORDS or not start < header.next_offset:
        return []
    return list(until(decode_records(batch.header, batch.body, start), end))[::-1]
