"""DeleteRecords: deletes the records of partitions before an offset.

An admin client sends it to the leader of the partitions. For each partition, the response has an
error code and the new first offset, which Kafka calls the *low watermark*. As in Kafka, a topic
whose ``cleanup.policy`` is only ``compact`` refuses the request.
"""

from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions import rules
from quorumlog.errors import QuorumlogError
from quorumlog.protocol.topic_config import DELETE
from quorumlog.protocol.topic_id import text_of
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.settings.meaning import policy_of
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.delete_records import (
    DeleteRecordsPartition,
    DeleteRecordsPartitionResult,
    DeleteRecordsRequest,
    DeleteRecordsResponse,
    DeleteRecordsTopicResult,
)
from quorumlog.server.partition.values import Latest

_HIGH_WATERMARK: Final = -1
"""In place of an offset: delete all committed records."""


async def _handle(call: Call, request: DeleteRecordsRequest) -> DeleteRecordsResponse:
    return DeleteRecordsResponse(
        topics=[
            DeleteRecordsTopicResult(
                name=topic.name,
                partitions=[
                    await _result(call, topic.name, partition) for partition in topic.partitions
                ],
            )
            for topic in request.topics
        ]
    )


async def _result(
    call: Call, name: str, asked: DeleteRecordsPartition
) -> DeleteRecordsPartitionResult:
    await defer_if_long(Work.REQUEST)
    try:
        start = await _delete(call, name, asked.partition_index, asked.offset)
        code = Code.NONE
    except QuorumlogError as error:
        start = -1
        code = call.failed(error)
    return DeleteRecordsPartitionResult(
        partition_index=asked.partition_index, low_watermark=start, error_code=code
    )


async def _delete(call: Call, name: str, partition: int, offset: int) -> int:
    """Delete the records before ``offset``, and return the new first offset of the partition."""
    broker = call.node.reads
    topic = call.topic(rules.DELETE, name)
    topic_id = broker.metadata.topic_id(name)
    call.check_leader(name, partition, leader_epoch=-1)
    if DELETE not in policy_of(topic.config):
        raise Refusal(Code.POLICY_VIOLATION, "a topic with cleanup.policy compact keeps every key")
    if offset == _HIGH_WATERMARK:
        offset = (await broker.find_offset(name, partition, Latest(), topic_id)).offset
    if offset < 0:
        raise Refusal(Code.OFFSET_OUT_OF_RANGE, f"the offset must be -1 or more, not {offset}")
    # With the id, because the connection's client may remember a deleted topic of this name.
    return await call.client.delete_before(name, partition, offset, topic_id=text_of(topic_id))


API: Final = Api(DeleteRecordsRequest, CHECKED, _handle)
