"""The two kinds of event stores that ``quorumlog stream`` reads. Both leave events encrypted."""

import asyncio
import os
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

from quorumlog.client.events.topic_log import AsyncTopicLog
from quorumlog.errors import InvalidArgument, NotFound, OffsetOutOfRange
from quorumlog.eventstore.aio import AsyncEventStore
from quorumlog.eventstore.event_types import EventTypes
from quorumlog.eventstore.models import CORRELATION_ID, TYPE, Event
from quorumlog.eventstore.queries import Query
from quorumlog.eventstore.selection import EventFilter
from quorumlog.eventstore.translation import events_of, is_event, stream_key, time_bound
from quorumlog.log.format.batch import Batch, Kind
from quorumlog.log.format.indexed import tags_of
from quorumlog.log.key_index.reading import decode_versioned
from quorumlog.log.key_index.truncation import truncation_of
from quorumlog.types import ABSENT, VersionedRecord

if TYPE_CHECKING:
    from quorumlog.client.client import AsyncClient
    from quorumlog.embedded.following import LogFollower

_READ_BYTES: Final = 256 * 1024
_POLL_S: Final = 0.05

_Start = int | datetime | None


class Selection:
    """The events that the arguments of ``stream read`` ask for. A source returns only those of the
    stream or prefix, but may ignore the rest."""

    def __init__(
        self,
        stream: str | None,
        prefix: str,
        types: Sequence[str],
        tags: Sequence[str],
        correlation_id: str | None,
    ) -> None:
        self.stream = stream
        self.prefix = prefix
        self._types = {os.fsencode(each) for each in types}
        self._tags = {os.fsencode(each) for each in tags}
        self._correlation_id = None if correlation_id is None else os.fsencode(correlation_id)
        self.search: dict[str, Any] = {}
        """The arguments with which a store skips other events."""
        with suppress(InvalidArgument):  # other producers can store headers that a store refuses
            EventFilter(EventTypes(), types or None, "", correlation_id)
            by_index = {"query": Query(types, tags)} if tags else {"types": types or None}
            self.search = {"correlation_id": correlation_id, **by_index}

    def includes(self, event: Event) -> bool:
        key, headers = event.record.key, event.record.headers
        return (
            (not self._types or headers.get(TYPE) in self._types)
            and (not self._tags or self._tags.issubset(tags_of(key, headers)))
            and self._correlation_id in (None, headers.get(CORRELATION_ID))
        )


async def stored(
    source: "Source", chosen: Selection, start: _Start, reverse: bool
) -> AsyncIterator[Event]:
    """The events that exist now. Raises NotFound for a missing stream."""
    if chosen.stream is None:
        events = source.read_all(chosen, start, reverse)
    else:
        events = source.read(chosen.stream, start, reverse)
    async for event in events:
        if chosen.includes(event):
            yield event


async def followed(source: "Source", chosen: Selection, start: _Start) -> AsyncIterator[Event]:
    """The result of :func:`stored`, and then new events. The stream need not exist yet."""
    end = await source.end_position()
    with suppress(NotFound):  # `follow` raises it again for a topic that is gone
        async for event in stored(source, chosen, start, reverse=False):
            if event.position < end:
                yield event
    async for event in source.follow(chosen, end):
        if chosen.includes(event) and not _is_before(event, chosen, start):
            yield event


def _is_before(event: Event, chosen: Selection, start: _Start) -> bool:
    if isinstance(start, datetime):
        return event.record.timestamp_ms < time_bound(start, reverse=False)
    return (event.position if chosen.stream is None else event.version) < (start or 0)


class _StoreWithoutKeys(AsyncEventStore):
    async def _events_of(self, records: Sequence[VersionedRecord]) -> Sequence[Event]:
        return events_of(self._types, records)


class TopicSource:
    """A store in a topic, which is never created."""

    def __init__(self, client: "AsyncClient", topic: str) -> None:
        self._topic = topic
        self._log = AsyncTopicLog(client, topic, may_create=False)
        self._store = _StoreWithoutKeys(self._log)

    def streams(self, prefix: bytes) -> AsyncIterator[bytes]:
        return self._log.list_keys(prefix)

    async def end_position(self) -> int:
        return (await self._log._open_reader("latest")).offset

    def read_all(self, chosen: Selection, start: _Start, reverse: bool) -> AsyncIterator[Event]:
        return self._store.read_all(start, reverse=reverse, prefix=chosen.prefix, **chosen.search)

    async def follow(self, chosen: Selection, position: int) -> AsyncIterator[Event]:
        async with self._store.subscribe(
            position, stream=chosen.stream, prefix=chosen.prefix, **chosen.search
        ) as subscription:
            async for item in subscription:
                if isinstance(item, Event):
                    yield item

    async def read(self, name: str, start: _Start, reverse: bool) -> AsyncIterator[Event]:
        if await self._store.version(name) is ABSENT:
            raise NotFound(f"topic {self._topic!r} has no stream {name!r}")
        async for event in self._store.read(name, start, reverse=reverse):
            yield event


class DirectorySource:
    """A store of ``open_event_store``, which a program may have open.

    The key index belongs to that program, so finding streams takes a pass through the log.
    """

    def __init__(self, follower: "LogFollower[bytes | None]", path: str) -> None:
        self._follower = follower
        self._path = path
        self._types = EventTypes()
        self._end = follower.end_offset
        self._first = follower.start_offset

    async def streams(self, prefix: bytes) -> AsyncIterator[bytes]:
        exists = {}
        async for batch in self._batches(self._first):
            for record in self._records(batch):
                if record.key is not None and record.key.startswith(prefix):
                    exists[record.key] = record.value is not None
        for key in sorted(exists):
            if exists[key]:
                yield key

    async def end_position(self) -> int:
        return self._end

    async def follow(self, chosen: Selection, position: int) -> AsyncIterator[Event]:
        while True:
            await asyncio.sleep(_POLL_S)
            self._end, self._first = self._follower.end_offset, self._follower.start_offset
            if position < self._first:
                raise OffsetOutOfRange(position, self._first, self._end)
            async for event in self.read_all(chosen, position, reverse=False):
                yield event
            position = self._end

    async def read_all(
        self, chosen: Selection, start: _Start, reverse: bool
    ) -> AsyncIterator[Event]:
        """The result has all types, tags and correlation ids: only an index could skip them."""
        wanted = self._range(start, reverse)
        by_stream = EventFilter(self._types, None, chosen.prefix, stream=chosen.stream)
        first = min(wanted.stop, self._end) - 1 if reverse else max(wanted.start, self._first)
        async for batch in self._batches(first, reverse):
            events = events_of(self._types, by_stream.select(self._records(batch)))
            for event in reversed(events) if reverse else events:
                if event.position in wanted:
                    yield event

    async def read(self, name: str, start: _Start, reverse: bool) -> AsyncIterator[Event]:
        records = await self._records_of(stream_key(name))
        if not records:
            raise NotFound(f"{self._path} has no stream {name!r}")
        wanted = self._range(start, reverse)
        events = events_of(self._types, filter(is_event, records))
        for event in reversed(events) if reverse else events:
            if (event.version if isinstance(start, int) else event.position) in wanted:
                yield event

    async def _records_of(self, key: bytes) -> list[VersionedRecord]:
        """The records of a stream that are neither deleted nor truncated."""
        kept: list[VersionedRecord] = []
        async for batch in self._batches(self._first):
            cut = truncation_of(batch.body) if batch.header.kind is Kind.COMMAND else None
            if cut is not None and cut.key == key:
                kept = [record for record in kept if record.offset >= cut.before_offset]
            for record in self._records(batch):
                if record.key == key and record.value is None:
                    kept.clear()
                elif record.key == key:
                    kept.append(record)
        return kept

    def _range(self, start: _Start, reverse: bool) -> range:
        """The positions or versions that a read from ``start`` includes."""
        if start is None:
            return range(self._end)
        if isinstance(start, datetime):
            bound: int = self._follower.offset_for_time(time_bound(start, reverse=reverse))
        else:
            bound = start + reverse
        return range(bound) if reverse else range(bound, self._end)

    def _records(self, batch: Batch) -> list[VersionedRecord]:
        if batch.header.kind is not Kind.RECORDS:
            return []
        return decode_versioned(batch.header, batch.body, self._first)

    async def _batches(self, position: int, reverse: bool = False) -> AsyncIterator[Batch]:
        """The batches from the one with ``position`` on."""
        if not self._first <= position < self._end:
            return
        log = self._follower._log
        index = log.index_of_offset(position)
        reads = self._before(index + 1) if reverse else log.stream(index, _READ_BYTES)
        for batches in reads:
            await asyncio.sleep(0)  # the reads block, so Ctrl-C can cancel only here
            for batch in batches:
                yield batch

    def _before(self, index: int) -> Iterator[list[Batch]]:
        while batches := self._follower._log.batches_before(index, _READ_BYTES):
            index = batches[0].header.index
            yield batches[::-1]


Source = TopicSource | DirectorySource
