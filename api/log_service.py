"""``quorumlog.v1.Log``: the calls of producers and consumers.

A request names one partition, and the client sends it to that partition's leader. This service
forwards nothing: another node responds with ``NotLeader`` and the leader's address. Before a
handler runs, ``serving/methods.py`` has checked permissions and quotas. The handler converts the
request, calls the broker, and converts the result.

A *keyed* append goes to a topic with a key index, and may have conditions on the versions of keys.
Event stores use it. A *group* of appends or reads only sends several in one request: each
succeeds or fails alone. The methods whose names end in ``KeyedStream``, ``GroupStream`` or
``KeyStream`` serve the unary method of that name on a stream that stays open.

The modules of the streams are imported at their first call, because a lone node may get none.
"""

import asyncio
import sys
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Sequence,
)
from contextlib import aclosing, suppress
from functools import cached_property, partial
from typing import TYPE_CHECKING, Final, TypeVar

from quorumlog._base.runtime.metrics import RequestMetrics
from quorumlog._base.runtime.scheduler import Work, defer
from quorumlog._base.runtime.tasks import as_future, gather
from quorumlog._base.runtime.turn_cache import TurnCache
from quorumlog.api.convert import (
    checkpoint_move_of,
    conditions_of,
    draft_of,
    failed_response,
    joinable_appends,
    joinable_checks,
    key_read_of,
    pages_response,
    produce_response,
    query_check_of,
    read_key_response,
    set_ack,
    start_of,
)
from quorumlog.api.reading.fetch_message import FetchMessage
from quorumlog.api.serving import holds
from quorumlog.api.serving.call_streams import one_by_one
from quorumlog.api.serving.duplex import Duplex
from quorumlog.api.writing.write_attempts import in_its_epoch
from quorumlog.errors import (
    ConditionFailed,
    HistoryLost,
    InvalidArgument,
    InvalidBatch,
    QueryConflict,
    QuorumlogError,
    RecordIdReused,
    StaleFencingToken,
    Unavailable,
    UnknownTopic,
    UnreviewedLoss,
    WrongExpectedOffset,
)
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.protocol._pb import quorumlog_pb2
from quorumlog.protocol.doubt import had_no_effect
from quorumlog.protocol.leader_epochs import Admission, MayBeForgotten
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId
from quorumlog.server.access.call_rules import rule_of
from quorumlog.server.access.callers import Caller
from quorumlog.server.access.checked_call import CheckedCall
from quorumlog.server.access.gate import Gate
from quorumlog.server.access.quotas.rates import Rates
from quorumlog.server.broker.limits import MAX_POSITIONS, Limits
from quorumlog.server.broker.response_memory import LATE_S
from quorumlog.server.broker.roles.writes import ReadWriteBroker
from quorumlog.server.partition.keyed_records import KeyedPartition
from quorumlog.server.partition.values import At, GroupedOutcome, KeyedAck
from quorumlog.server.partition.values import Fetch as Fetched
from quorumlog.types import (
    MAX_GROUPED_APPENDS,
    MAX_GROUPED_READS,
    MAX_LISTED_PARTITIONS,
    PAGE_BYTES,
)

if TYPE_CHECKING:
    from quorumlog.api.reading.tail_encoder import TailMessage
    from quorumlog.api.reading.tail_stream import TailServices
    from quorumlog.server.broker.following.cursor import PartitionCursor

_REFUSALS: Final = (
    HistoryLost,
    InvalidArgument,
    InvalidBatch,
    RecordIdReused,
    StaleFencingToken,
    UnreviewedLoss,
    WrongExpectedOffset,
)
"""Errors that concern only one of the appends in an ``AppendKeyedGroup``."""

_SERVICE: Final = "/quorumlog.v1.Log/"

_URGENT_PARTITIONS: Final = 32
"""A request for the offsets or checkpoints of more partitions is work that can wait."""

_MAX_SEEN_OFFSETS: Final = 1000
"""An event store sends one for each billion events, and for each recovery."""

_RECREATION_CHECKS: Final = 20
_RECREATION_CHECK_S: Final = 0.1
"""How often, and at which interval, the metadata is checked for a new topic with the name of a
deleted one."""


_KeyedRequest = (
    quorumlog_pb2.AppendKeyedRequest
    | quorumlog_pb2.AppendKeyedGroupRequest
    | quorumlog_pb2.ReadKeyRequest
    | quorumlog_pb2.GetRecordRequest
    | quorumlog_pb2.ListKeysRequest
    | quorumlog_pb2.TruncateKeyRequest
)
_Listed = TypeVar("_Listed", quorumlog_pb2.ListOffsetsResponse, quorumlog_pb2.Notes)


class LogService:
    """The handlers of the Log service."""

    def __init__(
        self,
        broker: ReadWriteBroker,
        limits: Limits | None = None,
        metrics: RequestMetrics | None = None,
        gate: Gate | None = None,
        rates: Rates | None = None,
    ) -> None:
        self._rates = rates or Rates(broker.known_metadata)
        self._gate = gate or Gate()
        self._broker = broker
        self._memory = broker.response_memory
        self._metrics = metrics or RequestMetrics()
        self._limits = limits or Limits()
        self._messages: TurnCache[tuple[int, int], tuple[Fetched, FetchMessage]] = TurnCache()

    @cached_property
    def _tails(self) -> "TailServices":
        from quorumlog.api.reading.tail_stream import TailServices

        return TailServices(self._broker, self._gate, self._rates, self._limits)

    async def Produce(
        self, request: quorumlog_pb2.ProduceRequest, caller: Caller
    ) -> quorumlog_pb2.ProduceResponse:
        if request.more:
            raise InvalidArgument("only ProduceStream accepts several requests in a message")
        draft = draft_of(request.batch, self._limits)
        outcome = self._broker.produce(
            request.topic,
            request.partition,
            draft,
            request.batch.fencing_token,
            TopicId(request.topic_id),
        )
        return produce_response(await outcome, request.request_id)

    async def ProduceAt(
        self, request: quorumlog_pb2.ProduceAtRequest, caller: Caller
    ) -> quorumlog_pb2.ProduceResponse:
        """Append only if the partition ends at ``request.expected_end``."""
        batch = request.batch
        ack = await self._broker.append_at(
            request.topic,
            request.partition,
            draft_of(batch, self._limits),
            request.expected_end,
            batch.fencing_token,
            TopicId(request.topic_id),
        )
        return produce_response(ack)

    def ProduceStream(
        self, duplex: Duplex[quorumlog_pb2.ProduceRequest], caller: Caller
    ) -> AsyncIterator[quorumlog_pb2.ProduceResponse]:
        from quorumlog.api.writing.produce_stream import METHOD, ProduceStream

        call = CheckedCall(self._gate, METHOD, rule_of(METHOD), caller)
        stream = ProduceStream(self._broker, self._limits, self._metrics, call, self._rates, duplex)
        return stream.responses()

    async def Fetch(self, request: quorumlog_pb2.FetchRequest, caller: Caller) -> FetchMessage:
        cursor = await self._cursor(request, self._topic_id(request), request.allow_follower)
        if request.HasField("search"):
            from quorumlog.log.key_index.search import Search

            cursor.search = Search.of(request.search)
        max_bytes = 0 if request.omit_batches else self._limits.response_bytes(request.max_bytes)
        wait_s = min(request.max_wait_ms / 1000, self._limits.max_wait_s)
        with holds.until_sent(self._memory, caller, holds.purpose_of(caller, self._gate)) as hold:
            return self._message_of(await cursor.read(hold, max_bytes, wait_s), cursor)

    async def Consume(
        self, request: quorumlog_pb2.ConsumeRequest, caller: Caller
    ) -> AsyncIterator[FetchMessage]:
        """Read from an offset on. At the end of the log, the broker waits for new records. The
        client's allowance and the flow control of the connection limit the reading.

        The stream ends if the topic is deleted, even if the client has not passed an id: the same
        offsets have other records in a topic that is created again.
        """
        topic_id = ANY_TOPIC
        try:
            topic_id = self._topic_id(request)
            stream = holds.for_consume(self._memory, request)
            async with aclosing(self._consume(request, topic_id, caller, stream)) as messages:
                async for message in messages:
                    yield message
                    del message  # the next one may wait for memory
        except QuorumlogError as error:
            if topic_id and not request.topic_id:
                raise await self._end_of_stream(request.topic, topic_id, error) from None
            raise

    def Tail(
        self, duplex: Duplex[quorumlog_pb2.TailRequest], caller: Caller
    ) -> AsyncIterator["TailMessage"]:
        """Serve many subscriptions of one client on one stream. Each is like a call of Consume."""
        from quorumlog.api.reading.tail_stream import TailStream

        def consume(request: quorumlog_pb2.ConsumeRequest) -> AsyncGenerator[FetchMessage]:
            stream = holds.SubscriptionHolds(self._memory, scope=duplex)
            return self._consume(request, TopicId(request.topic_id), caller, stream)

        return TailStream(self._tails, duplex, consume, caller).responses()

    def ConsumeSelected(
        self, requests: AsyncIterable[quorumlog_pb2.ConsumeSelectedRequest], caller: Caller
    ) -> AsyncIterator[quorumlog_pb2.ConsumeSelectedResponse]:
        from quorumlog.api.reading.selection_stream import SelectionStream

        purpose = holds.purpose_of(caller, self._gate)
        return SelectionStream(self._broker, self._limits, purpose).responses(requests)

    async def _consume(
        self,
        request: quorumlog_pb2.ConsumeRequest,
        topic_id: TopicId,
        caller: Caller,
        stream: holds.StreamHolds,
    ) -> AsyncGenerator[FetchMessage]:
        """The responses of a Consume call, or of subscriptions of Tail outside a shared tail."""
        topic, rates, heartbeat_s = request.topic, self._rates, self._limits.heartbeat_s
        max_bytes = self._limits.response_bytes(request.max_bytes)
        wait_s = heartbeat_s if request.follow else 0.0
        cursor = await self._cursor(request, topic_id)
        principal = self._gate.principal_of(caller)
        allowance_bytes = request.allowance_bytes or sys.maxsize
        paid_bytes = 0
        while True:
            size_bytes = min(max_bytes, allowance_bytes)
            if rates.are_set:
                size_bytes = rates.read_size(principal, topic, size_bytes)
            # Records that a quota holds back must not delay the client's other topics.
            with stream.next_hold(topic if rates.are_set else None) as hold:
                fetched = await cursor.read(hold, size_bytes, wait_s, heartbeat_s)
                message, read_bytes = self._message_of(fetched, cursor), len(fetched.data)
                del fetched  # the message may wait long, and has a copy
                sent_bytes = len(message.batches)
                if sent_bytes > allowance_bytes:
                    yield message.heartbeat(cursor.offset, withheld_bytes=sent_bytes)
                    return
                if rates.are_set and (read_bytes > paid_bytes or not paid_bytes):
                    turn = rates.book_read(principal, [(topic, read_bytes - paid_bytes)])
                    paid_bytes = read_bytes
                    if turn.wait_s > LATE_S and self._memory.is_pool_full:
                        # Others need the memory, so the records are read again when they are due.
                        message, read_bytes, sent_bytes = message.heartbeat(cursor.offset), 0, 0
                        hold.release()
                    while await turn.is_later_than(heartbeat_s):
                        yield message.heartbeat(cursor.offset)
                paid_bytes = max(paid_bytes - read_bytes, 0)
                stream.hand_over(hold)
                yield message
            cursor.offset = message.next_offset
            is_behind = cursor.offset < message.high_watermark
            del message
            allowance_bytes -= sent_bytes
            if allowance_bytes < sent_bytes or not (request.follow or is_behind):
                return

    async def ListOffsets(
        self, request: quorumlog_pb2.ListOffsetsRequest, caller: Caller
    ) -> quorumlog_pb2.ListOffsetsResponse:
        return await _for_each_partition(request, partial(self._list_offsets, request))

    async def _list_offsets(
        self, request: quorumlog_pb2.ListOffsetsRequest, partition: int
    ) -> quorumlog_pb2.ListOffsetsResponse:
        broker, topic, topic_id = self._broker, request.topic, TopicId(request.topic_id)
        if len(request.count_from) > MAX_POSITIONS:
            raise InvalidArgument(
                f"count_from may have {MAX_POSITIONS} offsets, not {len(request.count_from)}"
            )
        found = await broker.find_offset(topic, partition, start_of(request.start), topic_id)
        if request.producer_id:
            broker.check_producer(topic, partition, request.producer_id, topic_id)
        response = quorumlog_pb2.ListOffsetsResponse(
            offset=found.offset,
            log_start_offset=found.log_start_offset,
            high_watermark=found.high_watermark,
            appended_by_ms=found.appended_by_ms,
            may_have_holes=found.may_have_holes,
        )
        for lost in found.lost:
            response.losses.add(start=lost.start, end=lost.stop)
        if count := request.records_before:
            offset = await broker.start_of_last(topic, partition, count, found.offset, topic_id)
            response.offset, response.is_counted = offset, True
            response.ClearField("appended_by_ms")
        if request.count_from and partition == request.partition:
            unread = await broker.unread(topic, partition, request.count_from[:], topic_id)
            for position, (records, first_offset) in unread.items():
                response.unread[position].records = records
                response.unread[position].first_offset = first_offset
        return response

    async def InitProducer(
        self, request: quorumlog_pb2.InitProducerRequest, caller: Caller
    ) -> quorumlog_pb2.InitProducerResponse:
        producer_id, epoch = await self._broker.allocate_producer()
        return quorumlog_pb2.InitProducerResponse(producer_id=producer_id, producer_epoch=epoch)

    async def Fence(
        self, request: quorumlog_pb2.FenceRequest, caller: Caller
    ) -> quorumlog_pb2.FenceResponse:
        token = await self._broker.client_states.fence(
            request.topic, request.partition, request.token, TopicId(request.topic_id)
        )
        return quorumlog_pb2.FenceResponse(token=token)

    async def SetCheckpoint(
        self, request: quorumlog_pb2.SetCheckpointRequest, caller: Caller
    ) -> quorumlog_pb2.SetCheckpointResponse:
        return await self._set_checkpoint(request)

    async def SetFencedCheckpoint(
        self, request: quorumlog_pb2.SetCheckpointRequest, caller: Caller
    ) -> quorumlog_pb2.SetCheckpointResponse:
        """The same handler under a second name. An older node would ignore the fencing token in
        ``SetCheckpoint``, but refuses a method that it does not know."""
        return await self._set_checkpoint(request)

    async def _set_checkpoint(
        self, request: quorumlog_pb2.SetCheckpointRequest
    ) -> quorumlog_pb2.SetCheckpointResponse:
        ack = await self._broker.client_states.set_checkpoint(
            request.topic,
            request.partition,
            request.name,
            request.offset,
            request.rewind,
            TopicId(request.topic_id),
            request.fencing_token,
            request.consumer_id,
        )
        return quorumlog_pb2.SetCheckpointResponse(
            offset=ack.offset, previous_consumer_id=ack.previous_consumer_id
        )

    async def ForgetCheckpoint(
        self, request: quorumlog_pb2.ForgetCheckpointRequest, caller: Caller
    ) -> quorumlog_pb2.ForgetCheckpointResponse:
        await self._broker.client_states.forget_checkpoint(
            request.topic, request.partition, request.name, TopicId(request.topic_id)
        )
        return quorumlog_pb2.ForgetCheckpointResponse()

    async def GetNotes(
        self, request: quorumlog_pb2.NotesRequest, caller: Caller
    ) -> quorumlog_pb2.Notes:
        """Return the fencing token and the checkpoints of each partition."""
        return await _for_each_partition(request, partial(self._notes, request))

    async def _notes(
        self, request: quorumlog_pb2.NotesRequest, partition: int
    ) -> quorumlog_pb2.Notes:
        client_state = await self._broker.client_states.client_state(
            request.topic, partition, TopicId(request.topic_id)
        )
        return quorumlog_pb2.Notes(
            fencing_token=client_state.fencing_token,
            checkpoints=dict(client_state.checkpoints_of_clients),
        )

    async def AppendKeyed(
        self, request: quorumlog_pb2.AppendKeyedRequest, caller: Caller
    ) -> quorumlog_pb2.AppendKeyedResponse:
        keyed, kind = self._keyed(request), quorumlog_pb2.AppendKeyedResponse
        append = partial(self._append_alone, keyed, request)
        response = await in_its_epoch(keyed.led, request, kind, append)
        response.has_stream = True  # tells the client that it can use AppendKeyedStream
        return response

    async def AppendKeyedGroup(
        self, request: quorumlog_pb2.AppendKeyedGroupRequest, caller: Caller
    ) -> quorumlog_pb2.AppendKeyedGroupResponse:
        if len(request.appends) > MAX_GROUPED_APPENDS:
            raise InvalidArgument(
                f"a group may have {MAX_GROUPED_APPENDS} appends, not {len(request.appends)}"
            )
        keyed, kind = self._keyed(request), quorumlog_pb2.AppendKeyedGroupResponse
        append = partial(self._append_group, keyed, request)
        response = await in_its_epoch(keyed.led, request, kind, append)
        response.has_stream = True
        return response

    def AppendKeyedStream(
        self, requests: AsyncIterable[quorumlog_pb2.AppendKeyedRequest], caller: Caller
    ) -> AsyncIterator[quorumlog_pb2.AppendKeyedResponse]:
        durations = self._metrics.durations[_SERVICE + "AppendKeyedStream"]
        return one_by_one(self.AppendKeyed, requests, caller, durations)

    def AppendKeyedGroupStream(
        self, requests: AsyncIterable[quorumlog_pb2.AppendKeyedGroupRequest], caller: Caller
    ) -> AsyncIterator[quorumlog_pb2.AppendKeyedGroupResponse]:
        durations = self._metrics.durations[_SERVICE + "AppendKeyedGroupStream"]
        return one_by_one(self.AppendKeyedGroup, requests, caller, durations)

    def ReadKeyStream(
        self, requests: AsyncIterable[quorumlog_pb2.ReadKeyRequest], caller: Caller
    ) -> AsyncIterator[quorumlog_pb2.ReadKeyResponse]:
        durations = self._metrics.durations[_SERVICE + "ReadKeyStream"]
        return one_by_one(self.ReadKey, requests, caller, durations)

    async def _append_group(
        self,
        keyed: KeyedPartition,
        request: quorumlog_pb2.AppendKeyedGroupRequest,
        admission: Admission | None,
    ) -> quorumlog_pb2.AppendKeyedGroupResponse:
        """The response leaves out each append that was refused with an error. The client learns
        that error when it sends the append alone."""
        response = quorumlog_pb2.AppendKeyedGroupResponse()
        responses, incarnation = response.responses, self._broker.incarnation
        failure = None
        for number, outcome in enumerate(await self._outcomes(keyed, request, admission)):
            if isinstance(outcome, KeyedAck):
                set_ack(responses[number], outcome, incarnation)
            elif isinstance(outcome, ConditionFailed | QueryConflict | MayBeForgotten):
                responses[number].CopyFrom(failed_response(outcome))
            elif not (isinstance(outcome, Unavailable) or had_no_effect(outcome)):
                raise outcome
            elif not isinstance(outcome, _REFUSALS):
                failure = outcome
        if failure is not None and not responses:
            # The error would say that the call had no effect. That is true only if no append has
            # succeeded.
            raise failure
        return response

    async def _outcomes(
        self,
        keyed: KeyedPartition,
        request: quorumlog_pb2.AppendKeyedGroupRequest,
        admission: Admission | None,
    ) -> Sequence[GroupedOutcome]:
        """Append together if the form of the appends allows it, and otherwise one by one."""
        appends = joinable_appends(request, self._limits, self._broker.incarnation)
        checks = None if appends is None else joinable_checks(request)
        if appends is None or checks is None or _may_have_lost(keyed, request.appends[:]):
            order = asyncio.Lock()
            return await gather(
                *(self._append_keyed(keyed, each, admission, order) for each in request.appends),
                return_exceptions=True,
            )
        token = request.appends[0].batch.fencing_token
        return await keyed.append_together(appends, token, admission, checks)

    async def _append_alone(
        self,
        keyed: KeyedPartition,
        request: quorumlog_pb2.AppendKeyedRequest,
        admission: Admission | None,
    ) -> quorumlog_pb2.AppendKeyedResponse:
        try:
            ack = await self._append_keyed(keyed, request, admission)
        except (ConditionFailed, QueryConflict, MayBeForgotten) as error:
            return failed_response(error)
        response = quorumlog_pb2.AppendKeyedResponse()
        set_ack(response, ack, self._broker.incarnation)
        return response

    async def _append_keyed(
        self,
        keyed: KeyedPartition,
        request: quorumlog_pb2.AppendKeyedRequest,
        admission: Admission | None,
        order: asyncio.Lock | None = None,
    ) -> KeyedAck:
        batch = request.batch
        if batch.producer_id:
            raise InvalidArgument("AppendKeyed takes ids of records, not of a producer")
        _check_not_lost(keyed, request.seen_offsets)
        return await keyed.append(
            draft_of(batch, self._limits),
            conditions_of(request.conditions[:], self._broker.incarnation),
            request.expected_end if request.HasField("expected_end") else None,
            batch.fencing_token,
            checkpoint_move_of(request),
            admission,
            order,
            query_check_of(request),
        )

    def _keyed(self, request: _KeyedRequest) -> KeyedPartition:
        return self._broker.keyed.find(request.topic, request.partition, TopicId(request.topic_id))

    async def ReadKey(
        self, request: quorumlog_pb2.ReadKeyRequest, caller: Caller
    ) -> quorumlog_pb2.ReadKeyResponse:
        if len(request.more) >= MAX_GROUPED_READS:
            raise InvalidArgument(
                f"a request may have {MAX_GROUPED_READS} reads, not {len(request.more) + 1}"
            )
        keyed = self._keyed(request)
        if not request.more:
            _check_not_lost(keyed, request.seen_offsets)
            return read_key_response(await keyed.read(key_read_of(request)))
        requests = [request, *request.more[:]]
        if _may_have_lost(keyed, requests):
            return pages_response({})
        return pages_response(await keyed.read_together([key_read_of(each) for each in requests]))

    async def GetRecord(
        self, request: quorumlog_pb2.GetRecordRequest, caller: Caller
    ) -> quorumlog_pb2.GetRecordResponse:
        found = read_key_response(await self._keyed(request).read_id(request.record_id)).records
        return quorumlog_pb2.GetRecordResponse(record=found[0] if found else None)

    async def ListKeys(
        self, request: quorumlog_pb2.ListKeysRequest, caller: Caller
    ) -> quorumlog_pb2.ListKeysResponse:
        after = request.after if request.HasField("after") else None
        page = await self._keyed(request).keys(request.prefix, after, request.max_keys)
        return quorumlog_pb2.ListKeysResponse(keys=page.keys, next_after=page.next_after)

    async def TruncateKey(
        self, request: quorumlog_pb2.TruncateKeyRequest, caller: Caller
    ) -> quorumlog_pb2.TruncateKeyResponse:
        keyed = self._keyed(request)
        await keyed.truncate(request.key, request.before_version, request.fencing_token)
        return quorumlog_pb2.TruncateKeyResponse()

    async def _end_of_stream(
        self, topic: str, topic_id: TopicId, error: QuorumlogError
    ) -> QuorumlogError:
        """Return the error for a client that has not passed a topic id, when its stream ended with
        ``error``.

        After most errors, such a client would continue at its offset in any topic with this name.
        ``TopicRecreated`` prevents this. So after a deletion, this waits a moment for the creation
        of a new topic.
        """
        for _ in range(_RECREATION_CHECKS):
            try:
                self._broker.known_metadata.partition(topic, 0, topic_id)
            except UnknownTopic as deleted:
                error = deleted
            except QuorumlogError as recreated:
                return recreated
            else:
                return error
            await asyncio.sleep(_RECREATION_CHECK_S)
        return error

    def _topic_id(
        self, request: quorumlog_pb2.FetchRequest | quorumlog_pb2.ConsumeRequest
    ) -> TopicId:
        """Return the topic id in the request, or that of the topic that has the name now."""
        return TopicId(request.topic_id) or self._broker.metadata.topic_id(request.topic)

    async def _cursor(
        self,
        request: quorumlog_pb2.FetchRequest | quorumlog_pb2.ConsumeRequest,
        topic_id: TopicId,
        allow_follower: bool = False,
    ) -> "PartitionCursor":
        from quorumlog.server.broker.following.cursor import PartitionCursor

        broker, topic, partition = self._broker, request.topic, request.partition
        start = start_of(request.start)
        if isinstance(start, At):
            offset = start.offset  # which needs no confirmation of the leadership
        else:
            offset = (await broker.find_offset(topic, partition, start, topic_id)).offset
        wanted = ReadFilter.in_request(request)
        return PartitionCursor(
            broker,
            topic,
            partition,
            topic_id,
            offset,
            allow_follower=allow_follower,
            methods=request.methods,
            wanted=wanted,
            check_bodies=not request.skip_body_check,
        )

    def _message_of(self, fetch: Fetched, cursor: "PartitionCursor") -> FetchMessage:
        """Consumers that got the same ``fetch`` from the broker share its message."""
        key = (id(fetch), cursor.offset)
        shared = self._messages.get(key)
        if shared is None:
            partitions = self._broker.metadata.partition_count(cursor.topic)
            message = FetchMessage.of(fetch, cursor.offset, partitions)
            # With `fetch`, so that no other object gets its id.
            shared = self._messages.put(key, (fetch, message))
        return shared[1]


async def _for_each_partition(
    request: quorumlog_pb2.ListOffsetsRequest | quorumlog_pb2.NotesRequest,
    respond: Callable[[int], Awaitable[_Listed]],
) -> _Listed:
    """The response for the partition of ``request``, with those for its ``more_partitions``. A
    further one is left out if it fails, or if the response is full."""
    others = request.more_partitions
    if not others:
        return await respond(request.partition)
    if len(others) >= MAX_LISTED_PARTITIONS:
        raise InvalidArgument(
            f"a request may name {MAX_LISTED_PARTITIONS} partitions, not {len(others) + 1}"
        )
    more: dict[int, _Listed] = {}
    size_bytes = 0

    async def add(partition: int) -> None:
        nonlocal size_bytes
        if len(others) > _URGENT_PARTITIONS:
            await defer(Work.REQUEST)
        with suppress(QuorumlogError):
            response = await respond(partition)
            size_bytes += response.ByteSize()
            if size_bytes <= PAGE_BYTES:
                more[partition] = response

    # Concurrently, so that the read barriers of a step share the messages to the other nodes.
    first = as_future(respond(request.partition))
    for outcome in await gather(first, *map(add, others), return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome
    response = first.result()
    for partition, other in more.items():
        response.more[partition].CopyFrom(other)
    return response


def _check_not_lost(keyed: KeyedPartition, seen_offsets: Sequence[int]) -> None:
    if len(seen_offsets) > _MAX_SEEN_OFFSETS:
        raise InvalidArgument(
            f"a request may have {_MAX_SEEN_OFFSETS} seen_offsets, not {len(seen_offsets)}"
        )
    keyed.led.check_not_lost(seen_offsets)


def _may_have_lost(
    keyed: KeyedPartition,
    requests: Sequence[quorumlog_pb2.AppendKeyedRequest | quorumlog_pb2.ReadKeyRequest],
) -> bool:
    """Whether :func:`_check_not_lost` refuses one. The others may be of other event stores."""
    try:
        for each in requests:
            _check_not_lost(keyed, each.seen_offsets)
    except (HistoryLost, InvalidArgument):
        return True
    return False
