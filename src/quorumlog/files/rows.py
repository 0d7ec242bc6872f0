"""What all readers of files take and return."""

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import field
from datetime import tzinfo
from typing import Final, NamedTuple

from quorumlog._dataclasses import dataclass
from quorumlog.errors import InvalidArgument, RecordTooLarge
from quorumlog.types import RecordData

Notify = Callable[[str], None]
"""Tells the user how a reader has understood the file."""

json_string: Final[Callable[[str], str]] = json.encoder.encode_basestring


class Number(str):
    """A number of JSON with the digits that it was written with."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class ReadOptions:
    """The options of ``quorumlog produce`` that say how to read. None: not given."""

    format: str | None = None
    key_sep: str | None = None
    key_field: str | None = None
    time_field: str | None = None
    time_format: str | None = None
    time_zone: tzinfo | None = None
    encoding: str | None = None
    separator: str | None = None
    decimal: str | None = None
    header_line: int | None = None
    nulls: tuple[str, ...] = ()
    types: Mapping[str, str] = field(default_factory=dict)
    repartition: bool = False


class Block(NamedTuple):
    """Consecutive records of a file. A block without records only shows that the reader works.

    Attributes:
        numbers: the line or row of each record, counted from 1.
        partitions: the partition of each record, if the file has partitions.
    """

    numbers: Sequence[int]
    records: Sequence[bytes | RecordData]
    partitions: Sequence[int | None] | None = None
    unit: str = "line"

    def place(self, position: int) -> str:
        return f"{self.unit} {self.numbers[position]}"


def records_of(
    names: Sequence[str],
    columns: Sequence[Iterable[str]],
    keys: Sequence[bytes | None],
    times_ms: Sequence[int | None],
) -> list[RecordData]:
    """Return a record with a JSON object for each row. The cells of ``columns`` are JSON."""
    return [
        RecordData(value.encode(), key, timestamp=time_ms)
        for value, key, time_ms in zip(json_objects(names, columns), keys, times_ms, strict=True)
    ]


def json_objects(names: Sequence[str], columns: Sequence[Iterable[str]]) -> Iterable[str]:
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
            known = ", ".join(map(shown, names[:30])) + (", …" if len(names) > 30 else "")
            raise InvalidArgument(f"{place} has no field {wanted!r}: it has {known or 'none'}")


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
