"""ConsumerGroupDescribe: the state, the members and the assignments of groups of the new protocol.

Admin clients send it first. For a classic or a missing group they get GROUP_ID_NOT_FOUND, and then
send DescribeGroups. Like that request, it works at any node. Native members have the type
"unknown", and the epoch of the group.
"""

from collections.abc import Iterable
from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions.rules import DESCRIBE, READ
from quorumlog.errors import NotLeader, QuorumlogError
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.topic_id import ANY_TOPIC, topic_id_of
from quorumlog.server.access.call_rules import STORED
from quorumlog.server.kafka import authorized
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.groups import calls, overview
from quorumlog.server.kafka.groups.names import group_code, is_missing, missing_group
from quorumlog.server.kafka.groups.overview import Overview, ShownMember
from quorumlog.server.kafka.groups.seats import SeatedMember
from quorumlog.server.kafka.lookups import reading_within
from quorumlog.server.kafka.topic_ids import topic_uuid
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.consumer_group_describe import (
    ConsumerGroupDescribeRequest,
    ConsumerGroupDescribeResponse,
    ConsumerGroupDescribeResponseAssignment,
    ConsumerGroupDescribeResponseTopicPartitions,
    DescribedGroup,
    Member,
)

_CLASSIC: Final = 0
_CONSUMER: Final = 1
"""The types of members."""
_MAX_SHOWN_CHARACTERS: Final = 256
"""Of the texts that a native member has chosen."""


async def _handle(
    call: Call, request: ConsumerGroupDescribeRequest
) -> ConsumerGroupDescribeResponse:
    calls.check_group_count(len(request.group_ids))
    described = []
    for name in dict.fromkeys(request.group_ids):
        await defer_if_long(Work.REQUEST)
        try:
            group = await _described(call, name, await _find(call, name))
            if request.include_authorized_operations:
                group.authorized_operations = authorized.on_group(call, name)
        except QuorumlogError as error:
            group = DescribedGroup(calls.failed(call, error), str(error), name)
        described.append(group)
    return ConsumerGroupDescribeResponse(groups=described)


async def _find(call: Call, name: str) -> Overview:
    table = await calls.checked_table_of_members(call, name, READ)
    groups = call.node.groups
    try:
        led = await groups.find(table)
    except NotLeader:
        # The admin client of librdkafka never asks for the coordinator again.
        return await _fetch(call, await groups.confirmed(table))
    if led is None:
        raise missing_group()
    if not overview.is_seated(led.store.rows):
        raise _classic()
    return overview.read(led.store.rows, call.node.broker.metadata)


async def _fetch(call: Call, table_name: str) -> Overview:
    table = call.node.groups.table(table_name, ANY_TOPIC)
    async with reading_within():
        if await is_missing(table):
            raise missing_group()
        if not await overview.fetch_is_seated(table):
            raise _classic()
        return await overview.fetch(table, call.node.broker.metadata)


def _classic() -> Refusal:
    return Refusal(Code.GROUP_ID_NOT_FOUND, "the group is a classic group: use DescribeGroups")


async def _described(call: Call, name: str, group: Overview) -> DescribedGroup:
    """As in Kafka, the caller must be allowed to describe each topic that is assigned."""
    topics = {source.topic for each in group.members for source in each.assigned | each.target}
    for topic in sorted(topics):
        await defer_if_long(Work.REQUEST)
        if not call.checked.allows((DESCRIBE, STORED, topic)):
            raise Refusal(
                Code.TOPIC_AUTHORIZATION_FAILED, "the group reads a topic that you may not describe"
            )
    return DescribedGroup(
        group_id=name,
        group_state=group.state.value,
        group_epoch=group.epoch,
        assignment_epoch=group.epoch,
        assignor_name=group.assignor,
        members=[_member(call, each, group.epoch) for each in group.members],
    )


def _member(call: Call, shown: ShownMember, group_epoch: int) -> Member:
    member = shown.member
    if isinstance(member, SeatedMember):
        described = Member(
            member_id=member.id,
            instance_id=member.instance,
            rack_id=member.rack,
            member_epoch=member.epoch,
            client_id=member.client_id,
            client_host=f"/{member.host}",
            subscribed_topic_names=member.names if member.classic is None else member.topics,
            subscribed_topic_regex=member.pattern,
            member_type=_CONSUMER if member.classic is None else _CLASSIC,
        )
    else:
        described = Member(
            member_id=str(shown.token),
            instance_id=member.seat[1:_MAX_SHOWN_CHARACTERS]
            if member.seat.startswith("@")
            else None,
            member_epoch=group_epoch,
            client_id=member.client[:_MAX_SHOWN_CHARACTERS],
            subscribed_topic_names=[name[:_MAX_SHOWN_CHARACTERS] for name in member.topics],
        )
    described.assignment = _assignment(call, shown.assigned)
    described.target_assignment = _assignment(call, shown.target)
    return described


def _assignment(call: Call, sources: Iterable[Source]) -> ConsumerGroupDescribeResponseAssignment:
    by_topic: dict[tuple[str, int], list[int]] = {}
    for source in sorted(sources):
        by_topic.setdefault((source.topic, source.number), []).append(source.partition)
    cluster_id = call.node.broker.metadata.cluster_id
    return ConsumerGroupDescribeResponseAssignment(
        [
            ConsumerGroupDescribeResponseTopicPartitions(
                topic_uuid(topic_id_of(cluster_id, number)), topic, partitions
            )
            for (topic, number), partitions in by_topic.items()
        ]
    )


def _refuse(
    request: ConsumerGroupDescribeRequest, error: QuorumlogError
) -> ConsumerGroupDescribeResponse:
    code, names = group_code(error), dict.fromkeys(request.group_ids)
    return ConsumerGroupDescribeResponse(
        groups=[DescribedGroup(code, None, each) for each in names]
    )


API: Final = Api(ConsumerGroupDescribeRequest, CHECKED, _handle, _refuse)
