"""Reads plain bodies without decoding them into objects: for compaction, plain gRPC and Arrow."""

from array import array
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, chain
from typing import Final, TypeVar

from google.protobuf.message import DecodeError

from quorumlog.errors import InvalidBatch
from quorumlog.log._pb.columns_pb2 import EncodedBatch, PlacedBatch
from quorumlog.log.format.column_buffers import MISSING, ColumnBuffers, Contents
from quorumlog.log.format.loops.plain.decoding import ParsedBody
from quorumlog.log.format.messages import (
    RECORD_TAG,
    end_of_field,
    number_repeated_headers,
    parse_plain,
)
from quorumlog.types import Buffer

_View = TypeVar("_View", EncodedBatch, PlacedBatch)

_JOINED_RECORDS: Final = 500
"""Protobuf is fastest with about so many records in one call."""


def keyed(body: bytes, deltas: Sequence[int]) -> Iterator[tuple[int, bytes | None, bool, bytes]]:
    """For each record: its item of ``deltas``, its key, whether it is a tombstone, and its field.

    A field has the bytes that the producer sent. But from the first place at which ``body`` has
    anything else than a record, protobuf encodes the fields again.

    Raises:
        InvalidBatch: before the first record.
    """
    at = 0
    for delta, record in zip(deltas, parse_plain(body, len(deltas)).records, strict=True):
        end = end_of_field(body, at, RECORD_TAG)
        if end is None:
            field = EncodedBatch(records=[record.SerializeToString()]).SerializeToString()
        else:
            field, at = body[at:end], end
        key = record.key or (b"" if record.HasField("key") else None)
        yield delta, key, not record.HasField("value"), field


def divided(
    body: bytes, count: int, wanted: range, max_records: int, max_bytes: int
) -> Iterator[tuple[slice, bytes]]:
    """Divide the records with the numbers ``wanted`` into bodies. Yields the numbers of the
    records in each, and the body. The content of the records is not checked.

    The records are divided after each ``max_records``, and further so that a body has at most
    ``max_bytes`` without their tags and sizes, unless it has only one.

    Raises:
        InvalidBatch: ``body`` does not have ``count`` records, or has offset deltas.
    """
    encoded = _parse_as(EncodedBatch, body, count).records
    for first in wanted[::max_records]:
        records = encoded[first : min(first + max_records, wanted.stop)]
        bounds = [0, *accumulate(map(len, records))]
        at = 0
        while at < len(records):
            stop = max(bisect_right(bounds, bounds[at] + max_bytes) - 1, at + 1)
            part = EncodedBatch(records=records[at:stop]).SerializeToString()
            yield slice(first + at, first + stop), part
            at = stop


def placed(
    body: bytes, partition: int, offsets: Sequence[int], timestamps_ms: Sequence[int]
) -> bytes:
    """The records of ``body`` as those of ``plain.proto``, in field 1 of a message. Raises
    InvalidBatch."""
    batch = _parse_as(PlacedBatch, body, len(offsets))
    batch.DiscardUnknownFields()
    batch.ClearField("key_versions")
    for record, offset, timestamp_ms in zip(batch.records[:], offsets, timestamps_ms, strict=True):
        record.partition = partition
        record.offset = offset
        record.timestamp_ms = timestamp_ms
        if len(record.headers) > 1:
            number_repeated_headers(record)
    return batch.SerializeToString()


def columns(bodies: Sequence[Buffer], counts: Sequence[int]) -> ColumnBuffers:
    """The records of all bodies.

    Raises:
        InvalidBatch: a body is invalid, or does not have its item of ``counts`` as records.
    """
    values: list[bytes | None] = []
    keys: list[bytes | None] = []
    headers: list[Mapping[str, bytes]] = []
    times_ms: list[int | None] = []
    for body, count in _joined(bodies, counts):
        new_values, new_keys, new_headers, new_times_ms = ParsedBody(body, count).fields(
            slice(None)
        )
        values += new_values
        keys += new_keys
        headers += new_headers
        times_ms += new_times_ms or [None] * count
    return ColumnBuffers(
        keys=_contents(keys),
        values=_contents(values),
        header_counts=_numbers(list(map(len, headers))),
        header_names=_contents(list(map(str.encode, chain.from_iterable(filter(None, headers))))),
        header_values=_contents([value for each in headers if each for value in each.values()]),
        has_times=bytes([each is not None for each in times_ms]),
        times_ms=_numbers([each for each in times_ms if each is not None]),
    )


def _joined(bodies: Sequence[Buffer], counts: Sequence[int]) -> Iterator[tuple[bytes, int]]:
    """Check the count of each body, and join the small ones. Yields bodies with their counts."""
    parts, total = [], 0
    for body, count in zip(map(bytes, bodies), counts, strict=True):
        parts.append(body)
        total += len(_parse_as(EncodedBatch, body, count).records)
        if total >= _JOINED_RECORDS:
            yield b"".join(parts), total
            parts, total = [], 0
    yield b"".join(parts), total


def _parse_as(view: type[_View], body: bytes, count: int) -> _View:
    """Raises the error that other readers of ``body`` get."""
    try:
        batch = view.FromString(body)
    except DecodeError as error:
        parse_plain(body, count)
        raise InvalidBatch(f"the body is not an encoded RecordBatch: {error}") from error
    if batch.offset_deltas or len(batch.records) != count:
        parse_plain(body, count)
    return batch


def _contents(items: Sequence[bytes | None]) -> Contents:
    sizes = [MISSING if item is None else len(item) for item in items]
    return Contents(b"".join(filter(None, items)), _numbers(sizes))


def _numbers(numbers: list[int]) -> bytes:
    return array("q", numbers).tobytes()
