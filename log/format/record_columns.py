"""Decodes the records of a batch or a page field by field: values, keys, headers and event times.

Protobuf creates a Python object for each record that is read, which takes longer than everything
else. That is not needed if all records have the same fields: then the body is parsed as one record
with repeated fields (``_pb/columns.proto``), and iterating takes less than half the time.

The client uses this when a program reads the records that it has consumed
(``client/consuming/consumed.py``). The *merged* form of a batch is the result of that second parse.
Its lists omit missing fields, so they match the records only if all have the same fields.
Kafka's bodies are decoded without protobuf (``kafka/columns.py``).
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import repeat
from types import MappingProxyType
from typing import TYPE_CHECKING, Final

from google.protobuf.message import DecodeError

from quorumlog.errors import CodecUnavailable, InvalidBatch
from quorumlog.log._pb.columns_pb2 import Columns, MergedBatch
from quorumlog.log._pb.record_pb2 import Record, RecordBatch
from quorumlog.log.format.batch import CODEC_KAFKA, HEAD_CODEC_AT, SPARSE, BatchHeader
from quorumlog.log.format.compression import MAX_DECODED_BYTES
from quorumlog.log.format.page import Joined, Page, check_count, wanted_among
from quorumlog.log.format.records import parse_plain, plain_body, time_of
from quorumlog.types import NO_HEADERS, Buffer, with_event_time
from quorumlog.types import Record as DecodedRecord

if TYPE_CHECKING:
    from quorumlog.log.format.kafka.columns import KafkaColumns

_MIN_MERGED: Final = 16
"""With fewer records, parsing the body again takes longer than it saves."""
_MAX_UNIFORM_BYTES: Final = 768
"""With a larger average size, looking at each record is faster than ``_is_uniform``, which copies
the body several times."""


class RecordColumns:
    """The records ``[start, end)`` of some batches, as one list for each field. All lists have the
    order of ``offsets``.

    Raises (in each constructor):
        InvalidBatch: a body does not match its header.
        CodecUnavailable: the library of the codec is not installed.
    """

    __slots__ = ("_batch", "_data", "_kafka", "_wanted", "end", "offsets", "timestamps_ms")

    def __init__(self, joined: Joined, kafka: "KafkaColumns | None" = None) -> None:
        """With ``kafka``, the records are there, and not in the body of ``joined``."""
        self._data, offsets, timestamps_ms, self._wanted, self.end = joined
        self._kafka = kafka
        if kafka is None:
            self._batch = parse_plain(self._data, len(offsets))
        self.offsets = offsets[self._wanted]
        self.timestamps_ms = timestamps_ms[self._wanted]

    @staticmethod
    def of_batch(header: BatchHeader, body: Buffer, start: int, end: int) -> "RecordColumns":
        base_offset, kafka = header.base_offset, None
        offsets: Sequence[int] = range(base_offset, base_offset + header.record_count)
        if header.codec & CODEC_KAFKA:
            from quorumlog.log.format.kafka.columns import KafkaColumns, add_records

            kafka = KafkaColumns([], [], [], [])
            add_records(kafka, body, header.codec, header.record_count)
            body = b""
        else:
            deltas, body = plain_body(header, body)
            check_count(len(deltas), len(body))
            if header.flags & SPARSE:
                offsets = [base_offset + delta for delta in deltas]
        timestamps_ms = [header.timestamp_ms] * len(offsets)
        wanted = wanted_among(offsets, start, end)
        return RecordColumns(Joined(bytes(body), offsets, timestamps_ms, wanted, end), kafka)

    @staticmethod
    def of_page(page: Page, start: int) -> "RecordColumns":
        """The records from ``start`` on of as many batches as can be decoded together. An error
        concerns the first of them."""
        try:
            return _columns(page, start)
        except (InvalidBatch, CodecUnavailable):
            first = page.number_at(start)
            batch, end = page.batch(first), page.offset_of(first + 1)
        return RecordColumns.of_batch(batch.header, batch.body, start, end)

    def records(self) -> Iterator[DecodedRecord]:
        """As ``decode_records`` returns them."""
        values, keys, headers, times = self.fields()
        if any(headers):
            headers = [MappingProxyType(each) if each else NO_HEADERS for each in headers]
        fields = zip(self.offsets, values, keys, headers, self.timestamps_ms, strict=True)
        records = map(tuple.__new__, repeat(DecodedRecord), fields)
        return map(with_event_time, records, times) if times else records

    def values(self) -> Sequence[bytes | None]:
        """The values alone. For them, parsing the body again saves nothing."""
        if self._kafka is not None:
            return self._kafka.values[self._wanted]
        return _values(self._batch.records[self._wanted])

    def headers(self) -> Sequence[Mapping[str, bytes]]:
        if self._kafka is not None:
            return self._kafka.headers[self._wanted]
        return _headers(self._batch.records[self._wanted])

    def fields(
        self,
    ) -> tuple[
        Sequence[bytes | None],
        Sequence[bytes | None],
        Sequence[Mapping[str, bytes]],
        Sequence[int | None],
    ]:
        """The values, the keys, the headers, and the event times that producers gave. The last list
        is empty if there are none."""
        count = len(self.offsets)
        wanted = self._wanted
        if self._kafka is not None:
            values, keys, headers, times = self._kafka
            return values[wanted], keys[wanted], headers[wanted], times[wanted]
        merged = _merged(self._data) if count >= _MIN_MERGED else None
        are_small = len(self._data) <= count * _MAX_UNIFORM_BYTES
        if merged is not None and are_small and _is_uniform(merged, self._data, self._batch):
            return (
                merged.values[wanted],
                merged.keys[wanted] if merged.keys else [None] * count,
                self.headers() if merged.headers else [NO_HEADERS] * count,
                merged.times[wanted],
            )
        # The records differ in their fields, or are few or large: look at each of them.
        messages = self._batch.records[wanted]
        return (
            _values(messages),
            _keys(messages) if merged is None or merged.keys else [None] * count,
            _headers(messages) if merged is None or merged.headers else [NO_HEADERS] * count,
            _times(messages) if merged is None or merged.times else (),
        )


def _columns(page: Page, start: int) -> RecordColumns:
    """If native batches and Kafka's are mixed, ``Page.joined`` translates the latter."""
    if page.is_plain:
        return RecordColumns(page.joined(start))
    first = page.number_at(start)
    codecs = [head[HEAD_CODEC_AT] for head in page.heads]
    if not all(codec & CODEC_KAFKA for codec in set(codecs[first:])):
        return RecordColumns(page.joined(start))
    # Every client imports this module, and most never meet such a body.
    from quorumlog.log.format.kafka.columns import KafkaColumns, add_records

    kafka = KafkaColumns([], [], [], [])
    stop, size_bytes = first, 0
    while stop < len(codecs) and size_bytes < MAX_DECODED_BYTES:
        size_bytes += add_records(kafka, page.bodies[stop], codecs[stop], page.counts[stop])
        stop += 1
    offsets, timestamps_ms = page.places(first, stop, size_bytes)
    end = page.offset_of(stop)
    wanted = wanted_among(offsets, start, end)
    return RecordColumns(Joined(b"", offsets, timestamps_ms, wanted, end), kafka)


def fields_of(record: Record) -> tuple[bytes | None, bytes | None, Mapping[str, bytes], int | None]:
    """As :meth:`RecordColumns.fields`, for one record."""
    return (
        record.value or (b"" if record.HasField("value") else None),
        record.key or (b"" if record.HasField("key") else None),
        _headers([record])[0] if record.headers else NO_HEADERS,
        time_of(record),
    )


def _values(messages: Sequence[Record]) -> Sequence[bytes | None]:
    return [record.value or (b"" if record.HasField("value") else None) for record in messages]


def _keys(messages: Sequence[Record]) -> Sequence[bytes | None]:
    return [record.key if record.HasField("key") else None for record in messages]


def _headers(messages: Sequence[Record]) -> Sequence[Mapping[str, bytes]]:
    return [
        {header.key: header.value for header in headers}
        if (headers := record.headers)
        else NO_HEADERS
        for record in messages
    ]


def _times(messages: Sequence[Record]) -> Sequence[int | None]:
    """The event time or None for each record. Empty if no record has one."""
    for record in messages:
        if record.HasField("event_time_ms"):
            return list(map(time_of, messages))
    return ()


def _merged(data: bytes) -> Columns | None:
    """The batch ``data`` parsed as one record, whose fields are lists. None: that is not
    possible."""
    try:
        return MergedBatch.FromString(data).records
    except DecodeError:
        # A record may have a field of bytes with the field number of the event time. ``Record``
        # skips it as unknown, but ``Columns`` reads it as a packed list of times, which can fail.
        return None


def _is_uniform(merged: Columns, data: bytes, batch: RecordBatch) -> bool:
    """Whether each record has a value, all or none have a key, and all or none have a time.
    ``merged`` and ``batch`` are parsed from ``data``."""
    count = len(batch.records)
    if len(merged.values) != count or not {len(merged.keys), len(merged.times)} <= {0, count}:
        return False
    if merged.times:
        batch.DiscardUnknownFields()  # `merged` may have taken them for packed times
    # An encoder may repeat a field in a record. The counts would then hide that another record
    # lacks it. Protobuf's own encoding has each field at most once, so equal bytes rule that out.
    return batch.SerializeToString() == data
