"""Kafka's requests about replicas and leaders on a ``Wire``. Errors are returned by their names."""

from contextlib import asynccontextmanager
from datetime import timedelta
from types import SimpleNamespace

from quorumlog import AsyncClient
from quorumlog.server.access.callers import LOCAL_CALLER
from quorumlog.server.node.ports.own_clients import OwnConnection
from support.brokers import Brokers
from support.comparison.requests import code
from support.kafka_wire import schema, session_of

PREFERRED, UNCLEAN = 0, 1
_TIMEOUT = timedelta(seconds=60)


@asynccontextmanager
async def three_brokers():
    """Yields them, and a connection to one that can make native calls."""

    def connect(address):
        node = brokers.nodes[address.partition(":")[0]]
        return OwnConnection(node.services.methods, LOCAL_CALLER)

    async with (
        Brokers() as brokers,
        AsyncClient("a:7400", connector=SimpleNamespace(connect=connect)) as client,
        session_of(brokers) as wire,
    ):
        wire.node.clients = lambda credentials, timeout_s: client
        yield brokers, wire


async def create(
    wire, topic, assignments, partitions=-1, replicas=-1, validate_only=False, settings=None
):
    """``assignments`` has the broker ids by partition."""
    pb = schema("create_topics", 7)
    new = pb.CreatableTopic(
        name=topic,
        num_partitions=partitions,
        replication_factor=replicas,
        assignments=tuple(
            pb.CreatableReplicaAssignment(partition_index=number, broker_ids=tuple(brokers))
            for number, brokers in assignments.items()
        ),
        configs=tuple(
            pb.CreatableTopicConfig(name=name, value=value)
            for name, value in (settings or {}).items()
        ),
    )
    request = pb.CreateTopicsRequest(topics=(new,), timeout=_TIMEOUT, validate_only=validate_only)
    return code((await wire.call(request)).topics[0])


async def grow(wire, topic, count, *assignments):
    pb = schema("create_partitions", 3)
    assigned = tuple(pb.CreatePartitionsAssignment(broker_ids=tuple(each)) for each in assignments)
    wanted = pb.CreatePartitionsTopic(name=topic, count=count, assignments=assigned or None)
    request = pb.CreatePartitionsRequest(topics=(wanted,), timeout=_TIMEOUT, validate_only=False)
    return code((await wire.call(request)).results[0])


async def reassign(wire, topic, brokers, partition=0, may_resize=True):
    """With None for ``brokers``, cancel the move."""
    pb = schema("alter_partition_reassignments", 1)
    replicas = None if brokers is None else tuple(brokers)
    order = pb.ReassignablePartition(partition_index=partition, replicas=replicas)
    request = pb.AlterPartitionReassignmentsRequest(
        allow_replication_factor_change=may_resize,
        topics=(pb.ReassignableTopic(name=topic, partitions=(order,)),),
    )
    response = await wire.call(request)
    return code(response.responses[0].partitions[0] if response.responses else response)


async def moves(wire, topic=None, partitions=(0,)):
    """Return the replicas, and those being added and removed, by topic and partition."""
    pb = schema("list_partition_reassignments", 0)
    asked = None
    if topic is not None:
        asked = (pb.ListPartitionReassignmentsTopics(name=topic, partition_indexes=partitions),)
    response = await wire.call(pb.ListPartitionReassignmentsRequest(topics=asked))
    assert code(response) == "NONE"
    return {
        (each.name, it.partition_index): (it.replicas, it.adding_replicas, it.removing_replicas)
        for each in response.topics
        for it in each.partitions
    }


async def elect(wire, topic=None, partition=0, kind=PREFERRED):
    """Return the error of each partition in the response. Without a topic, all are asked for."""
    pb = schema("elect_leaders", 2)
    asked = None if topic is None else (pb.TopicPartitions(topic=topic, partitions=(partition,)),)
    response = await wire.call(pb.ElectLeadersRequest(election_type=kind, topic_partitions=asked))
    return [code(it) for each in response.replica_election_results for it in each.partition_result]


async def partitions_of(wire, topic):
    [described] = (await wire.metadata([topic])).topics
    return sorted(described.partitions, key=lambda each: each.partition_index)


async def replicas_of(wire, topic):
    return [list(each.replica_nodes) for each in await partitions_of(wire, topic)]
