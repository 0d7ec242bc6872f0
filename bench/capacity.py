"""The CPU time that three nodes need for a record, in clear text and with TLS.

docs/operations/capacity.md gets the rates of larger clusters that follow from it.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from datetime import timedelta
from functools import partial
from pathlib import Path
from random import Random
from statistics import median
from typing import Final, NamedTuple

from bench.figures import Scale, in_turns, median_ratio, three_digits
from bench.markdown import markdown_table
from bench.peers.processes import cpu_s, server_pids
from bench.peers.system import NODES
from bench.report import Report, heading
from bench.servers import killed_at_the_end
from examples.local_cluster import LocalCluster
from quorumlog import AsyncClient, Tls
from quorumlog._shared.net.tls.authority import Authority
from quorumlog._shared.net.tls.settings import VARIABLES

_PARTITIONS: Final = 6
_CLUSTERS: Final = ((3, 1), (3, 4), (3, 16), (15, 4))
"""The number of nodes, and the workers of each."""


class Work(NamedTuple):
    """Each producer waits for a batch before it sends the next. Without producers, it is a read."""

    title: str
    topic: str
    producers: int = 0
    records: int = 0
    """In a batch."""
    record_bytes: int = 0
    seconds: float = 10.0
    """Of a run. A shorter one may omit the writes of segments, which the journal defers."""


_WRITES: Final = (
    Work("single records of 100 B", "single", 1, 1, 100),
    Work("100 B, in batches of 100", "small", 2 * _PARTITIONS, 100, 100),
    Work("1 KiB, in batches of 16", "large", 2 * _PARTITIONS, 16, 1024),
    # A longer run would need gigabytes of disk space.
    Work("1 KiB, in batches of 1,000", "bulk", 2 * _PARTITIONS, 1000, 1024, seconds=1.0),
)
_READ: Final = Work("1 KiB, to one consumer", "large", seconds=1.0)


def measure_capacity(directory: Path, scale: Scale) -> Report:
    import uvloop

    authority = Authority(directory / "certs")
    node = authority.issue("node", ["127.0.0.1"], timedelta(days=1))
    secure = dict(zip(VARIABLES, (node.ca, node.cert, node.key), strict=True))
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner, ExitStack() as stack:

        def start(name: str, settings: dict[str, str], tls: Tls | None) -> Callable[[Work], float]:
            cluster = LocalCluster(directory / name, NODES, settings)
            stack.enter_context(killed_at_the_end(cluster))
            client = AsyncClient(*cluster.servers, tls=tls)
            stack.callback(lambda: runner.run(client.close()))
            for work in _WRITES:
                runner.run(client.create_topic(work.topic, _PARTITIONS, NODES))
            run = partial(_run, client, server_pids(directory / name), scale.factor)
            return lambda work: runner.run(run(work))

        clusters = (
            start("clear", {}, None),
            start("tls", secure, authority.issue("client", [], timedelta(days=1))),
        )
        runs = {
            work: in_turns(scale.repeats, *(partial(run, work) for run in clusters))
            for work in (*_WRITES, _READ)
        }
    return report_of(runs, scale)


def report_of(runs: dict[Work, list[list[float]]], scale: Scale) -> Report:
    """``runs`` has the CPU times in clear text, and then with TLS."""
    costs_s = {work: median(clear) for work, (clear, _) in runs.items()}
    measured = [
        [
            work.title,
            f"{three_digits(1e6 * costs_s[work])} µs",
            f"{median_ratio(tls, clear):.2f} x",
        ]
        for work, (clear, tls) in runs.items()
    ]
    titles = ["records", "CPU time of the nodes for a record", "that time with TLS"]
    writes = [work for work in runs if work.producers]
    calculated = [
        [
            f"{nodes} x {workers}",
            *(f"{float(f'{nodes * workers / costs_s[work]:.2g}'):,.0f}/s" for work in writes),
        ]
        for nodes, workers in _CLUSTERS
    ]
    return Report(
        f"{heading(scale)}\n\n{markdown_table(titles, measured)}",
        details=markdown_table(["nodes x workers", *(work.title for work in writes)], calculated),
    )


async def _run(client: AsyncClient, pids: list[int], share: float, work: Work) -> float:
    """Return the CPU seconds of all nodes for a record."""
    seconds = share * work.seconds

    async def timed(call: Callable[[], Awaitable[int]]) -> float:
        before_s, began_s, records = cpu_s(pids), time.perf_counter(), 0
        # The kernel counts CPU time in steps, so a very short run must wait for the first one.
        while time.perf_counter() < began_s + seconds or cpu_s(pids) == before_s:
            records += await call()
        return (cpu_s(pids) - before_s) / records

    if not work.producers:
        return await timed(partial(_read, client, work.topic))
    rng = Random(0)
    batch = [rng.randbytes(work.record_bytes) for _ in range(work.records)]
    producers = [client.producer(work.topic) for _ in range(work.producers)]

    async def write(for_s: float) -> int:
        async def send_until(end_s: float, number: int) -> int:
            sent = 0
            while not sent or time.perf_counter() < end_s:
                await producers[number].send_many(batch, partition=number % _PARTITIONS)
                sent += len(batch)
            return sent

        send = partial(send_until, time.perf_counter() + for_s)
        return sum(await asyncio.gather(*map(send, range(len(producers)))))

    await write(seconds / 10)  # opens the streams, and wakes the partitions
    cost_s = await timed(partial(write, seconds))
    for producer in producers:
        await producer.close()
    return cost_s


async def _read(client: AsyncClient, topic: str) -> int:
    async with client.consumer(topic, follow=False) as consumer:
        return sum([len(batch.values()) async for batch in consumer.batches()])
