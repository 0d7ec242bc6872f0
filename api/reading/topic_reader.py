"""Serves ``quorumlog.v1.Records/Read``, which reads the partitions of a topic in one stream."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

from quorumlog.broker.broker import Broker
from quorumlog.broker.leader_relay import LeaderRelay
from quorumlog.broker.limits import Limits
from quorumlog.broker.response_memory import (
    SMALL_BYTES,
    CallHold,
    Hold,
    ResponseMemory,
)
from quorumlog.broker.values import At, Earliest, Fetch, Latest, Since, Start
from quorumlog.errors import (
    CodecUnavailable,
    InvalidArgument,
    InvalidBatch,
    PartitionOutOfRange,
    ProtocolError,
)
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.format.page import pages_of
from quorumlog.log.format.page_slices import PageSlice, slices_of
from quorumlog.log.format.records import parse_plain
from quorumlog.protocol._pb import plain_pb2 as pb
from quorumlog.protocol.topic_id import TopicId
from quorumlog.runtime.scheduler import Work, defer, defer_if_long

_SLICE_BYTES: Final = 128 * 1024
"""So much is converted in one step, unless a single record is larger."""

_POSITION_BYTES: Final = 24
"""What its partition, offset and time add to a record in a response."""

_MAX_EXPANSION: Final = 4
"""Of compressed batches, about this many times the size of a read is kept. The rest is read again.
"""

_FETCHED_BYTES: Final = 8 * 1024 * 1024
"""Approximate size of the data that is read ahead for one call, for all partitions together."""

_LEAST_FETCH_BYTES: Final = 64 * 1024

_PROGRESS_S: Final = 1.0
"""A filtered read reports its position in a partition at most this often, and at its end."""

_Responses = AsyncGenerator[pb.ReadResponse]


class TopicReader:
    """One call of Read. It reads each partition from its leader, even if the leader changes."""

    def __init__(
        self, broker: Broker, relay: LeaderRelay, limits: Limits, request: pb.ReadRequest
    ) -> None:
        """Raises UnknownTopic, TopicRecreated, PartitionOutOfRange, InvalidArgument."""
        self._metadata = broker.metadata
        self._relay = relay
        self._memory = broker.response_memory
        self._heartbeat_s = limits.heartbeat_s
        self._topic = request.topic
        self._topic_id = TopicId(request.topic_id) or self._metadata.topic_id(request.topic)
        self._metadata.partition(request.topic, 0, self._topic_id)
        self._follow = request.follow
        self._wanted = ReadFilter.in_request(request)
        self._next: dict[asyncio.Task[pb.ReadResponse | None], _Responses] = {}
        """For each partition, the task that reads its next response, and its iterator."""
        self._count = self._metadata.partition_count(request.topic)
        self._reads_all = not request.HasField("partition")
        partitions = range(self._count) if self._reads_all else [request.partition]
        self._starts = _starts(request, partitions, self._count)
        self._fetch_bytes = min(
            limits.fetch_bytes, max(_FETCHED_BYTES // len(partitions), _LEAST_FETCH_BYTES)
        )

    async def responses(self) -> _Responses:
        """Iterate over the responses. Close the iterator to stop reading."""
        try:
            for partition, start in self._starts.items():
                self._continue(self._partition(partition, start))
            while self._next:
                done, _ = await asyncio.wait(
                    self._next, timeout=self._heartbeat_s, return_when=asyncio.FIRST_COMPLETED
                )
                if not done:
                    yield pb.ReadResponse()
                while done:
                    task = done.pop()
                    reader, response = self._next.pop(task), task.result()
                    if response is None:
                        continue
                    # No variable may keep the response while its encoding waits for the client.
                    unsent = [response]
                    del task, response
                    with self._continuing(reader):
                        yield unsent.pop()
                self._add_partitions()
        finally:
            for task in self._next:
                task.cancel()
            # The error of one partition has ended the stream. Those of the others are dropped.
            await asyncio.gather(*self._next, return_exceptions=True)
            for reader in self._next.values():
                await reader.aclose()

    @contextmanager
    def _continuing(self, reader: _Responses) -> Iterator[None]:
        """Read ahead during the block, or only after it if the node is short of memory."""
        reads_ahead = not self._memory.is_pool_full
        if reads_ahead:
            self._continue(reader)
        try:
            yield
        finally:
            if not reads_ahead:
                self._continue(reader)

    def _continue(self, reader: _Responses) -> None:
        self._next[asyncio.create_task(_next_of(reader))] = reader

    def _add_partitions(self) -> None:
        """Read partitions that were added to the topic since, from their first record."""
        if self._follow and self._reads_all:
            count = self._metadata.partition_count(self._topic)
            for partition in range(self._count, count):
                self._continue(self._partition(partition, Earliest()))
            self._count = max(count, self._count)

    async def _partition(self, partition: int, start: Start) -> _Responses:
        """Iterate over the records from ``start`` on. Without ``follow``, stop at the present end
        of the partition."""
        topic, topic_id = self._topic, self._topic_id
        end: int | None = None
        if not self._follow:
            end = await self._relay.find_offset(topic, partition, Latest(), topic_id)
        offset = await self._relay.find_offset(topic, partition, start, topic_id)
        now_s = asyncio.get_running_loop().time
        reported, reported_s = offset, now_s()
        is_behind = end is not None
        while end is None or offset < end:
            with CallHold(self._memory, owner=self) as hold:
                if is_behind:  # otherwise another node might send records in vain
                    await hold.reserve(self._fetch_bytes)
                place = (topic, partition, offset)
                fetch = partial(
                    self._relay.fetch, *place, topic_id=topic_id, wanted=self._wanted, hold=hold
                )
                fetched = await hold.read(fetch, offset, self._fetch_bytes, self._heartbeat_s)
                slices, offset = await held_slices(self._memory, hold, fetched, offset, end)
                is_behind = offset < fetched.high_watermark
                del fetched
                while slices:
                    # Half, because a response has several copies until it is sent.
                    yield await _next_response(slices, partition, hold.granted_bytes // 2)
            if (
                self._wanted is not None
                and offset > reported
                and (offset == end or now_s() >= reported_s + _PROGRESS_S)
            ):
                yield pb.ReadResponse(next_offsets={partition: offset})
                reported, reported_s = offset, now_s()


async def _next_of(reader: _Responses) -> pb.ReadResponse | None:
    return await anext(reader, None)


def _starts(
    request: pb.ReadRequest, partitions: "range | list[int]", partition_count: int
) -> dict[int, Start]:
    """Return where to begin in each of ``partitions``."""
    for partition in (*partitions, *request.next_offsets):
        if partition >= partition_count:
            raise PartitionOutOfRange(request.topic, partition, partition_count)
    start: Start
    match request.WhichOneof("start"):
        case "offset":
            if len(partitions) > 1:
                raise InvalidArgument(
                    f"{request.topic} has {partition_count} partitions: set the partition of the "
                    "offset, or use next_offsets"
                )
            start = At(request.offset)
        case "timestamp_ms":
            start = Since(request.timestamp_ms)
        case "latest" if request.latest:
            start = Latest()
        case _:
            start = Earliest()
    known = request.next_offsets
    return {
        partition: At(known[partition]) if partition in known else start for partition in partitions
    }


async def held_slices(
    memory: ResponseMemory, hold: Hold, fetch: Fetch, start: int, end: int | None = None
) -> tuple[deque[PageSlice], int]:
    """Return the first of :func:`fetched_slices`, and the offset after them. For a slow client,
    they take less memory than that iterator, which has several copies of a batch."""
    slices: deque[PageSlice] = deque()
    size_bytes = 0
    next_offset = fetch.next_offset if end is None else min(fetch.next_offset, end)
    # Also without slices: a long run of removed records must not block other tasks.
    await defer_if_long(Work.READ)
    async with memory.converting(fetch):
        try:
            for records in fetched_slices(fetch, start, end):
                if size_bytes >= _MAX_EXPANSION * max(hold.granted_bytes, SMALL_BYTES):
                    next_offset = records.offsets[0]
                    break
                slices.append(records)
                size_bytes += len(records.body)
                await defer_if_long(Work.READ)
        except (ProtocolError, InvalidBatch, CodecUnavailable):
            if not slices:
                raise
            next_offset = slices[-1].offsets[-1] + 1  # the next read begins with the error
    hold.keep(size_bytes)
    return slices, next_offset


def fetched_slices(fetch: Fetch, start: int, end: int | None = None) -> Iterator[PageSlice]:
    """Iterate over the fetched records ``[start, end)``, in slices for one step each."""
    for page in pages_of(bytes(fetch.without_holes(start)), start, end):
        yield from slices_of(page, _SLICE_BYTES, page.next_offset)


async def _next_response(
    slices: deque[PageSlice], partition: int, max_bytes: int
) -> pb.ReadResponse:
    """Take at least one slice. ``max_bytes`` is 0 near the end of the log, where nothing waits."""
    if max_bytes:
        await defer(Work.READ)
    room_bytes = max_bytes - _size_of(slices[0])
    response = _response(slices.popleft(), partition)
    while slices and _size_of(slices[0]) <= room_bytes:
        await defer(Work.READ)
        room_bytes -= _size_of(slices[0])
        try:
            response.MergeFrom(_response(slices[0], partition))
        except InvalidBatch:
            break  # the next call raises it, after these records
        slices.popleft()
    return response


def _size_of(records: PageSlice) -> int:
    return len(records.body) + _POSITION_BYTES * len(records.offsets)


def _response(records: PageSlice, partition: int) -> pb.ReadResponse:
    """Parse the stored records as a response, whose fields have the same numbers, and add where
    each record is. So no Python code copies keys, values or headers."""
    body, offsets, timestamps_ms = records
    stored = parse_plain(body, len(offsets))
    stored.ClearField("key_versions")
    response = pb.ReadResponse.FromString(stored.SerializeToString())
    size_bytes = response.ByteSize()
    response.DiscardUnknownFields()
    if response.ByteSize() < size_bytes:
        # A Kafka header with a null value has a third field, so it has not become a map entry.
        for record, original in zip(response.records, stored.records, strict=True):
            record.headers.update({header.key: header.value for header in original.headers})
    for record, offset, timestamp_ms in zip(response.records, offsets, timestamps_ms, strict=True):
        record.partition = partition
        record.offset = offset
        record.timestamp_ms = timestamp_ms
    return response
