"""Translates a *run* of small stored batches together, with little Python code for each.

A service appends one record at a time, and a consumer that replays such a topic takes about 1 µs
for a batch. So the batches of a run are cut into columns, and each step handles a whole column in
C. Either all batches of a run have Kafka's body, or all are plain native batches.

The result has the same bytes as that of ``outgoing.py`` for each batch alone, which also gets every
run with a corrupt or unusual batch. Batches are not merged: with ``LogAppendTime``, clients give
all records of a batch the same time.
"""

import struct
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate, compress, repeat
from operator import add, gt
from typing import Final, Literal, NamedTuple

from fastcrc.crc32 import iscsi as crc32c
from google.protobuf.message import DecodeError

from quorumlog.errors import InvalidBatch
from quorumlog.kafka.batches.rows import Field, Rows
from quorumlog.log._pb.columns_pb2 import MergedBatch
from quorumlog.log.format.batch import (
    CODEC_BOUNDED,
    CODEC_KAFKA,
    CODEC_NONE,
    HEADER_SIZE,
    MAX_COPIED_BYTES,
    TRANSACTIONAL,
    Draft,
    verified_header,
)
from quorumlog.log.format.kafka import layout
from quorumlog.log.format.kafka.layout import Encodings, zigzag
from quorumlog.log.format.kafka.work import HEADER, RECORD, Work
from quorumlog.log.format.libraries import NAMES, ZSTD
from quorumlog.log.format.record_columns import RecordColumns
from quorumlog.scalars import MAX_TIME_MS, MIN_TIME_MS
from quorumlog.types import Buffer

_MIN_BATCHES: Final = 32
MIN_BYTES: Final = _MIN_BATCHES * HEADER_SIZE
"""Fewer batches are translated faster one by one."""

_MAX_BYTES: Final = 256 * 1024
_MAX_BATCHES: Final = 1000
_MAX_RECORDS: Final = 4096
_MAX_HEADERS: Final = 4096
"""A run has no pauses. These limits keep it at 1 or 2 ms, and at a few more with tiny records."""

_LENGTH_AND_SHAPE: Final = struct.Struct("<8xI56xI")
"""``body_length`` of a stored header, and its *shape*: kind, codec and flags as one number."""
_BODY_CRC_AT: Final = 4
_RECORD_COUNT_AT: Final = 12
_TERM_AT: Final = 24
_BASE_OFFSET_AT: Final = 32
_TIMESTAMP_AT: Final = 40

_PREFIX: Final = layout.PREFIX.pack(0, 0, 0, layout.MAGIC, 0)
_BASE_OFFSET: Final = Field(0, 8)
_LENGTH: Final = Field(8, 4)
_LEADER_EPOCH: Final = Field(12, 4)
_CRC: Final = Field(17, 4)

_FIELDS_OF_ONE: Final = layout.FIELDS.pack(layout.LOG_APPEND_TIME, 0, 0, 0, *layout.NO_PRODUCER, 1)
_ATTRIBUTES: Final = Field(0, 2)
_TIMES: Final = (Field(6, 8), Field(14, 8))

_ZIGZAG: Final = Encodings(zigzag)
_NO_HEADERS: Final = zigzag(0)
_FIRST_RECORD: Final = Encodings(lambda tail_bytes: zigzag(3 + tail_bytes) + bytes(3))
"""What precedes the tail of a batch's first record: its length, no attributes and two deltas of 0.
The *tail* of a record is its key, its value and its headers."""
_CUT: Final = Encodings(lambda body_bytes: b"%ds%ds" % (HEADER_SIZE, body_bytes))
"""The format with which ``struct`` cuts out the header and the body of a batch."""


def _shapes(codecs: Iterable[int]) -> frozenset[int]:
    return frozenset(codec << 8 | flags << 16 for codec in codecs for flags in (0, TRANSACTIONAL))


def _kafka_shapes(methods: Iterable[int]) -> frozenset[int]:
    return _shapes(CODEC_KAFKA | bit | method for method in methods for bit in (0, CODEC_BOUNDED))


_NATIVE: Final = _shapes([CODEC_NONE])
_KAFKA: Final = _kafka_shapes(range(len(NAMES)))
_KAFKA_WITHOUT_ZSTD: Final = _kafka_shapes(set(range(len(NAMES))) - {ZSTD})


class Run(NamedTuple):
    """The batches in the bytes ``[start, end)`` of a fetch, and the ``lengths`` of the bodies."""

    start: int
    end: int
    lengths: list[int]
    is_native: bool


def run_at(data: Buffer, start: int, max_bytes: int, takes_zstd: bool) -> Run:
    """Find the run that begins at byte ``start``, with about ``max_bytes`` at most. It may be
    empty."""
    unpack = _LENGTH_AND_SHAPE.unpack_from
    is_native = unpack(data, start)[1] in _NATIVE
    shapes = _KAFKA if takes_zstd else _KAFKA_WITHOUT_ZSTD
    if is_native:
        shapes = _NATIVE
    lengths = []
    at, stop = start, min(len(data), start + _MAX_BYTES, start + max_bytes)
    for _ in range(_MAX_BATCHES):
        length, shape = unpack(data, at)
        if length > MAX_COPIED_BYTES or shape not in shapes:
            break
        lengths.append(length)
        at += HEADER_SIZE + length
        if at >= stop:
            break
    return Run(start, at, lengths, is_native)


def translate(data: Buffer, run: Run, work: Work) -> tuple[bytes, int]:
    """Return the Kafka batches for ``run``, and the offset after them. Adds its cost to ``work``.

    The result is empty if the batches have to be translated one by one. That also raises the error
    for a corrupt one.
    """
    count = len(run.lengths)
    if count < _MIN_BATCHES or run.end > len(data):
        return b"", 0
    cut = struct.Struct(b"".join(map(_CUT.__getitem__, run.lengths))).unpack_from(data, run.start)
    heads = b"".join(cut[::2])
    bodies: Sequence[bytes] = cut[1::2]
    work.done += count * RECORD
    checksums = tuple(map(crc32c, bodies))
    if checksums != _column(heads, _BODY_CRC_AT, "I"):
        return b"", 0

    prefixes = Rows(_PREFIX, count)
    prefixes.copy(_BASE_OFFSET, heads, _BASE_OFFSET_AT)
    prefixes.copy(_LEADER_EPOCH, heads, _TERM_AT)
    lengths: Iterable[int] = run.lengths
    if run.is_native:
        bodies = _kafka_bodies(heads, bodies, work)
        if not bodies:
            return b"", 0
        lengths = map(len, bodies)
        prefixes.put(_CRC, list(map(crc32c, bodies)))
    else:
        prefixes.copy(_CRC, heads, _BODY_CRC_AT)
    prefixes.put(_LENGTH, list(map(add, lengths, repeat(layout.PREFIX_REST_BYTES))))

    parts = [b""] * (2 * count)
    parts[::2], parts[1::2] = prefixes.split(), bodies
    return b"".join(parts), verified_header(cut[-2]).next_offset


def _column(heads: bytes, at: int, code: Literal["I", "Q"]) -> tuple[int, ...]:
    """The number at byte ``at`` of each stored header. ``code`` is its format in ``struct``."""
    size_bytes = struct.calcsize(code)
    numbers = memoryview(heads).cast(code)[at // size_bytes :: HEADER_SIZE // size_bytes]
    # The cast only selects the bytes, because it has the byte order of the machine.
    return struct.unpack(f"<{len(numbers)}{code}", numbers.tobytes())


def _kafka_bodies(heads: bytes, bodies: Sequence[bytes], work: Work) -> list[bytes]:
    """Translate the bodies of native batches. The result is empty if one is unusual."""
    counts = _column(heads, _RECORD_COUNT_AT, "I")
    total = sum(counts)
    decoded = _decode(b"".join(bodies), total, work) if total <= _MAX_RECORDS else None
    if decoded is None:
        return []
    tails, times = decoded
    if total == len(counts):
        return _bodies_of_one(heads, tails, times)

    # Most batches probably have one record. The bodies of the others are replaced.
    starts = list(accumulate(counts[:-1], initial=0))
    first_times = list(map(times.__getitem__, starts)) if times else ()
    results = _bodies_of_one(heads, list(map(tails.__getitem__, starts)), first_times)
    append_times = _column(heads, _TIMESTAMP_AT, "Q")
    for number in compress(range(len(counts)), map(gt, counts, repeat(1))):
        records = slice(starts[number], starts[number] + counts[number])
        results[number] = _body_of_many(append_times[number], tails[records], times[records])
    return results


def _decode(body: bytes, count: int, work: Work) -> tuple[list[bytes], Sequence[int | None]] | None:
    """The tails of the ``count`` records in a plain body, and their event times, or no times if no
    record has one. None: a record is unusual, or the body is invalid."""
    try:
        header_count = len(MergedBatch.FromString(body).records.headers)
        if header_count > _MAX_HEADERS:
            return None
        header = Draft(body, 0, count).stamp(0, 0, 0, 0).header
        values, keys, headers, times = RecordColumns.of_batch(header, body, 0, count).fields()
    except (DecodeError, InvalidBatch):
        return None
    work.done += count * RECORD + header_count * HEADER
    given = list(filter(None, times))
    if given and not MIN_TIME_MS <= min(given) <= max(given) <= MAX_TIME_MS:
        return None
    encoded_headers: Iterable[bytes] = repeat(_NO_HEADERS)
    if header_count:
        # A mapping has neither repeated names, nor the difference between null and empty.
        contents = [content for mapping in headers for content in mapping.values()]
        if len(contents) < header_count or not all(contents):
            return None
        encoded_headers = map(_headers, headers)
    columns = *_with_lengths(keys), *_with_lengths(values), encoded_headers
    return list(map(b"".join, zip(*columns, strict=False))), times


def _with_lengths(column: Sequence[bytes | None]) -> tuple[Iterable[bytes], ...]:
    """The columns of Kafka's encoding for keys or values."""
    try:
        lengths = list(map(len, column))  # type: ignore[arg-type]  # faster than a search for None
    except TypeError:
        if column.count(None) == len(column):
            return (repeat(_ZIGZAG[-1], len(column)),)
        lengths = [-1 if content is None else len(content) for content in column]
        column = [content or b"" for content in column]
    return map(_ZIGZAG.__getitem__, lengths), column  # type: ignore[return-value]


def _headers(headers: Mapping[str, bytes]) -> bytes:
    parts = [_ZIGZAG[len(headers)]]
    for name, content in headers.items():
        raw_name = name.encode()
        parts += _ZIGZAG[len(raw_name)], raw_name, _ZIGZAG[len(content)], content
    return b"".join(parts)


def _bodies_of_one(heads: bytes, tails: list[bytes], times: Sequence[int | None]) -> list[bytes]:
    """The Kafka bodies of batches with one record each."""
    fields = Rows(_FIELDS_OF_ONE, len(tails))
    source, source_at = heads, _TIMESTAMP_AT
    if times:
        fields.put(_ATTRIBUTES, [layout.LOG_APPEND_TIME if ms is None else 0 for ms in times])
        both = zip(times, _column(heads, _TIMESTAMP_AT, "Q"), strict=True)
        chosen = [append_ms if event_ms is None else event_ms for event_ms, append_ms in both]
        source, source_at = struct.pack(f"<{len(chosen)}q", *chosen), 0
    for field in _TIMES:
        fields.copy(field, source, source_at)
    openings = map(_FIRST_RECORD.__getitem__, map(len, tails))
    return list(map(b"".join, zip(fields.split(), openings, tails, strict=True)))


def _body_of_many(append_ms: int, tails: list[bytes], times: Sequence[int | None]) -> bytes:
    """The Kafka body of one batch."""
    count = len(tails)
    attributes, all_ms = layout.LOG_APPEND_TIME, [append_ms] * count
    if times.count(None) < len(times):
        attributes, all_ms = 0, [append_ms if ms is None else ms for ms in times]
    first_ms = all_ms[0]
    parts = [
        layout.FIELDS.pack(attributes, count - 1, first_ms, max(all_ms), *layout.NO_PRODUCER, count)
    ]
    for delta, tail in enumerate(tails):
        lead = b"\0" + _ZIGZAG[all_ms[delta] - first_ms] + _ZIGZAG[delta]
        parts += _ZIGZAG[len(lead) + len(tail)], lead, tail
    return b"".join(parts)
