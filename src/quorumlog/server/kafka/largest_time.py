"""Finds the record with the largest event time in a partition, for ListOffsets.

Event times need not grow with the offsets, so that record can be anywhere. The time indexes of the
segments and the catalog of the bucket divide a partition into *spans*, and have an upper bound of
the times in each. A search has two phases:

1. It collects the bounds, which reads only the records that no index covers yet.
2. It reads the spans with the highest bounds, until no other span can have a later record. Usually
   that is one span.

A bound is only a hint: its record may be before the start of the partition, erased, or aborted. So
the result is always a record that a fetch has returned.

Records are only ever removed from a partition, and never changed. So a result stays true for its
offsets while its record exists. The node remembers it, and the next search covers only new offsets.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final, NamedTuple

from quorumlog.errors import OffsetOutOfRange
from quorumlog.log.filtering.read_filter import ReadFilter, TimeSpan
from quorumlog.log.format.batch import Kind, iterate_batches
from quorumlog.log.format.records import decode_records
from quorumlog.server.broker.translation import NO_METHODS, translated
from quorumlog.server.partition.values import Fetch, Isolation
from quorumlog.types import RaftGroupId

_MAX_REMEMBERED: Final = 10_000
"""Beyond this number of results, the oldest one is forgotten."""
_TRANSLATED_BYTES: Final = 256 * 1024
"""About the most that is decoded between two fetches, which let other tasks run."""


class Found(NamedTuple):
    """The place and the event time of a record."""

    offset: int
    time_ms: int


class Source(NamedTuple):
    """The reads of one partition. Both raise OffsetOutOfRange for deleted records.

    Attributes:
        spans_from: as ``ReadBroker.time_spans``.
        fetch_from: as ``ReadBroker.fetch`` with a filter.
    """

    spans_from: Callable[[int], Awaitable[Sequence[TimeSpan]]]
    fetch_from: Callable[[int, ReadFilter], Awaitable[Fetch]]


_Key = tuple[RaftGroupId, Isolation]
"""A partition has a result for each isolation level, because they see different records."""


class _Result(NamedTuple):
    """What a search has found among the records before the offset ``end``."""

    end: int
    found: Found | None


class LargestTimes:
    """The searches of one node, with the last result for each partition."""

    def __init__(self) -> None:
        self._results: dict[_Key, _Result] = {}

    async def find(
        self, group: RaftGroupId, isolation: Isolation, source: Source, offsets: range
    ) -> Found | None:
        """Return the first of the records with the largest time. None: there is no record.

        ``offsets`` are the whole partition, as a reader with this ``isolation`` sees it.
        """
        search = _Search(source)
        start = offsets.start
        earlier = self._results.get((group, isolation))
        if earlier is not None and earlier.end <= offsets.stop:
            is_still_true = earlier.found is None or await search.has(earlier.found)
            if is_still_true:
                start = max(start, earlier.end)
        await search.cover(range(start, offsets.stop))
        self._remember((group, isolation), _Result(offsets.stop, search.best))
        return search.best

    def _remember(self, key: _Key, result: _Result) -> None:
        self._results.pop(key, None)
        self._results[key] = result
        if len(self._results) > _MAX_REMEMBERED:
            del self._results[next(iter(self._results))]


class _Search:
    """One search. ``best`` is the result for the records that it has seen so far."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self.best: Found | None = None

    async def has(self, record: Found) -> bool:
        """Whether ``record`` still exists. If so, it becomes ``best``. Call this first."""
        await self._read(TimeSpan(record.offset, record.offset + 1, record.time_ms), record.time_ms)
        return self.best == record

    async def cover(self, offsets: range) -> None:
        """Let ``best`` be the result for these offsets too."""
        # Only one bound is kept for each segment or page of the catalog, because a large partition
        # has millions of spans. The spans of a promising part are asked for again.
        for part in _highest_first(await self._outline(offsets)):
            if not self._may_improve(part):
                return
            for span in _highest_first(await self._spans_in(part)):
                if self._may_improve(span):
                    # With the bound as its filter, a fetch skips all that has only earlier times.
                    await self._read(span, span.max_ms)
                if self._may_improve(span):
                    await self._read(span, self.best.time_ms if self.best else None)

    def _may_improve(self, span: TimeSpan) -> bool:
        return self._may_improve_at(span, span.start)

    def _may_improve_at(self, span: TimeSpan, offset: int) -> bool:
        """Whether a record of ``span`` from ``offset`` on can be better than ``best``."""
        return self._is_better(Found(offset, span.max_ms))

    def _is_better(self, record: Found) -> bool:
        best = self.best
        if best is None or record.time_ms > best.time_ms:
            return True
        return record.time_ms == best.time_ms and record.offset < best.offset

    async def _outline(self, offsets: range) -> list[TimeSpan]:
        """Divide ``offsets`` into parts, each with the highest bound of its spans."""
        parts = []
        offset = offsets.start
        while offset < offsets.stop:
            spans, offset = await self._next_spans(offset, offsets.stop)
            if spans:
                parts.append(TimeSpan(spans[0].start, offset, max(span.max_ms for span in spans)))
        return parts

    async def _spans_in(self, part: TimeSpan) -> list[TimeSpan]:
        all_spans: list[TimeSpan] = []
        offset = part.start
        while offset < part.end:
            spans, offset = await self._next_spans(offset, part.end)
            # A span may have grown beyond the part since the outline.
            all_spans += (span._replace(max_ms=min(span.max_ms, part.max_ms)) for span in spans)
        return all_spans

    async def _next_spans(self, start: int, end: int) -> tuple[list[TimeSpan], int]:
        """Return the first spans of ``[start, end)``, cut to it, and the offset after them."""
        try:
            spans = await self._source.spans_from(start)
        except OffsetOutOfRange as error:
            return [], _after_deletion(start, error)
        within = [
            TimeSpan(max(span.start, start), min(span.end, end), span.max_ms)
            for span in spans
            if span.start < end
        ]
        return within, (min(spans[-1].end, end) if spans else start)

    async def _read(self, span: TimeSpan, since_ms: int | None) -> None:
        """Look at the records of ``span`` that are not before ``since_ms``, as long as one of the
        rest may be better than ``best``."""
        wanted = ReadFilter(since_ms=since_ms)
        offset = span.start
        while offset < span.end and self._may_improve_at(span, offset):
            try:
                fetched = await self._source.fetch_from(offset, wanted)
            except OffsetOutOfRange as error:
                offset = _after_deletion(offset, error)
                continue
            fetched = await translated(fetched, NO_METHODS, _TRANSLATED_BYTES)
            for record in _records_in(fetched, offset):
                if record.offset >= span.end or not self._may_improve_at(span, record.offset):
                    return
                if self._is_better(record):
                    self.best = record
            offset = fetched.next_offset


def _highest_first(spans: Iterable[TimeSpan]) -> list[TimeSpan]:
    """Sort by the bounds. Of equal ones, the earliest span comes first."""
    return sorted(spans, key=lambda span: (-span.max_ms, span.start))


def _after_deletion(offset: int, error: OffsetOutOfRange) -> int:
    """Return where a search continues if retention has passed it. Otherwise raises ``error``."""
    if offset >= error.start:
        raise error
    return error.start


def _records_in(fetched: Fetch, offset: int) -> Iterable[Found]:
    for batch in iterate_batches(fetched.data):
        if batch.header.kind is Kind.RECORDS:
            for record in decode_records(batch.header, batch.body, offset):
                yield Found(record.offset, record.event_time_ms)
