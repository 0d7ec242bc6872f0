"""SyncGroup: the second round of a rebalance, in which each member of a group gets its partitions.

All members send it after JoinGroup. The member that was named as the leader includes the assignment
of each member, as bytes that the node does not read. The others wait for the leader. Each response
has the member's own part, and is sent when the assignment is committed in the group's table.
"""

from typing import Final

from quorumlog.errors import QuorumlogError
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.groups.calls import checked_table_of_members, group_of_member
from quorumlog.server.kafka.groups.coordinator import ClassicGroup
from quorumlog.server.kafka.groups.names import group_code
from quorumlog.server.kafka.groups.rebalance import Identity, Reply, Synced
from quorumlog.server.kafka.wire.messages.sync_group import SyncGroupRequest, SyncGroupResponse


async def _handle(call: Call, request: SyncGroupRequest) -> SyncGroupResponse:
    led = await group_of_member(call, await checked_table_of_members(call, request.group_id))
    who = Identity(request.member_id, request.group_instance_id or None)
    protocol = request.protocol_type, request.protocol_name
    assignments = {
        assignment.member_id: bytes(assignment.assignment) for assignment in request.assignments
    }
    call.node.groups.check_room(sum(map(len, assignments.values())))

    def sync(group: ClassicGroup, reply: Reply, now_s: float) -> None:
        group.sync(who, request.generation_id, protocol, assignments, reply, now_s)

    async with call.peer.closing.interrupts():
        synced = await led.ask(Synced, sync)
    return SyncGroupResponse(
        protocol_type=synced.protocol_type,
        protocol_name=synced.protocol,
        assignment=synced.assignment,
    )


def _refuse(_: SyncGroupRequest, error: QuorumlogError) -> SyncGroupResponse:
    return SyncGroupResponse(error_code=group_code(error))


API: Final = Api(SyncGroupRequest, CHECKED, _handle, _refuse)
