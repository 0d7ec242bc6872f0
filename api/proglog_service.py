"""``log.v1.Log``, the service of the book "Distributed Services with Go": topic ``default``,
partition 0.

Its clients call GetServers once. They send Produce to the leader, and Consume to the other nodes.
So every node accepts Produce and forwards it to the leader, and any replica serves Consume with the
records that it knows to be committed. The topic is created on first use.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing
from functools import partial
from time import perf_counter
from typing import Final

from quorumlog._base.runtime.metrics import RequestMetrics
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog.api.reading.plain_records import fetched_slices, held_slices
from quorumlog.api.serving import holds
from quorumlog.api.serving.duplex import Duplex, Pause
from quorumlog.api.writing.append_queue import AppendQueue
from quorumlog.api.writing.pipeline import ProducePipeline, Submission, error_of, refused
from quorumlog.errors import (
    OffsetOutOfRange,
    OutcomeUnknown,
    QuorumlogError,
    TopicExists,
)
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.page_slices import PageSlice
from quorumlog.log.format.records import encode_record
from quorumlog.protocol._pb import proglog_pb2
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId
from quorumlog.server.access.callers import Caller
from quorumlog.server.admin.metadata_commands import CATCH_UP_TIMEOUT_S, apply_command
from quorumlog.server.admin.topics import creation
from quorumlog.server.broker.following.cursor import PartitionCursor
from quorumlog.server.broker.leader_relay import LeaderRelay
from quorumlog.server.broker.limits import Limits
from quorumlog.server.broker.response_memory import (
    CallHold,
    Hold,
)
from quorumlog.server.broker.roles.reads import ReadStatusBroker
from quorumlog.server.metadata.proposer import wait_for_metadata
from quorumlog.server.partition.values import Fetch
from quorumlog.types import DEFAULT_TOPIC, RecordData

PARTITION: Final = 0

_POLL_S: Final = 0.02


class ProglogService:
    """The handlers of ``log.v1.Log``."""

    def __init__(
        self,
        broker: ReadStatusBroker,
        relay: LeaderRelay,
        limits: Limits | None = None,
        metrics: RequestMetrics | None = None,
    ) -> None:
        self._broker = broker
        self._metrics = metrics or RequestMetrics()
        self._relay = relay
        self._limits = limits or Limits()
        self._led = ANY_TOPIC
        """The topic whose first election this node has waited for."""

    async def Produce(
        self, request: proglog_pb2.ProduceRequest, caller: Caller
    ) -> proglog_pb2.ProduceResponse:
        topic_id = await self._ensure_topic()
        draft = Draft.of(self._encoded(request), 1)
        ack = await self._relay.append(DEFAULT_TOPIC, PARTITION, draft, topic_id)
        return proglog_pb2.ProduceResponse(offset=ack.base_offset)

    async def ProduceStream(
        self, duplex: Duplex[proglog_pb2.ProduceRequest], caller: Caller
    ) -> AsyncIterator[proglog_pb2.ProduceResponse]:
        """Respond in order. The first error ends the stream."""
        topic_id = await self._ensure_topic()
        queue = AppendQueue(self._relay, DEFAULT_TOPIC, PARTITION, topic_id)
        durations = self._metrics.durations["/log.v1.Log/ProduceStream"]
        pipeline = ProducePipeline(
            duplex, _acknowledgements, self._limits, durations, self._broker.is_crowded
        )

        def accept(request: proglog_pb2.ProduceRequest) -> Pause | None:
            return pipeline.add([self._submit(queue, request)])

        async with aclosing(queue), aclosing(pipeline.responses(accept)) as responses:
            async for response in responses:
                yield response

    async def Consume(
        self, request: proglog_pb2.ConsumeRequest, caller: Caller
    ) -> proglog_pb2.ConsumeResponse:
        """Return the record at the offset. If compaction has removed it, return the next one."""
        offset, max_bytes = request.offset, 1
        topic_id = await self._ensure_topic()
        with holds.until_sent(self._broker.response_memory, caller) as hold:
            while True:
                fetch = await self._cursor_at(topic_id, offset).read(hold, max_bytes, 0.0)
                # The first attempt decodes no other record of the batch.
                for end in (offset + 1, None):
                    for records in fetched_slices(fetch, offset, end):
                        return next(_responses(records))
                offset, max_bytes = fetch.next_offset, self._limits.fetch_bytes
                if offset >= fetch.high_watermark:
                    raise OffsetOutOfRange(offset, fetch.log_start_offset, fetch.high_watermark)
                hold.release()
                await defer_if_long(Work.READ)

    async def ConsumeStream(
        self, request: proglog_pb2.ConsumeRequest, caller: Caller
    ) -> AsyncIterator[proglog_pb2.ConsumeResponse]:
        """Wait for new records at the end of the log. If the offset is beyond the end, wait until
        the log reaches it, as the server of the book does."""
        offset = request.offset
        await self._ensure_topic()
        # If the topic is deleted and created again, these offsets have other records.
        topic_id = self._broker.metadata.topic_id(DEFAULT_TOPIC)
        memory = self._broker.response_memory
        unsent: deque[proglog_pb2.ConsumeResponse] = deque()
        while True:
            with CallHold(memory, kind="plain") as hold:
                fetch = await self._read_from(self._cursor_at(topic_id, offset), hold)
                slices, next_offset = await held_slices(memory, hold, fetch, offset)
                del fetch
                if not slices:
                    offset = max(offset, next_offset)
                while slices:
                    with memory.spare(partial(_drop, slices, unsent, hold)):
                        # Only the encoding of a response remains while it waits for the client.
                        unsent.extend(_responses(slices.popleft()))
                        while unsent:
                            offset = unsent[0].record.offset + 1
                            yield unsent.popleft()

    async def GetServers(
        self, request: proglog_pb2.GetServersRequest, caller: Caller
    ) -> proglog_pb2.GetServersResponse:
        """Return all nodes and the leader: that of the partition, or that of the metadata if the
        topic does not exist yet."""
        metadata = self._broker.metadata
        if metadata.has_topic(DEFAULT_TOPIC):
            group = metadata.partition(DEFAULT_TOPIC, PARTITION).group
            leader = self._broker.partition_status(group).leader
        else:
            leader = self._broker.cluster_status().leader
        return proglog_pb2.GetServersResponse(
            servers=[
                proglog_pb2.Server(id=node.id, rpc_addr=node.address, is_leader=node.id == leader)
                for node in metadata.nodes()
            ]
        )

    def _encoded(self, request: proglog_pb2.ProduceRequest) -> bytes:
        return encode_record(RecordData(request.record.value), self._limits.max_record_bytes)

    def _submit(self, queue: AppendQueue, request: proglog_pb2.ProduceRequest) -> Submission:
        try:
            outcome = queue.append(self._encoded(request))
        except QuorumlogError as error:
            outcome = refused(error)
        return outcome, (DEFAULT_TOPIC, PARTITION), 0, len(request.record.value), perf_counter()

    def _cursor_at(self, topic_id: TopicId, offset: int) -> PartitionCursor:
        place = (DEFAULT_TOPIC, PARTITION, topic_id, offset)
        return PartitionCursor(self._broker, *place, leaders=self._relay, allow_follower=True)

    async def _read_from(self, cursor: PartitionCursor, hold: Hold) -> Fetch:
        """If the cursor is beyond the end, wait for the next records."""
        read = partial(cursor.read, hold, self._limits.fetch_bytes, self._limits.heartbeat_s)
        try:
            return await read()
        except OffsetOutOfRange as error:
            if cursor.offset < error.end:
                raise
            cursor.offset = error.end
        return await read()

    async def _ensure_topic(self) -> TopicId:
        """Create the topic if necessary, and wait until it can be used."""
        if not self._broker.metadata.has_topic(DEFAULT_TOPIC):
            await self._create_topic()
        topic_id = self._broker.metadata.topic_id(DEFAULT_TOPIC)
        if self._led != topic_id:
            await self._first_election()
            self._led = topic_id
        return topic_id

    async def _create_topic(self) -> None:
        metadata = self._broker.metadata
        try:
            await apply_command(self._broker, creation(self._broker, DEFAULT_TOPIC, 0, 0, {}))
        except TopicExists:
            if not await wait_for_metadata(
                metadata, lambda: metadata.has_topic(DEFAULT_TOPIC), CATCH_UP_TIMEOUT_S
            ):
                raise OutcomeUnknown(
                    f"topic {DEFAULT_TOPIC!r} exists, but this node did not receive it in time: "
                    "try again"
                ) from None

    async def _first_election(self) -> None:
        """Wait for the first leader of the new partition, because the clients of the book do not
        retry.

        This happens once per topic, and only if this node has a replica. It polls, because there is
        no event before the replica is open.
        """
        info = self._broker.metadata.partition(DEFAULT_TOPIC, PARTITION)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + CATCH_UP_TIMEOUT_S
        while self._broker.node_id in info.replicas and loop.time() < deadline:
            status = self._broker.partition_status(info.group)
            if status.exact or (status.term and status.leader not in (None, self._broker.node_id)):
                break
            await asyncio.sleep(_POLL_S)


def _acknowledgements(answered: list[Submission]) -> Iterator[proglog_pb2.ProduceResponse]:
    for outcome, *_ in answered:
        if outcome.cancelled() or outcome.exception() is not None:
            raise error_of(outcome)
        yield proglog_pb2.ProduceResponse(offset=outcome.result().base_offset)


def _drop(slices: deque[PageSlice], unsent: deque[proglog_pb2.ConsumeResponse], hold: Hold) -> None:
    slices.clear()
    unsent.clear()
    hold.release()


def _responses(records: PageSlice) -> Iterator[proglog_pb2.ConsumeResponse]:
    for offset, value in zip(records.offsets, records.columns().values(), strict=True):
        response = proglog_pb2.ConsumeResponse()
        record = response.record  # passing a message to the constructor would copy it
        record.offset = offset
        record.value = value or b""
        yield response
