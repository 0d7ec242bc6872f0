"""DescribeTopicPartitions: what Metadata says about topics, in pages of limited size.

Admin clients send it. The request names topics, or none for all. They come in the order of their
names. If the page is full, the response has a *cursor*: the first partition of the next page, which
the client puts into its next request. The request creates no topic.
"""

from itertools import islice
from typing import Final, NamedTuple

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog.errors import QuorumlogError
from quorumlog.server.kafka import authorized
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.requests.metadata import describe_topic, find_topic, visible_topics
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.describe_topic_partitions import (
    Cursor,
    DescribeTopicPartitionsRequest,
    DescribeTopicPartitionsResponse,
    DescribeTopicPartitionsResponseCursor,
    DescribeTopicPartitionsResponsePartition,
    DescribeTopicPartitionsResponseTopic,
)
from quorumlog.server.kafka.wire.messages.metadata import MetadataResponsePartition
from quorumlog.server.metadata.model import Topic

_MAX_PARTITIONS: Final = 2000
"""In one response, as with Kafka's default."""


class _Part(NamedTuple):
    """The partitions of a topic that are on the page."""

    topic: Topic
    partitions: slice


async def _handle(
    call: Call, request: DescribeTopicPartitionsRequest
) -> DescribeTopicPartitionsResponse:
    cluster = call.node.cluster
    await cluster.until_started()
    names = sorted({topic.name for topic in request.topics})
    cursor = request.cursor or Cursor()
    is_elsewhere = bool(request.cursor and names and cursor.topic_name not in names)
    if is_elsewhere or cursor.partition_index < 0:
        code = call.failed(Refusal(Code.INVALID_REQUEST, "the cursor is not in these topics"))
        return DescribeTopicPartitionsResponse(topics=[_refused(name, code) for name in names])
    room = min(max(request.response_partition_limit, 1), _MAX_PARTITIONS)
    response = DescribeTopicPartitionsResponse()
    parts = await _fill_page(
        call, names or [topic.name for topic in visible_topics(call)], cursor, room, response
    )
    view = await cluster.view(
        [partition for part in parts for partition in part.topic.partitions],
        # A node that is cut off must not claim that a topic does not exist.
        needs_all_topics=not names or bool(response.topics),
    )
    remaining_leaders = iter(view.leaders)
    for topic, partitions in parts:
        await defer_if_long(Work.REQUEST)
        leaders = list(islice(remaining_leaders, len(topic.partitions)))
        described = describe_topic(cluster, topic, leaders, view.brokers)
        response.topics.append(
            DescribeTopicPartitionsResponseTopic(
                error_code=described.error_code,
                name=topic.name,
                topic_id=described.topic_id,
                partitions=[_converted(each) for each in described.partitions[partitions]],
                topic_authorized_operations=authorized.on_topic(call, topic.name),
            )
        )
    response.topics.sort(key=lambda topic: topic.name or "")
    return response


async def _fill_page(
    call: Call,
    names: list[str],
    cursor: Cursor,
    room: int,
    response: DescribeTopicPartitionsResponse,
) -> list[_Part]:
    """Choose up to ``room`` partitions from ``cursor`` on. This adds the topics with errors, and
    the next cursor, to ``response``."""
    parts = []
    for name in names:
        if name < cursor.topic_name:
            continue
        await defer_if_long(Work.REQUEST)
        try:
            topic = await find_topic(call, name, create_by_s=None)
        except QuorumlogError as error:
            response.topics.append(_refused(name, call.failed(error)))
            continue
        first = cursor.partition_index if name == cursor.topic_name else 0
        if room:
            parts.append(_Part(topic, slice(first, first + room)))
        if first + room < len(topic.partitions):
            response.next_cursor = DescribeTopicPartitionsResponseCursor(
                topic_name=name, partition_index=first + room
            )
            break
        room -= len(topic.partitions[first:])
    return parts


def _refused(name: str, code: Code) -> DescribeTopicPartitionsResponseTopic:
    return DescribeTopicPartitionsResponseTopic(error_code=code, name=name)


def _converted(partition: MetadataResponsePartition) -> DescribeTopicPartitionsResponsePartition:
    return DescribeTopicPartitionsResponsePartition(
        error_code=partition.error_code,
        partition_index=partition.partition_index,
        leader_id=partition.leader_id,
        leader_epoch=partition.leader_epoch,
        replica_nodes=partition.replica_nodes,
        isr_nodes=partition.isr_nodes,
        offline_replicas=partition.offline_replicas,
        # Raft needs no lists of eligible leaders. Java's client fails if they are null.
        eligible_leader_replicas=[],
        last_known_elr=[],
    )


API: Final = Api(DescribeTopicPartitionsRequest, CHECKED, _handle)
