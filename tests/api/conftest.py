import asyncio

import pytest

from quorumlog.server.access.callers import LOCAL_CALLER
from sim.loop import SimLoop
from support.brokers import Brokers


def pytest_asyncio_loop_factories(item):
    """Tests of brokers run in virtual time, unless they have a gRPC server."""
    used = set(item.fixturenames)
    if used & {"cluster", "caller"} and not used & {"channel", "served"}:
        return {"virtual": SimLoop}
    return {"asyncio": asyncio.new_event_loop}


@pytest.fixture
async def cluster():
    """Three nodes. ``a`` leads both partitions of the topic ``t``."""
    async with Brokers() as cluster:
        await cluster.create("t", partitions=2, replicas=3, leader="a")
        yield cluster


@pytest.fixture
def caller():
    return LOCAL_CALLER
