"""Metadata: the brokers of the cluster, and the leader of each partition.

A client sends it to any node, first at its start and again after errors. It then sends Produce and
Fetch straight to the leaders. The request names topics, by name or by id, or asks for all. Tables,
and topics that the caller may not describe, are not listed. A missing topic is created if both the
request and the node's settings allow that.

Kafka's *leader epoch* is the term of the partition's Raft group here, and its *ISR* are the
replicas that are in sync with the leader. A node that may know less than the others ends the
connection instead of answering (``kafka/cluster.py``).
"""

import asyncio
from collections.abc import Container, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions.rules import DESCRIBE
from quorumlog.errors import (
    OutcomeUnknown,
    QuorumlogError,
    TopicExists,
    UnknownTopic,
)
from quorumlog.protocol.names import is_internal_table
from quorumlog.protocol.topic_id import topic_id_of
from quorumlog.server.access.call_rules import STORED
from quorumlog.server.admin.topics import creation
from quorumlog.server.kafka import authorized
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.cluster import NO_BROKER, Cluster, broker_id
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.leaders import Leader
from quorumlog.server.kafka.topic_changes import check_name
from quorumlog.server.kafka.topic_ids import topic_uuid, topic_with_uuid
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.metadata import (
    MetadataRequest,
    MetadataResponse,
    MetadataResponseBroker,
    MetadataResponsePartition,
    MetadataResponseTopic,
)
from quorumlog.server.metadata.model import PartitionInfo, Topic
from quorumlog.types import NodeId

_CREATION_WAIT_S: Final = 1.0
"""For all topics of a request. The client's records to other topics wait behind it."""
_INTERNAL_IN_KAFKA: Final = ("__consumer_offsets", "__transaction_state", "__share_group_state")
"""Topics that Kafka creates for itself. A tool that asks for one must not create it here."""


async def _handle(call: Call, request: MetadataRequest) -> MetadataResponse:
    cluster = call.node.cluster
    await cluster.until_started()
    refused: list[MetadataResponseTopic] = []
    # Version 0 has no null, and asks for all topics with an empty list.
    asks_for_all = request.topics is None or (call.version == 0 and not request.topics)
    if asks_for_all:
        topics = visible_topics(call)
    else:
        topics, refused = await _named(call, request)
    view = await cluster.view(
        [partition for topic in topics for partition in topic.partitions],
        # A node that is cut off must not claim that a topic does not exist.
        needs_all_topics=asks_for_all or bool(refused),
    )
    # The leaders come as one list, in the order of the topics and their partitions.
    remaining_leaders = iter(view.leaders)
    described = []
    for topic in topics:
        await defer_if_long(Work.REQUEST)
        leaders = list(islice(remaining_leaders, len(topic.partitions)))
        described.append(describe_topic(cluster, topic, leaders, view.brokers))
        if request.include_topic_authorized_operations:
            described[-1].topic_authorized_operations = authorized.on_topic(call, topic.name)
    response = MetadataResponse(
        brokers=[
            MetadataResponseBroker(
                node_id=broker.id, host=broker.host, port=broker.port, rack=broker.rack
            )
            for broker in cluster.listed_brokers(view)
        ],
        cluster_id=cluster.id,
        # Every node takes administrative requests.
        controller_id=broker_id(call.node.broker.node_id),
        topics=described + refused,
    )
    if request.include_cluster_authorized_operations:
        response.cluster_authorized_operations = authorized.on_cluster(call)
    return response


def visible_topics(call: Call) -> list[Topic]:
    """Return the topics that the caller may describe, without tables."""
    return [
        topic
        for topic in call.node.broker.metadata.topics()
        if not topic.config.table and call.checked.allows((DESCRIBE, STORED, topic.name))
    ]


async def _named(
    call: Call, request: MetadataRequest
) -> tuple[list[Topic], list[MetadataResponseTopic]]:
    """Return the topics that the request names, and an entry with an error for each other one."""
    topics = []
    refused = []
    # Once each, so that a small request cannot ask for a huge response.
    distinct = {asked.name or asked.topic_id: asked for asked in request.topics or ()}
    create_by_s = None
    if request.allow_auto_topic_creation and call.node.auto_partitions:
        create_by_s = asyncio.get_running_loop().time() + _CREATION_WAIT_S
    for asked in distinct.values():
        await defer_if_long(Work.REQUEST)
        try:
            # An id of only zeros means that the request gives no id.
            if asked.name or not any(asked.topic_id):
                topics.append(await find_topic(call, asked.name or "", create_by_s))
            else:
                topic = topic_with_uuid(call.node.broker.metadata, asked.topic_id)
                topics.append(call.topic(DESCRIBE, topic.name))
        except QuorumlogError as error:
            code = call.failed(error)
            refused.append(
                MetadataResponseTopic(error_code=code, name=asked.name, topic_id=asked.topic_id)
            )
    return topics, refused


async def find_topic(call: Call, name: str, create_by_s: float | None) -> Topic:
    """Return the topic ``name``. If it is missing, try to create it until ``create_by_s`` on the
    clock of the event loop. With None, a missing topic is not created."""
    check_name(name)
    try:
        return call.topic(DESCRIBE, name)
    except UnknownTopic:
        is_reserved = is_internal_table(name) or name in _INTERNAL_IN_KAFKA
        if create_by_s is None or is_reserved or call.node.broker.metadata.has_topic(name):
            raise
    with suppress(TimeoutError):
        async with asyncio.timeout_at(create_by_s):
            await _create(call, name)
    with suppress(UnknownTopic):
        return call.topic(DESCRIBE, name)
    raise Refusal(Code.LEADER_NOT_AVAILABLE, f"topic {name!r} is being created")


async def _create(call: Call, name: str) -> None:
    """Create a topic. Raises only errors that the client's next request would meet again."""
    partitions = call.node.auto_partitions
    try:
        # This only checks that the topic can be created now, and drops the command. If too few
        # nodes are up, it raises at once, while ``create_topic`` would wait for them.
        creation(call.node.broker, name, partitions, 0, {})
        await call.client.create_topic(name, partitions)
    except QuorumlogError as error:
        if not (error.retryable or isinstance(error, TopicExists | OutcomeUnknown)):
            raise


def describe_topic(
    cluster: Cluster, topic: Topic, leaders: Sequence[Leader], brokers: Container[NodeId]
) -> MetadataResponseTopic:
    """Describe a topic. ``leaders`` has an entry for each of its partitions."""
    topic_id = topic_uuid(topic_id_of(cluster.id, topic.partitions[0].group))
    if cluster.leaders.is_being_created(topic, leaders):
        # Clients ask again after an error of the topic, but not all after one of a partition.
        return MetadataResponseTopic(
            error_code=Code.LEADER_NOT_AVAILABLE, name=topic.name, topic_id=topic_id
        )
    if cluster.recreated.hides_epochs(topic.name):
        leaders = [leader._replace(term=0) for leader in leaders]
    partitions = [
        _partition(partition, leader, brokers)
        for partition, leader in zip(topic.partitions, leaders, strict=True)
    ]
    return MetadataResponseTopic(name=topic.name, topic_id=topic_id, partitions=partitions)


def _partition(
    partition: PartitionInfo, leader: Leader, brokers: Container[NodeId]
) -> MetadataResponsePartition:
    """Describe one partition. A leader that is not among ``brokers`` counts as none, because the
    client would have no address for it."""
    node = leader.node if leader.node in brokers else None
    # During a move, the leader may be a new replica.
    replicas = dict.fromkeys((*partition.replicas, *partition.pending_replicas))
    return MetadataResponsePartition(
        error_code=Code.NONE if node else Code.LEADER_NOT_AVAILABLE,
        partition_index=partition.partition,
        leader_id=broker_id(node) if node else NO_BROKER,
        leader_epoch=leader.term or -1,
        replica_nodes=[broker_id(replica) for replica in replicas],
        isr_nodes=[broker_id(replica) for replica in replicas if replica in leader.in_sync],
        offline_replicas=[
            broker_id(replica)
            for replica in replicas
            if replica not in brokers or replica in leader.closed
        ],
    )


API: Final = Api(MetadataRequest, CHECKED, _handle)
