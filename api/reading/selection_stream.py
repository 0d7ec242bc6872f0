"""Serves ConsumeSelected: sends a client only the batches that have a record it waits for.

A client that follows a few event streams of a large topic needs that. It names them with
*selectors*: a key, a prefix of keys, the value of a header, or tags. It can add and remove
them while the call runs. The replica wakes the stream when it applies a selected batch
(``partition/selections.py``). The stream keeps no batches: it reads them from the log when
its client has room. Three offsets tell it what to read::

    _cursor.offset        _read_until                  partition.offset
       | may be selected:      | known not to be selected:  |
       | read and filter       | skip without reading       |

A request may carry a rising *number*. The response with that number tells the client that it has
all selected batches that were committed when the request arrived.

``LogService`` creates one stream for each call. The stream sends nothing before the one request
that has an offset, so the client can first send its selectors in several requests.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable
from contextlib import suppress
from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._base.runtime.tasks import Wakeup
from quorumlog.api.serving.request_reader import RequestReader
from quorumlog.errors import InvalidArgument, NotLeader
from quorumlog.log.format.page import pages_of
from quorumlog.log.key_index.queries import check_size
from quorumlog.log.key_index.selectors import AnySelector, Selector, SelectorIndex, TagSelector
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.topic_id import TopicId
from quorumlog.server.broker.following.cursor import PartitionCursor
from quorumlog.server.broker.limits import Limits
from quorumlog.server.broker.response_memory import CallHold, Hold, Purpose
from quorumlog.server.broker.roles.reads import ReadBroker
from quorumlog.server.broker.translation import NO_METHODS
from quorumlog.server.partition.selections import Selections
from quorumlog.types import Buffer

MAX_SELECTORS: Final = 100_000
MAX_SELECTOR_BYTES: Final = 32 * 1024 * 1024
"""The limit for all selectors of one stream together."""
_TERM_OVERHEAD_BYTES: Final = 64
"""What each tag and type of a selector counts beside its length."""
_MAX_SEARCHES: Final = 16
"""A response ends after this number of pages, or parts of compressed ones. So a question does not
wait for the decompression of gigabytes."""


class SelectionStream:
    """One call of ConsumeSelected. The replica sees it as a ``SelectingReader``."""

    def __init__(self, partitions: ReadBroker, limits: Limits, purpose: Purpose = "read") -> None:
        self._purpose = purpose
        self._partitions = partitions
        self._limits = limits
        self._selectors: SelectorIndex[None] = SelectorIndex()
        self._selector_bytes = 0
        self._partition: Selections | None = None
        self._begin: pb.ConsumeSelectedRequest | None = None
        """The request that has told the partition and the first offset."""
        self._cursor: PartitionCursor
        """Set by :meth:`_join`. The stream has sent or skipped all batches before its offset."""
        self._read_until = 0
        """From here up to ``partition.offset``, the end of the stable batches, no batch is
        selected."""
        self._asked = 0
        """The highest number in a request."""
        self._answered = 0
        """The highest number in a response."""
        self._has_caught_up = False
        """The last response has reached the end that the stream was reading to."""
        self._is_interrupted = False
        self._wakeup = Wakeup()

    async def responses(
        self, requests: AsyncIterable[pb.ConsumeSelectedRequest]
    ) -> AsyncGenerator[pb.ConsumeSelectedResponse]:
        """Iterate over the responses until ``requests`` ends. Close the iterator to stop reading.

        Raises:
            InvalidArgument: there are too many selectors, or two requests have an offset.

        Also raises what ``ReadBroker.fetch`` and reading ``requests`` raise.
        """
        memory = self._partitions.response_memory
        async with RequestReader(self._read(requests), self._wakeup, self._leave) as reader:
            while self._begin is None and not reader.done():
                await self._wakeup.wait()
            if self._begin is None:
                return
            partition = self._join(self._begin)
            while not reader.done():
                number, end = self._asked, partition.offset
                self._has_caught_up = False
                while not self._has_caught_up:
                    self._skip_to(partition.offset)
                    with CallHold(memory, kind="tail", purpose=self._purpose) as hold:
                        yield await self._next_response(number, end, hold)
                    # The read and the send may both have finished at once.
                    await defer_if_long(Work.READ)
                if not reader.done():
                    await self._wait()

    def note(self, start: int, end: int) -> None:
        """The replica has new batches that may be selected. If nothing else is left to read, go
        straight to them."""
        self._skip_to(start)
        self._read_until = end
        self._wakeup.notify()

    def interrupt(self) -> None:
        """End the call with NotLeader. The replica calls this if it has lost the leadership, or
        if the stream may have missed a batch, as after the installation of a snapshot."""
        self._is_interrupted = True
        self._wakeup.notify()

    async def _read(self, requests: AsyncIterable[pb.ConsumeSelectedRequest]) -> None:
        """Apply the requests of the client as they arrive. This runs in a task of its own."""
        async for request in requests:
            if len(request.add) + len(request.remove) > MAX_SELECTORS:
                raise InvalidArgument(f"a request may have {MAX_SELECTORS} selectors: split it")
            for message in request.remove:
                self._remove(_selector_of(message))
            for message in request.add:
                self._add(_selector_of(message))
            if request.HasField("offset"):
                if self._begin is not None:
                    raise InvalidArgument("only one request of a stream may have an offset")
                self._begin = request
            if request.number > self._asked or request is self._begin:
                self._asked = max(self._asked, request.number)
                self._wakeup.notify()

    def _add(self, selector: AnySelector) -> None:
        if selector in self._selectors:
            return
        self._selector_bytes += _size_bytes(selector)
        if len(self._selectors) >= MAX_SELECTORS or self._selector_bytes > MAX_SELECTOR_BYTES:
            raise InvalidArgument(
                f"a stream may have {MAX_SELECTORS} selectors with {MAX_SELECTOR_BYTES} bytes in "
                "total: open another stream"
            )
        self._selectors.add(selector, None)
        if self._partition is not None:
            self._partition.selectors.add(selector, self)

    def _remove(self, selector: AnySelector) -> None:
        if selector in self._selectors:
            self._selector_bytes -= _size_bytes(selector)
            self._selectors.discard(selector, None)
            if self._partition is not None:
                self._partition.selectors.discard(selector, self)

    def _join(self, begin: pb.ConsumeSelectedRequest) -> Selections:
        """Register with the replica. It reports only later batches, so all earlier ones are
        read."""
        topic_id = TopicId(begin.topic_id) or self._partitions.metadata.topic_id(begin.topic)
        hosted = self._partitions.hosted(begin.topic, begin.partition, topic_id)
        _, stable_offset = hosted.readable
        partition = hosted.machine.selections
        partition.join(self, stable_offset)
        for selector in self._selectors:
            partition.selectors.add(selector, self)
        self._partition = partition
        # Selecting needs plain bodies, so no client is spared their translation.
        self._cursor = PartitionCursor(
            self._partitions,
            begin.topic,
            begin.partition,
            topic_id,
            begin.offset,
            methods=NO_METHODS,
            allow_follower=begin.allow_follower,
        )
        self._read_until = partition.offset
        return partition

    def _leave(self) -> None:
        if self._partition is not None:
            for selector in self._selectors:
                self._partition.selectors.discard(selector, self)
            del self._partition.readers[self]

    async def _next_response(self, number: int, end: int, hold: Hold) -> pb.ConsumeSelectedResponse:
        """Return the next selected batches. The response that reaches ``end`` has ``number``."""
        offset, limits = self._cursor.offset, self._limits
        fetched = await self._cursor.read(hold, limits.fetch_bytes, 0.0, limits.heartbeat_s)
        # Checked after the fetch, whose error is better: it names the new leader.
        if self._is_interrupted:
            raise NotLeader("this node's replica of the partition has changed")
        async with self._partitions.response_memory.converting(len(fetched.data)):
            batches, offset = await self._selected(bytes(fetched.without_holes(offset)), offset)
        self._cursor.offset = offset
        if offset >= end:
            self._has_caught_up, self._answered = True, number
        return pb.ConsumeSelectedResponse(
            batches=batches, next_offset=offset, number=self._answered
        )

    async def _selected(self, data: bytes, offset: int) -> tuple[bytes, int]:
        """The selected batches of ``data``, and the offset after those that were searched."""
        parts: list[Buffer] = []
        searches = 0
        for page in pages_of(data, offset):
            while page and offset < page.next_offset:
                if searches == _MAX_SEARCHES:
                    return b"".join(parts), offset
                await defer_if_long(Work.READ)
                searches += 1
                numbers, offset = self._selectors.batches_in(page, offset)
                for number in numbers:
                    parts += page.heads[number], page.bodies[number]
            offset = page.next_offset
        return b"".join(parts), offset

    def _skip_to(self, offset: int) -> None:
        """Move on to ``offset``, unless a selected batch may still be unread."""
        if self._cursor.offset >= self._read_until:
            self._cursor.offset = max(self._cursor.offset, offset)

    async def _wait(self) -> None:
        """Return when there is something to send, or after ``heartbeat_s``. In the second case
        the client gets a *heartbeat*: a response that has only the next offset and the number."""
        is_idle = self._cursor.offset >= self._read_until and self._asked == self._answered
        if is_idle and not self._is_interrupted:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._limits.heartbeat_s):
                    await self._wakeup.wait()


def _selector_of(message: pb.Selector) -> AnySelector:
    if message.tags:
        check_size(1, len(message.tags) + len(message.types))
        return TagSelector(frozenset(message.tags), frozenset(message.types))
    return Selector(message.value, message.is_prefix and not message.header, message.header)


def _size_bytes(selector: AnySelector) -> int:
    if isinstance(selector, TagSelector):
        return sum(len(term) + _TERM_OVERHEAD_BYTES for term in (*selector.tags, *selector.types))
    return len(selector.value) + len(selector.header)
