"""Consumer groups, work queues and exactly-once copying, with three nodes."""

import asyncio
import contextlib
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from bench.figures import Figure, Scale, median_ratio, rate
from examples.local_cluster import LocalCluster
from quorumlog import AsyncClient, Job

_CONFIGURED: Final = "3 processes, 3 replicas, fsync always; 100 B, 4 partitions"
_TOPIC: Final = "records"
_RECORD_BYTES: Final = 100
_PARTITIONS: Final = 4
_HANDLERS: Final = 16

_VICTIM: Final = """
import sys, quorumlog
with quorumlog.Client(*sys.argv[2:]) as client:
    for record in client.group_consumer("ticks", "failing", ttl_s=float(sys.argv[1])):
        pass
"""


def measure_groups(directory: Path, scale: Scale) -> list[Figure]:
    import uvloop

    with (
        LocalCluster(directory / "cluster") as cluster,
        asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
    ):
        return runner.run(_measure(cluster.servers, scale))


async def _measure(servers: Sequence[str], scale: Scale) -> list[Figure]:
    each = scale.count(100_000)
    async with AsyncClient(*servers) as client:
        await client.create_topic(_TOPIC, partitions=_PARTITIONS)
        async with client.producer(_TOPIC, batch_bytes=128 * 1024) as producer:
            for partition in range(_PARTITIONS):
                await producer.send_many([bytes(_RECORD_BYTES)] * each, partition=partition)
        rounds, count = range(scale.repeats), each * _PARTITIONS
        reading = [await _compare_reading(client, scale, each, way) for way in _WAYS]
        settled = [await _settle(client, number, count // 2) for number in rounds]
        copied = [await _copy(client, number, count) for number in rounds]
        return [
            *reading,
            await _failover(client, servers, scale),
            Figure(
                f"{_HANDLERS} handlers of one process settle jobs",
                f"{_CONFIGURED}; `queue.work`, until the last acceptance is replicated",
                rate(statistics.median(settled), _RECORD_BYTES),
                goal=">= 20,000/s",
            ),
            Figure(
                "Exactly-once copying",
                f"{_CONFIGURED}; one consumer, a transaction for each `getmany`",
                rate(statistics.median(copied), _RECORD_BYTES),
                goal=">= 50,000/s",
            ),
        ]


async def _read_records(consumer: Any, count: int) -> None:
    async for _ in consumer:
        count -= 1
        if not count:
            return


async def _read_batches(consumer: Any, count: int) -> None:
    while count:
        for _ in await consumer.next_batch():
            count -= 1


_Read = Callable[[Any, int], Awaitable[None]]
_WAYS: Final[dict[str, _Read]] = {"records": _read_records, "batches": _read_batches}


async def _compare_reading(client: AsyncClient, scale: Scale, each: int, way: str) -> Figure:
    grouped, plain = [], []
    for number in range(scale.repeats):
        grouped.append(await _as_group(client, f"{way}-{number}", each, _WAYS[way]))
        plain.append(await _plainly(client, each, _WAYS[way]))
    return Figure(
        f"Four members of a group read {way}",
        f"{_CONFIGURED}; one process, a loop that does nothing with each record",
        rate(statistics.median(grouped), _RECORD_BYTES),
        f"{median_ratio(grouped, plain):.2f} x four plain consumers",
        ">= 0.9 x",
    )


async def _as_group(client: AsyncClient, group: str, each: int, read: _Read) -> float:
    async with contextlib.AsyncExitStack() as stack:
        members = [
            await stack.enter_async_context(client.consumer(_TOPIC, group=group, start="latest"))
            for _ in range(_PARTITIONS)
        ]
        while any(len(member.assignment) != 1 for member in members):
            await asyncio.gather(*(member.getmany(0.05) for member in members))
        started = time.perf_counter()
        await asyncio.gather(*(one.seek(*one.assignment[0], "earliest") for one in members))
        await asyncio.gather(*(read(member, each) for member in members))
        return each * _PARTITIONS / (time.perf_counter() - started)


async def _plainly(client: AsyncClient, each: int, read: _Read) -> float:
    async with contextlib.AsyncExitStack() as stack:
        consumers = [
            await stack.enter_async_context(
                client.consumer(_TOPIC, partitions=[at], start="latest")
            )
            for at in range(_PARTITIONS)
        ]
        started = time.perf_counter()
        await asyncio.gather(*(one.seek(at, "earliest") for at, one in enumerate(consumers)))
        await asyncio.gather(*(read(consumer, each) for consumer in consumers))
        return each * _PARTITIONS / (time.perf_counter() - started)


async def _settle(client: AsyncClient, number: int, count: int) -> float:
    stop, handled = asyncio.Event(), 0

    async def handle(job: Job) -> None:
        nonlocal handled
        handled += job.value is not None
        if handled == count:
            stop.set()

    async with client.queue(_TOPIC, group=f"working-{number}") as queue:
        started = time.perf_counter()
        await queue.work(handle, concurrency=_HANDLERS, stop=stop)
    return handled / (time.perf_counter() - started)


async def _copy(client: AsyncClient, number: int, count: int) -> float:
    target, copied = f"copy-{number}", 0
    await client.create_topic(target)
    async with client.group_consumer(_TOPIC, f"copying-{number}", auto_commit_s=None) as consumer:
        started = time.perf_counter()
        while copied < count:
            records = await consumer.getmany(1.0)
            transaction = consumer.transaction()
            for record in records:
                transaction.append(target, record.value)
            await transaction.commit()
            copied += len(records)
        return count / (time.perf_counter() - started)


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110  # the conditions have no events
        await asyncio.sleep(0.01)


async def _failover(client: AsyncClient, servers: Sequence[str], scale: Scale) -> Figure:
    ttl_s = max(10.0 * scale.factor, 1.0)
    await client.create_topic("ticks", partitions=_PARTITIONS)
    read_at: dict[int, list[float]] = {partition: [] for partition in range(_PARTITIONS)}

    async def tick() -> None:
        async with client.producer("ticks") as producer:
            while True:
                await asyncio.gather(*(producer.send(b"", partition=each) for each in read_at))
                await asyncio.sleep(0.02)

    async def read() -> None:
        async for record in survivor:
            read_at[record.partition].append(time.perf_counter())

    takeovers_s, pauses_s = [], []
    async with client.consumer("ticks", group="failing") as survivor, asyncio.TaskGroup() as tasks:
        running = [tasks.create_task(tick()), tasks.create_task(read())]
        for _ in range(scale.repeats):
            victim = await asyncio.create_subprocess_exec(
                sys.executable, "-c", _VICTIM, str(ttl_s), *servers
            )
            try:
                await _until(lambda: len(survivor.assignment) == _PARTITIONS // 2)
                await asyncio.sleep(ttl_s * 0.3)  # just after a renewal, which is the worst case
            finally:
                victim.kill()
                await victim.wait()
            killed, kept = time.perf_counter(), {each.partition for each in survivor.assignment}
            for times in read_at.values():
                times.clear()
            await _until(lambda: all(read_at.values()))
            takeovers_s.append(max(times[0] for times in read_at.values()) - killed)
            pauses_s += [b - a for each in kept for a, b in pairwise([killed, *read_at[each]])]
        for task in running:
            task.cancel()
    return Figure(
        "A member is killed",
        f"`ttl_s={ttl_s:g}`, two members, a record for each partition every 20 ms",
        f"its partitions are read again after at most {max(takeovers_s):.1f} s; the longest pause "
        f"of the others is {max(pauses_s) * 1000:.0f} ms",
        goal=f"<= {ttl_s + 1:g} s",
    )
