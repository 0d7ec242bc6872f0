"""ConsumerGroupHeartbeat: the only request by which a member of the new group protocol (KIP-848,
``group.protocol=consumer``) joins, gets and releases partitions, stays and leaves.

A field that is null has not changed since the member's last request. Topics are named by their ids.
``kafka/groups/seated.py`` has the rules.
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions.rules import DESCRIBE, WRITE
from quorumlog.errors import InvalidArgument, PermissionDenied, QuorumlogError, Unavailable
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.names import check_topic_name
from quorumlog.protocol.topic_id import topic_id_of
from quorumlog.server.access.call_rules import STORED
from quorumlog.server.admin.metadata_commands import catch_up
from quorumlog.server.groups.assignor import RANGE, UNIFORM
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.groups import calls, limits
from quorumlog.server.kafka.groups.coordinator import LedGroup
from quorumlog.server.kafka.groups.names import group_code
from quorumlog.server.kafka.groups.rebalance import unknown_member
from quorumlog.server.kafka.groups.seated import JOINS, Heartbeat, Told
from quorumlog.server.kafka.groups.seats import AWAY
from quorumlog.server.kafka.topic_ids import number_in, topic_uuid
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.consumer_group_heartbeat import (
    Assignment,
    ConsumerGroupHeartbeatRequest,
    ConsumerGroupHeartbeatResponse,
    ConsumerGroupHeartbeatResponseTopicPartitions,
)

_CHOOSES_ID_FROM: Final = 1
_CLIENT_ID_CHARACTERS: Final = 100


async def _handle(
    call: Call, request: ConsumerGroupHeartbeatRequest
) -> ConsumerGroupHeartbeatResponse:
    table = await calls.checked_table(call, WRITE, request.group_id)
    _check_fields(call, request)
    names = await _names(call, request.subscribed_topic_names)
    groups = call.node.groups
    if request.subscribed_topic_regex:
        await groups.patterns.topics_of(request.subscribed_topic_regex)  # before a group is created
    led = await _group(call, table, request)
    with groups.using(led):
        # A classic member gets a seat only with the partitions that this node knows.
        converts = request.member_epoch == JOINS and led.group.members
        if converts and not await catch_up(call.node.broker):
            raise Unavailable("this node may not know all partitions of the group")
        known = led.seated.members.get(request.member_id)
        pattern = request.subscribed_topic_regex
        if pattern is None and known is not None and request.member_epoch > JOINS:
            pattern = known.pattern or None
        beat = Heartbeat(
            id=request.member_id,
            epoch=request.member_epoch,
            instance=request.instance_id,
            client_id=call.client_id[:_CLIENT_ID_CHARACTERS],
            host=call.peer.credentials.origin,
            rack=request.rack_id,
            rebalance_ms=None if request.rebalance_timeout_ms < 0 else request.rebalance_timeout_ms,
            names=names,
            pattern=pattern,
            matches=None if pattern is None else await _matches(call, pattern),
            assignor=request.server_assignor,
            owned=_owned(request),
        )
        growth_bytes = led.seated.growth_bytes(beat)
        if growth_bytes > 0 and beat.epoch >= JOINS:
            groups.check_room(growth_bytes)
        # The client may have given this request up, and have sent a later one.
        calls.check_connected(call)
        told = await led.heartbeat(beat)
    return _response(call, told)


def _check_fields(call: Call, request: ConsumerGroupHeartbeatRequest) -> None:
    epoch = request.member_epoch
    needs_id = epoch != JOINS or call.version >= _CHOOSES_ID_FROM
    texts = request.member_id, request.instance_id or "", request.rack_id or ""
    if not request.group_id.strip() or (needs_id and not request.member_id.strip()):
        raise _invalid("the ids of the group and of the member must not be empty")
    if any(
        text is not None and not text.strip() for text in (request.instance_id, request.rack_id)
    ):
        raise _invalid("an instance id or a rack must not be empty")
    if any(len(text.encode()) > limits.MAX_NAME_BYTES for text in texts):
        raise _invalid(f"a name must have at most {limits.MAX_NAME_BYTES} bytes")
    if epoch < AWAY or (epoch == AWAY and request.instance_id is None):
        raise _invalid(f"this member cannot have the epoch {epoch}")
    if epoch == JOINS and (request.rebalance_timeout_ms < 0 or request.topic_partitions != []):
        raise _invalid("a member must join with a rebalance timeout, and without partitions")
    subscription = request.subscribed_topic_names, request.subscribed_topic_regex
    if epoch == JOINS and subscription == (None, None):
        raise _invalid("a member must join with topics or a pattern")
    if request.server_assignor not in (None, UNIFORM, RANGE):
        raise Refusal(
            Code.UNSUPPORTED_ASSIGNOR, f"group.remote.assignor must be {UNIFORM} or {RANGE}"
        )
    calls.check_count(len(request.subscribed_topic_names or ()), limits.MAX_TOPICS, "topics")
    count = sum(1 + len(topic.partitions) for topic in request.topic_partitions or ())
    calls.check_count(count, limits.MAX_PARTITIONS, "partitions")


def _invalid(message: str) -> Refusal:
    return Refusal(Code.INVALID_REQUEST, message)


async def _names(call: Call, names: list[str] | None) -> list[str] | None:
    """Those that a topic can have. As in Kafka, the caller must be allowed to describe each."""
    if names is None:
        return None
    valid = []
    for name in sorted(set(names)):
        await defer_if_long(Work.REQUEST)
        with suppress(InvalidArgument):
            check_topic_name(name)
            valid.append(name)
            try:
                call.check((DESCRIBE, STORED, name))
            except PermissionDenied as error:
                raise Refusal(call.failed(error), str(error)) from None
    return valid


async def _matches(call: Call, pattern: str) -> list[str]:
    """The matching topics that the caller may describe."""
    allowed = []
    for name in await call.node.groups.patterns.topics_of(pattern) if pattern else ():
        await defer_if_long(Work.REQUEST)
        if call.checked.allows((DESCRIBE, STORED, name)):
            allowed.append(name)
    return allowed


async def _group(call: Call, table: str, request: ConsumerGroupHeartbeatRequest) -> LedGroup:
    groups, joins = call.node.groups, request.member_epoch == JOINS
    led = await groups.find(table)
    if led is None and not joins:
        raise unknown_member()
    if led is None:
        led = await groups.find((await calls.create_if_missing(call, table)).table)
    if led is None:
        raise Unavailable("the group was deleted again")
    return led


def _owned(request: ConsumerGroupHeartbeatRequest) -> set[tuple[int, int]] | None:
    if request.topic_partitions is None:
        return None
    return {
        (number_in(topic.topic_id), partition)
        for topic in request.topic_partitions
        for partition in topic.partitions
    }


def _response(call: Call, told: Told) -> ConsumerGroupHeartbeatResponse:
    return ConsumerGroupHeartbeatResponse(
        member_id=told.id,
        member_epoch=told.epoch,
        heartbeat_interval_ms=told.interval_ms,
        assignment=None if told.assigned is None else _assignment(call, told.assigned),
    )


def _assignment(call: Call, sources: Iterable[Source]) -> Assignment:
    by_topic: dict[int, list[int]] = {}
    for source in sources:
        by_topic.setdefault(source.number, []).append(source.partition)
    cluster_id = call.node.broker.metadata.cluster_id
    assignment = Assignment()
    for number, partitions in by_topic.items():
        uuid = topic_uuid(topic_id_of(cluster_id, number))
        topic = ConsumerGroupHeartbeatResponseTopicPartitions(uuid, partitions)
        assignment.topic_partitions.append(topic)
    return assignment


def _refuse(
    _: ConsumerGroupHeartbeatRequest, error: QuorumlogError
) -> ConsumerGroupHeartbeatResponse:
    return ConsumerGroupHeartbeatResponse(error_code=group_code(error), error_message=str(error))


API: Final = Api(ConsumerGroupHeartbeatRequest, CHECKED, _handle, _refuse)
