"""An outage of all nodes for ten minutes, in virtual time, with the client's default timeouts."""

import asyncio
from contextlib import asynccontextmanager

from quorumlog.client.defaults import DEFAULT_REQUEST_TIMEOUT_S
from support.coordinators import new_client
from support.moving_cluster import MovingCluster

OUTAGE_S = 600.0


def in_long_run(test):
    """Run ``test(cluster, client)``. The cluster has one node, and the empty topic ``t``."""

    async def scenario(cluster):
        cluster.nodes["n1"].start()
        async with new_client(cluster, "client", DEFAULT_REQUEST_TIMEOUT_S) as client:
            await client.create_topic("t")
            await test(cluster, client)

    cluster = MovingCluster(1, limit_s=OUTAGE_S + 200)
    cluster.loop.after_turn = None
    cluster.run(scenario)


@asynccontextmanager
async def outage(cluster):
    """The block runs at its beginning."""
    node, end_s = cluster.nodes["n1"], cluster.loop.time() + OUTAGE_S
    cluster.crash(node)
    await until(lambda: not node.up)
    yield
    await asyncio.sleep(end_s - cluster.loop.time())
    cluster.restart(node)
    await asyncio.sleep(5)


async def until(condition):
    while not condition():
        await asyncio.sleep(0.1)
