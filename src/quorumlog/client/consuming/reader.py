"""Reads one partition from an offset on, and continues after broken streams and leader changes.

The reader checks the CRC-32C checksums of the header and the body, which the producer computed. It
skips records that were delivered before, and keeps the others as pages for the consumer.
Of offsets that compaction or a filter has removed it keeps only the range, so that the position can
pass them.

It reads a backlog with calls that never wait at the end of the log, each within an allowance of the
consumer's budget (``budget.py``). At the end it waits on the node's shared stream (``tail.py``).

Consumers use it, and so do the reads and subscriptions of event stores (``pull_reader.py``).
"""

import asyncio
import random
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Final, Generic

from quorumlog._base.runtime.backoff import Backoff
from quorumlog._base.runtime.cursor import Position
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.rate_limit import RateLimit
from quorumlog._base.runtime.tasks import Tasks, unexpected
from quorumlog.client.consuming import tail
from quorumlog.client.consuming.budget import SLOW_PREFETCH_BYTES, Account, Budget
from quorumlog.client.consuming.fetch_calls import fetch_request, losses_in
from quorumlog.client.consuming.fetch_response import VIEWED_RESPONSE
from quorumlog.client.consuming.record_pages import RecordPage, error_in
from quorumlog.client.consuming.tail import TailLinks
from quorumlog.client.output_barrier import OutputBarrier
from quorumlog.client.routing.leader_calls import LeaderCalls
from quorumlog.client.routing.nodes import Nodes
from quorumlog.client.routing.retry import can_retry
from quorumlog.client.routing.routes import Routes
from quorumlog.client.transport import LOG_SERVICE, Stream
from quorumlog.codec import Codec
from quorumlog.errors import (
    Closed,
    Corrupt,
    InvariantViolation,
    NotLeader,
    OffsetOutOfRange,
    OutcomeUnknown,
    ProtocolError,
    QuorumlogError,
    Unavailable,
    UnknownTopic,
)
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.format.compression import readable_methods
from quorumlog.log.format.page import pages_of
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.leader_search import BACKOFF_S
from quorumlog.protocol.leader_watch import Wait
from quorumlog.protocol.topic_id import TopicId
from quorumlog.tracing import hooks
from quorumlog.types import LOSS_STEP, MAX_MESSAGE_BYTES, MAX_PACKED_BYTES, V, count_without_losses

if TYPE_CHECKING:
    from quorumlog._shared.handlers.source import ClientState
    from quorumlog.client.consuming.follower_reads import FollowerReads
    from quorumlog.client.producing.producer import AsyncProducer
    from quorumlog.log.key_index.search import Searcher

_log = get_logger(__name__)

_METHOD: Final = LOG_SERVICE + "Consume"
_FETCH: Final = LOG_SERVICE + "Fetch"
_WARNING_INTERVAL_S: Final = 10.0
_POLL_S: Final = 5.0
"""A node holds the Fetch of a reader that polls for at most this time."""
_TIMER_STEP_S: Final = 0.001
"""Timers count in milliseconds, and may fire this much too early."""

SILENCE_LIMIT_S: Final = 15.0
"""A stream without a message for this time is broken: a leader sends a heartbeat every 5 s. If
another node leads, the client's ``LeaderWatch`` ends the stream long before."""

SHORTEST_SILENCE_S: Final = 10.0
"""The smallest such limit, for a reader whose retry timeout is below ``SILENCE_LIMIT_S``."""

DAMAGED_LIMIT: Final = 3
"""After this number of consecutive damaged responses, the reader gives up. After the first one, it
lets the leader check the bodies, which then repairs a corrupt one."""


@dataclass(frozen=True, slots=True)
class ReaderServices:
    """What all readers of a client share."""

    nodes: Nodes
    routes: Routes
    leader_calls: LeaderCalls
    tails: TailLinks
    rng: random.Random
    now_s: Callable[[], float]
    outputs: OutputBarrier
    dead_letter_producer: "Callable[[str], Awaitable[AsyncProducer[bytes]]]"

    def for_handlers(self) -> "ClientState":
        from quorumlog._shared.handlers.source import ClientState

        return ClientState(self.outputs.shared, self.nodes.outages.any_within, self.nodes.metrics)


@dataclass(frozen=True, slots=True)
class EventReads:
    """The options of an event store's reader. Only ``Fetch`` has them, so it reads a backlog with
    that call, and makes each when the last one is taken. It reports no lag."""

    searcher: "Searcher | None"
    followers: "FollowerReads | None"


@dataclass(frozen=True, slots=True)
class ReaderOptions(Generic[V]):
    """The options of one partition; ``AsyncClient.consumer`` describes them. ``end`` is the first
    offset that is not read, and ``group`` is for spans."""

    follow: bool
    max_bytes: int
    prefetch_bytes: int
    retry_timeout_s: float
    end: int | None = None
    read_filter: ReadFilter | None = None
    codec: Codec[V] | None = None
    group: str | None = None
    events: EventReads | None = None


class ReaderState(Enum):
    """The states of a ``PartitionReader``::

        CREATED --> FINDING_LEADER --> CATCHING_UP <--> ON_SHARED_STREAM
                         ^                  ^                  | refused
                         |                  +--------> ON_OWN_STREAM
                    BACKING_OFF <-- a failed call or stream

    A reader that falls behind on a stream catches up again, because only those calls wait for room
    in the consumer's budget. A ``seek`` replaces the reader, so ``ENDED`` and ``FAILED`` are final.
    """

    CREATED = "its task has not begun"
    FINDING_LEADER = "it looks up the leader of its partition"
    CATCHING_UP = "it reads a backlog, or polls a follower"
    ON_SHARED_STREAM = "it waits for records on the client's Tail stream to the node"
    ON_OWN_STREAM = "it waits for records with Consume"
    BACKING_OFF = "an attempt has failed, and it waits before the next one"
    ENDED = "it has fetched all records up to its end"
    FAILED = "it has a final error, or was cancelled"


_AFTER_READING: Final = {ReaderState.BACKING_OFF, ReaderState.ENDED, ReaderState.FAILED}
_TRANSITIONS: Final[dict[ReaderState, set[ReaderState]]] = {
    ReaderState.CREATED: {ReaderState.FINDING_LEADER, ReaderState.ENDED, ReaderState.FAILED},
    ReaderState.FINDING_LEADER: {
        ReaderState.CATCHING_UP,
        ReaderState.ON_SHARED_STREAM,  # one of many readers begins there
        ReaderState.BACKING_OFF,
        ReaderState.FAILED,
    },
    ReaderState.CATCHING_UP: {
        ReaderState.ON_SHARED_STREAM,
        ReaderState.ON_OWN_STREAM,
        ReaderState.FINDING_LEADER,  # the leader came into doubt during a wait for the budget
        *_AFTER_READING,
    },
    ReaderState.ON_SHARED_STREAM: {
        ReaderState.CATCHING_UP,
        ReaderState.ON_OWN_STREAM,
        *_AFTER_READING,
    },
    ReaderState.ON_OWN_STREAM: {ReaderState.CATCHING_UP, *_AFTER_READING},
    ReaderState.BACKING_OFF: {ReaderState.FINDING_LEADER, ReaderState.FAILED},
    ReaderState.ENDED: set(),
    ReaderState.FAILED: set(),
}


class PartitionReader(Generic[V]):
    """The reader of one partition for one consumer.

    ``on_ready`` is called when there is a new page, an error, or the end. ``on_partitions`` is
    called with each reported number of partitions of the topic.

    Attributes:
        high_watermark: the last one that is known, for the lag.
        position: only the consumer's cursor moves it. A ``seek`` replaces the reader.
        pages: each stays here until the position has passed it.
        account: its part of ``budget``. The consumer closes it when it drops the reader.
    """

    def __init__(
        self,
        topic: str,
        topic_id: TopicId,
        partition: int,
        offset: int,
        services: ReaderServices,
        options: ReaderOptions[V],
        budget: Budget,
        on_ready: "Callable[[PartitionReader[V]], None]",
        on_partitions: Callable[[int], None] | None = None,
        high_watermark: int = 0,
    ) -> None:
        self.partition = partition
        self._state = ReaderState.CREATED
        if options.end is not None and offset >= options.end:
            self._enter(ReaderState.ENDED)
        self.error: QuorumlogError | None = None
        self.high_watermark = high_watermark
        self.position = Position(offset)
        self.pages: deque[RecordPage[V]] = deque()
        self.account = Account(budget)
        self.topic = topic
        self.topic_id = topic_id
        self._first_offset = self._fetched_offset = offset
        self._services = services
        self.options = options
        self._on_ready = on_ready
        self._on_partitions = on_partitions
        self._budget = budget
        self._max_unread_bytes = (
            min(options.prefetch_bytes, SLOW_PREFETCH_BYTES) + tail.MAX_UNREAD_BYTES
        )
        self._subscribed_at = ""
        """The node of its last subscription to a shared stream."""
        self._is_in_fetch = False
        """``Nodes`` counts the failures of that call for the metrics."""
        self._failures = 0
        """The attempts that have failed since the last response."""
        self._released_offset = offset
        self._removed: dict[int, int] = {}
        """The end of each range of removed offsets around the pages, by its start."""
        self._losses: list[range] = []
        self._losses_known_to = 0
        self._space_freed: asyncio.Future[None] | None = None
        self._clock = services.nodes.clock
        self._metrics = services.nodes.metrics
        self._lag_metrics = self._metrics if options.events is None else None
        self._searcher = None if options.events is None else options.events.searcher
        self._followers = None if options.events is None else options.events.followers
        self._polls = options.follow and self._followers is not None
        """Followers do not serve Consume, so the reader waits for their records in a Fetch."""
        self._progress_s = 0.0
        self._silence_limit_s = min(
            SILENCE_LIMIT_S, max(SHORTEST_SILENCE_S, options.retry_timeout_s)
        )
        self._damaged = 0
        self._warnings = RateLimit(_WARNING_INTERVAL_S)

    def successor_at(self, offset: int) -> "PartitionReader[V]":
        """Return a new reader of the same partition, which is paused if this one is."""
        successor = PartitionReader(
            self.topic,
            self.topic_id,
            self.partition,
            offset,
            self._services,
            self.options,
            self._budget,
            self._on_ready,
            self._on_partitions,
            self.high_watermark,
        )
        for pauser in self.account.pausers:
            successor.account.set_paused(True, pauser)
        return successor

    def _enter(self, state: ReaderState) -> None:
        if state not in _TRANSITIONS[self._state]:
            raise InvariantViolation(
                f"a partition reader cannot go from {self._state.name} to {state.name}"
            )
        self._state = state

    def _fail(self, error: QuorumlogError) -> None:
        self.error = error
        if self._state not in (ReaderState.ENDED, ReaderState.FAILED):
            self._enter(ReaderState.FAILED)

    @property
    def ended(self) -> bool:
        return self._state is ReaderState.ENDED

    @property
    def is_ready(self) -> bool:
        """Whether it has a page or an error for the program."""
        return bool(self.pages) or self.error is not None

    @property
    def _has_read(self) -> bool:
        return self._fetched_offset > self._first_offset

    @property
    def has_news(self) -> bool:
        """Whether it has records or removed offsets beyond the position."""
        return self._fetched_offset > self.position.returned

    @property
    def _wants_more(self) -> bool:
        return self.account.wants_more if self.options.events is None else not self.has_news

    @property
    def is_finished(self) -> bool:
        """Whether the program has got all records up to the reader's end."""
        return self.ended and (not self.pages or self.pages[-1].is_finished)

    @property
    def next_offset(self) -> int:
        """Where the program continues. Any thread may read this."""
        return self.skip_removed(self.position.returned)

    @property
    def processed_offset(self) -> int:
        """The program has finished the records before this offset."""
        return self.skip_removed(self.position.processed)

    @property
    def lag(self) -> int | None:
        """The offsets after the position, while any are to come. Any thread may read this."""
        if self.account.is_closed or (self.ended and self.next_offset >= self._fetched_offset):
            return None
        if self._lacks_losses:
            return None
        return count_without_losses(range(self.next_offset, self.high_watermark), self._losses)

    @property
    def _lacks_losses(self) -> bool:
        """Whether the lag in the metrics may include offsets that a recovery has skipped. Those end
        at a multiple of ``LOSS_STEP``."""
        if self._lag_metrics is None:
            return False
        known_to = max(self._losses_known_to, self.next_offset)
        return known_to // LOSS_STEP < self.high_watermark // LOSS_STEP

    async def _learn_losses(self) -> None:
        if not self._lacks_losses:
            return
        from quorumlog.client.consuming.offset_lists import OffsetLists

        calls = self._services.leader_calls
        lists = OffsetLists(calls, self.topic, self.topic_id, self._silence_limit_s)
        with suppress(QuorumlogError):  # a metric must not end the reader
            listed = await lists.find(self.partition, "latest")
            self._losses = losses_in(listed)
            self._losses_known_to = listed.high_watermark

    def deliver(self, page: RecordPage[V]) -> int:
        """A cursor gets ``page``. The first time, count it, and make room for the next. Returns an
        upper bound of its records that the program has not got."""
        if page.is_delivered:
            return page.remaining_count
        page.mark_delivered()
        self.account.ready_bytes -= page.size_bytes
        if self._metrics is not None:
            self._metrics.consumed(self.topic, page.remaining_count, page.size_bytes)
        if hooks.tracer is not hooks.NO_TRACER:
            for batch in page.batches():
                with hooks.tracer.receive(self.topic, self.partition, self.options.group) as span:
                    span.received([batch])
        self._resume()
        return page.count

    def drop_decoded(self) -> None:
        """Free the decoded records of a paused partition, which the budget does not count."""
        if self.pages:
            self.pages[0].drop_decoded()

    def rewind_closed(self, offset: int) -> None:
        """Move the position back after the consumer has closed, when no successor could read."""
        self.position.returned = offset

    def pass_to(self, offset: int) -> None:
        """Without a cursor: the records before ``offset`` are taken. Drop their pages, and move the
        position. After the last page, it also passes the removed offsets."""
        while self.pages and self.pages[0].end <= offset:
            page = self.pages[0]
            self.account.ready_bytes -= page.size_bytes
            if self._metrics is not None:
                self._metrics.consumed(self.topic, page.count, page.size_bytes)
            self.release(page)
        self.position.returned = offset if self.pages else self._fetched_offset
        self._resume()

    def _resume(self) -> None:
        if self._space_freed is not None and self._wants_more:
            if not self._space_freed.done():
                self._space_freed.set_result(None)
            self._space_freed = None

    def release(self, page: RecordPage[V]) -> None:
        """Drop ``page``, the first one, whose records are processed."""
        self.pages.popleft()
        self._removed.pop(self._released_offset, None)
        self._released_offset = page.end
        if page.held_bytes:
            self.account.release(page.held_bytes)

    def raise_error(self) -> None:
        """Raise the error of the reader, if there is one. An outage is raised once."""
        if self.error is not None:
            if isinstance(self.error, OffsetOutOfRange):  # so that the program can `seek`
                self.error.topic, self.error.partition = self.topic, self.partition
            hooks.tracer.receive(self.topic, self.partition, self.options.group).end(self.error)
            if isinstance(self.error, UnknownTopic):  # another one may have the name by now
                self._services.routes.check(self.topic, self.topic_id)
            error = self.error
            self._clear_outage()
            raise error

    def skip_removed(self, offset: int) -> int:
        """Return ``offset``, or the end of the removed offsets that are known to begin there. Any
        thread may call this."""
        return self._removed.get(offset, offset)

    def start(self, tasks: Tasks) -> "asyncio.Task[None]":
        """Begin to read. If the task is cancelled or has a bug, the consumer raises an error."""
        task = tasks.start(self.run(), f"consume-{self.topic}-{self.partition}")
        task.add_done_callback(self._note_task_end)
        return task

    def _note_task_end(self, task: "asyncio.Task[None]") -> None:
        """Not in the task itself, which may be cancelled before it begins."""
        if task.cancelled():
            self._fail(Closed("the tasks of this consumer were cancelled: create a new one"))
        elif (error := task.exception()) is not None:
            self._fail(unexpected(error, f"the reader of {self.topic}/{self.partition}"))
        else:
            return
        self._on_ready(self)

    async def run(self) -> None:
        """Read until the end, a final error or cancellation. With ``follow``, there is no end."""
        if self._lag_metrics is not None:
            self._lag_metrics.reader_began(self, self.topic)
        try:
            await self._read_through_outages()
        except QuorumlogError as error:
            self._fail(error)
        finally:
            if self._lag_metrics is not None and not self.ended:  # otherwise its pages still count
                self._lag_metrics.reader_ended(self)
            self._on_ready(self)

    async def _read_through_outages(self) -> None:
        """Report an outage after each ``retry_timeout_s``, but keep trying."""
        while True:
            try:
                with self._clock:
                    return await self._read()
            except QuorumlogError as error:
                if not can_retry(error):
                    raise
                self.error = error
            self._on_ready(self)
            await asyncio.sleep(max(BACKOFF_S))

    def _clear_outage(self) -> None:
        if self.error is not None and can_retry(self.error):
            self.error = None
            self._on_ready(self)

    async def _read(self) -> None:
        backoff = Backoff(*BACKOFF_S, self._services.rng)
        avoid: str | None = None
        self._progress_s = self._clock.time()
        while not self.ended:
            self._enter(ReaderState.FINDING_LEADER)
            address, self._is_in_fetch = "", False
            try:
                address = await self._services.routes.leader(
                    self.topic, self.partition, avoid, self.topic_id
                )
                await self._stream_from(address)
                continue
            except QuorumlogError as error:
                failure = error
            if self._metrics is not None and address and not self._is_in_fetch:
                self._metrics.requests.count_error(_METHOD, failure.reason)
            if self._state is ReaderState.ENDED:  # the failure came after the last record
                return
            self._enter(ReaderState.BACKING_OFF)
            if not self._failures:
                backoff.reset()
                if self.options.events is not None:
                    # Its limit is that of a request, which can be shorter than a heartbeat.
                    self._progress_s = self._clock.time()
            self._failures += 1
            fresh = backoff.fresh
            delay_s = backoff.next_s()
            await self._note_failure(address, failure, self._clock.time() + delay_s)
            avoid = address or None
            if isinstance(failure, NotLeader) and failure.leader and fresh:
                continue
            await asyncio.sleep(delay_s)

    async def _note_failure(self, address: str, error: QuorumlogError, until_s: float) -> None:
        """Raise ``error`` if it is final. Otherwise the next attempt may use another node."""
        limit_s = self.options.retry_timeout_s
        if until_s - self._progress_s >= limit_s:
            raise self._services.nodes.unserved(self.topic, self.partition, error, limit_s)
        if isinstance(error, Corrupt):
            raise error  # no replica has the batch, so the program should not wait for the timeout
        if isinstance(error, ProtocolError):
            self._damaged += 1
            if self._damaged >= DAMAGED_LIMIT:
                raise error
            return
        # The records that were read are committed, so the end cannot be before them: this leader is
        # behind.
        if isinstance(error, OffsetOutOfRange) and error.offset > error.end and self._has_read:
            # If it has lost them instead, it may pass the position again with other records.
            if self._warnings.allows(self._clock.time()):
                where = f"{self.topic}/{self.partition}"
                _log.warning(
                    "position_beyond_end", partition=where, position=error.offset, end=error.end
                )
            # The next attempt asks the cluster for the leader.
            self._services.routes.forget(self.topic)
            return
        if address:
            await self._services.leader_calls.note_failure(
                self.topic, self.partition, address, error, self.topic_id
            )
        elif not can_retry(error):
            raise error

    async def _stream_from(self, address: str) -> None:
        """Read from one node, until the reader has ended or has to look up its leader again.

        A reader that has caught up moves to the node's ``Tail`` stream, which all such readers of
        the client share. One of many readers begins there, unless it was reading a backlog or is
        paused. A paused one would fill the budget again, right after its pages were dropped.

        It does not begin there twice in a row at one node. A stream that fails again and again
        would otherwise keep it from records that ``Consume`` delivers.
        """
        if not self.options.follow or self._polls:
            if await self._catch_up(address):
                self._enter(ReaderState.ENDED)
            return
        with self._services.tails.reading_from(address) as is_one_of_many:
            is_behind = self._has_read and self._fetched_offset < self.high_watermark
            has_returned = address == self._subscribed_at
            if is_one_of_many and not (is_behind or has_returned or self.account.is_paused):
                await self._read_shared_stream(address)
            while await self._catch_up(address):
                if not await self._read_shared_stream(address):
                    await self._read_own_stream(address)

    async def _catch_up(self, address: str) -> bool:
        """Read up to the end of the log. False: the reader has ended, or its leader is in doubt."""
        if not self.ended:
            self._enter(ReaderState.CATCHING_UP)
        ready_leader = partial(
            self._services.routes.ready_leader, self.topic, self.partition, self.topic_id
        )
        leader, node = ready_leader(), self._budget.nodes[address]
        self._budget.behind.add(self.account)
        try:
            while not self.ended:
                asked_s, unanswered = self._clock.time(), node.unanswered
                await self._learn_losses()
                while not self._wants_more:
                    self._space_freed = asyncio.get_running_loop().create_future()
                    await self._space_freed
                is_retry = self._failures > 0
                async with self.account.allowance(address, is_retry=is_retry) as size_bytes:
                    # The time that the program takes for its records does not count as an outage.
                    self._progress_s += self._clock.time() - asked_s
                    if ready_leader() not in (None, leader, address):
                        return False
                    if node.unanswered > unanswered and not is_retry:
                        # Otherwise the queued topics would time out one after the other.
                        silence = self._silence_of(address)
                        self._services.routes.failed(self.topic, self.partition, address, silence)
                        return False
                    needs_fetch = self.options.events is not None
                    # A quota may have delayed the failed Fetch. Only Consume has heartbeats then.
                    read = self._fetch if needs_fetch and not is_retry else self._consume
                    if await read(address, size_bytes) and not self._polls:
                        break
            await self._learn_losses()
            return not self.ended
        except OutcomeUnknown:
            node.unanswered += 1
            raise
        finally:
            self._budget.behind.discard(self.account)

    async def _consume(self, address: str, allowance_bytes: int) -> bool:
        """Make one call, and return whether the reader has caught up."""
        request = self._request(follow=False)
        request.allowance_bytes = allowance_bytes
        stream = self._services.nodes.connection(address).stream(_METHOD, VIEWED_RESPONSE, request)
        try:
            response = await self._receive(stream, address)
            if response is None:
                raise Unavailable(f"{address} ended the stream")
            while response is not None and self._accept(response) and not self.ended:
                self._budget.note_withheld(response.withheld_bytes)
                if self._has_caught_up(response):
                    return True
                response = await self._receive(stream, address)
            return False
        finally:
            stream.cancel()

    async def _fetch(self, address: str, allowance_bytes: int) -> bool:
        """As :meth:`_consume`, for ``EventReads``."""
        # Half, because a response is copied while it is decoded, and these can be large.
        size_bytes = min(max(allowance_bytes // 2, self.options.max_bytes), MAX_MESSAGE_BYTES)
        request = self._fetch_request(size_bytes)
        self._is_in_fetch = True
        response = None if self._followers is None else await self._followers.fetch(request)
        if response is None:
            request.skip_body_check = not self._damaged
            async with self._wait_at(address):
                response = await self._services.nodes.call_once(
                    address, _FETCH, request, pb.FetchResponse, self._silence_limit_s
                )
        self._is_in_fetch = False
        is_accepted = self._accept(response)
        if self._searcher is not None:
            self._searcher.note_step(response.scan_end_offset, has_records=bool(self.pages))
        return is_accepted and self._has_caught_up(response)

    def _fetch_request(self, size_bytes: int) -> pb.FetchRequest:
        offset, wanted = self._fetched_offset, self.options.read_filter
        wait_s = _POLL_S if self._polls else 0.0
        request = fetch_request(self.topic, self.partition, offset, size_bytes, wait_s, wanted)
        request.topic_id = self.topic_id
        search = None if self._searcher is None else self._searcher.search_at(offset, wanted)
        if search is not None:
            search.add_to(request.search)
        return request

    def _has_caught_up(self, response: pb.FetchResponse) -> bool:
        """After a large response, a reader that follows probably has more to read."""
        return response.next_offset >= response.high_watermark and not (
            self.options.follow and len(response.batches) > MAX_PACKED_BYTES
        )

    async def _read_own_stream(self, address: str) -> None:
        """Wait for one response with Consume, at a node that has refused the shared stream."""
        self._enter(ReaderState.ON_OWN_STREAM)
        request = self._request(follow=True)
        stream = self._services.nodes.connection(address).stream(_METHOD, pb.FetchResponse, request)
        try:
            response = await self._receive(stream, address)
        finally:
            stream.cancel()
        if response is None:
            raise Unavailable(f"{address} ended the stream")
        self._accept(response)

    async def _receive(
        self, stream: Stream[pb.FetchResponse], address: str
    ) -> pb.FetchResponse | None:
        try:
            async with asyncio.timeout(self._silence_limit_s), self._wait_at(address):
                return await stream.receive()
        except TimeoutError as error:
            raise self._silence_of(address) from error

    async def _read_shared_stream(self, address: str) -> bool:
        """Subscribe, and wait until the subscription ends. The link delivers the responses.

        Returns False if the node has refused it.
        """
        self._enter(ReaderState.ON_SHARED_STREAM)
        self._subscribed_at = address
        request = self._request(follow=True)
        request.max_bytes = min(request.max_bytes, tail.MAX_UNREAD_BYTES)
        request.max_lag_bytes = tail.MAX_LAG_BYTES
        wait = self._wait_at(address)

        def accept(response: pb.FetchResponse) -> bool:
            wait.heard()
            return self._accept_at_end(response)

        subscription = self._services.tails.subscribe(address, request, accept)
        self._budget.following[self.account] = subscription.cancel
        try:
            async with wait:
                await self._until_ended(subscription, address)
        finally:
            del self._budget.following[self.account]
            subscription.cancel()
        if subscription.failure is not None and not self.ended:
            raise subscription.failure.with_traceback(None)
        return not subscription.is_refused

    async def _until_ended(self, subscription: tail.Subscription, address: str) -> None:
        began_s = self._clock.time()
        while not subscription.ended.is_set():
            silent_s = self._clock.time() - max(began_s, self._progress_s)
            if silent_s >= self._silence_limit_s:
                # Otherwise the readers would keep a silent stream open by returning in turns.
                subscription.link.end()
                raise self._silence_of(address)
            with suppress(TimeoutError):
                async with asyncio.timeout(self._silence_limit_s - silent_s + _TIMER_STEP_S):
                    await subscription.ended.wait()

    def _wait_at(self, address: str) -> Wait:
        return self._services.nodes.at_leader(address, (self.topic, self.partition), held_s=inf)

    def _silence_of(self, address: str) -> OutcomeUnknown:
        return OutcomeUnknown(f"{address} sent nothing for {self._silence_limit_s:g} s")

    def _request(self, *, follow: bool) -> pb.ConsumeRequest:
        wanted = self.options.read_filter
        return pb.ConsumeRequest(
            topic=self.topic,
            partition=self.partition,
            start=pb.Start(offset=self._fetched_offset),
            max_bytes=self.options.max_bytes,
            follow=follow,
            topic_id=self.topic_id,
            filter=None if wanted is None else wanted._asdict(),
            methods=readable_methods(),
            skip_body_check=not self._damaged,
        )

    def _accept_at_end(self, response: pb.FetchResponse) -> bool:
        """Take a response without an allowance. Returns whether the reader wants further ones."""
        return (
            self._accept(response)
            and not self.ended
            and self.account.ready_bytes < self._max_unread_bytes
            and not self.account.has_more_than_its_share
            and not self._lacks_losses
        )

    def _accept(self, response: pb.FetchResponse) -> bool:
        """Add the batches of ``response`` that have new records to the buffer. Returns False if the
        budget has no room for them.

        Raises:
            ProtocolError: a batch is damaged, or offsets are missing. Earlier batches are kept.
        """
        options, pages, data = self.options, self.pages, response.batches
        self._progress_s = self._clock.time()
        self._clear_outage()
        self._failures = 0
        self.high_watermark = response.high_watermark
        if self._on_partitions is not None and (partitions := response.topic_partitions):
            self._on_partitions(partitions)
        if not data:
            return True
        if not self.account.admits(len(data)):
            return False
        overhead_bytes = 0
        try:
            for page in pages_of(data, self._fetched_offset, options.end):
                if page.start > self._fetched_offset:
                    self._removed[pages[-1].end if pages else self._released_offset] = page.start
                if page.counts:
                    added = RecordPage(
                        self.topic, self.partition, page, self.position, options.codec
                    )
                    pages.append(added)
                    self.account.ready_bytes += added.size_bytes
                    overhead_bytes += page.overhead_bytes
                self._fetched_offset = page.next_offset
                if page.next_offset == options.end:
                    self._enter(ReaderState.ENDED)
                    break
        except ProtocolError as error:
            raise error_in(self.topic, self.partition, error) from error
        finally:
            if overhead_bytes:
                pages[-1].held_bytes = len(data) + overhead_bytes
                self.account.hold(pages[-1].held_bytes)
            if overhead_bytes or options.events is not None:
                self._on_ready(self)
        self._damaged = 0
        return True
