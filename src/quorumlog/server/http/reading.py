"""Reads the partitions of a topic for one request.

It is not a ``Consumer``, which prefetches for each partition. This holds the records of one fetch,
so a slow caller costs the same with any number of partitions.

The routes that read, search and follow use it. Each partition has a *position*, the next offset to
read, and a *stop*, at first its end when the request began. :meth:`Reading.records` goes from the
positions to the stops, and :meth:`Reading.wait` moves the stops when new records arrive. A few
new records come from a shared tail (``tails.py``), and all others through the caller's client.
"""

import asyncio
from collections.abc import AsyncGenerator, Iterable, Iterator, Sequence
from typing import Final, NamedTuple, Self

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._base.runtime.tasks import gather, start_task
from quorumlog.client.consuming.consumed import consumed_records
from quorumlog.client.models import ConsumedRecord
from quorumlog.client.paged_calls import FetchedPages
from quorumlog.errors import (
    Corrupt,
    InvalidArgument,
    InvalidBatch,
    NotFound,
    NotLeader,
    OffsetOutOfRange,
)
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.format.batch import HEAD_CODEC_AT
from quorumlog.log.format.page_slices import PageSlice, slices_of
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId
from quorumlog.server.broker.following.tails import Source
from quorumlog.server.broker.response_memory import UNCOUNTED_BYTES
from quorumlog.server.http.cursors import ReadCursor
from quorumlog.server.http.limits import HOLD_S, MAX_READ_PARTITIONS
from quorumlog.server.http.parameters import TOPIC, BeforeEnd
from quorumlog.server.http.route import Call
from quorumlog.types import MAX_BATCH_BYTES, Start

Place = Start | BeforeEnd

_FETCH_BYTES: Final = 256 * 1024
_SLICE_BYTES: Final = 128 * 1024
"""So much is decoded without a pause. It can be thousands of headers."""
_RECORDS_PER_CHECK: Final = 32
"""To ask the scheduler before each small record would slow a replay down."""
SCAN_S: Final = 1.0
"""A read with a filter ends after this time, even if no record has matched."""
_PARALLEL: Final = 32


class Found(NamedTuple):
    """An offset in a partition, and the offsets ``[start, end)`` that the partition has."""

    offset: int
    start: int
    end: int


class Reading:
    """The positions of one request in the partitions of a topic.

    Attributes:
        cursor: is after the last record that :meth:`records` has returned.
        found: where each partition began, and its offsets as last seen.
    """

    def __init__(self, call: Call, topic_id: TopicId, has_all: bool) -> None:
        self.cursor = ReadCursor(topic_id, {}, has_all)
        self.found: dict[int, Found] = {}
        self._call = call
        self._topic = call[TOPIC]
        self._stops: dict[int, int] = {}
        self._around_offset: tuple[str, str] | None = None
        """The text of the cursor without the offset of the partition that is being read."""
        self._waiters: dict[int, asyncio.Task[int]] = {}
        self._shared: dict[int, FetchedPages] = {}
        """What shared tails have delivered for the positions: ``UNCOUNTED_BYTES`` at most."""
        self._can_share = True
        """False with a filter, and after a large read: a tail would fetch the next one in vain."""
        self._counted = 0
        """The number of partitions that this request has taken of the node's limit for waiting
        ones."""
        call.stack.callback(self._end_waiters)

    @classmethod
    async def begin(
        cls, call: Call, partitions: Sequence[int], start: Place, cursor: ReadCursor | None = None
    ) -> Self:
        """Read up to the present end. No ``partitions``: all. A ``cursor`` replaces both."""
        layout = await call.identify(call[TOPIC], cursor.topic_id if cursor else ANY_TOPIC)
        self = cls(call, layout.id, cursor.has_all if cursor else not partitions)
        if cursor is None:
            await self._add(dict.fromkeys(sorted(partitions) or range(layout.partitions), start))
        else:
            await self._add(dict(cursor.positions))
            await self._add_up_to(layout.partitions)
        return self

    async def add_new_partitions(self) -> None:
        layout = await self._call.identify(self._topic, self.cursor.topic_id)
        await self._add_up_to(layout.partitions)

    async def _add_up_to(self, count: int) -> None:
        if self.cursor.has_all:
            await self._add({at: "earliest" for at in range(count) if at not in self.found})

    async def _add(self, places: dict[int, Place]) -> None:
        if (count := len(self.found) + len(places)) > MAX_READ_PARTITIONS:
            raise InvalidArgument(
                f"a request can read {MAX_READ_PARTITIONS} partitions, not {count}: name some "
                "with the parameter partition"
            )
        for partition, found in (await self._find_all(places)).items():
            self.found[partition] = found
            self.cursor.positions[partition] = found.offset
            self._stops[partition] = found.end

    async def stop_at(self, place: Place) -> None:
        if isinstance(place, int):
            self._stops = {at: min(stop, place) for at, stop in self._stops.items()}
        else:
            found = await self._find_all(dict.fromkeys(self._stops, place))
            self._stops = {at: min(stop, found[at].offset) for at, stop in self._stops.items()}

    async def found_before(self, records: int) -> dict[int, Found]:
        """Return the places that are this number of records before the beginnings."""
        if not records:
            return self.found
        return await self._find_all({at: each.offset for at, each in self.found.items()}, records)

    async def _find_all(self, places: dict[int, Place], back: int = 0) -> dict[int, Found]:
        items = list(places.items())
        found = list[Found]()
        for first in range(0, len(items), _PARALLEL):
            some = (self._find(*item, back) for item in items[first : first + _PARALLEL])
            found += await gather(*some)
        return dict(zip(places, found, strict=True))

    async def _find(self, partition: int, place: Place, back: int) -> Found:
        start: Start = "latest" if isinstance(place, BeforeEnd) else place
        back += place.records if isinstance(place, BeforeEnd) else 0
        pages = self._call.pages
        try:
            found = await pages.list_offsets(
                self._topic, partition, start, self.cursor.topic_id, back
            )
        except OffsetOutOfRange as error:
            error.args = (f"partition {partition}: {error}",)
            raise
        return Found(found.offset, found.log_start_offset, found.high_watermark)

    @property
    def is_at_end(self) -> bool:
        return not self._behind()

    def _behind(self) -> list[int]:
        return [at for at, offset in self.cursor.positions.items() if offset < self._stops[at]]

    async def records(
        self, kept_bytes: int = 0, wanted: ReadFilter | None = None
    ) -> AsyncGenerator[ConsumedRecord, None]:
        """Return the records up to the known ends. Partitions take turns, also across requests.
        Before a lost batch it ends early if it has returned records, and the next call raises.

        Args:
            kept_bytes: the memory that the caller needs for them.
            wanted: return only the records that match, and stop after ``SCAN_S``.
        """
        call = self._call
        positions = self.cursor.positions
        now_s = asyncio.get_running_loop().time
        end_s = now_s() + SCAN_S
        has_records = False
        while behind := self._behind():
            for partition in behind:
                # This moves the partition to the end of the cursor, so that the others come first
                # if the page ends here.
                offset = positions[partition] = positions.pop(partition)
                self._around_offset = None
                try:
                    fetched = await self._fetch(partition, offset, kept_bytes, wanted)
                except Corrupt:
                    if has_records:
                        return
                    raise
                stop = self._stops[partition]
                next_offset, end = fetched.next_offset, fetched.high_watermark
                slices: Iterable[PageSlice] = _slices(fetched, stop)
                if call.events.is_open and _memory_of(fetched) < MAX_BATCH_BYTES:
                    slices = await _cut_now(fetched, stop)
                del fetched
                for part in slices:
                    records: Iterator[ConsumedRecord] = consumed_records(
                        part.columns(), self._topic, partition
                    )
                    for number, record in enumerate(records):
                        if number % _RECORDS_PER_CHECK == 0 or record.headers:
                            await defer_if_long(Work.READ)
                        positions[partition] = record.offset + 1
                        has_records = True
                        yield record
                del slices  # the next fetch may wait for memory
                positions[partition] = min(next_offset, stop)
                is_empty = next_offset == offset
                if is_empty and (wanted is None or end <= offset):
                    self._stops[partition] = offset  # instead of asking again and again
                if wanted is not None and now_s() >= end_s:
                    return

    async def _fetch(
        self, partition: int, offset: int, kept_bytes: int, wanted: ReadFilter | None
    ) -> FetchedPages:
        """Return the next batches, after reserving the memory for them."""
        call = self._call
        if not kept_bytes:
            await call.reserve(0)  # a stream queues again for each fetch
        fetched = self._shared.pop(partition, None)
        if fetched is not None and not kept_bytes and _memory_of(fetched) < MAX_BATCH_BYTES:
            return fetched
        await call.reserve(kept_bytes + MAX_BATCH_BYTES)
        if fetched is None:
            fetched = await call.pages.batches(
                self._topic, partition, offset, _FETCH_BYTES, self.cursor.topic_id, wanted
            )
            self._can_share = wanted is None and _size_of(fetched) <= UNCOUNTED_BYTES
        if not kept_bytes:  # otherwise the next fetch might wait with those in memory
            await call.reserve(_memory_of(fetched))
        return fetched

    def cursor_after(self, record: ConsumedRecord) -> str:
        """Return ``str(self.cursor)`` for the record that :meth:`records` has just returned,
        without formatting all partitions again."""
        if self._around_offset is None:
            self._around_offset = self.cursor.around_last_offset()
        before, after = self._around_offset
        return f"{before}{record.offset + 1}{after}"

    async def check_permission(self) -> None:
        """Raise unless the caller may read. Finding the offsets needs less."""
        partition, found = next(iter(self.found.items()))
        await self._end_after(partition, found.end, 0)

    def prepare_to_wait(self) -> None:
        """Raises Overloaded if the node waits for too many partitions."""
        quota = self._call.quotas.partitions
        self._call.stack.enter_context(quota.take(len(self.found) - self._counted))
        self._counted = len(self.found)

    async def wait(self, timeout_s: float, wanted: ReadFilter | None) -> None:
        """Wait until a partition has records after its position, and move its known end."""
        self.prepare_to_wait()
        await self._call.reserve(0)
        if wanted is not None:
            self._can_share = False
        waiters = self._waiters
        for partition in self.found.keys() - waiters.keys():
            waiters[partition] = start_task(self._next_end(partition))
        await asyncio.wait(waiters.values(), timeout=timeout_s, return_when="FIRST_COMPLETED")
        for partition in [at for at, waiter in waiters.items() if waiter.done()]:
            end = self._stops[partition] = waiters.pop(partition).result()
            self.found[partition] = self.found[partition]._replace(end=end)

    def _end_waiters(self) -> None:
        for waiter in self._waiters.values():
            if not waiter.cancel() and not waiter.cancelled():
                waiter.exception()  # or asyncio would log it

    async def _next_end(self, partition: int) -> int:
        """Wait until a partition has records after its position, and return its new end."""
        offset = self.cursor.positions[partition]
        if self._can_share:
            fetched = await self._next_shared(partition, offset)
            if fetched is not None:
                if sum(map(_size_of, [fetched, *self._shared.values()])) <= UNCOUNTED_BYTES:
                    self._shared[partition] = fetched
                return fetched.high_watermark
        while (end := await self._end_after(partition, offset, HOLD_S)) <= offset:
            pass
        return end

    async def _next_shared(self, partition: int, offset: int) -> FetchedPages | None:
        source = Source(self._topic, partition, self.cursor.topic_id)
        try:
            return await self._call.tails.next(source, offset)
        except (NotFound, NotLeader):
            return None  # this node's metadata may be behind, so the client asks the cluster

    async def _end_after(self, partition: int, offset: int, wait_s: float) -> int:
        pages = self._call.pages
        return await pages.wait_at(self._topic, partition, offset, wait_s, self.cursor.topic_id)


def _slices(fetched: FetchedPages, stop: int) -> Iterator[PageSlice]:
    """Iterate over the records before offset ``stop``."""
    for page in fetched.pages:
        yield from slices_of(page, _SLICE_BYTES, stop)


async def _cut_now(fetched: FetchedPages, stop: int) -> Iterable[PageSlice]:
    """As :func:`_slices`, which keeps several copies of a batch while a stream's caller is slow."""
    slices = []
    try:
        for part in _slices(fetched, stop):
            slices.append(part)
            await defer_if_long(Work.READ)
    except InvalidBatch:
        return _slices(fetched, stop)  # it raises the error after the earlier records
    return slices


def _memory_of(fetched: FetchedPages) -> int:
    """Estimate the memory for decoding a response. The plain size of a compressed batch is
    not known."""
    heads = (head for page in fetched.pages if not page.is_plain for head in page.heads)
    if any(head[HEAD_CODEC_AT] for head in heads):
        return MAX_BATCH_BYTES
    # Decoding copies a batch.
    return min(2 * _size_of(fetched), MAX_BATCH_BYTES)


def _size_of(fetched: FetchedPages) -> int:
    return sum(page.size_bytes for page in fetched.pages)
