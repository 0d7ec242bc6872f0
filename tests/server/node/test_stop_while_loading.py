"""A node that is stopped while the other replicas of its table are loading."""

import asyncio

import pytest

from quorumlog import AsyncClient
from quorumlog.server.node import node as node_module
from quorumlog.server.partition.table_log import PartitionTableLog
from support.local_nodes import until_alive
from support.scrapes import scrape_until, three_nodes
from support.waiting import until


@pytest.mark.slow
async def test_a_stopping_leader_serves_until_a_successor_is_ready(tmp_path, monkeypatch):
    may_load, read = asyncio.Event(), PartitionTableLog.read

    async def read_late(self, *arguments):
        if not self.replica.serving:
            await may_load.wait()
        return await read(self, *arguments)

    monkeypatch.setattr(PartitionTableLog, "read", read_late)
    monkeypatch.setattr(node_module, "_SUCCESSOR_WAIT_S", 600)
    async with (
        three_nodes(tmp_path, election_timeout_ms=2000) as nodes,
        AsyncClient(*(node.address for node in nodes)) as client,
    ):
        await until_alive(client, 3)
        await client.create_topic("s", 1, 3, config={"table": True})
        table = client.table("s")
        await asyncio.gather(*(table.put(f"k{number}", b"v") for number in range(200)))
        try:
            found = await scrape_until(lambda it: it("loading_replicas") == 2, *nodes)
            assert found("loading_backlog", state="table") > 200
            await until(lambda: any(node._controller.awaits_successors() for node in nodes))
            (leader,) = (node for node in nodes if node._controller.awaits_successors())
            closing = asyncio.create_task(leader.close())
            await table.put("last", b"v")
            assert not closing.done()
            assert leader._controller.awaits_successors()
        finally:
            may_load.set()
        await closing
        assert await table.get("last") is not None
