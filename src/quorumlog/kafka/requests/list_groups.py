"""ListGroups: the consumer groups that this node coordinates, with their states.

An admin client asks every broker, and joins the lists. So a node lists only the groups whose tables
it leads, and each group appears once. Groups that the caller may not describe are left out. The
request may name the states that it wants, such as "Stable" or "Empty".

The state of a group is in a *table*, which is a topic whose name is ``GROUP_TABLE`` and the name of
the group. The node that leads this table is the group's coordinator.
"""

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
    wanted = {state.strip().lower() for state in request.states_filter}
    listed = []
    for topic in call.node.broker.metadata.topics():
        # A cluster can have many topics, so other tasks get a turn from time to time.
        await call.node.slices.pause_if_due()
        name = topic.name.removeprefix(GROUP_TABLE)
        is_group = topic.config.table and name != topic.name
        if is_group and call.checked.allows((DESCRIBE, GROUP, name)):
            with suppress(NotLeader, NotFound):
                listed.append(await _listed(call, name))
    return ListGroupsResponse(
        groups=[group for group in listed if not wanted or group.group_state.lower() in wanted]
    )


async def _listed(call: Call, name: str) -> ListedGroup:
    """Return the entry of one group. Raises NotLeader if another node coordinates it."""
    replica = call.node.broker.tables.table(GROUP_TABLE + name, ANY_TOPIC).replica
    await replica.lead()
    led = call.node.groups.loaded(GROUP_TABLE + name)
    state, protocol_type = stored.summary(replica.state, None if led is None else led.group)
    return ListedGroup(group_id=name, protocol_type=protocol_type, group_state=state.value)


def _refuse(_: ListGroupsRequest, error: QuorumlogError) -> ListGroupsResponse:
    """Return the error after which a client asks this node again."""
    return ListGroupsResponse(error_code=Code.COORDINATOR_LOAD_IN_PROGRESS)


# `CHECKED` admits the callers that gRPC admits. `_refuse` responds if `_handle` raises.
API: Final = Api(ListGroupsRequest, CHECKED, _handle, _refuse)
