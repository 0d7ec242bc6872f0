"""Heartbeat: tells the coordinator of a consumer group that a member is still alive.

Each member sends it every few seconds. One that is silent for its session timeout is removed. The
response is also how a member learns of a rebalance: after REBALANCE_IN_PROGRESS, it sends
JoinGroup. Sessions are only in the coordinator's memory, so a heartbeat writes nothing.
"""

from typing import Final

from quorumlog.errors import QuorumlogError
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.groups.calls import checked_table_of_members, group_of_member
from quorumlog.server.kafka.groups.names import group_code
from quorumlog.server.kafka.groups.rebalance import Identity
from quorumlog.server.kafka.wire.messages.heartbeat import HeartbeatRequest, HeartbeatResponse


async def _handle(call: Call, request: HeartbeatRequest) -> HeartbeatResponse:
    led = await group_of_member(call, await checked_table_of_members(call, request.group_id))
    who = Identity(request.member_id, request.group_instance_id or None)
    with led.changing() as (group, now_s):
        group.heartbeat(who, request.generation_id, now_s)
    return HeartbeatResponse()


def _refuse(_: HeartbeatRequest, error: QuorumlogError) -> HeartbeatResponse:
    return HeartbeatResponse(error_code=group_code(error))


API: Final = Api(HeartbeatRequest, CHECKED, _handle, _refuse)
