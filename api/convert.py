"""Converts between messages of ``quorumlog.v1`` and values of the broker, and checks requests.

The handlers in ``log_service.py``, ``admin_service.py`` and ``writing/produce_stream.py`` call
these functions. A name that ends in ``_of`` decodes a part of a request. A name that ends in
``_message`` or ``_response`` encodes a result.

An *incarnation* is a random number that identifies one run of a node's process. The response to a
keyed append has it, and the client sends it back with the offsets from that response. After a
restore, other records can have the same offsets, so they are valid only for that incarnation.
"""

from collections.abc import Iterable, Mapping
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final

from google.protobuf.message import Message

from quorumlog.errors import (
    ConditionFailed,
    InvalidArgument,
    QueryConflict,
    QuorumlogError,
)
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.log.key_index.appends import MAX_JOINED_BYTES
from quorumlog.log.key_index.paging import KeyRead, RecordPage
from quorumlog.log.key_index.queries import NO_END, QueryCondition, QueryPage, QueryRead
from quorumlog.protocol._pb import quorumlog_pb2
from quorumlog.protocol.leader_epochs import MayBeForgotten
from quorumlog.protocol.topic_config import kafka_edits_between
from quorumlog.protocol.topic_id import topic_id_of
from quorumlog.protocol.wire_errors import clip, metadata_of, on_wire
from quorumlog.server.broker.limits import Limits
from quorumlog.server.broker.roles.cluster import MetadataBroker
from quorumlog.server.metadata.model import ClusterSettings, NodeInfo, Topic
from quorumlog.server.partition.values import (
    At,
    Earliest,
    KeyedAck,
    Latest,
    ProduceAck,
    Since,
    Start,
)
from quorumlog.types import (
    ABSENT,
    MAX_VERSION,
    PRESENT,
    CheckpointMove,
    Expectation,
    ExpectedVersions,
    KeySpan,
)

if TYPE_CHECKING:
    from quorumlog.log.key_index.query_check import QueryCheck
    from quorumlog.server.control.placement.balance import Plan
    from quorumlog.server.status.reports.replacements import Replacement

_RECORDS: Final = Kind.RECORDS  # an attribute of an enum is slow


def start_of(message: quorumlog_pb2.Start) -> Start:
    """Return where to begin. An empty message means the earliest record."""
    match message.WhichOneof("at"):
        case "offset":
            return At(message.offset)
        case "timestamp_ms":
            return Since(message.timestamp_ms)
        case "latest":
            return Latest()
        case _:
            return Earliest()


def draft_of(batch: quorumlog_pb2.Batch, limits: Limits) -> Draft:
    """Return a batch for appending. Raises as :meth:`Limits.checked`."""
    draft = Draft(
        batch.body,
        batch.body_crc,
        batch.record_count,
        _RECORDS,
        batch.codec,
        batch.producer_id,
        batch.producer_epoch,
        batch.sequence,
    )
    return limits.checked(draft)


def produce_response(ack: ProduceAck, request_id: int = 0) -> quorumlog_pb2.ProduceResponse:
    return quorumlog_pb2.ProduceResponse(
        request_id=request_id, base_offset=ack.base_offset, timestamp_ms=ack.timestamp_ms
    )


def error_message(error: QuorumlogError) -> quorumlog_pb2.Error:
    """Encode an error. Clients decode it with ``wire_errors.error_from``."""
    error = on_wire(error)
    return quorumlog_pb2.Error(
        reason=error.reason,
        message=clip(str(error)),
        retryable=error.retryable,
        metadata=metadata_of(error),
    )


def conditions_of(
    messages: Iterable[quorumlog_pb2.KeyCondition], incarnation: int
) -> ExpectedVersions:
    """The conditions in a request. One without an expected state means that the key is absent.
    ``incarnation`` is that of this node."""
    return {message.key: _expected(message, incarnation) for message in messages}


def _expected(message: quorumlog_pb2.KeyCondition, incarnation: int) -> Expectation:
    """The client may send the offsets at which it last saw the key, as a ``span``. They count only
    if it got them from this ``incarnation`` of the node. Otherwise the version decides."""
    if message.HasField("span") and message.span.incarnation == incarnation:
        return KeySpan(message.span.first_offset, message.span.last_offset, incarnation)
    if message.WhichOneof("expected") == "version":
        return message.version
    return PRESENT if message.present else ABSENT


def query_check_of(request: quorumlog_pb2.AppendKeyedRequest) -> "QueryCheck | None":
    """Raises InvalidArgument."""
    if not request.HasField("unless"):
        return None
    if request.unless.HasField("stop_offset"):
        raise InvalidArgument("the query of a condition cannot have a stop_offset")
    from quorumlog.log.key_index.query_check import QueryCheck  # many nodes never need it

    return QueryCheck(QueryCondition.of(request.unless))


def failed_response(
    error: ConditionFailed | QueryConflict | MayBeForgotten,
) -> quorumlog_pb2.AppendKeyedResponse:
    """Tell the client which conditions of a keyed append failed, and the actual values. Not as a
    status, whose details have a limit of 8 KiB."""
    if isinstance(error, MayBeForgotten):
        return quorumlog_pb2.AppendKeyedResponse(may_be_forgotten=True)
    if isinstance(error, QueryConflict):
        conflict = quorumlog_pb2.KeyedQueryConflict(
            cause=error.cause, offset=error.position, key=error.stream, type=error.type
        )
        return quorumlog_pb2.AppendKeyedResponse(conflict=conflict)
    failed = [
        quorumlog_pb2.FailedCondition(key=failure.key, actual=failure.actual)
        for failure in error.failed
    ]
    return quorumlog_pb2.AppendKeyedResponse(
        failed=failed,
        actual_checkpoint=None if error.checkpoint is None else error.checkpoint.actual,
        actual_end=None if error.end is None else error.end.actual,
    )


def checkpoint_move_of(request: quorumlog_pb2.AppendKeyedRequest) -> CheckpointMove | None:
    if not request.HasField("checkpoint"):
        return None
    move = request.checkpoint
    return CheckpointMove(move.name, move.start, move.end)


def joinable_appends(
    request: quorumlog_pb2.AppendKeyedGroupRequest, limits: Limits, incarnation: int
) -> list[tuple[Draft, ExpectedVersions]] | None:
    """Return the draft and the conditions of each append in ``request``, to write them as one
    batch. None if their form does not allow that, so the caller appends them one by one."""
    if request.ByteSize() > min(MAX_JOINED_BYTES, limits.max_batch_bytes):
        return None
    appends = []
    tokens = set()
    for append in request.appends[:]:
        batch = append.batch
        has_more_conditions = append.HasField("expected_end") or append.HasField("checkpoint")
        if has_more_conditions or batch.producer_id or batch.codec:
            return None
        try:
            conditions = conditions_of(append.conditions[:], incarnation)
            appends.append((draft_of(batch, limits), conditions))
        except QuorumlogError:
            return None  # only this append must fail, so each is tried alone
        tokens.add(batch.fencing_token)
    # A batch has one fencing token.
    return appends if len(tokens) == 1 else None


def joinable_checks(
    request: quorumlog_pb2.AppendKeyedGroupRequest,
) -> "dict[int, QueryCheck] | None":
    """The query conditions of the appends in ``request``, by their numbers. None: as above."""
    checks = {}
    for number, append in enumerate(request.appends[:]):
        try:
            check = query_check_of(append)
        except InvalidArgument:
            return None
        if check is not None:
            if check.is_large:
                return None
            checks[number] = check
    return checks


def set_ack(response: quorumlog_pb2.AppendKeyedResponse, ack: KeyedAck, incarnation: int) -> None:
    """In place, because a copy into the response of a group would take as long again."""
    response.base_offset = ack.base_offset
    response.timestamp_ms = ack.timestamp_ms
    response.versions.extend(ack.versions)
    response.is_duplicate = ack.is_duplicate
    response.incarnation = incarnation


def key_read_of(request: quorumlog_pb2.ReadKeyRequest) -> KeyRead | QueryRead:
    """Raises InvalidArgument."""
    reverse = request.reverse
    if request.HasField("query"):
        query = request.query
        items, start, witnesses = QueryCondition.of(query)
        stop = min(query.stop_offset, NO_END) if query.HasField("stop_offset") else NO_END
        return QueryRead(items, start, stop, reverse, request.max_records, witnesses)
    version = MAX_VERSION if reverse and not request.HasField("version") else request.version
    return KeyRead(request.key, version, reverse, request.max_records, request.min_offset)


def pages_response(pages: Mapping[int, RecordPage]) -> quorumlog_pb2.ReadKeyResponse:
    """The response to a request with several reads. Lists are faster than a message for each
    record."""
    response = quorumlog_pb2.ReadKeyResponse(has_stream=True, takes_more=True)
    for number, page in pages.items():
        message = response.pages.add()
        message.number, message.has_more = number, page.has_more
        if isinstance(page, QueryPage):
            message.start_offset, message.end_offset = page.start_offset, page.end_offset
            message.next_offset = page.next_offset
            if page.deleted_key is not None:
                message.deleted_key = page.deleted_key
        elif page.has_more:
            message.end_offset = page.end_offset
        if page.records:
            records, offsets, timestamps_ms, versions = zip(*page.records, strict=True)
            message.records.extend(records)
            message.offsets.extend(offsets)
            message.timestamps_ms.extend(timestamps_ms)
            message.versions.extend(versions)
    return response


def read_key_response(page: RecordPage) -> quorumlog_pb2.ReadKeyResponse:
    if isinstance(page, QueryPage):
        return pages_response({0: page})
    # `has_stream` tells the client that it can make its next calls on a `ReadKeyStream`.
    response = quorumlog_pb2.ReadKeyResponse(
        has_more=page.has_more, end_offset=page.end_offset, has_stream=True, takes_more=True
    )
    add = response.records.add
    for record, offset, timestamp_ms, version in page.records:
        add(offset=offset, version=version, timestamp_ms=timestamp_ms, record=record)
    return response


def settings_message(settings: ClusterSettings) -> quorumlog_pb2.ClusterSettings:
    return quorumlog_pb2.ClusterSettings(
        replace_failed_after_s=settings.replace_failed_after_s,
        metadata_voters=settings.metadata_voters,
        balance=settings.balance,
        keep_deleted_s=settings.keep_deleted_s,
        expire_groups_after_s=settings.expire_groups_after_s,
    )


def plan_message(plan: "Plan") -> quorumlog_pb2.BalancePlan:
    """Encode the moves that balancing would make. A move copies the partition once for each node
    that does not have it yet."""
    message = quorumlog_pb2.BalancePlan(obstacle=plan.obstacle)
    for move in plan.moves:
        message.moves.add(
            topic=move.topic.name,
            partition=move.partition.partition,
            replicas=move.partition.replicas,
            wanted=move.target,
            reason=move.reason,
            copied_bytes=move.size_bytes * len({*move.target} - {*move.partition.replicas}),
        )
    return message


def topic_message(broker: MetadataBroker, topic: Topic) -> quorumlog_pb2.Topic:
    """Encode a topic, with the leader of each partition as far as this node knows it."""
    partitions = []
    for partition in topic.partitions:
        status = broker.partition_status(partition.group)
        partitions.append(
            quorumlog_pb2.Partition(
                partition=partition.partition,
                group=partition.group,
                replicas=partition.replicas,
                leader=status.leader or "",
                term=status.term,
                log_start_offset=status.log_start_offset,
                high_watermark=status.high_watermark,
                exact=status.exact,
                wanted=partition.pending_replicas,
                pinned=partition.is_pinned,
            )
        )
    return quorumlog_pb2.Topic(
        name=topic.name,
        partitions=partitions,
        replicas=topic.replicas,
        config=quorumlog_pb2.TopicConfig(
            **asdict(topic.config), kafka_settings=kafka_edits_between({}, topic.kafka_settings)
        ),
        id=topic_id_of(broker.metadata.cluster_id, topic.partitions[0].group),
    )


def settings_of(message: Message) -> dict[str, Any]:
    """Return the fields that are set in ``message``, without checking their values."""
    return {field.name: value for field, value in message.ListFields()}


def node_message(node: NodeInfo) -> quorumlog_pb2.Node:
    """Encode the identity of a node. The caller adds its role, state and load."""
    return quorumlog_pb2.Node(
        id=node.id, name=node.name, address=node.address, version=node.version, state="unknown"
    )


def replacement_message(replacement: "Replacement") -> quorumlog_pb2.Replacement:
    """Encode a replacement as part of the message for its node."""
    return quorumlog_pb2.Replacement(
        stage=replacement.stage,
        silent_s=replacement.silent_s,
        remaining_s=replacement.remaining_s,
        partitions=replacement.partitions,
        reason=replacement.reason,
    )
