"""What ``work`` costs against iteration, and what its concurrency gains."""

import asyncio
import time
from pathlib import Path
from statistics import median
from typing import Final
from uuid import uuid4

import quorumlog
from bench.figures import Figure, Scale

_RECORDS: Final = 500_000
_KEYS: Final = 1000
_ROUNDS: Final = 5
_WAIT_S: Final = 0.01
_CONCURRENCY: Final = 50
_CALLS_EACH: Final = 100


def measure_handlers(directory: Path, scale: Scale) -> list[Figure]:
    """The node has its own process, so the CPU time is the consumer's."""
    path = directory / "handlers"
    count = max(scale.count(_RECORDS), _CONCURRENCY * _CALLS_EACH)
    with quorumlog.connect(path) as client:
        client.create_topic("t")
        with client.producer("t") as producer:
            producer.send_many((b"%d" % (n % _KEYS), bytes(100)) for n in range(count))
        return [*_in_threads(client), *asyncio.run(_in_tasks(path))]


def _in_threads(client: quorumlog.Client) -> list[Figure]:
    def cpu_s(*, works: bool) -> float:
        with client.consumer("t", group=uuid4().hex, follow=False, auto_commit_s=5) as consumer:
            began_s = time.process_time()
            if works:
                consumer.work(lambda _: None)
            else:
                for _ in consumer:
                    pass
            return time.process_time() - began_s

    def rate(concurrency: int) -> float:
        count = concurrency * _CALLS_EACH
        with client.consumer("t", checkpoint=uuid4().hex, end=count) as consumer:
            began_s = time.perf_counter()
            consumer.work(lambda _: time.sleep(_WAIT_S), concurrency=concurrency)
            return count / (time.perf_counter() - began_s)

    shares = [cpu_s(works=False) / cpu_s(works=True) for _ in range(_ROUNDS)]
    return _figures("threads", shares, rate(_CONCURRENCY) / rate(1))


async def _in_tasks(path: Path) -> list[Figure]:
    async def nothing(_: object) -> None:
        pass

    async def wait(_: object) -> None:
        await asyncio.sleep(_WAIT_S)

    async def cpu_s(*, works: bool) -> float:
        async with client.consumer(
            "t", group=uuid4().hex, follow=False, auto_commit_s=5
        ) as consumer:
            began_s = time.process_time()
            if works:
                await consumer.work(nothing)
            else:
                async for _ in consumer:
                    pass
            return time.process_time() - began_s

    async def rate(concurrency: int) -> float:
        count = concurrency * _CALLS_EACH
        async with client.consumer("t", checkpoint=uuid4().hex, end=count) as consumer:
            began_s = time.perf_counter()
            await consumer.work(wait, concurrency=concurrency)
            return count / (time.perf_counter() - began_s)

    async with quorumlog.connect_async(path) as client:
        shares = [await cpu_s(works=False) / await cpu_s(works=True) for _ in range(_ROUNDS)]
        return _figures("asyncio", shares, await rate(_CONCURRENCY) / await rate(1))


def _figures(kind: str, shares: list[float], gain: float) -> list[Figure]:
    return [
        Figure(
            f"An empty handler, {kind}",
            "a group, records per CPU second; the goal is 0.5",
            f"{median(shares):.2f} of iteration",
        ),
        Figure(
            f"A concurrency of {_CONCURRENCY}, {kind}",
            "a handler of 10 ms, 1,000 keys, one partition; the goal is 30",
            f"{gain:.0f} times as fast as 1",
        ),
    ]
