"""Turns stored batches into Kafka batches.

Each stored batch that has records becomes one Kafka batch, which ends with its last record. The
offsets that compaction has removed get no batch: several clients loop or crash on one without
records.

A batch that has Kafka's body only gets a new prefix, with its offset and its leader epoch. The rest
of this module translates all other batches, and compresses them again with the method they had.
Many small batches in a row are translated together, with the same result (``runs.py``).

Fetch calls it for each partition. Our own body is protobuf, from which keys and values are cut
without protobuf's objects, because this runs for every record::

    ours    a record: key | value | the rest (headers, event time)
    Kafka   length | attributes | time delta | offset delta | key | value | headers

The *deltas* of a stored batch are the offsets of its records, counted from its first offset. They
have gaps after compaction.

A large batch would block the event loop. So :func:`translate` and its helpers are generators: they
add up estimated costs in a ``WorkMeter``, and yield nothing after each ``SLICE``. The caller lets
other tasks run there (``in_steps``), and takes the return value as the result.
"""

import struct
from collections.abc import Generator, Sequence
from dataclasses import replace
from typing import Final

from fastcrc.crc32 import iscsi as crc32c
from google.protobuf.message import DecodeError

from quorumlog.errors import InvalidBatch
from quorumlog.kafka.batches.runs import Runs
from quorumlog.log._pb.record_pb2 import Record
from quorumlog.log.format.batch import (
    CODEC_KAFKA,
    CODEC_NONE,
    HEADER_SIZE,
    MAX_COPIED_BYTES,
    BatchHeader,
    Kind,
    check_body,
    decode_header,
    iterate_batches,
)
from quorumlog.log.format.compression import inflate, method_of, plain_in_steps
from quorumlog.log.format.kafka import compression, layout
from quorumlog.log.format.kafka.work import BATCH, HEADER, RECORD, SLICE, WorkMeter
from quorumlog.log.format.libraries import METHOD_MASK, UNCOMPRESSED, ZSTD
from quorumlog.log.format.messages import KEY_TAG, RECORD_TAG, VALUE_TAG, parse_body, time_of
from quorumlog.log.format.record_cut import Unusual, cut_time
from quorumlog.log.format.records import plain_body
from quorumlog.log.format.runs import MIN_RUN_BYTES
from quorumlog.metadata.levels import LEVEL_0_4
from quorumlog.metadata.state import MetadataState
from quorumlog.protocol.topic_config import AS_PRODUCED
from quorumlog.runtime.varints import Encodings, read_varint, varint, zigzag
from quorumlog.scalars import MAX_TIME_MS, MIN_TIME_MS
from quorumlog.types import Buffer

_ZIGZAG: Final = Encodings(zigzag)
_NULL: Final = zigzag(-1)
_NO_HEADERS: Final = zigzag(0)
_NO_ATTRIBUTES: Final = b"\x00"

_NO_EPOCH: Final = -1

_STORED: Final = struct.Struct("<4xIII8xQQ29xB")
"""``body_crc``, ``body_length``, ``record_count``, ``term``, ``base_offset`` and ``codec`` of a
header, which the log has checked."""

_STORED_COST: Final = 2_000
_CHECKED_BYTES_PER_COST: Final = 4
"""The estimated nanoseconds for a batch that is sent as it is, and its bytes in one more."""

_FETCH_WITH_ZSTD: Final = 10

_COMMIT_KEY: Final = struct.pack(">hh", 0, 1)
"""The version of a control record, and its type."""
_COMMIT_VALUE: Final = struct.pack(">hi", 0, 0)
"""The version of a transaction marker, and the epoch of its coordinator."""


def takes_zstd(fetch_version: int, metadata: MetadataState, topic: str) -> bool:
    """Whether a consumer gets zstd. Otherwise it gets such batches without compression.

    Some consumers lack zstd although their version allows it. Release 0.3 sent none, so that stays
    so until the feature level is raised. From then on, the topic's ``compression`` can prevent it.
    """
    if fetch_version < _FETCH_WITH_ZSTD or not metadata.has_level(LEVEL_0_4):
        return False
    return metadata.topic(topic).config.compression in (AS_PRODUCED, "zstd")


def translate(
    data: Buffer, offset: int, max_bytes: int, *, log_start: int, takes_zstd: bool
) -> Generator[None, None, tuple[list[Buffer], int]]:
    """Return Kafka batches with the records from ``offset`` on, and the offset after the last one.

    The batches are in parts. Large bodies in Kafka's format are views of ``data``.

    ``data`` is the result of a fetch. If it has no such record, the result is empty, with
    ``offset``. The batches have at most ``max_bytes``, unless the first one is larger. As in Kafka,
    the first batch may begin before ``offset``, but it has no record before ``log_start``.

    Raises:
        ProtocolError: a checksum is wrong.
        InvalidBatch: a body does not match its header.
        CodecUnavailable: a batch has to be decompressed, and the library is not installed.
    """
    view = memoryview(data)
    parts: list[Buffer] = []
    work = WorkMeter()
    runs = Runs(data, takes_zstd, work) if len(view) >= MIN_RUN_BYTES else None
    next_at = 0
    while next_at < len(view) and (max_bytes >= layout.HEADER_SIZE or not parts):
        at = next_at
        body_crc, length, count, term, base_offset, codec = _STORED.unpack_from(view, at)
        next_at = at + HEADER_SIZE + length
        may_begin_run = (
            length <= MAX_COPIED_BYTES and base_offset >= offset and base_offset >= log_start
        )
        if runs and may_begin_run and runs.search_from <= at <= len(view) - MIN_RUN_BYTES:
            run = yield from runs.translate(at, max_bytes)
            if run is not None:
                parts.append(run.batches)
                next_at, offset = run.next_at, run.next_offset
                max_bytes -= len(run.batches)
                continue
        body = view[at + HEADER_SIZE : next_at]
        if work.ends_slice(_STORED_COST + length // _CHECKED_BYTES_PER_COST):
            yield
        end = base_offset + count
        if end <= offset:
            continue
        # The node checks it too, because librdkafka and others do not by default.
        if crc32c(body) != body_crc:
            check_body(decode_header(view, at), body)  # raises the error
        method = codec & METHOD_MASK
        is_readable = codec & CODEC_KAFKA and (takes_zstd or method != ZSTD)
        if is_readable and method in compression.RECHECKED_METHODS:
            is_readable = compression.is_portable_body(body)
        if is_readable and base_offset >= log_start:
            # Kafka's leader epoch is the term.
            prefix = layout.PREFIX.pack(
                base_offset, layout.PREFIX_REST_BYTES + length, term, layout.MAGIC, body_crc
            )
            result: tuple[Buffer, ...] = prefix, body
            size_bytes = len(prefix) + length
        else:
            header = decode_header(view, at)
            converted, end = yield from _convert(header, body, offset, log_start, takes_zstd, work)
            if not converted:
                continue
            result, size_bytes = (converted,), len(converted)
        if parts and max_bytes < size_bytes:
            break
        parts += result
        offset, max_bytes = end, max_bytes - size_bytes
    return parts, offset


def end_of_records(data: Buffer) -> int:
    """The offset after the last record in the result of a fetch, or 0 if it has none. Raises as
    :func:`translate`."""
    for batch in reversed(list(iterate_batches(data))):
        if batch.header.codec & CODEC_KAFKA:
            return batch.header.next_offset  # compaction has removed nothing from it
        if batch.header.kind is Kind.RECORDS:
            deltas, _ = plain_body(batch.header, batch.body)
            if deltas:
                return _end_of(batch.header, deltas)
    return 0


def marker(offset: int) -> bytes:
    """Return the control batch with which Kafka commits a transaction. A client that knows it moves
    its position past ``offset``, and gives nothing to the program.

    It belongs to no transaction. Fetch sends this if the last records of a partition are aborted or
    removed by compaction, so that the client still reaches its end.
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


def _convert(
    header: BatchHeader,
    body: Buffer,
    offset: int,
    log_start: int,
    takes_zstd: bool,
    work: WorkMeter,
) -> Generator[None, None, tuple[bytes, int]]:
    """Return the Kafka batch for a stored one that cannot be sent as it is, and its end. The batch
    is empty if no record from ``offset`` on remains."""
    if work.ends_slice(BATCH):
        yield
    if header.kind is not Kind.RECORDS:
        return b"", offset
    if header.codec & CODEC_KAFKA and header.base_offset >= log_start:
        return (yield from _uncompressed(header, body, work)), header.next_offset
    method = method_of(header.codec)
    if method == ZSTD and not takes_zstd:
        method = UNCOMPRESSED
    if header.codec != CODEC_NONE:
        body = yield from plain_in_steps(body, header.codec, work)
        header = replace(header, codec=CODEC_NONE)
    deltas, body = plain_body(header, body)
    offsets = range(max(offset, header.base_offset), _end_of(header, deltas))
    if not offsets:
        return b"", offset
    try:
        batch = yield from _records(header, bytes(body), deltas, offsets, method, work)
    except (IndexError, DecodeError) as error:
        raise _mismatch(header) from error
    return batch, offsets.stop


def _uncompressed(
    header: BatchHeader, body: Buffer, work: WorkMeter
) -> Generator[None, None, bytes]:
    """Return the batch with Kafka's ``body``, without its compression."""
    fields = layout.fields_of(body)
    records = yield from inflate(body, header.codec, work)
    return _batch(
        start=header.base_offset,
        end=header.next_offset,
        epoch=header.term,
        attributes=UNCOMPRESSED,
        times=(fields.base_time_ms, fields.largest_time_ms),
        count=fields.record_count,
        chunks=[records],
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
    fields = layout.FIELDS.pack(attributes, end - start - 1, *times, *layout.NO_PRODUCER, count)
    checksum, length = crc32c(fields), layout.HEADER_SIZE - layout.LENGTH_END
    for chunk in chunks:
        checksum = crc32c(chunk, checksum)
        length += len(chunk)
    prefix = layout.PREFIX.pack(start, length, epoch, layout.MAGIC, checksum)
    return b"".join((prefix, fields, *chunks))


def _records(
    header: BatchHeader,
    data: bytes,
    deltas: Sequence[int],
    offsets: range,
    method: int,
    work: WorkMeter,
) -> Generator[None, None, bytes]:
    """Return the Kafka batch with the records at ``offsets`` of one stored batch, compressed with
    ``method``.

    This is one long function, because calls for each record are slow. Keys and values in the usual
    encoding are cut out inline. Protobuf decodes the rest of a record, unless that is only a time
    or equals that of the previous record.

    ``at`` is the next byte to read, and ``end`` the end of the present record. ``lead`` is the
    attributes and the time delta of the Kafka record.
    """
    chunks: list[bytes] = []
    parts: list[bytes] = []
    skipped, append_time_ms = offsets.start - header.base_offset, header.timestamp_ms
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
    if method:
        chunks = [(yield from compression.compress(b"".join(chunks), method, work))]
    # Without any event time, the batch says that its time is that of the append.
    attributes = method if has_times else method | layout.LOG_APPEND_TIME
    times = (first_ms, largest_ms) if has_times else (append_time_ms, append_time_ms)
    # Kafka's leader epoch is the term.
    return _batch(offsets.start, offsets.stop, header.term, attributes, times, count, chunks)


def _headers(record: Record, work: WorkMeter) -> Generator[None, None, bytes]:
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
