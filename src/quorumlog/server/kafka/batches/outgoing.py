"""Turns stored batches into Kafka batches.

Each stored batch that has records becomes one Kafka batch, which ends with its last record. The
offsets that compaction has removed get no batch: several clients loop or crash on one without
records.

A batch that has Kafka's body only gets a new prefix, with its offset and its leader epoch. The rest
of this module translates all other batches, and compresses them again with the method they had.
Small batches in a row are translated together, with the same result. They are not merged: with
``LogAppendTime``, clients give all records of a batch the same time. The loops over records and
over such *runs* are in ``log/format/loops/plain/to_kafka.py``.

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

from quorumlog._base.runtime.varints import zigzag
from quorumlog.errors import InvalidBatch
from quorumlog.log.format.batch import (
    CODEC_KAFKA,
    CODEC_NONE,
    HEADER_SIZE,
    BatchHeader,
    Kind,
    check_body,
    decode_header,
    iterate_batches,
)
from quorumlog.log.format.compression import inflate, method_of, plain_in_steps
from quorumlog.log.format.kafka import compression, layout
from quorumlog.log.format.kafka.work import BATCH, MAX_SMALL_BYTES, WorkMeter
from quorumlog.log.format.libraries import METHOD_MASK, UNCOMPRESSED, ZSTD
from quorumlog.log.format.loops import to_kafka
from quorumlog.log.format.records import plain_body
from quorumlog.protocol.topic_config import AS_PRODUCED
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import Buffer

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

    Some consumers lack zstd although their version allows it, so the topic's ``compression`` can
    prevent it.
    """
    if fetch_version < _FETCH_WITH_ZSTD:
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
    next_at = 0
    while next_at < len(view) and (max_bytes >= layout.HEADER_SIZE or not parts):
        at = next_at
        body_crc, length, count, term, base_offset, codec = _STORED.unpack_from(view, at)
        next_at = at + HEADER_SIZE + length
        if length <= MAX_SMALL_BYTES and base_offset >= offset and base_offset >= log_start:
            run, run_end, end = yield from to_kafka.run(view, at, max_bytes, takes_zstd, work)
            if run:
                parts.append(run)
                next_at, offset, max_bytes = run_end, end, max_bytes - len(run)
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
            result: Sequence[Buffer] = prefix, body
        else:
            header = decode_header(view, at)
            result, end = yield from _convert(header, body, offset, log_start, takes_zstd, work)
            if not result:
                continue
        size_bytes = sum(map(len, result))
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
    records = zigzag(len(record)) + record
    head = _head(
        start=offset,
        end=offset + 1,
        epoch=_NO_EPOCH,
        attributes=layout.TRANSACTIONAL | layout.CONTROL,
        times=(layout.NO_TIME, layout.NO_TIME),
        count=1,
        records=records,
    )
    return head + records


def _convert(
    header: BatchHeader,
    body: Buffer,
    offset: int,
    log_start: int,
    takes_zstd: bool,
    work: WorkMeter,
) -> Generator[None, None, tuple[Sequence[bytes], int]]:
    """Return the parts of the Kafka batch for a stored one that cannot be sent as it is, and its
    end. There are none if no record from ``offset`` on remains."""
    if work.ends_slice(BATCH):
        yield
    if header.kind is not Kind.RECORDS:
        return (), offset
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
        return (), offset
    skipped = offsets.start - header.base_offset
    encoded = yield from to_kafka.encode(body, deltas, skipped, header.timestamp_ms, work)
    if encoded is None:
        raise InvalidBatch(
            f"the body of the batch at offset {header.base_offset} does not match its header"
        )
    records, count, attributes, base_ms, largest_ms = encoded
    records = yield from compression.compress(records, method, work)
    head = _head(
        start=offsets.start,
        end=offsets.stop,
        epoch=header.term,
        attributes=attributes | method,
        times=(base_ms, largest_ms),
        count=count,
        records=records,
    )
    return (head, records), offsets.stop


def _uncompressed(
    header: BatchHeader, body: Buffer, work: WorkMeter
) -> Generator[None, None, Sequence[bytes]]:
    """Return the parts of the batch with Kafka's ``body``, without its compression."""
    fields = layout.fields_of(body)
    records = yield from inflate(body, header.codec, work)
    head = _head(
        start=header.base_offset,
        end=header.next_offset,
        epoch=header.term,
        attributes=UNCOMPRESSED,
        times=(fields.base_time_ms, fields.largest_time_ms),
        count=fields.record_count,
        records=records,
    )
    return head, records


def _end_of(header: BatchHeader, deltas: Sequence[int]) -> int:
    """The offset after the last record that compaction has left of a batch."""
    return header.base_offset + deltas[-1] + 1 if deltas else header.base_offset


def _head(
    start: int,
    end: int,
    epoch: int,
    attributes: int,
    times: tuple[int, int],
    count: int,
    records: bytes,
) -> bytes:
    """Return what precedes the ``count`` ``records`` in a Kafka batch for the offsets from
    ``start`` up to ``end``. ``times`` are the first time and the largest one."""
    fields = layout.FIELDS.pack(attributes, end - start - 1, *times, *layout.NO_PRODUCER, count)
    length = layout.PREFIX_REST_BYTES + len(fields) + len(records)
    checksum = crc32c(records, crc32c(fields))
    return layout.PREFIX.pack(start, length, epoch, layout.MAGIC, checksum) + fields
