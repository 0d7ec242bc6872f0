"""Members of groups and workers of queues, for tests in virtual time."""

import asyncio
import random
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from typing import Any

import quorumlog
from sim.clock import SimClock
from sim.process import Process
from support.moving_cluster import MovingCluster


async def fill(client: Any, topic: str, partitions: int, records: int = 0, **options: Any) -> None:
    """Create a topic. Each partition gets one batch, whose values are its offsets."""
    await client.create_topic(topic, partitions=partitions, **options)
    for partition in range(partitions if records else 0):
        await send(client, topic, [b"%d" % each for each in range(records)], partition)


async def send(client: Any, topic: str, records: Iterable[Any], partition: int = 0) -> None:
    async with client.producer(topic) as producer:
        await producer.send_many(records, partition=partition)


async def records_of(client: Any, topic: str) -> list[Any]:
    async with client.consumer(topic, follow=False) as consumer:
        return [record async for record in consumer]


async def positions(client: Any, group: str = "g") -> list[int]:
    return [each.position for each in (await client.group(group).describe()).partitions]


async def fail_leader(cluster: MovingCluster, topic: str) -> None:
    """Let the leader of partition 0 lose its power, and start it again later."""
    group = cluster.metadata.partition(topic, 0).group
    await cluster.until(lambda: cluster.leader(group) is not None)
    leader = cluster.leader(group)
    assert leader is not None
    cluster.crash(leader)
    cluster.restart(leader, 1.5)
    await asyncio.sleep(0.01)


@asynccontextmanager
async def in_process(cluster: MovingCluster, main: Any, name: str = "p") -> AsyncIterator[Process]:
    """Run ``main(client)`` in a process of its own, which is killed at the end of the block.

    A killed process cannot close anything, so ``main`` must not use ``async with``.
    """
    process = Process(name)
    # Otherwise the garbage collector would run the `finally` blocks of the killed tasks.
    vars(cluster).setdefault("client_processes", []).append(process)

    async def run() -> None:
        client = quorumlog.AsyncClient(
            *cluster.machines.servers,
            connector=cluster.fabric.client(process),
            rng=random.Random(name),
            clock=SimClock(cluster.loop),
        )
        await main(client)

    cluster.loop.spawn(process, run(), "main")
    try:
        yield process
    finally:
        process.kill()


class Reader:
    """A member of the group ``g`` that reads in a task during an ``async with`` block.

    Attributes:
        events: the calls of its callbacks, each with the numbers of the partitions.
        seen: the topic, partition and offset of each record.
    """

    def __init__(self, client: Any, topics: Any = "in", **options: Any) -> None:
        self.events: list[tuple[str, list[int]]] = []
        self.seen: list[tuple[str, int, int]] = []
        callbacks = {f"on_{kind}": self._note(kind) for kind in ("assigned", "revoked", "lost")}
        options = {"auto_commit_s": 5} | options
        self.consumer = client.consumer(topics, group="g", **callbacks | options)

    def _note(self, kind: str) -> Any:
        return lambda places: self.events.append((kind, [each.partition for each in places]))

    @property
    def count(self) -> int:
        """The number of its partitions."""
        if self.task.done():
            self.task.result()
        return len(self.consumer.assignment)

    async def __aenter__(self) -> "Reader":
        return await self.start()

    async def start(self) -> "Reader":
        await self.consumer.open()
        self.task = asyncio.create_task(self.read())
        return self

    async def read(self) -> None:
        async for record in self.consumer:
            self.seen.append((record.topic, record.partition, record.offset))

    async def __aexit__(self, *error: object) -> None:
        self.task.cancel()
        await asyncio.wait([self.task])
        await self.consumer.close()
        if not self.task.cancelled():
            self.task.result()


async def take(queue: Any, count: int) -> list[Any]:
    return [await queue.get(10) for _ in range(count)]


async def drain(queue: Any, idle_s: float = 0.3) -> list[tuple[int, int]]:
    """Accept jobs until there is none for ``idle_s``. Returns the offset and attempt of each."""
    found = []
    with suppress(TimeoutError):
        while True:
            job = await queue.get(idle_s)
            await job.accept()
            found.append((job.offset, job.attempt))
    return found


async def letters(client: Any, topic: str = "in") -> list[tuple[int, int, str]]:
    """The first offset, the attempts and the reason of each dead letter of the queue ``g``."""
    await asyncio.sleep(0.3)
    found = client.group("g").dead_letters(topic)
    return [(each.record.offset, each.attempts, each.reason) async for each in found]
