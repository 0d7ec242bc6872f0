"""A topic whose creation has returned is never reported as unknown."""

import asyncio

import pytest

import quorumlog
from quorumlog.errors import Unavailable, UnknownTopic
from quorumlog.types import METADATA_GROUP
from support.hooked_cluster import HookedCluster, client_of
from support.virtual_time import simulated


def lagging_followers(seed: int = 0) -> HookedCluster:
    """Only the leader of the metadata has applied the creation of the topic."""
    cluster = HookedCluster(seed=seed)
    cluster.add_topic("t")
    cluster.elect_in(METADATA_GROUP, "node3:7400")
    cluster.fall_behind("node1:7400")
    cluster.fall_behind("node2:7400")
    return cluster


@simulated
async def test_a_call_does_not_share_the_result_of_a_search_that_began_before_it() -> None:
    cluster = HookedCluster(nodes=1)
    later = []
    async with client_of(cluster) as client:

        def created_while_the_response_travels(address, response):
            cluster.add_topic("t")
            later.append(asyncio.create_task(client.alter_topic("t", partitions=2)))

        cluster.intercept("GetMetadata", after=created_while_the_response_travels, times=1)
        with pytest.raises(UnknownTopic):
            await client.alter_topic("t", partitions=2)
        assert len((await later[0]).partitions) == 2


@pytest.mark.parametrize("seed", range(8))
@simulated
async def test_the_leader_of_the_metadata_is_asked_if_a_majority_is_behind(seed) -> None:
    async with client_of(lagging_followers(seed)) as client:
        assert (await client.alter_topic("t", partitions=2)).name == "t"


@simulated
async def test_a_topic_is_described_although_the_first_node_is_behind() -> None:
    async with client_of(lagging_followers()) as client:
        assert (await client.describe_topic("t")).name == "t"
    async with client_of(lagging_followers()) as client:
        assert (await client.create_topic("t", exist_ok=True)).name == "t"


@simulated
async def test_followers_that_cannot_catch_up_do_not_deny_a_topic() -> None:
    cluster = lagging_followers()
    cluster.kill("node3:7400")
    async with client_of(cluster) as client:
        with pytest.raises(Unavailable):
            await client.offset("t", 0, "latest")
        cluster.kill("node2:7400")
        with pytest.raises(Unavailable):
            await client.describe_topic("t")


@pytest.mark.parametrize("turns", range(8))
@simulated
async def test_a_layout_that_is_forgotten_as_it_arrives_is_still_used(turns) -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    async with client_of(cluster) as client:

        def forget_after(left: int) -> None:
            if left:
                asyncio.get_running_loop().call_soon(forget_after, left - 1)
            else:
                client._routes.forget("t")  # as a concurrent alter_topic does

        cluster.intercept("GetMetadata", after=lambda address, response: forget_after(turns))
        assert await client.offset("t", 0, "latest") == 0


@pytest.mark.parametrize(
    "stated",
    [
        {"partitions": 3},
        {"retention_ms": 1000},
        {"retention_ms": -1},
        {"retention_records": 5},
        {"fsync": "always"},
        {"cleanup": "compact"},
        {"config": {"key_index": True}},
        {"config": quorumlog.TopicConfig()},
    ],
)
async def test_exist_ok_refuses_a_topic_that_was_created_with_other_promises(stated):
    async with quorumlog.connect_async("memory:") as client:
        await client.create_topic("t", 2, fsync="interval", retention_ms=5000)
        with pytest.raises(quorumlog.TopicExists, match=r"instead of .*alter_topic"):
            await client.create_topic("t", exist_ok=True, **stated)
        await client.create_topic("t", exist_ok=True, retention_ms=5000, segment_bytes=1 << 20)


async def test_exist_ok_accepts_what_an_operator_has_changed_and_a_safer_topic():
    stated = {"partitions": 2, "fsync": "always", "retention_ms": 5000, "exist_ok": True}
    async with quorumlog.connect_async("memory:") as client:
        await client.create_topic("t", **stated)
        await client.create_topic("t", fsync="interval", exist_ok=True)
        await client.alter_topic("t", 4, fsync="interval", retention_ms=1000)
        assert (await client.create_topic("t", **stated)).retention_ms == 1000
        with pytest.raises(quorumlog.TopicExists, match="retention_records=-1 instead of 9"):
            await client.create_topic("t", retention_records=9, **stated)


async def test_exist_ok_accepts_a_setting_that_an_operator_has_changed_back():
    async with quorumlog.connect_async("memory:") as client:
        await client.create_topic("t")
        await client.alter_topic("t", retention_ms=5000)
        await client.alter_topic("t", retention_ms=-1)
        await client.create_topic("t", retention_ms=5000, exist_ok=True)


@pytest.mark.parametrize("is_created_by_0_8", [False, True])
async def test_exist_ok_accepts_what_was_altered_under_0_8(monkeypatch, is_created_by_0_8):
    admin = "quorumlog.server.admin.topics"
    monkeypatch.setattr(f"{admin}.alteration_marks", lambda names: [])
    if is_created_by_0_8:
        monkeypatch.setattr(f"{admin}.creation_marks", lambda settings: [])
    stated = {"retention_ms": 5000, "retention_records": 9, "fsync": "always", "exist_ok": True}
    async with quorumlog.connect_async("memory:") as client:
        await client.create_topic("t", **stated)
        await client.alter_topic("t", retention_ms=-1, retention_records=3, fsync="interval")
        assert (await client.create_topic("t", **stated)).retention_ms == -1
        with pytest.raises(quorumlog.TopicExists, match="with partitions=1 instead of 2:"):
            await client.create_topic("t", 2, **stated)
