"""Implements the calls of ``AsyncClient`` for topics with a key index, also for event stores.

In such a topic, the records of a key have *versions*, and an append can have conditions on them.
All records of a key are in one partition, which these calls find from the key.

An append may be sent several times, for example when a leader fails. Two things keep its result
true:

- One record gets a *record id*. The leader recognizes the id, and does not append it twice.
- A *doubt* (``protocol/doubt.py``) remembers that an earlier attempt may have taken effect, or
  still may. Then a refusal of a later attempt proves nothing, and the call raises
  ``OutcomeUnknown``. The refusal does count if the append has a record id and the doubt is
  *fenced*: the leader has made the earlier attempts invalid, and has not found the id.

Concurrent appends to one partition share a call: ``SharedWrites`` collects them, and passes them to
``_append_all``. An append may begin in the thread of a blocking caller, and ``enter_loop`` moves it
to the event loop.

Reads come in pages, whose number of items adapts to the sizes of the items. Concurrent reads in
one partition share a call too. A read joins only a call that is not sent yet, so it sees every
append that was acknowledged before it began.

Reads share a call through the hint ``ReadKeyRequest.more``, because older relays would refuse a new
method.
"""

import uuid
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from copy import copy
from functools import partial
from itertools import starmap
from typing import Final, NamedTuple, TypeVar, cast

from fastcrc.crc32 import iscsi as crc32c
from google.protobuf.message import Message

from quorumlog.client.arguments import checked_offset, count_of
from quorumlog.client.client_state import checked_token, token_field
from quorumlog.client.producing.encoding import encode_within_limit, has_event_times
from quorumlog.client.routing.leader_calls import LeaderCalls
from quorumlog.client.routing.retry import can_retry
from quorumlog.client.routing.routes import LAYOUT_AGE_S, Routes, TopicLayout
from quorumlog.client.shared_writes import SharedWrites
from quorumlog.client.transport import LOG_SERVICE, MessageT, PeekKey
from quorumlog.errors import (
    ConditionFailed,
    DiskFull,
    FailedCondition,
    FailedOffset,
    InvalidArgument,
    NotFound,
    OutcomeUnknown,
    PermissionDenied,
    QuorumlogError,
    RecordIdReused,
    StaleFencingToken,
    TopicRecreated,
    Unavailable,
    WrongExpectedOffset,
)
from quorumlog.log.format.records import encode_body, record_data
from quorumlog.log.key_index.conditions import shown_expectation
from quorumlog.log.key_index.reading import EncodedRecord, decoded
from quorumlog.log.key_index.versions import RECORD_ID
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.doubt import Doubt, unconfirmed_refusal, unserved_write
from quorumlog.protocol.leader_epochs import forgotten_outcome
from quorumlog.protocol.partitioning import partition_of_key
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId, parse_topic_id
from quorumlog.runtime.call_groups import MAX_GROUP_BYTES, CallGroups, Resuming
from quorumlog.runtime.calling_thread import enter_loop, is_in_loop
from quorumlog.runtime.complete_reads import complete_read
from quorumlog.scalars import as_bytes
from quorumlog.tracing import hooks
from quorumlog.types import (
    LOSS_STEP,
    MAX_GROUPED_READS,
    PAGE_BYTES,
    PRESENT,
    Appended,
    CheckpointMove,
    ExpectedVersions,
    KeyState,
    Offset,
    Receipt,
    RecordData,
    RecordLike,
    VersionedRecord,
)

EVENT_PARTITION: Final = 0
"""The partition of a topic that holds its event store."""

T = TypeVar("T")

_MAX_DOUBTS: Final = 10_000

# Nodes of release 0.2 limit a page only by its number of items, and fail if it exceeds a message.
_FIRST_PAGE: Final = 100
"""Records or keys in the first page of a read. Their sizes decide on the next pages."""
_FITTING_PAGE: Final = 3
"""This number of items always fits into a message: one has at most 4 MiB, and a message 16 MiB."""
_MAX_PAGE_GROWTH: Final = 4
_FULL_PAGE: Final = 1000
"""The most records that a node returns."""

_READ_WAIT_S: Final = 0.005
"""A read waits at most this long for the previous call, which may be waiting for the disk."""
_FIRST_READS: Final = 16
"""With all reads in one call, the client and the node would wait for each other in turn."""
_MAX_OLDER_LEADERS: Final = 1000
_MAX_SHARING_APPENDS: Final = 128
"""A node accepts more in a call, but checks them in one step. A thousand can cost an election."""
_MAX_SHARING_RECORDS: Final = 1000
"""An append with more records fills its call, because it would delay the others."""

_Target = tuple[str, int, TopicId]
"""A topic, a partition and the id of the topic."""


class _Found(NamedTuple):
    """A node's answer to one read. ``limits_bytes``: it also limits a page by its size."""

    records: Sequence[EncodedRecord]
    has_more: bool
    limits_bytes: bool


class RecordPage(NamedTuple):
    """Some records of a key.

    Attributes:
        next_version: the version to continue from. None: there are no more.
        next_count: a suitable ``max_records`` for the next page.
    """

    encoded: Sequence[EncodedRecord]
    next_version: int | None
    next_count: int = 0

    @property
    def records(self) -> list[VersionedRecord]:
        """Decodes them at each use."""
        return list(starmap(decoded, self.encoded))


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

    def __init__(
        self,
        leader_calls: LeaderCalls,
        routes: Routes,
        request_timeout_s: float,
        peek_key: PeekKey | None,
    ) -> None:
        self._peek_key = peek_key
        self._leader_calls = leader_calls
        self._routes = routes
        self._request_timeout_s = request_timeout_s
        resuming = Resuming()
        self._appends = SharedWrites(self._append_all, _MAX_SHARING_APPENDS, resuming)
        self._reads = CallGroups(
            self._read_all,
            MAX_GROUPED_READS,
            resuming,
            max_wait_s=_READ_WAIT_S,
            first_requests=_FIRST_READS,
        )
        self._older_leaders: set[_Target] = set()
        """The partitions whose last response came from a node that takes one read in a call."""
        self._doubts: dict[tuple[str, int, TopicId, bytes], Doubt] = {}
        """The doubts of appends that ended without a result, by topic, partition, topic id and
        record id. If the program repeats such an append, the new call continues with its doubt."""
        self._partition: int | None = None
        self._seen: SeenOffsets | None = None
        self._node_limits_bytes = False
        """Whether the node that has answered the last read also limits a page by its size."""

    def in_partition(self, partition: int, seen: SeenOffsets | None = None) -> "KeyedCalls":
        """Return a copy that looks for every key in ``partition``, however many partitions the
        topic has. Event stores use it. The copy shares its doubts and calls with this object.

        With ``seen``, its reads and conditional appends raise HistoryLost once a record that it has
        read or appended is lost."""
        calls = copy(self)
        calls._partition = partition
        calls._seen = seen
        return calls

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
    ) -> Receipt:
        """Implement ``AsyncClient.append_keyed``."""
        with hooks.tracer.send(topic) as span:
            if expected_end is not None:
                checked_offset(expected_end, "expected_end")
            data = [record_data(record) for record in span.stamp_all(records)]
            if not data:
                raise InvalidArgument("records must have at least one record")
            if not self._routes.keeps_event_times and has_event_times(data):
                await self._leader_calls.require_event_times(topic, self._request_timeout_s)
            record_id = _add_id(data)
            body = await encode_within_limit(self._routes, topic, partial(encode_body, data))
            request = _append_request(topic, body, len(data), conditions, fencing_token)
            if expected_end is not None:
                request.expected_end = expected_end
            if checkpoint is not None:
                request.checkpoint.CopyFrom(_move_message(checkpoint))
            if conditions and self._seen is not None:
                request.seen_offsets.extend(self._seen.highest())
            if partition is None:
                keys = {*conditions, *(each.key for each in data if each.key is not None)}
                send = partial(self._send, request, record_id)
                response = await self._at_keys(topic, keys, topic_id, send)
            else:
                number = count_of(partition, "partition")
                response = await self._send(request, record_id, number, parse_topic_id(topic_id))
            if _is_refusal(response):
                raise _refusal(request, response, conditions)
            span.set_position(partition, response.base_offset)
        if self._seen is not None:
            self._seen.add(response.base_offset + len(data) - 1)
        appended = Appended(
            Offset(response.base_offset), tuple(response.versions), response.is_duplicate
        )
        return Receipt(appended, data, response.timestamp_ms)

    async def _send(
        self, request: pb.AppendKeyedRequest, record_id: bytes, partition: int, topic_id: TopicId
    ) -> pb.AppendKeyedResponse:
        """Send an append to ``partition``, and keep its doubt if the outcome stays unknown."""
        request.partition = partition
        place = request.topic, partition, topic_id, record_id
        if place in self._doubts:
            await enter_loop()  # where no signal can make this call lose the doubt
        doubt = self._doubts.pop(place, None) or Doubt()
        try:
            with doubt:
                return await self._decided(place[:3], request, doubt, has_id=bool(record_id))
        except Unavailable as error:
            # No attempt has had an effect, or the doubt would have replaced this error.
            raise unserved_write("the records may or may not have been appended", error) from error
        except BaseException as error:
            # A cancellation and the exception of a signal handler leave the outcome unknown too.
            is_unknown = isinstance(error, OutcomeUnknown) or not isinstance(error, QuorumlogError)
            if record_id and is_unknown:
                self._doubts[place] = doubt
                if len(self._doubts) > _MAX_DOUBTS:
                    self._doubts.pop(next(iter(self._doubts)), None)
            raise

    async def _decided(
        self,
        target: _Target,
        request: pb.AppendKeyedRequest,
        doubt: Doubt,
        *,
        has_id: bool,
    ) -> pb.AppendKeyedResponse:
        """Send ``request``, and return a response that is true of all its attempts.

        Args:
            has_id: a record has an id. Without one, the leader cannot find the records of an
                earlier attempt, and the append shares no call with others.
        """
        size_bytes = request.ByteSize() if has_id else None
        if has_id and request.batch.record_count > _MAX_SHARING_RECORDS:
            size_bytes = MAX_GROUP_BYTES
        try:
            response = await self._appends.send(target, request, doubt, size_bytes)
        except (RecordIdReused, StaleFencingToken, WrongExpectedOffset):
            if has_id:
                doubt.refused()
            raise
        if response.may_be_forgotten:
            raise forgotten_outcome()
        if doubt.exists and _is_refusal(response) and not (has_id and doubt.is_fenced):
            raise unconfirmed_refusal()
        return response

    async def _append_all(
        self,
        target: _Target,
        requests: Sequence[pb.AppendKeyedRequest],
        doubt: Doubt,
    ) -> Sequence[pb.AppendKeyedResponse | None]:
        """Send appends for one partition in one call, and return their responses in order.

        None means that the node has not answered that append, which then has to be sent alone.
        """
        topic, partition, topic_id = target

        def call(method: str, request: Message, kind: type[MessageT]) -> Awaitable[MessageT]:
            return self._leader_calls.call(
                topic,
                partition,
                LOG_SERVICE + method,
                request,
                kind,
                self._request_timeout_s,
                topic_id=topic_id,
                doubt=doubt,
            )

        if len(requests) == 1:
            return [await call("AppendKeyed", requests[0], pb.AppendKeyedResponse)]
        group = pb.AppendKeyedGroupRequest(topic=topic, partition=partition, appends=requests)
        try:
            response = await call("AppendKeyedGroup", group, pb.AppendKeyedGroupResponse)
        except DiskFull:
            # Release 0.2 also raises this if it has appended the first ones of the group.
            doubt.exists = doubt.exists or not doubt.is_fenced
            raise
        except PermissionDenied as error:
            if error.operation != "delete":
                raise
            return [None] * len(requests)  # only the tombstones among them are denied
        return [response.responses.get(number) for number in range(len(requests))]

    async def read(
        self,
        topic: str,
        key: bytes,
        version: int | None,
        reverse: bool,
        max_records: int,
        min_offset: int,
        topic_id: str | None,
    ) -> RecordPage:
        """Some records of ``key`` from ``version`` on, without those before ``min_offset``.
        ``max_records`` is 0 for the first page of a read without a limit."""
        if version is not None:
            checked_offset(version, "start_version")
        request = pb.ReadKeyRequest(
            topic=topic,
            key=key,
            version=version,
            reverse=reverse,
            max_records=max_records or _FIRST_PAGE,
            min_offset=min_offset,
        )
        if self._seen is not None:
            request.seen_offsets.extend(self._seen.highest())
        if self._peek_key and self._partition is not None and topic_id and not is_in_loop():
            request.partition, request.topic_id = self._partition, parse_topic_id(topic_id)
            if (peeked := self._peek_key(request)) is not None:
                return self._page(request, *peeked)
        try:
            found = await self._at_keys(topic, {key}, topic_id, partial(self._send_read, request))
        except InvalidArgument as error:
            if not _is_too_large(error, request.max_records):
                raise
            return await self.read(
                topic, key, version, reverse, _FITTING_PAGE, min_offset, topic_id
            )
        self._node_limits_bytes = found.limits_bytes
        return self._page(request, found.records, found.has_more)

    def _send_read(
        self, request: pb.ReadKeyRequest, partition: int, topic_id: TopicId
    ) -> Awaitable[_Found]:
        target = request.topic, partition, topic_id
        if target in self._older_leaders:
            return self._reads.send_alone(target, request)
        return self._reads.send(target, request, len(request.key))

    async def _read_all(
        self, target: _Target, requests: Sequence[pb.ReadKeyRequest]
    ) -> Sequence[_Found | None]:
        """As :meth:`_append_all`, for reads. Those beyond the result are sent alone too."""
        _, partition, topic_id = target
        request, *more = requests
        if more:
            request = pb.ReadKeyRequest(more=more)
            request.MergeFrom(requests[0])
        try:
            response = await self._call("ReadKey", request, pb.ReadKeyResponse, partition, topic_id)
        except QuorumlogError as error:
            if not more or can_retry(error) or isinstance(error, NotFound):
                raise
            return ()  # an older node's refusal concerns only the first read
        if response.takes_more:
            self._older_leaders.discard(target)
            if more:
                found = {page.number: _found_in(page) for page in response.pages[:]}
                return [found.get(number) for number in range(len(requests))]
        else:
            if len(self._older_leaders) >= _MAX_OLDER_LEADERS:
                self._older_leaders.clear()
            self._older_leaders.add(target)
        records = [
            (each.record, each.offset, each.timestamp_ms, each.version)
            for each in response.records[:]
        ]
        # Both the stream and the limit came with release 0.3.
        return [_Found(records, response.has_more, limits_bytes=response.has_stream)]

    def _page(
        self, request: pb.ReadKeyRequest, records: Sequence[EncodedRecord], has_more: bool
    ) -> RecordPage:
        """Note that ``records`` were seen, and plan the next request."""
        if records and self._seen is not None:
            _, newest_offset, _, _ = records[0 if request.reverse else -1]
            self._seen.add(newest_offset)
        if not has_more or not records:
            return RecordPage(records, None)
        _, _, _, last_version = records[-1]
        next_version = last_version + (-1 if request.reverse else 1)
        # It grows in steps, because the next records may be far larger.
        fitting_count = _next_count(len(records), sum(len(record) for record, _, _, _ in records))
        next_count = min(fitting_count, _MAX_PAGE_GROWTH * request.max_records)
        return RecordPage(records, next_version if next_version >= 0 else None, next_count)

    async def all_records(self, topic: str, key: bytes, topic_id: str) -> list[EncodedRecord]:
        """The records of ``key``, oldest first, in as few requests as possible."""
        records: list[EncodedRecord] = []
        version: int | None = None
        count = _FULL_PAGE if self._node_limits_bytes else _FIRST_PAGE
        while True:
            page, version, count = await self.read(topic, key, version, False, count, 0, topic_id)
            records += page
            if version is None:
                return records

    @complete_read
    async def records(
        self, topic: str, key: bytes, version: int | None, reverse: bool, topic_id: str | None
    ) -> AsyncGenerator[VersionedRecord, None]:
        """Implement ``AsyncClient.read_key``."""
        count = 0
        while True:
            records, version, count = await self.read(
                topic, key, version, reverse, count, 0, topic_id
            )
            for record in records:
                yield decoded(*record)
            if version is None:
                return

    async def truncate(
        self,
        topic: str,
        key: bytes,
        before_version: int,
        fencing_token: int | None,
        topic_id: str | None,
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

        await self._at_keys(topic, {key}, topic_id, write)

    @complete_read
    async def keys(
        self, topic: str, prefix: bytes, topic_id: str | None
    ) -> AsyncGenerator[bytes, None]:
        """Implement ``AsyncClient.list_keys``."""
        partition = 0
        while partition < (await self._layout(topic)).partitions:
            after, count = None, _FIRST_PAGE
            while True:
                keys, after = await self.key_page(topic, partition, prefix, after, count, topic_id)
                for key in keys:
                    yield key
                if after is None:
                    break
                count = _next_count(len(keys) + 1, sum(map(len, keys)) + len(after))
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
        request = pb.ListKeysRequest(topic=topic, prefix=prefix, after=after, max_keys=max_keys)
        try:
            response = await self._call(
                "ListKeys", request, pb.ListKeysResponse, partition, parse_topic_id(topic_id)
            )
        except InvalidArgument as error:
            if not _is_too_large(error, max_keys):
                raise
            return await self.key_page(topic, partition, prefix, after, _FITTING_PAGE, topic_id)
        return response.keys, response.next_after if response.HasField("next_after") else None

    def _call(
        self,
        method: str,
        request: pb.ReadKeyRequest | pb.ListKeysRequest,
        response_type: type[MessageT],
        partition: int,
        topic_id: TopicId,
    ) -> Awaitable[MessageT]:
        request.partition = partition
        return self._leader_calls.call(
            request.topic,
            partition,
            LOG_SERVICE + method,
            request,
            response_type,
            self._request_timeout_s,
            topic_id=topic_id,
        )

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
        if self._partition is not None:
            return await call(self._partition, parse_topic_id(topic_id))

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


def _found_in(page: pb.KeyedPage) -> _Found:
    columns = page.records[:], page.offsets[:], page.timestamps_ms[:], page.versions[:]
    return _Found(list(zip(*columns, strict=True)), page.has_more, True)


def _is_too_large(error: InvalidArgument, count: int) -> bool:
    """Whether gRPC itself has refused a page of ``count`` items, and a shorter one can help."""
    return not error.is_answer and count > _FITTING_PAGE


def _next_count(count: int, size_bytes: int) -> int:
    """The number of items that fill a page, if they are like ``count`` others of ``size_bytes``."""
    return 1 + PAGE_BYTES * count // (size_bytes + 1)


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


def _append_request(
    topic: str,
    body: bytes,
    record_count: int,
    conditions: ExpectedVersions,
    fencing_token: int | None,
) -> pb.AppendKeyedRequest:
    # The fields are set in place: passing messages to a constructor takes three times as long.
    request = pb.AppendKeyedRequest()
    request.topic = topic
    batch = request.batch
    batch.body, batch.record_count, batch.body_crc = body, record_count, crc32c(body)
    if fencing_token is not None:
        batch.fencing_token = checked_token(fencing_token)
    for key, expected in conditions.items():
        condition = request.conditions.add()
        condition.key = key
        if isinstance(expected, KeyState):
            condition.present = expected is PRESENT
        else:
            condition.version = cast(int, expected)  # only nodes have spans
    return request


def _move_message(move: object) -> pb.CheckpointMove:
    if not isinstance(move, CheckpointMove) or not isinstance(move.name, str):
        raise InvalidArgument(
            f"checkpoint must be a quorumlog.CheckpointMove(name, start, end), not {move!r}"
        )
    start = checked_offset(move.start, "the start of a checkpoint")
    end = checked_offset(move.end, "the end of a checkpoint")
    return pb.CheckpointMove(name=move.name, start=start, end=end)


def _is_refusal(response: pb.AppendKeyedResponse) -> bool:
    return bool(response.failed) or response.HasField("actual_checkpoint")


def _refusal(
    request: pb.AppendKeyedRequest, response: pb.AppendKeyedResponse, conditions: ExpectedVersions
) -> ConditionFailed:
    checkpoint = FailedOffset(request.checkpoint.start, response.actual_checkpoint)
    end = FailedOffset(request.expected_end, response.actual_end)
    return ConditionFailed(
        [_failed(each, conditions) for each in response.failed],
        checkpoint if response.HasField("actual_checkpoint") else None,
        end if response.HasField("actual_end") else None,
    )


def _failed(message: pb.FailedCondition, conditions: ExpectedVersions) -> FailedCondition:
    return FailedCondition(
        message.key,
        shown_expectation(conditions[message.key]),
        message.actual if message.HasField("actual") else None,
    )


def _add_id(records: list[RecordData]) -> bytes:
    """Give one record an id, so that the leader recognizes the request if it is sent again.
    Returns the first id, which is empty if no record has a key.

    The leader finds only the ids of records with a key. A second id would differ if the program
    repeats the call.
    """
    first_keyed = None
    for number, record in enumerate(records):
        if record.key is not None:
            if record.headers and RECORD_ID in record.headers:
                return as_bytes("a record id", record.headers[RECORD_ID])
            if first_keyed is None:
                first_keyed = number
    if first_keyed is None:
        return b""
    first, record_id = records[first_keyed], uuid.uuid4().bytes
    headers = {RECORD_ID: record_id, **(first.headers or {})}
    records[first_keyed] = RecordData(first.value, first.key, headers, timestamp=first.timestamp)
    return record_id
