"""A leader that was paused while another one was elected. It must not return obsolete offsets."""

import asyncio

import pytest

from quorumlog.client.grpc_transport import GrpcConnector
from quorumlog.client.transport import LOG_SERVICE, Connection
from quorumlog.errors import QuorumlogError
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.testing import Cluster, ClusterNode

TOPIC = "t"
REQUESTS = 20
LIMIT_S = 20.0


async def end_at(connection: Connection) -> int | None:
    """Return the end of the log from this node, or None if it returns an error."""
    request = pb.ListOffsetsRequest(topic=TOPIC, partition=0, start=pb.Start(latest=True))
    try:
        response = await connection.unary(
            LOG_SERVICE + "ListOffsets", request, pb.ListOffsetsResponse, LIMIT_S
        )
    except QuorumlogError:
        return None
    return response.offset


@pytest.mark.long
async def test_a_resumed_leader_returns_no_obsolete_end_of_the_log(
    quorumlog_cluster: Cluster,
) -> None:
    """Clients can reach the old leader, but the other nodes cannot. So it must notice by itself
    that it no longer leads."""
    cluster = quorumlog_cluster
    async with cluster.async_client() as client:
        await client.create_topic(TOPIC, partitions=1, replicas=3)
    paused = cluster.leader_of(TOPIC)
    connection = GrpcConnector().connect(paused.address)
    assert await end_at(connection) is not None
    cluster.partition(paused, [node for node in cluster.nodes if node is not paused])
    assert await obsolete_ends(cluster, paused, connection) == []
    await connection.close()


async def obsolete_ends(cluster: Cluster, paused: ClusterNode, connection: Connection) -> list[int]:
    """Pause ``paused`` while the others append. Returns the obsolete ends of the log that it
    reports."""
    paused.pause()
    # Before the election, a client would be sent to the paused node and wait there.
    cluster.leader_of(TOPIC)
    async with cluster.async_client() as client, client.producer(TOPIC) as producer:
        end = (await producer.send(b"meanwhile")).offset + 1
    # These requests are already in its socket when the node continues.
    early = [asyncio.ensure_future(end_at(connection)) for _ in range(REQUESTS)]
    await asyncio.sleep(0.1)
    paused.resume()
    answers = await asyncio.gather(*early)
    answers += [await end_at(connection) for _ in range(REQUESTS)]
    return [answer for answer in answers if answer is not None and answer < end]
