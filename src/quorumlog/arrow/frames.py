"""Turns the batches of a read into Arrow record batches of one schema, in bounded memory.

The reads into Arrow of a consumer and of an embedded log, and the export to Parquet, each use
one :class:`Frames`. A *batch* is a batch of the log, and a *record batch* is Arrow's table of
rows. The records pass through these stages::

    parts of batches ──> _Chunk ──> rows, with the values as bytes ──> the caller
                                     └─ for JSON: _JsonStage ──> rows with fields ──> the caller

A *chunk* collects about ``CHUNK_BYTES`` of records, so that numpy decodes many of them in one
call. For JSON, a chunk is divided into *pieces* whose columns are small enough. The *sample* is
the first ``SAMPLE_BYTES`` of the read, from which the names and types of the fields are learned.
A later value that does not fit them raises ``UndecodableValue``.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import replace
from itertools import chain
from types import SimpleNamespace
from typing import Any, Final, Protocol

import numpy as np
import pyarrow as pa

from quorumlog._dataclasses import dataclass
from quorumlog.arrow.json_columns import FIRST_ROWS, JsonColumns, MisfitRow
from quorumlog.arrow.one_pass import OnePassReader
from quorumlog.arrow.record_arrays import HEADERS, array_of, decode
from quorumlog.arrow.record_bounds import Messages, find_records
from quorumlog.errors import InvalidArgument, UndecodableValue
from quorumlog.log.format.batch import Batch
from quorumlog.log.format.records import plain_body
from quorumlog.runtime.complete_reads import complete_read
from quorumlog.runtime.json_fields import column_names
from quorumlog.runtime.threads import ThreadPool, to_thread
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
    """The records ``[start, next_offset)`` of a batch. A part of a topic also has ``topic`` and
    ``partition``."""

    @property
    def batch(self) -> Batch: ...
    @property
    def start(self) -> int: ...
    @property
    def next_offset(self) -> int: ...


class _Chunk:
    """The records of several parts, which are decoded together.

    Each list has one entry for each part that was added. A part may want only some of the
    records in the body of its batch.
    """

    def __init__(self) -> None:
        self.size_bytes = 0
        self._bodies: list[Buffer] = []
        self._body_counts: list[int] = []
        """The number of records in each body."""
        self._firsts: list[int] = []
        """The index of the first wanted record in each body."""
        self._counts: list[int] = []
        """The number of wanted records in each body."""
        self._offsets = [np.empty(0, np.int64)]  # numpy cannot concatenate an empty list
        self._times_ms: list[int] = []
        self._places: dict[str, list[Any]] = {name: [] for name in _PLACES}

    def add(self, part: Part) -> None:
        header = part.batch.header
        base = header.base_offset
        # `deltas` has the offset of each record in the body, counted from `base`.
        deltas, body = plain_body(header, part.batch.body)
        first = bisect_left(deltas, part.start - base)
        end = bisect_left(deltas, part.next_offset - base)
        if first >= end:
            return
        self._bodies.append(body)
        self._body_counts.append(len(deltas))
        self._firsts.append(first)
        if isinstance(deltas, range):
            self._offsets.append(np.arange(base + first, base + end))
        else:  # compaction has left gaps between the offsets
            self._offsets.append(np.array(deltas[first:end], np.int64) + base)
        self._counts.append(end - first)
        self._times_ms.append(header.timestamp_ms)
        for name, places in self._places.items():
            places.append(getattr(part, name, None))
        self.size_bytes += len(body) + _ROW_BYTES * len(deltas)

    def decode(self, schema: pa.Schema) -> pa.RecordBatch:
        """The rows of all wanted records. Call this once: it releases the bodies."""
        # For each row, the index of its part.
        parts = np.arange(len(self._counts)).repeat(self._counts)
        times_ms = np.array(self._times_ms, np.int64)[parts]
        arrays = decode(self._take_records(), times_ms)
        columns = []
        if "topic" in schema.names:
            columns.append(pa.array(self._places["topic"], pa.string()).take(parts))
        if "partition" in schema.names:
            partitions = np.array(self._places["partition"], np.int32)
            columns.append(array_of(partitions[parts], pa.int32()))
        columns += [
            array_of(np.concatenate(self._offsets), pa.int64()),
            array_of(times_ms, _TIME),
            array_of(arrays.event_times_ms, _TIME),
            arrays.keys,
            arrays.headers,
            arrays.values,
        ]
        return pa.RecordBatch.from_arrays(columns, schema=schema)

    def _take_records(self) -> Messages:
        """Return the bounds of the wanted records, and release the bodies."""
        records = find_records(self._bodies, self._body_counts)
        self._bodies = []
        if self._counts == self._body_counts:
            return records
        # A wanted record is shifted by the unwanted ones of earlier bodies, and of its own.
        unwanted = np.subtract(self._body_counts, self._counts)
        shifts = (unwanted.cumsum() - unwanted + self._firsts).repeat(self._counts)
        wanted = np.arange(len(shifts)) + shifts
        return Messages(records.data, records.starts[wanted], records.ends[wanted])

    def error(self, rows: pa.RecordBatch, misfit: MisfitRow) -> UndecodableValue:
        """The error for one of the ``rows`` that :meth:`decode` has returned."""
        part = int(np.searchsorted(np.cumsum(self._counts), misfit.row, "right"))
        fields = {name: rows[name][misfit.row].as_py() for name in ("offset", "key", "value")}
        record = SimpleNamespace(
            **fields,
            **{
                name: places[part]
                for name, places in self._places.items()
                if places[part] is not None
            },
            headers=dict(rows["headers"][misfit.row].as_py()),
            timestamp_ms=self._times_ms[part],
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
            piece = self._queue.popleft()
            self._parse_ahead()
            yield from self._record_batches(piece)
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

    def _record_batches(self, piece: _Piece) -> Iterator[pa.RecordBatch]:
        """Yield the rows of ``piece`` with their fields. Python parses them if pyarrow could
        not."""
        rows, parsed = piece.rows, piece.parsed()
        if parsed is not None:
            yield with_fields(rows, parsed)
            return
        try:
            for fields in self._columns.parse_slowly(rows["value"], piece.start):
                yield with_fields(rows[: len(fields)], fields)
                rows = rows[len(fields) :]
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
            if self._chunk.size_bytes >= CHUNK_BYTES:
                yield from self._flush(is_last=False)
            self._chunk.add(part)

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
