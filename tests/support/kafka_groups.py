"""Requests of Kafka's protocol about a group, by default ``g``, that reads ``orders``."""

import asyncio
import random
from contextlib import asynccontextmanager
from datetime import timedelta

from quorumlog.server.kafka.wire.codes import Code
from sim.kafka.ports import METHOD, KafkaPort
from sim.process import Process
from support.kafka_wire import Wire, schema

TABLE = "quorumlog-group.g"
ORDERS = b"\0\0\0\0\0\1\0\6orders"
MINUTE = timedelta(minutes=1)


@asynccontextmanager
async def wire_to(cluster, node):
    """A connection to a node of a ``MovingCluster``, in virtual time."""
    if METHOD not in node.services.methods:
        node.process.context().run(KafkaPort, node, random.Random(node.node_id))
    process, responses = Process("kafka-client"), asyncio.StreamReader()
    cluster.fabric.client(process)
    session = cluster.fabric.open(process, node.address, METHOD)

    async def receive():
        try:
            while (data := await session.responses.get()) is not None:
                responses.feed_data(data)
        finally:
            responses.feed_eof()

    receiving = asyncio.create_task(receive())
    try:
        yield Wire(session.send, responses)
    finally:
        session.cancel()
        await asyncio.gather(receiving, return_exceptions=True)


async def find(wire, key="g", key_type=0):
    pb = schema("find_coordinator", 3)
    return await wire.call(pb.FindCoordinatorRequest(key=key, key_type=key_type))


async def join(wire, group="g", instance=None, member_id="", version=None):
    pb = schema("join_group", version or (5 if instance else 3))
    request = pb.JoinGroupRequest(
        group_id=group,
        session_timeout=MINUTE,
        rebalance_timeout=MINUTE,
        member_id=member_id,
        protocol_type="consumer",
        protocols=(pb.JoinGroupRequestProtocol(name="range", metadata=ORDERS),),
        **({"group_instance_id": instance} if instance else {}),
    )
    return await wire.call(request)


async def become_member(wire, instance=None, group="g"):
    joined, pb = await join(wire, group, instance), schema("sync_group", 3)
    assert joined.error_code == Code.NONE
    member = {"generation_id": joined.generation_id, "member_id": joined.member_id}
    request = pb.SyncGroupRequest(group_id=group, group_instance_id=None, assignments=(), **member)
    assert (await wire.call(request)).error_code == Code.NONE
    return joined.generation_id, joined.member_id


async def heartbeat(wire, member, group="g"):
    generation, member_id = member
    pb = schema("heartbeat", 2)
    request = pb.HeartbeatRequest(group_id=group, generation_id=generation, member_id=member_id)
    return (await wire.call(request)).error_code


async def leave(wire, member, group="g"):
    pb = schema("leave_group", 1)
    return (await wire.call(pb.LeaveGroupRequest(group_id=group, member_id=member[1]))).error_code


class NewMember:
    """A member of the new protocol, which gives up and takes partitions as soon as it is told.
    ``fields`` are those of each request, and ``owned`` has pairs of a topic id and a partition."""

    def __init__(self, wire, id, **fields):
        self.wire, self.epoch, self.owned, self.interval = wire, 0, set(), None
        self.fields = {
            "group_id": "g",
            "member_id": id,
            "rebalance_timeout": MINUTE,
            "subscribed_topic_names": ("orders",),
            **fields,
        }

    @property
    def partitions(self):
        return {partition for _, partition in self.owned}

    async def beat(self, epoch=None, owned=None):
        pb = schema("consumer_group_heartbeat", 1)
        partitions = tuple(
            pb.TopicPartitions(topic_id=topic_id, partitions=(partition,))
            for topic_id, partition in sorted(self.owned if owned is None else owned)
        )
        request = pb.ConsumerGroupHeartbeatRequest(
            member_epoch=self.epoch if epoch is None else epoch,
            topic_partitions=partitions,
            **self.fields,
        )
        response = await self.wire.call(request)
        self.error_message = response.error_message
        if response.error_code == Code.NONE:
            self.epoch, self.interval = response.member_epoch, response.heartbeat_interval
        if response.assignment is not None:
            topics = response.assignment.topic_partitions
            self.owned = {(each.topic_id, number) for each in topics for number in each.partitions}
        return response.error_code


async def commit(
    wire,
    partition,
    offset,
    member=(-1, ""),
    topic="orders",
    metadata="",
    epoch=-1,
    group="g",
    version=8,
):
    pb = schema("offset_commit", version)
    position = pb.OffsetCommitRequestPartition(
        partition_index=partition,
        committed_offset=offset,
        committed_leader_epoch=epoch,
        committed_metadata=metadata,
    )
    request = pb.OffsetCommitRequest(
        group_id=group,
        generation_id_or_member_epoch=member[0],
        member_id=member[1],
        group_instance_id=None,
        topics=(pb.OffsetCommitRequestTopic(name=topic, partitions=(position,)),),
    )
    return (await wire.call(request)).topics[0].partitions[0].error_code


async def fetch(wire, *partitions, group="g"):
    pb = schema("offset_fetch", 7)
    topics = (pb.OffsetFetchRequestTopic(name="orders", partition_indexes=partitions),)
    return await wire.call(
        pb.OffsetFetchRequest(group_id=group, topics=topics if partitions else None)
    )


async def committed(wire, *partitions, group="g"):
    response = await fetch(wire, *partitions, group=group)
    assert response.error_code == Code.NONE
    return {
        it.partition_index: (it.committed_offset, it.committed_leader_epoch, it.metadata)
        for topic in response.topics
        for it in topic.partitions
    }


async def delete_offset(wire, partition, group="g"):
    pb = schema("offset_delete", 0)
    partitions = (pb.OffsetDeleteRequestPartition(partition_index=partition),)
    topics = (pb.OffsetDeleteRequestTopic(name="orders", partitions=partitions),)
    response = await wire.call(pb.OffsetDeleteRequest(group_id=group, topics=topics))
    return response.error_code or response.topics[0].partitions[0].error_code


async def delete(wire, group="g"):
    request = schema("delete_groups", 2).DeleteGroupsRequest(groups_names=(group,))
    return (await wire.call(request)).results[0].error_code


async def describe(wire, group="g"):
    pb = schema("describe_groups", 2)
    return (await wire.call(pb.DescribeGroupsRequest(groups=(group,)))).groups[0]


async def listed(wire):
    response = await wire.call(schema("list_groups", 4).ListGroupsRequest(states_filter=()))
    return {each.group_id: each.group_state for each in response.groups}


async def describe_new(wire, group="g"):
    pb = schema("consumer_group_describe", 1)
    request = pb.ConsumerGroupDescribeRequest(
        group_ids=(group,), include_authorized_operations=False
    )
    return (await wire.call(request)).groups[0]


GROUP_RESOURCE = 32


async def alter_settings(wire, values, group="g", validate_only=False):
    """None as a value deletes the setting."""
    pb = schema("incremental_alter_configs", 1)
    configs = tuple(
        pb.AlterableConfig(name=name, config_operation=int(value is None), value=value)
        for name, value in values.items()
    )
    resource = pb.AlterConfigsResource(
        resource_type=GROUP_RESOURCE, resource_name=group, configs=configs
    )
    request = pb.IncrementalAlterConfigsRequest(resources=(resource,), validate_only=validate_only)
    return (await wire.call(request)).responses[0].error_code


async def settings_of(wire, group="g"):
    """The value and the source of each, or the code of an error."""
    pb = schema("describe_configs", 4)
    resource = pb.DescribeConfigsResource(
        resource_type=GROUP_RESOURCE, resource_name=group, configuration_keys=None
    )
    (result,) = (await wire.call(pb.DescribeConfigsRequest(resources=(resource,)))).results
    return result.error_code or {it.name: (it.value, it.config_source) for it in result.configs}
