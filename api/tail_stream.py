"""Serves a Tail call: the subscriptions of one client, whose responses share messages."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterable, Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from quorumlog.api.fetch_message import FetchMessage
from quorumlog.errors import InvalidArgument, QuorumlogError
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.runtime.tasks import Wakeup
from quorumlog.types import MAX_PACKED_BYTES, MAX_SUBSCRIPTIONS

MAX_UNSENT_BYTES: Final = 4 * 1024 * 1024
"""Enough for a small response to each subscription, so that none of them has to wait."""

_ID_BYTES: Final = 16

Consume = Callable[[pb.ConsumeRequest], AsyncGenerator[FetchMessage]]


@dataclass(slots=True)
class _Reading:
    """A task that reads a partition, and the ids of the subscriptions that get its responses."""

    numbers: dict[int, None]
    follow: bool
    task: "asyncio.Task[None]" = field(init=False)


class _Delivery(NamedTuple):
    numbers: list[int]
    encoded: bytes
    """Empty: the subscriptions have ended."""
    first: _Reading


class TailStream:
    """Serves one call. Each subscription begins with a task of its own. Those that follow one
    partition share a task from their first common response on.

    While ``MAX_UNSENT_BYTES`` wait for the client, each subscription stops after its next response.
    So a client that does not read takes one more response for each, as it does with Consume.
    """

    def __init__(self, consume: Consume) -> None:
        self._consume = consume
        self._subscriptions: dict[int, _Reading] = {}
        self._unsent: deque[_Delivery] = deque()
        self._unsent_bytes = 0
        self._has_room = asyncio.Event()
        self._wakeup = Wakeup()
        self._error: BaseException | None = None

    async def responses(
        self, requests: AsyncIterable[pb.TailRequest]
    ) -> AsyncGenerator[pb.TailResponse]:
        """Iterate over the responses until ``requests`` ends. Close the iterator to stop reading.

        Raises:
            InvalidArgument: an id is in use, or there are too many subscriptions.

        Also raises what reading ``requests`` raises.
        """
        reader = asyncio.create_task(self._read(requests))
        reader.add_done_callback(self._task_ended)
        try:
            while self._error is None and not reader.done():
                if self._unsent:
                    yield self._next_message()
                else:
                    self._has_room.set()
                    await self._wakeup.wait()
            if self._error is not None:
                raise self._error
            reader.result()
        finally:
            tasks = dict.fromkeys([reader, *(each.task for each in self._subscriptions.values())])
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    async def _read(self, requests: AsyncIterable[pb.TailRequest]) -> None:
        async for request in requests:
            if request.HasField("consume"):
                self._subscribe(request.id, request.consume)
                # Even a subscription that fails has a response, which takes memory.
                await self._wait_for_room()
            else:
                self._unsubscribe(request.id)

    def _subscribe(self, number: int, request: pb.ConsumeRequest) -> None:
        if number in self._subscriptions:
            raise InvalidArgument(f"subscription {number} exists already: choose another id")
        if len(self._subscriptions) >= MAX_SUBSCRIPTIONS:
            raise InvalidArgument(
                f"a stream may have {MAX_SUBSCRIPTIONS} subscriptions: open another stream"
            )
        self._subscriptions[number] = reading = _Reading({number: None}, request.follow)
        reading.task = asyncio.create_task(self._serve(reading, request))
        reading.task.add_done_callback(self._task_ended)

    def _unsubscribe(self, number: int) -> None:
        if (reading := self._subscriptions.pop(number, None)) is not None:
            del reading.numbers[number]
            if not reading.numbers:
                reading.task.cancel()

    async def _serve(self, reading: _Reading, request: pb.ConsumeRequest) -> None:
        # The client learns an error from Consume, with which it continues.
        with suppress(QuorumlogError):
            await self._wait_for_room()
            async with aclosing(self._consume(request)) as messages:
                async for message in messages:
                    first = self._put(reading, message.SerializeToString())
                    if first is not reading and first.numbers and first.follow and reading.follow:
                        first.numbers.update(reading.numbers)
                        self._subscriptions.update(dict.fromkeys(reading.numbers, first))
                        return
                    if message.next_offset < message.high_watermark and not self._is_full:
                        await asyncio.sleep(0)  # the next read does not wait
                    else:
                        await self._wait_for_room()
        for number in reading.numbers:
            del self._subscriptions[number]
        self._put(reading, b"")

    def _put(self, reading: _Reading, encoded: bytes) -> _Reading:
        """Queue a response. Returns the reading that has queued it first.

        Readings get the same object only from the same read of a partition. So another one that is
        returned continues at the same offset.
        """
        if not self._unsent or self._unsent[-1].encoded is not encoded:
            self._unsent.append(_Delivery([], encoded, reading))
            self._unsent_bytes += len(encoded)
            self._wakeup.notify()
        delivery = self._unsent[-1]
        delivery.numbers.extend(reading.numbers)
        self._unsent_bytes += len(reading.numbers) * _ID_BYTES
        return delivery.first

    @property
    def _is_full(self) -> bool:
        return self._unsent_bytes >= MAX_UNSENT_BYTES

    async def _wait_for_room(self) -> None:
        if self._is_full:
            self._has_room.clear()
            await self._has_room.wait()

    def _next_message(self) -> pb.TailResponse:
        message, size_bytes = pb.TailResponse(), 0
        while self._unsent and size_bytes < MAX_PACKED_BYTES:
            numbers, encoded, _ = self._unsent.popleft()
            message.deliveries.add(ids=numbers, response=encoded)
            size_bytes += len(numbers) * _ID_BYTES + len(encoded)
        self._unsent_bytes -= size_bytes
        return message

    def _task_ended(self, task: "asyncio.Task[None]") -> None:
        if not task.cancelled():
            self._error = self._error or task.exception()
        self._wakeup.notify()
