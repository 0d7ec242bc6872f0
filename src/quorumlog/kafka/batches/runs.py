"""Translates a run of small stored batches (``log/format/runs.py``) together.

A service appends one record at a time, and a consumer that replays such a topic takes about 1 µs
for a batch. So the batches of a run are cut into columns, and each step handles a whole column in
C. Either all batches of a run have Kafka's body, or all are plain native batches.

The result has the same bytes as that of ``outgoing.py`` for each batch alone, which also gets every
run with a corrupt or unusual batch. Batches are not merged: with ``LogAppendTime``, clients give
all records of a batch the same time.
"""

import struct
from collections.abc import Collection, Generator, Iterable, Mapping, Sequence
from itertools import accumulate, compress, repeat
from operator import add, gt
from typing import Final, NamedTuple

from fastcrc.crc32 import iscsi as crc32c
from google.protobuf.message import DecodeError

from quorumlog.errors import InvalidBatch
from quorumlog.kafka.batches.rows import Field, Rows
from quorumlog.log._pb.columns_pb2 import MergedBatch
from quorumlog.log.format.batch import (
    CODEC_BOUNDED,
    CODEC_KAFKA,
    CODEC_NONE,
    HEAD_CODEC_AT,
    HEADER_SIZE,
    PLAIN_SHAPE,
    SHAPE_CODEC_SHIFT,
    SHAPE_FLAGS_SHIFT,
    TRANSACTIONAL,
    Draft,
    verified_header,
)
from quorumlog.log.format.kafka import layout
from quorumlog.log.format.kafka.compression import RECHECKED_METHODS, are_portable_bodies
from quorumlog.log.format.kafka.work import HEADER, RECORD, WorkMeter
from quorumlog.log.format.libraries import METHOD_MASK, NAMES, ZSTD
from quorumlog.log.format.messages import parse_body
from quorumlog.log.format.record_columns import RecordColumns
from quorumlog.log.format.runs import (
    BASE_OFFSET_AT,
    BODY_CRC_AT,
    MIN_BATCHES,
    RETRY_BYTES,
    TERM_AT,
    TIMESTAMP_AT,
    Run,
    find_run,
)
from quorumlog.runtime.varints import Encodings, zigzag
from quorumlog.scalars import MAX_TIME_MS, MIN_TIME_MS
from quorumlog.types import Buffer

_MAX_BYTES: Final = 256 * 1024
_MAX_BATCHES: Final = 1000
_MAX_RECORDS: Final = 2000
_MAX_HEADERS: Final = 2000
"""A run has no pauses. These limits keep it at a few milliseconds."""

_SHAPE: Final = struct.Struct("<68xQ")

_PREFIX: Final = layout.PREFIX.pack(0, 0, 0, layout.MAGIC, 0)
_BASE_OFFSET: Final = Field(0, 8)
_LENGTH: Final = Field(8, 4)
_LEADER_EPOCH: Final = Field(12, 4)
_CRC: Final = Field(17, 4)

_FIELDS_OF_ONE: Final = layout.FIELDS.pack(layout.LOG_APPEND_TIME, 0, 0, 0, *layout.NO_PRODUCER, 1)
_ATTRIBUTES: Final = Field(0, 2)
_TIMES: Final = (Field(6, 8), Field(14, 8))

_ZIGZAG: Final = Encodings(zigzag)
_FIRST_RECORD: Final = Encodings(lambda tail_bytes: zigzag(3 + tail_bytes) + bytes(3))
"""What precedes the tail of a batch's first record: its length, no attributes and two deltas of 0.
The *tail* of a record is its key, its value and its headers."""


def _shapes(codecs: Iterable[int]) -> frozenset[int]:
    return frozenset(
        PLAIN_SHAPE | codec << SHAPE_CODEC_SHIFT | flags << SHAPE_FLAGS_SHIFT
        for codec in codecs
        for flags in (0, TRANSACTIONAL)
    )


def _kafka_shapes(methods: Iterable[int]) -> frozenset[int]:
    return _shapes(CODEC_KAFKA | bit | method for method in methods for bit in (0, CODEC_BOUNDED))


_NATIVE: Final = _shapes([CODEC_NONE])
_KAFKA: Final = _kafka_shapes(range(len(NAMES)))
_KAFKA_WITHOUT_ZSTD: Final = _kafka_shapes(set(range(len(NAMES))) - {ZSTD})


class Translated(NamedTuple):
    """The Kafka batches for a run, and the byte and the offset after it."""

    batches: bytes
    next_at: int
    next_offset: int


class Runs:
    """Finds and translates the runs in ``data``, the result of a fetch.

    Attributes:
        search_from: the byte before which a search for a run is not worth its time.
    """

    __slots__ = ("_data", "_kafka_shapes", "_max_batches", "_work", "search_from")

    def __init__(self, data: Buffer, takes_zstd: bool, work: WorkMeter) -> None:
        self.search_from = 0
        self._data = data
        self._kafka_shapes = _KAFKA if takes_zstd else _KAFKA_WITHOUT_ZSTD
        self._work = work
        self._max_batches = _MAX_BATCHES

    def translate(self, start: int, max_bytes: int) -> Generator[None, None, Translated | None]:
        """Translate the run at byte ``start``, into at most ``max_bytes``.

        None: the next batches have to be translated one by one. That also raises the error for a
        corrupt one.
        """
        data = self._data
        is_native = _SHAPE.unpack_from(data, start)[0] in _NATIVE
        shapes = _NATIVE if is_native else self._kafka_shapes
        limit = min(len(data), start + _MAX_BYTES, start + max_bytes)
        while run := find_run(data, start, limit, self._max_batches, shapes, with_bodies=True):
            batches = _translate(run, is_native, self._work)
            if self._work.ends_slice(0):
                yield
            if 0 < len(batches) <= max_bytes:
                return Translated(batches, run.end, verified_header(run.heads[-1]).next_offset)
            if len(run.heads) < 2 * MIN_BATCHES:
                break
            # It has too many records or headers, or an unusual batch. So may the next runs.
            self._max_batches = len(run.heads) // 2
        self.search_from = start + RETRY_BYTES
        return None


def _translate(run: Run, is_native: bool, work: WorkMeter) -> bytes:
    """Return the Kafka batches for a run. The result is empty if a batch is unusual, or the run is
    too much work."""
    count, bodies, lengths = len(run.heads), run.bodies, run.lengths
    work.done += count * RECORD
    prefixes = Rows(_PREFIX, count)
    prefixes.copy(_BASE_OFFSET, run.table, BASE_OFFSET_AT)
    prefixes.copy(_LEADER_EPOCH, run.table, TERM_AT)
    if is_native:
        bodies = _kafka_bodies(run, work)
        if not bodies:
            return b""
        lengths = list(map(len, bodies))
        prefixes.put(_CRC, list(map(crc32c, bodies)))
    elif not _are_portable(run):
        return b""
    else:
        prefixes.copy(_CRC, run.table, BODY_CRC_AT)
    prefixes.put(_LENGTH, list(map(add, lengths, repeat(layout.PREFIX_REST_BYTES))))

    parts = [b""] * (2 * count)
    parts[::2], parts[1::2] = prefixes.split(), bodies
    return b"".join(parts)


def _are_portable(run: Run) -> bool:
    """Whether all consumers can read the Kafka bodies of ``run``."""
    codecs = run.table[HEAD_CODEC_AT::HEADER_SIZE]
    if all(codec & METHOD_MASK not in RECHECKED_METHODS for codec in set(codecs)):
        return True
    return are_portable_bodies(run.bodies)


def _kafka_bodies(run: Run, work: WorkMeter) -> list[bytes]:
    """Translate the bodies of native batches. The result is empty as for :func:`_translate`."""
    counts = run.counts
    total = sum(counts)
    decoded = _decode(b"".join(run.bodies), total, work) if total <= _MAX_RECORDS else None
    if decoded is None:
        return []
    tails, times = decoded
    if total == len(counts):
        return _bodies_of_one(run, tails, times)

    # Most batches probably have one record. The bodies of the others are replaced.
    starts = list(accumulate(counts[:-1], initial=0))
    first_times = list(map(times.__getitem__, starts)) if times else ()
    results = _bodies_of_one(run, list(map(tails.__getitem__, starts)), first_times)
    append_times = run.column(TIMESTAMP_AT, "Q")
    for number in compress(range(len(counts)), map(gt, counts, repeat(1))):
        records = slice(starts[number], starts[number] + counts[number])
        results[number] = _body_of_many(append_times[number], tails[records], times[records])
    return results


def _decode(
    body: bytes, count: int, work: WorkMeter
) -> tuple[list[bytes], Sequence[int | None]] | None:
    """The tails of the ``count`` records in a plain body, and their event times, or no times if no
    record has one. None: the body is invalid, or has too many headers or a time out of range."""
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
    encoded_headers = _headers(body, headers, header_count)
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


def _headers(body: bytes, mappings: Sequence[Mapping[str, bytes]], count: int) -> Iterable[bytes]:
    """Kafka's encoding for the headers of each record of ``body``, which has ``count`` in all."""
    if not count:
        return repeat(_ZIGZAG[0])
    contents = [content for mapping in mappings for content in mapping.values()]
    if len(contents) == count and all(contents):
        return [_encoded(mapping.items()) for mapping in mappings]
    # A mapping has neither repeated names, nor the difference between null and empty.
    return [
        _encoded([(it.key, it.value or (None if it.is_null else b"")) for it in record.headers])
        for record in parse_body(body).records
    ]


def _encoded(headers: Collection[tuple[str, bytes | None]]) -> bytes:
    parts = [_ZIGZAG[len(headers)]]
    for name, content in headers:
        raw_name = name.encode()
        length = -1 if content is None else len(content)
        parts += _ZIGZAG[len(raw_name)], raw_name, _ZIGZAG[length], content or b""
    return b"".join(parts)


def _bodies_of_one(run: Run, tails: list[bytes], times: Sequence[int | None]) -> list[bytes]:
    """The Kafka bodies of batches with one record each."""
    fields = Rows(_FIELDS_OF_ONE, len(tails))
    source, source_at = run.table, TIMESTAMP_AT
    if times:
        fields.put(_ATTRIBUTES, [layout.LOG_APPEND_TIME if ms is None else 0 for ms in times])
        both = zip(times, run.column(TIMESTAMP_AT, "Q"), strict=True)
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
