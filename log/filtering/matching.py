"""Removes the records that a filter does not match from batches. All functions are pure.

A filtered read calls :func:`matching` for a batch that may match in part. What remains is a SPARSE
batch, as after compaction: it covers the same offsets, and lists the deltas (offset minus base
offset) of the records that it still has. So readers need no other decoder.

    batch     base offset 100, 4 offsets, records a b c d
    filtered  base offset 100, 4 offsets, records b d, deltas 1 3

Parsing a batch costs far more than any other step. So the cheap tests come first: the bounds of the
event times, and then a search for the wanted bytes in the whole body.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from operator import itemgetter
from typing import TYPE_CHECKING, Final

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.errors import InvalidBatch
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.format.batch import (
    CODEC_BOUNDED,
    CODEC_KAFKA,
    CODEC_NONE,
    MAX_BODY_BYTES,
    SPARSE,
    Batch,
    BatchHeader,
    Kind,
)
from quorumlog.log.format.compression import decompress, inflate, shrink_like
from quorumlog.log.format.kafka.work import WorkMeter, at_once
from quorumlog.log.format.messages import parse_body_as
from quorumlog.log.format.records import parse_message
from quorumlog.log.key_index.versions import versions_of
from quorumlog.types import Buffer, Offset

if TYPE_CHECKING:
    from quorumlog.log._pb.columns_pb2 import TimesBatch
    from quorumlog.log._pb.record_pb2 import Record

Bounds = tuple[int, int]
"""The smallest and the largest event time of some records."""

NO_TIMES: Final[Bounds] = (1 << 63) - 1, -(1 << 63)
"""The bounds of no records. They are reversed, so ``min`` and ``max`` with any other bounds give
those other bounds."""

_FASTEST_LEVEL: Final = 1
"""The level of compression for filtered batches, which are sent once and never stored."""

_MIN_MERGED: Final = 8
"""With fewer records, it is faster to look at each than to parse the batch a second time."""


def given_times(batch: Batch) -> tuple[list[int], int]:
    """The event times that producers gave, and the number of records. Errors as ``matching``."""
    if batch.header.kind is not Kind.RECORDS:
        return [], 0
    message = _parse_times(decompress(batch.body, batch.header.codec))
    return _given_times(message), len(message.records)


def event_times(body: bytes, timestamps_ms: Sequence[int]) -> Sequence[int]:
    """The event time of each record of a plain ``body``, given the time of its append. Raises
    InvalidBatch."""
    message = _parse_times(body)
    if len(message.records) != len(timestamps_ms):
        raise InvalidBatch(
            f"the batch header says {len(timestamps_ms)} records, but the body has "
            f"{len(message.records)}"
        )
    times = _given_times(message)
    if len(times) in (0, len(timestamps_ms)):
        return times or timestamps_ms
    return [
        record.time if record.HasField("time") else appended_ms
        for record, appended_ms in zip(message.records[:], timestamps_ms, strict=True)
    ]


def bounds_of(batch: Batch) -> Bounds:
    """The smallest and the largest event time in ``batch``. Raises as :func:`matching`."""
    if batch.header.codec & CODEC_BOUNDED:
        from quorumlog.log.format.kafka.layout import fields_of

        fields = fields_of(batch.body)
        return fields.base_time_ms, fields.largest_time_ms
    times, count = given_times(batch)
    # A record without an event time of its own has the time of its append.
    if len(times) < count:
        times.append(batch.header.timestamp_ms)
    return (min(times), max(times)) if times else NO_TIMES


def joined_bounds(bounds: Iterable[Bounds]) -> Bounds:
    lowest, highest = zip(NO_TIMES, *bounds, strict=True)
    return min(lowest), max(highest)


def lacks_bytes(body: bytes, wanted: ReadFilter) -> bool:
    """Whether no record of an uncompressed ``body`` can match. Keys and values are in it as they
    are, so if it lacks the wanted bytes, so do all its records."""
    key, text = wanted.key, wanted.contains
    return (key is not None and key not in body) or (text is not None and text not in body)


def matching_numbers(
    records: Sequence["Record"], numbers: Sequence[int], wanted: ReadFilter
) -> Sequence[int]:
    """Those ``numbers`` of ``records`` that have the wanted key and content."""
    key, text = wanted.key, wanted.contains
    # HasField tells an empty key or value from a missing one.
    if key is not None:
        numbers = [
            number
            for number in numbers
            if records[number].key == key and (key or records[number].HasField("key"))
        ]
    if text is not None:
        numbers = [
            number
            for number in numbers
            if text in records[number].value and (text or records[number].HasField("value"))
        ]
    return numbers


def matching(batch: Batch, wanted: ReadFilter, bounds: Bounds | None = None) -> list[Batch]:
    """The matching records of ``batch``, whose checksum was verified.

    Returns nothing if none match, and ``batch`` itself if all do. Otherwise the result covers the
    same offsets: it is one batch, or several if one would be too large. ``bounds`` contain all
    event times of the batch. Without them, they are computed if the filter needs them.

    Raises:
        InvalidBatch: the body does not match the header.
        CodecUnavailable: the library of the codec is not installed.
    """
    header = batch.header
    if header.kind is not Kind.RECORDS:
        return []
    are_all_in_time = True
    if wanted.has_times:
        bounds = bounds or bounds_of(batch)
        if wanted.excludes(*bounds):
            return []
        are_all_in_time = wanted.includes(*bounds)
    if are_all_in_time and wanted.key is None and wanted.contains is None:
        return [batch]
    body = at_once(inflate(batch.body, header.codec, WorkMeter()))
    if lacks_bytes(body, wanted):
        return []
    if header.codec & CODEC_KAFKA:
        body = bytes(decompress(batch.body, header.codec))
    plain = header if header.codec == CODEC_NONE else replace(header, codec=CODEC_NONE)
    deltas, message = parse_message(plain, body)
    records = message.records[:]
    kept = [
        (deltas[number], records[number])
        for number in matching_numbers(records, range(len(records)), wanted)
    ]
    if not are_all_in_time:
        times = wanted.times
        appended_ms = header.timestamp_ms
        kept = [
            (delta, record)
            for delta, record in kept
            if (record.event_time_ms if record.HasField("event_time_ms") else appended_ms) in times
        ]
    if not kept:
        return []
    if len(kept) == len(deltas):
        return [batch]
    # The versions of keys are a list beside the records, so that list has to be filtered too.
    keyed, numbers = versions_of(batch) if message.key_versions else ([], ())
    versions = {record.delta: version for record, version in zip(keyed, numbers, strict=False)}
    return list(_encoded(header, range(header.record_count), kept, versions))


def _parse_times(body: Buffer) -> "TimesBatch":
    from quorumlog.log._pb.columns_pb2 import TimesBatch  # most programs filter no batch

    return parse_body_as(TimesBatch, body)


def _given_times(message: "TimesBatch") -> list[int]:
    if len(message.records) < _MIN_MERGED:
        return [record.time for record in message.records[:] if record.HasField("time")]
    from quorumlog.log._pb.columns_pb2 import MergedBatch

    # A MergedBatch joins the times of all records into one list, and creates no Python object for a
    # record. It is parsed from protobuf's own encoding, because a producer may have repeated the
    # field in a record, and then the length of the list would be wrong.
    message.DiscardUnknownFields()
    return MergedBatch.FromString(message.SerializeToString()).records.times[:]


def _encoded(
    header: BatchHeader,
    deltas: range,
    kept: Sequence[tuple[int, "Record"]],
    versions: dict[int, int],
) -> Iterator[Batch]:
    """Batches for the offsets ``deltas`` of ``header``. There is one, unless it would be too large.

    Args:
        kept: the records to encode, each after its delta.
        versions: the versions of the records with keys, by delta.
    """
    from quorumlog.log._pb.record_pb2 import RecordBatch  # most programs filter no batch

    is_sparse = len(kept) < len(deltas)
    body = RecordBatch(
        records=[record for _, record in kept],
        key_versions=[versions[delta] for delta, _ in kept if delta in versions],
    ).SerializeToString()
    if is_sparse:
        offsets = RecordBatch(offset_deltas=[delta - deltas.start for delta, _ in kept])
        body = offsets.SerializeToString() + body
    if len(body) > MAX_BODY_BYTES and len(deltas) > 1:
        # The list of deltas takes more bytes than the removed records did. So split the batch.
        half = len(deltas) // 2
        cut = bisect_left(kept, deltas[half], key=itemgetter(0))
        yield from _encoded(header, deltas[:half], kept[:cut], versions)
        yield from _encoded(header, deltas[half:], kept[cut:], versions)
        return
    body, codec = shrink_like(body, header.codec, _FASTEST_LEVEL)
    header = replace(
        header,
        body_crc=crc32c(body),
        body_length=len(body),
        base_offset=Offset(header.base_offset + deltas.start),
        record_count=len(deltas),
        codec=codec,
        flags=header.flags | SPARSE if is_sparse else header.flags & ~SPARSE,
    )
    yield Batch(header, header.encode(), body)
