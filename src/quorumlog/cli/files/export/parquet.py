"""Writes records as Parquet, with the columns of ``Consumer.to_arrow``. Needs pyarrow.

A Parquet file ends with a footer, without which no program reads it. Only ``rest`` returns the
footer, as its last piece, so a failed export is never a valid file.

``quorumlog consume`` uses one of the two outputs, the second with ``--fields``. It calls
``add_page`` for each page that it reads. If the read succeeds, it then writes the pieces that
``rest`` yields. ``Frames`` converts the pages of the log to record batches of Arrow.
"""

import io
from collections.abc import Iterable, Iterator, Mapping
from typing import IO, Final

import pyarrow as pa
import pyarrow.parquet as pq

from quorumlog._base.quoting import shell_word
from quorumlog._shared.arrow.frames import Frames, Part, with_fields
from quorumlog._shared.arrow.json_columns import JsonColumns, MisfitRow
from quorumlog._shared.arrow.pandas_types import PandasTypes
from quorumlog.cli.files.export.output import Output, Write, note_renamed, unfit_value
from quorumlog.cli.files.rows import Notify, shown
from quorumlog.errors import InvalidArgument

ROW_GROUP_BYTES: Final = 32 * 1024 * 1024
"""Rows are collected until they have this size in memory, and are then encoded together."""


class ParquetOutput(Output):
    """Writes the values as bytes. The columns are fixed, so it writes while the records arrive."""

    def __init__(self, write: Write) -> None:
        self._write = write
        self._frames = _record_frames()
        self._encoder = _Encoder()

    def add_page(self, part: Part) -> None:
        for piece in self._encoder.add(self._frames.add([part])):
            self._write(piece)

    def rest(self) -> Iterator[bytes]:
        yield from self._encoder.add(self._frames.finish())
        yield self._encoder.finish()


class ParquetFieldsOutput(Output):
    """Writes a column for each field of the values, which are JSON objects.

    The last record can add a field or change its type, but a file has one schema. So all records
    wait in the file ``spool``. :meth:`rest` reads it to find the schema, and again to convert it.
    """

    def __init__(self, spool: IO[bytes], types: Mapping[str, pa.DataType], notify: Notify) -> None:
        """``types``: the fields whose type the user has chosen."""
        self._spool = _Spool(spool)
        self._types = types
        self._notify = notify
        self._frames = _record_frames()
        self._columns = JsonColumns(types, infers=True, reads_base64=True)

    def add_page(self, part: Part) -> None:
        self._spool.add(self._frames.add([part]))

    def rest(self) -> Iterator[bytes]:
        self._spool.add(self._frames.finish())
        encoder = _Encoder()
        try:
            self._columns.learn_all(lambda: (rows["value"] for rows in self._spool.read()))
            pandas = PandasTypes(self._columns.schema, self._all_fields(), is_whole=True)
            yield from encoder.add(map(pandas.described, self._converted()))
        except MisfitRow as misfit:
            raise _error_of(misfit, self._spool.last_read) from None
        yield encoder.finish()

    def _all_fields(self) -> Iterator[pa.RecordBatch]:
        for rows in self._spool.read():
            yield from self._columns.tables(rows["value"])

    def _converted(self) -> Iterator[pa.RecordBatch]:
        """Yield the rows of the file. Tell the user of fields that are renamed or written as text,
        and of types that were chosen for fields without values."""
        # This batch without rows gives the file its columns even if the read has no record.
        no_fields = pa.RecordBatch.from_struct_array(pa.nulls(0, pa.struct(self._columns.schema)))
        no_rows = with_fields(next(self._spool.read()).slice(0, 0), no_fields)
        self._note_changes(no_rows.schema.names)
        yield no_rows

        unused = list(self._types)
        for rows in self._spool.read():
            first = 0
            # With many fields, the columns of these rows are much larger than their JSON.
            for fields in self._columns.tables(rows["value"]):
                yield with_fields(rows.slice(first, len(fields)), fields)
                first += len(fields)
                unused = [name for name in unused if fields[name].null_count == len(fields)]
        for name in unused:
            self._notify(f"--type names the field {shown(name)}, but no record has a value for it")

    def _note_changes(self, column_names: list[str]) -> None:
        note_renamed(self._columns.schema.names, column_names, self._notify)
        for path, reason in self._columns.text_fields().items():
            self._notify(f"the field {shown(path)} is written as text, because it {reason}")


def _record_frames() -> Frames:
    return Frames(places=("partition",), json=False, schema=None)


def _error_of(misfit: MisfitRow, rows: pa.RecordBatch) -> InvalidArgument:
    """Return the error for a value in ``rows``, with advice for the command line."""
    if misfit.field is None:
        advice = "Leave out --fields"
    else:
        setting = shell_word(f"{misfit.field}=VARCHAR")
        advice = f"Pass another type: --type {setting} takes any value"
    partition, offset = (rows[name][misfit.row].as_py() for name in ("partition", "offset"))
    return unfit_value(partition, offset, f"{misfit.problem}. {advice}")


class _Spool:
    """Keeps record batches in a file, compressed. All are added before the first is read.

    Attributes:
        last_read: the record batch that :meth:`read` has yielded last.
    """

    def __init__(self, file: IO[bytes]) -> None:
        self.last_read: pa.RecordBatch = None
        self._file = file
        self._sizes_bytes: list[int] = []

    def add(self, batches: Iterable[pa.RecordBatch]) -> None:
        options = pa.ipc.IpcWriteOptions(compression="lz4", use_threads=False)
        for batch in batches:
            # Python writes the file, so a full disk raises the usual OSError.
            sink = pa.BufferOutputStream()
            with pa.ipc.new_stream(sink, batch.schema, options=options) as writer:
                writer.write_batch(batch)
            self._sizes_bytes.append(self._file.write(sink.getvalue()))

    def read(self) -> Iterator[pa.RecordBatch]:
        self._file.seek(0)
        for size_bytes in self._sizes_bytes:
            self.last_read = pa.ipc.open_stream(self._file.read(size_bytes)).read_next_batch()
            yield self.last_read


class _Encoder:
    """Turns record batches of one schema, at least one, into the bytes of a Parquet file.

    pyarrow writes into a buffer, not to the output: its writer adds the footer whenever it is
    closed or collected, also after an error.
    """

    def __init__(self) -> None:
        self._buffer = io.BytesIO()
        self._writer: pq.ParquetWriter = None
        self._row_group: list[pa.RecordBatch] = []
        self._row_group_bytes = 0

    def add(self, batches: Iterable[pa.RecordBatch]) -> Iterator[bytes]:
        """Yield the bytes of each row group that is complete."""
        for batch in batches:
            if self._row_group_bytes >= ROW_GROUP_BYTES:
                self._write_row_group()
                yield self._take_bytes()
            self._row_group.append(batch)
            self._row_group_bytes += batch.nbytes

    def finish(self) -> bytes:
        """Return the last row group and the footer."""
        self._write_row_group()
        self._writer.close()
        return self._take_bytes()

    def _write_row_group(self) -> None:
        table = pa.Table.from_batches(self._row_group)
        if self._writer is None:
            self._writer = pq.ParquetWriter(
                self._buffer, table.schema, compression="zstd", write_page_checksum=True
            )
        self._writer.write_table(table)
        self._row_group = []
        self._row_group_bytes = 0

    def _take_bytes(self) -> bytes:
        data = self._buffer.getvalue()
        self._buffer.seek(0)
        self._buffer.truncate()
        return data
