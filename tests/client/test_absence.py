"""Only a node whose metadata is current says that a topic or a partition does not exist."""

import asyncio

import pytest

from quorumlog.errors import PartitionOutOfRange, Unavailable, UnknownTopic
from quorumlog.protocol._pb import plain_pb2, table_pb2
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.names import GROUP_TABLE
from sim.machines import address_of
from sim.process import Process
from support.coordinators import new_client, on_nodes


def connect(cluster, node):
    return cluster.fabric.client(Process("stub")).connect(address_of(node))


def calls_for(topic):
    return {
        "v1.Records/Append": plain_pb2.AppendRequest(topic=topic, records=[{"value": b"v"}]),
        "v1.Records/GetCheckpoint": plain_pb2.GetCheckpointRequest(topic=topic, name="c"),
        "v1.Admin/DescribeTopic": pb.DescribeTopicRequest(name=topic),
        "v1.Log/Fetch": pb.FetchRequest(topic=topic, start={"earliest": True}),
        "tables.v1.Tables/Get": table_pb2.GetRequest(table=topic, keys=["k"]),
    }


async def cut_off(cluster, *minority):
    for node in minority:
        for other in cluster.nodes.keys() - minority:
            cluster.network.cut(node, other)
            cluster.network.cut(other, node)
    await asyncio.sleep(2)


@on_nodes(3)
async def test_a_node_that_is_cut_off_denies_nothing(cluster, client):
    await cut_off(cluster, "n3")
    for node, error in (("n3", Unavailable), ("n1", UnknownTopic), ("n2", UnknownTopic)):
        stub = connect(cluster, node)
        for method, request in calls_for("new").items():
            with pytest.raises(error, match="'new'"):
                await stub.unary(f"/quorumlog.{method}", request, pb.Topic, 5)
        request = plain_pb2.ReadRequest(topic="t", partition=1)
        read = stub.stream("/quorumlog.v1.Records/Read", plain_pb2.ReadResponse, request)
        with pytest.raises(Unavailable if node == "n3" else PartitionOutOfRange):
            await read.receive()


@on_nodes(3)
async def test_a_client_leaves_a_node_that_lacks_a_topic_or_a_partition(cluster, client):
    await cut_off(cluster, "n3")
    await client.create_topic("new", assignments=[["n1"]])
    await client.alter_topic("t", partitions=2, assignments=[["n1", "n2", "n3"]])
    for use in (
        lambda it: it.describe_topic("new"),
        lambda it: it.offset("t", 1, "latest"),
        lambda it: it.consumer("t", partitions=[1]).open(),
        lambda it: it.producer("t").send(b"v", partition=1),
    ):
        async with new_client(cluster, "other") as other:
            await other._routes._ask(address_of("n3"), ["t"])  # it is then asked first
            await use(other)


@on_nodes(4)
async def test_new_groups_start_with_half_of_the_nodes(cluster, client):
    await cluster.hand_metadata_to(cluster.nodes["n1"])
    for name in ("n3", "n4"):
        cluster.crash(cluster.nodes[name])
    await asyncio.sleep(2)
    with pytest.raises(UnknownTopic):
        await client.offset("missing", 0, "latest")
    async with (
        client.consumer("t", group="g", auto_commit_s=5) as member,
        client.queue("t", "q") as queue,
    ):
        assert (await anext(member)).offset == (await queue.get()).record.offset == 0


@on_nodes(5)
async def test_most_nodes_confirm_nothing_without_most_voters(cluster, client):
    await client.create_topic("led", assignments=[["n4"]])
    await client.create_topic(GROUP_TABLE + "g", config={"table": True}, assignments=[["n4"]])
    await cut_off(cluster, "n3", "n4", "n5")
    await client.create_topic("new", assignments=[["n1"]])
    for name in ("n1", "n2"):
        cluster.crash(cluster.nodes[name])
    async with new_client(cluster, "other") as other:
        with pytest.raises(Unavailable, match="majority of the metadata's voters"):
            await other.offset("new", 0, "latest")
        await other.consumer("led", group="g").open()  # which needs no absence


@on_nodes(3)
async def test_a_reader_at_any_node_learns_that_its_topic_was_deleted(cluster, client):
    request = plain_pb2.ReadRequest(topic="t", latest=True, follow=True)
    reads = [
        connect(cluster, node).stream("/quorumlog.v1.Records/Read", plain_pb2.ReadResponse, request)
        for node in cluster.nodes
    ]
    for read in reads:
        await read.receive()
    await asyncio.sleep(0.5)
    await client.delete_topic("t")
    for read in reads:
        with pytest.raises(UnknownTopic):
            await read.receive()
