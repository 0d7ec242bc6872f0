"""The reader of an event store in a topic."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple

from quorumlog.client.arguments import names_offset
from quorumlog.client.consuming.fetch_calls import FetchedPages, fetch_request, losses_in
from quorumlog.client.consuming.follower_reads import FollowerReads
from quorumlog.client.defaults import DEFAULT_FETCH_BYTES
from quorumlog.client.keyed import EVENT_PARTITION, SeenOffsets
from quorumlog.client.parts import ClientParts
from quorumlog.errors import (
    Closed,
    QuorumlogError,
    TimedOut,
)
from quorumlog.eventstore.lost_history import check_position, past_loss
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.key_index.reading import records_in
from quorumlog.log.key_index.selectors import Selector, selected
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.topic_id import parse_topic_id
from quorumlog.runtime.tasks import as_future, gather
from quorumlog.types import (
    LOSS_JUMP,
    Start,
    VersionedRecord,
)

if TYPE_CHECKING:
    from quorumlog.client.consuming.selection_feed import Slot
    from quorumlog.handlers.source import ClientState
    from quorumlog.log.key_index.search import Searcher


_WAIT_S: Final = 10.0
"""A node holds a request for new records for at most this time. Then the client sends another
one."""

_FIRST_FETCH_BYTES: Final = 16 * 1024
"""Each fetch of a reader is four times as large as the one before. So a program that takes a few
events does not wait for thousands, as the eventsourcing library does with each query."""

_FetchPages = Callable[[pb.FetchRequest], Awaitable[FetchedPages]]


async def open_reader(
    client: ClientParts,
    topic: str,
    topic_id: str,
    start: Start,
    *,
    allow_follower: bool,
    seen: SeenOffsets,
    closed: asyncio.Event,
) -> "TopicReader":
    calls = client._fetch_calls
    parsed_id = parse_topic_id(topic_id)
    turns = client._feeds.turns(parsed_id)
    found = await turns.run(partial(calls.list_offsets, topic, EVENT_PARTITION, start, parsed_id))
    losses = losses_in(found)
    if names_offset(start):
        check_position(found.offset, losses)
    offset = past_loss(found.offset, losses)
    end_offset = found.high_watermark
    fetch_pages: _FetchPages = partial(calls.pages, topic_id=parsed_id)
    if allow_follower:
        fetch_pages = FollowerReads(client._reader_services, calls, parsed_id, end_offset).pages
    join = partial(client._feeds.join, topic, parsed_id, allow_follower)
    return TopicReader(
        client,
        topic,
        topic_id,
        offset,
        end_offset,
        losses,
        seen,
        fetch_pages,
        join,
        closed,
    )


class _Place(NamedTuple):
    """Where a reader continues."""

    offset: int


class _ReadAhead(NamedTuple):
    """A fetch at ``offset`` that runs while the program handles the records before it."""

    offset: int
    task: "asyncio.Task[FetchedPages | QuorumlogError]"


class TopicReader:
    """The ``AsyncRecordReader`` (:mod:`quorumlog.eventstore.ports`) of a topic.

    It gets records in two ways:

    - A reader that waits for certain records gets them from a *slot* in the feed that all such
      readers of the client share (``consuming/selection_feed.py``). Without the feed, each append
      would be sent and decoded once for each of possibly thousands of subscriptions.
    - Otherwise it fetches all batches. It also does so to catch up with the start of its slot. In a
      long read, the next fetch runs while the program handles the records of the last one. With a
      search, the node may omit the records that are not wanted.

    The slot has the selected records from ``slot.start`` on, which is None until the node knows the
    selectors. ``slot.end`` is set when the slot has ended, for example because its reader was away
    for too long. A *question* is a number that the feed sends to the node. When it is answered, the
    feed has all selected records that were committed before it was asked.

    The place moves only at the end of ``read``, or past records that are not wanted. So a cancelled
    ``read`` loses nothing.
    """

    def __init__(
        self,
        client: ClientParts,
        topic: str,
        topic_id: str,
        start: int,
        end_offset: int,
        losses: Sequence[range],
        seen: SeenOffsets,
        fetch_pages: _FetchPages,
        join: "Callable[[Collection[Selector]], Slot]",
        closed: asyncio.Event,
    ) -> None:
        self.end_offset = end_offset
        self.losses = losses
        self._seen = seen
        self._place = _Place(start)
        self._client = client
        self._topic = topic
        self._topic_id = topic_id
        self._fetch_pages = fetch_pages
        self._join = join
        self._turns = client._feeds.turns(parse_topic_id(topic_id))
        self._closed = closed
        self._selectors: Collection[Selector] = ()
        self._wanted: ReadFilter | None = None
        self._searcher: Searcher | None = None
        self._has_end = False
        self._fetch_bytes = _FIRST_FETCH_BYTES
        self._ahead: _ReadAhead | None = None
        self._slot: Slot | None = None
        self._is_reading = self._is_released = False
        self.reads_ahead = True

    @property
    def _for_handlers(self) -> "tuple[str, ClientState]":
        return self._topic, self._client._reader_services.for_handlers()

    def filter_by(self, wanted: ReadFilter) -> None:
        self._wanted = wanted
        self._has_end = True

    def _search_for(self, conditions: Sequence[Sequence[Selector]], end: int) -> None:
        from quorumlog.log.key_index.search import Search, Searcher

        self._searcher = Searcher(Search(conditions, end))

    def _end_at(self, offset: int) -> None:
        self._has_end = True
        self.end_offset = min(offset, self.end_offset)

    def wait_only_for(self, selectors: Collection[Selector]) -> None:
        self._selectors = selectors

    def rewind(self, offset: int) -> None:
        if self._place.offset > offset:
            self._place = _Place(offset)

    def release(self) -> None:
        """Leave the feed, and stop reading ahead. During a read, this takes effect at its end."""
        if self._ahead is not None:
            self._ahead.task.cancel()
            self._ahead = None
        self._is_released = self._is_reading
        if self._slot is not None and not self._is_reading:
            self._slot.feed.leave(self._slot)

    def drop_unread(self) -> None:
        """Between reads: free the records that have arrived in advance. They are fetched again."""
        self.release()
        self._slot = None

    @property
    def offset(self) -> int:
        return self._place.offset

    async def read(
        self, *, wait: bool, timeout_s: float | None = None
    ) -> Sequence[VersionedRecord]:
        wait_s = 0.0
        if wait:
            wait_s = inf if timeout_s is None else max(timeout_s, 0.0)
        read = self._read_selected if wait and self._selectors else self._read
        reading = as_future(read(self._place, wait_s))
        closing = as_future(self._closed.wait())
        self._is_reading = True
        try:
            await asyncio.wait((reading, closing), return_when=asyncio.FIRST_COMPLETED)
        finally:
            reading.cancel()
            closing.cancel()
            self._is_reading = False
            if self._is_released or self._closed.is_set():
                self.release()
            await gather(reading, closing, return_exceptions=True)
        if not reading.cancelled():
            records, self._place = reading.result()
            if records:
                self._note_seen()
            elif wait:
                raise TimedOut(f"the topic had no new records for {timeout_s} s")
            return records
        if wait:
            return ()
        # Not an empty result: that would mean the end of the log.
        raise Closed("the event store is closed")

    def _note_seen(self) -> None:
        """By the place, because taking the last record of a page would decode all of them."""
        end = self.offset
        for loss in reversed(self.losses):
            if end == loss.stop:
                end = loss.start
        self._seen.add(end - 1)

    async def _read(self, place: _Place, wait_s: float) -> tuple[Sequence[VersionedRecord], _Place]:
        """The next records from ``place`` on, and the place after them. There are none if the log
        has no new ones for ``wait_s``."""
        while True:
            max_wait_s = min(wait_s, _WAIT_S)
            records, next_place = await self._page(place, max_wait_s)
            if next_place == place:
                wait_s -= max_wait_s
            has_ended = self._has_end and next_place.offset >= self.end_offset
            if records or has_ended or (next_place == place and wait_s <= 0):
                return records, next_place
            place = next_place
            if self._searcher is not None:
                self._place = place  # or a program that cancels each read early would never advance

    async def _read_selected(
        self, place: _Place, wait_s: float
    ) -> tuple[Sequence[VersionedRecord], _Place]:
        """As :meth:`_read`, for the selected records. Without any, the place is after all that was
        committed before the call."""
        deadline_s = asyncio.get_running_loop().time() + wait_s
        while True:
            slot = self._slot
            # A slot that has ended is replaced, once its remaining records are read.
            if slot is None or (
                slot.end is not None and (slot.start is None or place.offset >= slot.end)
            ):
                slot = self._slot = self._join(self._selectors)
                # Joining has asked a question, which is new enough for this call.
                question = slot.feed.asked
            else:
                question = slot.feed.asked + 1
            slot.feed.note_reader(slot, is_present=True)
            try:
                records, place = await self._read_slot(slot, place, deadline_s, question)
            finally:
                slot.feed.note_reader(slot, is_present=False)
            if records or slot.end is None:
                return records, place

    async def _read_slot(
        self, slot: "Slot", place: _Place, deadline_s: float, question: int
    ) -> tuple[Sequence[VersionedRecord], _Place]:
        """Catch up with ``slot``, and then wait for its records.

        Returns no records if the slot has ended, or if the deadline has passed. In the second case,
        the feed must first have answered ``question``: only that proves that no record was missed.

        The slot has records only from the moment at which the node learned its selectors. The
        reader fetches the earlier ones itself::

            place.offset ............ slot.start ............ feed.offset, or slot.end
                fetched with `_page`            collected in the slot

        ``slot.start`` is None until that moment, and the reader only waits. A *question* is a
        number that the feed sends to the node. The node returns it after all records that were
        committed before it arrived. So a timeout takes one more round trip.
        """
        feed = slot.feed
        now_s = asyncio.get_running_loop().time
        while True:
            if slot.start is not None and place.offset < slot.start:
                records, next_place = await self._page(place, 0.0)
                if next_place == place:
                    # These records exist, but this reader's follower is behind that of the feed.
                    # Wait for them, or this loop would repeat the fetch without a pause.
                    records, next_place = await self._page(place, _WAIT_S)
                place = next_place
                if records := selected(self._selectors, records):
                    return records, place
                # The page had no selected record, so passing it loses nothing. Store the place now,
                # or a program that cancels each read early would begin at the same page for ever.
                self._place = place
                continue
            if slot.start is not None:
                records, offset = slot.read(place.offset)
                has_advanced = offset > place.offset
                records, place = await self._surviving(records, _Place(offset), place)
                if records:
                    return records, place
                if has_advanced:
                    continue  # the check may have waited, and so have missed a wakeup
            is_late = now_s() >= deadline_s
            if slot.end is not None or (is_late and feed.answered >= question):
                return (), place
            if is_late:
                feed.ask(slot, question)
            # After the deadline, only the answer or the end of the slot is still awaited.
            with suppress(TimeoutError):
                async with asyncio.timeout_at(None if is_late or deadline_s == inf else deadline_s):
                    await slot.wakeup.wait()
            if slot.error is not None and not slot.unread:
                raise slot.error

    async def _page(
        self, place: _Place, max_wait_s: float
    ) -> tuple[Sequence[VersionedRecord], _Place]:
        """Read one page at ``place``. A call that the node answers at once waits for its *turn*:
        ``_turns`` limits the number of such calls that the topic's readers make at one time."""
        records, reached = await self._fetch(place.offset, max_wait_s)
        return await self._surviving(records, reached, place)

    async def _surviving(
        self, records: Sequence[VersionedRecord], reached: _Place, before: _Place
    ) -> tuple[Sequence[VersionedRecord], _Place]:
        """Check a step from ``before`` to ``reached``. In a response, a loss looks like compaction,
        so the leader is asked about each step that is long enough for one.

        Raises:
            HistoryLost: the reader's position is in a loss.
        """
        is_jump = reached.offset - before.offset >= LOSS_JUMP
        if not is_jump and not self.losses:
            return records, reached
        if is_jump:
            calls, topic_id = self._client._fetch_calls, parse_topic_id(self._topic_id)
            self.losses = await self._turns.run(
                partial(calls.lost_offsets, self._topic, EVENT_PARTITION, topic_id)
            )
            check_position(self.offset, self.losses)
            # A slot may have collected records before they were lost.
            for loss in self.losses:
                records = [record for record in records if record.offset not in loss]
        return records, reached._replace(offset=past_loss(reached.offset, self.losses))

    async def _fetch(
        self, offset: int, max_wait_s: float
    ) -> tuple[Sequence[VersionedRecord], _Place]:
        fetched = await self._fetched_ahead(offset) or await self._request(offset, max_wait_s)
        records, next_offset = records_in(fetched.pages, offset)
        if self._searcher is not None:
            self._searcher.note_step(fetched.scan_end, has_records=bool(records))
        if self._fetch_bytes < DEFAULT_FETCH_BYTES:
            size_bytes = max(self._fetch_bytes, sum(page.size_bytes for page in fetched.pages))
            self._fetch_bytes = min(4 * size_bytes, DEFAULT_FETCH_BYTES)
            if fetched.is_filtered and self._wanted is None:
                self._fetch_bytes = DEFAULT_FETCH_BYTES  # a small search costs as much as a large
        elif self.reads_ahead and offset < next_offset < self.end_offset:
            task = self._client._tasks.start(self._read_ahead(next_offset), "read-ahead")
            self._ahead = _ReadAhead(next_offset, task)
        return records, _Place(next_offset)

    def _request(self, offset: int, max_wait_s: float) -> Awaitable[FetchedPages]:
        request = fetch_request(
            self._topic, EVENT_PARTITION, offset, self._fetch_bytes, max_wait_s, self._wanted
        )
        search = None if self._searcher is None else self._searcher.search_at(offset, self._wanted)
        if search is not None:
            search.add_to(request.search)
        fetch = partial(self._fetch_pages, request)
        return fetch() if max_wait_s else self._turns.run(fetch)

    async def _read_ahead(self, offset: int) -> FetchedPages | QuorumlogError:
        """The error is a result, because the program may never ask for these records."""
        try:
            return await self._request(offset, 0.0)
        except QuorumlogError as error:
            return error

    async def _fetched_ahead(self, offset: int) -> FetchedPages | None:
        """The result of the read-ahead, if there is one for ``offset``. An error counts only if
        this call has waited for it, because an earlier one may be outdated."""
        ahead, self._ahead = self._ahead, None
        if ahead is None:
            return None
        was_done = ahead.task.done()
        try:
            if ahead.offset != offset:
                return None
            await asyncio.wait([ahead.task])
        finally:
            ahead.task.cancel()
        result = None if ahead.task.cancelled() else ahead.task.result()
        if not isinstance(result, QuorumlogError):
            return result
        if was_done:
            return None
        raise result
