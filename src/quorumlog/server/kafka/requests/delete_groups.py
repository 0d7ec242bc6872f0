"""DeleteGroups: deletes consumer groups with their committed positions.

Admin clients send it. A group is stored as a table here, so the node deletes that table, or the
group's part of the shared one, with the caller's permissions. As in Kafka, a group that has members
is refused with NON_EMPTY_GROUP. Each group has its own error code in the response.
"""

from typing import Final

from quorumlog._shared.permissions.rules import MANAGE
from quorumlog.client.groups.shared import delete_shared
from quorumlog.errors import QuorumlogError, UnknownGroup, UnknownTopic, UnsafeChange
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.groups import calls
from quorumlog.server.kafka.groups.names import group_code, is_shared, missing_group
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.delete_groups import (
    DeletableGroupResult,
    DeleteGroupsRequest,
    DeleteGroupsResponse,
)


async def _handle(call: Call, request: DeleteGroupsRequest) -> DeleteGroupsResponse:
    calls.check_group_count(len(request.groups_names))
    results = [DeletableGroupResult(group_id=name) for name in dict.fromkeys(request.groups_names)]
    for result in results:
        try:
            await _delete(call, result.group_id)
        except QuorumlogError as error:
            result.error_code = calls.failed(call, error)
    return DeleteGroupsResponse(results=results)


async def _delete(call: Call, name: str) -> None:
    table = await call.node.groups.confirmed(await calls.checked_table(call, MANAGE, name))
    try:
        if is_shared(table):
            await delete_shared(call.client._groups, table)
        else:
            await call.client.delete_topic(table)
    except (UnknownGroup, UnknownTopic) as error:
        raise missing_group() from error
    except UnsafeChange as error:
        raise Refusal(Code.NON_EMPTY_GROUP, str(error)) from error


def _refuse(request: DeleteGroupsRequest, error: QuorumlogError) -> DeleteGroupsResponse:
    code = group_code(error)
    names = dict.fromkeys(request.groups_names)
    return DeleteGroupsResponse(
        results=[DeletableGroupResult(group_id=name, error_code=code) for name in names]
    )


API: Final = Api(DeleteGroupsRequest, CHECKED, _handle, _refuse)
"""The declaration by which the Kafka port finds the handler. ``CHECKED`` means that the handler
checks the permissions itself. ``_refuse`` gives the response if ``_handle`` raises a
QuorumlogError."""
