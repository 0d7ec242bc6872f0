"""Translates stored batches into uncompressed Kafka batches.

Each stored batch that has records becomes one Kafka batch, which ends with its last record. The
offsets that compaction has removed get no batch: several clients loop or crash on one without
records.

Fetch calls it for each partition. A stored body is protobuf, from which keys and values are cut
without protobuf's objects, because this runs for every record::

    ours    a record: key | value | the rest (headers, event time)
    Kafka   length | attributes | time delta | offset delta | key | value | headers

The *deltas* of a stored batch are the offsets of its records, counted from its first offset. They
have gaps after compaction.

A large batch would block the event loop. So :func:`translate` and its helpers are generators: they
add up estimated costs in a ``Work``, and yield nothing after each ``SLICE`` of about 1 ms. The
caller lets other tasks run there (``in_slices``), and takes the return value as the result.
"""

import struct
from collections.abc import Generator, Sequence
from typing import Final

from fastcrc.crc32 import iscsi as crc32c
from google.protobuf.message import DecodeError

from quorumlog.errors import InvalidBatch
from quorumlog.kafka.batches import layout
from quorumlog.kafka.batches.layout import Encodings, read_varint, varint, zigzag
from quorumlog.kafka.batches.work import BATCH, HEADER, RECORD, SLICE, Work
from quorumlog.log._pb.record_pb2 import Record
from quorumlog.log.format.batch import BatchHeader, Kind, iterate_batches
from quorumlog.log.format.record_cut import KEY_TAG, RECORD_TAG, VALUE_TAG, Unusual, cut_time
from quorumlog.log.format.records import parse_body, plain_body, time_of
from quorumlog.scalars import MAX_TIME_MS, MIN_TIME_MS
from quorumlog.types import Buffer

_ZIGZAG: Final = Encodings(zigzag)
_NULL: Final = zigzag(-1)
_NO_HEADERS: Final = zigzag(0)
_NO_ATTRIBUTES: Final = b"\x00"

_NO_EPOCH: Final = -1

_COMMIT_KEY: Final = struct.pack(">hh", 0, 1)
"""The version of a control record, and its type."""
_COMMIT_VALUE: Final = struct.pack(">hi", 0, 0)
"""The version of a transaction marker, and the epoch of its coordinator."""


def translate(data: bytes, offset: int, max_bytes: int) -> Generator[None, None, tuple[bytes, int]]:
    """Return Kafka batches with the records from ``offset`` on, and the offset after the last one.

    ``data`` is the result of a fetch. If it has no such record, the result is empty, with
    ``offset``. The batches have at most ``max_bytes``, unless the first one is larger. Records
    before ``offset`` are left out, because they may be before the start of the log.

    Raises:
        ProtocolError: a checksum is wrong.
        InvalidBatch: a body does not match its header.
        CodecUnavailable: a batch is compressed, and the library is not installed.
    """
    results: list[bytes] = []
    work = Work()
    for batch in iterate_batches(data):
        header = batch.header
        if work.ends_slice(BATCH):
            yield
        if header.kind is not Kind.RECORDS or header.next_offset <= offset:
            continue
        if results and max_bytes < layout.HEADER_SIZE:
            break
        deltas, body = plain_body(header, batch.body)
        end = _end_of(header, deltas)
        start = max(offset, header.base_offset)
        if end <= start:
            continue
        try:
            result = yield from _records(header, bytes(body), deltas, start, end, work)
        except (IndexError, DecodeError) as error:
            raise _mismatch(header) from error
        if results and max_bytes < len(result):
            break
        results.append(result)
        offset, max_bytes = end, max_bytes - len(result)
    return b"".join(results), offset


def end_of_records(data: Buffer) -> int:
    """The offset after the last record in the result of a fetch, or 0 if it has none. Raises as
    :func:`translate`."""
    for batch in reversed(list(iterate_batches(data))):
        if batch.header.kind is Kind.RECORDS:
            deltas, _ = plain_body(batch.header, batch.body)
            if deltas:
                return _end_of(batch.header, deltas)
    return 0


def marker(offset: int) -> bytes:
    """Return the control batch with which Kafka commits a transaction. A client that knows it moves
    its position past ``offset``, and gives nothing to the program.

    There is no transaction. Fetch sends this if compaction has removed the last records of a
    partition, so that the client still reaches its end.
    """
    no_deltas = zigzag(0) + zigzag(0)
    key = zigzag(len(_COMMIT_KEY)) + _COMMIT_KEY
    value = zigzag(len(_COMMIT_VALUE)) + _COMMIT_VALUE
    record = _NO_ATTRIBUTES + no_deltas + key + value + _NO_HEADERS
    return _batch(
        start=offset,
        end=offset + 1,
        epoch=_NO_EPOCH,
        attributes=layout.TRANSACTIONAL | layout.CONTROL,
        times=(layout.NO_TIME, layout.NO_TIME),
        count=1,
        chunks=[zigzag(len(record)), record],
    )


def _end_of(header: BatchHeader, deltas: Sequence[int]) -> int:
    """The offset after the last record that compaction has left of a batch."""
    return header.base_offset + deltas[-1] + 1 if deltas else header.base_offset


def _batch(
    start: int,
    end: int,
    epoch: int,
    attributes: int,
    times: tuple[int, int],
    count: int,
    chunks: Sequence[bytes],
) -> bytes:
    """Return a Kafka batch for the offsets from ``start`` up to ``end``, whose ``count`` records
    are in ``chunks``. ``times`` are the first time and the largest one."""
    # The three -1 say that the batch has no producer id, producer epoch and sequence.
    fields = layout.FIELDS.pack(attributes, end - start - 1, *times, -1, -1, -1, count)
    checksum, length = crc32c(fields), layout.HEADER_SIZE - layout.LENGTH_END
    for chunk in chunks:
        checksum = crc32c(chunk, checksum)
        length += len(chunk)
    prefix = layout.PREFIX.pack(start, length, epoch, layout.MAGIC, checksum)
    return b"".join((prefix, fields, *chunks))


def _records(
    header: BatchHeader, data: bytes, deltas: Sequence[int], start: int, stop: int, work: Work
) -> Generator[None, None, bytes]:
    """Return the Kafka batch with the records of one stored batch, from offset ``start`` up to
    ``stop``.

    This is one long function, because calls for each record are slow. Keys and values in the usual
    encoding are cut out inline. Protobuf decodes the rest of a record, unless that is only a time
    or equals that of the previous record.

    ``at`` is the next byte to read, and ``end`` the end of the present record. ``lead`` is the
    attributes and the time delta of the Kafka record.
    """
    chunks: list[bytes] = []
    parts: list[bytes] = []
    skipped, append_time_ms = start - header.base_offset, header.timestamp_ms
    done, end, count = work.done, 0, 0
    has_times, first_ms, largest_ms = False, 0, MIN_TIME_MS
    last_rest: bytes | None = None
    lead = headers = b""
    for delta in deltas:
        if data[end] != RECORD_TAG:
            data, end = _only_records(data[end:]), 0
        size = data[end + 1]
        # A varint below 0x80 has only this byte.
        if size < 0x80:
            at = end + 2
        else:
            size, at = read_varint(data, end + 1)
        end = at + size
        if done >= SLICE:
            chunks.append(b"".join(parts))
            parts, done = [], 0
            yield
        done += RECORD + size
        if delta < skipped:
            continue

        key = _NULL
        if size and data[at] == KEY_TAG:
            size = data[at + 1]
            if size < 0x80:
                at += 2
            else:
                size, at = read_varint(data, at + 1)
            key = _ZIGZAG[size] + data[at : at + size]
            at += size
        if at < end and data[at] == VALUE_TAG:
            size = data[at + 1]
            if size < 0x80:
                at += 2
            else:
                size, at = read_varint(data, at + 1)
            value_length, value = _ZIGZAG[size], data[at : at + size]
            at += size
        else:
            value_length, value = _NULL, b""
        if at > end:
            raise _mismatch(header)

        if (rest := data[at:end]) != last_rest:
            last_rest, headers = rest, _NO_HEADERS
            done += RECORD
            try:
                time_ms = cut_time(rest) if rest else None
            except Unusual:
                record = Record.FromString(rest)
                # Another encoder may put the key or the value last. Such a rest says more than time
                # and headers, so it is not remembered for the next record.
                if record.HasField("key"):
                    key, last_rest = _ZIGZAG[len(record.key)] + record.key, None
                if record.HasField("value"):
                    value_length, value, last_rest = _ZIGZAG[len(record.value)], record.value, None
                time_ms, work.done = time_of(record), done
                headers = yield from _headers(record, work)
                done = work.done
            if time_ms is None:
                time_ms = append_time_ms
            else:
                has_times = True
                if not MIN_TIME_MS <= time_ms <= MAX_TIME_MS:
                    # Nodes do not check the times of native producers, and a delta could overflow.
                    time_ms = min(max(time_ms, MIN_TIME_MS), MAX_TIME_MS)
            if not count:
                first_ms = time_ms
            if time_ms > largest_ms:
                largest_ms = time_ms
            lead = _NO_ATTRIBUTES + _ZIGZAG[time_ms - first_ms]

        head = lead + _ZIGZAG[delta - skipped] + key + value_length
        parts += _ZIGZAG[len(head) + len(value) + len(headers)], head, value, headers
        count += 1
    # The versions of keys follow the records.
    if end > len(data) or (end < len(data) and parse_body(data[end:]).records):
        raise _mismatch(header)
    work.done = done
    chunks.append(b"".join(parts))
    # Without any event time, the batch says that its time is that of the append.
    attributes = 0 if has_times else layout.LOG_APPEND_TIME
    times = (first_ms, largest_ms) if has_times else (append_time_ms, append_time_ms)
    # Kafka's leader epoch is the term.
    return _batch(start, stop, header.term, attributes, times, count, chunks)


def _headers(record: Record, work: Work) -> Generator[None, None, bytes]:
    """Return the headers of ``record`` in Kafka's encoding, after their number."""
    items = record.headers
    encoded = bytearray(_ZIGZAG[len(items)])
    for index in range(len(items)):
        item = items[index]
        name, value = item.key.encode(), item.value
        length = _NULL if not value and item.is_null else _ZIGZAG[len(value)]
        encoded += _ZIGZAG[len(name)] + name + length + value
        if work.ends_slice(HEADER):
            yield
    return bytes(encoded)


def _only_records(data: bytes) -> bytes:
    """Encode the records again, without the fields that another encoder has put between them."""
    records = (record.SerializeToString() for record in parse_body(data).records)
    return b"".join([b"\x0a" + varint(len(record)) + record for record in records])


def _mismatch(header: BatchHeader) -> InvalidBatch:
    return InvalidBatch(
        f"the body of the batch at offset {header.base_offset} does not match its header"
    )
