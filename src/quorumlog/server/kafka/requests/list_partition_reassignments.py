"""ListPartitionReassignments: the partitions whose replicas are moving to other brokers.

``kafka-topics --describe``, ``kafka-reassign-partitions`` and consoles send it. The response has
all moves, also those of a drain or of balancing. It leaves out what is unknown, as Kafka does, and
the topics that the caller may not describe.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions.rules import DESCRIBE
from quorumlog.errors import QuorumlogError
from quorumlog.server.access.call_rules import STORED
from quorumlog.server.admin.metadata_commands import apply_command
from quorumlog.server.kafka.assignments import is_moving
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.cluster import broker_id
from quorumlog.server.kafka.permission_calls import DESCRIBING, failure
from quorumlog.server.kafka.wire.messages.list_partition_reassignments import (
    ListPartitionReassignmentsRequest,
    ListPartitionReassignmentsResponse,
    OngoingPartitionReassignment,
    OngoingTopicReassignment,
)
from quorumlog.server.metadata.commands import BARRIER
from quorumlog.server.metadata.model import PartitionInfo, Topic


async def _handle(
    call: Call, request: ListPartitionReassignmentsRequest
) -> ListPartitionReassignmentsResponse:
    try:
        call.check(DESCRIBING)
        # A move that was ordered through another node must not look complete here.
        await apply_command(call.node.broker, BARRIER)
    except QuorumlogError as error:
        code, message = failure(call, error)
        return ListPartitionReassignmentsResponse(error_code=code, error_message=message)
    response = ListPartitionReassignmentsResponse(error_message=None)
    for topic, partitions in _asked(call, request):
        await defer_if_long(Work.REQUEST)
        moving = [_described(partition) for partition in partitions if is_moving(partition)]
        is_visible = not topic.config.table and call.checked.allows((DESCRIBE, STORED, topic.name))
        if moving and is_visible:
            response.topics.append(OngoingTopicReassignment(name=topic.name, partitions=moving))
    return response


def _asked(
    call: Call, request: ListPartitionReassignmentsRequest
) -> Iterator[tuple[Topic, Iterable[PartitionInfo]]]:
    """Yield the existing topics and partitions that the request names, or all if it names none."""
    metadata = call.node.broker.metadata
    if request.topics is None:
        yield from ((topic, topic.partitions) for topic in metadata.topics())
        return
    for asked in request.topics:
        if metadata.has_topic(asked.name):
            topic = metadata.topic(asked.name)
            numbers = (
                each for each in asked.partition_indexes if 0 <= each < len(topic.partitions)
            )
            yield topic, [topic.partitions[number] for number in numbers]


def _described(partition: PartitionInfo) -> OngoingPartitionReassignment:
    adding = [node for node in partition.target if node not in partition.replicas]
    removing = [node for node in partition.replicas if node not in partition.target]
    return OngoingPartitionReassignment(
        partition_index=partition.partition,
        replicas=[broker_id(node) for node in (*partition.target, *removing)],
        adding_replicas=[broker_id(node) for node in adding],
        removing_replicas=[broker_id(node) for node in removing],
    )


API: Final = Api(ListPartitionReassignmentsRequest, CHECKED, _handle)
