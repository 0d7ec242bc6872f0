"""One stream for all readers of a client that wait for certain records of an event store's topic.

A program can have thousands of subscriptions, each for one stream or type of events. If each
fetched all new batches, every append would be sent and decoded thousands of times. So they share a
*feed*. A reader names its records with *selectors* (a key, prefix, header or tags), and gets a
*slot*, in which the feed collects them. ``AsyncTopicReader`` (``events/topic_reader.py``) reads it.

The node sends only the batches that one of the selectors matches (``ConsumeSelected``), and only
those readers are woken. Before the first stream and after a broken one, the feed reads all new
batches once for all readers (``pull_reader.py``). These reads also find the leader, choose a
follower and report final errors.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from copy import copy
from itertools import islice, takewhile
from math import inf
from typing import Final
from weakref import WeakValueDictionary

from quorumlog._base.runtime.backoff import Backoff
from quorumlog._base.runtime.tasks import Tasks, Wakeup, start_task
from quorumlog.client.consuming.fetch_calls import FetchCalls
from quorumlog.client.consuming.follower_reads import FollowerReads
from quorumlog.client.consuming.pull_reader import LINGER_S, CallLimit, EventTopic, PullReader
from quorumlog.client.consuming.reader import SILENCE_LIMIT_S, ReaderServices
from quorumlog.client.keyed import EVENT_PARTITION
from quorumlog.client.transport import LOG_SERVICE, Stream
from quorumlog.errors import Closed, OutcomeUnknown, QuorumlogError
from quorumlog.log.format.batch import Kind, iterate_batches
from quorumlog.log.key_index.reading import EncodedRecords
from quorumlog.log.key_index.selectors import AnySelector, SelectorIndex, TagSelector
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.leader_watch import Wait
from quorumlog.protocol.topic_id import TopicId
from quorumlog.types import VersionedRecord

MAX_UNREAD_BYTES: Final = 256 * 1024
"""A slot ends if records arrive while this much is not read. Its reader then fetches them itself,
because the stream cannot wait for one reader without stopping the others."""

_SELECTORS_PER_REQUEST: Final = 1000
_POLL_S: Final = 5.0
"""Without a stream, the feed looks for abandoned slots at least this often."""
_RECORD_OVERHEAD_BYTES: Final = 500
_RETRY_S: Final = (0.05, 30.0)
"""The first and the longest time between two streams."""


class Slot:
    """The place of one reader in a feed. It gets the selected records from ``start`` on.

    Attributes:
        start: None until the node knows the selectors. The reader fetches earlier records itself.
        end: the slot has ended, and lacks the records from this offset on.
        error: why the feed has ended.
    """

    def __init__(self, feed: "Feed", selectors: Collection[AnySelector]) -> None:
        self.feed = feed
        self.selectors = selectors
        self.start: int | None = None
        self.end: int | None = None
        self.error: BaseException | None = None
        self.wakeup = Wakeup()
        self.unread: list[VersionedRecord] = []

    def read(self, offset: int) -> tuple[list[VersionedRecord], int]:
        """The records from ``offset`` on, which is not before ``start``, and the offset after them.
        They remain here until the next call, because the reader may be cancelled."""
        self.unread = [record for record in self.unread if record.offset >= offset]
        return [*self.unread], max(offset, self.feed.offset if self.end is None else self.end)

    @property
    def is_full(self) -> bool:
        return sum(map(_size_of, self.unread)) >= MAX_UNREAD_BYTES


class Feed:
    """The shared reader of one topic. It runs while it has slots, and they all end with it.

    A silent stream does not show that a reader has missed nothing. To find out, a reader asks a
    *question*, which is only a number that the node sends back. When it is answered, the node knows
    the selectors that were added before it, and the slots have everything that was committed
    before it.

    Attributes:
        offset: the slots have their records before this offset.
        asked, answered: the numbers of the newest question, and of the newest that is answered.
    """

    def __init__(
        self, topic: EventTopic, allow_follower: bool, on_empty: Callable[[], None]
    ) -> None:
        """``on_empty`` is called when the last slot has ended, and has to cancel :meth:`run`."""
        self.offset = 0
        self._on_empty = on_empty
        self.asked = self.answered = 0
        self._services = topic.services
        self._topic = topic
        self._allow_follower = allow_follower
        self._followers: FollowerReads | None = None
        self._now_s = asyncio.get_running_loop().time
        self._slots: dict[Slot, None] = {}
        self._selectors: SelectorIndex[Slot] = SelectorIndex()
        self._changed: dict[AnySelector, None] = {}
        """The selectors that were added or removed, and are not sent yet."""
        self._asking: dict[Slot, int] = {}
        """The question that each slot waits for."""
        self._absent_since_s: dict[Slot, float] = {}
        """Since when the reader of a slot has not been reading, the oldest first."""
        self._has_request = Wakeup()
        self._long_poll: asyncio.Timeout | None = None
        """The time limit of a wait without a stream. A question ends the wait with it."""

    # -- for readers ---------------------------------------------------------------------------

    def join(self, selectors: Collection[AnySelector]) -> Slot:
        slot = Slot(self, selectors)
        self._slots[slot] = None
        for selector in selectors:
            if selector not in self._selectors:
                self._changed[selector] = None
            self._selectors.add(selector, slot)
        self.ask(slot, self.asked + 1)
        return slot

    def ask(self, slot: Slot, number: int) -> None:
        """Wake ``slot`` when question ``number`` is answered, which is at most the next one."""
        self._asking.setdefault(slot, number)
        self.asked = max(self.asked, number)
        self._has_request.notify()
        if self._long_poll is not None and not self._long_poll.expired():
            self._long_poll.reschedule(self._now_s())
            self._long_poll = None

    def note_reader(self, slot: Slot, *, is_present: bool) -> None:
        """Note that the reader begins or ends a read. A slot ends ``LINGER_S`` after the last."""
        self._absent_since_s.pop(slot, None)
        if not is_present and slot.end is None:
            self._absent_since_s[slot] = self._now_s()

    def leave(self, slot: Slot) -> None:
        if slot.end is None:
            self._end(slot, self.offset)

    # -- slots ---------------------------------------------------------------------------------

    def _accept(self, new_records: Iterable[VersionedRecord], next_offset: int) -> None:
        """Give each slot its records, and end the slots that are full or abandoned."""
        found: dict[Slot, list[VersionedRecord]] = {}
        for record in new_records:
            for slot in self._selectors.owners_of(record.key, record.headers.items()):
                found.setdefault(slot, []).append(record)
        for slot, records in found.items():
            if slot.is_full:
                self._end(slot, records[0].offset)
            elif slot.start is not None:
                slot.unread += records
                slot.wakeup.notify()
        self.offset = next_offset
        absent = self._absent_since_s
        limit_s = self._now_s() - LINGER_S
        for slot in [*takewhile(lambda each: absent[each] <= limit_s, absent)]:
            self._end(slot, self.offset)

    def _answer(self, number: int) -> None:
        """Wake the slots whose question is answered. A new slot gets its records from here on."""
        if number > self.answered:
            self.answered = number
            for slot in [each for each, asked in self._asking.items() if asked <= number]:
                del self._asking[slot]
                if slot.start is None:
                    slot.start = self.offset
                slot.wakeup.notify()

    def _end(self, slot: Slot, offset: int) -> None:
        slot.end = offset
        slot.wakeup.notify()
        del self._slots[slot]
        self._asking.pop(slot, None)
        self._absent_since_s.pop(slot, None)
        for selector in slot.selectors:
            self._selectors.discard(selector, slot)
            if selector not in self._selectors:
                self._changed[selector] = None
                self._has_request.notify()
        if not self._slots:
            self._on_empty()

    def end(self, error: BaseException) -> None:
        """End all slots. The readers that wait raise ``error``."""
        for slot in [*self._slots]:
            slot.error = copy(error)
            self._end(slot, self.offset)

    # -- reading -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Read until this is cancelled. If a read fails, end all slots with its error."""
        topic = self._topic
        try:
            self.offset = await topic.fetches.end(topic.name, EVENT_PARTITION, topic.id)
            pages = PullReader(topic, self.offset, allow_follower=self._allow_follower)
            self._followers = pages.followers
            try:
                await self._read(pages)
            finally:
                pages.release()
        except Exception as error:
            self.end(error)

    async def _read(self, pages: PullReader) -> None:
        backoff = Backoff(*_RETRY_S, self._services.rng)
        await self._catch_up(pages)
        while True:
            pages.release()
            if await self._stream():
                backoff.reset()
            retry_at_s = self._now_s() + backoff.next_s()
            await self._catch_up(pages)
            while self._now_s() < retry_at_s:
                await self._follow(pages, min(retry_at_s, self._now_s() + _POLL_S))
                await self._catch_up(pages)

    async def _catch_up(self, pages: PullReader) -> None:
        """Read up to the present end, which answers all questions so far."""
        number = self.asked
        self._changed.clear()  # this needs no selectors, and a new stream gets all of them
        pages.release()  # it may know an older end
        self._accept(*await pages.read(self.offset))
        end = pages.high_watermark
        while self.offset < end:
            self._accept(*await pages.read_before(self.offset, end))
        self._answer(number)

    async def _follow(self, pages: PullReader, until_s: float) -> None:
        """Read all new records, until that time or a question."""
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(until_s) as self._long_poll:
                    while self.asked == self.answered:
                        self._accept(*await pages.read(self.offset, inf))
        finally:
            self._long_poll = None

    async def _stream(self) -> bool:
        """Read from one node while that works, and return whether it has responded."""
        routes = self._services.routes
        has_responded = False
        address = self._followers.follower if self._followers else None
        try:
            address = address or await routes.leader(
                self._topic.name, EVENT_PARTITION, None, self._topic.id
            )
            connection = self._services.nodes.connection(address)
            stream = connection.stream(LOG_SERVICE + "ConsumeSelected", pb.ConsumeSelectedResponse)
            sending = start_task(self._send(stream))
            try:
                while await self._receive(stream, address):
                    has_responded = True
                    if self._followers and not await self._followers.suits(self.offset):
                        break
            finally:
                stream.cancel()
                sending.cancel()
                await asyncio.wait([sending])
        except QuorumlogError as error:
            # The next read finds out whether it is final.
            if address is not None:
                routes.failed(self._topic.name, EVENT_PARTITION, address, error)
        return has_responded

    def _wait_at(self, address: str) -> Wait:
        if self._followers and self._followers.follower == address:
            return self._services.nodes.at_any(address)
        return self._services.nodes.at_leader(
            address, (self._topic.name, EVENT_PARTITION), held_s=inf
        )

    async def _receive(self, stream: Stream[pb.ConsumeSelectedResponse], address: str) -> bool:
        """Take the next response. False: the stream has ended."""
        try:
            async with asyncio.timeout(SILENCE_LIMIT_S), self._wait_at(address):
                response = await stream.receive()
        except TimeoutError:
            raise OutcomeUnknown(
                f"the subscription has received nothing for {SILENCE_LIMIT_S:g} s"
            ) from None
        if response is None:
            return False
        # The selected batches are not consecutive, so they are no page.
        records = EncodedRecords()
        for batch in iterate_batches(response.batches):
            if batch.header.kind is Kind.RECORDS:
                records.add(batch.header, batch.body, self.offset)
        if records and (metrics := self._services.nodes.metrics) is not None:
            metrics.consumed(self._topic.name, len(records), len(response.batches))
        self._accept(records, response.next_offset)
        self._answer(response.number)
        return True

    async def _send(self, stream: Stream[pb.ConsumeSelectedResponse]) -> None:
        """Send all selectors to a new stream, and from then on their changes and the questions."""
        self._changed = dict.fromkeys(self._selectors)
        sent: int | None = None
        with suppress(QuorumlogError):  # `receive` raises it too
            while True:
                if not self._changed and sent == self.asked:
                    await self._has_request.wait()
                    continue
                request = self._changes()
                # The node must know all selectors before it skips a batch, or answers.
                if not self._changed:
                    if sent is None:
                        request.offset = self.offset
                    sent = request.number = self.asked
                await stream.send(request)

    def _changes(self) -> pb.ConsumeSelectedRequest:
        request = pb.ConsumeSelectedRequest(
            topic=self._topic.name,
            partition=EVENT_PARTITION,
            topic_id=self._topic.id,
            allow_follower=self._allow_follower,
        )
        for selector in [*islice(self._changed, _SELECTORS_PER_REQUEST)]:
            del self._changed[selector]
            listed = request.add if selector in self._selectors else request.remove
            if isinstance(selector, TagSelector):
                listed.add(tags=selector.tags, types=selector.types)
            else:
                listed.add(**selector._asdict())
        return request


class Feeds:
    """The feeds of a client. They end when ``tasks`` is closed."""

    def __init__(
        self, services: ReaderServices, fetches: FetchCalls, tasks: Tasks, timeout_s: float
    ) -> None:
        self._services = services
        self._fetches = fetches
        self._tasks = tasks
        self._timeout_s = timeout_s
        self._feeds: dict[tuple[TopicId, bool], Feed] = {}
        self._call_limits: WeakValueDictionary[TopicId, CallLimit] = WeakValueDictionary()

    def topic(self, name: str, topic_id: TopicId) -> EventTopic:
        """All readers of a topic share its ``CallLimit``. Only calls that the node answers at once
        count against it, because one that waits would hold up the others."""
        limit = self._call_limits.setdefault(topic_id, CallLimit())
        return EventTopic(
            name, topic_id, self._services, self._fetches, self._tasks, limit, self._timeout_s
        )

    def join(
        self, topic: EventTopic, allow_follower: bool, selectors: Collection[AnySelector]
    ) -> Slot:
        self._services.nodes.affinity.check_loop(asyncio.get_running_loop())
        key = topic.id, allow_follower
        if key not in self._feeds:
            self._feeds[key] = self._start(topic, allow_follower)
        return self._feeds[key].join(selectors)

    def _start(self, topic: EventTopic, allow_follower: bool) -> Feed:
        def stop() -> None:
            del self._feeds[topic.id, allow_follower]
            task.cancel()

        # With a limit of its own, or all slots would wait behind the readers that catch up.
        feed = Feed(topic._replace(call_limit=CallLimit()), allow_follower, stop)
        task = self._tasks.start(feed.run(), f"feed of {topic.name}")
        task.add_done_callback(lambda _: feed.end(Closed("this client is closed")))
        return feed


def _size_of(record: VersionedRecord) -> int:
    """Estimate the memory of ``record``, in bytes."""
    header_bytes = sum(map(len, record.headers.values()))
    return _RECORD_OVERHEAD_BYTES + len(record.value or b"") + header_bytes
