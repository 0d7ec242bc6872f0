"""``quorumlog.v1.Records``: a simple API for clients in any language, which any node serves.

Its clients send and receive plain records, and need not know batches, checksums or leaders. This
node does that work for them: it chooses partitions, encodes batches, and reaches the leaders
through a ``LeaderRelay``.
"""

from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from itertools import count
from typing import Final, TypeVar

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._base.runtime.tasks import gather
from quorumlog._base.scalars import known_ms
from quorumlog.api.reading.plain_records import PlainEncoder, PlainRecords
from quorumlog.api.reading.topic_reader import ReadServices, TopicReader
from quorumlog.errors import (
    InvalidArgument,
    OutcomeUnknown,
    PartitionOutOfRange,
    QuorumlogError,
)
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.format.batch import MAX_RECORDS_PER_BATCH, Draft
from quorumlog.log.format.records import encode_fields
from quorumlog.protocol._pb import plain_pb2 as pb
from quorumlog.protocol.partitioning import partition_of_key
from quorumlog.protocol.topic_id import TopicId
from quorumlog.protocol.wire_errors import in_partition, on_wire
from quorumlog.server.access.callers import Caller
from quorumlog.server.broker.following.tails import SharedTails
from quorumlog.server.broker.leader_relay import LeaderRelay
from quorumlog.server.broker.limits import Limits
from quorumlog.server.broker.roles.reads import ReadBroker
from quorumlog.server.metadata.proposer import wait_for_metadata
from quorumlog.server.partition.values import At, Earliest, Latest, ProduceAck, Since, Start
from quorumlog.types import MAX_BATCH_BYTES

_NEW_TOPIC_S: Final = 1.0
"""If a node does not know a topic, it waits for the metadata at most this time: another node may
have just created the topic."""

_RECORDS_PER_STEP: Final = 100
"""To ask the scheduler after each record would take as long as to encode it."""

_CONCURRENT_PARTITIONS: Final = 64

T = TypeVar("T")


class RecordsService:
    """The handlers of the Records service."""

    def __init__(
        self, broker: ReadBroker, relay: LeaderRelay, limits: Limits | None = None
    ) -> None:
        self._broker = broker
        self._relay = relay
        self._limits = limits or Limits()
        self._requests = count()
        encoder = PlainEncoder(broker.response_memory)
        tails = SharedTails(broker, relay, encoder, self._limits.heartbeat_s)
        self.reading = ReadServices(broker, relay, self._limits, tails)

    async def Append(self, request: pb.AppendRequest, caller: Caller) -> pb.AppendResponse:
        """Append one batch to each partition that gets records, all at the same time. The response
        has the partition and the offset of each record, in the order of the request."""
        if not 1 <= len(request.records) <= MAX_RECORDS_PER_BATCH:
            raise InvalidArgument(
                f"a request must have 1 to {MAX_RECORDS_PER_BATCH} records, not "
                f"{len(request.records)}"
            )
        if bool(request.producer_id) != bool(request.request_number):
            raise InvalidArgument(
                "producer_id and request_number must be set together or not at all"
            )
        topic_id = await self._identify(request.topic)
        chosen = await self._partitions(request)
        drafts = await self._drafts(request, chosen)
        if request.producer_id and len(drafts) > 1:
            # After a partial append, the client could not send the request with a new id.
            check = partial(
                self._relay.check_producer, producer_id=request.producer_id, topic_id=topic_id
            )
            await _in_each(request.topic, drafts, check)
        acks = await gather(
            *(
                self._relay.append(request.topic, partition, draft, topic_id, request.fencing_token)
                for partition, draft in drafts.items()
            ),
            return_exceptions=True,
        )
        next_offsets = _base_offsets(request.topic, dict(zip(drafts, acks, strict=True)))
        response = pb.AppendResponse(keeps_event_times=True)
        for at, partition in enumerate(chosen):
            response.positions.add(partition=partition, offset=next_offsets[partition])
            next_offsets[partition] += 1
            if at % _RECORDS_PER_STEP == _RECORDS_PER_STEP - 1:
                await defer_if_long(Work.BULK_WRITE)
        return response

    async def Read(self, request: pb.ReadRequest, caller: Caller) -> AsyncIterator[pb.ReadResponse]:
        if request.HasField("filter"):
            raise InvalidArgument("Read takes no filter: call ReadFiltered")
        async with aclosing(self.ReadFiltered(request, caller)) as responses:
            # A loop variable would keep each response while its encoding waits for the client.
            with suppress(StopAsyncIteration):
                while True:
                    yield await anext(responses)

    async def ReadFiltered(
        self, request: pb.ReadRequest, caller: Caller
    ) -> AsyncGenerator[pb.ReadResponse]:
        topic, metadata = request.topic, self._broker.metadata
        topic_id = await self._identify(topic, request.topic_id)
        wanted = ReadFilter.in_request(request)
        partition_count = metadata.partition_count(topic)
        starts = _starts(request, partition_count)
        cursor = await self._first_cursor(topic, topic_id, starts)
        unsent = dict(cursor)
        # Only a start at the end cannot be found again after a lost connection. Other reads may
        # have a backlog, and clients take an empty response for its end.
        if any(isinstance(start, Latest) for start in starts.values()):
            yield _response([], unsent, topic_id)
        reads_added = request.follow and not request.HasField("partition")
        reader = TopicReader(self.reading, topic, topic_id, follow=request.follow, wanted=wanted)
        async with aclosing(reader):
            for partition in starts:
                reader.add(partition, At(cursor[partition]) if partition in cursor else Earliest())
            while (taken := await reader.take()) is not None:
                with self._broker.response_memory.spare(reader.drop):
                    yield _response(taken, unsent, topic_id)
                while reads_added and partition_count < metadata.partition_count(topic):
                    reader.add(partition_count, Earliest())
                    partition_count += 1

    async def GetCheckpoint(
        self, request: pb.GetCheckpointRequest, caller: Caller
    ) -> pb.GetCheckpointResponse:
        topic_id = await self._identify(request.topic)
        partitions = range(self._broker.metadata.partition_count(request.topic))
        find = partial(self._relay.checkpoint, name=request.name, topic_id=topic_id)
        found = await _in_each(request.topic, partitions, find)
        offsets = {partition: offset for partition, offset in found.items() if offset is not None}
        return pb.GetCheckpointResponse(next_offsets=offsets, topic_id=topic_id)

    async def CommitCheckpoint(
        self, request: pb.CommitCheckpointRequest, caller: Caller
    ) -> pb.CommitCheckpointResponse:
        topic_id = await self._identify(request.topic, request.topic_id)
        offsets = request.next_offsets
        for partition in offsets:
            self._broker.metadata.partition(request.topic, partition, topic_id)

        def commit(topic: str, at: int) -> Awaitable[None]:
            return self._relay.set_checkpoint(topic, at, request.name, offsets[at], topic_id)

        await _in_each(request.topic, sorted(offsets), commit)
        return pb.CommitCheckpointResponse()

    async def NewProducer(
        self, request: pb.NewProducerRequest, caller: Caller
    ) -> pb.NewProducerResponse:
        producer_id, _ = await self._broker.allocate_producer()
        return pb.NewProducerResponse(producer_id=producer_id)

    async def _identify(self, topic: str, expected_id: int = 0) -> TopicId:
        """Raises UnknownTopic and TopicRecreated."""
        metadata = self._broker.metadata
        await wait_for_metadata(metadata, lambda: metadata.has_topic(topic), _NEW_TOPIC_S)
        topic_id = TopicId(expected_id) or metadata.topic_id(topic)
        metadata.partition(topic, 0, topic_id)
        return topic_id

    async def _first_cursor(
        self, topic: str, topic_id: TopicId, starts: Mapping[int, Start]
    ) -> dict[int, int]:
        """Only the starts that depend on the time of the call need an answer of their leaders. So
        a reader that resumes does not wait for a partition that has none."""

        def find(topic: str, partition: int) -> Awaitable[int]:
            return self._relay.find_offset(topic, partition, starts[partition], topic_id)

        known = {at: start.offset for at, start in starts.items() if isinstance(start, At)}
        asked = [at for at, start in starts.items() if isinstance(start, Latest | Since)]
        return known | await _in_each(topic, asked, find)

    async def _partitions(self, request: pb.AppendRequest) -> Sequence[int]:
        """Return the partition of each record. A request that is sent again gets the same
        partitions, at any node."""
        metadata = self._broker.metadata
        if request.HasField("partition"):
            partition = metadata.partition(request.topic, request.partition).partition
            return [partition] * len(request.records)
        partitions = metadata.partition_count(request.topic)
        if request.producer_id:
            without_key = (request.producer_id + request.request_number) % partitions
        else:
            without_key = next(self._requests) % partitions
        chosen: list[int] = []
        for first in range(0, len(request.records), _RECORDS_PER_STEP):
            await defer_if_long(Work.BULK_WRITE)
            chosen += [
                partition_of_key(record.key, partitions) if record.HasField("key") else without_key
                for record in request.records[first : first + _RECORDS_PER_STEP]
            ]
        return chosen

    async def _drafts(
        self, request: pb.AppendRequest, partitions: Sequence[int]
    ) -> dict[int, Draft]:
        """Return one batch for each partition, with the records in the order of the request."""
        limit_bytes = self._limits.max_record_bytes
        encoded: dict[int, list[bytes]] = {}
        for at, (partition, record) in enumerate(zip(partitions, request.records, strict=True)):
            data = encode_fields(
                record.value if record.HasField("value") else None,
                record.key if record.HasField("key") else None,
                record.headers,
                limit_bytes,
                known_ms(record.event_time_ms) if record.HasField("event_time_ms") else None,
            )
            encoded.setdefault(partition, []).append(data)
            if at % _RECORDS_PER_STEP == _RECORDS_PER_STEP - 1:
                await defer_if_long(Work.BULK_WRITE)
        return {
            partition: replace(
                Draft.of(b"".join(records), len(records)),
                producer_id=request.producer_id,
                producer_epoch=request.request_number,
            )
            for partition, records in encoded.items()
        }


def parse_append(encoded: bytes) -> pb.AppendRequest:
    """Refuse a request that is too large before parsing it."""
    if len(encoded) > MAX_BATCH_BYTES:
        raise InvalidArgument(
            f"the request has {len(encoded)} bytes and the limit is {MAX_BATCH_BYTES}: send its "
            "records in several requests"
        )
    return pb.AppendRequest.FromString(encoded)


def _starts(request: pb.ReadRequest, partition_count: int) -> dict[int, Start]:
    """Return where to begin in each partition that ``request`` reads."""
    partitions = [request.partition] if request.HasField("partition") else range(partition_count)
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


def _response(
    taken: list[PlainRecords], unsent: dict[int, int], topic_id: TopicId
) -> pb.ReadResponse:
    """This empties ``taken``, which would be a further copy while the response waits, and
    ``unsent``, the offsets of the first cursor."""
    response = pb.ReadResponse(next_offsets=unsent, topic_id=topic_id)
    unsent.clear()
    for records in taken:
        response.MergeFromString(records.encoded)
        response.next_offsets[records.partition] = records.next_offset
    taken.clear()
    return response


async def _in_each(
    topic: str, partitions: Iterable[int], call: Callable[[str, int], Awaitable[T]]
) -> dict[int, T]:
    """Return the result of ``call`` for each partition, or raise the first error."""
    results: dict[int, T] = {}
    listed = list(partitions)
    for first in range(0, len(listed), _CONCURRENT_PARTITIONS):
        some = listed[first : first + _CONCURRENT_PARTITIONS]
        outcomes = await gather(*(call(topic, at) for at in some), return_exceptions=True)
        for partition, outcome in zip(some, outcomes, strict=True):
            if isinstance(outcome, BaseException):
                raise in_partition(outcome, topic, partition)
            results[partition] = outcome
    return results


def _base_offsets(topic: str, outcomes: Mapping[int, ProduceAck | BaseException]) -> dict[int, int]:
    """Return the offset of the first record of each partition.

    Raises:
        OutcomeUnknown: only some partitions have certainly appended their records.
        QuorumlogError: no partition has appended any records.
    """
    offsets: dict[int, int] = {}
    errors: dict[int, QuorumlogError] = {}
    for partition, outcome in outcomes.items():
        if isinstance(outcome, ProduceAck):
            offsets[partition] = outcome.base_offset
        elif isinstance(outcome, QuorumlogError):
            errors[partition] = in_partition(on_wire(outcome), topic, partition)
        else:
            raise outcome
    if not errors:
        return offsets
    in_doubt = [each for each in errors.values() if isinstance(each, OutcomeUnknown)]
    permanent = [each for each in errors.values() if not (each.retryable or each in in_doubt)]
    error = (permanent or in_doubt or list(errors.values()))[0]
    if not offsets and not (permanent and in_doubt):
        raise error
    partly = OutcomeUnknown(
        f"the records for partitions {sorted(offsets)} of {topic} were appended, those for "
        f"{sorted(errors)} {'may not have been' if in_doubt else 'were not'}: {error}"
    )
    partly._failed_partition = error._failed_partition
    partly._is_permanent = bool(permanent)
    raise partly from error
