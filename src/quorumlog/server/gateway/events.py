"""The calls of ``EventService``, on the log that Python's event stores use too."""

from contextlib import aclosing, suppress
from typing import Final
from uuid import UUID

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog.api.reading.topic_reader import ReadServices
from quorumlog.api.serving import holds
from quorumlog.client.client import AsyncClient
from quorumlog.client.defaults import DEFAULT_FETCH_BYTES
from quorumlog.client.events.topic_log import AsyncTopicLog
from quorumlog.client.events.topic_reader import AsyncTopicReader
from quorumlog.errors import (
    ConditionFailed,
    InvalidArgument,
    RecordIdReused,
    TopicRecreated,
)
from quorumlog.eventstore.event_types import checked_types
from quorumlog.eventstore.selection import EventFilter
from quorumlog.eventstore.translation import (
    NO_STREAM,
    conditions,
    conflict_of,
    is_event,
    stream_key,
)
from quorumlog.log.key_index.key_reads import AsyncKeyReads
from quorumlog.log.key_index.paging import KeyCursor, Overtaken
from quorumlog.protocol._pb import plain_pb2 as pb
from quorumlog.protocol.topic_id import TopicId, parse_topic_id, text_of
from quorumlog.server.access.callers import Caller
from quorumlog.server.gateway.event_messages import message_of, record_of
from quorumlog.server.gateway.event_queries import condition_of, items_of, read_of, response_of
from quorumlog.server.gateway.event_stream import MAX_EVENTS, EventStream
from quorumlog.types import ABSENT, ExpectedVersions, Start

_MAX_TYPES: Final = 1000
_MAX_EXPECTED_VERSIONS: Final = 1000
_MAX_CHECKED_IDS: Final = 1000
_ABSENT_VERSION: Final = -1


class EventCalls:
    """The event stores of a cluster, as one caller may use them."""

    def __init__(self, client: AsyncClient, services: ReadServices) -> None:
        self._client = client
        self._partitions = services.partitions
        self._checked_ids: set[str] = set()
        self._memory = services.partitions.response_memory
        self._heartbeat_s = services.limits.heartbeat_s

    async def append(self, request: pb.AppendEventsRequest) -> pb.AppendEventsResponse:
        if not 1 <= len(request.events) <= MAX_EVENTS:
            raise InvalidArgument(
                f"a request must have 1 to {MAX_EVENTS} events, not {len(request.events)}"
            )
        shared_key = _shared_key(request)
        expected = _expected_versions(request)
        unless = condition_of(request)
        records = []
        for event in request.events:
            await defer_if_long(Work.BULK_WRITE)
            records.append(record_of(shared_key or _own_key(event), event))
        cursor = request.after_read if request.HasField("after_read") else None
        log = await self._log_of(request.topic, cursor)
        try:
            receipt = await log._append_events(records, expected, unless)
        except ConditionFailed as error:
            raise conflict_of(error) from None
        except RecordIdReused as error:
            error.args = (
                f"another event has the id {UUID(bytes=error.record_id)}, at position "
                f"{error.offset}: use a new id for each event, and retry an append unchanged",
            )
            raise
        position, versions, is_duplicate = receipt.appended
        return pb.AppendEventsResponse(
            version=versions[-1],
            position=position,
            is_duplicate=is_duplicate,
            versions=versions if request.use_event_streams else (),
        )

    async def read_stream(
        self, request: pb.ReadStreamRequest, caller: Caller
    ) -> pb.ReadStreamResponse:
        with holds.until_sent(self._memory, caller) as hold:
            await hold.reserve(DEFAULT_FETCH_BYTES)
            while True:
                with suppress(Overtaken):
                    response = await self._page(request)
                    hold.keep(response.ByteSize())
                    return response

    async def _page(self, request: pb.ReadStreamRequest) -> pb.ReadStreamResponse:
        """Return events that the stream had at one moment. Raises Overtaken."""
        key = stream_key(request.stream)
        reads = AsyncKeyReads((await self._log(request.topic))._read_page)
        response = pb.ReadStreamResponse()
        last, size_bytes = None, 0
        async with aclosing(reads.records(KeyCursor(key, request.from_version))) as records:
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
            last = await reads.newest(key)
            if last is not None and last.value is not None and last.version >= request.from_version:
                # It was appended after the read, so the caller must not expect it unseen.
                return pb.ReadStreamResponse(version=request.from_version - 1, has_more=True)
        if last is None or (last.value is None and not response.has_more):
            response.version = _ABSENT_VERSION
        else:
            response.version = last.version
        return response

    async def read_query(
        self, request: pb.ReadQueryRequest, caller: Caller
    ) -> pb.ReadQueryResponse:
        read = read_of(request)
        cursor = request.cursor if request.HasField("cursor") else None
        with holds.until_sent(self._memory, caller) as hold:
            await hold.reserve(DEFAULT_FETCH_BYTES)
            log = await self._log_of(request.topic, cursor)
            response = await response_of(request, read, await log._read_query(read))
            response.cursor.topic_id = parse_topic_id(await log._open())
            hold.keep(response.ByteSize())
            return response

    async def open_stream(self, request: pb.ReadEventsRequest) -> EventStream:
        if len(request.types) > _MAX_TYPES:
            raise InvalidArgument(
                f"a request may name {_MAX_TYPES} types, not {len(request.types)}"
            )
        chosen = EventFilter(
            checked_types(None),
            request.types[:] or None,
            request.prefix,
            request.correlation_id or None,
            request.stream or None,
            items=items_of(request.query) if request.HasField("query") else None,
        )
        reader, topic_id = await self._open_reader(request)
        chosen.prepare_subscription(reader)
        return EventStream(reader, topic_id, chosen, self._memory, self._heartbeat_s)

    async def _log(self, topic: str) -> AsyncTopicLog:
        """Return a new log. One that calls shared would fail for ever once a recovery has lost an
        event that it has seen. Only the check of the topic is kept, because it costs a call."""
        metadata = self._partitions.metadata
        if metadata.has_topic(topic):
            topic_id = text_of(metadata.topic_id(topic))
            if topic_id in self._checked_ids:
                return AsyncTopicLog(self._client, topic, checked_id=topic_id)
        if len(self._checked_ids) >= _MAX_CHECKED_IDS:
            self._checked_ids.clear()
        log = AsyncTopicLog(self._client, topic)
        self._checked_ids.add(await log._open())
        return log

    async def _log_of(self, topic: str, cursor: pb.QueryCursor | None) -> AsyncTopicLog:
        """As :meth:`_log`. Raises TopicRecreated if ``cursor`` is of another topic."""
        log = await self._log(topic)
        if cursor is not None:
            topic_id = await log._open()
            if cursor.topic_id != parse_topic_id(topic_id):
                raise TopicRecreated(topic, text_of(TopicId(cursor.topic_id)), topic_id)
        return log

    async def _open_reader(self, request: pb.ReadEventsRequest) -> tuple[AsyncTopicReader, TopicId]:
        start: Start = "latest" if request.latest else "earliest"
        if request.HasField("position"):
            start = request.position
        log = AsyncTopicLog(self._client, request.topic, may_create=not request.topic_id)
        topic_id = parse_topic_id(await log._open())
        if request.topic_id not in (0, topic_id):
            raise TopicRecreated(
                request.topic, text_of(TopicId(request.topic_id)), text_of(topic_id)
            )
        return await log._open_reader(start), topic_id


def _shared_key(request: pb.AppendEventsRequest) -> bytes | None:
    """The key of all events, or None if each has its own. Raises InvalidArgument."""
    if request.use_event_streams:
        if request.stream or request.HasField("expected_version"):
            raise InvalidArgument(
                "with use_event_streams, leave stream and expected_version unset: set the stream "
                "of each event, and expected_versions"
            )
        return None
    try:
        return stream_key(request.stream)
    except InvalidArgument as error:
        if not request.stream:
            error.args = (f"{error}: for events without a stream, set use_event_streams",)
        raise


def _own_key(event: pb.Event) -> bytes:
    return stream_key(event.stream) if event.stream else NO_STREAM


def _expected_versions(request: pb.AppendEventsRequest) -> ExpectedVersions:
    """Raises InvalidArgument."""
    if len(request.expected_versions) > _MAX_EXPECTED_VERSIONS:
        raise InvalidArgument(
            f"a request may have {_MAX_EXPECTED_VERSIONS} expected_versions, not "
            f"{len(request.expected_versions)}"
        )
    versions = dict(sorted(request.expected_versions.items()))
    if request.HasField("expected_version"):
        if request.stream in versions:
            raise InvalidArgument(
                f"stream {request.stream!r} has an expected_version: omit it in expected_versions"
            )
        versions[request.stream] = request.expected_version
    for version in versions.values():
        if version < _ABSENT_VERSION:
            raise InvalidArgument(
                f"expected_version must be 0 or more, or {_ABSENT_VERSION} for a new stream, "
                f"not {version}"
            )
    return conditions(
        {name: ABSENT if each == _ABSENT_VERSION else each for name, each in versions.items()}
    )
