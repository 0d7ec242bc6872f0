"""What all readers of files take and return.

A *reader* turns one format, such as CSV or Parquet, into records for ``quorumlog produce``. It gets
:class:`ReadOptions` and a ``Notify``, and yields a :class:`Block` for each few rows. To *set aside*
a bad row is to write it to a file of its own instead of the topic. The user can correct that file
and import it, for which the command prints the options of an :class:`Excerpt`.
"""

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import tzinfo
from typing import Final, NamedTuple

from quorumlog.errors import InvalidArgument, RecordTooLarge
from quorumlog.types import RecordData

Notify = Callable[[str], None]
"""Tells the user how a reader has understood the file."""

json_string: Final[Callable[[str], str]] = json.encoder.encode_basestring

_SHOWN_NAMES: Final = 30


@dataclass(frozen=True, slots=True)
class ReadOptions:
    """The options of ``quorumlog produce`` that say how to read. None: not given."""

    format: str | None = None
    key_sep: str | None = None
    key_field: str | None = None
    time_field: str | None = None
    time_format: str | None = None
    time_zone: tzinfo | None = None
    ambiguous_time: str | None = None
    encoding: str | None = None
    separator: str | None = None
    quote: str | None = None
    decimal: str | None = None
    header_line: int | None = None
    nulls: tuple[str, ...] = ()
    types: Mapping[str, str] = field(default_factory=dict)
    repartition: bool = False
    path_columns: Mapping[str, str | int | None] = field(default_factory=dict)
    """The columns that a part of a Parquet directory has in its path, as in ``year=2024/``. Each
    row gets them after its own columns, unless the file has a column of that name."""


class BadRow(NamedTuple):
    """A row that cannot become a record, although the rows after it can be read.

    A reader reports it in ``Block.bad_rows`` and goes on. The command then refuses the file, or
    sets the row aside. A reader raises only for what concerns the whole file, such as its header.

    Attributes:
        number: the line or row where it begins, counted from 1.
        reason: the whole message: the place, what is wrong, and what to do.
        text: the row as the file has it, with or without its line end. Bytes that are not text
            are escaped with ``surrogateescape``. A row of Parquet is a JSON object.
        is_cut_off: the file ends in this row, before its line end. It may be half-written.
    """

    number: int
    reason: str
    text: str
    is_cut_off: bool = False

    def encoded(self) -> bytes:
        """Return the row with a line end, in UTF-8 except for bytes that were not text."""
        text = self.text if self.text.endswith(("\n", "\r")) else self.text + "\n"
        try:
            return text.encode(errors="surrogateescape")
        except UnicodeEncodeError:
            return text.encode(errors="backslashreplace")


class Excerpt(NamedTuple):
    """How to make a file of some rows of the input, so that they give the same records there.

    Attributes:
        header: the text before the first row, with its line end. The file is in UTF-8.
        options: arguments of ``quorumlog produce`` for what the reader has concluded from the whole
            input and could not conclude from a few rows, such as ``("--type", "zip=text")``.
    """

    header: str = ""
    options: Sequence[str] = ()


class Block(NamedTuple):
    """Consecutive rows of a file. A block without any only shows that the reader works.

    Attributes:
        numbers: the line or row of each record, counted from 1.
        partitions: the partition of each record, if the file has partitions.
        unit: what the numbers count: ``line`` or ``row``.
        bad_rows: the rows of this part of the file that have no record, in order.
        text_of: takes the position of a record in the block, and returns its row as in
            ``BadRow.text``. The command needs it to set aside a record that the topic would
            refuse. None if the value of the record is that text.
        excerpt: the same for all blocks of a file.
    """

    numbers: Sequence[int]
    records: Sequence[bytes | RecordData]
    partitions: Sequence[int | None] | None = None
    unit: str = "line"
    bad_rows: Sequence[BadRow] = ()
    text_of: Callable[[int], str] | None = None
    excerpt: Excerpt = Excerpt()

    def place(self, position: int) -> str:
        """Return where the record at ``position`` is in the file, for a message."""
        return f"{self.unit} {self.numbers[position]}"


def json_objects(names: Sequence[str], columns: Sequence[Iterable[str]]) -> Iterable[str]:
    """Return a JSON object for each row. The cells of ``columns`` are JSON."""
    # One template for all rows, such as {"a":%s,"b":%s}, takes no step in Python for a cell.
    members = ",".join(json_string(name).replace("%", "%%") + ":%s" for name in names)
    return map(f"{{{members}}}".__mod__, zip(*columns, strict=True))


def key_of_number(text: str) -> bytes:
    """7.0 is the key 7, because pandas writes integers like that if one of them is missing."""
    return text.removesuffix(".0").encode()


def check_fields(names: Sequence[str], options: ReadOptions, place: str) -> None:
    """Raise InvalidArgument unless ``names`` are distinct, and have all fields of ``options``."""
    seen = set()
    for name in names:
        if name in seen:
            raise InvalidArgument(f"{place} has the field {shown(name)} twice: rename one of them")
        seen.add(name)
    for wanted in (options.key_field, options.time_field, *options.types):
        if wanted is not None and wanted not in seen:
            raise no_field(place, wanted, names)


def no_field(place: str, wanted: str, names: Sequence[str]) -> InvalidArgument:
    """Return the error for a ``place`` that has the fields ``names``, but not ``wanted``."""
    known = [shown(name) for name in names[:_SHOWN_NAMES]]
    if len(names) > _SHOWN_NAMES:
        known.append("…")
    return InvalidArgument(f"{place} has no field {wanted!r}: it has {', '.join(known) or 'none'}")


def shown(text: str) -> str:
    """Return a part of a file as a message quotes it."""
    return repr(text if len(text) <= 60 else text[:60] + "…")


def too_large(place: str, size_bytes: int, limit_bytes: int, bound: str = "") -> RecordTooLarge:
    """Return the error for a line or row that is too large for a record. ``bound`` precedes its
    size in the message."""
    error = RecordTooLarge(size_bytes, limit_bytes)
    error.args = (
        f"{place} has {bound}{size_bytes} bytes and the limit is {limit_bytes}: "
        "split it, or keep the payload elsewhere and store a reference",
    )
    return error
