"""The reader of an event store in a topic.

It makes no fetch itself. A ``PullReader`` gets the records with the reader of consumers, and the
feed gets those that many subscriptions wait for. This module chooses between the two, and checks
that the history has not been lost.
"""

import asyncio
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import TYPE_CHECKING

from quorumlog._base.runtime.tasks import as_future, gather
from quorumlog.client.arguments import names_offset
from quorumlog.client.consuming.fetch_calls import losses_in
from quorumlog.client.consuming.pull_reader import EventTopic, PullReader
from quorumlog.client.consuming.selection_feed import Slot
from quorumlog.client.keyed import EVENT_PARTITION, SeenOffsets
from quorumlog.client.parts import ClientParts
from quorumlog.errors import Closed, TimedOut
from quorumlog.eventstore.lost_history import check_position, past_loss
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.key_index.queries import SearchCondition
from quorumlog.log.key_index.search import Search, Searcher
from quorumlog.log.key_index.selectors import AnySelector, selected
from quorumlog.protocol.topic_id import parse_topic_id
from quorumlog.types import LOSS_JUMP, Start, VersionedRecord

if TYPE_CHECKING:
    from quorumlog._shared.handlers.source import ClientState


async def open_reader(
    client: ClientParts,
    topic: str,
    topic_id: str,
    start: Start,
    *,
    allow_follower: bool,
    seen: SeenOffsets,
    closed: asyncio.Event,
) -> "AsyncTopicReader":
    """The reader adds the offsets that it returns to ``seen``, and ends when ``closed`` is set."""
    source = client._feeds.topic(topic, parse_topic_id(topic_id))
    found = await source.call_limit.run(
        partial(source.fetches.list_offsets, topic, EVENT_PARTITION, start, source.id)
    )
    losses = losses_in(found)
    if names_offset(start):
        check_position(found.offset, losses)
    pages = PullReader(source, found.high_watermark, allow_follower=allow_follower)
    join = partial(client._feeds.join, source, allow_follower)
    return AsyncTopicReader(
        source, pages, join, past_loss(found.offset, losses), losses, seen, closed
    )


class AsyncTopicReader:
    """The ``AsyncRecordReader`` (:mod:`quorumlog.eventstore.ports`) of a topic.

    A reader that waits for certain records gets them from a *slot* in the feed that all such
    readers of the client share (``consuming/selection_feed.py``). All other records come from
    ``pages``, also those before the start of the slot.

    ``offset`` moves only at the end of ``read``, or past records that are not wanted. So a
    cancelled ``read`` loses nothing.
    """

    def __init__(
        self,
        topic: EventTopic,
        pages: PullReader,
        join: Callable[[Collection[AnySelector]], Slot],
        start: int,
        losses: Sequence[range],
        seen: SeenOffsets,
        closed: asyncio.Event,
    ) -> None:
        self.offset = start
        self.end_offset = pages.high_watermark
        self.losses = losses
        self.pages = pages
        self._topic = topic
        self._join = join
        self._seen = seen
        self._closed = closed
        self._selectors: Collection[AnySelector] = ()
        self._has_end = False
        self._slot: Slot | None = None
        self._is_reading = self._is_released = False

    @property
    def _for_handlers(self) -> "tuple[str, ClientState]":
        return self._topic.name, self._topic.services.for_handlers()

    def filter_by(self, wanted: ReadFilter) -> None:
        self.pages.wanted = wanted
        self._has_end = True

    def _search_for(self, conditions: Sequence[SearchCondition], end: int) -> None:
        self.pages.searcher = Searcher(Search(conditions, end))

    def _end_at(self, offset: int) -> None:
        self._has_end = True
        self.end_offset = min(offset, self.end_offset)

    def wait_only_for(self, selectors: Collection[AnySelector]) -> None:
        self._selectors = selectors

    def rewind(self, offset: int) -> None:
        self.offset = min(self.offset, offset)

    def release(self) -> None:
        """Leave the feed, and stop fetching. During a read, this takes effect at its end."""
        self._is_released = self._is_reading
        if not self._is_reading:
            self.pages.release()
            if self._slot is not None:
                self._slot.feed.leave(self._slot)

    def drop_unread(self) -> None:
        """Between reads: free the records that have arrived in advance. They are fetched again."""
        self.release()
        self._slot = None

    async def read(
        self, *, wait: bool, timeout_s: float | None = None
    ) -> Sequence[VersionedRecord]:
        wait_s = 0.0
        if wait:
            wait_s = inf if timeout_s is None else max(timeout_s, 0.0)
        read = self._read_selected if wait and self._selectors else self._read
        reading = as_future(read(wait_s))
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
            records, self.offset = reading.result()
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
        """By the offset, because taking the last record of a page would decode all of them."""
        end = self.offset
        for loss in reversed(self.losses):
            if end == loss.stop:
                end = loss.start
        self._seen.add(end - 1)

    async def _read(self, wait_s: float) -> tuple[Sequence[VersionedRecord], int]:
        """The next records, and the offset after them. There are none if the log has no new ones
        for ``wait_s``."""
        end = self.end_offset if self._has_end else None
        while True:
            records, offset = await self._surviving(
                *await self.pages.read(self.offset, wait_s, end)
            )
            if records or offset == self.offset:
                return records, offset
            self.offset = offset

    async def _read_selected(self, wait_s: float) -> tuple[Sequence[VersionedRecord], int]:
        """As :meth:`_read`, for the selected records. Without any, the offset is after all that was
        committed before the call."""
        deadline_s = asyncio.get_running_loop().time() + wait_s
        while True:
            slot = self._slot
            # A slot that has ended is replaced, once its remaining records are read.
            if slot is None or (
                slot.end is not None and (slot.start is None or self.offset >= slot.end)
            ):
                slot = self._slot = self._join(self._selectors)
                # Joining has asked a question, which is new enough for this call.
                question = slot.feed.asked
            else:
                question = slot.feed.asked + 1
            slot.feed.note_reader(slot, is_present=True)
            try:
                records, offset = await self._read_slot(slot, deadline_s, question)
            finally:
                slot.feed.note_reader(slot, is_present=False)
            if records or slot.end is None:
                return records, offset

    async def _read_slot(
        self, slot: Slot, deadline_s: float, question: int
    ) -> tuple[Sequence[VersionedRecord], int]:
        """Catch up with ``slot``, and then wait for its records.

        Returns no records if the slot has ended, or if the deadline has passed. In the second case,
        the feed must first have answered ``question``: only that proves that no record was missed.

        The slot has records only from the moment at which the node learned its selectors. The
        reader fetches the earlier ones itself::

            self.offset ............. slot.start ............ feed.offset, or slot.end
                 read from `pages`              collected in the slot

        ``slot.start`` is None until that moment, and the reader only waits. A *question* is a
        number that the feed sends to the node. The node returns it after all records that were
        committed before it arrived. So a timeout takes one more round trip.
        """
        feed = slot.feed
        now_s = asyncio.get_running_loop().time
        while True:
            if slot.start is not None:
                is_behind = self.offset < slot.start
                step = await self._catch_up(slot.start) if is_behind else slot.read(self.offset)
                records, offset = await self._surviving(*step)
                if records:
                    return records, offset
                if is_behind or offset > self.offset:
                    # Now, or a program that cancels each read early would never advance.
                    self.offset = offset
                    continue  # the check may have waited, and so have missed a wakeup
            is_late = now_s() >= deadline_s
            if slot.end is not None or (is_late and feed.answered >= question):
                return (), self.offset
            if is_late:
                feed.ask(slot, question)
            # After the deadline, only the answer or the end of the slot is still awaited.
            with suppress(TimeoutError):
                async with asyncio.timeout_at(None if is_late or deadline_s == inf else deadline_s):
                    await slot.wakeup.wait()
            if slot.error is not None and not slot.unread:
                raise slot.error

    async def _catch_up(self, end: int) -> tuple[Sequence[VersionedRecord], int]:
        """The selected records of one step towards ``end``, and the offset after the step."""
        records, offset = await self.pages.read_before(self.offset, end)
        return selected(self._selectors, records), offset

    async def _surviving(
        self, records: Sequence[VersionedRecord], offset: int
    ) -> tuple[Sequence[VersionedRecord], int]:
        """Check a step to ``offset``. In a response, a loss looks like compaction, so the leader is
        asked about each step that is long enough for one.

        Raises:
            HistoryLost: the reader's position is in a loss.
        """
        if offset - self.offset >= LOSS_JUMP:
            topic = self._topic
            self.losses = await topic.call_limit.run(
                partial(topic.fetches.lost_offsets, topic.name, EVENT_PARTITION, topic.id)
            )
            check_position(self.offset, self.losses)
            # They may have arrived before they were lost.
            for loss in self.losses:
                records = [record for record in records if record.offset not in loss]
        return records, past_loss(offset, self.losses)
