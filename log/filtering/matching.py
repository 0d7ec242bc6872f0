"""Removes the records that a filter does not match from batches. All functions are pure.

What remains is a SPARSE batch, as after compaction, so readers need no other decoder.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from fastcrc.crc32 import iscsi as crc32c
from google.protobuf.message import DecodeError

from quorumlog.errors import InvalidBatch
from quorumlog.log._pb.columns_pb2 import MergedBatch, TimesBatch
from quorumlog.log._pb.record_pb2 import Record, RecordBatch
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.format.batch import (
    CODEC_NONE,
    MAX_BODY_BYTES,
    SPARSE,
    Batch,
    BatchHeader,
    Kind,
    gap_batch,
    iterate_batches,
    join_batches,
)
from quorumlog.log.format.compression import decompress, shrink
from quorumlog.log.format.records import parse_message
from quorumlog.log.key_index.versions import versions_of
from quorumlog.types import Offset

Bounds = tuple[int, int]
"""The smallest and the largest event time of some records."""

NO_TIMES: Final[Bounds] = (1 << 63) - 1, -(1 << 63)
"""The bounds of no records."""

_MIN_MERGED: Final = 8
"""With fewer records, it is faster to look at each."""


def given_times(batch: Batch) -> tuple[list[int], int]:
    """The event times that producers gave, and the number of records. Errors as ``matching``."""
    if batch.header.kind is not Kind.RECORDS:
        return [], 0
    try:
        message = TimesBatch.FromString(bytes(decompress(batch.body, batch.header.codec)))
    except DecodeError as error:
        raise InvalidBatch(f"the body is not an encoded RecordBatch: {error}") from error
    count = len(message.records)
    if count < _MIN_MERGED:
        return [each.time for each in message.records[:] if each.HasField("time")], count
    # This creates no object for a record. Protobuf's own encoding has each time at most once.
    message.DiscardUnknownFields()
    return MergedBatch.FromString(message.SerializeToString()).records.times[:], count


def bounds_of(batch: Batch) -> Bounds:
    """Errors as ``matching``."""
    times, count = given_times(batch)
    if len(times) < count:
        times.append(batch.header.timestamp_ms)
    return (min(times), max(times)) if times else NO_TIMES


def matching(batch: Batch, wanted: ReadFilter, bounds: Bounds | None = None) -> list[Batch]:
    """The matching records of ``batch``, whose checksum was verified.

    Returns nothing if none match, and ``batch`` itself if all do. Otherwise the result covers the
    same offsets. ``bounds`` contain all event times of the batch.

    Raises:
        InvalidBatch: the body does not match the header.
        CodecUnavailable: the library of the codec is not installed.
    """
    header, key, text = batch.header, wanted.key, wanted.contains
    if header.kind is not Kind.RECORDS:
        return []
    is_in_time = True
    if wanted.has_times:
        bounds = bounds or bounds_of(batch)
        if wanted.excludes(*bounds):
            return []
        is_in_time = wanted.includes(*bounds)
    if is_in_time and key is None and text is None:
        return [batch]
    body = bytes(decompress(batch.body, header.codec))
    if (key and key not in body) or (text and text not in body):
        return []
    plain = header if header.codec == CODEC_NONE else replace(header, codec=CODEC_NONE)
    deltas, _, message = parse_message(plain, body)
    kept = list(zip(deltas, message.records[:], strict=True))
    if key is not None:
        kept = [each for each in kept if each[1].key == key and each[1].HasField("key")]
    if text is not None:
        kept = [each for each in kept if text in each[1].value and each[1].HasField("value")]
    if not is_in_time:
        times, appended_ms = wanted.times, header.timestamp_ms
        kept = [
            (delta, record)
            for delta, record in kept
            if (record.event_time_ms if record.HasField("event_time_ms") else appended_ms) in times
        ]
    if len(kept) in (0, len(deltas)):
        return [batch] if kept else []
    keyed, numbers = versions_of(batch) if message.key_versions else ([], ())
    versions = {record.delta: each for record, each in zip(keyed, numbers, strict=False)}
    return list(_encoded(header, range(header.record_count), kept, versions))


def filtered_response(data: bytes, is_filtered: bool, wanted: ReadFilter | None) -> bytes:
    """The batches of a response. If an older node has ignored the filter, it is applied here.

    Raises ProtocolError if a batch is damaged, and the errors of ``matching``.
    """
    if wanted is None or is_filtered:
        return data
    batches: list[Batch] = []
    for batch in iterate_batches(data):
        header = batch.header
        batches += matching(batch, wanted) or [
            gap_batch(header.index, 1, header.base_offset, header.record_count, header.term, 0)
        ]
    return join_batches(batches)


def _encoded(
    header: BatchHeader, deltas: range, kept: Sequence[tuple[int, Record]], versions: dict[int, int]
) -> Iterator[Batch]:
    """Batches for the offsets ``deltas`` of ``header``, with the records ``kept``."""
    is_sparse = len(kept) < len(deltas)
    body = RecordBatch(
        records=[record for _, record in kept],
        key_versions=[versions[delta] for delta, _ in kept if delta in versions],
    ).SerializeToString()
    if is_sparse:
        offsets = RecordBatch(offset_deltas=[delta - deltas.start for delta, _ in kept])
        body = offsets.SerializeToString() + body
    if len(body) > MAX_BODY_BYTES and len(deltas) > 1:
        # The list of offsets takes more bytes than the removed records did.
        half = len(deltas) // 2
        cut = bisect_left(kept, deltas[half], key=lambda each: each[0])
        yield from _encoded(header, deltas[:half], kept[:cut], versions)
        yield from _encoded(header, deltas[half:], kept[cut:], versions)
        return
    body, codec = (body, CODEC_NONE) if header.codec == CODEC_NONE else shrink(body, 1)
    header = replace(
        header,
        body_crc=crc32c(body),
        body_length=len(body),
        base_offset=Offset(header.base_offset + deltas.start),
        record_count=len(deltas),
        codec=codec,
        flags=SPARSE if is_sparse else 0,
    )
    yield Batch(header, header.encode(), body)
