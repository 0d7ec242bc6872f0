"""Serves ``quorumlog.v1.Records/Read``, which reads the partitions of a topic in one stream."""

import asyncio
from collections.abc import AsyncGenerator, Iterator
from itertools import chain
from typing import Final

from quorumlog.broker.broker import Broker
from quorumlog.broker.leader_relay import LeaderRelay
from quorumlog.broker.limits import Limits
from quorumlog.broker.values import At, Earliest, Fetch, Latest, Since, Start
from quorumlog.errors import InvalidArgument, PartitionOutOfRange
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.format.batch import Kind, iterate_batches
from quorumlog.log.format.records import decode_records
from quorumlog.protocol._pb import plain_pb2 as pb
from quorumlog.protocol.topic_id import TopicId
from quorumlog.types import Record

_MESSAGE_BYTES: Final = 1024 * 1024
"""Maximum size of a response, unless a single record is larger. The default limit of gRPC clients
is 4 MiB."""

_HEADER_FRAMING_BYTES: Final = 6

_MESSAGE_RECORDS: Final = 2000
"""Maximum number of records of a response. They take some milliseconds to encode, without a turn
for other tasks."""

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
                for task in done:
                    reader = self._next.pop(task)
                    response = task.result()
                    if response is not None:
                        self._continue(reader)
                        yield response
                self._add_partitions()
        finally:
            for task in self._next:
                task.cancel()
            # The error of one partition has ended the stream. Those of the others are dropped.
            await asyncio.gather(*self._next, return_exceptions=True)
            for reader in self._next.values():
                await reader.aclose()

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
        while end is None or offset < end:
            fetch = await self._relay.fetch(
                topic,
                partition,
                offset,
                self._fetch_bytes,
                self._heartbeat_s,
                topic_id,
                self._wanted,
            )
            for response in _messages(fetch, partition, offset, end):
                yield response
            # A long run of removed records has no response, and must not block other tasks.
            await asyncio.sleep(0)
            offset = fetch.next_offset if end is None else min(fetch.next_offset, end)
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


def records_of(fetch: Fetch, start: int) -> Iterator[Record]:
    """Iterate over the fetched records from offset ``start`` on."""
    return chain.from_iterable(
        decode_records(batch.header, batch.body, start)
        for batch in iterate_batches(fetch.data)
        # The response of another node can have GAP batches.
        if batch.header.kind is Kind.RECORDS
    )


def _messages(
    fetch: Fetch, partition: int, start: int, end: int | None
) -> Iterator[pb.ReadResponse]:
    """Iterate over responses with the records from ``start`` until before ``end``, each small
    enough for every client."""
    response = pb.ReadResponse()
    size_bytes = 0
    for record in records_of(fetch, start):
        if end is not None and record.offset >= end:
            break
        size_bytes += _size_of(record)
        if response.records and (
            size_bytes > _MESSAGE_BYTES or len(response.records) == _MESSAGE_RECORDS
        ):
            yield response
            response = pb.ReadResponse()
            size_bytes = _size_of(record)
        message = response.records.add(
            key=record.key,
            value=record.value,
            headers=record.headers,
            partition=partition,
            offset=record.offset,
            timestamp_ms=record.timestamp_ms,
        )
        if type(record) is not Record:  # its producer gave a time
            message.event_time_ms = record.event_time_ms
    if response.records:
        yield response


def _size_of(record: Record) -> int:
    size_bytes = len(record.value or b"") + len(record.key or b"")
    if record.headers:
        size_bytes += sum(
            len(name.encode()) + len(value) + _HEADER_FRAMING_BYTES
            for name, value in record.headers.items()
        )
    return size_bytes
