"""The result of ``read``: an iterator over records that is also an Arrow stream.

A program either loops over the result, or passes it to Polars, DuckDB or pandas. The second way
must not create a Python object for each record. So the result has two sources for the same records:
an iterator of decoded records, and a function that reads the stored batches from the start of the
read again, as *parts*. :mod:`quorumlog._shared.arrow.frames` turns the parts into columns.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from itertools import chain
from typing import TYPE_CHECKING, Any, Generic, NamedTuple

from quorumlog.embedded.reading import Cursor
from quorumlog.errors import InvalidArgument
from quorumlog.log.format.batch import Batch, Kind
from quorumlog.types import Record, V

if TYPE_CHECKING:
    from pyarrow import RecordBatch, RecordBatchReader

    from quorumlog._shared.arrow.frames import Frames
    from quorumlog.log.format.page import Page


class Part(NamedTuple):
    """Stored batches, of which only the records with offsets in ``[start, end)`` belong to the
    read."""

    page: "Page"
    start: int
    end: int


def parts(cursor: Cursor, end: int | None, log_end: int) -> Iterator[list[Part]]:
    """The batches from ``cursor`` on, in lists that may be empty. Blocks. They stop at ``end``, if
    it is given, and at the latest at ``log_end``."""
    start = cursor.offset
    limit = log_end if end is None else min(end, log_end)
    for found in cursor.pages(limit):
        yield [Part(page, start, limit) for page in found.pages if page]
        cursor.advance(found)
    for batches in cursor.lists(limit):
        yield [Part(page, start, limit) for page in _pages(batches)]
        # No record is decoded here, which would move the cursor.
        if batches:
            cursor.offset = batches[-1].header.next_offset


def _pages(batches: list[Batch]) -> Iterator["Page"]:
    """The RECORDS batches among ``batches`` as pages. The log returns single batches, which it has
    verified, for a filter, a short read, and from a transaction or corruption on."""
    # Not at the top, because a program that only appends does not need it.
    from quorumlog.log.format.page import PAGE_RECORDS, Page

    records = Kind.RECORDS
    kept = [batch for batch in batches if batch.header.kind is records]
    for first in range(0, len(kept), PAGE_RECORDS):
        run = kept[first : first + PAGE_RECORDS]
        yield Page.of_batches(run, run[-1].header.next_offset)


class LogRead(chain[Record[V]]):
    """An iterator over the records of an embedded log. ``read`` returns it.

    Polars, DuckDB and pandas take it as an Arrow stream, with the columns of :meth:`to_arrow`.
    """

    # The base class is `itertools.chain` only because it passes `next` on to the records without
    # running Python code. It has no constructor for further fields, so `log_read` sets them.
    __slots__ = ("_parts", "_records")
    _records: Any
    _parts: Callable[[], Iterator[list[Part]]] | None

    def __iter__(self) -> Iterator[Record[V]]:  # type: ignore[override]  # loops skip this object
        records: Iterator[Record[V]] = self._records
        return records

    def close(self) -> None:
        """End the iteration, and release its files."""
        self._records.close()

    def to_arrow(self, *, json: bool = False, schema: Any = None) -> "RecordBatchReader":
        """Return all records of this read as an Arrow stream, however far the iterator has come.

        Arguments and columns are those of ``Consumer.to_arrow``, without ``partition``.

        Raises:
            InvalidArgument: the read has ``follow`` or ``reverse``.
            UndecodableValue: a value is no JSON object, or does not fit the columns.
        """
        if self._parts is None:
            raise _no_stream()
        return _frames(json, schema).reader(chain.from_iterable(self._parts()))

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        """Export :meth:`to_arrow` through the Arrow PyCapsule interface."""
        return self.to_arrow().__arrow_c_stream__(requested_schema)


def log_read(
    records: Iterator[Record[V]], lists: Callable[[], Iterator[list[Part]]] | None = None
) -> LogRead[V]:
    """Create the result of a read. ``lists`` reads the same records again, as parts. None: they
    cannot be an Arrow stream."""
    read = LogRead(records)
    read._records = records
    read._parts = lists
    return read


class AsyncLogRead(Generic[V]):
    """An iterator over the records of an embedded log, for ``async for``. ``read`` returns it."""

    __slots__ = ("_parts", "_records")

    def __init__(self, records: Any, lists: Callable[[], AsyncIterator[list[Part]]] | None) -> None:
        """Use ``log.read``."""
        self._records = records
        self._parts = lists

    def __aiter__(self) -> AsyncIterator[Record[V]]:
        records: AsyncIterator[Record[V]] = self._records
        return records

    def __anext__(self) -> Awaitable[Record[V]]:
        record: Awaitable[Record[V]] = self._records.__anext__()
        return record

    async def aclose(self) -> None:
        """End the iteration, and release its files."""
        await self._records.aclose()

    def to_arrow(self, *, json: bool = False, schema: Any = None) -> "AsyncIterator[RecordBatch]":
        """Iterate over all records of this read as Arrow record batches, at least one. Arguments
        and errors are those of ``LogRead.to_arrow``."""
        if self._parts is None:
            raise _no_stream()
        return _frames(json, schema).convert(self._parts())


def _frames(json: bool, schema: Any) -> "Frames":
    # Not at the top, because pyarrow is optional and slow to import.
    from quorumlog._shared.arrow.frames import Frames

    return Frames((), json, schema)


def _no_stream() -> InvalidArgument:
    return InvalidArgument(
        "an Arrow stream needs a read that goes forwards and ends: omit follow and reverse"
    )
