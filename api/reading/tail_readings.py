"""Reads partitions for the subscriptions of all Tail calls of a node.

A Tail call is one stream on which a client has many *subscriptions*, each to one partition and each
with a number as its id. A *reading* fetches from one partition, and passes each
response to the calls that are its *members*. A thousand clients at the end of a partition should
cost one read for each commit, and then only a message each:

1. Each subscription begins with a reading of its own.
2. After each response, a reading that follows the partition without a filter takes a *place*: what
   it reads, and its next offset. If another reading has that place already, the first hands over
   its members and ends.
3. A member whose client does not keep up is separated into a reading of its own, so that it does
   not hold up the others. It joins them again when it has caught up.

For example, the calls A and B follow a partition that ends at offset 90, and C subscribes at 40::

    reading 1   members A, B   waits at 90 ------------------+--> members A, B, C   waits at 90
    reading 2   member C       reads 40..69, reads 70..89 ---+    (reading 2 has ended)

Readings join only at equal offsets, so no member misses a record or gets one twice.

A reading has a task while it may have to wait: for a quota, the disk, a filter, a translation, a
pause or room in a call. At the end of its partition it mostly needs none of that, and becomes
*idle*. Its task ends, and the partition tells it of each commit. One pass then reads all partitions
that have changed in a turn of the event loop, so their responses share a message. On the stream
port it also writes the messages, so a commit wakes no task. One timer sends all heartbeats.

``tail_stream.py`` serves each call, and begins and ends its subscriptions here. A reading *follows*
if it waits for new records at the end of the partition.

While quotas are set, only the subscriptions of one call share a reading, because the reads of each
caller count against its own rates. Sets of ids are dictionaries without values, which keep their
order.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Hashable
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple, Protocol

from quorumlog.access.quotas.rates import Rates
from quorumlog.api.reading.fetch_message import FetchMessage, encode_response
from quorumlog.broker.broker import Broker
from quorumlog.broker.limits import Limits
from quorumlog.broker.translation import needs_translation
from quorumlog.errors import QuorumlogError
from quorumlog.partition.uploaded import stable_offset_of
from quorumlog.partition.watchers import Watcher, Watchers
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.topic_id import TopicId
from quorumlog.runtime.scheduler import CLIENT, Work, defer
from quorumlog.runtime.turn_cache import TurnCache
from quorumlog.runtime.varints import Encodings, varint

PACED_CALLS: Final = 100
PAUSE_PER_CALL_S: Final = 60e-6
PAUSE_PER_SLOW_CALL_S: Final = 500e-6
"""After a response to at least ``PACED_CALLS`` calls, their partition is not read for a while: for
one of these times for each call, which is two to three times what a message costs. The commits of
that pause then share a message. Otherwise the node would use its whole core to send each commit
separately. A call is slow if it cannot send within one turn of the event loop, as on gRPC."""

_VARINTS: Final = Encodings(varint)
# The tag and the length of the fields 1 and 2 of a message, by that length.
_FIELD_1: Final = Encodings(lambda length: b"\x0a" + varint(length))
_FIELD_2: Final = Encodings(lambda length: b"\x12" + varint(length))


class TailMessage:
    """A ``quorumlog.v1.TailResponse``. Protobuf would take twice as long to encode it."""

    __slots__ = ("encoded",)

    def __init__(self, deliveries: list[tuple[list[int], bytes]]) -> None:
        parts: list[bytes] = []
        for numbers, response in deliveries:
            ids = b"".join(map(_VARINTS.__getitem__, numbers))
            head = _FIELD_1[len(ids)] + ids + _FIELD_2[len(response)]
            parts += _FIELD_1[len(head) + len(response)], head, response
        self.encoded = b"".join(parts)

    def SerializeToString(self) -> bytes:
        return self.encoded


class Call(Protocol):
    """A Tail call, as its readings see it."""

    subscriptions: "dict[int, Reading]"
    """The reading that serves each subscription now, by its id. The readings keep this current."""
    client: Hashable
    """Its connection, for the scheduler."""
    is_sending: bool
    """The call has given a message to its transport, which has not asked for the next one yet."""
    is_over_budget: bool
    """The node has no memory for further records of this call."""

    @property
    def consume(self) -> Callable[[pb.ConsumeRequest], AsyncGenerator[FetchMessage]]:
        """Reads as the caller."""
        ...

    def take_memory(self, size_bytes: int) -> bool:
        """Return whether records of this size may be passed to :meth:`put`."""
        ...

    def put(self, numbers: dict[int, None], encoded: bytes) -> bool:
        """Queue a response for these subscriptions; an empty one ends them. Returns whether the
        call has room for more."""
        ...

    def flush(self) -> None:
        """Send the queued responses, after :meth:`TailReadings.will_flush` has returned True."""
        ...

    async def wait_for_room(self) -> None: ...

    def fail(self, bug: BaseException) -> None: ...


class Source(NamedTuple):
    """What a reading reads. Only readings of the same source can join."""

    topic: str
    partition: int
    topic_id: TopicId
    max_bytes: int
    max_lag_bytes: int
    methods: int


@dataclass(slots=True, eq=False)
class Reading:
    """The progress in a partition, and the ids of the subscriptions that get its responses."""

    request: pb.ConsumeRequest
    members: dict[Call, dict[int, None]]
    """For each call, the ids of its subscriptions that this reading serves."""
    offset: int
    """Where the next response begins. 0 before the first one, if the request names no offset."""
    place: Hashable = None
    """Its key in ``TailReadings._by_place``. None: no other reading can join it now."""
    task: "asyncio.Task[None] | None" = None
    """None while it is idle."""
    is_translated: bool = False
    """It has met a batch that its clients cannot decode. More will follow, so it keeps its task."""
    source: Source = field(init=False)
    on_change: Watcher = field(init=False)


class TailReadings:
    """All readings of one node."""

    def __init__(self, broker: Broker, rates: Rates, limits: Limits) -> None:
        self._broker = broker
        self._rates = rates
        self._limits = limits
        self._by_place: dict[Hashable, Reading] = {}
        """The readings that others can join, by what they read and their next offset."""
        self._idle: dict[Reading, Watchers] = {}
        """The idle readings, each with the watchers of its partition."""
        self._changed: list[Reading] = []
        """The idle readings that the next pass serves."""
        self._to_flush: list[Call] | None = None
        """During a pass: the calls to which it has given their first queued response."""
        self._heartbeat_timer: asyncio.TimerHandle | None = None
        self._pauses: dict[Source, asyncio.Event] = {}
        """The partitions that are paused. Each event is set at the end of the pause."""
        self._messages: TurnCache[tuple[int, ...], tuple[bytes, TailMessage]] = TurnCache()

    def begin(self, call: Call, numbers: dict[int, None], request: pb.ConsumeRequest) -> None:
        """Start a reading for the subscriptions of ``call`` with the ids ``numbers``."""
        reading = Reading(request, {call: numbers}, request.start.offset)
        reading.on_change = partial(self._note_change, reading)
        call.subscriptions.update(dict.fromkeys(numbers, reading))
        self._start_task(reading)

    def end(self, call: Call, number: int) -> "asyncio.Task[None] | None":
        """End a subscription. If its reading has no others, cancel its task and return that."""
        reading = call.subscriptions.pop(number)
        del reading.members[call][number]
        if not reading.members[call]:
            del reading.members[call]
        if reading.members:
            return None
        self._leave_place(reading)
        if reading.task is None:
            self._end_idling(reading)
        else:
            reading.task.cancel()
        return reading.task

    def will_flush(self, call: Call) -> bool:
        """Whether a pass is running. It then flushes ``call`` at its end."""
        if self._to_flush is None:
            return False
        self._to_flush.append(call)
        return True

    def message_of(self, deliveries: list[tuple[list[int], bytes]]) -> TailMessage:
        """Encode ``deliveries``: pairs of subscription ids and a response. While some partition has
        many readers, clients that have chosen the same ids share the encoded message."""
        if len(deliveries) > 1 or not self._pauses:
            return TailMessage(deliveries)
        numbers, response = deliveries[0]
        key = (id(response), *numbers)
        # The cache keeps `response` alive, so that no other object gets its id.
        shared = self._messages.get(key)
        _, message = shared or self._messages.put(key, (response, TailMessage(deliveries)))
        return message

    # -- readings with a task ------------------------------------------------------------------

    def _start_task(self, reading: Reading) -> None:
        reading.task = asyncio.create_task(self._serve(reading))
        reading.task.add_done_callback(partial(_pass_on_bug, reading))

    async def _serve(self, reading: Reading) -> None:
        """The task of a reading. Unless the reading becomes idle, its remaining subscriptions end
        with the task."""
        try:
            # After an error, the subscriptions just end. The client then continues with a call of
            # Consume, which reports the error.
            with suppress(QuorumlogError):
                first = next(iter(reading.members))
                CLIENT.set(first.client)  # a pass starts tasks for all clients
                if reading.place is None:  # otherwise it was idle, and its members have room
                    await first.wait_for_room()
                if await self._read(reading, first):
                    self._begin_idling(reading)
                    return
        finally:
            if reading.task is not None:
                self._leave_place(reading)
        for member, numbers in reading.members.items():
            _end_subscriptions(member, numbers)

    async def _read(self, reading: Reading, first: Call) -> bool:
        """Pass on responses, which are read with the identity of ``first``. Returns True when the
        reading can become idle, and False when it has no members or nothing more to read."""
        request, members = reading.request, reading.members
        request.topic_id = request.topic_id or self._broker.metadata.topic_id(request.topic)
        source = reading.source = Source(
            request.topic,
            request.partition,
            TopicId(request.topic_id),
            self._limits.response_bytes(request.max_bytes),
            request.max_lag_bytes,
            request.methods,
        )
        can_share = request.follow and not request.HasField("filter")
        async with aclosing(first.consume(request)) as messages:
            async for message in messages:
                # A reading that joined at the old offset from now on would miss this response.
                self._leave_place(reading)
                if self._rates.are_set and list(members) != [first]:
                    # Quotas were set after the members had joined, and `first` must not pay for
                    # the others. The response is dropped, and each member reads it again.
                    for member in list(members):
                        self._separate(reading, member)
                    return False
                is_far_behind = 0 < source.max_lag_bytes < _lag_bytes(message, reading.offset)
                encoded, size_bytes = message.SerializeToString(), len(message.batches)
                full_calls = self._deliver(reading, encoded, message.next_offset, size_bytes)
                is_at_end = reading.offset >= message.high_watermark
                del message, encoded  # the next read may wait
                if is_far_behind:
                    return False
                # A slow call that is alone holds up no other, so it keeps its reading. But that
                # keeps a copy of its last response.
                if full_calls and len(members) == 1 and not full_calls[0].is_over_budget:
                    await full_calls[0].wait_for_room()
                    continue
                for member in full_calls:
                    self._separate(reading, member)
                if len(members) >= PACED_CALLS and is_at_end:
                    self._pause(source, list(members))
                # With quotas, the place includes the call, so that different calls never meet.
                payer = first if self._rates.are_set else None
                # The reading ends if all members were separated, or have joined another one.
                if not members or (can_share and self._join(reading, payer)):
                    return False
                if not is_at_end:
                    await defer(Work.READ)
                elif can_share and source in self._pauses:
                    # All readings of the partition continue together, and so reach one offset.
                    await self._pauses[source].wait()
                elif can_share and not self._rates.are_set and not reading.is_translated:
                    return True
        return False

    # -- idle readings -------------------------------------------------------------------------

    def _begin_idling(self, reading: Reading) -> None:
        """Raises the errors of :meth:`Broker.led`, and changes nothing then."""
        source = reading.source
        led = self._broker.led(source.topic, source.partition, source.topic_id)
        reading.task = None
        watchers = self._idle[reading] = led.machine.watchers
        if reading.offset < stable_offset_of(led.replica):
            self._note_change(reading)
        else:
            watchers.add(reading.on_change)
        if self._heartbeat_timer is None:
            self._set_heartbeat_timer()

    def _end_idling(self, reading: Reading) -> None:
        self._idle.pop(reading).discard(reading.on_change)
        if not self._idle and self._heartbeat_timer is not None:
            self._heartbeat_timer.cancel()
            self._heartbeat_timer = None

    def _note_change(self, reading: Reading) -> None:
        if not self._changed:
            asyncio.get_running_loop().call_soon(self._serve_changed)
        self._changed.append(reading)

    def _serve_changed(self) -> None:
        changed, self._changed = self._changed, []
        self._serve_idle(changed, is_heartbeat=False)

    def _set_heartbeat_timer(self) -> None:
        loop = asyncio.get_running_loop()
        self._heartbeat_timer = loop.call_later(self._limits.heartbeat_s, self._send_heartbeats)

    def _send_heartbeats(self) -> None:
        self._set_heartbeat_timer()
        self._serve_idle(list(self._idle), is_heartbeat=True)

    def _serve_idle(self, readings: list[Reading], *, is_heartbeat: bool) -> None:
        """One pass: read for all ``readings``, and then send."""
        calls = self._to_flush = []
        try:
            self._read_idle(readings, is_heartbeat)
        finally:
            self._to_flush = None
            for call in calls:
                call.flush()

    def _read_idle(self, readings: list[Reading], is_heartbeat: bool) -> None:
        has_quotas = self._rates.are_set
        topic, partitions = None, 0
        for reading in readings:
            if reading not in self._idle:
                continue  # it has ended, or has a task again
            try:
                if reading.source.topic != topic:
                    partitions = self._broker.metadata.partition_count(reading.source.topic)
                    topic = reading.source.topic
                if self._read_at_once(reading, partitions, has_quotas, is_heartbeat):
                    continue
            except QuorumlogError:
                pass  # the task meets the error too, and ends the subscriptions
            except Exception as bug:  # it must not stop the other readings of this pass
                _fail_members(reading, bug)
                continue
            self._end_idling(reading)
            if reading.members:
                reading.request.start.offset = reading.offset
                self._start_task(reading)

    def _read_at_once(
        self, reading: Reading, topic_partitions: int, has_quotas: bool, is_heartbeat: bool
    ) -> bool:
        """Pass on what the partition has for an idle reading. Returns whether it can stay idle."""
        source, members, offset = reading.source, reading.members, reading.offset
        topic, partition, topic_id, max_bytes, _, methods = source
        led = self._broker.led(topic, partition, topic_id)
        must_wait = has_quotas or len(members) >= PACED_CALLS or source in self._pauses
        if must_wait and offset < stable_offset_of(led.replica):
            return False
        # All who want the same result are members of this reading.
        fetch = self._broker.fetcher.read_local(led, offset, max_bytes, is_shared=False)
        next_offset, end = fetch.next_offset, fetch.high_watermark
        if next_offset == offset < end:
            return False  # the records are many, or not in memory
        if offset < end or is_heartbeat:
            batches = fetch.data
            if not fetch.is_plain:
                if needs_translation(fetch, methods):
                    reading.is_translated = True
                    return False
                batches = fetch.without_holes(offset)
            start = fetch.log_start_offset
            encoded = encode_response(batches, next_offset, start, end, topic_partitions)
            self._leave_place(reading)
            for member in self._deliver(reading, encoded, next_offset, len(batches)):
                self._separate(reading, member)
            if not members or self._join(reading, None) or next_offset < end:
                return False
        watchers = self._idle[reading] = led.machine.watchers
        watchers.add(reading.on_change)
        return True

    # -- members and places --------------------------------------------------------------------

    def _deliver(
        self, reading: Reading, response: bytes, next_offset: int, size_bytes: int
    ) -> list[Call]:
        """Give ``response``, whose batches have ``size_bytes``, to all members, and move the offset
        past it. Returns the calls that have no room for more. The broker has counted the traffic of
        one member, so this counts the other members."""
        others = len(reading.members) - 1
        if others > 0 and size_bytes:
            source = reading.source
            self._broker.count_fetch(
                source.topic,
                source.partition,
                source.topic_id,
                others * (next_offset - reading.offset),
                others * size_bytes,
            )
        reading.offset = next_offset
        full_calls = []
        for call, numbers in list(reading.members.items()):
            if size_bytes and not call.take_memory(size_bytes):
                _end_subscriptions(call, reading.members.pop(call))
            elif not call.put(numbers, response):
                full_calls.append(call)
        return full_calls

    def _separate(self, reading: Reading, call: Call) -> None:
        """Let the subscriptions of ``call`` continue in their own reading, when it has room."""
        request = pb.ConsumeRequest()
        request.CopyFrom(reading.request)
        request.start.offset = reading.offset
        self.begin(call, reading.members.pop(call), request)

    def _join(self, reading: Reading, payer: Call | None) -> bool:
        """Pass the subscriptions to the reading at the same place. If there is none, take the place
        and return False."""
        place = reading.source, reading.offset, payer
        other = self._by_place.setdefault(place, reading)
        if other is reading:
            reading.place = place
            return False
        for call, numbers in reading.members.items():
            other.members.setdefault(call, {}).update(numbers)
            call.subscriptions.update(dict.fromkeys(numbers, other))
        reading.members.clear()
        return True

    def _leave_place(self, reading: Reading) -> None:
        if reading.place is not None:
            del self._by_place[reading.place]
            reading.place = None

    def _pause(self, source: Source, calls: list[Call]) -> None:
        """Make the readings of ``source`` wait, for a time that grows with the number of
        ``calls``."""
        loop = asyncio.get_running_loop()

        def set_timer() -> None:
            slow = sum(call.is_sending for call in calls)
            duration_s = (len(calls) - slow) * PAUSE_PER_CALL_S + slow * PAUSE_PER_SLOW_CALL_S
            loop.call_at(began_s + duration_s, lambda: self._pauses.pop(source).set())

        if source not in self._pauses:
            self._pauses[source] = asyncio.Event()
            began_s = loop.time()
            # The tasks of the calls run first. Those that are still sending then are the slow ones.
            loop.call_soon(set_timer)


def _end_subscriptions(call: Call, numbers: dict[int, None]) -> None:
    for number in numbers:
        del call.subscriptions[number]
    call.put(numbers, b"")


def _pass_on_bug(reading: Reading, task: "asyncio.Task[None]") -> None:
    bug = None if task.cancelled() else task.exception()
    if bug is not None:
        _fail_members(reading, bug)


def _fail_members(reading: Reading, bug: BaseException) -> None:
    for call in reading.members:
        call.fail(bug)


def _lag_bytes(message: FetchMessage, offset: int) -> int:
    """Estimate what is left to read after ``message``, which begins at ``offset``."""
    records_left = message.high_watermark - message.next_offset
    return records_left * len(message.batches) // max(message.next_offset - offset, 1)
