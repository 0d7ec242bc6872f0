"""The pages of partitions, as the cursor of a consumer reads them (``runtime/cursor.py``)."""

from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, islice
from operator import attrgetter
from typing import Any, Final, NamedTuple

from quorumlog._base.runtime.cursor import NO_ITEMS, Cursor, CursorPage, Items, Position
from quorumlog.client.consuming.consumed import (
    ConsumedBatch,
    SharedRecords,
    consumed_records,
    decoded_or_error,
    versions_for,
)
from quorumlog.client.models import ConsumedRecord
from quorumlog.codec import Codec
from quorumlog.errors import InvalidBatch, ProtocolError
from quorumlog.log.format.page import Page
from quorumlog.log.format.record_columns import RecordColumns, lone_record
from quorumlog.log.format.record_forms import RecordForm
from quorumlog.types import V

_COUNT: Final = attrgetter("count")


class RecordPage(CursorPage[ConsumedRecord[V]]):
    """A page of one partition that has records, for the cursor of a consumer.

    Attributes:
        count: an upper bound of its records.
        is_delivered: a cursor has had it.
        held_bytes: the memory that is freed with it. The pages of a response can share its buffer,
            so the last one counts for all.
    """

    __slots__ = (
        "_shared",
        "codec",
        "count",
        "held_bytes",
        "is_delivered",
        "page",
        "partition",
        "size_bytes",
        "topic",
    )

    def __init__(
        self, topic: str, partition: int, page: Page, position: Position, codec: Codec[V] | None
    ) -> None:
        super().__init__(position, page.next_offset, may_fail=codec is not None)
        self.topic = topic
        self.partition = partition
        self.page = page
        self.size_bytes = page.size_bytes
        self.is_delivered = False
        self.held_bytes = 0
        self.codec = codec
        self.count = page.offset_count
        self._shared = SharedRecords.of(topic, partition, page) if len(page.counts) > 1 else None

    @property
    def remaining_count(self) -> int:
        """An upper bound of the records that were not returned."""
        return min(self.count, self.end - self.position.returned)

    def mark_delivered(self) -> None:
        self.is_delivered = True

    def decode(self, start: int) -> Items[ConsumedRecord[V]]:
        page, codec = self.page, self.codec
        if codec is None and page.is_lone:
            form = RecordForm(ConsumedRecord, (self.topic, self.partition))
            return zip((self.end,), lone_record(page, form), strict=False)
        columns = RecordColumns.of_page(page, start if start > page.start else page.start)
        if not columns.offsets:
            raise InvalidBatch(f"the batch at offset {start} has a body, but no record")
        records: Iterable[Any] = consumed_records(columns, self.topic, self.partition)
        if codec is not None:
            versions = versions_for(codec, page, start, columns.end)
            records = map(partial(decoded_or_error, codec, versions), records)
        # The position after a record is the offset of the next one, so it passes removed offsets.
        return zip(chain(columns.offsets[1:], [columns.end]), records, strict=False)

    def batch_at(self, offset: int) -> tuple[ConsumedBatch[V], int]:
        """The records from ``offset`` to the end of their batch, and the position after them."""
        page = self.page
        number = page.number_at(offset)
        start = offset if offset > page.start else page.start
        end, after = None, self.end
        if number + 1 < len(page.base_offsets):
            after = page.base_offsets[number + 1]
        elif after < page.base_offsets[number] + page.counts[number]:
            end = after
        batch = page.batch(number)
        consumed = ConsumedBatch(self.topic, self.partition, start, batch, end, self.codec)
        if self._shared is not None:
            self._shared.lend_to(consumed)
        return consumed, after

    def batches(self) -> Iterator[ConsumedBatch[V]]:
        """The batches from the position on, which does not move."""
        offset = self.position.returned
        while offset < self.end:
            batch, offset = self.batch_at(offset)
            yield batch


class PagePart(NamedTuple):
    """The records ``[start, end)`` of a page, for a reader that handles them together.

    Its iterators decode as many batches at a time as fit into memory, without the codec. They raise
    InvalidBatch and CodecUnavailable after the records of the earlier batches.
    """

    page: Page
    start: int
    end: int
    topic: str
    partition: int

    def count_records(self) -> int:
        return sum(count for _, count in self._columns())

    def value_lists(self) -> Iterator[Sequence[bytes | None]]:
        for columns, count in self._columns():
            yield columns.values()[:count]

    def record_runs(self) -> Iterator[Iterator[ConsumedRecord]]:
        for columns, count in self._columns():
            yield islice(consumed_records(columns, self.topic, self.partition), count)

    def _columns(self) -> Iterator[tuple[RecordColumns, int]]:
        """The decoded batches, and how many of their records are before ``end``."""
        start = self.start
        while start < self.end:
            columns = RecordColumns.of_page(self.page, start)
            yield columns, bisect_left(columns.offsets, self.end)
            start = columns.end


class RecordCursor(Cursor[ConsumedRecord[V], RecordPage[V]]):
    """The cursor of a consumer, which also returns whole batches and pages."""

    __slots__ = ("filled_count",)

    def __init__(self) -> None:
        super().__init__()
        self.filled_count = 0
        """The number of records that it has got last."""

    def fill(self, pages: Iterable[RecordPage[V]]) -> None:
        self._pages = filled = deque(pages)
        self.filled_count = sum(map(_COUNT, filled))

    def remove_pages(self) -> Iterable[RecordPage[V]]:
        """No position moves."""
        pages = self._pages
        self.clear()
        return pages

    def take_batch(self) -> ConsumedBatch[V] | None:
        """Return the remaining records of the next batch, or None if there is none."""
        page = self.first_page()
        if page is None:
            return None
        page.rest, page.held = NO_ITEMS, None
        batch, after = page.batch_at(page.position.returned)
        page.position.returned = after
        return batch

    def take_page(self, max_records: int | None = None) -> PagePart | None:
        """Return the remaining records of the next page, or None if there is none.

        The position moves past them, so the caller must not commit before it has handled all.
        """
        page = self.first_page()
        if page is None:
            return None
        page.rest, page.held = NO_ITEMS, None
        start, end = max(page.position.returned, page.page.start), page.end
        if max_records is not None:
            # Only decoding tells which offsets compaction has left.
            columns = RecordColumns.of_page(page.page, start)
            offsets = columns.offsets
            end = offsets[max_records] if max_records < len(offsets) else columns.end
        part = PagePart(page.page, start, end, page.topic, page.partition)
        page.position.returned = end
        return part


def error_in(topic: str, partition: int, error: ProtocolError) -> ProtocolError:
    """The error of ``pages_of`` for a response, with the partition and with advice."""
    return ProtocolError(
        f"partition {partition} of {topic!r}: {error}. If a retry fails too, the stored records "
        "are corrupt: check their data directory with `quorumlog log verify`"
    )
