"""A client stays in one cluster, although its addresses may lead to two."""

import asyncio

import pytest
from structlog.testing import capture_logs

import quorumlog
from examples.local_cluster import free_address
from quorumlog.cli.main import run
from quorumlog.client.client import AsyncClient
from quorumlog.errors import Unavailable, UnknownTopic, WrongCluster
from quorumlog.server.node.node import Node
from support.brokers import CLUSTER_ID
from support.hooked_cluster import HookedCluster, client_of
from support.local_nodes import config_in
from support.virtual_time import simulated

A, B, C = "node1:7400", "node2:7400", "node3:7400"


def pose_as_another(cluster, *addresses, restored=False, old_has_leader=True):
    """Let the nodes at ``addresses`` name another cluster."""

    def change(address, metadata):
        if address in addresses:
            metadata.cluster_id = "another"
            if restored:
                metadata.restored.cluster_id = CLUSTER_ID
        elif not old_has_leader:
            metadata.leader = ""

    cluster.intercept("GetMetadata", after=change)


def called(cluster, method):
    return [address for address, name in cluster.calls if name == method]


@simulated
async def test_addresses_of_two_clusters_are_refused_until_one_is_stopped():
    cluster = HookedCluster()
    cluster.add_topic("t")
    pose_as_another(cluster, C)
    named = f"cluster {CLUSTER_ID} at {A}, {B}; cluster another at {C}"
    async with client_of(cluster) as client:
        calls = [
            client.create_topic("u"),
            client.cluster_status(),
            client.fetch("t", 0, 0),
            client.table("k").put("key", b""),
        ]
        for error in await asyncio.gather(*calls, return_exceptions=True):
            assert isinstance(error, WrongCluster)
            assert named in str(error)
        assert {name for _, name in cluster.calls} == {"GetMetadata"}
        cluster.kill(C)
        assert await client.fetch("t", 0, 0) == []


@pytest.mark.parametrize("fault", [{"hung": True}, {"up": False}])
@pytest.mark.parametrize("faulty", [A, C])
@simulated
async def test_an_address_that_is_down_or_hangs_costs_little(fault, faulty):
    cluster = HookedCluster()
    vars(cluster.nodes[faulty]).update(fault)
    async with client_of(cluster) as client, asyncio.timeout(0.1):
        await client.list_topics()


@simulated
async def test_a_client_with_one_address_makes_no_further_call():
    cluster = HookedCluster()
    cluster.add_topic("t")
    async with AsyncClient(A, connector=cluster) as client:
        await client.list_topics()
        await client.fetch("t", 0, 0)
        await client.list_topics()
    methods = [name for _, name in cluster.calls]
    assert methods == ["ListTopics", "GetMetadata", "Fetch", "ListTopics"]


@simulated
async def test_a_client_does_not_move_to_another_cluster_while_its_own_is_down():
    cluster = HookedCluster()
    cluster.add_topic("t")
    async with client_of(cluster, request_timeout_s=3) as client:
        await client.fetch("t", 0, 0)
        pose_as_another(cluster, C)
        cluster.nodes[A].up = cluster.nodes[B].up = False
        with pytest.raises(Unavailable, match=f"{C} belongs to cluster another now"):
            await client.list_topics()
        with pytest.raises(Unavailable, match=f"{C} belongs to cluster another now"):
            await client.fetch("u", 0, 0)
        cluster.nodes[B].up = True
        await client.list_topics()
        assert C not in called(cluster, "ListTopics")


@simulated
async def test_a_client_follows_a_cluster_that_has_replaced_its_own_at_all_addresses():
    cluster = HookedCluster()
    async with client_of(cluster) as client:
        await client.list_topics()
        pose_as_another(cluster, A, B, C)
        with capture_logs() as events, pytest.raises(UnknownTopic):
            await client.fetch("t", 0, 0)
    assert [each["event"] for each in events] == ["cluster_replaced"]


@simulated
async def test_a_client_does_not_choose_among_the_clusters_that_have_replaced_its_own():
    cluster = HookedCluster()
    async with client_of(cluster) as client:
        await client.list_topics()
        cluster.intercept("GetMetadata", after=lambda at, it: setattr(it, "cluster_id", at))
        with pytest.raises(WrongCluster, match="different clusters"):
            await client.fetch("t", 0, 0)


@simulated
async def test_the_leftovers_of_a_restored_cluster_count_only_with_a_majority():
    cluster = HookedCluster()
    pose_as_another(cluster, C, restored=True)
    async with client_of(cluster) as client:
        with pytest.raises(WrongCluster):
            await client.list_topics()
        pose_as_another(cluster, C, restored=True, old_has_leader=False)
        await client.list_topics()
        assert called(cluster, "ListTopics") == [C]


@pytest.mark.slow
async def test_real_nodes_of_two_clusters(tmp_path, capsys):
    address = free_address()

    def list_topics(*servers):
        with quorumlog.Client(*servers) as blocking:
            blocking.list_topics()

    async with AsyncClient(address) as client:
        async with (
            Node(config_in(tmp_path / "one", listen=address)),
            Node(config_in(tmp_path / "two")) as other,
        ):
            with pytest.raises(WrongCluster, match="different clusters"):
                await asyncio.to_thread(list_topics, address, other.address)
            status = ["cluster", "status", "--server", address, "--server", other.address]
            assert await asyncio.to_thread(run, status) == 1
            assert "different clusters" in capsys.readouterr().err
            await client.table("t").put("key", b"")
        # As after `rm -r` of the directory of `quorumlog dev`.
        async with Node(config_in(tmp_path / "empty", listen=address)):
            await client.create_topic("new")
            assert [topic.name for topic in await client.list_topics()] == ["new"]
