"""A ``pyarrow.RecordBatchReader`` that raises when it is read a second time.

pyarrow's own reader is simply empty then. A second query finds no rows, and a query that scans the
stream twice, such as a join with itself, gives a wrong answer in DuckDB 1.4.
``to_arrow`` therefore returns a :class:`OnePassReader` (``frames.py`` creates it).

Libraries reach the record batches in two ways:

- Most call a method, such as ``__arrow_c_stream__`` or ``read_all``. Each such call is a *scan*,
  and only the first scan that asks for a record batch gets any.
- ``pyarrow.dataset``, and DuckDB 1.4 through it, use the C++ object within the reader. The only
  such object that a subclass can have, and that still asks Python for data after its end, is the
  reader of Arrow's IPC format. So this way gets the record batches in that format, which costs a
  copy, and gets an error when it reads on after the end.
"""

import io
import threading
from collections.abc import Iterator
from typing import Any, Final

import pyarrow as pa

from quorumlog.errors import WrongContext

_MESSAGE_START_BYTES: Final = 4
"""The size of the first read of each message in the IPC format."""


def _read_before() -> WrongContext:
    return WrongContext(
        "this Arrow stream can be read only once: call to_arrow again for each query. If one query "
        "scans it twice, query the table that to_arrow(...).read_all() returns"
    )


class _Batches:
    """The record batches, and which scan has taken them."""

    def __init__(self, batches: Iterator[pa.RecordBatch]) -> None:
        self._batches = batches
        self._owner: object | None = None
        self._has_ended = False
        self._error: BaseException | None = None
        self._lock = threading.Lock()  # the scans of one query run in different threads

    def take(self, scan: object | None) -> pa.RecordBatch:
        """The next record batch. ``scan`` is None for a program that takes single record batches,
        and may then give the rest to a library. Raises StopIteration at the end."""
        with self._lock:
            # The first error is repeated, so that a failed read is not taken for a complete one.
            if self._error is not None:
                raise self._error
            if scan is not self._owner:
                if self._owner is not None or self._has_ended:
                    raise _read_before()
                self._owner = scan
            try:
                return next(self._batches)
            except StopIteration:
                self._has_ended = True
                raise
            except BaseException as error:
                self._error = error
                raise


class _Scan(Iterator[pa.RecordBatch]):
    """All remaining record batches. A scan that is never read takes nothing: DuckDB opens several
    only for their schema."""

    def __init__(self, batches: _Batches) -> None:
        self._batches = batches

    def __next__(self) -> pa.RecordBatch:
        return self._batches.take(self)


class _IpcFile(io.RawIOBase):
    """One scan as a file in the streaming format of Arrow IPC, written while it is read."""

    def __init__(self, schema: pa.Schema, scan: Iterator[pa.RecordBatch]) -> None:
        self._scan = scan
        self._has_begun = False
        self._is_spent = False
        """Further reads would belong to a second query."""
        self._lock = threading.Lock()
        self._thread: int | None = None
        """The thread that is in the middle of a record batch."""
        self._written = io.BytesIO()
        self._writer = pa.ipc.new_stream(self._written, schema)
        # The reader wants the schema at once, and the writer gives it only with a record batch.
        self._unread = memoryview(schema.serialize())
        self._schema_bytes = len(self._unread)

    def notice_query(self) -> None:
        """A query is being prepared. If another one has read from this file, it must not get the
        remaining rows, as it would after a ``LIMIT``."""
        if self._has_begun:
            self._is_spent = True

    def readable(self) -> bool:
        return True

    def read(self, size: int = -1) -> bytes:
        """``size`` never reaches beyond one message, so one call needs at most one record batch."""
        if size == 0:
            return b""
        self._claim(size)
        try:
            if not self._unread:
                self._write_next()
            data, self._unread = self._unread[:size], self._unread[size:]
            return bytes(data)
        finally:
            if not self._unread:
                self._thread = None

    def _claim(self, size: int) -> None:
        """Keep other threads out until this one has read a whole record batch. Two scans of one
        query share the C++ reader, which would mix the bytes that they get."""
        with self._lock:
            if self._thread is None and size == _MESSAGE_START_BYTES:
                self._thread = threading.get_ident()
            if self._thread != threading.get_ident():
                self._is_spent = True
                raise _read_before()

    def _write_next(self) -> None:
        if self._is_spent:
            raise _read_before()
        batch = next(self._scan, None)
        if batch is None:
            # The file ends without the format's optional mark for the end. After that mark,
            # pyarrow would answer further reads by itself, with no rows.
            self._is_spent = True
            return
        self._writer.write_batch(batch)
        self._unread = memoryview(self._written.getvalue())
        self._written.seek(0)
        self._written.truncate()
        if not self._has_begun:
            # The writer has put the schema first, but the reader has read that already.
            self._unread = self._unread[self._schema_bytes :]
            self._has_begun = True


class OnePassReader(pa.ipc.RecordBatchStreamReader):  # type: ignore[misc]  # pyarrow has no types
    """Gives ``batches`` to one reader, and raises WrongContext for any other."""

    def __init__(self, schema: pa.Schema, batches: Iterator[pa.RecordBatch]) -> None:
        self._schema = schema
        self._batches = _Batches(batches)
        self._file = _IpcFile(schema, _Scan(self._batches))
        super().__init__(self._file)

    @property
    def schema(self) -> pa.Schema:
        # DuckDB 1.4 asks for the schema for each query, and gives no other sign of a new one.
        self._file.notice_query()
        return self._schema

    def read_next_batch(self) -> pa.RecordBatch:
        return self._batches.take(None)

    def read_all(self) -> pa.Table:
        return self._new_scan().read_all()

    def cast(self, target_schema: pa.Schema) -> pa.RecordBatchReader:
        return self._new_scan().cast(target_schema)

    def __arrow_c_stream__(self, requested_schema: object = None) -> Any:
        return self._new_scan().__arrow_c_stream__(requested_schema)

    def _new_scan(self) -> pa.RecordBatchReader:
        return pa.RecordBatchReader.from_batches(self._schema, _Scan(self._batches))
