"""Serves ConsumeSelected: sends a client only the batches that have a record it waits for.

The replica wakes the stream for such a batch (``broker/partition/selections.py``). The stream keeps
no batches: it reads them from the log when its client has room.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable
from contextlib import aclosing, suppress
from typing import Final

from quorumlog.broker.broker import Broker
from quorumlog.broker.limits import Limits
from quorumlog.broker.partition.selections import Selections
from quorumlog.errors import InvalidArgument, NotLeader
from quorumlog.log.format.batch import BatchHeader, iterate_batches, join_batches
from quorumlog.log.format.compression import first_batches
from quorumlog.log.key_index.selectors import Selector, SelectorIndex
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.topic_id import TopicId
from quorumlog.runtime.tasks import Wakeup

MAX_SELECTORS: Final = 100_000
MAX_SELECTOR_BYTES: Final = 32 * 1024 * 1024
"""Of all selectors of one stream together."""


class SelectionStream:
    """Serves one call. Implements ``SelectingReader``."""

    def __init__(self, broker: Broker, limits: Limits) -> None:
        self._broker = broker
        self._limits = limits
        self._selectors: SelectorIndex[None] = SelectorIndex()
        self._selector_bytes = 0
        self._partition: Selections | None = None
        self._begin: pb.ConsumeSelectedRequest | None = None
        self._offset = 0
        self._read_until = 0
        """From here up to the offset of the partition, no batch is selected."""
        self._asked = self._answered = 0
        self._is_interrupted = False
        self._wakeup = Wakeup()

    async def responses(
        self, requests: AsyncIterable[pb.ConsumeSelectedRequest]
    ) -> AsyncGenerator[pb.ConsumeSelectedResponse]:
        """Iterate over the responses until ``requests`` ends. Close the iterator to stop reading.

        Raises:
            InvalidArgument: there are too many selectors, or two requests have an offset.

        Also raises what ``Broker.fetch`` and reading ``requests`` raise.
        """
        reader = asyncio.create_task(self._read(requests))
        reader.add_done_callback(lambda _: self._wakeup.notify())
        try:
            while self._begin is None and not reader.done():
                await self._wakeup.wait()
            if (begin := self._begin) is not None:
                partition = self._join(begin)
                while not reader.done():
                    async with aclosing(self._up_to_the_end(begin, partition)) as responses:
                        async for response in responses:
                            yield response
                    if not reader.done():
                        await self._wait()
            reader.result()
        finally:
            reader.cancel()
            if (joined := self._partition) is not None:
                for selector in self._selectors:
                    joined.selectors.discard(selector, self)
                del joined.readers[self]
            await asyncio.gather(reader, return_exceptions=True)

    def note(self, header: BatchHeader) -> None:
        self._skip_to(header.base_offset)
        self._read_until = header.next_offset
        self._wakeup.notify()

    def interrupt(self) -> None:
        self._is_interrupted = True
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

    def _join(self, begin: pb.ConsumeSelectedRequest) -> Selections:
        topic_id = TopicId(begin.topic_id) or self._broker.metadata.topic_id(begin.topic)
        begin.topic_id = topic_id
        partition = self._broker.select(self, begin.topic, begin.partition, topic_id)
        for selector in self._selectors:
            partition.selectors.add(selector, self)
        self._partition = partition
        self._offset, self._read_until = begin.offset, partition.offset
        return partition

    async def _up_to_the_end(
        self, begin: pb.ConsumeSelectedRequest, partition: Selections
    ) -> AsyncGenerator[pb.ConsumeSelectedResponse]:
        """At least one response. The last one answers the newest number."""
        number, end = self._asked, partition.offset
        while True:
            self._skip_to(partition.offset)
            fetched = await self._broker.fetch(
                begin.topic,
                begin.partition,
                self._offset,
                self._limits.fetch_bytes,
                0.0,
                begin.allow_follower,
                TopicId(begin.topic_id),
            )
            # Only now, because the error of the fetch names the new leader.
            if self._is_interrupted:
                raise NotLeader("this node's replica of the partition has changed")
            rest = iterate_batches(fetched.data)
            taken = first_batches(rest)
            is_all = next(rest, None) is None
            self._offset = fetched.next_offset if is_all else taken[-1].header.next_offset
            batches = [*filter(self._selectors.owners_in, taken)]
            if is_last := self._offset >= end:
                self._answered = number
            yield pb.ConsumeSelectedResponse(
                batches=join_batches(batches), next_offset=self._offset, number=self._answered
            )
            await asyncio.sleep(0)  # neither the read nor the send has to wait
            if is_last:
                return

    def _skip_to(self, offset: int) -> None:
        if self._offset >= self._read_until:
            self._offset = max(self._offset, offset)

    async def _wait(self) -> None:
        """Return when there is something to send, which can be a heartbeat."""
        is_idle = self._offset >= self._read_until and self._asked == self._answered
        if is_idle and not self._is_interrupted:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._limits.heartbeat_s):
                    await self._wakeup.wait()


def _selector_of(message: pb.Selector) -> Selector:
    return Selector(message.value, message.is_prefix and not message.header, message.header)
