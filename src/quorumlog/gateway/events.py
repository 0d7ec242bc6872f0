"""The calls of ``EventService``, on the log that Python's event stores use too."""

from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing
from typing import Final

from quorumlog.access.callers import Caller
from quorumlog.api.reading.topic_reader import ReadServices
from quorumlog.api.serving import holds
from quorumlog.broker.response_memory import MAX_BYTES, SMALL_BYTES, UNCOUNTED_BYTES, CallHold, Hold
from quorumlog.client.client import AsyncClient
from quorumlog.client.defaults import DEFAULT_FETCH_BYTES
from quorumlog.client.events.topic_log import AsyncTopicLog, TopicReader
from quorumlog.errors import (
    ConditionFailed,
    InvalidArgument,
    TimedOut,
    TopicRecreated,
)
from quorumlog.eventstore.event_types import checked_types
from quorumlog.eventstore.selection import EventFilter
from quorumlog.eventstore.translation import conditions, conflict_of, is_event, stream_key
from quorumlog.gateway.event_messages import message_of, record_of
from quorumlog.protocol._pb import plain_pb2 as pb
from quorumlog.protocol.topic_id import TopicId, parse_topic_id, text_of
from quorumlog.runtime.scheduler import Work, defer_if_long
from quorumlog.types import ABSENT, Start, VersionedRecord

MAX_EVENTS: Final = 1000
"""The most events of an append, or of a page of a stream."""
_MAX_TYPES: Final = 1000
_MAX_CHECKED_IDS: Final = 1000
_NO_STREAM: Final = -1
_CEILING_BYTES: Final = MAX_BYTES // 2
"""A read holds memory while it fetches from the leader, which may be this node and need more."""


class EventCalls:
    """The event stores of a cluster, as one caller may use them."""

    def __init__(self, client: AsyncClient, services: ReadServices) -> None:
        self._client = client
        self._broker = services.broker
        self._checked_ids: set[str] = set()
        self._memory = services.broker.response_memory
        self._heartbeat_s = services.limits.heartbeat_s

    async def append(self, request: pb.AppendEventsRequest) -> pb.AppendEventsResponse:
        if not 1 <= len(request.events) <= MAX_EVENTS:
            raise InvalidArgument(
                f"a request must have 1 to {MAX_EVENTS} events, not {len(request.events)}"
            )
        key = stream_key(request.stream)
        version = request.expected_version if request.HasField("expected_version") else None
        expected = conditions({request.stream: ABSENT if version == _NO_STREAM else version})
        records = []
        for event in request.events:
            await defer_if_long(Work.BULK_WRITE)
            records.append(record_of(key, event))
        log = await self._log(request.topic)
        try:
            receipt = await log._append_events(records, expected)
        except ConditionFailed as error:
            raise conflict_of(error) from None
        position, versions, is_duplicate = receipt.appended
        return pb.AppendEventsResponse(
            version=versions[-1], position=position, is_duplicate=is_duplicate
        )

    async def read_stream(
        self, request: pb.ReadStreamRequest, caller: Caller
    ) -> pb.ReadStreamResponse:
        with holds.until_sent(self._memory, caller) as hold:
            await hold.reserve(DEFAULT_FETCH_BYTES)
            response = await self._page(request)
            hold.keep(response.ByteSize())
            return response

    async def _page(self, request: pb.ReadStreamRequest) -> pb.ReadStreamResponse:
        key = stream_key(request.stream)
        log = await self._log(request.topic)
        response = pb.ReadStreamResponse()
        last, size_bytes = None, 0
        async with aclosing(log.read_key(key, request.from_version)) as records:
            async for record in records:
                if size_bytes >= DEFAULT_FETCH_BYTES or len(response.events) >= MAX_EVENTS:
                    response.has_more = True
                    break
                await defer_if_long(Work.READ)
                last = record
                if is_event(record):
                    response.events.append(message_of(record))
                    size_bytes += response.events[-1].ByteSize()
        if last is None and request.from_version:
            last = await log.newest(key)
            if last is not None and last.value is not None and last.version >= request.from_version:
                # It was appended after the read, so the caller must not expect it unseen.
                return pb.ReadStreamResponse(version=request.from_version - 1, has_more=True)
        if last is None or (last.value is None and not response.has_more):
            response.version = _NO_STREAM
        else:
            response.version = last.version
        return response

    async def read(self, request: pb.ReadEventsRequest) -> AsyncGenerator[pb.ReadEventsResponse]:
        if len(request.types) > _MAX_TYPES:
            raise InvalidArgument(
                f"a request may name {_MAX_TYPES} types, not {len(request.types)}"
            )
        chosen = EventFilter(
            checked_types(None),
            request.types[:] or None,
            request.prefix,
            request.correlation_id or None,
        )
        reader, topic_id = await self._open_reader(request)
        chosen.prepare_subscription(reader)

        def response(position: int, events: Sequence[pb.Event] = ()) -> pb.ReadEventsResponse:
            return pb.ReadEventsResponse(
                events=events,
                next_position=position,
                topic_id=topic_id,
                is_caught_up=position >= reader.end_offset,
            )

        try:
            yield response(reader.offset)
            while request.follow or reader.offset < reader.end_offset:
                with CallHold(self._memory, ceiling_bytes=_CEILING_BYTES) as hold:
                    records = iter(await self._next_records(reader, hold))
                    is_full = True
                    while is_full:
                        events, is_full = await _take_events(records, chosen, hold)
                        yield response(
                            events[-1].position + 1 if is_full else reader.offset, events
                        )
                    del records, events
                    may_lag = request.follow and hold.size_bytes > UNCOUNTED_BYTES
                while may_lag and not await self._memory.wait_for_room(self._heartbeat_s):
                    yield response(reader.offset)
        finally:
            reader.release()

    async def _log(self, topic: str) -> AsyncTopicLog:
        """Return a new log. One that calls shared would fail for ever once a recovery has lost an
        event that it has seen. Only the check of the topic is kept, because it costs a call."""
        metadata = self._broker.metadata
        if metadata.has_topic(topic):
            topic_id = text_of(metadata.topic_id(topic))
            if topic_id in self._checked_ids:
                return AsyncTopicLog(self._client, topic, checked_id=topic_id)
        if len(self._checked_ids) >= _MAX_CHECKED_IDS:
            self._checked_ids.clear()
        log = AsyncTopicLog(self._client, topic)
        self._checked_ids.add(await log._open())
        return log

    async def _open_reader(self, request: pb.ReadEventsRequest) -> tuple[TopicReader, TopicId]:
        key = stream_key(request.stream) if request.stream else None
        start: Start = "latest" if request.latest else "earliest"
        if request.HasField("position"):
            start = request.position
        log = AsyncTopicLog(self._client, request.topic, may_create=not request.topic_id)
        topic_id = parse_topic_id(await log._open())
        if request.topic_id not in (0, topic_id):
            raise TopicRecreated(
                request.topic, text_of(TopicId(request.topic_id)), text_of(topic_id)
            )
        return await log._open_reader(start, key), topic_id

    async def _next_records(self, reader: TopicReader, hold: Hold) -> Sequence[VersionedRecord]:
        """The result is empty when a heartbeat is due. A wait for new events holds no memory."""
        if reader.offset < reader.end_offset:
            if not await hold.reserve(DEFAULT_FETCH_BYTES, self._heartbeat_s):
                return ()
            hold.keep(2 * DEFAULT_FETCH_BYTES)  # the reader is one fetch ahead
            return await reader.read(wait=False)
        try:
            return await reader.read(wait=True, timeout_s=self._heartbeat_s)
        except TimedOut:
            return ()


async def _take_events(
    records: Iterator[VersionedRecord], chosen: EventFilter, hold: Hold
) -> tuple[list[pb.Event], bool]:
    """Return the events for one response, and whether it is full."""
    events, size_bytes = [], 0
    for record in records:
        await defer_if_long(Work.READ)
        if chosen.select([record]):
            events.append(message_of(record))
            size_bytes += events[-1].ByteSize()
        if size_bytes >= SMALL_BYTES or len(events) >= MAX_EVENTS:
            hold.keep(max(hold.size_bytes, size_bytes + DEFAULT_FETCH_BYTES))
            return events, True
    hold.keep(max(hold.size_bytes, size_bytes))
    return events, False
