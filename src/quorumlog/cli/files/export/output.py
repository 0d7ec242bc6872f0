"""What all outputs of ``quorumlog consume`` have in common, and those that write lines.

An *output* formats the records that the command has read. The command passes each page to
``add_page``. At the end it writes ``rest``, or ``failure_mark`` if the read has failed. A member
of a consumer group passes records to ``add`` instead, which only some outputs have. The subclasses
for CSV and Parquet are in ``csv.py`` and ``parquet.py``.
"""

import base64
import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

from quorumlog.cli.files.rows import Notify
from quorumlog.client.reports.documents import record_json
from quorumlog.errors import InvalidArgument

if TYPE_CHECKING:
    from quorumlog.client.consuming.record_pages import PagePart
    from quorumlog.client.models import ConsumedRecord

Write = Callable[[bytes], None]
"""Writes all of the bytes, and flushes them."""


class Output(ABC):
    """Writes records in one format.

    Where the format cannot hold a value as it is, an output raises InvalidArgument, or says what
    it writes instead. It says so for each such value: its ``Notify`` must drop the repetitions.
    """

    @abstractmethod
    def add_page(self, part: "PagePart") -> None:
        """Write the records, or hold them back for :meth:`rest`."""

    def rest(self) -> Iterator[bytes]:
        """Return what the caller must write after the last record of a read that has succeeded.

        It can be the whole file, so it comes in pieces, and the caller can stop between them.
        """
        return iter(())

    def failure_mark(self) -> bytes:
        """Return what the caller must write after a failure, so that the output so far does not
        look like a whole file."""
        return b""


class LineOutput(Output):
    """Writes each record at once, in the format ``value``, ``raw`` or ``json``.

    ``value`` is the value and a newline, ``raw`` is the value alone, and ``json`` is a line with
    the whole record.
    """

    def __init__(self, write: Write, format: str, notify: Notify) -> None:
        self._write = write
        self._format = format
        self._notify = notify

    def add_page(self, part: "PagePart") -> None:
        if self._format == "json":
            for records in part.record_runs():
                self.add(records)
        else:
            for values in part.value_lists():  # faster than decoding whole records
                self._add_values(values)

    def add(self, records: "Iterable[ConsumedRecord]") -> None:
        if self._format == "json":
            self._write(b"\n".join([*map(_json_line, records), b""]))
        else:
            self._add_values([record.value for record in records])

    def _add_values(self, values: Sequence[bytes | None]) -> None:
        if None in values:
            self._notify("a tombstone is printed as an empty value: --output json tells them apart")
        end = b"" if self._format == "raw" else b"\n"
        data = end.join([value or b"" for value in values] + [b""])
        if self._format == "value" and data.count(b"\n") > len(values):
            self._notify("a value has several lines: --output json prints one for each record")
        self._write(data)


def note_renamed(fields: Collection[str], columns: Sequence[str], notify: Notify) -> None:
    """Name each field whose column has another name. The last ``columns`` are those of fields."""
    fixed_count = len(columns) - len(fields)
    for field, column in zip(fields, columns[fixed_count:], strict=True):
        if field != column:
            notify(f"the field {field!r} is in the column {column!r}, because its name is taken")


def unfit_value(partition: int, offset: int, problem: str) -> InvalidArgument:
    """Return the error for a value that has no row. ``problem`` ends with what to do."""
    return InvalidArgument(
        f"the value at offset {offset} of partition {partition} cannot be exported: {problem}"
    )


def _json_line(record: "ConsumedRecord") -> bytes:
    """The line of ``record``, without the newline."""
    line = record_json(record)
    if record.headers and any(name.endswith("_base64") for name in record.headers):
        # In `headers`, such a name cannot be told from that of a binary header.
        headers = {name: base64.b64encode(data).decode() for name, data in record.headers.items()}
        encoded = json.dumps(headers, ensure_ascii=False).encode()
        return b'%s, "headers_base64": %s}' % (line.removesuffix(b"}"), encoded)
    return line
