"""FindCoordinator: tells a client to which broker it sends the requests about a consumer group.

That broker is the group's *coordinator*. A group is stored as a table here, and its coordinator is
the node that leads the table. A client asks again whenever a request fails with NOT_COORDINATOR.

A producer with ``transactional.id`` begins with this request too, for the coordinator of its
transactions. So this is where it learns that they are not supported.
"""

from typing import Final

from quorumlog.errors import QuorumlogError
from quorumlog.kafka.call import CHECKED, Api, Call
from quorumlog.kafka.cluster import NO_BROKER
from quorumlog.kafka.errors import Refusal
from quorumlog.kafka.groups.calls import checked_table
from quorumlog.kafka.groups.names import group_code
from quorumlog.kafka.wire.codes import Code
from quorumlog.kafka.wire.messages.find_coordinator import (
    FindCoordinatorRequest,
    FindCoordinatorResponse,
)
from quorumlog.permissions.rules import DESCRIBE

_GROUP: Final = 0
_TRANSACTION: Final = 1
"""The types of keys: the key of the request is a group id or a transactional id."""


async def _handle(call: Call, request: FindCoordinatorRequest) -> FindCoordinatorResponse:
    if request.key_type == _TRANSACTION:
        # librdkafka, which sends version 2, repeats the request unless authorization has failed.
        # The Java client, which sends version 3, drops the message if it has.
        is_old = call.version < 3
        raise Refusal(
            Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED if is_old else Code.UNSUPPORTED_VERSION,
            "quorumlog does not support Kafka's transactions: remove transactional.id",
        )
    if request.key_type != _GROUP:
        raise Refusal(Code.INVALID_REQUEST, f"quorumlog has no keys of type {request.key_type}")
    await call.node.cluster.until_started()
    table = checked_table(call, DESCRIBE, request.key)
    broker = call.node.broker
    has_table = broker.metadata.has_topic(table)
    view = await call.node.cluster.view([broker.metadata.partition(table, 0)] if has_table else [])
    # Any node can answer for a group without a table. Its first join or commit creates that.
    node = view.leaders[0].node if has_table else broker.node_id
    coordinator = None if node is None else view.brokers.get(node)
    if coordinator is None:
        raise Refusal(
            Code.COORDINATOR_NOT_AVAILABLE,
            f"table {table!r} has no leader with a Kafka port: if the error persists, start all "
            "nodes with --kafka",
        )
    return FindCoordinatorResponse(
        error_message=None, node_id=coordinator.id, host=coordinator.host, port=coordinator.port
    )


def _refuse(_: FindCoordinatorRequest, error: QuorumlogError) -> FindCoordinatorResponse:
    code = group_code(error)
    return FindCoordinatorResponse(
        error_code=Code.COORDINATOR_NOT_AVAILABLE if code == Code.NOT_COORDINATOR else code,
        error_message=str(error),
        node_id=NO_BROKER,
        port=-1,
    )


API: Final = Api(FindCoordinatorRequest, CHECKED, _handle, _refuse)
"""``CHECKED``: the handler checks the caller's permissions itself. ``_refuse`` builds the response
if the handler raises a QuorumlogError, such as a ``Refusal`` with a code of Kafka."""
