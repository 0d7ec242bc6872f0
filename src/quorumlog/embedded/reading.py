"""Reads the records of a log, oldest or newest first.

``read`` of an embedded log, of an ``AsyncLog`` and of a follower all use this module. A log stores
its records in batches, and numbers batches by index and records by offset. Reading has two
steps: fetching a list of batches, which blocks on the disk, and decoding their records. The steps
are separate functions, so that an ``AsyncLog`` can run only the first on a thread.

Forwards, :meth:`Cursor.runs` fetches, and its results decode. Backwards the steps are
:func:`lists_backward` and :func:`newest_first`.

A long read goes by pages (``paging.py``). Single batches serve the cases in which the log has to
look at each of them anyway: filters, transactions, damage, and the few new records at its end.
"""

from collections.abc import Callable, Generator, Iterable, Iterator
from datetime import datetime
from itertools import chain, repeat
from typing import Final, Protocol, TypeVar

from quorumlog._base.runtime.complete_reads import complete_read
from quorumlog._base.scalars import argument, whole
from quorumlog.embedded.paging import MIN_PAGED_RECORDS, Paged, PageSource, paged, records_of
from quorumlog.errors import IndexOutOfRange, InvalidArgument, OffsetOutOfRange
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.format.batch import Batch, Kind
from quorumlog.log.format.batch_groups import decode_group, groups_of
from quorumlog.log.format.records import decode_records
from quorumlog.types import PAGE_BYTES, Index, Offset, Record, Start, VersionedRecord

Item = TypeVar("Item", bytes, VersionedRecord)
R = TypeVar("R", Record, VersionedRecord)

_FIRST_BYTES: Final = 4096
"""Size of the first read. Each further read is as large as all before it together: a program that
takes one record does not wait for a thousand, and one that takes all records soon reads in large
chunks."""

_BACKWARD_BYTES: Final = 256 * 1024

_SHORT_READ_BYTES: Final = 32 * 1024
"""So much is read as single batches. A page pays only if the program takes most of its records,
and it has to import protobuf."""

_MAX_COLUMN_RECORDS: Final = 10_000
"""A larger batch is decoded on demand, because one step would take too much time and memory."""


class Source(PageSource, Protocol):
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
        for records in self.runs(limit):
            yield from records

    def runs(self, limit: int) -> Generator[Iterator[Record], None, None]:
        """As :meth:`records`, in runs. Only getting the next run blocks. Its records are decoded on
        demand: take all of them before you ask for the next run."""
        if self._read_bytes < _SHORT_READ_BYTES:
            for batches in self.lists(limit):
                yield self._of_batches(batches, limit)
                is_long = self._read_bytes >= _SHORT_READ_BYTES and self._wanted is None
                # This stream can finish a segment that was deleted meanwhile, and a new one cannot.
                if is_long and self.offset >= self._source.start_offset:
                    break
            else:
                return
        for found in self.pages(limit):
            yield chain.from_iterable(self._decoded(found))
        for batches in self.lists(limit):
            yield self._of_batches(batches, limit)

    def pages(self, limit: int) -> Iterator[Paged]:
        """The records from ``offset`` on, as far as they can be read by pages. Continue with
        :meth:`lists`.

        Blocks. Call :meth:`advance` with each result before you ask for the next one.
        """
        if self._wanted is not None or limit - self.offset < MIN_PAGED_RECORDS:
            return
        try:
            if self._index is None:
                self._index = self._source.index_of_offset(self.offset)
            first_bytes = max(self._read_bytes, _FIRST_BYTES)
            yield from paged(self._source, self._index, self.offset, limit, first_bytes)
        except IndexOutOfRange as error:
            raise OffsetOutOfRange(self.offset, self._source.start_offset, limit) from error

    def advance(self, found: Paged) -> None:
        self.offset, self._index = found.next_offset, found.next_index
        self._read_bytes += found.size_bytes

    def _decoded(self, found: Paged) -> Iterator[Iterator[Record]]:
        for page in found.pages:
            if page and page.counts[-1] > _MAX_COLUMN_RECORDS:  # only the last batch can be large
                for batch in page.batches():
                    records = decode_records(batch.header, batch.body, page.start)
                    yield until(records, page.next_offset)
            else:
                yield from records_of(page)
        self.advance(found)

    def lists(self, limit: int) -> Generator[list[Batch], None, None]:
        """The batches from the one that contains ``offset`` to at least ``limit``, in lists.

        Blocks. Move ``offset`` past each list before you ask for the next list. With a filter,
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

    def _of_batches(self, batches: list[Batch], limit: int) -> Iterator[Record]:
        return chain.from_iterable(map(self._of_batch, batches, repeat(limit)))

    def _of_batch(self, batch: Batch, limit: int) -> Iterator[Record]:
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


def until(records: Iterable[R], end: int) -> Iterator[R]:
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
        yield from newest_first(batches, start, end)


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


def newest_first(batches: list[Batch], start: int, end: int) -> Iterator[Record]:
    """The records of ``batches`` in ``[start, end)``, newest first."""
    for group in reversed(groups_of(batches)):
        if start < group[-1].header.next_offset:
            yield from reversed(list(until(decode_group(group, start), end)))
