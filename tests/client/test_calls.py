"""Calls that any node serves, and those that only a leader serves."""

import asyncio
import re
from dataclasses import replace

import pytest

from quorumlog import TopicConfig
from quorumlog.client.client import AsyncClient
from quorumlog.client.routing.nodes import Nodes
from quorumlog.errors import (
    InvalidArgument,
    OffsetOutOfRange,
    OutcomeUnknown,
    TopicExists,
    Unavailable,
    UnknownTopic,
)
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.wire_errors import error_from
from support.coordinators import on_nodes
from support.hooked_cluster import HookedCluster, client_of
from support.virtual_time import simulated


@simulated
async def test_topics_are_created_altered_listed_described_and_deleted() -> None:
    cluster = HookedCluster()
    async with client_of(cluster) as client:
        created = await client.create_topic("b", partitions=3, fsync="interval")
        assert (created.name, len(created.partitions), created.fsync) == ("b", 3, "interval")
        await client.create_topic("a")
        assert [topic.name for topic in await client.list_topics()] == ["a", "b"]
        assert len((await client.alter_topic("b", partitions=5)).partitions) == 5
        assert (await client.alter_topic("b", fsync="always")).fsync == "always"
        with pytest.raises(OffsetOutOfRange):
            await client.delete_before("b", 0, 1)
        assert await client.delete_before("b", 0, 0) == 0
        for wrong in (-1, 1 << 63):
            with pytest.raises(InvalidArgument, match="offset"):
                await client.delete_before("b", 0, wrong)
        limited = await client.alter_topic("b", retention_ms=5, segment_bytes=1 << 20)
        assert (limited.retention_ms, limited.segment_bytes) == (5, 1 << 20)
        assert (await client.alter_topic("b", retention_ms=-1)).retention_ms == -1
        with pytest.raises(InvalidArgument, match="retention_ms"):
            await client.alter_topic("b", retention_ms=1 << 63)
        assert (await client.describe_topic("b")).partitions[0].leader == "node1"
        await client.delete_topic("b")
        with pytest.raises(UnknownTopic):
            await client.describe_topic("b")
        with pytest.raises(UnknownTopic):
            await client.delete_topic("b")


@simulated
async def test_a_config_is_all_settings_or_a_dict_of_those_that_change() -> None:
    cluster = HookedCluster()
    async with client_of(cluster) as client:
        config = TopicConfig(fsync="interval", retention_ms=60_000)
        assert (await client.create_topic("t", config=config)).config == config
        altered = await client.alter_topic("t", config={"retention_records": 5})
        assert altered.config == replace(config, retention_records=5)
        assert (await client.alter_topic("t", config=config)).config == config
        for wrong in ({"retention": 5}, {"retention_ms": "5"}, 5):
            with pytest.raises(InvalidArgument):
                await client.alter_topic("t", config=wrong)
        with pytest.raises(InvalidArgument, match="retention_ms is 5, but 6 in config"):
            await client.alter_topic("t", config={"retention_ms": 6}, retention_ms=5)


@simulated
async def test_creating_an_existing_topic_is_an_error_without_exist_ok() -> None:
    cluster = HookedCluster()
    async with client_of(cluster) as client:
        await client.create_topic("t", partitions=2)
        with pytest.raises(TopicExists):
            await client.create_topic("t", partitions=2)
        existing = await client.create_topic("t", partitions=1, exist_ok=True)
        assert len(existing.partitions) == 2


@simulated
async def test_a_retried_creation_succeeds_after_a_lost_response() -> None:
    cluster = HookedCluster()
    cluster.fail("CreateTopic", Unavailable("broke after it was done"), is_done=True)
    cluster.fail("DeleteTopic", OutcomeUnknown("no answer"), is_done=True)
    async with client_of(cluster) as client:
        assert len((await client.create_topic("t", partitions=2)).partitions) == 2
        await client.delete_topic("t")
    assert cluster.topics == {}


@simulated
async def test_a_retried_creation_fails_if_the_existing_topic_is_different() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t", 5)
    cluster.fail("CreateTopic", Unavailable("broke"))
    async with client_of(cluster) as client:
        with pytest.raises(TopicExists):
            await client.create_topic("t", partitions=2)


@simulated
async def test_a_call_tries_other_nodes_if_one_hangs() -> None:
    cluster = HookedCluster()
    cluster.kill("node1:7400")
    cluster.nodes["node2:7400"].hung = True
    async with client_of(cluster) as client:
        start_s = asyncio.get_running_loop().time()
        assert (await client.cluster_status()).node_id == "node3"
        assert asyncio.get_running_loop().time() - start_s < 3
        calls = len(cluster.calls)
        await client.cluster_status()
        assert len(cluster.calls) == calls + 1


@simulated
async def test_a_call_finds_the_new_leader_within_seconds_if_the_old_one_hangs() -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client:
        assert await client.fetch("t", 0, 0) == []
        cluster.nodes["node1:7400"].hung = True
        cluster.elect(partition, "node2:7400")
        start_s = asyncio.get_running_loop().time()
        assert await client.fetch("t", 0, 0) == []
        assert asyncio.get_running_loop().time() - start_s < 6


@simulated
async def test_a_fetch_can_wait_longer_than_the_limit_of_an_attempt() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    async with client_of(cluster) as client:
        await client.fetch("t", 0, 0)
        calls = len(cluster.calls)
        assert await client.fetch("t", 0, 0, max_wait_s=20.0) == []
        assert [method for _, method in cluster.calls[calls:]].count("Fetch") == 1


@pytest.mark.long
@pytest.mark.parametrize("max_wait_s", [5.0, 100.0])
@simulated
async def test_a_fetch_waits_for_the_rest_of_its_time_at_a_new_leader(max_wait_s: float) -> None:
    cluster = HookedCluster()
    (partition,) = cluster.add_topic("t")
    loop = asyncio.get_running_loop()
    async with client_of(cluster) as client:
        successor = next(each for each in cluster.addresses if each != partition.leader)
        loop.call_later(max_wait_s * 0.9, cluster.elect, partition, successor)
        start_s = loop.time()
        assert await client.fetch("t", 0, 0, max_wait_s=max_wait_s) == []
        assert loop.time() - start_s == pytest.approx(max_wait_s, abs=0.1)


@simulated
async def test_without_any_node_a_call_fails_soon_and_says_what_to_do() -> None:
    cluster = HookedCluster()
    for address in cluster.addresses:
        cluster.kill(address)
    async with client_of(cluster) as client:
        start_s = asyncio.get_running_loop().time()
        with pytest.raises(Unavailable, match="no quorumlog node answers at node1:7400"):
            await client.list_topics()
        with pytest.raises(Unavailable, match="no quorumlog node answers"):
            await client.offsets("t")
        assert asyncio.get_running_loop().time() - start_s < 11
        for call in (client.fetch("t", 0, 0), client.table("config").put("key", b"")):
            with pytest.raises(Unavailable) as raised:
                await call
            assert str(raised.value).count("no quorumlog node answers") == 1
            assert re.findall(r"after [\d.]+ s", str(raised.value)) in ([], ["after 5 s"])


@simulated
async def test_a_node_that_responds_with_unavailable_counts_as_reachable() -> None:
    cluster = HookedCluster(nodes=1)

    def refuse(address: str, request: object) -> pb.ListTopicsResponse:
        raise error_from("UNAVAILABLE", "this node is not in a cluster yet", {})

    cluster.intercept("ListTopics", before=refuse)
    async with client_of(cluster, request_timeout_s=1.0) as client:
        with pytest.raises(Unavailable, match=r"^this node is not in a cluster yet"):
            await client.list_topics()


@simulated
async def test_a_call_retries_during_an_outage_until_the_request_timeout() -> None:
    cluster = HookedCluster()
    async with client_of(cluster, request_timeout_s=20.0) as client:
        await client.cluster_status()
        for address in cluster.addresses:
            cluster.kill(address)
        waiting = asyncio.ensure_future(client.cluster_status())
        await asyncio.sleep(15)
        cluster.start("node2:7400")
        assert (await waiting).node_id == "node2"
        cluster.kill("node2:7400")
        start_s = asyncio.get_running_loop().time()
        with pytest.raises(Unavailable):
            await client.cluster_status()
        assert 19 < asyncio.get_running_loop().time() - start_s <= 20.1


@simulated
async def test_transfer_leadership_is_sent_to_the_leader() -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client:
        assert await client.transfer_leadership("t", 0, "node3") == "node3"
        assert partition.leader == "node3:7400"
        assert (await client.offsets("t"))[0].end == 0


@simulated
async def test_a_client_finds_nodes_that_are_not_in_its_servers() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    client = AsyncClient("node1:7400", connector=cluster, rng=cluster.rng)
    async with client:
        await client.offsets("t")
        cluster.kill("node1:7400")
        assert (await client.cluster_status()).node_id in ("node2", "node3")


@pytest.mark.parametrize(
    "address", ["", "host", "host:", ":7400", "host:0", "host:70000", "host:x", "::1:7400"]
)
def test_a_server_must_be_host_and_port(address: str) -> None:
    with pytest.raises(InvalidArgument, match=r"HOST:PORT|65535"):
        AsyncClient(address)


@pytest.mark.parametrize("bad", [-1, 1 << 32, "3"])
@simulated
async def test_numbers_that_do_not_fit_the_wire_are_refused(bad: int) -> None:
    async with client_of(HookedCluster()) as client:
        with pytest.raises(InvalidArgument, match="partitions"):
            await client.create_topic("t", partitions=bad)


@simulated
async def test_cluster_status_asks_other_nodes_if_the_first_has_no_majority() -> None:
    cluster = HookedCluster()

    def status(address: str, answer: pb.ClusterStatus) -> None:
        answer.has_majority = address == "node3:7400"
        answer.commit_index = {"node1:7400": 9, "node2:7400": 3, "node3:7400": 5}[address]

    cluster.intercept("Status", after=status)
    async with AsyncClient("node1:7400", connector=cluster) as client:
        found = await client.cluster_status()
        assert (found.node_id, found.has_majority) == ("node3", True)
        cluster.kill("node3:7400")
        found = await client.cluster_status()
        assert (found.node_id, found.has_majority) == ("node1", False)


@on_nodes(1)
async def test_the_error_of_a_silent_node_names_the_time_limit_of_the_call(cluster, client):
    await client.table("config").put("key", b"")
    await client.fetch("t", 0, 0)
    for node in cluster.nodes.values():
        cluster.loop.call_outside(0.0, node.pause)
    await asyncio.sleep(0.1)
    for call in (
        client.cluster_status,
        lambda: client.fetch("t", 0, 0),
        lambda: client.table("config").get("key"),
        lambda: client.table("config").put("key", b""),
    ):
        with pytest.raises((OutcomeUnknown, Unavailable)) as raised:
            await call()
        assert re.findall(r"[\d.]+ s\b", str(raised.value)) == ["10 s"], raised.value
    for node in cluster.nodes.values():
        cluster.loop.call_outside(0.0, node.resume)


@pytest.mark.parametrize(
    ("hangs_after_s", "expected"), [(9.5, "being built"), (1, "not responded")]
)
def test_a_last_attempt_with_little_time_does_not_hide_the_cause(
    hangs_after_s, expected, monkeypatch
):
    call_once = Nodes.call_once

    @on_nodes(1)
    async def test(cluster, client):
        await client.fetch("t", 0, 0)
        hangs_at_s = cluster.loop.time() + hangs_after_s

        async def refuse(self, address, method, request, response_type, timeout_s):
            if not method.endswith("/Fetch"):
                return await call_once(self, address, method, request, response_type, timeout_s)
            if cluster.loop.time() > hangs_at_s:
                await asyncio.sleep(timeout_s)
                raise OutcomeUnknown("the node has not responded")
            error = Unavailable("the index is being built")
            error.is_answer = True
            raise error

        monkeypatch.setattr(Nodes, "call_once", refuse)
        with pytest.raises((OutcomeUnknown, Unavailable), match=expected):
            await client.fetch("t", 0, 0)

    test()
