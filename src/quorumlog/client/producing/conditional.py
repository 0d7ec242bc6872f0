"""Implements ``AsyncClient.append_at``: appends that succeed only if the partition ends at a given
offset."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from quorumlog.client.arguments import checked_offset, count_of
from quorumlog.client.client_state import token_field
from quorumlog.client.consuming.fetch_calls import FetchCalls
from quorumlog.client.models import RecordMetadata
from quorumlog.client.producing.accumulator import ProducerIdentity
from quorumlog.client.producing.encoding import encode_within_limit
from quorumlog.client.routing.leader_calls import LeaderCalls
from quorumlog.client.routing.routes import Routes
from quorumlog.client.transport import LOG_SERVICE
from quorumlog.errors import (
    InvalidArgument,
    OutcomeUnknown,
    ProducerForgotten,
    TopicRecreated,
    Unavailable,
    WrongExpectedOffset,
)
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.records import encode_body
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.doubt import Doubt, unserved_write
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId
from quorumlog.types import RecordLike

_IDENTITY_S: Final = 60.0
"""A producer id that was not used for this time is replaced, because the partition may have
forgotten it after retention."""


@dataclass(slots=True)
class _PartitionState:
    """The producer id for a partition, its next sequence number, and an offset that the partition
    has certainly reached. All of it belongs to the topic with ``topic_id``."""

    topic_id: TopicId = ANY_TOPIC
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    identity: ProducerIdentity | None = None
    sequence: int = 0
    used_s: float = 0.0
    known_end: int = 0


class ConditionalAppends:
    """The sender of one client's conditional appends, one at a time for each partition.

    If a response is lost, the same producer id and sequence number are sent again. So the partition
    recognises an append that succeeded. The condition alone would refuse the retry, because the
    partition has grown.

    If the expected offset is beyond the end of the partition, the append is refused here and not
    sent. Otherwise a delayed request could succeed later, after the caller got the error. This
    cannot happen if the expected offset is before the end.
    """

    def __init__(
        self,
        routes: Routes,
        leader_calls: LeaderCalls,
        fetches: FetchCalls,
        new_identity: Callable[[], Awaitable[ProducerIdentity]],
        request_timeout_s: float,
    ) -> None:
        self._routes = routes
        self._leader_calls = leader_calls
        self._fetches = fetches
        self._new_identity = new_identity
        self._request_timeout_s = request_timeout_s
        self._partitions: dict[tuple[str, int], _PartitionState] = {}

    async def append(
        self,
        topic: str,
        partition: int,
        offset: int,
        records: Sequence[RecordLike],
        fencing_token: int | None,
        topic_id: str | None,
    ) -> RecordMetadata:
        """Implement ``AsyncClient.append_at``."""
        checked_offset(offset)
        if not records:
            raise InvalidArgument("records must have at least one record")
        body = await encode_within_limit(self._routes, topic, partial(encode_body, records))
        token = token_field(fencing_token)
        number = count_of(partition, "partition")
        expected_id = self._leader_calls.expected_topic_id(topic, topic_id, offset > 0)
        state = self._partitions.setdefault((topic, number), _PartitionState())
        async with state.turn:
            loop = asyncio.get_running_loop()
            deadline_s = loop.time() + self._request_timeout_s
            while True:
                current = expected_id or await self._leader_calls.topic_id(
                    topic, self._request_timeout_s
                )
                if state.topic_id != current:
                    state.topic_id = current
                    state.identity = None
                    state.known_end = 0
                try:
                    appended = await self._append_next(
                        state, topic, number, offset, body, len(records), token
                    )
                except TopicRecreated:
                    if expected_id or loop.time() >= deadline_s:
                        raise
                    continue
                return appended

    async def _append_next(
        self,
        state: _PartitionState,
        topic: str,
        partition: int,
        offset: int,
        body: bytes,
        record_count: int,
        token: int,
    ) -> RecordMetadata:
        if offset > state.known_end:
            state.known_end = await self._fetches.end(topic, partition, state.topic_id)
            if offset > state.known_end:
                raise WrongExpectedOffset(offset, state.known_end)
        now = asyncio.get_running_loop().time()
        if state.identity is None or now > state.used_s + _IDENTITY_S:
            state.identity, state.sequence = await self._new_identity(), 0
        state.used_s = now
        batch = _batch(body, record_count, state.identity, state.sequence, token)
        return await self._append(state, topic, partition, offset, batch)

    async def _append(
        self, state: _PartitionState, topic: str, partition: int, offset: int, batch: pb.Batch
    ) -> RecordMetadata:
        request = pb.ProduceAtRequest(
            topic=topic, partition=partition, batch=batch, expected_end=offset
        )
        try:
            response = await self._send(request, state.topic_id)
        except WrongExpectedOffset as error:
            # Not appended, and never will be: the next append can use this sequence number.
            state.known_end = max(state.known_end, error.end)
            raise
        except ProducerForgotten as error:
            state.identity = None
            raise OutcomeUnknown(
                f"records of {topic}/{partition} have been deleted since the request, and these "
                "may be among them"
            ) from error
        except Unavailable as error:
            state.identity = None
            raise unserved_write("the records may or may not have been appended", error) from error
        except BaseException:
            # The outcome is unknown, so another batch must not use this sequence number.
            state.identity = None
            raise
        state.sequence += batch.record_count
        state.known_end = max(state.known_end, offset + batch.record_count)
        return RecordMetadata(topic, partition, response.base_offset, response.timestamp_ms)

    async def _send(self, request: pb.ProduceAtRequest, topic_id: TopicId) -> pb.ProduceResponse:
        with Doubt() as doubt:
            try:
                return await self._leader_calls.call(
                    request.topic,
                    request.partition,
                    LOG_SERVICE + "ProduceAt",
                    request,
                    pb.ProduceResponse,
                    self._request_timeout_s,
                    topic_id=topic_id,
                    doubt=doubt,
                )
            except WrongExpectedOffset:
                doubt.resolve()  # the offset has other records, and keeps them
                raise


def _batch(
    body: bytes, count: int, identity: ProducerIdentity, sequence: int, token: int
) -> pb.Batch:
    return pb.Batch(
        body=body,
        record_count=count,
        body_crc=Draft.of(body, count).body_crc,
        producer_id=identity.producer_id,
        producer_epoch=identity.epoch,
        sequence=sequence,
        fencing_token=token,
    )
