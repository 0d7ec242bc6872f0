"""The health of a node, and a partition that it cannot open."""

import asyncio
from pathlib import Path

import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

import quorumlog
from quorumlog._shared.net.channels import open_channel
from quorumlog.server.node import node as node_module
from quorumlog.server.node.config import NodeConfig
from quorumlog.server.node.node import Node
from support.waiting import until

SERVING = health_pb2.HealthCheckResponse.SERVING


def config_in(directory: Path, expect: int, *join: str) -> NodeConfig:
    return NodeConfig(
        data_dir=str(directory),
        listen="127.0.0.1:0",
        gossip="127.0.0.1:0",
        bootstrap_expect=expect,
        join=join,
    )


async def health_of(node: Node) -> dict[str, bool]:
    services = ("", "liveness", "startup", "readiness", "quorumlog.v1.Log")
    async with open_channel(node.address) as channel:
        stub = health_pb2_grpc.HealthStub(channel)
        return {
            service: (await stub.Check(health_pb2.HealthCheckRequest(service=service))).status
            == SERVING
            for service in services
        }


def ready(is_ready: bool) -> dict[str, bool]:
    """A node that has started and has not failed."""
    others = dict.fromkeys(("", "readiness", "quorumlog.v1.Log"), is_ready)
    return {"liveness": True, "startup": True, **others}


@pytest.mark.slow
async def test_readiness_ends_with_the_majority_and_liveness_does_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_module, "_LEADERLESS_S", 2.0)
    first = Node(config_in(tmp_path / "0", 3))
    await first.start()
    others = [Node(config_in(tmp_path / f"{n}", 3, first.gossip_address)) for n in (1, 2)]
    try:
        await asyncio.sleep(0.2)
        assert await health_of(first) == ready(False)
        for node in others:
            await node.start()
        await first.wait_ready(30)
        await until(lambda: is_health(first, ready(True)))
        async with quorumlog.AsyncClient(first.address) as client:
            await client.create_topic("t", partitions=4, replicas=3)
            for node in others:
                await node.close()
            await until(lambda: is_health(first, ready(False)))
            status = await client.cluster_status()
            assert (status.has_majority, status.topics, status.partitions) == (False, 1, 4)
    finally:
        for node in (first, *others):
            await node.close()
    # Alone after a restart, it has opened its partitions, and reports its last known state.
    again = Node(config_in(tmp_path / "0", 3))
    await again.start()
    try:
        await until(lambda: is_health(again, ready(False)))
        async with quorumlog.AsyncClient(again.address) as client:
            status = await client.cluster_status()
            assert (status.has_majority, status.topics, status.partitions) == (False, 1, 4)
            assert len(again._host.replicas) == 5
    finally:
        await again.close()


async def is_health(node: Node, expected: dict[str, bool]) -> bool:
    return await health_of(node) == expected


@pytest.mark.long
async def test_a_partition_that_cannot_be_opened_does_not_affect_others(
    tmp_path: Path,
) -> None:
    async with (
        Node(config_in(tmp_path, 1)) as node,
        quorumlog.AsyncClient(node.address) as client,
    ):
        await client.create_topic("t", partitions=3)
    directory = tmp_path / "groups" / "2"
    directory.rename(tmp_path / "elsewhere")
    directory.write_bytes(b"no directory")
    for name in ("007", "9" * 30, "notes.txt"):
        (tmp_path / "groups" / name).mkdir()
    async with (
        Node(config_in(tmp_path, 1)) as node,
        quorumlog.AsyncClient(node.address) as client,
    ):
        await until(lambda: has_closed(client, 1))
        assert sorted(node._host.replicas) == [0, 1, 3]
        (closed,) = (await client.cluster_status()).closed
        assert (closed.node, closed.topic, closed.partition) == (node.node_id, "t", 1)

        async def is_described() -> bool:
            described = await client.describe_topic("t")
            states = [each.replica_states[0].state for each in described.partitions]
            return states == ["in_sync", "closed", "in_sync"]

        await until(is_described)
        assert not (await client.can_stop(node.name)).can_stop
        # When the directory is restored, the partition is opened without a restart.
        directory.unlink()
        (tmp_path / "elsewhere").rename(directory)
        await until(lambda: has_closed(client, 0))
        assert sorted(node._host.replicas) == [0, 1, 2, 3]


async def has_closed(client: quorumlog.AsyncClient, count: int) -> bool:
    return (await client.cluster_status()).replicas_closed == count
