"""ListGroups: the consumer groups that this node coordinates, with their states.

An admin client asks every broker, and joins the lists. So a node lists only the groups whose tables
it leads, and each group appears once. Groups that the caller may not describe are left out. The
request may name the states that it wants, such as "Stable" or "Empty", and the types: "consumer"
for the new group protocol, and "classic" for all other groups.
"""

from contextlib import suppress
from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions.rules import CLUSTER, DESCRIBE, GROUP, resource_of
from quorumlog.errors import NotFound, NotLeader, QuorumlogError
from quorumlog.protocol.kafka_assignments import CONSUMER
from quorumlog.protocol.names import group_of_table, has_consumer_groups
from quorumlog.protocol.topic_id import ANY_TOPIC
from quorumlog.server.access.denials import UNDENIED
from quorumlog.server.groups.stores.store import GroupStore
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.groups import overview, stored
from quorumlog.server.kafka.groups.calls import describing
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
        if topic.config.table and has_consumer_groups(topic.name):
            with suppress(NotLeader, NotFound):
                listed += await _listed_in(call, topic.name)
    if types:
        listed = [group for group in listed if group.group_type in types]
    if wanted:
        listed = [group for group in listed if group.group_state.lower() in wanted]
    return ListGroupsResponse(groups=listed)


async def _listed_in(call: Call, table: str) -> list[ListedGroup]:
    """Return the entries of the groups in a table. Raises NotLeader if another node has them."""
    only_group = group_of_table(table)
    if only_group is not None and not _is_visible(call, only_group):
        return []  # the caller need not wait for the table of another tenant
    server = call.node.tables.table(table, ANY_TOPIC)
    await server.replica.lead()
    listed = []
    for store in call.node.tables.group_stores(table, server):
        if _is_visible(call, store.group):
            listed.append(_listed(call, store))
        await defer_if_long(Work.REQUEST)
    return listed


def _is_visible(call: Call, group: str) -> bool:
    """As in Kafka, ``describe`` on the cluster shows all groups. But a denial wins."""
    allows = call.checked.allows
    if not (allows((DESCRIBE, CLUSTER, "")) or allows((DESCRIBE, GROUP, group))):
        return False
    return allows(describing(group)) and allows((DESCRIBE, UNDENIED, resource_of(GROUP, group)))


def _listed(call: Call, store: GroupStore) -> ListedGroup:
    rows = store.rows
    if overview.is_seated(rows):
        seen = overview.read(rows, call.node.broker.metadata)
        return ListedGroup(store.group, CONSUMER, seen.state.value, _NEW)
    led = call.node.groups.loaded(store.table)
    stage, protocol_type = stored.summary(rows, None if led is None else led.group)
    return ListedGroup(
        group_id=store.group,
        protocol_type=protocol_type,
        group_state=stage.value,
        group_type=_CLASSIC,
    )


def _refuse(_: ListGroupsRequest, error: QuorumlogError) -> ListGroupsResponse:
    """Return the error after which a client asks this node again."""
    return ListGroupsResponse(error_code=Code.COORDINATOR_LOAD_IN_PROGRESS)


# `CHECKED` admits the callers that gRPC admits. `_refuse` responds if `_handle` raises.
API: Final = Api(ListGroupsRequest, CHECKED, _handle, _refuse)
