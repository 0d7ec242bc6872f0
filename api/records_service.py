"""``quorumlog.v1.Records``: a simple API for clients in any language, which any node serves.

Its clients send and receive plain records, and need not know batches, checksums or leaders. This
node does that work for them: it chooses partitions, encodes batches, and reaches the leaders
through a ``LeaderRelay``.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from itertools import count
from typing import Final

from quorumlog.api.reading.topic_reader import TopicReader
from quorumlog.broker.access.callers import Caller
from quorumlog.broker.broker import Broker
from quorumlog.broker.leader_relay import LeaderRelay
from quorumlog.broker.limits import Limits
from quorumlog.broker.metadata.proposer import wait_for_metadata
from quorumlog.broker.values import ProduceAck
from quorumlog.errors import InvalidArgument, OutcomeUnknown, QuorumlogError
from quorumlog.log.format.batch import MAX_RECORDS_PER_BATCH, Draft
from quorumlog.log.format.records import encode_fields
from quorumlog.protocol._pb import plain_pb2 as pb
from quorumlog.protocol.partitioning import partition_of_key
from quorumlog.runtime.scheduler import Work, defer_if_long
from quorumlog.types import MAX_BATCH_BYTES

_NEW_TOPIC_S: Final = 1.0
"""If a node does not know a topic, it waits for the metadata at most this time: another node may
have just created the topic."""

_RECORDS_PER_STEP: Final = 100
"""To ask the scheduler after each record would take as long as to encode it."""


class RecordsService:
    """The handlers of the Records service."""

    def __init__(self, broker: Broker, relay: LeaderRelay, limits: Limits | None = None) -> None:
        self._broker = broker
        self._relay = relay
        self._limits = limits or Limits()
        self._requests = count()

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
        await self._wait_for_topic(request.topic)
        topic_id = self._broker.metadata.topic_id(request.topic)
        chosen = await self._partitions(request)
        drafts = await self._drafts(request, chosen)
        acks = await asyncio.gather(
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
            # As in ReadFiltered.
            with suppress(StopAsyncIteration):
                while True:
                    yield await anext(responses)

    async def ReadFiltered(
        self, request: pb.ReadRequest, caller: Caller
    ) -> AsyncGenerator[pb.ReadResponse]:
        await self._wait_for_topic(request.topic)
        reader = TopicReader(self._broker, self._relay, self._limits, request)
        async with aclosing(reader.responses()) as responses:
            # A loop variable would keep each response while its encoding waits for the client.
            with suppress(StopAsyncIteration):
                while True:
                    yield await anext(responses)

    async def NewProducer(
        self, request: pb.NewProducerRequest, caller: Caller
    ) -> pb.NewProducerResponse:
        producer_id, _ = await self._broker.allocate_producer()
        return pb.NewProducerResponse(producer_id=producer_id)

    async def _wait_for_topic(self, topic: str) -> None:
        metadata = self._broker.metadata
        await wait_for_metadata(metadata, lambda: metadata.has_topic(topic), _NEW_TOPIC_S)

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
                record.event_time_ms if record.HasField("event_time_ms") else None,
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
            errors[partition] = outcome
        else:
            raise outcome
    if not errors:
        return offsets
    in_doubt = (failure for failure in errors.values() if isinstance(failure, OutcomeUnknown))
    error = next(in_doubt, next(iter(errors.values())))
    if not offsets:
        raise error
    raise OutcomeUnknown(
        f"the records for partitions {sorted(offsets)} of {topic} were appended, those for "
        f"{sorted(errors)} were not: {error}"
    ) from error
