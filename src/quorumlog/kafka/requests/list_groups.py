"""ListGroups: the consumer groups whose tables this node leads. Clients ask every node."""

from contextlib import suppress
from typing import Final

from quorumlog.errors import NotFound, NotLeader, QuorumlogError
from quorumlog.kafka.call import CHECKED, Api, Call
from quorumlog.kafka.groups import stored
from quorumlog.kafka.wire.codes import Code
from quorumlog.kafka.wire.messages.list_groups import (
    ListedGroup,
    ListGroupsRequest,
    ListGroupsResponse,
)
from quorumlog.permissions.rules import DESCRIBE, GROUP
from quorumlog.protocol.names import GROUP_TABLE
from quorumlog.protocol.topic_id import ANY_TOPIC


async def _handle(call: Call, request: ListGroupsRequest) -> ListGroupsResponse:
    wanted, listed = {state.strip().lower() for state in request.states_filter}, []
    for topic in call.node.broker.metadata.topics():
        await call.node.slices.pause_if_due()
        name = topic.name.removeprefix(GROUP_TABLE)
        is_group = topic.config.table and name != topic.name
        if is_group and call.checked.allows((DESCRIBE, GROUP, name)):
            with suppress(NotLeader, NotFound):
                listed.append(await _listed(call, name))
    return ListGroupsResponse(
        groups=[each for each in listed if not wanted or each.group_state.lower() in wanted]
    )


async def _listed(call: Call, name: str) -> ListedGroup:
    replica = call.node.broker.tables.table(GROUP_TABLE + name, ANY_TOPIC).replica
    await replica.lead()
    led = call.node.groups.loaded(GROUP_TABLE + name)
    state, protocol_type = stored.summary(replica.state, None if led is None else led.group)
    return ListedGroup(group_id=name, protocol_type=protocol_type, group_state=state.value)


def _refuse(_: ListGroupsRequest, error: QuorumlogError) -> ListGroupsResponse:
    return ListGroupsResponse(error_code=Code.COORDINATOR_LOAD_IN_PROGRESS)


API: Final = Api(ListGroupsRequest, CHECKED, _handle, _refuse)
