"""Deleted topics that are kept, on real brokers in virtual time."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from quorumlog.broker._pb import metadata_pb2 as pb
from quorumlog.broker.metadata import deleted
from quorumlog.broker.metadata.events import PartitionRemoved
from quorumlog.broker.metadata.state import MetadataState
from quorumlog.errors import NotFound, TopicExists, TopicRecreated, UnsafeChange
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


@simulated
async def test_a_node_with_a_full_disk_purges_the_oldest():
    async with keeping() as (brokers, topics):
        await topics.delete("t", 0)
        brokers.nodes["c"].host.space.reserve.is_low = True
        assert await stored(brokers) == []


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
