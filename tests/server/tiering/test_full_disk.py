"""A full disk destroys no history in the bucket. Real brokers, in virtual time."""

import asyncio

import pytest

from server.admin.test_deleted_topics import deleted_with_sizes, fill_disk, kept
from server.tiering.test_reads import Tiered
from support.changing_buckets import ChangingBuckets, CountingBucket
from support.virtual_time import simulated


@pytest.mark.long
@pytest.mark.parametrize("state", ["uploading", "stopped", "recovered", "bucket down"])
@simulated
async def test_a_deleted_topic_with_objects_is_not_purged(state):
    async with Tiered() as cluster:
        await cluster.propose(set_cluster={"keep_deleted_s": 60})
        await cluster.filled(100)
        topics, before = cluster.admin()._topics, cluster.objects()
        if state != "uploading":
            await topics.alter("t", 0, 0, {"local_retention_bytes": -1}, 0)
        if state == "recovered":
            # It has uploaded only in an earlier cluster, so this one has not registered it.
            del cluster.bucket.objects[f"cluster-1/partitions/{cluster.group('t')}"]
        await topics.delete("t", 0)
        await deleted_with_sizes(cluster, topics, local=1)
        cluster.bucket.is_down = state == "bucket down"
        fill_disk(cluster.nodes["c"], 0)
        await asyncio.sleep(4)
        assert kept(cluster) == (["t", "local"] if cluster.bucket.is_down else ["t"])
        assert cluster.objects() == before != []


@pytest.mark.long
@pytest.mark.parametrize("has_bucket", [True, False], ids=["other bucket", "no bucket"])
@simulated
async def test_a_node_without_the_clusters_bucket_does_not_take_a_topic_for_local(has_bucket):
    async with ChangingBuckets() as cluster:
        await cluster.tiered()
        await cluster.propose(alter_topic={"name": "t", "config": {"local_retention_ms": -1}})
        await cluster.propose(delete_topic={"name": "t", "kept_until_ms": 10**15})
        cluster.settings["c"] = {"bucket": CountingBucket() if has_bucket else None}
        await cluster.restart("c")
        fill_disk(cluster.nodes["c"], 0)
        await asyncio.sleep(8)
        assert kept(cluster) == ["t"]


@pytest.mark.long
@simulated
async def test_retention_deletes_no_objects_by_settings_that_cannot_be_confirmed():
    async with Tiered() as cluster:
        await cluster.filled(100)
        node = cluster.nodes["a"]
        partitions, is_confirmed = node.controller._retention.partitions, False

        async def confirm():
            return is_confirmed

        partitions._confirm = confirm
        node.host.space.reserve.is_low = True
        await cluster.propose(alter_topic={"name": "t", "config": {"retention_records": 80}})
        await asyncio.sleep(2)
        assert await cluster.start_offset() == 0
        is_confirmed = True
        await asyncio.sleep(2)
        assert await cluster.start_offset() > 0
