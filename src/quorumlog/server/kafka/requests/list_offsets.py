"""ListOffsets: the start or the end of a partition, or its first record from an event time on.

Consumers send it to the leader to learn where to begin, and tools to compute the lag. The request
has a time for each partition, and some negative times have a meaning (``_Special``). The leader
first confirms that it still leads, because a deposed one would report an old end. With
``read_committed``, the end is the stable offset, and a search from a time finds no aborted record.

Event times need not grow with the offsets, so a search for a time goes through the log from its
start. If no record is that late, the offset in the response is -1.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from enum import IntEnum
from functools import partial
from typing import Final, TypeVar

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions.rules import DESCRIBE
from quorumlog.errors import NotLeader, OffsetOutOfRange, QuorumlogError, Unavailable
from quorumlog.log.filtering.read_filter import ReadFilter, TimeSpan
from quorumlog.log.format.batch import Kind, iterate_batches
from quorumlog.log.format.records import decode_records
from quorumlog.protocol.topic_id import TopicId
from quorumlog.server.broker.translation import NO_METHODS, translated
from quorumlog.server.kafka import holes
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.largest_time import Found, Source
from quorumlog.server.kafka.lookups import confirmed, run_lookups
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.list_offsets import (
    ListOffsetsPartition,
    ListOffsetsPartitionResponse,
    ListOffsetsRequest,
    ListOffsetsResponse,
    ListOffsetsTopicResponse,
)
from quorumlog.server.partition.uploaded import catalog_of, lowest_position_of
from quorumlog.server.partition.values import Earliest, Fetch
from quorumlog.types import Record

T = TypeVar("T")


class _Special(IntEnum):
    """The negative times of a request."""

    LATEST = -1
    EARLIEST = -2
    LARGEST_TIME = -3
    """The first of the records with the largest event time."""
    EARLIEST_LOCAL = -4
    """The first offset that is on the leader's disk."""
    LATEST_UPLOADED = -5
    """The last offset that has reached object storage."""
    EARLIEST_TO_UPLOAD = -6
    """The first offset that waits for its upload, if there is one."""


_FIRST_VERSIONS: Final[dict[int, int]] = {
    _Special.LATEST: 1,
    _Special.EARLIEST: 1,
    _Special.LARGEST_TIME: 7,
    _Special.EARLIEST_LOCAL: 8,
    _Special.LATEST_UPLOADED: 9,
    _Special.EARLIEST_TO_UPLOAD: 11,
}
_NO_OFFSET: Final = -1
_STEP_BYTES: Final = 256 * 1024
"""The size of one read of a search. Other tasks run between two reads."""
_SEARCHES_AT_ONCE: Final = 16


async def _handle(call: Call, request: ListOffsetsRequest) -> ListOffsetsResponse:
    listing = _Listing(call, request.isolation_level)
    response = ListOffsetsResponse()
    lookups = []
    for topic in request.topics:
        of_topic = ListOffsetsTopicResponse(name=topic.name)
        response.topics.append(of_topic)
        for asked in topic.partitions:
            result = ListOffsetsPartitionResponse(
                partition_index=asked.partition_index, timestamp=-1, offset=-1
            )
            of_topic.partitions.append(result)
            lookups.append(partial(listing.look_up, topic.name, asked, result))
    await run_lookups(lookups)
    return response


class _Listing:
    """The lookups of one request, which run concurrently."""

    def __init__(self, call: Call, isolation_level: int) -> None:
        self._call = call
        self._broker = call.node.reads
        self._isolation = holes.isolation_of(isolation_level)
        self._needs_last_record = holes.needs_last_record(call.version, isolation_level)
        self._searches = asyncio.Semaphore(_SEARCHES_AT_ONCE)
        self._has_bucket_failed = False

    async def look_up(
        self, topic: str, asked: ListOffsetsPartition, result: ListOffsetsPartitionResponse
    ) -> None:
        """Write the offset of one partition, or its error code, into ``result``."""
        call = self._call
        partition = asked.partition_index
        time_ms = asked.timestamp
        try:
            await defer_if_long(Work.REQUEST)
            call.topic(DESCRIBE, topic)
            call.check_leader(topic, partition, asked.current_leader_epoch)
            log = await confirmed(
                self._broker.find_offset(topic, partition, Earliest(), isolation=self._isolation)
            )
            offsets = range(log.offset, log.high_watermark)
            if time_ms < 0 and call.version < _FIRST_VERSIONS.get(time_ms, math.inf):
                message = f"version {call.version} does not have the special time {time_ms}"
                raise Refusal(Code.UNSUPPORTED_VERSION, message)
            if time_ms == _Special.EARLIEST:
                # sarama resets a committed offset that is below this one, without a fetch.
                result.offset = lowest_position_of(self._broker.led(topic, partition).replica)
            elif time_ms == _Special.LATEST:
                result.offset = await self._end(topic, partition, offsets)
            elif time_ms >= 0:
                record = await self._search(topic, partition, offsets, time_ms)
                if record is not None:
                    result.offset = record.offset
                    result.timestamp = record.event_time_ms
            elif time_ms == _Special.LARGEST_TIME:
                found = await self._largest_time(topic, partition, offsets)
                if found is not None:
                    result.offset = found.offset
                    result.timestamp = found.time_ms
            else:
                result.offset = self._offset_of_tier(topic, partition, offsets, time_ms)
        except QuorumlogError as error:
            result.error_code = call.failed(error)

    async def _end(self, topic: str, partition: int, offsets: range) -> int:
        """Return the end of a partition. Some clients need it before the offsets that compaction
        has emptied (``kafka/holes.py``)."""
        if self._needs_last_record:
            return await holes.end_of_records(self._call.node, topic, partition, offsets)
        return offsets.stop

    def _offset_of_tier(self, topic: str, partition: int, offsets: range, special: int) -> int:
        """Return where the disk begins, or where object storage ends."""
        if special == _Special.EARLIEST_LOCAL:
            return max(offsets.start, self._broker.local_start(topic, partition))
        catalog = catalog_of(self._broker.led(topic, partition).replica)
        uploaded_end = catalog.recent[-1].next_offset if catalog else 0
        if special == _Special.LATEST_UPLOADED:
            return uploaded_end - 1 if catalog else _NO_OFFSET
        to_upload = range(max(offsets.start, uploaded_end), offsets.stop)
        if to_upload and self._broker.metadata.topic(topic).config._is_tiered:
            return to_upload.start
        return _NO_OFFSET

    async def _largest_time(self, topic: str, partition: int, offsets: range) -> Found | None:
        """Search among the records that a fetch with the same isolation level returns."""
        broker = self._broker
        group = broker.led(topic, partition).group
        topic_id = broker.metadata.topic_id(topic)

        async def spans_from(offset: int) -> list[TimeSpan]:
            await defer_if_long(Work.REQUEST)
            read = partial(broker.time_spans, topic, partition, offset, topic_id)
            return await self._unless_bucket_failed(topic, partition, offset, read)

        async def fetch_from(offset: int, wanted: ReadFilter) -> Fetch:
            await defer_if_long(Work.REQUEST)
            return await self._step(topic, partition, offset, wanted, topic_id)

        async with self._searches:
            source = Source(spans_from, fetch_from)
            return await self._call.node.largest_times.find(group, self._isolation, source, offsets)

    async def _search(
        self, topic: str, partition: int, offsets: range, time_ms: int
    ) -> Record | None:
        """The first record whose event time is not before ``time_ms``."""
        offset = offsets.start
        wanted = ReadFilter(since_ms=time_ms)
        topic_id = self._broker.metadata.topic_id(topic)
        async with self._searches:
            while offset < offsets.stop:
                await defer_if_long(Work.REQUEST)
                try:
                    fetched = await self._step(topic, partition, offset, wanted, topic_id)
                except OffsetOutOfRange as error:
                    if offset >= error.start:
                        raise
                    offset = error.start  # retention has passed the search
                    continue
                fetched = await translated(fetched, NO_METHODS, max_bytes=1)
                # The fetch has applied the filter, so its first record is the result.
                for batch in iterate_batches(fetched.data):
                    if batch.header.kind is Kind.RECORDS:
                        for record in decode_records(batch.header, batch.body, offset):
                            return record
                offset = fetched.next_offset
        return None

    async def _step(
        self, topic: str, partition: int, offset: int, wanted: ReadFilter, topic_id: TopicId
    ) -> Fetch:
        """Read the next batches of a search."""
        fetch = self._broker.fetch
        read = partial(
            fetch,
            topic,
            partition,
            offset,
            _STEP_BYTES,
            0,
            topic_id=topic_id,
            wanted=wanted,
            isolation=self._isolation,
        )
        return await self._unless_bucket_failed(topic, partition, offset, read)

    async def _unless_bucket_failed(
        self, topic: str, partition: int, offset: int, read: Callable[[], Awaitable[T]]
    ) -> T:
        """Carry out a read at ``offset``. A request waits for a silent bucket once, and not once
        for each of its partitions."""
        is_uploaded = offset < self._broker.local_start(topic, partition)
        if is_uploaded and self._has_bucket_failed:
            raise Unavailable("the records are in object storage, which has just failed")
        try:
            return await read()
        except Unavailable as error:
            if is_uploaded and not isinstance(error, NotLeader):
                self._has_bucket_failed = True
            raise


API: Final = Api(ListOffsetsRequest, CHECKED, _handle)
"""The session finds the handler by this. With ``CHECKED``, it checks only the caller's
credentials, and the handler checks the permissions, for example with ``call.topic``."""
