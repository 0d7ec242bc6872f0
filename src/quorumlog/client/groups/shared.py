"""The calls for consumer groups that have no table of their own.

Groups of Kafka's clients can be in one shared table. A client reads and writes
the keys of such a group as those of a table with the name ``SHARED_GROUP`` and the group's id.
Native members never do: they create the table of the group, and the nodes move the keys there.
"""

from quorumlog.client.groups.joining import GroupServices
from quorumlog.coordination.table import AsyncTable
from quorumlog.errors import PermissionDenied
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.doubt import Doubt
from quorumlog.protocol.names import SHARED_GROUP, SHARED_GROUPS


async def find_shared(services: GroupServices, group: str) -> AsyncTable[bytes] | None:
    """Return the keys of a group if it is in the shared table. Raises NotFound if it has got a
    table of its own."""
    try:
        layout = await services.find(SHARED_GROUPS)
    except PermissionDenied:
        return None  # only nodes of earlier releases refuse this, and they have no such table
    if layout is None:
        return None
    port = services.port(SHARED_GROUP + group)
    port.bind(layout.id)
    table = AsyncTable[bytes](port, None)
    return None if await table.get(keys.SHARED_ID) is None else table


async def list_shared(services: GroupServices, limit: int | None = None) -> list[str]:
    """Return the ids of the shared groups that the caller may describe. With ``limit``, it stops
    when it has more than that."""
    port = services.port(SHARED_GROUPS)
    groups: list[str] = []
    request = pb.ListSharedGroupsRequest()
    while True:
        page = await port.call("ListSharedGroups", request, pb.ListSharedGroupsResponse)
        groups += page.groups
        if not page.cursor or (limit is not None and len(groups) > limit):
            return groups
        request.cursor = page.cursor


async def create_shared(services: GroupServices, table: str) -> None:
    """Create the group that ``table`` names, unless it exists. The shared table must exist."""
    port = services.port(table)
    await port.call("CreateSharedGroup", pb.SharedGroupRequest(), pb.SharedGroupResponse)


async def delete_shared(services: GroupServices, table: str) -> None:
    """Delete the group that ``table`` names. Raises UnknownGroup and UnsafeChange."""
    port = services.port(table)
    with Doubt() as doubt:
        await port.call("DeleteSharedGroup", pb.SharedGroupRequest(), pb.SharedGroupResponse, doubt)
