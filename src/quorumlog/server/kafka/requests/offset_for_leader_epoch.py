"""OffsetForLeaderEpoch: the offset at which the records of one leader end.

Kafka's *leader epoch* is the term of a partition's Raft group here. After an election, a consumer
asks the new leader where the epoch of its last record ends. An end before its position would mean
that records which it has read are gone. Consumers read only committed records here, which no
election removes, so only a recovery causes that. If the end is not known, the response has -1.
"""

from functools import partial
from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions.rules import DESCRIBE
from quorumlog.errors import QuorumlogError
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.lookups import confirmed, run_lookups
from quorumlog.server.kafka.wire.messages.offset_for_leader_epoch import (
    EpochEndOffset,
    OffsetForLeaderEpochRequest,
    OffsetForLeaderEpochResponse,
    OffsetForLeaderPartition,
    OffsetForLeaderTopicResult,
)


async def _handle(call: Call, request: OffsetForLeaderEpochRequest) -> OffsetForLeaderEpochResponse:
    response = OffsetForLeaderEpochResponse()
    lookups = []
    for topic in request.topics:
        of_topic = OffsetForLeaderTopicResult(topic=topic.topic)
        response.topics.append(of_topic)
        for asked in topic.partitions:
            result = EpochEndOffset(partition=asked.partition, leader_epoch=-1, end_offset=-1)
            of_topic.partitions.append(result)
            lookups.append(partial(_look_up, call, topic.topic, asked, result))
    await run_lookups(lookups)
    return response


async def _look_up(
    call: Call, topic: str, asked: OffsetForLeaderPartition, result: EpochEndOffset
) -> None:
    """Fill ``result`` with the last epoch up to the asked one that has records, and the offset at
    which later epochs begin. A majority first has to confirm that this node still leads."""
    broker = call.node.reads
    try:
        await defer_if_long(Work.REQUEST)
        call.topic(DESCRIBE, topic)
        call.check_leader(topic, asked.partition, asked.current_leader_epoch)
        end = await confirmed(broker.end_of_term(topic, asked.partition, asked.leader_epoch))
        if end is not None:
            result.leader_epoch, result.end_offset = end
    except QuorumlogError as error:
        result.error_code = call.failed(error)


API: Final = Api(OffsetForLeaderEpochRequest, CHECKED, _handle)
"""The declaration by which the Kafka port finds the handler. ``CHECKED`` means that the handler
checks the permissions itself. Each partition has its own error code."""
