"""The *inputs* of a transaction: the records whose offsets it commits.

A committed offset passes all earlier records of its partition. So the inputs of a transaction must
be the first records that were returned and not committed. Offsets alone cannot show that, because
compaction and Kafka transactions leave offsets without a record.
"""

from array import array
from bisect import bisect_left
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from operator import attrgetter
from typing import Final

from quorumlog.client.consuming.consumed import Finished, spans_of
from quorumlog.client.groups.models import TopicPartition
from quorumlog.errors import CodecUnavailable, InvalidBatch
from quorumlog.log.format.batch import HEAD_FLAGS_AT, SPARSE
from quorumlog.log.format.page import Page
from quorumlog.log.format.record_columns import RecordColumns

_MAX_BYTES: Final = 1 << 20
"""Of the offsets of one partition. Beyond that, the oldest gaps count as records."""
_RUN_BYTES: Final = 100

Inputs = Mapping[TopicPartition, Sequence[range]]
"""By partition, the offsets of each record or batch, sorted."""


def inputs_of(records: Finished) -> Inputs:
    inputs: dict[TopicPartition, list[range]] = {}
    for topic, partition, span in spans_of(records):
        inputs.setdefault(TopicPartition(topic, partition), []).append(span)
    return {place: sorted(spans, key=attrgetter("start")) for place, spans in inputs.items()}


class Uncommitted:
    """The offsets of the records of one partition that a loop has got, or is about to get, and has
    not committed.

    Attributes:
        start: the records before this offset are committed.
    """

    def __init__(self) -> None:
        self.start = self._end = 0
        self._runs: deque[Sequence[int]] = deque()
        self._size_bytes = 0

    def add(self, page: Page, position: int) -> None:
        """The loop gets the records of ``page`` from ``position`` on, perhaps once more."""
        start = max(self._end, position)
        if start >= page.next_offset:
            return
        self._end = page.next_offset
        for offsets in _offsets_in(page):
            self._append(_between(offsets, max(start, page.start), self._end))
        while self._size_bytes > _MAX_BYTES:
            oldest = self._pop_first()
            newest = self._pop_first() if self._runs else oldest
            self._runs.appendleft(range(oldest[0], newest[-1] + 1))
            self._size_bytes += _RUN_BYTES

    def before(self, stop: int) -> Iterator[int]:
        for run in self._runs:
            if run[0] >= stop:
                return
            yield from _between(run, self.start, stop)

    def first_omitted(self, spans: Sequence[range]) -> int | None:
        """The first record that a commit of the sorted ``spans`` passes, and that is in none."""
        index = 0
        for offset in self.before(max(span.stop for span in spans)):
            while spans[index].stop <= offset:
                index += 1
            if offset < spans[index].start:
                return offset
        return None

    def note_committed(self, stop: int) -> None:
        self.start = max(self.start, stop)
        while self._runs and self._runs[0][-1] < stop:
            self._pop_first()

    def note_moved(self, old_position: int, position: int) -> None:
        """The partition is read again from ``position``."""
        runs, self._runs, self._size_bytes = self._runs, deque(), 0
        for run in runs:
            self._append(_between(run, self.start, min(old_position, position)))
        self.start, self._end = min(self.start, position), position

    def _append(self, run: Sequence[int]) -> None:
        if not run:
            return
        last = self._runs[-1] if self._runs else None
        if isinstance(last, range) and isinstance(run, range) and last.stop == run.start:
            self._runs[-1] = range(last.start, run.stop)
        else:
            self._runs.append(run)
            self._size_bytes += _size_of(run)

    def _pop_first(self) -> Sequence[int]:
        self._size_bytes -= _size_of(self._runs[0])
        return self._runs.popleft()


def _size_of(run: Sequence[int]) -> int:
    return _RUN_BYTES + (0 if isinstance(run, range) else 8 * len(run))


def _between(offsets: Sequence[int], start: int, stop: int) -> Sequence[int]:
    return offsets[bisect_left(offsets, start) : bisect_left(offsets, stop)]


def _offsets_in(page: Page) -> Iterator[Sequence[int]]:
    """Only the batches that were compacted have to be parsed."""
    whole = range(page.base_offsets[0], page.base_offsets[-1] + page.counts[-1])
    has_sparse = not page.is_plain and any(head[HEAD_FLAGS_AT] & SPARSE for head in page.heads)
    if not has_sparse and sum(page.counts) == len(whole):
        yield whole
        return
    for number, (base, count) in enumerate(zip(page.base_offsets, page.counts, strict=True)):
        offsets: Sequence[int] = range(base, base + count)
        if has_sparse and page.heads[number][HEAD_FLAGS_AT] & SPARSE:
            batch = page.batch(number)
            with suppress(InvalidBatch, CodecUnavailable):  # the loop raises it in its turn
                columns = RecordColumns.of_batch(batch.header, batch.body, base, base + count)
                offsets = array("Q", columns.offsets)
        yield offsets
