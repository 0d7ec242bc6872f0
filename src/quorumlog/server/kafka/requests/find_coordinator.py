"""FindCoordinator: tells a client to which broker it sends the requests about a consumer group.

That broker is the group's coordinator (``kafka/groups/coordinator.py``). A client asks again
whenever a request fails with NOT_COORDINATOR. From version 4 on, a request has several keys, each
with an answer of its own.

A producer with ``transactional.id`` begins with this request too, for the coordinator of its
transactions. That is the leader of the table of transactional ids, which the first such request
creates.
"""

from dataclasses import replace
from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions.rules import DESCRIBE
from quorumlog.errors import QuorumlogError
from quorumlog.protocol.names import KAFKA_TRANSACTIONS, topic_of_table
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.cluster import NO_BROKER
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.groups.calls import check_group_count, checked_table, describing, failed
from quorumlog.server.kafka.groups.names import group_code
from quorumlog.server.kafka.transactions.calls import check_id, create_table_if_missing
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.find_coordinator import (
    Coordinator,
    FindCoordinatorRequest,
    FindCoordinatorResponse,
)

_GROUP: Final = 0
_TRANSACTION: Final = 1
"""The types of keys: the key of the request is a group id or a transactional id."""
_SEVERAL_KEYS_FROM: Final = 4


async def _handle(call: Call, request: FindCoordinatorRequest) -> FindCoordinatorResponse:
    if request.key_type not in (_GROUP, _TRANSACTION):
        raise Refusal(Code.INVALID_REQUEST, f"quorumlog has no keys of type {request.key_type}")
    check_group_count(len(request.coordinator_keys))
    await call.node.cluster.until_started()
    if call.version < _SEVERAL_KEYS_FROM:
        topic = await _topic_of(call, request.key_type, request.key)
        return _response(await _leader_of(call, topic), [])
    # Many groups may share a table, whose election must not be awaited for each of them.
    leaders: dict[str, Coordinator] = {}
    found = []
    for key in dict.fromkeys(request.coordinator_keys):
        await defer_if_long(Work.REQUEST)
        try:
            topic = await _topic_of(call, request.key_type, key)
        except QuorumlogError as error:
            failed(call, error)
            found.append(replace(_nobody(error), key=key))
            continue
        if topic not in leaders:
            leaders[topic] = await _leader_of(call, topic)
        found.append(replace(leaders[topic], key=key))
    return FindCoordinatorResponse(coordinators=found)


async def _topic_of(call: Call, key_type: int, key: str) -> str:
    """Return the topic whose leader is the coordinator for a key that the caller may describe."""
    if key_type == _GROUP:
        call.check(describing(key))
        return topic_of_table(await checked_table(call, DESCRIBE, key))
    check_id(call, DESCRIBE, key)
    await create_table_if_missing(call)
    return KAFKA_TRANSACTIONS


async def _leader_of(call: Call, table: str) -> Coordinator:
    """Return the broker that leads a table, or the reason why there is none."""
    broker = call.node.broker
    has_table = broker.metadata.has_topic(table)
    view = await call.node.cluster.view([broker.metadata.partition(table, 0)] if has_table else [])
    # Any node can answer for a group without a table. Its first join or commit creates that.
    node = view.leaders[0].node if has_table else broker.node_id
    leader = None if node is None else view.brokers.get(node)
    if leader is None:
        refusal = Refusal(
            Code.COORDINATOR_NOT_AVAILABLE,
            f"table {table!r} has no leader with a Kafka port: if the error persists, start all "
            "nodes with --kafka",
        )
        failed(call, refusal)
        return _nobody(refusal)
    return Coordinator(error_message=None, node_id=leader.id, host=leader.host, port=leader.port)


def _nobody(error: QuorumlogError) -> Coordinator:
    code = group_code(error)
    return Coordinator(
        error_code=Code.COORDINATOR_NOT_AVAILABLE if code == Code.NOT_COORDINATOR else code,
        error_message=str(error),
        node_id=NO_BROKER,
        port=-1,
    )


def _response(answer: Coordinator, keys: list[str]) -> FindCoordinatorResponse:
    """Return ``answer`` in the layout of each version: by itself, and for each of ``keys``."""
    return FindCoordinatorResponse(
        error_code=answer.error_code,
        error_message=answer.error_message,
        node_id=answer.node_id,
        host=answer.host,
        port=answer.port,
        coordinators=[replace(answer, key=key) for key in dict.fromkeys(keys)],
    )


def _refuse(request: FindCoordinatorRequest, error: QuorumlogError) -> FindCoordinatorResponse:
    return _response(_nobody(error), request.coordinator_keys)


API: Final = Api(FindCoordinatorRequest, CHECKED, _handle, _refuse)
"""``CHECKED``: the handler checks the caller's permissions itself. ``_refuse`` builds the response
if the handler raises a QuorumlogError, such as a ``Refusal`` with a code of Kafka."""
