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
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from quorumlog.broker.access import denials
from quorumlog.broker.access.call_rules import STORED
from quorumlog.broker.partition.uploaded import start_of
from quorumlog.broker.values import ProduceAck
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
from quorumlog.kafka.batches import incoming
from quorumlog.kafka.call import CHECKED, Api, Call, Later
from quorumlog.kafka.errors import Refusal
from quorumlog.kafka.settings.producing import BatchRules, rules_of
from quorumlog.kafka.transactions.confirmations import Confirmations
from quorumlog.kafka.wire.codes import Code
from quorumlog.kafka.wire.messages.produce import (
    PartitionProduceData,
    PartitionProduceResponse,
    ProduceRequest,
    ProduceResponse,
    TopicProduceResponse,
)
from quorumlog.permissions.rules import WRITE
from quorumlog.protocol.names import MAX_NAME_CHARACTERS

_NO_ACKS: Final = 0
_LEADER_ACKS: Final = 1
_ALL_ACKS: Final = -1

ROOM_WAIT_S: Final = 25.0
"""How long a request waits for *room*: until the partition and the disk accept a batch again.
Clients give up after 30 s, and should learn why."""
ROOM_WAIT_WITHOUT_ACKS_S: Final = 600.0
"""With ``acks=0``, a client repeats nothing: a refusal loses its records."""

_Outcome = asyncio.Future[ProduceAck] | QuorumlogError
"""The future of a batch's commit, or the reason why the batch was not appended."""


@dataclass(slots=True)
class _Appended:
    """What remains of a topic of the request until the commit: its records are not needed."""

    topic: str
    outcomes: list[tuple[int, _Outcome]]
    """With the numbers of their partitions."""
    has_append_time: bool
    """The topic has ``LogAppendTime``, so the response names the time of the records."""


async def _handle(call: Call, request: ProduceRequest) -> Later:
    """Do step 1, and return step 2."""
    acks = request.acks
    may_wait = _patience(call, acks)
    topics = []
    commits = []
    batches = 0
    confirmations = None
    if request.transactional_id is not None:
        confirmations = Confirmations(call, request, request.transactional_id)
    try:
        for topic in request.topic_data:
            outcomes = []
            name = topic.name
            rules = rules_of(call.node.broker, name)
            for data in topic.partition_data:
                outcome = await _append(call, acks, name, data, rules, may_wait, confirmations)
                outcomes.append((data.index, outcome))
                if not isinstance(outcome, QuorumlogError):
                    commits.append(outcome)
            topics.append(_Appended(name, outcomes, has_append_time=rules.times is None))
            batches += len(outcomes) or 1
    finally:
        if confirmations is not None:
            confirmations.close()

    # In Kafka too, the timeout begins after the append, and only limits the wait for followers.
    timeout_s = call.node.limits.max_wait_s
    if acks == _ALL_ACKS:
        timeout_s = min(timeout_s, request.timeout_ms / 1000)
    deadline_s = asyncio.get_running_loop().time() + timeout_s
    return Later(commits, deadline_s, batches or 1, partial(_response, call, acks, topics))


def _response(call: Call, acks: int, topics: list[_Appended]) -> ProduceResponse | None:
    if acks != _NO_ACKS:
        return ProduceResponse(responses=[_topic_result(call, topic) for topic in topics])
    # Raising the error ends the connection. Only that makes a client without responses look for the
    # leader again.
    for topic in topics:
        for _, outcome in topic.outcomes:
            if isinstance(outcome, QuorumlogError):
                raise outcome
    return None


def _patience(call: Call, acks: int) -> Callable[[], bool]:
    """The function that tells whether the request may still wait for room."""
    now = asyncio.get_running_loop().time
    arrived_s = now()
    peer = call.peer
    if acks == _NO_ACKS:
        # This client may close the connection as soon as it has sent its records.
        return lambda: now() < arrived_s + ROOM_WAIT_WITHOUT_ACKS_S and not peer.closing.has_begun
    # A client that has left sends the batch again on another connection.
    return lambda: now() < arrived_s + ROOM_WAIT_S and not (peer.has_left or peer.closing.has_begun)


async def _append(
    call: Call,
    acks: int,
    topic: str,
    data: PartitionProduceData,
    rules: BatchRules,
    may_wait: Callable[[], bool],
    confirmations: Confirmations | None,
) -> _Outcome:
    """Append the batch of one partition, and return the future of its commit.

    Raises ProtocolError. Other errors concern only this partition, and are returned.
    """
    records = data.records or b""
    try:
        await call.node.slices.pause_if_due()
        if acks not in (_ALL_ACKS, _NO_ACKS, _LEADER_ACKS):
            raise Refusal(Code.INVALID_REQUIRED_ACKS, f"acks must be -1, 0 or 1, not {acks}")
        call.check((WRITE, STORED, topic))
        if len(topic) > MAX_NAME_CHARACTERS:  # the connection would remember it after a refusal
            raise Refusal(Code.UNKNOWN_TOPIC_OR_PARTITION, "no topic has such a long name")
        node = call.node
        draft = await node.in_slices(
            incoming.accept(records, node.limits, node.broker.known_metadata, topic, rules)
        )
        if call.checked.has_denials and node.broker.known_metadata.has_topic(topic):
            call.check(*denials.of_batches(topic, [draft], call.checked.allows))
        appender = call.peer.appender
        if not draft.flags:
            return await appender.append(topic, data.index, draft, may_wait)
        if confirmations is None:
            raise Refusal(
                Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
                "a request with a transactional batch must have a transactional id",
            )
        return await appender.append(topic, data.index, draft, may_wait, confirmations.of)
    except ProtocolError:
        raise
    except QuorumlogError as error:
        if isinstance(error, Overloaded | DiskFull):
            # The later batches of this connection must not overtake the retry of this one. So the
            # connection ends after this response.
            call.peer.is_refused = True
        elif isinstance(error, incoming.BatchTooLarge | RecordTooLarge):
            call.peer.appender.note_too_large(topic, data.index, incoming.fields_in(records))
        # A traceback would keep the records in memory until the response is sent.
        return _with_code(error).with_traceback(None)


def _with_code(error: QuorumlogError) -> QuorumlogError:
    """Give an error the code that it has in a response to Produce, if that is a special one."""
    code = _CODES.get(type(error))
    return error if code is None else Refusal(code, str(error))


def _topic_result(call: Call, appended: _Appended) -> TopicProduceResponse:
    results = [
        _result(call, appended, partition, outcome) for partition, outcome in appended.outcomes
    ]
    return TopicProduceResponse(name=appended.topic, partition_responses=results)


def _result(
    call: Call, appended: _Appended, partition: int, outcome: _Outcome
) -> PartitionProduceResponse:
    """Return the entry of one partition in the response: its first new offset, or its error."""
    result = PartitionProduceResponse(index=partition, base_offset=-1)
    if not isinstance(outcome, QuorumlogError):
        # Also after an error: by it, Java's client tells deleted records from lost ones.
        result.log_start_offset = _log_start(call, appended.topic, partition)
    try:
        if isinstance(outcome, QuorumlogError):
            raise outcome
        if not outcome.done() or outcome.cancelled():
            raise OutcomeUnknown("the batch was not committed in time, but may still be")
        ack = outcome.result()
        result.base_offset = ack.base_offset
        if appended.has_append_time:
            result.log_append_time_ms = ack.timestamp_ms
    except QuorumlogError as error:
        result.error_code, result.error_message = call.failed(error), str(error)
    return result


def _log_start(call: Call, topic: str, partition: int) -> int:
    """The first offset of a partition, or -1 if this node does not have it any more."""
    broker = call.node.broker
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
}

# librdkafka compresses only if version 0 is listed.
API: Final = Api(ProduceRequest, CHECKED, _handle, advertised_from=0)
