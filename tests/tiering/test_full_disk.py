"""A full disk destroys no history in the bucket. Real brokers, in virtual time."""

import asyncio

import pytest

from broker.test_deleted_topics import deleted_with_sizes, fill_disk, kept
from support.virtual_time import simulated
from tiering.test_reads import Tiered


@pytest.mark.parametrize("state", ["uploading", "stopped", "bucket down"])
@simulated
async def test_a_deleted_topic_with_objects_is_not_purged(state):
    async with Tiered() as cluster:
        await cluster.propose(set_cluster={"keep_deleted_s": 60})
        await cluster.filled(100)
        topics, before = cluster.admin()._topics, cluster.objects()
        if state != "uploading":
            await topics.alter("t", 0, 0, {"local_retention_bytes": -1}, 0)
        await topics.delete("t", 0)
        await deleted_with_sizes(cluster, topics, local=1)
        cluster.bucket.is_down = state == "bucket down"
        fill_disk(cluster.nodes["c"], 0)
        await asyncio.sleep(4)
        assert kept(cluster) == (["t", "local"] if cluster.bucket.is_down else ["t"])
        assert cluster.objects() == before != []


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
