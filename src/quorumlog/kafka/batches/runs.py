"""Translates a *run* of small stored batches together, with little Python code for each.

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
from quorumlog.log.format.records import parse_body
from quorumlog.scalars import MAX_TIME_MS, MIN_TIME_MS
from quorumlog.types import Buffer

_MIN_BATCHES: Final = 32
MIN_RUN_BYTES: Final = _MIN_BATCHES * HEADER_SIZE
"""Fewer batches are translated faster one by one."""

_MAX_BYTES: Final = 256 * 1024
_MAX_BATCHES: Final = 1000
_MAX_RECORDS: Final = 2000
_MAX_HEADERS: Final = 2000
"""A run has no pauses. These limits keep it at a few milliseconds."""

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

    def __init__(self, data: Buffer, takes_zstd: bool, work: Work) -> None:
        self.search_from = 0
        self._data = data
        self._kafka_shapes = _KAFKA if takes_zstd else _KAFKA_WITHOUT_ZSTD
        self._work = work
        self._max_batches = _MAX_BATCHES

    def translate(self, start: int, max_bytes: int) -> Generator[None, None, Run | None]:
        """Translate the run at byte ``start``, into at most ``max_bytes``.

        None: the next batches have to be translated one by one. That also raises the error for a
        corrupt one.
        """
        is_native = _LENGTH_AND_SHAPE.unpack_from(self._data, start)[1] in _NATIVE
        lengths = self._lengths(start, max_bytes, _NATIVE if is_native else self._kafka_shapes)
        while True:
            end = start + HEADER_SIZE * len(lengths) + sum(lengths)
            if len(lengths) < _MIN_BATCHES or end > len(self._data):
                break
            batches, next_offset = _translate(self._data, start, lengths, is_native, self._work)
            if self._work.ends_slice(0):
                yield
            if 0 < len(batches) <= max_bytes:
                return Run(batches, end, next_offset)
            if len(lengths) < 2 * _MIN_BATCHES:
                break
            # It has too many records or headers, or an unusual batch. So may the next runs.
            self._max_batches = len(lengths) // 2
            del lengths[self._max_batches :]
        # If the kinds of batches alternate, a search at each would cost more than the batch.
        self.search_from = end + MIN_RUN_BYTES
        return None

    def _lengths(self, at: int, max_bytes: int, shapes: frozenset[int]) -> list[int]:
        """The lengths of the bodies from byte ``at`` on, while their batches have ``shapes``."""
        data, unpack = self._data, _LENGTH_AND_SHAPE.unpack_from
        stop = min(len(data), at + _MAX_BYTES, at + max_bytes)
        lengths = []
        for _ in range(self._max_batches):
            length, shape = unpack(data, at)
            if length > MAX_COPIED_BYTES or shape not in shapes:
                break
            lengths.append(length)
            at += HEADER_SIZE + length
            if at >= stop:
                break
        return lengths


def _translate(
    data: Buffer, start: int, lengths: list[int], is_native: bool, work: Work
) -> tuple[bytes, int]:
    """Return the Kafka batches for a run, and the offset after them. The result is empty if a batch
    is corrupt or unusual, or the run is too much work."""
    count = len(lengths)
    cut = struct.Struct(b"".join(map(_CUT.__getitem__, lengths))).unpack_from(data, start)
    heads = b"".join(cut[::2])
    bodies: Sequence[bytes] = cut[1::2]
    work.done += count * RECORD
    checksums = tuple(map(crc32c, bodies))
    if checksums != _column(heads, _BODY_CRC_AT, "I"):
        return b"", 0

    prefixes = Rows(_PREFIX, count)
    prefixes.copy(_BASE_OFFSET, heads, _BASE_OFFSET_AT)
    prefixes.copy(_LEADER_EPOCH, heads, _TERM_AT)
    if is_native:
        bodies = _kafka_bodies(heads, bodies, work)
        if not bodies:
            return b"", 0
        lengths = list(map(len, bodies))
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
    """Translate the bodies of native batches. The result is empty as for :func:`_translate`."""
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
