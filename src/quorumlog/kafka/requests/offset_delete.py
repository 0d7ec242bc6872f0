"""OffsetDelete: deletes the committed positions of a consumer group in some partitions.

Admin clients send it, for example when a group no longer reads a topic. As in Kafka, a position
stays if a member subscribes to its topic, and that partition gets GROUP_SUBSCRIBED_TO_TOPIC. The
deletion has the condition that no member has joined since the check. If one has, the check and the
deletion are repeated. Any node takes the request.
"""

from typing import Final

from quorumlog.errors import QuorumlogError
from quorumlog.kafka.call import CHECKED, Api, Call
from quorumlog.kafka.errors import Refusal
from quorumlog.kafka.groups import calls
from quorumlog.kafka.groups.limits import MAX_PARTITIONS
from quorumlog.kafka.groups.names import group_code
from quorumlog.kafka.groups.outsiders import Seen, while_none_joins
from quorumlog.kafka.wire.codes import Code
from quorumlog.kafka.wire.messages.offset_delete import (
    OffsetDeleteRequest,
    OffsetDeleteResponse,
    OffsetDeleteResponsePartition,
    OffsetDeleteResponseTopic,
)
from quorumlog.permissions.rules import READ, WRITE
from quorumlog.protocol.group_keys import Source


async def _handle(call: Call, request: OffsetDeleteRequest) -> OffsetDeleteResponse:
    table = calls.checked_table(call, WRITE, request.group_id)
    metadata = call.node.broker.metadata
    count = sum(len(topic.partitions) for topic in request.topics)
    calls.check_count(count, MAX_PARTITIONS, "partitions")
    if not metadata.has_topic(table):
        # This node's metadata may be behind. The call raises if the table exists after all.
        await call.node.groups.confirm_missing(table)
        raise Refusal(Code.GROUP_ID_NOT_FOUND, f"group {request.group_id!r} does not exist")
    topic_id = metadata.topic_id(table)
    response = OffsetDeleteResponse()
    wanted: list[tuple[Source, OffsetDeleteResponsePartition]] = []
    for topic in request.topics:
        results = OffsetDeleteResponseTopic(name=topic.name)
        response.topics.append(results)
        for partition in topic.partitions:
            await call.node.slices.pause_if_due()
            result = OffsetDeleteResponsePartition(partition_index=partition.partition_index)
            results.partitions.append(result)
            try:
                source = calls.source_of(call, READ, topic.name, partition.partition_index)
                wanted.append((source, result))
            except QuorumlogError as error:
                result.error_code = call.failed(error)

    async def delete(seen: Seen) -> None:
        if not all(member.topics for member in seen.members):
            raise Refusal(Code.NON_EMPTY_GROUP, "the group has members whose topics are not known")
        subscribed = {topic for member in seen.members for topic in member.topics}
        for source, result in wanted:
            is_read = source.topic in subscribed
            result.error_code = Code.GROUP_SUBSCRIBED_TO_TOPIC if is_read else Code.NONE
        unread = [source for source, _ in wanted if source.topic not in subscribed]
        await calls.positions_in(call, table, topic_id).delete(unread, seen.begin)

    await while_none_joins(call.node.groups.table(table, topic_id), delete)
    return response


def _refuse(_: OffsetDeleteRequest, error: QuorumlogError) -> OffsetDeleteResponse:
    return OffsetDeleteResponse(error_code=group_code(error))


API: Final = Api(OffsetDeleteRequest, CHECKED, _handle, _refuse)
"""``CHECKED``: the handler checks the caller's permissions itself. ``_refuse`` builds the response
if the handler raises a QuorumlogError, such as a ``Refusal`` with a code of Kafka."""
