"""DescribeGroups: the state and the members of consumer groups.

Admin clients and consoles send it to the coordinator of a group. The coordinator answers from
memory. Any other node reads the table, and answers too.

Native members are shown as the members of a stable group without assignments. A group that does not
exist has the state "Dead". From version 6 on, it is an error. As in Kafka, so has a group of the
new protocol, for which there is ConsumerGroupDescribe.

The state "Empty" means that the table exists and the group has no members. If a group has members
of Kafka's protocol, only those are shown. ``API`` declares the request: ``_handle`` answers it, and
``_refuse`` makes the response if ``_handle`` raises.
"""

from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions.rules import READ
from quorumlog.errors import NotLeader, QuorumlogError
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.kafka_assignments import CONSUMER
from quorumlog.protocol.topic_id import ANY_TOPIC
from quorumlog.server.kafka import authorized
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.groups import calls, overview, stored
from quorumlog.server.kafka.groups.names import group_code, is_missing, missing_group
from quorumlog.server.kafka.groups.rebalance import Group, State
from quorumlog.server.kafka.lookups import reading_within
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.describe_groups import (
    DescribedGroup,
    DescribedGroupMember,
    DescribeGroupsRequest,
    DescribeGroupsResponse,
)

_MISSING: Final = "Dead"
_MISSING_IS_ERROR_FROM: Final = 6
_NOT_CLASSIC: Final = "the group is not a classic group: use ConsumerGroupDescribe"
_MAX_SHOWN_CHARACTERS: Final = 255


async def _handle(call: Call, request: DescribeGroupsRequest) -> DescribeGroupsResponse:
    calls.check_group_count(len(request.groups))
    described = []
    for name in dict.fromkeys(request.groups):
        await defer_if_long(Work.REQUEST)
        try:
            group = await _describe(call, name)
            if request.include_authorized_operations:
                group.authorized_operations = authorized.on_group(call, name)
        except QuorumlogError as error:
            group = DescribedGroup(group_id=name, error_code=calls.failed(call, error))
        described.append(group)
    return DescribeGroupsResponse(groups=described)


async def _describe(call: Call, name: str) -> DescribedGroup:
    """Describe one group: from memory if this node is its coordinator, and otherwise from its
    table."""
    table = await calls.checked_table(call, READ, name)
    groups = call.node.groups
    try:
        led = await groups.find(table)
    except NotLeader:
        # The admin client of librdkafka never asks for the coordinator again.
        return await _read(call, name, await groups.confirmed(table))
    if led is None:
        return _missing(call, name)
    if overview.is_seated(led.store.rows):
        return _missing(call, name, _NOT_CLASSIC)
    # Nothing changes here. ``changing`` checks that this node is still the coordinator.
    with led.changing():
        return _described(name, led.group, stored.native_members(led.store.rows))


async def _read(call: Call, name: str, table_name: str) -> DescribedGroup:
    """Describe a group that another node coordinates."""
    table = call.node.groups.table(table_name, ANY_TOPIC)
    async with reading_within():
        if await is_missing(table):
            return _missing(call, name)
        if await overview.fetch_is_seated(table):
            return _missing(call, name, _NOT_CLASSIC)
        return _described(name, *await stored.fetch(table))


def _missing(call: Call, name: str, reason: str = "") -> DescribedGroup:
    described = DescribedGroup(group_id=name, group_state=_MISSING)
    if call.version >= _MISSING_IS_ERROR_FROM:
        described.error_code = Code.GROUP_ID_NOT_FOUND
        described.error_message = reason or str(missing_group())
    return described


def _described(name: str, group: Group, natives: list[keys.Member]) -> DescribedGroup:
    """Build the entry of a group. ``group`` has the members that use Kafka's protocol, and
    ``natives`` are shown only if there are none of those."""
    if natives and not group.members:
        return DescribedGroup(
            group_id=name,
            group_state=State.STABLE.value,
            protocol_type=CONSUMER,
            members=[
                DescribedGroupMember(
                    member_id=native.seat[:_MAX_SHOWN_CHARACTERS],
                    client_id=native.client[:_MAX_SHOWN_CHARACTERS],
                )
                for native in natives
            ],
        )
    return DescribedGroup(
        group_id=name,
        group_state=(group.state if group.members else State.EMPTY).value,
        protocol_type=group.protocol_type,
        protocol_data=group.protocol if group.state is State.STABLE else "",
        members=_members(group),
    )


def _members(group: Group) -> list[DescribedGroupMember]:
    """Return the members. As in Kafka, only a stable group shows subscriptions and assignments."""
    is_stable = group.state is State.STABLE
    return [
        DescribedGroupMember(
            member_id=member.id,
            group_instance_id=member.instance,
            client_id=member.client_id,
            client_host=f"/{member.host}",
            member_metadata=member.protocols[group.protocol] if is_stable else b"",
            member_assignment=member.assignment if is_stable else b"",
        )
        for member in group.members.values()
    ]


def _refuse(request: DescribeGroupsRequest, error: QuorumlogError) -> DescribeGroupsResponse:
    """Return the response to a request that has failed as a whole: each group gets the error."""
    code = group_code(error)
    return DescribeGroupsResponse(
        groups=[
            DescribedGroup(group_id=name, error_code=code) for name in dict.fromkeys(request.groups)
        ]
    )


API: Final = Api(DescribeGroupsRequest, CHECKED, _handle, _refuse)
