"""Implements the calls of ``AsyncClient`` for topics with a key index.

In such a topic, an append can have conditions on the versions of keys. All records of a key are in
one partition, which these calls find from the key. ``keyed_appends.py`` and ``keyed_reads.py`` make
the calls to that partition. An event store knows its partition, and uses them directly.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Final, TypeVar

from quorumlog._base.runtime.call_groups import Resuming
from quorumlog._base.runtime.complete_reads import complete_read
from quorumlog.client.arguments import checked_offset, count_of
from quorumlog.client.client_state import token_field
from quorumlog.client.keyed_appends import AppendCalls
from quorumlog.client.keyed_reads import ReadCalls
from quorumlog.client.routing.leader_calls import LeaderCalls
from quorumlog.client.routing.routes import LAYOUT_AGE_S, Routes, TopicLayout
from quorumlog.client.transport import LOG_SERVICE
from quorumlog.errors import (
    InvalidArgument,
    TopicRecreated,
)
from quorumlog.log.key_index.key_reads import AsyncKeyReads
from quorumlog.log.key_index.paging import (
    FIRST_PAGE_RECORDS,
    KeyCursor,
    KeyRead,
    RecordPage,
    fitting_count,
)
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.partitioning import partition_of_key
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId, parse_topic_id
from quorumlog.tracing import hooks
from quorumlog.types import (
    LOSS_STEP,
    Appended,
    CheckpointMove,
    ExpectedVersions,
    RecordLike,
    VersionedRecord,
)

EVENT_PARTITION: Final = 0
"""The partition of a topic that holds its event store."""

T = TypeVar("T")


class SeenOffsets:
    """A few offsets of one partition, of which one is lost if any seen record is.

    Versions are given out again after a recovery, but offsets are not. So the requests that rely on
    versions carry these offsets, and the leader checks them.

    A loss reaches from some offset to a multiple of ``LOSS_STEP``, so the highest offset between
    two multiples stands for the others. The highest of all would not do: it may be of a new record.
    """

    def __init__(self) -> None:
        self._highest: dict[int, int] = {}

    def add(self, offset: int) -> None:
        step = offset // LOSS_STEP
        if offset > self._highest.get(step, -1):
            self._highest[step] = offset

    def highest(self) -> list[int]:
        return list(self._highest.values())


class KeyedCalls:
    """The appends, reads and listings by key of one client."""

    def __init__(self, leader_calls: LeaderCalls, routes: Routes, request_timeout_s: float) -> None:
        self._leader_calls = leader_calls
        self._routes = routes
        self._request_timeout_s = request_timeout_s
        resuming = Resuming()
        self.appends = AppendCalls(leader_calls, routes, request_timeout_s, resuming)
        self.reads = ReadCalls(leader_calls, request_timeout_s, resuming)

    async def append(
        self,
        topic: str,
        records: Iterable[RecordLike],
        conditions: ExpectedVersions,
        expected_end: int | None,
        partition: int | None,
        fencing_token: int | None,
        topic_id: str | None,
        checkpoint: CheckpointMove | None,
    ) -> Appended:
        """Implement ``AsyncClient.append_keyed``."""
        with hooks.tracer.send(topic) as span:
            if expected_end is not None:
                checked_offset(expected_end, "expected_end")
            stamped = span.stamp_all(records)
            append = await self.appends.encode(topic, stamped, conditions, fencing_token)
            if expected_end is not None:
                append.request.expected_end = expected_end
            if checkpoint is not None:
                append.request.checkpoint.CopyFrom(_move_message(checkpoint))
            send = partial(self.appends.send, append)
            if partition is None:
                keys = {*conditions, *(each.key for each in append.records if each.key is not None)}
                receipt = await self._at_keys(topic, keys, topic_id, send)
            else:
                receipt = await send(count_of(partition, "partition"), parse_topic_id(topic_id))
            span.set_position(partition, receipt.appended.offset)
        return receipt.appended

    def reads_of(self, topic: str, topic_id: str | None) -> AsyncKeyReads:
        return AsyncKeyReads(partial(self.read, topic, topic_id))

    def records(
        self, topic: str, key: bytes, version: int | None, reverse: bool, topic_id: str | None
    ) -> AsyncGenerator[VersionedRecord, None]:
        """Implement ``AsyncClient.read_key``."""
        cursor = KeyCursor(key, version, reverse=reverse, is_whole=False)
        return self.reads_of(topic, topic_id).records(cursor)

    async def read(self, topic: str, topic_id: str | None, read: KeyRead) -> RecordPage:
        """Read one page in the partition of the key."""
        checked_offset(read.version, "start_version")
        send = partial(self.reads.read, topic, read=read)
        return await self._at_keys(topic, {read.key}, topic_id, send)

    async def truncate(
        self,
        topic: str,
        key: bytes,
        before_version: int,
        fencing_token: int | None,
        topic_id: str | None,
        partition: int | None = None,
    ) -> None:
        """Implement ``AsyncClient.truncate_key``."""
        checked_offset(before_version, "before_version")
        request = pb.TruncateKeyRequest(
            topic=topic,
            key=key,
            before_version=before_version,
            fencing_token=token_field(fencing_token),
        )

        async def write(partition: int, expected_id: TopicId) -> None:
            request.partition = partition
            await self._leader_calls.write(
                topic,
                partition,
                LOG_SERVICE + "TruncateKey",
                request,
                pb.TruncateKeyResponse,
                self._request_timeout_s,
                expected_id,
            )

        if partition is None:
            await self._at_keys(topic, {key}, topic_id, write)
        else:
            await write(partition, parse_topic_id(topic_id))

    @complete_read
    async def keys(
        self, topic: str, prefix: bytes, topic_id: str | None
    ) -> AsyncGenerator[bytes, None]:
        """Implement ``AsyncClient.list_keys``."""
        partition = 0
        while partition < (await self._layout(topic)).partitions:
            after, count = None, FIRST_PAGE_RECORDS
            while True:
                keys, after = await self.key_page(topic, partition, prefix, after, count, topic_id)
                for key in keys:
                    yield key
                if after is None:
                    break
                count = fitting_count(len(keys) + 1, sum(map(len, keys)) + len(after))
            partition += 1

    async def key_page(
        self,
        topic: str,
        partition: int,
        prefix: bytes,
        after: bytes | None,
        max_keys: int,
        topic_id: str | None,
    ) -> tuple[Sequence[bytes], bytes | None]:
        """Some keys of a partition, and ``after`` for the next ones; None: there are no more."""
        request = pb.ListKeysRequest(
            topic=topic, partition=partition, prefix=prefix, after=after, max_keys=max_keys
        )
        response = await self._leader_calls.call(
            topic,
            partition,
            LOG_SERVICE + "ListKeys",
            request,
            pb.ListKeysResponse,
            self._request_timeout_s,
            topic_id=parse_topic_id(topic_id),
        )
        return response.keys, response.next_after if response.HasField("next_after") else None

    async def _layout(self, topic: str) -> TopicLayout:
        # As in a producer, keys follow the partitions that were added.
        layout = self._routes.recent_layout(topic, LAYOUT_AGE_S)
        return layout or await self._leader_calls.identify(topic, self._request_timeout_s)

    async def _at_keys(
        self,
        topic: str,
        keys: set[bytes],
        topic_id: str | None,
        call: Callable[[int, TopicId], Awaitable[T]],
    ) -> T:
        """Make ``call`` with the partition of ``keys``, and the id of the topic that it was
        computed for.

        The node checks that id. A topic that was created again can have another number of
        partitions, so the keys may belong to another partition there.
        """

        def work(layout: TopicLayout) -> Awaitable[T]:
            return call(_partition_of(topic, layout, keys), layout.id)

        expected_id = parse_topic_id(topic_id)
        layout = await self._layout(topic)
        if expected_id in (ANY_TOPIC, layout.id):
            try:
                return await work(layout)
            except TopicRecreated:
                if expected_id:
                    raise
        # The known layout is of another topic with this name, so ask the cluster for the present
        # one.
        return await self._leader_calls.in_one_topic(
            topic, expected_id, self._request_timeout_s, work
        )


def _partition_of(topic: str, layout: TopicLayout, keys: set[bytes]) -> int:
    """The partition of all ``keys``. Raises InvalidArgument if they have several, or if there
    are no keys and several partitions."""
    if not keys and layout.partitions > 1:
        raise InvalidArgument(
            f"records without a key can go to any of the {layout.partitions} partitions of "
            f"{topic}: name the partition"
        )
    partitions = {partition_of_key(key, layout.partitions) for key in keys} or {0}
    if len(partitions) != 1:
        raise InvalidArgument(
            f"one append can only write and check keys of one partition, and these are in "
            f"{len(partitions)}: use a topic with one partition, or name the partition"
        )
    return partitions.pop()


def _move_message(move: object) -> pb.CheckpointMove:
    if not isinstance(move, CheckpointMove) or not isinstance(move.name, str):
        raise InvalidArgument(
            f"checkpoint must be a quorumlog.CheckpointMove(name, start, end), not {move!r}"
        )
    start = checked_offset(move.start, "the start of a checkpoint")
    end = checked_offset(move.end, "the end of a checkpoint")
    return pb.CheckpointMove(name=move.name, start=start, end=end)
