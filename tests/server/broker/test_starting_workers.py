"""New partitions wait for the workers that a node announces, and not for ever."""

import asyncio

from quorumlog.server.status.gossip_view import WORKERS_TAG
from support.cluster_backups import at_a_site


async def duration_s(call):
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    await call
    return loop.time() - began_s


@at_a_site
async def test_new_partitions_wait_for_the_workers_of_any_node(site):
    client, tags = site.client, site.cluster.roster.tags
    tags["n3"] = {WORKERS_TAG: "2"}
    assert 2 <= await duration_s(client.create_topic("never-up")) < 2.5
    assert await duration_s(client.create_topic("never-up", exist_ok=True)) < 0.5

    asyncio.get_running_loop().call_later(1, tags.clear)
    assert 1 <= await duration_s(client.alter_topic("never-up", partitions=2)) < 1.5

    tags["n3"] = {WORKERS_TAG: "2"}
    site.cluster.crash(site.cluster.nodes["n3"])
    await asyncio.sleep(2)
    assert await duration_s(client.create_topic("node-is-down", replicas=1)) < 0.5
