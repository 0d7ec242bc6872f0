"""Produce: appends one batch to each of some partitions that this node leads.

With ``acks``, a producer says what the response waits for in Kafka: 1 for the leader, and -1 for
all replicas that are in sync. Both wait for the commit by a majority here. With 0, there is no
response.

A request has two steps, so that a producer can have several in flight:

1. Each batch is checked and appended. The next request of the connection waits for this, which
   keeps the batches in order. The first batch of a transaction in a partition also waits for the
   coordinator (``transactions/confirmations.py``).
2. The response waits for the commits, while the next requests are already handled.
"""

import asyncio
from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions.rules import WRITE
from quorumlog.errors import (
    DiskFull,
    InvalidArgument,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    ProtocolError,
    QuorumlogError,
    RecordTooLarge,
)
from quorumlog.log.key_index.appends import DeletesStreams
from quorumlog.protocol.names import MAX_NAME_CHARACTERS
from quorumlog.server.access import denials
from quorumlog.server.access.call_rules import STORED
from quorumlog.server.kafka.appending import Confirm
from quorumlog.server.kafka.batches import incoming
from quorumlog.server.kafka.call import CHECKED, Api, Call, Later
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.transactions.confirmations import Confirmations
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.produce import (
    PartitionProduceData,
    PartitionProduceResponse,
    ProduceRequest,
    ProduceResponse,
    TopicProduceResponse,
)
from quorumlog.server.partition.uploaded import start_of
from quorumlog.server.partition.values import ProduceAck

_NO_ACKS: Final = 0
_LEADER_ACKS: Final = 1
_ALL_ACKS: Final = -1
_ALLOWED_ACKS: Final = (_ALL_ACKS, _NO_ACKS, _LEADER_ACKS)

_NO_ERROR: Final = 0
_NO_OFFSET: Final = -1

ROOM_WAIT_S: Final = 25.0
"""How long a request waits for *room*: until the partition and the disk accept a batch again.
Clients give up after 30 s, and should learn why."""
ROOM_WAIT_WITHOUT_ACKS_S: Final = 600.0
"""With ``acks=0``, a client repeats nothing: a refusal loses its records."""

_Outcome = asyncio.Future[ProduceAck] | QuorumlogError
"""The future of a batch's commit, or the reason why the batch was not appended."""


class _Produce(Later):
    """One request. After step 1, it keeps none of the records."""

    __slots__ = ("_acks", "_arrived_s", "_confirmations", "_outcomes", "_topics")

    def __init__(self, call: Call, request: ProduceRequest) -> None:
        self.call = call
        self.commits = []
        self.batches = 0
        self._acks = request.acks
        self._arrived_s = call.peer.now() - call.peer.hold.waited_s
        self._topics: list[TopicProduceResponse] = []
        self._outcomes: list[tuple[str, PartitionProduceResponse, _Outcome, bool]] = []
        """For each batch: its topic, its entry in the response, its outcome, and whether the topic
        has ``LogAppendTime``, so that the response names the time of the records."""
        self._confirmations = None
        if request.transactional_id is not None:
            self._confirmations = Confirmations(call, request, request.transactional_id)

    @classmethod
    async def handle(cls, call: Call, request: ProduceRequest) -> Later:
        """Do step 1, and return step 2."""
        self = cls(call, request)
        try:
            for topic in request.topic_data:
                results: list[PartitionProduceResponse] = []
                self._topics.append(TopicProduceResponse(topic.name, results))
                for data in topic.partition_data:
                    results.append(await self._append(topic.name, data))
                self.batches += len(results) or 1
        finally:
            if self._confirmations is not None:
                self._confirmations.close()
                self._confirmations = None  # it has the request
        self.batches = self.batches or 1

        # As in Kafka, the timeout begins after the append, and only limits the wait for followers.
        timeout_s = call.node.limits.max_wait_s
        if request.acks == _ALL_ACKS and request.timeout_ms / 1000 < timeout_s:
            timeout_s = request.timeout_ms / 1000
        self.deadline_s = call.peer.now() + timeout_s
        return self

    async def _append(self, topic: str, data: PartitionProduceData) -> PartitionProduceResponse:
        """Append the batch of one partition, and return its entry, which step 2 completes.

        Raises ProtocolError. Other errors concern only this partition.
        """
        call, records = self.call, data.records or b""
        node = call.node
        await defer_if_long(Work.BULK_WRITE)
        form, rules = node.topic_rules.of(topic)
        outcome: _Outcome
        try:
            if self._acks not in _ALLOWED_ACKS:
                message = f"acks must be -1, 0 or 1, not {self._acks}"
                raise Refusal(Code.INVALID_REQUIRED_ACKS, message)
            call.check((WRITE, STORED, topic))
            if len(topic) > MAX_NAME_CHARACTERS:  # the connection would remember it after a refusal
                raise Refusal(Code.UNKNOWN_TOPIC_OR_PARTITION, "no topic has such a long name")
            steps = incoming.draft_of(records, node.limits, form, rules)
            draft = await node.in_steps(steps, Work.BULK_WRITE)
            if call.checked.has_denials and node.broker.known_metadata.has_topic(topic):
                call.check(*denials.of_batches(topic, [draft], call.checked.allows))
            if node.key_placement.applies_to(topic):
                await node.key_placement.check(topic, data.index, draft)
            confirm = self._confirm() if draft.flags else None
            appender = call.peer.appender
            outcome = await appender.append(topic, data.index, draft, self._may_wait, confirm)
            self.commits.append(outcome)
        except ProtocolError:
            raise
        except QuorumlogError as error:
            self._note_refusal(topic, data.index, records, error)
            # A traceback would keep the records in memory until the response is sent.
            outcome = _with_code(error).with_traceback(None)
        result = PartitionProduceResponse(data.index, _NO_ERROR, _NO_OFFSET)
        self._outcomes.append((topic, result, outcome, rules.times is None))
        return result

    def _confirm(self) -> Confirm:
        if self._confirmations is None:
            raise Refusal(
                Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
                "a request with a transactional batch must have a transactional id",
            )
        return self._confirmations.of

    def _may_wait(self) -> bool:
        """Whether the request may still wait for room."""
        peer = self.call.peer
        waited_s = peer.now() - self._arrived_s
        if self._acks == _NO_ACKS:
            # This client may close the connection as soon as it has sent its records.
            return waited_s < ROOM_WAIT_WITHOUT_ACKS_S and not peer.closing.has_begun
        # A client that has left sends the batch again on another connection.
        return waited_s < ROOM_WAIT_S and not (peer.has_left or peer.closing.has_begun)

    def _note_refusal(
        self, topic: str, partition: int, records: bytes, error: QuorumlogError
    ) -> None:
        peer = self.call.peer
        if isinstance(error, Overloaded | DiskFull):
            # The later batches of this connection must not overtake the retry of this one. So the
            # connection ends after this response.
            peer.is_refused = True
        elif isinstance(error, incoming.BatchTooLarge | RecordTooLarge):
            peer.appender.note_too_large(topic, partition, incoming.fields_in(records))

    def response(self) -> ProduceResponse | None:
        """Give each partition its first new offset, or its error."""
        if self._acks == _NO_ACKS:
            # Raising the error ends the connection. Only that makes a client without responses look
            # for the leader again.
            for _, _, outcome, _ in self._outcomes:
                if isinstance(outcome, QuorumlogError):
                    raise outcome
            return None
        for topic, result, outcome, has_append_time in self._outcomes:
            try:
                if isinstance(outcome, QuorumlogError):
                    raise outcome
                # Also after an error: by it, Java's client tells deleted records from lost ones.
                result.log_start_offset = _log_start(self.call, topic, result.index)
                if not outcome.done() or outcome.cancelled():
                    raise OutcomeUnknown("the batch was not committed in time, but may still be")
                ack = outcome.result()
                result.base_offset = ack.base_offset
                if has_append_time:
                    result.log_append_time_ms = ack.timestamp_ms
            except QuorumlogError as error:
                result.error_code, result.error_message = self.call.failed(error), str(error)
        return ProduceResponse(self._topics)


def _with_code(error: QuorumlogError) -> QuorumlogError:
    """Give an error the code that it has in a response to Produce, if that is a special one."""
    code = _CODES.get(type(error))
    return error if code is None else Refusal(code, str(error))


def _log_start(call: Call, topic: str, partition: int) -> int:
    """The first offset of a partition, or -1 if this node does not have it any more."""
    broker = call.node.writes
    try:
        try:
            return start_of(broker.led(topic, partition).replica)
        except NotLeader:
            return start_of(broker.hosted(topic, partition).replica)
    except QuorumlogError:
        return -1


_CODES: Final[dict[type, Code]] = {
    incoming.BatchTooLarge: Code.MESSAGE_TOO_LARGE,
    incoming.OldFormat: Code.UNSUPPORTED_FOR_MESSAGE_FORMAT,
    incoming.InvalidTimestamp: Code.INVALID_TIMESTAMP,
    incoming.InvalidRecord: Code.INVALID_RECORD,
    InvalidArgument: Code.INVALID_RECORD,
    DeletesStreams: Code.INVALID_RECORD,
}

# librdkafka compresses only if version 0 is listed.
API: Final = Api(ProduceRequest, CHECKED, _Produce.handle, advertised_from=0)
