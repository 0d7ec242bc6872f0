"""Reads an embedded or a followed log by pages (``log/format/page.py``), without an object for each
batch.

Pages know neither files nor the outcomes of transactions. So :func:`paged` ends before damaged or
transactional batches, and its caller continues with single batches. Their reader names the file and
the byte position of the damage, and hides the records that are not committed.
"""

from collections.abc import Generator, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from quorumlog.errors import Corrupt, ProtocolError
from quorumlog.log.format.batch import HEAD_FLAGS_AT, TRANSACTIONAL, without_holes
from quorumlog.log.reading.reader import Fetched
from quorumlog.types import Index, Record

if TYPE_CHECKING:
    from quorumlog.log.format.page import Page

MIN_PAGED_RECORDS: Final = 32
"""Fewer records are read faster as single batches. So a reader that keeps up needs no pages."""


class PageSource(Protocol):
    """The method of ``ReadableLog`` that pages need."""

    def stream_records(
        self, first_index: int, end_offset: int, first_bytes: int
    ) -> Iterator[tuple[Fetched, Index]]: ...


class Paged(NamedTuple):
    """The verified pages of one read of the disk, and where the next read begins.

    Attributes:
        next_index: None if ``next_offset`` is inside a batch.
    """

    pages: "list[Page]"
    next_offset: int
    next_index: Index | None
    size_bytes: int


def paged(
    source: PageSource, index: int, offset: int, limit: int, first_bytes: int
) -> Generator[Paged, None, None]:
    """The pages with the records ``[offset, limit)``, or with the first ones of them. Blocks.

    Args:
        index: of the batch with ``offset``, or of one without records before it.
        first_bytes: as for ``ReadableLog.stream``.

    Raises:
        IndexOutOfRange: the next records were deleted.
        StorageError, LogFenced, Closed
    """
    # Opening a log imports this module, and many programs only append.
    from quorumlog.log.format.page import pages_of

    with suppress(Corrupt, ProtocolError):
        for fetched, next_index in source.stream_records(index, limit, first_bytes):
            data = fetched.data
            if not fetched.is_plain:
                data = without_holes(data, offset, fetched.next_offset)
            end = min(fetched.next_offset, limit)
            # A view is the beginning of what was read. The pages stop before the rest, so a large
            # batch need not be copied.
            stored = data.obj if isinstance(data, memoryview) else data
            pages = list(pages_of(bytes(stored), offset, end))
            if any(map(_has_transactional, pages)):
                return
            offset = end
            is_whole = offset == fetched.next_offset
            yield Paged(pages, offset, next_index if is_whole else None, len(data))
            if offset == limit:
                return


def _has_transactional(page: "Page") -> bool:
    return not page.is_plain and any([head[HEAD_FLAGS_AT] & TRANSACTIONAL for head in page.heads])


def records_of(page: "Page") -> Iterator[Iterator[Record]]:
    """The records of ``page``, in runs of as many batches as can be decoded together.

    Raises:
        InvalidBatch, CodecUnavailable: after the records of the earlier batches.
    """
    from quorumlog.log.format.record_columns import RecordColumns

    offset = page.start
    while offset < page.next_offset:
        columns = RecordColumns.of_page(page, offset)
        yield columns.records()
        offset = columns.end
