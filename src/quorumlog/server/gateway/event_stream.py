"""One call of ``ReadEvents``, within the node's account for readers.

Each page is encoded at once, because decoded events take several times their size. The responses
that a slow caller has not taken can be dropped, and are then read again.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Sequence
from typing import Final, NamedTuple

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog.client.defaults import DEFAULT_FETCH_BYTES
from quorumlog.client.events.topic_reader import AsyncTopicReader
from quorumlog.errors import TimedOut
from quorumlog.eventstore.selection import EventFilter
from quorumlog.log.key_index.reading import EncodedRecords
from quorumlog.protocol._pb import plain_pb2 as pb
from quorumlog.protocol.topic_id import TopicId
from quorumlog.server.broker.response_memory import (
    LATE_S,
    SMALL_BYTES,
    UNCOUNTED_BYTES,
    CallHold,
    ResponseMemory,
)
from quorumlog.server.gateway.event_messages import message_of
from quorumlog.types import VersionedRecord

MAX_EVENTS: Final = 1000
"""The most events of an append or a response."""


class EncodedEvents(NamedTuple):
    """A ``ReadEventsResponse``."""

    encoded: bytes
    next_position: int

    def SerializeToString(self) -> bytes:
        return self.encoded


class EventStream:
    """The responses of one call."""

    def __init__(
        self,
        reader: AsyncTopicReader,
        topic_id: TopicId,
        chosen: EventFilter,
        memory: ResponseMemory,
        heartbeat_s: float,
    ) -> None:
        self._reader = reader
        self._topic_id = topic_id
        self._chosen = chosen
        self._memory = memory
        self._heartbeat_s = heartbeat_s
        self._hold = CallHold(memory, kind="events")
        self._unsent: deque[EncodedEvents] = deque()
        self._position = reader.offset
        """After the events that were sent."""
        self._known_end = reader.end_offset
        """A read before this position does not wait for new events."""

    async def responses(self, *, follow: bool) -> AsyncGenerator[EncodedEvents]:
        reader, loop = self._reader, asyncio.get_running_loop()
        try:
            yield self._response(reader.offset)
            while follow or reader.offset < reader.end_offset:
                await self._read_page()
                # A filter would collect new events for a stalled caller, and nothing counts those.
                timer = loop.call_later(LATE_S, reader.drop_unread)
                try:
                    while self._unsent:
                        self._position = self._unsent[0].next_position
                        with self._memory.spare(self._drop):
                            yield self._unsent.popleft()
                finally:
                    timer.cancel()
                self._hold.release()
        finally:
            self._drop()

    def _drop(self) -> None:
        self._known_end = max(self._known_end, self._reader.offset)
        self._reader.drop_unread()
        self._reader.rewind(self._position)
        self._unsent.clear()
        self._hold.release()

    async def _read_page(self) -> None:
        """Queue its responses, or a heartbeat, or nothing if it has to be read again."""
        hold = self._hold
        records = await self._next_records()
        size_bytes = _size_of(records)
        if not hold.may_keep(size_bytes):
            self._drop()
            return
        ahead_bytes = DEFAULT_FETCH_BYTES if self._reader.pages.reads_ahead else 0
        hold.keep(size_bytes + ahead_bytes)
        async with self._memory.converting(size_bytes):
            await self._encode(records)
        hold.keep(sum(len(each.encoded) for each in self._unsent) + ahead_bytes)

    async def _next_records(self) -> Sequence[VersionedRecord]:
        """The result is empty when a heartbeat is due. A wait for new events holds no memory."""
        reader = self._reader
        reader.pages.reads_ahead = False
        if reader.offset < self._known_end:
            if not self._hold.take(DEFAULT_FETCH_BYTES):
                reader.drop_unread()
                if not await self._hold.reserve(DEFAULT_FETCH_BYTES, self._heartbeat_s):
                    return ()
            reader.pages.reads_ahead = not self._memory.is_pool_full
            records = await reader.read(wait=False)
            if not records:
                self._known_end = reader.end_offset
            return records
        try:
            return await reader.read(wait=True, timeout_s=self._heartbeat_s)
        except TimedOut:
            return ()

    async def _encode(self, records: Sequence[VersionedRecord]) -> None:
        # The transport cannot give a response back, so they are smaller when memory is short.
        max_bytes = UNCOUNTED_BYTES if self._memory.is_pool_full else SMALL_BYTES
        events, size_bytes = [], 0
        for record in records:
            await defer_if_long(Work.READ)
            if self._chosen.select([record]):
                events.append(message_of(record))
                size_bytes += events[-1].ByteSize()
            if size_bytes >= max_bytes or len(events) >= MAX_EVENTS:
                self._unsent.append(self._response(record.offset + 1, events))
                events, size_bytes = [], 0
        self._unsent.append(self._response(self._reader.offset, events))

    def _response(self, position: int, events: Sequence[pb.Event] = ()) -> EncodedEvents:
        response = pb.ReadEventsResponse(
            events=events,
            next_position=position,
            topic_id=self._topic_id,
            is_caught_up=position >= self._reader.end_offset,
        )
        return EncodedEvents(response.SerializeToString(), position)


def _size_of(records: Sequence[VersionedRecord]) -> int:
    if isinstance(records, EncodedRecords):
        return records.size_bytes  # without decoding them
    return sum(len(each.value or b"") + sum(map(len, each.headers.values())) for each in records)
