"""Deleted topics that are kept, on real brokers in virtual time."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from quorumlog.errors import NotFound, TopicExists, TopicRecreated, UnsafeChange
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.records import encode_body
from quorumlog.server.metadata import deleted
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.server.metadata.events import PartitionRemoved
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import RecordData
from support.brokers import Brokers
from support.virtual_time import simulated


@asynccontextmanager
async def keeping(nodes="abc"):
    """The topic t, with group 1 on a, b and c."""
    async with Brokers(nodes) as brokers:
        await brokers.propose(set_cluster={"keep_deleted_s": 60})
        await brokers.create("t", 1, 3)
        yield brokers, brokers.admin()._topics


async def stored(brokers, group=1):
    await asyncio.sleep(2.5)
    return [name for name, it in brokers.nodes.items() if group in await it.host.stored_groups()]


@pytest.mark.long
@simulated
async def test_replicas_are_closed_and_stay_until_the_time_is_over():
    async with keeping() as (brokers, topics):
        await topics.delete("t", 0)
        brokers.now_ms += 50_000
        assert await stored(brokers) == [*"abc"]
        assert not any(1 in node.host.replicas for node in brokers.nodes.values())
        brokers.now_ms += 20_000
        await asyncio.sleep(30)
        assert await stored(brokers) == []
        with pytest.raises(NotFound, match="topic list --deleted"):
            await topics.undelete("t", 0, "")


async def deleted_with_sizes(brokers, topics, **sizes):
    """Each topic gets one replica on every node, except ``elsewhere``, which is only on a."""
    for name, size_bytes in sizes.items():
        nodes = ["a"] if name == "elsewhere" else [*"abc"]
        topic = {"name": name, "partitions": 1, "replicas": len(nodes), "candidates": nodes}
        await brokers.propose(create_topic=topic)
        await brokers.elect(name, "a")
        draft = Draft.of(encode_body([RecordData(bytes(size_bytes))]), 1)
        await brokers.broker.produce(name, 0, draft, 0, 0)
        await asyncio.sleep(0.5)
        await topics.delete(name, 0)


def fill_disk(node, groups_that_fit):
    """As a real one, the disk counts as full until a check finds space."""
    reserve = node.host.space.reserve

    def restore():
        reserve.is_low = len(node.host._files.stored()) > groups_that_fit
        return not reserve.is_low

    reserve.is_low, reserve.restore = True, restore


def kept(brokers):
    return [each.topic.name for each in brokers.metadata.deleted_topics()]


@pytest.mark.long
@pytest.mark.parametrize(("fitting", "left"), [(4, ["small", "medium"]), (3, ["small"]), (0, [])])
@simulated
async def test_a_node_with_a_full_disk_purges_its_largest_topics_until_it_has_space(fitting, left):
    async with keeping() as (brokers, topics):
        sizes = {"elsewhere": 900_000, "small": 1, "large": 600_000, "medium": 300_000}
        await deleted_with_sizes(brokers, topics, **sizes)
        fill_disk(brokers.nodes["c"], fitting)
        await asyncio.sleep(6)
        assert kept(brokers) == ["elsewhere", *left]


@pytest.mark.parametrize(("missing_bytes", "left"), [(10**9, ["small", "large"]), (10, ["small"])])
@simulated
async def test_a_full_disk_purges_nothing_if_that_cannot_end_the_shortage(missing_bytes, left):
    async with keeping() as (brokers, topics):
        await deleted_with_sizes(brokers, topics, small=1, large=600_000)
        brokers.nodes["c"].host.space.reserve.missing_bytes = lambda: missing_bytes
        fill_disk(brokers.nodes["c"], 3)
        await asyncio.sleep(6)
        assert kept(brokers) == left


@simulated
async def test_a_node_with_a_full_disk_waits_until_the_files_of_a_purged_topic_are_gone():
    async with keeping() as (brokers, topics):
        await deleted_with_sizes(brokers, topics, small=1, large=600_000)
        host = brokers.nodes["c"].host
        delete_group, may_delete = host.delete_group, asyncio.Event()

        async def slowly(group):
            await may_delete.wait()
            await delete_group(group)

        host.delete_group = slowly
        fill_disk(brokers.nodes["c"], 3)
        await asyncio.sleep(6)
        assert kept(brokers) == ["small"]
        may_delete.set()
        await asyncio.sleep(3)
        assert (kept(brokers), host.space.is_low) == (["small"], False)


@simulated
async def test_a_name_that_is_taken_needs_another_one_or_a_second_deletion():
    async with keeping() as (brokers, topics):
        first = brokers.metadata.topic_id("t")
        await topics.delete("t", 0)
        await brokers.create("t")
        second = brokers.metadata.topic_id("t")
        with pytest.raises(TopicExists):
            await topics.undelete("t", 0, "")
        await topics.delete("t", 0)
        await topics.undelete("t", first, "")
        with pytest.raises(TopicRecreated):
            brokers.metadata.partition("t", 0, second)
        assert (await topics.undelete("t", 0, "u")).partitions[0].group == 2


@simulated
async def test_a_late_purge_leaves_a_topic_that_was_brought_back_and_deleted_again():
    async with keeping() as (brokers, topics):
        await topics.delete("t", 0)
        [old] = brokers.metadata.deleted_topics()
        await topics.undelete("t", 0, "")
        await brokers.propose(set_cluster={"keep_deleted_s": 600})
        await topics.delete("t", 0)
        late = {"first_group": 1, "kept_until_ms": old.kept_until_ms}
        await brokers.propose(purge_topics={"deletions": [late]})
        assert await stored(brokers) == [*"abc"]
        await topics.purge("t", 0)
        assert await stored(brokers) == []


@pytest.mark.parametrize("removed", ["c", "ca"])
@simulated
async def test_replicas_of_removed_nodes_are_replaced_if_a_majority_is_left(removed):
    async with keeping("abcde") as (brokers, topics):
        await topics.delete("t", 0)
        state = MetadataState()
        state.restore(brokers.metadata.snapshot())
    state._nodes.set_voters("b", 1)
    for node in removed:
        state._nodes.forget(node)
    command = {"first_group": 1, "name": "t", "candidates": [*"bde"]}
    result = state.apply(pb.Command(undelete_topic=command).SerializeToString(), 99)
    if removed == "c":
        assert state.group(1).pending_replicas == (*"abd",)
    else:
        assert ("has no majority" in result.message, state.is_kept(1)) == (True, True)


@simulated
async def test_a_topic_stays_deleted_while_its_majority_needs_a_leaving_node_that_is_down():
    """It could elect no leader, and the removal of that node would wait for it."""
    async with keeping("abcde") as (brokers, topics):
        await topics.delete("t", 0)
        for node in "bc":
            await brokers.propose(remove_node={"node": node, "candidates": [*"ade"]})
        brokers.broker.alive_nodes = lambda: [*"ade"]
        with pytest.raises(UnsafeChange, match="needs b, c, which"):
            await topics.undelete("t", 0, "")
        assert brokers.metadata.is_kept(1)


@simulated
async def test_a_node_that_gets_a_snapshot_learns_what_was_purged(monkeypatch):
    monkeypatch.setattr(deleted, "MAX_KEPT", 1)
    async with keeping() as (brokers, topics):
        await topics.delete("t", 0)
        behind, changes = MetadataState(), []
        behind.restore(brokers.metadata.snapshot())
        assert behind.deleted_topics() == brokers.metadata.deleted_topics()
        await brokers.create("u")
        await topics.delete("u", 0)
        behind.on_change(changes.append)
        behind.restore(brokers.metadata.snapshot())
    assert [it.partition.group for it in changes if isinstance(it, PartitionRemoved)] == [1]
    assert (behind.is_kept(1), behind.is_kept(2)) == (False, True)


@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize("table", [False, True])
@simulated
async def test_a_protected_topic_is_never_deleted(table, force):
    async with keeping() as (brokers, topics):
        await brokers.create("p", protected=True, table=table)
        with pytest.raises(UnsafeChange, match="--protected off"):
            await topics.delete("p", 0, force=force)
        await topics.alter("p", 0, 0, {"protected": False}, 0)
        await topics.delete("p", 0, force=True)
        assert len(brokers.metadata.deleted_topics()) == (not table)
