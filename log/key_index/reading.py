"""Reads records together with their versions."""

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from types import MappingProxyType
from typing import TYPE_CHECKING, Final

from quorumlog.errors import IndexOutOfRange, OffsetOutOfRange, ProtocolError
from quorumlog.log._pb.record_pb2 import Record as RecordMessage
from quorumlog.log._pb.record_pb2 import RecordBatch
from quorumlog.log.batch import Batch, BatchHeader, Draft, iterate_batches
from quorumlog.log.compression import decompress
from quorumlog.log.records import decode_records, parse_body
from quorumlog.types import (
    NO_HEADERS,
    PAGE_BYTES,
    TRACE_HEADERS,
    Buffer,
    Offset,
    Record,
    RecordData,
    VersionedRecord,
    with_event_time,
)

if TYPE_CHECKING:
    # Clients use this module too, and do not need the storage engine.
    from quorumlog.log.key_index.store import Entry
    from quorumlog.log.readable import ReadableLog

_NO_RECORDS: Final = RecordBatch()

_MAX_PARSED_BYTES: Final = 32 * 1024 * 1024
"""A page also ends when the batches of its records have this size. A thousand small records in as
many large batches would take longer than a client waits."""


def decode_versioned(header: BatchHeader, body: Buffer, start: int = 0) -> list[VersionedRecord]:
    """The records of a batch from offset ``start``. Raises InvalidBatch and CodecUnavailable."""
    message = parse_body(decompress(body, header.codec))
    # A slice of a repeated field is faster to iterate, because the field ends with an IndexError.
    records, stored = message.records[:], message.key_versions[:]
    all_have_keys, versions = len(stored) == len(records), iter(stored)
    deltas = message.offset_deltas[:] or range(len(records))
    base_offset, timestamp_ms = header.base_offset, header.timestamp_ms
    found = []
    for delta, record in zip(deltas, records, strict=True):
        version = next(versions, -1) if all_have_keys or record.HasField("key") else -1
        offset = base_offset + delta
        if offset >= start:
            found.append(versioned_record(record, offset, timestamp_ms, version))
    return found


def versioned_record(
    record: RecordMessage, offset: int, timestamp_ms: int, version: int
) -> VersionedRecord:
    headers = {}
    for each in record.headers[:]:
        headers[each.key] = each.value
    fields = (
        offset,
        record.value or (b"" if record.HasField("value") else None),
        record.key or (b"" if record.HasField("key") else None),
        MappingProxyType(headers) if headers else NO_HEADERS,
        timestamp_ms,
        version,
    )
    # Takes half the time of the constructor.
    found = tuple.__new__(VersionedRecord, fields)
    if record.HasField("event_time_ms"):
        return with_event_time(found, record.event_time_ms)
    return found


def batch_at(log: "ReadableLog", offset: int) -> Batch:
    """The batch with the record at ``offset``. Raises OffsetOutOfRange if the record is deleted."""
    # A fetch needs only one search. But it returns no gap, and does not tell where damage is.
    try:
        for batch in iterate_batches(log.fetch(offset, 1, offset + 1).data):
            return batch
    except ProtocolError:
        pass
    index = log.index_of_offset(offset)
    try:
        return log.slice(index, 1)[0]
    except IndexOutOfRange as error:
        # Deleted between the two calls.
        raise OffsetOutOfRange(offset, log.start_offset, log.end_offset) from error


def earlier_versions(batch: Batch, offset: Offset, draft: Draft) -> tuple[int, ...] | None:
    """If ``batch`` has the records of ``draft`` from ``offset`` on, return their versions,
    otherwise None. Records that compaction has removed have the version -1."""
    if offset + draft.record_count > batch.header.next_offset:
        return None
    found = {each.offset: each for each in decode_versioned(batch.header, batch.body, offset)}
    versions = []
    for wanted in decode_records(draft.stamp(1, 1, offset, 0).header, draft.body):
        stored = found.get(wanted.offset)
        if stored is not None and _content(stored) != _content(wanted):
            return None
        if wanted.key is not None:
            versions.append(-1 if stored is None else stored.version)
    return tuple(versions)


def _content(record: Record | VersionedRecord) -> RecordData:
    """What the program appended. A repeated append belongs to another span of a trace, and may
    have a later event time."""
    headers = {name: value for name, value in record.headers.items() if name not in TRACE_HEADERS}
    return RecordData(record.value, record.key, headers)


def read_entries(log: "ReadableLog", entries: Sequence["Entry"]) -> Iterator[VersionedRecord]:
    """The records of ``entries``, without those that compaction removed in the meantime. Entries
    that follow each other and are in the same batch need one read.

    Raises:
        OffsetOutOfRange: the next record was deleted in the meantime.
        Corrupt, StorageError, LogFenced, Closed
    """
    for entry, record, timestamp_ms, _ in _stored(partial(batch_at, log), entries):
        if record is not None:
            yield versioned_record(record, entry.offset, timestamp_ms, entry.version)


def read_page(
    find: Callable[[int], Batch], entries: Sequence["Entry"]
) -> tuple[list[VersionedRecord], int]:
    """As :func:`read_entries`, for one response: the records of the first entries, and the number
    of those entries. ``find`` returns the batch with an offset."""
    records: list[VersionedRecord] = []
    size_bytes = count = 0
    for entry, record, timestamp_ms, parsed_bytes in _stored(find, entries):
        count += 1
        if record is not None:
            records.append(versioned_record(record, entry.offset, timestamp_ms, entry.version))
            size_bytes += record.ByteSize()
        if size_bytes >= PAGE_BYTES or parsed_bytes >= _MAX_PARSED_BYTES:
            break
    return records, count


def _stored(
    find: Callable[[int], Batch], entries: Sequence["Entry"]
) -> Iterator[tuple["Entry", RecordMessage | None, int, int]]:
    """Each entry, its record, its timestamp, and the size of all batches that were read so far."""
    header: BatchHeader | None = None
    body, parsed_bytes = _NO_RECORDS, 0
    for entry in entries:
        if header is None or not header.base_offset <= entry.offset < header.next_offset:
            batch = find(entry.offset)
            plain = decompress(batch.body, batch.header.codec)
            header, body = batch.header, parse_body(plain)
            parsed_bytes += len(plain)
        number = delta = entry.offset - header.base_offset
        deltas = body.offset_deltas
        if deltas:
            number = bisect_left(deltas, delta)
        exists = number < len(body.records) and (not deltas or deltas[number] == delta)
        yield entry, body.records[number] if exists else None, header.timestamp_ms, parsed_bytes
