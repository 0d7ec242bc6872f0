"""Divides a page into slices of limited size, for the readers in the event loop of a node.

A page can end with a batch of a million records, and decoding those at once would block the loop.
A *slice* is a plain body with some of them, or with the records of many small batches.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from quorumlog.errors import InvalidBatch
from quorumlog.log.format.loops import decoding, scanning
from quorumlog.log.format.page import Joined, Page
from quorumlog.log.format.record_columns import RecordColumns
from quorumlog.log.format.records import plain_body

SLICE_RECORDS: Final = 1000
"""So many records take about a millisecond to decode and encode."""


class PageSlice(NamedTuple):
    """At least one record as a plain body, and the offset and the append time of each."""

    body: bytes
    offsets: Sequence[int]
    timestamps_ms: Sequence[int]

    def columns(self) -> RecordColumns:
        """Raises InvalidBatch."""
        whole = slice(0, len(self.offsets))
        return RecordColumns(Joined(*self, whole, self.offsets[-1] + 1))


def slices_of(page: Page, max_bytes: int, end: int) -> Iterator[PageSlice]:
    """Iterate over the records of ``page`` before offset ``end``. A slice has at most
    ``SLICE_RECORDS`` records, and ``max_bytes`` of them unless it has only one.

    Raises:
        InvalidBatch, CodecUnavailable: after the records of the earlier batches.
    """
    start, end = page.start, min(end, page.next_offset)
    while start < end:
        run, after = _run_at(page, start, max_bytes)
        wanted = range(bisect_left(run.offsets, start), bisect_left(run.offsets, end))
        if 0 < len(wanted) == len(run.offsets) <= SLICE_RECORDS and len(run.body) <= max_bytes:
            yield run
        else:
            yield from _divided(run, wanted, max_bytes)
        start = after


def _run_at(page: Page, start: int, max_bytes: int) -> tuple[PageSlice, int]:
    """All records of the batch at ``start`` and perhaps of later ones, and the next offset."""
    if len(page) > 1 and page.counts[-1] <= SLICE_RECORDS:  # only the last batch can be large
        with suppress(InvalidBatch):  # then each batch is read alone, up to the invalid one
            joined = page.joined(start, max_bytes)
            decoding.parse(joined.body, len(joined.offsets))
            return PageSlice(joined.body, joined.offsets, joined.timestamps_ms), joined.end
    number = page.number_at(start)
    batch = page.batch(number)
    header = batch.header
    deltas, body = plain_body(header, batch.body)
    offsets: Sequence[int] = range(header.base_offset, header.next_offset)
    if len(deltas) < len(offsets):
        offsets = [header.base_offset + delta for delta in deltas]
    run = PageSlice(bytes(body), offsets, [header.timestamp_ms] * len(offsets))
    return run, page.offset_of(number + 1)


def _divided(run: PageSlice, wanted: range, max_bytes: int) -> Iterator[PageSlice]:
    """Slices of the records with the numbers ``wanted``. The others are not decoded."""
    count = len(run.offsets)
    for numbers, body in scanning.divided(run.body, count, wanted, SLICE_RECORDS, max_bytes):
        yield PageSlice(body, run.offsets[numbers], run.timestamps_ms[numbers])
