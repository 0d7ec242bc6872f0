"""Runs a ``PartitionReader`` on demand, for the reads and subscriptions of an event store.

A consumer's reader runs until the consumer is closed. A read of events has no such end: a program
may take one event and drop the iterator, and may have thousands of subscriptions. So here a reader
starts with a read, and outlives it only to follow the log, or to fetch ahead in a long read.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from copy import copy
from functools import partial
from math import inf
from typing import Final, NamedTuple, TypeVar

from quorumlog._base.runtime.tasks import Tasks, Wakeup
from quorumlog.client.consuming.budget import Budget
from quorumlog.client.consuming.fetch_calls import FetchCalls
from quorumlog.client.consuming.follower_reads import FollowerReads
from quorumlog.client.consuming.reader import (
    EventReads,
    PartitionReader,
    ReaderOptions,
    ReaderServices,
)
from quorumlog.client.defaults import DEFAULT_FETCH_BYTES
from quorumlog.client.keyed import EVENT_PARTITION
from quorumlog.errors import OutcomeUnknown, QuorumlogError, Unavailable
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.key_index.reading import EncodedRecords, records_in
from quorumlog.log.key_index.search import Searcher
from quorumlog.protocol.topic_id import TopicId

T = TypeVar("T")

LINGER_S: Final = 10.0
"""What runs for a reader ends if that has not come back for this time: it may have been dropped."""

_FIRST_FETCH_BYTES: Final = 16 * 1024
"""Each fetch is four times as large as the one before. So a program that takes a few events does
not wait for thousands, as the eventsourcing library does with each query."""

_MAX_CALLS: Final = 32


class CallLimit:
    """Limits the calls that the readers of one topic have in flight.

    Thousands of subscriptions can begin at once. Without a limit, their calls would all time out
    together, and be retried together.
    """

    def __init__(self) -> None:
        self._free = asyncio.Semaphore(_MAX_CALLS)
        self._failure: QuorumlogError | None = None

    async def run(self, call: Callable[[], Awaitable[T]]) -> T:
        """Make ``call`` when fewer than the limit are in flight.

        If a call finds no leader within its time limit, those that were waiting fail with its
        error. Otherwise each would wait for a whole time limit of its own, one after the other.
        """
        earlier = self._failure
        async with self._free:
            if self._failure is not None and self._failure is not earlier:
                raise copy(self._failure)
            try:
                return await call()
            except (Unavailable, OutcomeUnknown) as error:
                self._failure = copy(error)
                raise


class EventTopic(NamedTuple):
    """The topic of an event store, and the parts of the client that its readers use."""

    name: str
    id: TopicId
    services: ReaderServices
    fetches: FetchCalls
    tasks: Tasks
    call_limit: CallLimit
    timeout_s: float


class PullReader:
    """Returns the records at an offset. One task at a time may read, and may be cancelled.

    Attributes:
        wanted, searcher: which records the node may omit. Set them before the first read.
        reads_ahead: whether the next fetch may run while the caller handles the last one.
        high_watermark: the end of the log, as the node of the last read has reported it.
        followers: None if only the leader is asked.
    """

    def __init__(self, topic: EventTopic, end_offset: int, *, allow_follower: bool) -> None:
        """``end_offset`` is the end of the log, as its leader has reported it."""
        self.wanted: ReadFilter | None = None
        self.searcher: Searcher | None = None
        self.reads_ahead = True
        self.high_watermark = end_offset
        self.followers: FollowerReads | None = None
        if allow_follower:
            services = topic.services
            self.followers = FollowerReads(
                services.nodes,
                services.routes,
                services.rng,
                topic.fetches,
                topic.name,
                EVENT_PARTITION,
                topic.id,
                end_offset,
            )
        self._topic = topic
        self._fetch_bytes = _FIRST_FETCH_BYTES
        self._reader: PartitionReader[bytes] | None = None
        self._task: asyncio.Task[None] | None = None
        self._linger: asyncio.TimerHandle | None = None
        self._changed = Wakeup()

    async def read(
        self, offset: int, wait_s: float = 0.0, end: int | None = None
    ) -> tuple[EncodedRecords, int]:
        """The next records from ``offset`` on, and the offset after them and any omitted ones.

        That is ``offset`` itself only if the log has ended there for ``wait_s``. A read that does
        not wait can name an ``end`` of the records that it needs, which must be committed.
        """
        loop = asyncio.get_running_loop()
        self._topic.services.nodes.affinity.check_loop(loop)
        if self._linger is not None:
            self._linger.cancel()
        if self._reader is not None and not self._can_continue(self._reader, offset):
            self.release()
        try:
            reader = await self._reader_with_news(offset, wait_s, end)
            return (EncodedRecords(), offset) if reader is None else self._take(reader)
        except asyncio.CancelledError:
            if wait_s > 0:
                self.release()  # nobody waits for new records any more
            raise
        finally:
            if self._task is not None:
                self._linger = loop.call_later(LINGER_S, self.release)

    async def read_before(self, offset: int, end: int) -> tuple[EncodedRecords, int]:
        """As :meth:`read`, but it always advances: it waits for a node that is behind."""
        records, next_offset = await self.read(offset, end=end)
        return (records, next_offset) if next_offset > offset else await self.read(offset, inf)

    def release(self) -> None:
        """Between reads: stop fetching, and free the records that have arrived in advance."""
        if self._linger is not None:
            self._linger.cancel()
        if self._task is not None:
            self._task.cancel()
        self._reader = self._task = self._linger = None

    def _can_continue(self, reader: PartitionReader[bytes], offset: int) -> bool:
        """An error or an end that the reader has met between two reads may be outdated."""
        is_running = not reader.ended and reader.error is None
        return reader.position.returned == offset and (reader.has_news or is_running)

    async def _reader_with_news(
        self, offset: int, wait_s: float, end: int | None
    ) -> PartitionReader[bytes] | None:
        """Wait until a reader has passed ``offset``. None: the log ends there."""
        topic, reader = self._topic, self._reader
        # An earlier read has begun this fetch, so an empty response proves nothing.
        if reader is not None and (reader.has_news or not reader.options.follow):
            if await self._wait(reader):
                return reader
            reader = None
        if wait_s > 0:
            reader = reader or self._start(offset, None, follow=True)
            with suppress(TimeoutError):
                async with asyncio.timeout(None if wait_s == inf else wait_s):
                    await self._wait(reader)
        if reader is not None and not reader.has_news:
            # A silent stream does not show that nothing was committed.
            ask = partial(topic.fetches.end, topic.name, EVENT_PARTITION, topic.id)
            end = await topic.call_limit.run(ask)
            if end == offset:
                return None
            if end < offset:
                end = None  # the fetch raises the error
        if reader is not None and reader.has_news:
            return reader
        return await topic.call_limit.run(partial(self._fetch, offset, end))

    async def _fetch(self, offset: int, end: int | None) -> PartitionReader[bytes] | None:
        if self.followers is not None and end is not None:
            self.followers.note_committed(end)
        reader = self._start(offset, end, follow=False)
        return reader if await self._wait(reader) else None

    def _start(self, offset: int, end: int | None, *, follow: bool) -> PartitionReader[bytes]:
        self.release()
        topic, notify = self._topic, self._changed.notify
        options: ReaderOptions[bytes] = ReaderOptions(
            follow,
            max_bytes=DEFAULT_FETCH_BYTES if follow else self._fetch_bytes,
            prefetch_bytes=0,
            retry_timeout_s=topic.timeout_s,
            end=end,
            read_filter=self.wanted,
            events=EventReads(self.searcher, self.followers),
        )
        # In a shared budget, the pages of a few stalled subscriptions would stop all others.
        budget = Budget(options.max_bytes, options.prefetch_bytes, notify)
        reader = self._reader = PartitionReader(
            topic.name,
            topic.id,
            EVENT_PARTITION,
            offset,
            topic.services,
            options,
            budget,
            lambda _: notify(),
        )
        if not reader.ended:
            self._task = reader.start(topic.tasks)
        return reader

    async def _wait(self, reader: PartitionReader[bytes]) -> bool:
        """Return whether ``reader`` has news. Otherwise it has ended. Raises its error."""
        while not (reader.has_news or reader.ended or reader.error is not None):
            await self._changed.wait()
        self.high_watermark = reader.high_watermark
        if not reader.has_news:
            self.release()
            reader.raise_error()
        return reader.has_news

    def _take(self, reader: PartitionReader[bytes]) -> tuple[EncodedRecords, int]:
        position = reader.position
        records, offset = records_in([each.page for each in reader.pages], position.returned)
        reader.pass_to(offset)
        offset = position.returned
        self._grow(records.size_bytes, offset)
        may_fetch_ahead = self.reads_ahead and reader.options.max_bytes >= DEFAULT_FETCH_BYTES
        is_behind = offset < reader.high_watermark
        if (reader.ended and not reader.has_news) or (is_behind and not may_fetch_ahead):
            self.release()
        return records, offset

    def _grow(self, size_bytes: int, offset: int) -> None:
        """Choose the size of the fetch at ``offset``, after one with ``size_bytes`` of records."""
        self._fetch_bytes = min(4 * max(self._fetch_bytes, size_bytes), DEFAULT_FETCH_BYTES)
        if self.wanted is None and self.searcher and self.searcher.search_at(offset, None):
            self._fetch_bytes = DEFAULT_FETCH_BYTES  # a small search costs as much as a large one
