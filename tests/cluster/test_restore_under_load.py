"""Real nodes are backed up under the load of groups, queues and transactions, and restored."""

import asyncio
import random
import re
from collections.abc import Awaitable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from examples.local_cluster import LocalCluster, NodeProcess, free_address
from quorumlog import AsyncClient
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.table_limits import ALL_TRANSACTIONS
from support.command_line import succeed
from support.faults.group_programs import COPIERS, INPUTS, ORDERED
from support.faults.group_traffic import GroupTraffic, records_of
from support.waiting import until

GROUPS = (COPIERS, ORDERED)
LIMIT_S = 90.0


class Counting:
    """Each transaction puts the next number into two tables, and appends it to a topic.

    Attributes:
        number, revision, token: the last ones that were acknowledged.
    """

    def __init__(self, client: AsyncClient) -> None:
        self.number = self.revision = self.token = 0
        self._client = client
        self._source, self._mirror = client.table("source"), client.table("mirror")

    async def create_topics(self) -> None:
        # With one replica each, they are in the backups of different nodes.
        await self._client.create_topic("mirror", replicas=1, config={"table": True})
        await self._client.create_topic("source", replicas=1, config={"table": True})
        await self._client.create_topic("numbers", replicas=1)

    async def step(self) -> None:
        value = b"%d" % (self.number + 1)
        async with self._source.lock("counting") as held:
            transaction = held.transaction().put("number", value).append("numbers", value)
            committed = await transaction.put_in(self._mirror, "number", value).commit()
            self.number, self.revision, self.token = int(value), committed.revision, held.token

    async def during(self, work: Awaitable[object]) -> None:
        task = asyncio.ensure_future(work)
        while not task.done():
            await self.step()
        await task

    async def check(self) -> None:
        """Read the number, and check that all transactions up to it are whole, and no others."""
        awaited = pb.Command(await_parts=ALL_TRANSACTIONS)

        async def is_delivered() -> bool:
            return not (await self._source._port.write(awaited)).has_pending_parts

        await until(is_delivered, LIMIT_S)
        source, mirror = await self._source.get("number"), await self._mirror.get("number")
        self.number = int(source.value)
        assert mirror.value == source.value
        expected = [(offset, b"%d" % (offset + 1)) for offset in range(self.number)]
        assert await records_of(self._client, "numbers", 0) == expected


def traffic_of(servers: Sequence[str], directory: Path) -> GroupTraffic:
    return GroupTraffic(servers, directory, random.Random(directory.name), 2, GROUPS)


@contextmanager
def new_nodes(directory: Path) -> Iterator[list[NodeProcess]]:
    """Three nodes that are not started. The others join the first."""
    gossip = [free_address() for _ in range(3)]
    nodes = [
        NodeProcess(
            f"new-{number}",
            directory / f"new-{number}",
            listen=free_address(),
            gossip=address,
            arguments=["--join", gossip[0]] if number else [],
        )
        for number, address in enumerate(gossip)
    ]
    try:
        yield nodes
    finally:
        for node in nodes:
            if node.running:
                node.kill()


async def back_up(old: LocalCluster, counting: Counting, directory: Path) -> tuple[int, list[int]]:
    """Back up each node while records flow. Returns the number and the ends of the inputs that
    were acknowledged before."""
    async with AsyncClient(*old.servers) as client:

        async def has_progress() -> bool:
            described = await client.group(ORDERED).describe()
            return counting.number > 0 and sum(each.position for each in described.partitions) > 20

        await until(has_progress, LIMIT_S)
        before = counting.number, [await client.offset(INPUTS, n, "latest") for n in range(3)]
    for node in old.nodes:
        await asyncio.to_thread(succeed, [], "backup", str(node.data), str(directory / node.name))
    return before


async def grow(nodes: Sequence[NodeProcess], client: AsyncClient) -> None:
    """Start the other nodes, and wait until every partition is on all three."""
    for node in nodes[1:]:
        node.start()
        await asyncio.to_thread(node.wait_serving)
    # The other topics had three replicas, and get them again by themselves.
    for topic in ("mirror", "source", "numbers"):
        await client.alter_topic(topic, replicas=3)

    async def is_replicated() -> bool:
        partitions = [each for topic in await client.list_topics() for each in topic.partitions]
        return all(len(each.replicas) == 3 and not each.wanted for each in partitions)

    await until(is_replicated, LIMIT_S)


@pytest.mark.slow
@pytest.mark.timeout(400)
async def test_groups_queues_and_transactions_continue_on_a_cluster_restored_under_load(
    tmp_path: Path,
) -> None:
    backups, promised = tmp_path / "backups", []
    with LocalCluster(tmp_path / "old") as old:
        old_traffic = traffic_of(old.servers, tmp_path / "old")
        async with AsyncClient(*old.servers) as client:
            lost = Counting(client)
            await lost.create_topics()

            async def take_backups() -> None:
                promised.extend(await back_up(old, lost, backups))

            await old_traffic.run(lambda: lost.during(take_backups()))
            await lost.step()
    number, ends = promised

    with new_nodes(tmp_path / "new") as nodes:
        first = nodes[0]
        # A queue that has written a dead letter between two backups cannot go back. Its handler
        # has no other outputs, but the restore cannot know that.
        paths = [*map(str, backups.iterdir()), str(first.data)]
        printed = succeed([], "restore", *paths, "--allow-missing")
        faults = "moved the position|has parts of|may lack|not checked|lacks the|no backup"
        assert not re.search(faults, printed), printed
        assert ("warning" in printed) == ("cannot go back" in printed), printed
        first.start()
        first.wait_serving()
        traffic = traffic_of([first.listen], tmp_path / "new")
        await traffic.resume(old_traffic)
        assert all(end >= least for end, least in zip(traffic.ends, ends, strict=True))
        async with AsyncClient(first.listen) as client:
            counting = Counting(client)
            await counting.check()
            assert number <= counting.number < lost.number
            await counting.step()
            assert counting.revision > lost.revision
            assert counting.token > lost.token

            counts = await traffic.run(lambda: counting.during(grow(nodes, client)))
            assert counts["jobs"]
            number = counting.number
            await counting.check()
            assert counting.number == number
