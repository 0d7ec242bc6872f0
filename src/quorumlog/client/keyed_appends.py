"""Appends to one partition of a topic with a key index, for ``append_keyed`` and event stores.

An append may be sent several times, for example when a leader fails. Two things keep its result
true:

- One record gets a *record id*. The leader recognizes the id, and does not append it twice.
  Records without a key have none, so they are sent again only if that cannot duplicate them.
- A doubt (``protocol/doubt.py``) remembers that an earlier attempt may have taken effect, or
  still may. Then a refusal of a later attempt proves nothing, and the call raises
  ``OutcomeUnknown``. The refusal does count if the append has a record id and the doubt is
  fenced: the leader has made the earlier attempts invalid, and has not found the id.

Concurrent appends to one partition share a call: ``SharedWrites`` collects them, and passes them to
``_send_all``. An append that begins in the thread of a synchronous caller is alone, and goes
straight to the leader.
"""

import uuid
from collections.abc import Awaitable, Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple, cast

from fastcrc.crc32 import iscsi as crc32c

from quorumlog._base.runtime.call_groups import MAX_GROUP_BYTES, Resuming
from quorumlog._base.runtime.calling_thread import enter_loop
from quorumlog._base.scalars import as_bytes
from quorumlog.client.client_state import checked_token
from quorumlog.client.producing.encoding import encode_within_limit
from quorumlog.client.routing.leader_calls import LeaderCalls
from quorumlog.client.routing.routes import Routes
from quorumlog.client.shared_writes import SharedWrites
from quorumlog.client.transport import LOG_SERVICE
from quorumlog.errors import (
    ConditionFailed,
    FailedCondition,
    FailedOffset,
    InvalidArgument,
    OutcomeUnknown,
    PermissionDenied,
    QueryConflict,
    QuorumlogError,
    RecordIdReused,
    StaleFencingToken,
    Unavailable,
    WrongExpectedOffset,
)
from quorumlog.log.format.records import encode_body, record_data
from quorumlog.log.key_index.conditions import shown_expectation
from quorumlog.log.key_index.versions import RECORD_ID
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.doubt import Doubt, unconfirmed_refusal, unserved_write
from quorumlog.protocol.leader_epochs import forgotten_outcome
from quorumlog.protocol.topic_id import TopicId
from quorumlog.types import (
    PRESENT,
    Appended,
    ExpectedVersions,
    KeyState,
    Offset,
    Receipt,
    RecordData,
    RecordLike,
)

_MAX_DOUBTS: Final = 10_000
_MAX_SHARING_APPENDS: Final = 128
"""A node accepts more in a call, but checks them in one step. A thousand can cost an election."""
_MAX_SHARING_RECORDS: Final = 1000
"""An append with more records fills its call, because it would delay the others."""
_NO_RETRY: Final = (
    "the records may or may not have been appended, because an attempt got no result, and another "
    "could append them twice: for automatic retries, give a record a key, or use a producer"
)

_Target = tuple[str, int, TopicId]
"""A topic, a partition and the id of the topic."""


class Append(NamedTuple):
    """An encoded append, to whose ``request`` the caller may add conditions.

    Attributes:
        record_id: the first id among ``records``. Empty if none has a key: the leader then cannot
            find the records of an earlier attempt, and the append shares no call with others.
    """

    request: pb.AppendKeyedRequest
    records: list[RecordData]
    conditions: ExpectedVersions
    record_id: bytes


class AppendCalls:
    """The keyed appends of one client."""

    def __init__(
        self, leader_calls: LeaderCalls, routes: Routes, timeout_s: float, resuming: Resuming
    ) -> None:
        self._leader_calls = leader_calls
        self._routes = routes
        self._timeout_s = timeout_s
        send_all = partial(_send_all, leader_calls, timeout_s)
        self._shared = SharedWrites(send_all, _MAX_SHARING_APPENDS, resuming)
        self._doubts: dict[tuple[_Target, bytes], Doubt] = {}
        """The doubts of appends that ended without a result, by target and record id. If the
        program repeats such an append, the new call continues with its doubt."""

    async def encode(
        self,
        topic: str,
        items: Iterable[RecordLike],
        conditions: ExpectedVersions,
        fencing_token: int | None,
    ) -> Append:
        """Raises InvalidArgument and RecordTooLarge."""
        records = [record_data(item) for item in items]
        if not records:
            raise InvalidArgument("records must have at least one record")
        record_id = _add_id(records)
        body = await encode_within_limit(self._routes, topic, partial(encode_body, records))
        request = _append_request(topic, body, len(records), conditions, fencing_token)
        return Append(request, records, conditions, record_id)

    async def send(self, append: Append, partition: int, topic_id: TopicId) -> Receipt:
        """Return or raise what is true of all attempts. Errors as ``AsyncClient.append_keyed``."""
        request, record_id = append.request, append.record_id
        request.partition = partition
        target = request.topic, partition, topic_id
        doubt = None
        if self._doubts and (target, record_id) in self._doubts:
            await enter_loop()  # where no signal can make this call lose the doubt
            doubt = self._doubts.pop((target, record_id), None)
        doubt = doubt or Doubt()
        if not record_id and not _refuses_repetition(request):
            doubt.no_retry = _NO_RETRY
        try:
            with doubt:
                try:
                    if self._shared.is_alone(doubt):
                        response = await _send_one(
                            self._leader_calls, self._timeout_s, target, request, doubt
                        )
                    else:
                        response = await self._shared.send(target, request, doubt, _share(append))
                except (RecordIdReused, StaleFencingToken, WrongExpectedOffset):
                    if record_id:
                        doubt.refused()
                    raise
                is_refused = _is_refused(response)
                if response.may_be_forgotten:
                    raise forgotten_outcome(". If it is still needed, append it with new ids")
                if doubt.exists and is_refused and not (record_id and doubt.is_fenced):
                    raise unconfirmed_refusal()
        except Unavailable as error:
            # No attempt has had an effect, or the doubt would have replaced this error.
            raise unserved_write("the records may or may not have been appended", error) from error
        except BaseException as error:
            # A cancellation and the exception of a signal handler leave the outcome unknown too.
            is_unknown = isinstance(error, OutcomeUnknown) or not isinstance(error, QuorumlogError)
            if record_id and is_unknown:
                self._doubts[target, record_id] = doubt
                if len(self._doubts) > _MAX_DOUBTS:
                    self._doubts.pop(next(iter(self._doubts)), None)
            raise
        if is_refused:
            raise _refusal(request, response, append.conditions)
        versions = tuple(response.versions[:])
        appended = Appended(Offset(response.base_offset), versions, response.is_duplicate)
        return Receipt(appended, append.records, response.timestamp_ms)


def _refuses_repetition(request: pb.AppendKeyedRequest) -> bool:
    """Whether the append has a condition that its own success makes false."""
    return request.HasField("expected_end") or request.checkpoint.start != request.checkpoint.end


def _share(append: Append) -> int | None:
    """The bytes that ``append`` takes of a shared call. None: it shares none."""
    if not append.record_id:
        return None
    is_large = len(append.records) > _MAX_SHARING_RECORDS
    return MAX_GROUP_BYTES if is_large else append.request.ByteSize()


def _send_one(
    calls: LeaderCalls,
    timeout_s: float,
    target: _Target,
    request: pb.AppendKeyedRequest,
    doubt: Doubt,
) -> Awaitable[pb.AppendKeyedResponse]:
    topic, partition, topic_id = target
    method, kind = LOG_SERVICE + "AppendKeyed", pb.AppendKeyedResponse
    return calls.call(
        topic, partition, method, request, kind, timeout_s, topic_id=topic_id, doubt=doubt
    )


async def _send_all(
    calls: LeaderCalls,
    timeout_s: float,
    target: _Target,
    requests: Sequence[pb.AppendKeyedRequest],
    doubt: Doubt,
) -> Sequence[pb.AppendKeyedResponse | None]:
    """Send appends for one partition in one call, and return their responses in order.

    None means that the node has not answered that append, which then has to be sent alone.
    """
    if len(requests) == 1:
        return [await _send_one(calls, timeout_s, target, requests[0], doubt)]
    topic, partition, topic_id = target
    group = pb.AppendKeyedGroupRequest(topic=topic, partition=partition, appends=requests)
    method, kind = LOG_SERVICE + "AppendKeyedGroup", pb.AppendKeyedGroupResponse
    try:
        response = await calls.call(
            topic, partition, method, group, kind, timeout_s, topic_id=topic_id, doubt=doubt
        )
    except PermissionDenied as error:
        if error.operation not in ("delete", "read"):
            raise
        return [None] * len(requests)  # only the tombstones or queries among them are denied
    return [response.responses.get(number) for number in range(len(requests))]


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


def _is_refused(response: pb.AppendKeyedResponse) -> bool:
    has = response.HasField
    return bool(response.failed) or has("actual_checkpoint") or has("conflict")


def _refusal(
    request: pb.AppendKeyedRequest, response: pb.AppendKeyedResponse, conditions: ExpectedVersions
) -> ConditionFailed | QueryConflict:
    if response.HasField("conflict"):
        found = response.conflict
        return QueryConflict(found.cause, found.offset, found.key, found.type)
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
