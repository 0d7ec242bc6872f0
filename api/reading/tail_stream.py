"""Serves a Tail call: the subscriptions of one client, whose responses share messages.

The client opens one Tail call to a node, and adds or ends a *subscription* to a partition with each
request. The reading is done by ``TailReadings``, for all calls of the node. This module queues the
results for one client, and packs them into as few messages as possible.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable
from typing import Final

from quorumlog.api.reading.fetch_message import FetchMessage
from quorumlog.api.reading.tail_readings import Reading, TailMessage, TailReadings
from quorumlog.api.serving.duplex import Duplex
from quorumlog.api.serving.request_reader import RequestReader
from quorumlog.broker.response_memory import (
    SMALL_BYTES,
    UNCOUNTED_BYTES,
    CallHold,
    ResponseMemory,
)
from quorumlog.errors import InvalidArgument
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.runtime.scheduler import CLIENT
from quorumlog.runtime.tasks import Wakeup
from quorumlog.types import MAX_PACKED_BYTES, MAX_SUBSCRIPTIONS

MAX_UNSENT_BYTES: Final = 4 * 1024 * 1024
"""Enough for a small response to each subscription, so that none of them has to wait."""

_ID_BYTES: Final = 16
"""What the id of a subscription counts in the queue, so that empty responses fill it too."""

Consume = Callable[[pb.ConsumeRequest], AsyncGenerator[FetchMessage]]


class TailStream:
    """One call of Tail. ``readings`` read for its subscriptions, and pass responses to :meth:`put`.

    While ``MAX_UNSENT_BYTES`` wait for the client, each subscription stops after its next response.
    If the node has no memory for that response, the subscription ends, and the client continues
    with Consume, the call that streams one partition.

    Attributes:
        consume: reads a partition as this call's caller. The readings call it.
        subscriptions: by id, the reading that serves each subscription. It fetches from
            one partition, possibly for several calls. ``readings`` keeps this up to date.
        is_sending: a message waits for the transport, or was yielded and the server has not asked
            for the next one yet. ``readings`` then counts this client as slow.
        is_over_budget: its messages take more memory than the node can spare.
    """

    def __init__(
        self,
        readings: TailReadings,
        duplex: Duplex[pb.TailRequest],
        consume: Consume,
        memory: ResponseMemory,
    ) -> None:
        self.consume = consume
        self.client = CLIENT.get()
        self.subscriptions: dict[int, Reading] = {}
        self.is_sending = self.is_over_budget = False
        self._readings = readings
        self._duplex = duplex
        self._refused: TailMessage | None = None
        """The next message, which the transport has not taken at once."""
        self._unsent: deque[tuple[list[int], bytes]] = deque()
        self._unsent_bytes = 0
        self._sending_bytes = 0
        self._memory = memory
        self._hold = CallHold(memory, kind="tail")
        self._has_room = asyncio.Event()
        self._wakeup = Wakeup()
        self._error: BaseException | None = None

    async def responses(self) -> AsyncGenerator[TailMessage]:
        """Iterate over the responses that :meth:`flush` has not sent, until the requests end. Close
        the iterator to stop reading.

        Raises:
            InvalidArgument: an id is in use, or there are too many subscriptions.

        Also raises what reading the requests raises.
        """
        async with RequestReader(self._read(), self._wakeup, self._close) as reader:
            while self._error is None and not reader.done():
                if self._refused is not None or self._unsent:
                    self.is_sending = True
                    yield self._next_message()
                    self.is_sending = False
                    self._note_sent()
                else:
                    self._has_room.set()
                    await self._wakeup.wait()
            if self._error is not None:
                raise self._error

    def take_memory(self, size_bytes: int) -> bool:
        """Return whether records of this size may be passed to :meth:`put`. Calls share a read, but
        each transport makes its own copy."""
        return not self.is_over_budget and self._hold.may_keep(size_bytes)

    def put(self, numbers: dict[int, None], encoded: bytes) -> bool:
        """Queue a response for the subscriptions ``numbers``, and return whether there is room for
        more. A response that several subscriptions get is sent once, with all their ids.

        ``numbers`` is an ordered set of ids. An empty response tells the client that they have
        ended. The response is queued even if the result is False. The caller must then await
        :meth:`wait_for_room` before it reads more for this client.
        """
        unsent = self._unsent
        if unsent and unsent[-1][1] is encoded:
            unsent[-1][0].extend(numbers)
        else:
            if not unsent and not self._readings.will_flush(self):
                self._wakeup.notify()
            unsent.append((list(numbers), encoded))
            self._unsent_bytes += len(encoded)
        self._unsent_bytes += len(numbers) * _ID_BYTES
        self._count_memory()
        return self._unsent_bytes < MAX_UNSENT_BYTES and not self.is_over_budget

    def flush(self) -> None:
        """Send what is queued. The task of the call is woken only for what has to wait."""
        if self._unsent and not self.is_sending:
            message = self._next_message()
            if not self._duplex.send_now(message):
                self._refused, self.is_sending = message, True
            else:
                self._note_sent()
                if not self._unsent and self._has_room.is_set():
                    return
        self._wakeup.notify()

    async def wait_for_room(self) -> None:
        if self._unsent_bytes >= MAX_UNSENT_BYTES or self.is_over_budget:
            self._has_room.clear()
            await self._has_room.wait()

    def fail(self, bug: BaseException) -> None:
        """Make :meth:`responses` raise ``bug``, an unexpected error that has ended a reading."""
        self._error = self._error or bug
        self._wakeup.notify()

    async def _read(self) -> None:
        async for request in self._duplex:
            if request.HasField("consume"):
                self._subscribe(request.id, request.consume)
                # Even a subscription that fails has a response, which takes memory.
                await self.wait_for_room()
            elif request.id in self.subscriptions:
                self._readings.end(self, request.id)

    def _close(self) -> list[asyncio.Task[None]]:
        # Free the memory now: a shared reading may still refer to this call.
        self._unsent.clear()
        self._refused = None
        self._hold.release()
        ended = [self._readings.end(self, number) for number in list(self.subscriptions)]
        return [task for task in ended if task is not None]

    def _subscribe(self, number: int, request: pb.ConsumeRequest) -> None:
        if number in self.subscriptions:
            raise InvalidArgument(f"subscription {number} exists already: choose another id")
        if len(self.subscriptions) >= MAX_SUBSCRIPTIONS:
            raise InvalidArgument(
                f"a stream may have {MAX_SUBSCRIPTIONS} subscriptions: open another stream"
            )
        self._readings.begin(self, {number: None}, request)

    def _note_sent(self) -> None:
        self._sending_bytes = 0
        if self._hold.granted_bytes and not self._unsent_bytes:
            self._hold.release()
            self.is_over_budget = False
        self._count_memory()

    def _count_memory(self) -> None:
        size_bytes, hold = self._unsent_bytes + self._sending_bytes, self._hold
        if size_bytes > UNCOUNTED_BYTES or hold.size_bytes:
            hold.keep(size_bytes)
            memory = self._memory
            max_bytes = SMALL_BYTES if memory.used_bytes < memory.limit_bytes else UNCOUNTED_BYTES
            self.is_over_budget = size_bytes > max_bytes and memory.room_for(hold.owner) < 0

    def _next_message(self) -> TailMessage:
        if self._refused is not None:
            message, self._refused = self._refused, None
            return message
        deliveries = []
        size_bytes = 0
        while self._unsent and size_bytes < MAX_PACKED_BYTES:
            numbers, encoded = self._unsent.popleft()
            deliveries.append((numbers, encoded))
            size_bytes += len(numbers) * _ID_BYTES + len(encoded)
        self._unsent_bytes -= size_bytes
        self._sending_bytes = size_bytes
        return self._readings.message_of(deliveries)
