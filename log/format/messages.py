"""Parses plain bodies with protobuf, which decides whether a body is valid.

``records.py`` describes the format. The loops in ``loops/`` read it faster.
"""

from collections.abc import Sequence
from functools import cache
from typing import TYPE_CHECKING, Any, Final, TypeVar

from quorumlog._base.runtime.varints import read_varint
from quorumlog.errors import InvalidBatch
from quorumlog.types import Buffer

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from quorumlog.log._pb.record_pb2 import Record as RecordMessage
    from quorumlog.log._pb.record_pb2 import RecordBatch

RECORD_TAG: Final = 0x0A
KEY_TAG: Final = 0x0A
VALUE_TAG: Final = 0x12
HEADER_TAG: Final = 0x1A
TIME_TAG: Final = 0x48

MAX_TIME_BYTES: Final = 8
"""The size of the field of an event time within the years 1 to 9999."""

_MAX_SIZE_BYTES: Final = 4
"""Of a varint that is a size in a body."""

_View = TypeVar("_View", bound="Message")


@cache
def message_classes() -> "tuple[type[RecordBatch], type[RecordMessage], type[Exception]]":
    """The classes of a batch, of a record and of a parse error. They are imported when they are
    first needed, because that takes longer than opening a log and appending."""
    from google.protobuf.message import DecodeError

    from quorumlog.log._pb import record_pb2

    return record_pb2.RecordBatch, record_pb2.Record, DecodeError


def parse_body(data: Buffer) -> "RecordBatch":
    """The message in a plain body. Raises InvalidBatch."""
    batch, _, _ = message_classes()
    return parse_body_as(batch, data)


def parse_body_as(view: type[_View], data: Buffer) -> _View:
    """As :func:`parse_body`, also for the cheaper views of a body in ``columns.proto``."""
    _, _, undecodable = message_classes()
    try:
        return view.FromString(bytes(data))
    except undecodable as error:
        raise InvalidBatch(f"the body is not an encoded RecordBatch: {error}") from error


def parse_record(data: bytes) -> "RecordMessage":
    """The message of one record. Raises InvalidBatch."""
    _, record, undecodable = message_classes()
    try:
        return record.FromString(data)
    except undecodable as error:
        raise InvalidBatch(f"a record is not an encoded Record: {error}") from error


def parse_plain(data: bytes, record_count: int) -> "RecordBatch":
    """The message in one or several joined plain bodies without offset deltas. Raises
    InvalidBatch."""
    batch = parse_body(data)
    if batch.offset_deltas:
        raise not_sparse()
    if len(batch.records) != record_count:
        raise wrong_count(record_count, len(batch.records))
    return batch


def end_of_field(data: bytes, at: int, tag: int) -> int | None:
    """Where the field ends that begins at byte ``at``. None: there is no whole field with this tag
    and a size."""
    try:
        size, content_at = read_varint(data, at + 1)
    except IndexError:
        return None
    end = content_at + size
    if data[at] != tag or content_at > at + 1 + _MAX_SIZE_BYTES or end > len(data):
        return None
    return end


def time_of(record: "RecordMessage") -> int | None:
    """The event time of a parsed record, or None if its producer gave none."""
    return record.event_time_ms if record.HasField("event_time_ms") else None


def not_sparse() -> InvalidBatch:
    return InvalidBatch("the body has offset deltas, but the batch is not sparse")


def wrong_count(expected: int, got: int) -> InvalidBatch:
    return InvalidBatch(f"the batch header says {expected} records, but the body has {got}")


def headers_by_name(headers: Sequence[Any]) -> dict[str, bytes]:
    """Return the messages of a record's headers as :func:`with_all_values` does."""
    found = {header.key: header.value for header in headers}
    if len(found) == len(headers):
        return found
    return with_all_values([(header.key, header.value) for header in headers])


def with_all_values(headers: Sequence[tuple[str, bytes]]) -> dict[str, bytes]:
    """Return the names and values of a record's headers as a dict that has all values.

    A Kafka producer can repeat a name. The name then has its last value, and the earlier ones are
    ``name#1``, ``name#2`` and so on, with further ``#`` if the record has such a name.
    """
    found = dict(headers)
    if len(found) == len(headers):
        return found
    values_of: dict[str, list[bytes]] = {}
    for name, value in headers:
        values_of.setdefault(name, []).append(value)
    for name, values in values_of.items():
        for number, value in enumerate(values[:-1], 1):
            numbered = f"{name}#{number}"
            while numbered in found:
                numbered += "#"
            found[numbered] = value
    return found


def number_repeated_headers(record: Any) -> None:
    """Give the headers of a record's message the names of :func:`headers_by_name`, because the
    messages of the API have a map."""
    found = headers_by_name(record.headers[:])
    if len(found) > len({header.key for header in record.headers}):
        del record.headers[:]
        for name, value in found.items():
            record.headers.add(key=name, value=value)
