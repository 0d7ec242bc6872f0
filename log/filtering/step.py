"""The stored batches that one step of a filtered read looks at, from a log or from a bucket.

Small batches are filtered by the page: one search for the wanted bytes, and one parse for the event
times of all records. A batch whose records all match is passed on as it is stored, and nothing is
created for one without a match. Only a batch that matches in part goes through ``matching``, and so
do large batches and those with a codec.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import chain
from typing import Final

from quorumlog.errors import ProtocolError
from quorumlog.log.filtering.matching import (
    Bounds,
    bounds_of,
    event_times,
    joined_bounds,
    lacks_bytes,
    matching,
    matching_numbers,
)
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.format.batch import (
    CODEC_NONE,
    HEAD_CODEC_AT,
    Batch,
    decode_header,
    verified_header,
    without_holes,
)
from quorumlog.log.format.compression import MAX_DECODED_BYTES, first_batches, method_of
from quorumlog.log.format.messages import parse_plain
from quorumlog.log.format.page import Joined, Page, pages_of
from quorumlog.types import Buffer

_MAX_JOINED_RECORDS: Final = 8
"""Batches with more records on average are filtered one by one: most of them match in part, and
would be parsed twice."""


class Matches:
    """The batches that remain after a filter, oldest first."""

    def __init__(self) -> None:
        self.heads: list[Buffer] = []
        self.bodies: list[Buffer] = []

    def add(self, batches: Iterable[Batch]) -> None:
        for batch in batches:
            self.heads.append(batch.head)
            self.bodies.append(batch.body)

    def encoded(self) -> bytes:
        return b"".join(chain.from_iterable(zip(self.heads, self.bodies, strict=True)))

    def batches(self) -> list[Batch]:
        headers = map(verified_header, map(bytes, self.heads))
        return list(map(Batch, headers, self.heads, self.bodies))


class Step:
    """The verified, whole batches of the offsets ``[start, end)``.

    Attributes:
        end: it is before the end of the data if a corrupt batch follows, or if the batches would be
            too large after decompression.
    """

    def __init__(self, data: Buffer, offset: int, next_offset: int) -> None:
        """``data`` and ``next_offset`` are the result of a fetch at ``offset``.

        Raises:
            ProtocolError: the first batch is corrupt.
            InvalidBatch, CodecUnavailable: as ``matching``. So do the methods.
        """
        self.start = min(offset, decode_header(data).base_offset) if data else offset
        covered = bytes(without_holes(data, self.start, next_offset))
        self._read(covered, next_offset)
        if self.end <= offset:
            raise ProtocolError(f"the batch with offset {offset} is corrupt")
        compressed = [batch for part in self._parts if part.is_compressed for batch in part.batches]
        taken = first_batches(compressed)
        if len(taken) < len(compressed):
            self._read(covered, taken[-1].header.next_offset)

    @property
    def batch_count(self) -> int:
        return sum(len(part.page) for part in self._parts)

    @property
    def size_bytes(self) -> int:
        return sum(part.page.size_bytes for part in self._parts)

    def bounds(self) -> Bounds:
        """The smallest and the largest event time."""
        return joined_bounds(part.bounds for part in self._parts)

    def add_matches(self, wanted: ReadFilter, matches: Matches) -> None:
        for part in self._parts:
            part.add_matches(wanted, matches)

    def _read(self, data: bytes, end: int) -> None:
        pages: list[Page] = []
        with suppress(ProtocolError):  # the step that begins with that batch raises
            for page in pages_of(data, self.start, end):
                pages.append(page)
        self.end = pages[-1].next_offset if pages else self.start
        self._parts = [_Part(page) for page in pages if page]


class _Part:
    """A page of a step. It keeps the times that it has parsed for the index, for the filter."""

    def __init__(self, page: Page) -> None:
        self.page = page
        codecs = {CODEC_NONE} if page.is_plain else {head[HEAD_CODEC_AT] for head in page.heads}
        self.is_compressed = any(map(method_of, codecs))
        self._is_joined = (
            codecs == {CODEC_NONE}
            and len(page) > 1
            and sum(page.counts) <= _MAX_JOINED_RECORDS * len(page)
            and (page.is_plain or page.size_bytes < MAX_DECODED_BYTES)
        )

    @cached_property
    def batches(self) -> list[Batch]:
        return list(self.page.batches())

    @cached_property
    def bounds(self) -> Bounds:
        if self._is_joined:
            return min(self._times), max(self._times)
        return joined_bounds(self._batch_bounds)

    def add_matches(self, wanted: ReadFilter, matches: Matches) -> None:
        if wanted.has_times and wanted.excludes(*self.bounds):
            return
        if wanted.has_times and wanted.includes(*self.bounds):
            wanted = wanted.without_times()
        if wanted == ReadFilter():
            matches.heads += self.page.heads
            matches.bodies += self.page.bodies
        elif self._is_joined:
            self._add_joined(wanted, matches)
        elif wanted.has_times:
            for batch, bounds in zip(self.batches, self._batch_bounds, strict=True):
                matches.add(matching(batch, wanted, bounds))
        else:
            for batch in self._candidates(wanted):
                matches.add(matching(batch, wanted))

    @cached_property
    def _joined(self) -> Joined:
        return self.page.joined(self.page.start)

    @cached_property
    def _times(self) -> Sequence[int]:
        return event_times(self._joined.body, self._joined.timestamps_ms)

    @cached_property
    def _batch_bounds(self) -> list[Bounds]:
        return list(map(bounds_of, self.batches))

    def _candidates(self, wanted: ReadFilter) -> list[Batch]:
        """The batches that may have the wanted bytes. Kafka's bodies have them as they are too."""
        if self.is_compressed:
            return self.batches
        # A large body is a view, which cannot be searched without a copy.
        return [
            self.page.batch(number)
            for number, body in enumerate(self.page.bodies)
            if not (isinstance(body, bytes) and lacks_bytes(body, wanted))
        ]

    def _add_joined(self, wanted: ReadFilter, matches: Matches) -> None:
        page, joined = self.page, self._joined
        if lacks_bytes(joined.body, wanted):
            return
        numbers: Sequence[int] = range(len(joined.offsets))
        if wanted.has_times:
            times = wanted.times
            numbers = [number for number, time_ms in enumerate(self._times) if time_ms in times]
        if wanted.key is not None or wanted.contains is not None:
            records = parse_plain(joined.body, len(joined.offsets)).records[:]
            numbers = matching_numbers(records, numbers, wanted)
        if sum(page.counts) == len(page):  # so records and batches have the same numbers
            matches.heads += map(page.heads.__getitem__, numbers)
            matches.bodies += map(page.bodies.__getitem__, numbers)
            return
        matched = Counter(page.number_at(joined.offsets[number]) for number in numbers)
        for number, count in matched.items():
            if count == page.counts[number]:
                matches.heads.append(page.heads[number])
                matches.bodies.append(page.bodies[number])
            else:
                matches.add(matching(page.batch(number), wanted))
