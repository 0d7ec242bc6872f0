"""Turns the pages of a read into Arrow record batches of one schema, in bounded memory.

The reads into Arrow of a consumer and of an embedded log, and the export to Parquet, each use
one :class:`Frames`. A *batch* is a batch of the log, and a *record batch* is Arrow's table of
rows. The records pass through these stages::

    parts of pages ──> _Chunk ──> rows, with the values as bytes ──> the caller
                                   └─ for JSON: _JsonStage ──> rows with fields ──> the caller

A *chunk* collects about ``CHUNK_BYTES`` of records, so that many of them are decoded in one
call. For JSON, a chunk is divided into *pieces* whose columns are small enough. The *sample* is
the first ``SAMPLE_BYTES`` of the read, from which the names and types of the fields are learned.
A later value that does not fit them raises ``UndecodableValue``.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain
from types import SimpleNamespace
from typing import Any, Final, NamedTuple, Protocol

import numpy as np
import pyarrow as pa

from quorumlog._base.runtime.complete_reads import complete_read
from quorumlog._base.runtime.json_fields import column_names
from quorumlog._base.runtime.threads import ThreadPool, to_thread
from quorumlog._shared.arrow.json_columns import FIRST_ROWS, JsonColumns, MisfitRow
from quorumlog._shared.arrow.one_pass import OnePassReader
from quorumlog._shared.arrow.pandas_types import PandasTypes
from quorumlog._shared.arrow.record_arrays import (
    HEADERS,
    Numbers,
    RecordArrays,
    array_of,
    decode_bodies,
)
from quorumlog.errors import InvalidArgument, UndecodableValue
from quorumlog.log.format.page import Page
from quorumlog.log.format.records import plain_body
from quorumlog.types import Buffer

CHUNK_BYTES: Final = 4 * 1024 * 1024
"""Records of about this size are decoded together. They become one record batch, unless their JSON
columns are too large for one."""

SAMPLE_BYTES: Final = 32 * 1024 * 1024
"""The first records of this size decide the names and types of JSON columns."""

_ROW_BYTES: Final = 40
"""A row takes this in addition to its content."""
_KEPT_BYTES: Final = 64 * 1024 * 1024
"""The columns of the sample are kept up to this size. The rest of it is parsed a second time."""
_MAX_THREADS: Final = 4

_TIME: Final = pa.timestamp("ms", "UTC")
_PLACES: Final = {"topic": pa.string(), "partition": pa.int32()}
"""The optional columns that say where a record comes from."""
_COLUMNS: Final = {
    "offset": pa.int64(),
    "append_time": _TIME,
    "event_time": _TIME,
    "key": pa.binary(),
    "headers": HEADERS,
    "value": pa.binary(),
}


class Part(Protocol):
    """The records ``[start, end)`` of a page. A part of a topic also has ``topic`` and
    ``partition``."""

    @property
    def page(self) -> Page: ...
    @property
    def start(self) -> int: ...
    @property
    def end(self) -> int: ...


class _Span(NamedTuple):
    """The records of one part in a chunk: from number ``first`` on, up to the next span. Those with
    the offsets ``[start, end)`` are wanted."""

    first: int
    start: int
    end: int
    topic: str | None
    partition: int | None


class _Chunk:
    """The records of several parts, which are decoded together.

    It keeps the fields of batches, and numpy expands them to records. ``Page.joined`` would create
    Python objects for each record, which takes longer than decoding it here.
    """

    def __init__(self) -> None:
        self.size_bytes = 0
        self._record_count = 0
        self._spans: list[_Span] = []
        self._sparse: dict[int, Sequence[int]] = {}
        """The offset deltas of each compacted batch, by the number of its first record."""
        # These lists have one entry for each batch.
        self._bodies: list[Buffer] = []
        self._counts: list[int] = []
        self._base_offsets: list[int] = []
        self._times_ms: list[int] = []
        self._span_of_row: Numbers = np.empty(0, np.int64)
        """:meth:`decode` sets it."""

    def add(self, part: Part, numbers: range) -> range:
        """Add the batches with these numbers until the chunk is full. Returns the others."""
        page = part.page
        topic, partition = getattr(part, "topic", None), getattr(part, "partition", None)
        self._spans.append(_Span(self._record_count, part.start, part.end, topic, partition))
        if page.is_plain and self._add_plain(page, slice(numbers.start, numbers.stop)):
            return range(0)
        for number in numbers:
            self._add_batch(part, number)
            if self.size_bytes >= CHUNK_BYTES:
                return range(number + 1, numbers.stop)
        return range(0)

    def _add_plain(self, page: Page, batches: slice) -> bool:
        """Add these batches at once, unless they would fill the chunk."""
        bodies, counts = page.bodies[batches], page.counts[batches]
        record_count = sum(counts)
        size_bytes = self.size_bytes + sum(map(len, bodies)) + _ROW_BYTES * record_count
        if size_bytes >= CHUNK_BYTES:
            return False
        self._bodies += bodies
        self._counts += counts
        self._base_offsets += page.base_offsets[batches]
        self._times_ms += page.timestamps_ms[batches]
        self._record_count += record_count
        self.size_bytes = size_bytes
        return True

    def _add_batch(self, part: Part, number: int) -> None:
        batch = part.page.batch(number)
        header = batch.header
        base = header.base_offset
        # `deltas` has the offset of each record in the body, counted from `base`.
        deltas, body = plain_body(header, batch.body)
        if not isinstance(deltas, range):  # compaction has left gaps between the offsets
            if bisect_left(deltas, part.start - base) == bisect_left(deltas, part.end - base):
                return
            self._sparse[self._record_count] = deltas
        self._bodies.append(body)
        self._counts.append(len(deltas))
        self._base_offsets.append(base)
        self._times_ms.append(header.timestamp_ms)
        self._record_count += len(deltas)
        self.size_bytes += len(body) + _ROW_BYTES * len(deltas)

    def decode(self, schema: pa.Schema) -> pa.RecordBatch:
        """The rows of all wanted records. Call this once: it releases the bodies."""
        arrays, offsets, times_ms = self._take_records()
        bounds = np.array([*(span.first for span in self._spans), self._record_count], np.int64)
        counts = bounds[1:] - bounds[:-1]
        spans = np.arange(len(counts)).repeat(counts)
        starts = np.array([span.start for span in self._spans], np.int64).repeat(counts)
        ends = np.array([span.end for span in self._spans], np.int64).repeat(counts)
        columns = []
        if "topic" in schema.names:
            columns.append(pa.array([span.topic for span in self._spans], pa.string()).take(spans))
        if "partition" in schema.names:
            partitions = np.array([span.partition for span in self._spans], np.int32)
            columns.append(array_of(partitions[spans], pa.int32()))
        columns += [
            array_of(offsets, pa.int64()),
            array_of(times_ms, _TIME),
            array_of(arrays.event_times_ms, _TIME),
            arrays.keys,
            arrays.headers,
            arrays.values,
        ]
        rows = pa.RecordBatch.from_arrays(columns, schema=schema)
        wanted = np.flatnonzero((starts <= offsets) & (offsets < ends))
        self._span_of_row = spans[wanted]
        return rows if len(wanted) == len(rows) else rows.take(array_of(wanted, pa.int64()))

    def _take_records(self) -> tuple[RecordArrays, Numbers, Numbers]:
        """Return the fields, offsets and append times of all records, and release the batches."""
        counts = np.array(self._counts, np.int64)
        firsts = counts.cumsum() - counts
        offsets = np.array(self._base_offsets, np.int64).repeat(counts)
        deltas = np.arange(len(offsets)) - firsts.repeat(counts)
        for first, sparse in self._sparse.items():
            deltas[first : first + len(sparse)] = sparse
        times_ms = np.array(self._times_ms, np.int64).repeat(counts)
        arrays = decode_bodies(self._bodies, self._counts, times_ms)
        self._bodies, self._counts, self._base_offsets, self._times_ms = [], [], [], []
        self._sparse = {}
        return arrays, offsets + deltas, times_ms

    def error(self, rows: pa.RecordBatch, misfit: MisfitRow) -> UndecodableValue:
        """The error for one of the ``rows`` that :meth:`decode` has returned."""
        span = self._spans[self._span_of_row[misfit.row]]
        fields = {name: rows[name][misfit.row].as_py() for name in ("offset", "key", "value")}
        record = SimpleNamespace(
            **fields,
            **{name: place for name in _PLACES if (place := getattr(span, name)) is not None},
            headers=dict(rows["headers"][misfit.row].as_py()),
            timestamp_ms=rows["append_time"][misfit.row].value,
        )
        return UndecodableValue(record, str(misfit), decoder="to_arrow")


@dataclass(slots=True)
class _Piece:
    """Consecutive rows of a chunk, on their way through :class:`_JsonStage`.

    Attributes:
        chunk_rows: all rows of the chunk, of which this piece has ``[start, stop)``.
        parsing: the work of ``quick_parser`` in another thread. None: it has not begun, or its
            result was dropped.
    """

    chunk: _Chunk
    chunk_rows: pa.RecordBatch
    start: int
    stop: int
    parsing: "Future[pa.RecordBatch | None] | None" = None

    @property
    def rows(self) -> pa.RecordBatch:
        return self.chunk_rows[self.start : self.stop]

    def parsed(self) -> pa.RecordBatch | None:
        """Wait for the fields. None: pyarrow could not parse the values or was not asked to, so
        the caller has to read them in Python."""
        return None if self.parsing is None else self.parsing.result()


class _JsonStage:
    """Replaces the column ``value`` with the fields of its JSON objects.

    A stream has one schema, so the chunks of the sample wait until it is learned. Chunks wait as
    text, because their columns can be a hundred times larger. Only the first few pieces of the
    queue are being parsed, each by one thread.
    """

    def __init__(self, schema: Any, *, infers: bool) -> None:
        """``schema`` has the columns that the caller has named, or is None. With ``infers``, the
        other fields of the sample become columns too. Without it, there is no sample."""
        self._columns = JsonColumns(schema, infers=infers)
        self._thread_count = min(pa.cpu_count(), _MAX_THREADS)
        self._threads = ThreadPool(self._thread_count, "quorumlog-json")
        self._queue: deque[_Piece] = deque()
        self._is_sampling = infers
        self._sample_bytes = 0
        self._pandas: PandasTypes | None = None
        """Chosen from the pieces in the queue, before the first of them leaves it."""

    def add(self, chunk: _Chunk, rows: pa.RecordBatch, is_last: bool) -> Iterator[pa.RecordBatch]:
        """Queue the ``rows`` of ``chunk``, and yield the record batches that are complete."""
        self._queue.append(_Piece(chunk, rows, 0, len(rows)))
        if self._is_sampling:
            self._sample_bytes += chunk.size_bytes
            if not is_last and self._sample_bytes < SAMPLE_BYTES:
                return
            self._learn_sample()
        self._parse_ahead()
        # The pieces that stay keep the threads busy while the caller reads the next chunk.
        while len(self._queue) > (0 if is_last else self._thread_count):
            if self._pandas is None:
                schema = self._columns.schema
                self._pandas = PandasTypes(schema, self._queued_fields(), is_whole=is_last)
            piece = self._queue.popleft()
            self._parse_ahead()
            yield from self._record_batches(piece, self._pandas)
        if is_last:
            self._threads.shutdown()

    def _parse_ahead(self) -> None:
        """Make sure that the first pieces are being parsed. Each is divided first, if the current
        schema makes it too large."""
        place = 0
        while place < min(len(self._queue), self._thread_count):
            piece = self._queue[place]
            if piece.parsing is None:
                self._divide(place)
                parse = self._columns.quick_parser.parse
                piece.parsing = self._threads.submit(parse, piece.rows["value"])
            place += 1

    def _divide(self, place: int) -> None:
        """Shorten the piece at this place of the queue, and put the rest of it after it."""
        piece = self._queue[place]
        parts = list(self._columns.pieces(piece.rows["value"]))
        for other in reversed(parts[1:]):
            rest = _Piece(piece.chunk, piece.chunk_rows, piece.start + other.start, piece.stop)
            self._queue.insert(place + 1, rest)
            piece.stop = rest.start

    def _learn_sample(self) -> None:
        """Learn the schema from the whole queue.

        Python reads the pieces that are *sparse* (their values lack most fields of the schema), or
        that pyarrow cannot parse with the schema so far. The columns of the others are kept, up to
        a limit, so that an ordinary sample is parsed only once. Python checks a sparse piece
        faster, because pyarrow would build columns for all the missing fields.
        """
        first = self._queue[0]
        self._learn(replace(first, stop=min(first.stop, FIRST_ROWS)))
        checked: list[_Piece] = []
        kept_bytes = 0
        while self._queue:
            if not self._columns.is_sparse(self._queue[0].rows["value"]):
                self._parse_ahead()
            piece = self._queue.popleft()
            checked.append(piece)
            fields, schema = piece.parsed(), self._columns.schema
            if fields is None:
                self._learn(piece)
            else:
                kept_bytes += fields.get_total_buffer_size()
                if kept_bytes > _KEPT_BYTES:
                    piece.parsing = None
            if self._columns.schema is not schema:
                # The schema has changed, so all that was parsed with the old one is parsed again.
                for outdated in chain(checked, self._queue):
                    outdated.parsing = None
                kept_bytes = 0
        self._queue.extend(checked)
        self._is_sampling = False
        self._columns.freeze()

    def _learn(self, piece: _Piece) -> None:
        """Extend the schema by the values of ``piece``, in Python. Raises UndecodableValue."""
        try:
            self._columns.learn(piece.rows["value"], piece.start)
        except MisfitRow as misfit:
            raise piece.chunk.error(piece.chunk_rows, misfit) from None

    def _queued_fields(self) -> Iterator[pa.RecordBatch]:
        with suppress(MisfitRow):  # it is raised again after the rows before it
            for piece in self._queue:
                parsed = piece.parsed()
                if parsed is None:
                    yield from self._columns.tables(piece.rows["value"], is_preview=True)
                else:
                    yield parsed

    def _record_batches(self, piece: _Piece, pandas: PandasTypes) -> Iterator[pa.RecordBatch]:
        """Yield the rows of ``piece`` with their fields. Python parses them if pyarrow could
        not."""
        start, parsed = piece.start, piece.parsed()
        try:
            parts: Iterable[pa.RecordBatch] = [parsed]
            if parsed is None:
                parts = self._columns.parse_slowly(piece.rows["value"], start)
            for fields in parts:
                pandas.check(fields, start)
                rows = piece.chunk_rows[start : start + len(fields)]
                yield pandas.described(with_fields(rows, fields))
                start += len(fields)
        except MisfitRow as misfit:
            raise piece.chunk.error(piece.chunk_rows, misfit) from None


def with_fields(rows: pa.RecordBatch, fields: pa.RecordBatch) -> pa.RecordBatch:
    """Replace ``value``, the last column of ``rows``, with ``tombstone`` and ``fields``."""
    names = column_names([*rows.schema.names[:-1], "tombstone"], fields.schema.names)
    columns = [*rows.columns[:-1], rows["value"].is_null(), *fields.columns]
    return pa.RecordBatch.from_arrays(columns, names)


class Frames:
    """Converts one read. It gives at least one record batch, so an empty read has a schema too.

    Raises:
        InvalidArgument, InvalidBatch, CodecUnavailable, UndecodableValue
    """

    def __init__(self, places: Sequence[str], json: bool, schema: Any) -> None:
        """``places``: which of ``topic`` and ``partition`` are columns. ``Consumer.to_arrow``
        describes the other arguments."""
        if not isinstance(json, bool | np.bool_):
            raise InvalidArgument(f"json must be True or False, not {json!r}")
        self._schema = pa.schema({name: _PLACES[name] for name in places} | _COLUMNS)
        self._json = _JsonStage(schema, infers=json) if json or schema is not None else None
        self._chunk = _Chunk()

    def add(self, parts: Iterable[Part]) -> Iterator[pa.RecordBatch]:
        """The record batches that are complete with these parts."""
        for part in parts:
            page = part.page
            numbers = range(page.number_at(part.start), bisect_left(page.base_offsets, part.end))
            while numbers:
                if self._chunk.size_bytes >= CHUNK_BYTES:
                    yield from self._flush(is_last=False)
                numbers = self._chunk.add(part, numbers)

    def finish(self) -> Iterator[pa.RecordBatch]:
        """The remaining record batches."""
        return self._flush(is_last=True)

    def reader(
        self, parts: Iterable[Part], on_end: Callable[[], None] = lambda: None
    ) -> pa.RecordBatchReader:
        """The whole read. The reader calls ``on_end`` after its last record batch.

        Without JSON, nothing is read before the first record batch is asked for: DuckDB opens
        several streams only for their schema.
        """
        batches = self._all_batches(parts, on_end)
        if self._json is None:
            return OnePassReader(self._schema, batches)
        # With JSON, only the first record batch tells the schema.
        first = next(batches)
        return OnePassReader(first.schema, chain([first], batches))

    @complete_read
    async def convert(self, lists: AsyncIterator[Sequence[Part]]) -> AsyncIterator[pa.RecordBatch]:
        """The whole read, for asyncio. Other threads do the work."""
        async for parts in lists:
            batches = self.add(parts)
            while (batch := await to_thread(next, batches, None)) is not None:
                yield batch
        batches = self.finish()
        while (batch := await to_thread(next, batches, None)) is not None:
            yield batch

    @complete_read
    def _all_batches(
        self, parts: Iterable[Part], on_end: Callable[[], None]
    ) -> Iterator[pa.RecordBatch]:
        yield from self.add(parts)
        yield from self.finish()
        on_end()

    def _flush(self, *, is_last: bool) -> Iterator[pa.RecordBatch]:
        chunk, self._chunk = self._chunk, _Chunk()
        rows = chunk.decode(self._schema)
        if self._json is None:
            yield rows
        else:
            yield from self._json.add(chunk, rows, is_last)
