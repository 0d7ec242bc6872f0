"""JoinGroup: the first round of a rebalance, in which a consumer group shares out its partitions.

Each member sends its *protocols*: the ways of assigning that it knows, each with its subscription.
The response waits until all members have joined, or their time is over. It names the new generation
of the group, and one member as its *leader*. Only the leader gets all subscriptions. It computes
the assignment, and sends it with SyncGroup.

The first join creates the group. Any node but the group's coordinator refuses the request.
``kafka/groups/rebalance.py`` has the rules.
"""

from typing import Final

from quorumlog.errors import QuorumlogError, Unavailable
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.groups import calls
from quorumlog.server.kafka.groups.names import group_code
from quorumlog.server.kafka.groups.rebalance import (
    Joined,
    Member,
    MemberIdRequired,
    check_member,
    unknown_member,
)
from quorumlog.server.kafka.wire.messages.join_group import (
    JoinGroupRequest,
    JoinGroupResponse,
    JoinGroupResponseMember,
)

_CLIENT_ID_CHARACTERS: Final = 100
"""The client id is cut to this length, because it becomes part of the member's id and key."""
_REQUIRES_ID_FROM: Final = 4
"""From this version on, a new member first gets only its id, and joins again with it."""
_SKIPS_ASSIGNMENT_FROM: Final = 9
"""From this version on, a leader can be told to keep the present assignment."""


async def _handle(call: Call, request: JoinGroupRequest) -> JoinGroupResponse:
    table = await calls.checked_table_of_members(call, request.group_id)
    groups = call.node.groups
    session_ms = request.session_timeout_ms
    rebalance_ms = request.rebalance_timeout_ms
    member = Member(
        id=request.member_id,
        instance=request.group_instance_id or None,
        client_id=call.client_id[:_CLIENT_ID_CHARACTERS],
        host=call.peer.credentials.origin,
        session_ms=session_ms,
        rebalance_ms=rebalance_ms if rebalance_ms > 0 else session_ms,
        protocols={protocol.name: bytes(protocol.metadata) for protocol in request.protocols},
    )
    check_member(member, request.protocol_type)
    # `led` is the group in this coordinator's memory. None: it does not exist.
    led = await groups.find(table)
    if led is None:
        if member.id:
            # A member with an id has joined before, so its group was deleted. It must join as a new
            # member.
            raise unknown_member()
        led = await groups.find((await calls.create_if_missing(call, table)).table)
    if led is None:
        raise Unavailable("the group was deleted again")
    # The client may have closed its connection during the waits above. This join could then fence
    # the next one of that client, or add a member that never syncs.
    calls.check_connected(call)
    groups.check_room(member.subscription_bytes)
    try:
        with groups.using(led):
            async with call.peer.closing.interrupts():
                needs_id = call.version >= _REQUIRES_ID_FROM
                joined = await led.join(member, request.protocol_type, needs_id)
    except MemberIdRequired as required:
        return JoinGroupResponse(
            error_code=required.code, protocol_name=None, member_id=required.member
        )
    return _response(joined, call.version)


def _response(joined: Joined, version: int) -> JoinGroupResponse:
    response = JoinGroupResponse(
        generation_id=joined.generation,
        protocol_type=joined.protocol_type,
        protocol_name=joined.protocol,
        leader=joined.leader,
        member_id=joined.member,
        members=[
            JoinGroupResponseMember(member_id=who.id, group_instance_id=who.instance, metadata=data)
            for who, data in joined.subscriptions
        ],
    )
    if joined.replaced_leader is None:
        return response
    # The leader has restarted under its `group.instance.id`, and the group keeps its assignment.
    if version >= _SKIPS_ASSIGNMENT_FROM:
        # Only a member that knows that it leads joins again for new partitions (KIP-814).
        response.skip_assignment = True
    else:
        # As in Kafka, it is told that it follows, because its assignment would be ignored.
        response.leader = joined.replaced_leader
        response.members = []
    return response


def _refuse(request: JoinGroupRequest, error: QuorumlogError) -> JoinGroupResponse:
    return JoinGroupResponse(
        error_code=group_code(error), protocol_name=None, member_id=request.member_id
    )


API: Final = Api(JoinGroupRequest, CHECKED, _handle, _refuse)
"""The declaration by which the Kafka port finds the handler. ``CHECKED`` means that the handler
checks the permissions itself. ``_refuse`` gives the response if ``_handle`` raises a
QuorumlogError."""
