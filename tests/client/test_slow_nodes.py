"""A node whose answers are late locks no client out, and a silent one is still left at once."""

import asyncio
from collections import Counter

import pytest

from examples.local_cluster import free_address
from quorumlog import AsyncClient, Client, Unavailable
from quorumlog._shared.net import channels
from quorumlog.api.serving.methods import Method
from quorumlog.client.routing.retry import PROBE_S
from quorumlog.testing.ports import reserve_port, text_of
from support.hooked_cluster import HookedCluster, client_of
from support.proxies import unreachable
from support.scrapes import node_in
from support.virtual_time import simulated


def now_s():
    return asyncio.get_running_loop().time()


def late_at(cluster, delays_s):
    """Delay the unary calls at each address by its present entry in ``delays_s``."""

    async def delay(address, request):
        await asyncio.sleep(delays_s.get(address, 0))

    cluster.intercept("*", before=delay)


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("delay_s", [2.5, 5.0])
@simulated
async def test_a_new_client_gets_through_although_all_answers_are_late(nodes, delay_s):
    cluster = HookedCluster(nodes)
    (partition,) = cluster.add_topic("t")
    cluster.held_s = delay_s
    async with client_of(cluster, connect_timeout_s=30) as client:
        assert await client.fetch("t", 0, 0) == []
        await client.producer("t").send(b"v")
        assert [topic.name for topic in await client.list_topics()] == ["t"]
    assert partition.values() == [b"v"]


@simulated
async def test_a_running_client_follows_a_new_leader_although_all_answers_are_late():
    cluster = HookedCluster()
    (partition,) = cluster.add_topic("t")
    async with client_of(cluster) as client:
        await client.fetch("t", 0, 0)
        cluster.held_s = 4.0
        cluster.nodes["node1:7400"].hung = True
        cluster.elect(partition, "node2:7400")
        assert await client.fetch("t", 0, 0) == []


@pytest.mark.parametrize("was_slow", [False, True])
@simulated
async def test_a_silent_leader_is_left_within_a_second_even_if_it_was_slow(was_slow):
    cluster, delays_s = HookedCluster(), {}
    (partition,) = cluster.add_topic("t")
    late_at(cluster, delays_s)
    async with client_of(cluster) as client:
        await client.fetch("t", 0, 0)
        if was_slow:
            delays_s["node1:7400"] = 5.0
            await client.create_topic("other", replicas=1)
            await asyncio.sleep(10)
            assert client._nodes.patience.limit_s() >= 10
        cluster.nodes["node1:7400"].hung = True
        cluster.elect(partition, "node2:7400")
        began_s = now_s()
        await client.fetch("t", 0, 0)
        assert now_s() - began_s < 1


@simulated
async def test_silence_extends_no_time_limit():
    cluster = HookedCluster(1)
    cluster.add_topic("t")
    async with client_of(cluster) as client:
        await client.list_topics()
        cluster.nodes["node1:7400"].hung = True
        fetching = asyncio.ensure_future(client.fetch("t", 0, 0))
        for _ in range(25):
            await asyncio.sleep(1)
            assert client._nodes.patience.limit_s() == PROBE_S
        cluster.start("node1:7400")
        assert await fetching == []


@pytest.mark.parametrize("recovers", [True, False])
@simulated
async def test_the_measurement_ends_when_the_node_is_quick_or_the_client_idle(recovers):
    cluster = HookedCluster(1)
    cluster.add_topic("t")
    cluster.held_s = 5.0
    async with client_of(cluster, connect_timeout_s=30) as client:
        await client.fetch("t", 0, 0)
        cluster.calls.clear()
        if recovers:
            cluster.held_s = 0.0
        await asyncio.sleep(6 if recovers else 70)
        assert client._nodes.patience.limit_s() == PROBE_S
        await asyncio.sleep(100)
        assert Counter(name for _, name in cluster.calls)["GetMetadata"] <= (4 if recovers else 13)


@pytest.mark.long
async def test_the_connect_timeout_ends_a_call_at_a_port_that_completes_no_handshake():
    with reserve_port() as port:
        port.listen()
        async with AsyncClient(text_of(port.getsockname()), connect_timeout_s=0.1) as client:
            with pytest.raises(Unavailable, match="no quorumlog node answers"):
                await client.list_topics()


def delay_new_calls(monkeypatch, delay_s):
    def delayed(serve):
        async def serve_later(*arguments):
            await asyncio.sleep(delay_s)
            return await serve(*arguments)

        return serve_later

    for name in ("unary", "stream_on"):
        monkeypatch.setattr(Method, name, delayed(getattr(Method, name)))


@pytest.mark.slow
@pytest.mark.parametrize("way", ["direct", "by another name", "relayed"])
async def test_both_kinds_of_clients_get_through_to_a_real_node(tmp_path, monkeypatch, way):
    """The first answers take longer than the default connect timeout."""
    settings = {"request_timeout_s": 90}

    def write_synchronously():
        with Client(server, **settings) as client, client.producer("t") as producer:
            producer.send(b"synchronous")

    async def write():
        async with AsyncClient(server, **settings) as client, client.producer("t") as producer:
            await producer.send(b"asyncio")

    async with node_in(tmp_path) as node, AsyncClient(node.address) as operator:
        await operator.create_topic("t")
        server = node.address if way == "direct" else free_address()
        monkeypatch.setitem(channels.routes, server, node.address)
        with monkeypatch.context() as patch, unreachable([node.address] * (way == "relayed")):
            delay_new_calls(patch, 2.5)
            await asyncio.gather(asyncio.to_thread(write_synchronously), write())
        stored = [record.value async for record in operator.consumer("t", follow=False)]
        assert sorted(stored) == [b"asyncio", b"synchronous"]
