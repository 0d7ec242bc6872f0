"""OffsetDelete: deletes the committed positions of a consumer group in some partitions.

Admin clients send it, for example when a group no longer reads a topic. As in Kafka, a position
stays if a member subscribes to its topic, and that partition gets GROUP_SUBSCRIBED_TO_TOPIC. The
deletion has the condition that no member has joined since the check. If one has, the check and the
deletion are repeated. Any node takes the request.
"""

from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions.rules import GROUP, MANAGE, READ, WRITE
from quorumlog.errors import QuorumlogError
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.names import topic_of_table
from quorumlog.server.access.denials import deleting_offsets
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.groups import calls
from quorumlog.server.kafka.groups.limits import MAX_PARTITIONS
from quorumlog.server.kafka.groups.names import group_code, missing_group
from quorumlog.server.kafka.groups.outsiders import Seen, while_none_joins
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.offset_delete import (
    OffsetDeleteRequest,
    OffsetDeleteResponse,
    OffsetDeleteResponsePartition,
    OffsetDeleteResponseTopic,
)


async def _handle(call: Call, request: OffsetDeleteRequest) -> OffsetDeleteResponse:
    group = request.group_id
    # Kafka requires Delete, which is `manage`. Rules without a denial also allow it with `write`.
    may_manage = call.checked.allows((MANAGE, GROUP, group))
    call.check(deleting_offsets(group))
    table = await calls.checked_table_of_members(call, group, MANAGE if may_manage else WRITE)
    groups = call.node.groups
    count = sum(len(topic.partitions) for topic in request.topics)
    calls.check_count(count, MAX_PARTITIONS, "partitions")
    is_known = call.node.broker.metadata.has_topic(topic_of_table(table))
    topic_id = await groups.topic_id_if_stored(table)
    if topic_id is None:
        if not is_known:
            # This node's metadata may be behind. The call raises if the table exists after all.
            await groups.confirm_missing(table)
        raise missing_group()
    response = OffsetDeleteResponse()
    wanted: list[tuple[Source, OffsetDeleteResponsePartition]] = []
    for topic in request.topics:
        results = OffsetDeleteResponseTopic(name=topic.name)
        response.topics.append(results)
        for partition in topic.partitions:
            await defer_if_long(Work.REQUEST)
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

    await while_none_joins(groups.table(table, topic_id), delete)
    return response


def _refuse(_: OffsetDeleteRequest, error: QuorumlogError) -> OffsetDeleteResponse:
    return OffsetDeleteResponse(error_code=group_code(error))


API: Final = Api(OffsetDeleteRequest, CHECKED, _handle, _refuse)
"""``CHECKED``: the handler checks the caller's permissions itself. ``_refuse`` builds the response
if the handler raises a QuorumlogError, such as a ``Refusal`` with a code of Kafka."""
