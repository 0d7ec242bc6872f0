"""Serves ConsumeSelected: sends a client only the batches that have a record it waits for.

One task for each partition looks at every new batch once, and wakes the streams that select it. So
the other streams cost an append nothing. A stream keeps no batches: it reads them from the log when
its client has room.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable
from contextlib import suppress
from copy import copy
from functools import partial
from typing import Final

from quorumlog.api._pb import quorumlog_pb2 as pb
from quorumlog.api.limits import Limits
from quorumlog.broker.port import BrokerPort, Fetch
from quorumlog.broker.topic_id import TopicId
from quorumlog.errors import InvalidArgument
from quorumlog.log.batch import BatchHeader, iterate_batches, join_batches
from quorumlog.log.key_index.selectors import Selector, SelectorIndex
from quorumlog.tasks import Wakeup

MAX_SELECTORS: Final = 100_000
MAX_SELECTOR_BYTES: Final = 32 * 1024 * 1024
"""Of all selectors of one stream together."""


class Selections:
    """The partitions of a node that have such streams."""

    def __init__(self, broker: BrokerPort, limits: Limits) -> None:
        self.broker = broker
        self.limits = limits
        self._partitions: dict[tuple[TopicId, int], _Partition] = {}

    def join(
        self, stream: "SelectionStream", topic: str, number: int, topic_id: TopicId, end: int
    ) -> "_Partition":
        """``end`` is the high watermark of the partition."""
        key = topic_id, number
        partition = self._partitions.get(key)
        if partition is None:

            def fetch(offset: int) -> Awaitable[Fetch]:
                size_bytes, wait_s = self.limits.fetch_bytes, self.limits.max_wait_s
                return self.broker.fetch(topic, number, offset, size_bytes, wait_s, True, topic_id)

            partition = _Partition(fetch, end, partial(self._partitions.pop, key))
            self._partitions[key] = partition
        partition.streams[stream] = None
        return partition


class _Partition:
    """Follows a partition while it has streams.

    Attributes:
        offset: the streams know of all batches before it that they have selected at the time.
    """

    def __init__(
        self, fetch: Callable[[int], Awaitable[Fetch]], offset: int, on_end: Callable[[], object]
    ) -> None:
        self.offset = offset
        self.streams: dict[SelectionStream, None] = {}
        self.selectors: SelectorIndex[SelectionStream] = SelectorIndex()
        self._on_end = on_end
        self._task = asyncio.create_task(self._follow(fetch))

    async def _follow(self, fetch: Callable[[int], Awaitable[Fetch]]) -> None:
        try:
            while True:
                fetched = await fetch(self.offset)
                for batch in iterate_batches(fetched.data):
                    for stream in self.selectors.owners_in(batch):
                        stream.note(batch.header)
                self.offset = fetched.next_offset
                if self.offset < fetched.high_watermark:
                    await asyncio.sleep(0)  # the next read does not wait
        except Exception as error:
            # The streams raise it.
            self._on_end()
            for stream in self.streams:
                stream.fail(copy(error))

    def leave(self, stream: "SelectionStream") -> None:
        del self.streams[stream]
        if not self.streams and self._task.cancel():
            self._on_end()


class SelectionStream:
    """Serves one call."""

    def __init__(self, selections: Selections) -> None:
        self._selections = selections
        self._selectors: SelectorIndex[None] = SelectorIndex()
        self._selector_bytes = 0
        self._partition: _Partition | None = None
        self._begin: pb.ConsumeSelectedRequest | None = None
        self._offset = 0
        self._read_until = 0
        """From here up to the offset of the partition, no batch is selected."""
        self._asked = self._answered = 0
        self._error: BaseException | None = None
        self._wakeup = Wakeup()

    async def responses(
        self, requests: AsyncIterable[pb.ConsumeSelectedRequest]
    ) -> AsyncGenerator[pb.ConsumeSelectedResponse]:
        """Iterate over the responses until ``requests`` ends. Close the iterator to stop reading.

        Raises:
            InvalidArgument: there are too many selectors, or two requests have an offset.

        Also raises what ``BrokerPort.fetch`` and reading ``requests`` raise.
        """
        reader = asyncio.create_task(self._read(requests))
        reader.add_done_callback(lambda _: self._wakeup.notify())
        try:
            while self._begin is None and not reader.done():
                await self._wakeup.wait()
            if self._begin is not None:
                fetch, partition = await self._join(self._begin)
                while not reader.done():
                    number, end = self._asked, None
                    while end is None or self._offset < end:
                        response, high_watermark = await self._next(fetch, partition)
                        end = high_watermark if end is None else end
                        if self._offset >= end:
                            self._answered = number
                        response.number = self._answered
                        yield response
                        await asyncio.sleep(0)  # neither the read nor the send has to wait
                    if not reader.done():
                        await self._wait()
            reader.result()
        finally:
            reader.cancel()
            if (joined := self._partition) is not None:
                for selector in self._selectors:
                    joined.selectors.discard(selector, self)
                joined.leave(self)
            await asyncio.gather(reader, return_exceptions=True)

    def note(self, header: BatchHeader) -> None:
        """The batch is the next one that this stream selects."""
        self._skip_to(header.base_offset)
        self._read_until = header.next_offset
        self._wakeup.notify()

    def fail(self, error: BaseException) -> None:
        self._error = error
        self._wakeup.notify()

    async def _read(self, requests: AsyncIterable[pb.ConsumeSelectedRequest]) -> None:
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

    def _add(self, selector: Selector) -> None:
        if selector in self._selectors:
            return
        self._selector_bytes += len(selector.value) + len(selector.header)
        if len(self._selectors) >= MAX_SELECTORS or self._selector_bytes > MAX_SELECTOR_BYTES:
            raise InvalidArgument(
                f"a stream may have {MAX_SELECTORS} selectors with {MAX_SELECTOR_BYTES} bytes in "
                "total: open another stream"
            )
        self._selectors.add(selector, None)
        if self._partition is not None:
            self._partition.selectors.add(selector, self)

    def _remove(self, selector: Selector) -> None:
        if selector in self._selectors:
            self._selector_bytes -= len(selector.value) + len(selector.header)
            self._selectors.discard(selector, None)
            if self._partition is not None:
                self._partition.selectors.discard(selector, self)

    async def _join(
        self, begin: pb.ConsumeSelectedRequest
    ) -> tuple[Callable[[int, int], Awaitable[Fetch]], _Partition]:
        broker, topic, number = self._selections.broker, begin.topic, begin.partition
        topic_id = TopicId(begin.topic_id) or broker.metadata.topic_id(topic)

        def fetch(offset: int, max_bytes: int) -> Awaitable[Fetch]:
            return broker.fetch(topic, number, offset, max_bytes, 0, begin.allow_follower, topic_id)

        end = (await fetch(begin.offset, 0)).high_watermark
        partition = self._partition = self._selections.join(self, topic, number, topic_id, end)
        for selector in self._selectors:
            partition.selectors.add(selector, self)
        self._offset, self._read_until = begin.offset, partition.offset
        return fetch, partition

    async def _next(
        self, fetch: Callable[[int, int], Awaitable[Fetch]], partition: _Partition
    ) -> tuple[pb.ConsumeSelectedResponse, int]:
        """The next response without its number, and the high watermark."""
        if self._error is not None:
            raise self._error
        self._skip_to(partition.offset)
        fetched = await fetch(self._offset, self._selections.limits.fetch_bytes)
        batches = join_batches([*filter(self._selectors.owners_in, iterate_batches(fetched.data))])
        self._offset = fetched.next_offset
        response = pb.ConsumeSelectedResponse(batches=batches, next_offset=self._offset)
        return response, fetched.high_watermark

    def _skip_to(self, offset: int) -> None:
        if self._offset >= self._read_until:
            self._offset = max(self._offset, offset)

    async def _wait(self) -> None:
        """Return when there is something to send, which can be a heartbeat."""
        if self._offset >= self._read_until and self._asked == self._answered and not self._error:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._selections.limits.heartbeat_s):
                    await self._wakeup.wait()


def _selector_of(message: pb.Selector) -> Selector:
    return Selector(message.value, message.is_prefix and not message.header, message.header)
