"""The verdict on a bucket does not depend on when the partitions get or lose their leaders."""

import asyncio

import pytest

from quorumlog._base.ports import MemberState
from support.changing_buckets import ChangingBuckets, CountingBucket
from support.virtual_time import simulated

pytestmark = pytest.mark.long

ALL_WRONG = dict.fromkeys("abc", "other_bucket")


def prevent_elections(cluster, topic):
    for node in cluster.names:
        cluster.hold(node, cluster.group(topic))


async def fill_and_copy(cluster):
    """Return a copy of the bucket that has the objects of "old", but none of "t"."""
    await cluster.tiered("old", records=20)
    copy = CountingBucket(cluster.bucket.objects)
    await cluster.tiered(records=24)
    return copy


@pytest.mark.parametrize(
    ("local_retention_ms", "leaderless_s"), [(200, 30), (-1, 0)], ids=["uploads", "uploads no more"]
)
@simulated
async def test_a_wrong_bucket_stays_empty_until_a_leader_names_objects(
    local_retention_ms, leaderless_s
):
    async with ChangingBuckets() as cluster:
        await cluster.tiered(records=20)
        config = {"local_retention_ms": local_retention_ms}
        await cluster.propose(alter_topic={"name": "t", "config": config})
        prevent_elections(cluster, "t")
        await cluster.restart_with("abc", bucket=(other := CountingBucket()))
        await asyncio.sleep(leaderless_s)
        cluster.release()
        await asyncio.sleep(15)
        assert (cluster.faults(), other.objects) == (ALL_WRONG, {})


@simulated
async def test_an_outdated_copy_is_not_accepted_for_the_partition_that_starts_first():
    async with ChangingBuckets() as cluster:
        copy = await fill_and_copy(cluster)
        before = dict(copy.objects)
        prevent_elections(cluster, "t")
        await cluster.restart_with("abc", bucket=copy)
        cluster.release()
        await asyncio.sleep(15)
        assert (cluster.faults(), copy.objects) == (ALL_WRONG, before)


@simulated
async def test_a_fault_outlasts_the_leader_that_has_shown_it_until_the_objects_are_copied():
    async with ChangingBuckets() as cluster:
        copy = await fill_and_copy(cluster)
        before = dict(copy.objects)
        await cluster.restart_with("abc", bucket=copy)
        assert cluster.faults() == ALL_WRONG
        leader = cluster.leader_of()
        prevent_elections(cluster, "t")
        cluster.states[leader] = MemberState.FAILED
        cluster.down.add(leader)
        await cluster.nodes[leader].close()
        await asyncio.sleep(30)
        assert (cluster.faults(), copy.objects) == (ALL_WRONG, before)
        copy.objects.update(cluster.bucket.objects)
        await asyncio.sleep(30)
        assert cluster.faults().keys() <= {leader}


@simulated
async def test_a_wrong_bucket_stays_empty_while_the_confirmed_nodes_restart():
    async with ChangingBuckets() as cluster:
        await cluster.tiered(records=20)
        await cluster.propose(alter_topic={"name": "t", "config": {"local_retention_ms": -1}})
        await cluster.restart_with("c", bucket=(other := CountingBucket()))
        await asyncio.sleep(20)
        prevent_elections(cluster, "t")
        await cluster.restart_with("ab")
        cluster.release()
        await asyncio.sleep(15)
        assert (cluster.faults(), other.objects) == ({"c": "other_bucket"}, {})


@simulated
async def test_most_nodes_decide_also_after_they_have_waited_in_vain_for_a_leader():
    async with ChangingBuckets() as cluster:
        await cluster.create("plain", replicas=3)
        prevent_elections(cluster, "plain")
        cluster.settings["a"] = {"bucket": CountingBucket()}
        cluster.bucket.is_down = True
        await cluster.restart("abc")
        await asyncio.sleep(5)
        cluster.bucket.is_down = False
        await asyncio.sleep(30)
        assert cluster.faults() == {"a": "other_bucket"}
