"""Serves a Tail call: the subscriptions of one client, whose responses share messages.

The client opens one Tail call to a node, and adds or ends a *subscription* to a partition with each
request. A subscription begins as a call of Consume, and joins a shared tail after its first
response. It stays with Consume if it has a filter or does not follow, and returns there to wait for
room or a quota. This module queues the responses for one client, and packs them into few messages.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Final

from quorumlog._base.runtime.scheduler import CLIENT, Work, defer
from quorumlog._base.runtime.tasks import Wakeup, start_task
from quorumlog.api.reading.fetch_message import FetchMessage
from quorumlog.api.reading.tail_encoder import Response, TailEncoder, TailMessage
from quorumlog.api.serving.duplex import Duplex
from quorumlog.api.serving.request_reader import RequestReader
from quorumlog.errors import InvalidArgument, QuorumlogError
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.topic_id import TopicId
from quorumlog.server.access.callers import Caller
from quorumlog.server.access.gate import Gate
from quorumlog.server.access.quotas.rates import Rates
from quorumlog.server.broker.following.tails import Ids, SharedTails, Source, Tail
from quorumlog.server.broker.limits import Limits
from quorumlog.server.broker.response_memory import (
    SMALL_BYTES,
    UNCOUNTED_BYTES,
    CallHold,
)
from quorumlog.server.broker.roles.reads import ReadBroker
from quorumlog.types import MAX_PACKED_BYTES, MAX_SUBSCRIPTIONS

MAX_UNSENT_BYTES: Final = 4 * 1024 * 1024
"""Enough for a small response to each subscription, so that none of them has to wait."""

_ID_BYTES: Final = 16
"""What the id of a subscription counts in the queue, so that empty responses fill it too."""

Consume = Callable[[pb.ConsumeRequest], AsyncGenerator[FetchMessage]]


class TailServices:
    """What the Tail calls of one node share."""

    def __init__(self, partitions: ReadBroker, gate: Gate, rates: Rates, limits: Limits) -> None:
        self.partitions = partitions
        self.gate = gate
        self.rates = rates
        self.limits = limits
        self.encoder = TailEncoder(partitions)
        self.tails = SharedTails(partitions, None, self.encoder, limits.heartbeat_s)


@dataclass(slots=True, eq=False)
class _OwnRead:
    """Subscriptions that are in no shared tail."""

    ids: Ids
    task: "asyncio.Task[None]" = field(init=False)


class TailStream:
    """One call of Tail, and a ``Reader`` of shared tails. ``consume`` reads as its caller.

    While ``MAX_UNSENT_BYTES`` wait for the client, each subscription stops after its next response.
    If the node has no memory for that response, the subscription ends, and the client continues
    with Consume, the call that streams one partition.

    Attributes:
        is_sending: a message waits for the transport, or was yielded and the server has not asked
            for the next one yet.
    """

    def __init__(
        self,
        services: TailServices,
        duplex: Duplex[pb.TailRequest],
        consume: Consume,
        caller: Caller,
    ) -> None:
        self.tails: dict[int, Tail[Response]] = {}
        self.is_sending = False
        self._services = services
        self._shared = services.tails
        self._rates = services.rates
        self._consume = consume
        self._caller = caller
        self._principal, self._gate_version = "", services.gate.version
        """Who pays. Each own read finds that out again, because permissions may be turned on."""
        self._client = CLIENT.get()
        self._own_reads: dict[int, _OwnRead] = {}
        self._is_over_budget = False
        """Its messages take more memory than the node can spare."""
        self._duplex = duplex
        self._refused: TailMessage | None = None
        """The next message, which the transport has not taken at once."""
        self._unsent: deque[tuple[list[int], bytes]] = deque()
        self._unsent_bytes = 0
        self._sending_bytes = 0
        self._memory = services.partitions.response_memory
        self._hold = CallHold(self._memory, kind="tail")
        self._has_room = asyncio.Event()
        self._wakeup = Wakeup()
        self._error: BaseException | None = None

    async def responses(self) -> AsyncGenerator[TailMessage]:
        """Iterate over the responses that no pass has sent, until the requests end. Close the
        iterator to stop reading.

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

    def receive(self, tail: Tail[Response], ids: Ids, response: Response) -> bool:
        is_charged = response.size_bytes > 0 and self._rates.are_set
        if is_charged and not self._is_within_quota(tail.source.topic, response.size_bytes):
            self._shared.detach(self, tail)
            self.dismiss(tail, ids, None)
            return False
        needs_memory = response.size_bytes > UNCOUNTED_BYTES or self._is_over_budget
        if needs_memory and not self._take_memory(response):
            self._shared.detach(self, tail)
            self._put(ids, b"")
            return False
        if is_charged:
            self._rates.book_read(self._principal, [(tail.source.topic, response.size_bytes)])
        has_room = self._put(ids, response.encoded)
        is_behind = response.next_offset < response.high_watermark
        if is_behind and _is_too_far_behind(tail.source, tail.offset, response):
            self._shared.detach(self, tail)
            self._put(ids, b"")
        elif not has_room:
            self._shared.detach(self, tail)
            self._begin(ids, _request_for(tail.source, response.next_offset))
        return True

    def dismiss(self, tail: Tail[Response], ids: Ids, error: Exception | None) -> None:
        if error is None:
            self._begin(ids, _request_for(tail.source, tail.offset))
        else:
            self._fail(ids, error)

    def _is_within_quota(self, topic: str, size_bytes: int) -> bool:
        if self._gate_version != self._services.gate.version:
            return False
        rates, principal = self._rates, self._principal
        fits = rates.read_size(principal, topic, size_bytes) >= size_bytes
        return fits and not rates.next_read(principal, topic).next().wait_s

    # -- subscriptions -------------------------------------------------------------------------

    async def _read(self) -> None:
        async for request in self._duplex:
            if request.HasField("consume"):
                self._subscribe(request.id, request.consume)
                # Even a subscription that fails has a response, which takes memory.
                await self._wait_for_room()
            else:
                self._unsubscribe(request.id)

    def _close(self) -> list[asyncio.Task[None]]:
        self._unsent.clear()
        self._refused = None
        self._hold.release()
        ended = [self._unsubscribe(number) for number in [*self.tails, *self._own_reads]]
        return [task for task in ended if task is not None]

    def _subscribe(self, number: int, request: pb.ConsumeRequest) -> None:
        if number in self.tails or number in self._own_reads:
            raise InvalidArgument(f"subscription {number} exists already: choose another id")
        if len(self.tails) + len(self._own_reads) >= MAX_SUBSCRIPTIONS:
            raise InvalidArgument(
                f"a stream may have {MAX_SUBSCRIPTIONS} subscriptions: open another stream"
            )
        self._begin({number: None}, request)

    def _unsubscribe(self, number: int) -> "asyncio.Task[None] | None":
        """Returns the task that this has cancelled, if any."""
        if number in self.tails:
            return self._shared.leave(self, number)
        own = self._own_reads.pop(number, None)
        if own is None:
            return None
        del own.ids[number]
        if own.ids:
            return None
        own.task.cancel()
        return own.task

    def _fail(self, ids: Ids, error: Exception) -> None:
        """The client continues with Consume, which reports the error. A bug ends the call."""
        if isinstance(error, QuorumlogError):
            self._put(ids, b"")
        else:
            self._error = self._error or error
            self._wakeup.notify()

    # -- reading as the caller -----------------------------------------------------------------

    def _begin(self, ids: Ids, request: pb.ConsumeRequest) -> None:
        own = _OwnRead(ids)
        own.task = start_task(self._serve(own, request))
        self._own_reads.update(dict.fromkeys(ids, own))

    async def _serve(self, own: _OwnRead, request: pb.ConsumeRequest) -> None:
        CLIENT.set(self._client)  # a pass starts tasks for all clients
        try:
            await self._wait_for_room()
            await self._consume_for(own, request)
        except Exception as error:
            self._fail(self._take_ids(own), error)
        if own.ids:
            self._put(self._take_ids(own), b"")

    async def _consume_for(self, own: _OwnRead, request: pb.ConsumeRequest) -> None:
        """Return when its subscriptions have moved elsewhere, or have to end."""
        metadata, gate = self._services.partitions.metadata, self._services.gate
        self._principal, self._gate_version = gate.principal_of(self._caller), gate.version
        request.topic_id = request.topic_id or metadata.topic_id(request.topic)
        source, offset = _source_of(request, self._services.limits), request.start.offset
        can_share = request.follow and not request.HasField("filter")
        async with aclosing(self._consume(request)) as messages:
            async for message in messages:
                response = Response.of(message)
                if not self._take_memory(response):
                    return
                has_room = self._put(own.ids, response.encoded)
                if _is_too_far_behind(source, offset, response):
                    return
                offset, end = response.next_offset, response.high_watermark
                del message, response  # the next read may wait
                if self._is_over_budget:
                    # Start again, because `messages` keeps a copy of the response.
                    request.start.offset = offset
                    self._begin(self._take_ids(own), request)
                    return
                # A tail would read a backlog faster than a quota allows, and so in vain.
                may_be_throttled = offset < end and self._rates.are_set
                if not has_room:
                    await self._wait_for_room()
                elif can_share and not may_be_throttled:
                    self._shared.join(self, self._take_ids(own), source, offset)
                    return
                elif offset < end:
                    await defer(Work.READ)

    def _take_ids(self, own: _OwnRead) -> Ids:
        ids, own.ids = own.ids, {}
        for number in ids:
            del self._own_reads[number]
        return ids

    # -- the queue -----------------------------------------------------------------------------

    def _take_memory(self, response: Response) -> bool:
        """Calls share a read, but each transport makes its own copy."""
        size_bytes = response.size_bytes
        return not size_bytes or (not self._is_over_budget and self._hold.may_keep(size_bytes))

    def _put(self, numbers: Ids, encoded: bytes) -> bool:
        """Queue a response for the subscriptions ``numbers``, and return whether there is room for
        more. A response that several subscriptions get is sent once, with all their ids.

        An empty response tells the client that they have ended. After False, the caller awaits
        :meth:`_wait_for_room` before it reads more for this client.
        """
        unsent = self._unsent
        if unsent and unsent[-1][1] is encoded:
            unsent[-1][0].extend(numbers)
        else:
            if not unsent and not self._shared.after_pass(self._flush):
                self._wakeup.notify()
            unsent.append((list(numbers), encoded))
            self._unsent_bytes += len(encoded)
        self._unsent_bytes += len(numbers) * _ID_BYTES
        if self._unsent_bytes + self._sending_bytes > UNCOUNTED_BYTES or self._hold.size_bytes:
            self._count_memory()
        return self._unsent_bytes < MAX_UNSENT_BYTES and not self._is_over_budget

    def _flush(self) -> None:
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

    async def _wait_for_room(self) -> None:
        if self._unsent_bytes >= MAX_UNSENT_BYTES or self._is_over_budget:
            self._has_room.clear()
            await self._has_room.wait()

    def _note_sent(self) -> None:
        self._sending_bytes = 0
        if self._hold.granted_bytes and not self._unsent_bytes:
            self._hold.release()
            self._is_over_budget = False
        if self._hold.size_bytes:
            self._count_memory()

    def _count_memory(self) -> None:
        size_bytes, hold = self._unsent_bytes + self._sending_bytes, self._hold
        hold.keep(size_bytes)
        memory = self._memory
        max_bytes = SMALL_BYTES if memory.used_bytes < memory.limit_bytes else UNCOUNTED_BYTES
        self._is_over_budget = size_bytes > max_bytes and memory.room_for(hold.owner) < 0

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
        if len(deliveries) == 1 and self._shared.pauses:  # some partition has many readers
            return self._services.encoder.shared_message(*deliveries[0])
        return TailMessage(deliveries)


def _source_of(request: pb.ConsumeRequest, limits: Limits) -> Source:
    return Source(
        request.topic,
        request.partition,
        TopicId(request.topic_id),
        limits.response_bytes(request.max_bytes),
        request.methods,
        request.max_lag_bytes,
    )


def _request_for(source: Source, offset: int) -> pb.ConsumeRequest:
    return pb.ConsumeRequest(**source._asdict(), start=pb.Start(offset=offset), follow=True)


def _is_too_far_behind(source: Source, offset: int, response: Response) -> bool:
    return 0 < source.max_lag_bytes < response.lag_bytes(offset)
