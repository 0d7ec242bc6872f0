"""Appends and reads at the leader of a partition, so that any node can accept a request.

If another node leads, the request is forwarded with ``quorumlog.v1.Log``. Nodes of every release
serve it, and none forwards it again, so a request cannot go in circles.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import cycle
from typing import TYPE_CHECKING, Final, TypeVar

from quorumlog._base.runtime.tasks import Tasks
from quorumlog._shared.net.peer_calls import QUICK_TIMEOUT_S, PeerCalls
from quorumlog.errors import (
    Closed,
    LogFenced,
    NotFound,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    ProducerForgotten,
    QuorumlogError,
    Unavailable,
)
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.compression import readable_methods
from quorumlog.log.key_index.paging import KeyRead
from quorumlog.log.key_index.reading import decoded
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol._pb import table_pb2
from quorumlog.protocol.doubt import Doubt
from quorumlog.protocol.leader_search import LeaderSearch
from quorumlog.protocol.leader_watch import LeaderWatch, Partition, Wait, elected_leaders
from quorumlog.protocol.topic_id import TopicId
from quorumlog.server.broker.response_memory import (
    Hold,
)
from quorumlog.server.broker.roles.cluster import MetadataBroker
from quorumlog.server.broker.roles.writes import ReadWriteBroker
from quorumlog.server.broker.tables import NodeTables
from quorumlog.server.broker.translation import NO_METHODS, translated
from quorumlog.server.partition.values import (
    At,
    Earliest,
    Fetch,
    Latest,
    OffsetInfo,
    ProduceAck,
    Start,
)
from quorumlog.types import VersionedRecord

if TYPE_CHECKING:
    from quorumlog.server.groups.readers import GroupReaders

RETRY_BUDGET_S: Final = 10.0
"""Time limit for finding a leader that responds. It is enough for several elections."""

_SHORTEST_ATTEMPT_S: Final = 0.05

_MAX_OWN_PRODUCERS: Final = 1000
_LAST_NUMBER: Final = (1 << 32) - 2
"""A producer that has reached this request number is replaced. A request uses at most two
numbers."""

_THIS_NODE: Final = ""
"""Stands for the address of this node."""

T = TypeVar("T")


@dataclass(slots=True)
class _Producer:
    """A producer id of this node. It has one request at a time."""

    id: int
    request_number: int = 0


class _WatchedPeers:
    """The ``WatchedCluster`` of a node. For the partitions that it has, it is its own witness."""

    def __init__(self, broker: MetadataBroker, calls: PeerCalls) -> None:
        self._broker = broker
        self._calls = calls

    async def probe(self, address: str) -> pb.Metadata:
        return await self._ask(address, [""])

    def witnesses(self, partition: Partition | None, suspect: str) -> list[str]:
        try:
            replicas = self._broker.metadata.partition(*partition).replicas if partition else ()
        except NotFound:
            return []
        if self._broker.node_id in replicas:
            return [_THIS_NODE]
        nodes = map(self._broker.metadata.node, replicas)
        return [node.address for node in nodes if node is not None and node.address != suspect]

    async def leaders(self, witness: str, topics: Sequence[str]) -> dict[Partition, str]:
        if witness != _THIS_NODE:
            return elected_leaders(await self._ask(witness, topics))
        metadata, leaders = self._broker.metadata, {}
        for topic in topics:
            for each in metadata.topic(topic).partitions:
                status = self._broker.partition_status(each.group)
                leader = metadata.node(status.leader) if status.leader and status.term else None
                if leader is not None:
                    leaders[topic, each.partition] = leader.address
        return leaders

    async def _ask(self, address: str, topics: Sequence[str]) -> pb.Metadata:
        request = pb.MetadataRequest(topics=topics)
        found: pb.Metadata = await self._calls.call(
            address, "GetMetadata", request, QUICK_TIMEOUT_S
        )
        return found


@dataclass(eq=False)
class _Forwarding(LeaderSearch[T]):
    """One request. Without a hint, this node and the ``others`` with a replica take turns."""

    watch: LeaderWatch
    partition: Partition
    others: Sequence[str]
    locally: Callable[[], Awaitable[T]]
    remotely: Callable[[str, float], Awaitable[T]]
    held_s: float
    doubt: Doubt | None

    def __post_init__(self) -> None:
        self._now_s = asyncio.get_running_loop().time
        self._deadline_s = self._now_s() + RETRY_BUDGET_S + self.held_s
        self._turns = cycle((_THIS_NODE, *sorted(self.others, key=self.watch.is_silent)))
        self._wait: Wait | None = None

    def left_s(self) -> float:
        return self._deadline_s - self._now_s()

    async def choose(self, hint: str | None) -> str:
        # A node without a replica keeps naming the preferred leader, even a silent one.
        if hint is None or (self.failed_address == _THIS_NODE and self.watch.is_silent(hint)):
            return next(self._turns)
        if self._wait is not None and self._wait.successor and hint not in self.others:
            return _THIS_NODE  # it leads now, or knows the new replica
        return hint

    def wait_at(self, address: str) -> Wait:
        self._wait = Wait(self.watch if address else None, address, self.partition, self.held_s)
        return self._wait

    async def attempt(self, address: str) -> T:
        """A slow leader gets no retry. The watch moves the call if another node leads."""
        limit_s = max(self.left_s(), _SHORTEST_ATTEMPT_S)
        try:
            async with asyncio.timeout(limit_s):
                return await (self.remotely(address, limit_s) if address else self.locally())
        except TimeoutError:
            raise OutcomeUnknown("the partition has not responded") from None

    async def check_retry(self, address: str, error: QuorumlogError) -> None:
        if self.doubt is not None:
            self.doubt.note(error)
        if not (error.retryable or isinstance(error, OutcomeUnknown | LogFenced)):
            raise self._verdict(error)

    def final_error(self, failure: QuorumlogError) -> QuorumlogError:
        if isinstance(failure, OutcomeUnknown | NotLeader) or type(failure) is Unavailable:
            topic, number = self.partition
            failure = Unavailable(
                f"partition {topic}/{number} has not responded within {RETRY_BUDGET_S:g} s: "
                f"{failure}"
            )
        return self._verdict(failure)

    def _verdict(self, error: QuorumlogError) -> QuorumlogError:
        return (self.doubt or Doubt()).verdict(error)


class LeaderRelay:
    """The way to the leader of any partition, for services whose clients do not look for leaders.
    It retries for :data:`RETRY_BUDGET_S`."""

    def __init__(self, broker: ReadWriteBroker, calls: PeerCalls) -> None:
        self._broker = broker
        self._calls = calls
        self._watch = LeaderWatch(_WatchedPeers(broker, calls), Tasks())
        self._free: list[_Producer] = []
        self._producers = 0

    async def append(
        self, topic: str, partition: int, draft: Draft, topic_id: TopicId, fencing_token: int = 0
    ) -> ProduceAck:
        """Append a batch exactly once, with retries.

        A draft without a producer id gets one of this node, so that retries do not duplicate it.
        ``fencing_token`` is that of :meth:`WriteBroker.produce`.

        Raises:
            OutcomeUnknown: it may have been appended.
            QuorumlogError: it was not appended.
        """
        append = partial(self._append, topic, partition, topic_id, fencing_token)
        if draft.producer_id:
            return await append(draft)
        producer = await self._take_producer()
        try:
            return await append(_with_producer(draft, producer))
        except ProducerForgotten:
            # The partition has deleted records of newer producers, so it refuses older ids.
            producer.id, _ = await self._broker.allocate_producer()
            return await append(_with_producer(draft, producer))
        finally:
            self._free.append(producer)

    async def fetch(
        self,
        topic: str,
        partition: int,
        offset: int,
        max_bytes: int,
        max_wait_s: float,
        topic_id: TopicId,
        wanted: ReadFilter | None = None,
        hold: Hold | None = None,
    ) -> Fetch:
        """Like :meth:`ReadBroker.fetch`, from the leader. No batch has a codec of release 0.4."""
        request = pb.FetchRequest(
            topic=topic,
            partition=partition,
            start=pb.Start(offset=offset),
            max_bytes=max_bytes,
            topic_id=topic_id,
            filter=None if wanted is None else wanted._asdict(),
            methods=readable_methods(),
        )

        now_s = asyncio.get_running_loop().time
        began_s = now_s()

        def wait_s() -> float:
            """A whole wait at the next leader could last beyond the time for retries."""
            return max(max_wait_s - (now_s() - began_s), 0.0)

        async def remotely(address: str, limit_s: float) -> Fetch:
            request.max_wait_ms = int(wait_s() * 1000)
            found = await self._calls.call(address, "Fetch", request, limit_s)
            return Fetch(
                found.batches, found.next_offset, found.log_start_offset, found.high_watermark
            )

        async def locally() -> Fetch:
            read = (topic, partition, offset, max_bytes, wait_s())
            try:
                return await self._broker.fetch(
                    *read, topic_id=topic_id, wanted=wanted, methods=NO_METHODS, hold=hold
                )
            except Closed:
                # The next attempt tells a deleted topic from a replica that has moved.
                raise NotLeader("this node's replica has closed during the read") from None

        fetched = await self.at_leader(
            topic, partition, locally, remotely, topic_id, held_s=max_wait_s
        )
        # Another node sends the batches as they are stored, if this one has their libraries.
        return await translated(fetched, NO_METHODS, max_bytes)

    async def find_offset(self, topic: str, partition: int, start: Start, topic_id: TopicId) -> int:
        return (await self.look_up(topic, partition, start, topic_id)).offset

    async def look_up(
        self, topic: str, partition: int, start: Start, topic_id: TopicId
    ) -> OffsetInfo:
        """Like :meth:`ReadBroker.find_offset`, from the leader."""
        request = pb.ListOffsetsRequest(
            topic=topic, partition=partition, start=_start_message(start), topic_id=topic_id
        )

        async def locally() -> OffsetInfo:
            return await self._broker.find_offset(topic, partition, start, topic_id)

        async def remotely(address: str, limit_s: float) -> OffsetInfo:
            found = await self._calls.call(address, "ListOffsets", request, limit_s)
            return OffsetInfo(
                found.offset,
                found.log_start_offset,
                found.high_watermark,
                found.appended_by_ms if found.HasField("appended_by_ms") else None,
                found.may_have_holes,
                tuple(range(each.start, each.end) for each in found.losses),
            )

        return await self.at_leader(topic, partition, locally, remotely, topic_id)

    async def first_of_key(
        self, topic: str, partition: int, key: bytes, min_offset: int, topic_id: TopicId
    ) -> VersionedRecord | None:
        """The first record of ``key`` from ``min_offset`` on, from the leader."""
        request = pb.ReadKeyRequest(
            topic=topic,
            partition=partition,
            key=key,
            max_records=1,
            min_offset=min_offset,
            topic_id=topic_id,
        )

        async def locally() -> VersionedRecord | None:
            keyed = self._broker.keyed.find(topic, partition, topic_id)
            page = await keyed.read(KeyRead(key, max_records=1, min_offset=min_offset))
            return decoded(*page.records[0]) if page.records else None

        async def remotely(address: str, limit_s: float) -> VersionedRecord | None:
            page = await self._calls.call(address, "ReadKey", request, limit_s)
            if not page.records:
                return None
            first = page.records[0]
            return decoded(first.record, first.offset, first.timestamp_ms, first.version)

        return await self.at_leader(topic, partition, locally, remotely, topic_id)

    async def check_producer(
        self, topic: str, partition: int, producer_id: int, topic_id: TopicId
    ) -> None:
        """Raise ProducerForgotten if the partition is known to have forgotten the producer."""
        check = partial(self._broker.check_producer, topic, partition, producer_id, topic_id)
        if check():
            return
        request = pb.ListOffsetsRequest(
            topic=topic,
            partition=partition,
            start=pb.Start(latest=True),
            topic_id=topic_id,
            producer_id=producer_id,
        )

        async def locally() -> None:
            self._broker.led(topic, partition, topic_id)  # its error names the leader
            check()

        async def remotely(address: str, limit_s: float) -> None:
            await self._calls.call(address, "ListOffsets", request, limit_s)

        await self.at_leader(topic, partition, locally, remotely, topic_id)

    async def checkpoint(
        self, topic: str, partition: int, name: str, topic_id: TopicId
    ) -> int | None:
        """The offset of a checkpoint, or None if the partition does not have it."""
        request = pb.NotesRequest(topic=topic, partition=partition, topic_id=topic_id)

        async def locally() -> int | None:
            state = await self._broker.client_states.client_state(topic, partition, topic_id)
            return dict(state.checkpoints_of_clients).get(name)

        async def remotely(address: str, limit_s: float) -> int | None:
            notes: pb.Notes = await self._calls.call(address, "GetNotes", request, limit_s)
            return notes.checkpoints.get(name)

        return await self.at_leader(topic, partition, locally, remotely, topic_id)

    async def set_checkpoint(
        self, topic: str, partition: int, name: str, offset: int, topic_id: TopicId
    ) -> None:
        """Like :meth:`ClientStateHandler.set_checkpoint`, at the leader."""
        request = pb.SetCheckpointRequest(
            topic=topic, partition=partition, name=name, offset=offset, topic_id=topic_id
        )

        async def locally() -> None:
            await self._broker.client_states.set_checkpoint(
                topic, partition, name, offset, topic_id=topic_id
            )

        async def remotely(address: str, limit_s: float) -> None:
            await self._calls.call(address, "SetCheckpoint", request, limit_s)

        await self.at_leader(topic, partition, locally, remotely, topic_id, doubt=Doubt())

    async def _append(
        self, topic: str, partition: int, topic_id: TopicId, fencing_token: int, draft: Draft
    ) -> ProduceAck:
        async def locally() -> ProduceAck:
            return await self._broker.produce(topic, partition, draft, fencing_token, topic_id)

        async def remotely(address: str, limit_s: float) -> ProduceAck:
            request = pb.ProduceRequest(
                topic=topic,
                partition=partition,
                batch=_batch_message(draft, fencing_token),
                topic_id=topic_id,
            )
            answer = await self._calls.call(address, "Produce", request, limit_s)
            return ProduceAck(answer.base_offset, answer.timestamp_ms)

        return await self.at_leader(topic, partition, locally, remotely, topic_id, doubt=Doubt())

    def group_readers(self, tables: NodeTables) -> "GroupReaders":
        """The way to the tables of all groups and queues. ``tables`` are those of this node."""
        from quorumlog.server.groups.readers import GroupReaders  # few directories need it

        return GroupReaders(self._broker.known_metadata, partial(self._list_keys, tables))

    async def _list_keys(
        self, tables: NodeTables, request: table_pb2.ListRequest
    ) -> table_pb2.ListResponse:
        topic_id = self._broker.metadata.topic_id(request.table)
        request.direct, request.topic_id = True, topic_id

        async def locally() -> table_pb2.ListResponse:
            server = await tables.served(request.table, topic_id)
            return await server.list(request)

        return await self.at_leader(
            request.table,
            0,
            locally,
            lambda address, limit_s: self._calls.call(address, "List", request, limit_s),
            topic_id,
        )

    async def at_leader(
        self,
        topic: str,
        partition: int,
        locally: Callable[[], Awaitable[T]],
        remotely: Callable[[str, float], Awaitable[T]],
        topic_id: TopicId,
        held_s: float = 0.0,
        doubt: Doubt | None = None,
    ) -> T:
        """Return the result of ``locally`` if this node leads, otherwise that of ``remotely``.

        This follows ``NotLeader`` errors that name the leader. If none does, or if that node does
        not respond, all replicas are tried in turn. A write needs a ``doubt``.
        """
        others = self._other_replicas(topic, partition, topic_id)
        place = topic, partition
        return await _Forwarding(self._watch, place, others, locally, remotely, held_s, doubt).run()

    def _other_replicas(self, topic: str, partition: int, topic_id: TopicId) -> list[str]:
        metadata = self._broker.metadata
        replicas = metadata.partition(topic, partition, topic_id).replicas
        nodes = [metadata.node(node) for node in replicas if node != self._broker.node_id]
        return [node.address for node in nodes if node is not None]

    async def _take_producer(self) -> _Producer:
        """Return the free producer that was used last, so that few are in use."""
        if self._free and self._free[-1].request_number < _LAST_NUMBER:
            return self._free.pop()
        if self._free:
            self._free.pop()
            self._producers -= 1
        if self._producers >= _MAX_OWN_PRODUCERS:
            raise Overloaded(
                f"{_MAX_OWN_PRODUCERS} append requests are already in progress, which is the "
                "limit: try again later"
            )
        self._producers += 1
        try:
            producer_id, _ = await self._broker.allocate_producer()
        except BaseException:
            self._producers -= 1
            raise
        return _Producer(producer_id)


def _with_producer(draft: Draft, producer: _Producer) -> Draft:
    producer.request_number += 1
    return replace(draft, producer_id=producer.id, producer_epoch=producer.request_number)


def _batch_message(draft: Draft, fencing_token: int) -> pb.Batch:
    return pb.Batch(
        body=bytes(draft.body),
        record_count=draft.record_count,
        body_crc=draft.body_crc,
        codec=draft.codec,
        producer_id=draft.producer_id,
        producer_epoch=draft.producer_epoch,
        sequence=draft.sequence,
        fencing_token=fencing_token,
    )


def _start_message(start: Start) -> pb.Start:
    match start:
        case At(offset):
            return pb.Start(offset=offset)
        case Earliest():
            return pb.Start(earliest=True)
        case Latest():
            return pb.Start(latest=True)
        case _:
            return pb.Start(timestamp_ms=start.timestamp_ms)
