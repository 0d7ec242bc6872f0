"""ListGroups: the consumer groups that this node coordinates, with their states.

An admin client asks every broker, and joins the lists. So a node lists only the groups whose tables
it leads, and each group appears once. Groups that the caller may not describe are left out. The
request may name the states that it wants, such as "Stable" or "Empty", and the types: "consumer"
for the new group protocol, and "classic" for all other groups.

The state of a group is in a *table*, which is a topic whose name is ``GROUP_TABLE`` and the name of
the group. The node that leads this table is the group's coordinator. The leader of the *shared
table* coordinates all groups in that, each of which has its keys under a *scope*.
"""

from contextlib import suppress
from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions.rules import CLUSTER, DESCRIBE, GROUP, resource_of
from quorumlog._shared.tables.state import TableState
from quorumlog.errors import NotFound, NotLeader, QuorumlogError
from quorumlog.protocol.kafka_assignments import CONSUMER
from quorumlog.protocol.names import GROUP_TABLE, SHARED_GROUP, SHARED_GROUPS
from quorumlog.protocol.topic_id import ANY_TOPIC
from quorumlog.server.access.denials import UNDENIED
from quorumlog.server.groups.control import scopes_of
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.groups import overview, stored
from quorumlog.server.kafka.groups.calls import describing
from quorumlog.server.kafka.groups.names import group_in
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.list_groups import (
    ListedGroup,
    ListGroupsRequest,
    ListGroupsResponse,
)

_CLASSIC: Final = "classic"
_NEW: Final = "consumer"


async def _handle(call: Call, request: ListGroupsRequest) -> ListGroupsResponse:
    types = {name.strip().lower() for name in request.types_filter}
    wanted = {state.strip().lower() for state in request.states_filter}
    listed = []
    for topic in call.node.broker.metadata.topics():
        # A cluster can have many topics, so other tasks get a turn from time to time.
        await defer_if_long(Work.REQUEST)
        name = topic.name.removeprefix(GROUP_TABLE)
        is_group = topic.config.table and name != topic.name
        with suppress(NotLeader, NotFound):
            if is_group and _is_visible(call, name):
                replica = call.node.tables.table(topic.name, ANY_TOPIC).replica
                await replica.lead()
                listed.append(_listed(call, topic.name, replica.state, scope=""))
            elif topic.name == SHARED_GROUPS and topic.config.table:
                listed += await _shared(call)
    if types:
        listed = [group for group in listed if group.group_type in types]
    if wanted:
        listed = [group for group in listed if group.group_state.lower() in wanted]
    return ListGroupsResponse(groups=listed)


async def _shared(call: Call) -> list[ListedGroup]:
    """Return the entries of the shared groups. Raises NotLeader if another node has them."""
    tables = call.node.tables
    shared = tables.shared(tables.table(SHARED_GROUPS, ANY_TOPIC))
    await shared.replica.lead()
    state = shared.replica.state
    listed = []
    for scope in scopes_of(state):
        name = shared.name_at(scope)
        if name is not None and _is_visible(call, name):
            listed.append(_listed(call, SHARED_GROUP + name, state, scope))
        await defer_if_long(Work.REQUEST)
    return listed


def _is_visible(call: Call, group: str) -> bool:
    """As in Kafka, ``describe`` on the cluster shows all groups. But a denial wins."""
    allows = call.checked.allows
    if not (allows((DESCRIBE, CLUSTER, "")) or allows((DESCRIBE, GROUP, group))):
        return False
    return allows(describing(group)) and allows((DESCRIBE, UNDENIED, resource_of(GROUP, group)))


def _listed(call: Call, table: str, state: TableState, scope: str) -> ListedGroup:
    if overview.is_seated(state, scope):
        seen = overview.read(state, scope, call.node.broker.metadata)
        return ListedGroup(group_in(table), CONSUMER, seen.state.value, _NEW)
    led = call.node.groups.loaded(table)
    stage, protocol_type = stored.summary(state, None if led is None else led.group, scope)
    return ListedGroup(
        group_id=group_in(table),
        protocol_type=protocol_type,
        group_state=stage.value,
        group_type=_CLASSIC,
    )


def _refuse(_: ListGroupsRequest, error: QuorumlogError) -> ListGroupsResponse:
    """Return the error after which a client asks this node again."""
    return ListGroupsResponse(error_code=Code.COORDINATOR_LOAD_IN_PROGRESS)


# `CHECKED` admits the callers that gRPC admits. `_refuse` responds if `_handle` raises.
API: Final = Api(ListGroupsRequest, CHECKED, _handle, _refuse)
