"""Decodes the records of a batch or a page together: as objects, or as one list for each field.

The bodies of a page are joined, so that one loop decodes them all (``loops/plain/decoding.py``).
Kafka's bodies have their own (``loops/plain/from_kafka.py``).
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from quorumlog.errors import CodecUnavailable, InvalidBatch
from quorumlog.log.format import loops
from quorumlog.log.format.batch import CODEC_KAFKA, HEAD_CODEC_AT, SPARSE, BatchHeader
from quorumlog.log.format.compression import (
    MAX_DECODED_BYTES,
    UNCOMPRESSED_KAFKA,
    uncompressed_kafka,
)
from quorumlog.log.format.loops import decoding
from quorumlog.log.format.page import Joined, Page, check_count, wanted_among
from quorumlog.log.format.record_forms import STORED, Fields, RecordForm
from quorumlog.log.format.records import plain_body
from quorumlog.types import Buffer

if TYPE_CHECKING:
    from quorumlog.log.format.loops.plain.from_kafka import ParsedBodies


class RecordColumns:
    """The records ``[start, end)`` of some batches, as one list for each field. All lists have the
    order of ``offsets``.

    Raises (in each constructor):
        InvalidBatch: a body does not match its header.
        CodecUnavailable: the library of the codec is not installed.
    """

    __slots__ = ("_parsed", "_wanted", "end", "offsets", "timestamps_ms")

    def __init__(self, joined: Joined, kafka: "ParsedBodies | None" = None) -> None:
        """With ``kafka``, the records are there, and not in the body of ``joined``."""
        data, offsets, timestamps_ms, self._wanted, self.end = joined
        self._parsed = kafka or decoding.parse(data, len(offsets))
        self.offsets = offsets[self._wanted]
        self.timestamps_ms = timestamps_ms[self._wanted]

    @staticmethod
    def of_batch(header: BatchHeader, body: Buffer, start: int, end: int) -> "RecordColumns":
        base_offset, kafka = header.base_offset, None
        offsets: Sequence[int] = range(base_offset, base_offset + header.record_count)
        if header.codec & CODEC_KAFKA:
            kafka = loops.from_kafka.parse([uncompressed_kafka(body, header.codec)], [len(offsets)])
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

    def records(self, form: RecordForm = STORED) -> Iterator[Any]:
        """As :func:`records_of` returns them."""
        return self._parsed.records(self._wanted, self.offsets, self.timestamps_ms, form)

    def values(self) -> Sequence[bytes | None]:
        return self._parsed.values(self._wanted)

    def headers(self) -> Sequence[Mapping[str, bytes]]:
        return self._parsed.headers(self._wanted)

    def fields(self) -> Fields:
        return self._parsed.fields(self._wanted)


def lone_record(page: Page, form: RecordForm) -> Iterator[Any]:
    """The record of a page that ``is_lone``, without the cost of columns. Raises InvalidBatch."""
    parsed = decoding.parse(page.joined_bodies(0), 1)
    return parsed.records(slice(0, 1), page.base_offsets, page.timestamps_ms, form)


def _columns(page: Page, start: int) -> RecordColumns:
    """If native batches and Kafka's are mixed, ``Page.joined`` translates the latter."""
    if page.is_plain:
        return RecordColumns(page.joined(start))
    first = page.number_at(start)
    codecs = [head[HEAD_CODEC_AT] for head in page.heads[first:]]
    if not all(codec & CODEC_KAFKA for codec in set(codecs)):
        return RecordColumns(page.joined(start))
    bodies = page.bodies[first:]
    if not set(codecs).issubset(UNCOMPRESSED_KAFKA):
        bodies = _decompressed(bodies, codecs)
    stop = first + len(bodies)
    kafka = loops.from_kafka.parse(bodies, page.counts[first:stop])
    offsets, timestamps_ms = page.places(first, stop, sum(map(len, bodies)))
    end = page.offset_of(stop)
    wanted = wanted_among(offsets, start, end)
    return RecordColumns(Joined(b"", offsets, timestamps_ms, wanted, end), kafka)


def _decompressed(bodies: Sequence[Buffer], codecs: Sequence[int]) -> list[Buffer]:
    """The first of Kafka's ``bodies``, until they have ``MAX_DECODED_BYTES``."""
    taken, size_bytes = [], 0
    for body, codec in zip(bodies, codecs, strict=True):
        taken.append(uncompressed_kafka(body, codec))
        size_bytes += len(taken[-1])
        if size_bytes >= MAX_DECODED_BYTES:
            break
    return taken
