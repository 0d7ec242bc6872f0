"""AlterPartitionReassignments: moves the replicas of partitions, or cancels such moves.

``kafka-reassign-partitions`` sends it. Each partition gets the native call ``assign_replicas``,
with the caller's permissions. So it has the same safety checks, and is pinned afterwards. The
response says that the moves have begun, and ListPartitionReassignments shows them until they end.
"""

from typing import Final

from quorumlog.errors import InvalidArgument, QuorumlogError
from quorumlog.server.admin.metadata_commands import apply_command
from quorumlog.server.kafka.assignments import (
    NamedPartition,
    begin_cluster_change,
    find_partition,
    invalid,
    is_moving,
    nodes_of,
)
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.topic_changes import change_each, outcome_of
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.alter_partition_reassignments import (
    AlterPartitionReassignmentsRequest,
    AlterPartitionReassignmentsResponse,
    ReassignablePartitionResponse,
    ReassignableTopicResponse,
)
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.commands import BARRIER
from quorumlog.server.metadata.growth import all_have_replicas


async def _handle(
    call: Call, request: AlterPartitionReassignmentsRequest
) -> AlterPartitionReassignmentsResponse:
    may_resize = request.allow_replication_factor_change
    response = AlterPartitionReassignmentsResponse(
        allow_replication_factor_change=may_resize, error_message=None
    )
    try:
        await begin_cluster_change(call)
    except QuorumlogError as error:
        response.error_code, response.error_message = outcome_of(call, error)
        return response
    # As in Kafka, the last order for a partition holds.
    orders = {
        NamedPartition(topic.name, partition.partition_index): partition.replicas
        for topic in request.topics
        for partition in topic.partitions
    }
    outcomes = await change_each(
        call,
        list(orders),
        lambda named: named,
        lambda named: _reassign(call, named, orders[named], may_resize=may_resize),
        request.timeout_ms,
    )
    by_topic = {topic.name: ReassignableTopicResponse(name=topic.name) for topic in request.topics}
    for named, (code, message) in outcomes:
        by_topic[named.topic].partitions.append(
            ReassignablePartitionResponse(
                partition_index=named.number, error_code=code, error_message=message
            )
        )
    response.responses = list(by_topic.values())
    return response


async def _reassign(
    call: Call, named: NamedPartition, broker_ids: list[int] | None, *, may_resize: bool
) -> None:
    """Move one partition to these brokers. With None, cancel its move."""
    partition = find_partition(call, named)
    if broker_ids is None:
        if not is_moving(partition):
            raise Refusal(Code.NO_REASSIGNMENT_IN_PROGRESS, "the partition is not being moved")
        wanted, pin = list(partition.replicas), partition.is_pinned
    else:
        [wanted], pin = nodes_of(call, [broker_ids]), True
        if not may_resize and len(wanted) != len(partition.target):
            raise Refusal(
                Code.INVALID_REPLICATION_FACTOR,
                f"the request forbids a change from {len(partition.target)} replicas to "
                f"{len(wanted)}",
            )
    try:
        await call.client.assign_replicas(named.topic, named.number, wanted, pin=pin)
    except InvalidArgument as error:
        raise invalid(str(error)) from error
    # The client may have made the change through another node, and the caller asks here next.
    await apply_command(call.node.broker, BARRIER)
    await _adopt_replica_count(call, named.topic)


async def _adopt_replica_count(call: Call, name: str) -> None:
    """If all partitions of a topic have got another number of replicas, make it that of the topic.

    This is how Kafka's users change a replication factor. Partitions that they add later would
    otherwise get the old one.

    Another caller may change the partitions before the command is applied. Without
    ``moves_nothing``, the command would undo that change.
    """
    metadata = call.node.broker.metadata
    topic = metadata.topic(name)
    count = len(topic.partitions[0].target)
    if count != topic.replicas and all_have_replicas(topic, count):
        first_group = metadata.first_group(name, metadata.topic_id(name))
        message = metadata_pb2.AlterTopic(
            name=name, replicas=count, first_group=first_group, moves_nothing=True
        )
        await apply_command(call.node.broker, metadata_pb2.Command(alter_topic=message))


API: Final = Api(AlterPartitionReassignmentsRequest, CHECKED, _handle)
