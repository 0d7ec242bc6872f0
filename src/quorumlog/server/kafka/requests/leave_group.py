"""LeaveGroup: removes members from a consumer group, without waiting for their sessions to end.

A consumer sends it when it closes, and an admin client to remove static members, which do not leave
by themselves. The remaining members rebalance. The response waits until the change is committed in
the group's table.
"""

from typing import Final

from quorumlog.errors import QuorumlogError
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.groups.calls import check_count, checked_table_of_members, failed
from quorumlog.server.kafka.groups.limits import MAX_MEMBERS
from quorumlog.server.kafka.groups.names import group_code
from quorumlog.server.kafka.groups.rebalance import Identity, unknown_member
from quorumlog.server.kafka.wire.messages.leave_group import (
    LeaveGroupRequest,
    LeaveGroupResponse,
    MemberResponse,
)

_LISTS_MEMBERS_FROM: Final = 3
"""From this version on, a request has a list of members, each with its own error code. An older
request has one ``member_id``, and its list is empty."""


async def _handle(call: Call, request: LeaveGroupRequest) -> LeaveGroupResponse:
    check_count(len(request.members), MAX_MEMBERS, "members")
    # Each group has a table, and the node that leads it coordinates the group. `led` is the group
    # in this node's memory, or None if the group does not exist.
    led = await call.node.groups.find(await checked_table_of_members(call, request.group_id))
    results = [
        MemberResponse(member_id=member.member_id, group_instance_id=member.group_instance_id)
        for member in request.members
    ]
    if led is None:
        if call.version < _LISTS_MEMBERS_FROM:
            raise unknown_member()
        for result in results:
            result.error_code = failed(call, unknown_member())
        return LeaveGroupResponse(members=results)
    # At the end of the block, the changes are appended to the table.
    with led.changing() as (group, now_s):
        if call.version < _LISTS_MEMBERS_FROM:
            group.leave(Identity(request.member_id), now_s)
        for result in results:
            try:
                group.leave(Identity(result.member_id, result.group_instance_id or None), now_s)
            except Refusal as refusal:
                result.error_code = failed(call, refusal)
    await led.store.replica.committed()
    return LeaveGroupResponse(members=results)


def _refuse(_: LeaveGroupRequest, error: QuorumlogError) -> LeaveGroupResponse:
    return LeaveGroupResponse(error_code=group_code(error))


API: Final = Api(LeaveGroupRequest, CHECKED, _handle, _refuse)
