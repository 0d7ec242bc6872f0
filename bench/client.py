"""What a call for each record costs in the client, against three nodes as processes."""

import asyncio
import statistics
import time
from collections import deque
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any, Final, Self

from bench.figures import Figure, Scale, in_turns, median_ratio, percent
from bench.traces import measure_traces
from examples.local_cluster import LocalCluster
from quorumlog import AsyncClient, Client, ConsumedRecord
from quorumlog.types import NO_HEADERS, Offset

IN_FLIGHT: Final = 100_000
"""The most records without an answer. Kafka's C client has this limit by default."""

STEP: Final = 1_000
"""After this number of records, a program lets its client handle the answers."""

_TOPIC: Final = "records"
_VALUE: Final = bytes(100)
_RECORDS: Final = 500_000
_CONFIGURED: Final = f"3 processes, 3 replicas, fsync always; {len(_VALUE)} B, one partition"

Submit = Callable[[bytes], Awaitable[asyncio.Future[Any]]]


def measure_client(directory: Path, scale: Scale) -> list[Figure]:
    """About a minute at full scale."""
    import uvloop

    count = scale.count(_RECORDS)
    with (
        LocalCluster(directory / "cluster") as cluster,
        asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
        Client(*cluster.servers) as client,
    ):
        client.create_topic(_TOPIC, partitions=1, replicas=3)
        async_client = AsyncClient(*cluster.servers)
        try:
            sent = in_turns(
                scale.repeats,
                lambda: runner.run(_send_rate(async_client, count)),
                lambda: runner.run(_rate_of(submit_each(_submit_bare, _VALUE, count), count)),
            )
            produced = in_turns(
                scale.repeats,
                lambda: runner.run(_produce_rate(async_client, count)),
                lambda: runner.run(_send_rate(async_client, count)),
            )
            read = in_turns(
                scale.repeats,
                lambda: runner.run(_read_rate(async_client, count)),
                lambda: runner.run(_rate_of(_read_async(_BareConsumer(count), count), count)),
            )
            traced = measure_traces(runner, async_client, scale)
        finally:
            runner.run(async_client.close())
        read_sync = in_turns(
            scale.repeats,
            partial(_sync_read_rate, client, count),
            lambda: _sync_rate_of(_BareConsumer(count), count),
        )
    reading = f"{_CONFIGURED}; from the leader's page cache"
    return [
        _figure(
            "Produce, a future for each record",
            f"{_CONFIGURED}; `submit`, every future is awaited, at most {IN_FLIGHT:,} in flight",
            sent,
            "a coroutine that only returns a future, which the event loop completes",
            200_000,
        ),
        _figure(
            "Produce, a callback for each record",
            f"{_CONFIGURED}; `produce`",
            produced,
            "`submit`",
            200_000,
            is_published=False,
        ),
        _figure(
            "Consume, `async for`",
            reading,
            read,
            "an asynchronous iterator that only creates the same records",
            600_000,
            is_published=False,
        ),
        _figure(
            "Consume, `for` with the synchronous client",
            reading,
            read_sync,
            "an iterator that only creates the same records",
            400_000,
        ),
        *traced,
    ]


async def submit_each(submit: Submit, value: bytes, count: int) -> None:
    """Submit ``value`` ``count`` times, and await the future of each record."""
    steps: deque[list[asyncio.Future[Any]]] = deque()
    for start in range(0, count, STEP):
        steps.append([await submit(value) for _ in range(min(STEP, count - start))])
        # `submit` returns without waiting, and batches are sent only while the loop runs.
        await asyncio.sleep(0)
        is_last = start + STEP >= count
        while steps and (is_last or steps[0][-1].done() or len(steps) * STEP >= IN_FLIGHT):
            for future in steps.popleft():
                await future


def _figure(
    what: str,
    configured: str,
    rates: list[list[float]],
    bare: str,
    goal: int,
    *,
    is_published: bool = True,
) -> Figure:
    measured, bare_rates = rates
    return Figure(
        what,
        configured,
        f"{statistics.median(measured):,.0f} records/s",
        f"{percent(median_ratio(measured, bare_rates))} of {bare} "
        f"({statistics.median(bare_rates):,.0f} a second)",
        f"{goal:,} records/s",
        is_published=is_published,
    )


async def _send_rate(client: AsyncClient, count: int) -> float:
    async with client.producer(_TOPIC) as producer:
        await producer.send(_VALUE)
        return await _rate_of(submit_each(producer.submit, _VALUE, count), count)


async def _produce_rate(client: AsyncClient, count: int) -> float:
    answers = 0

    def on_delivery(outcome: object) -> None:
        nonlocal answers
        answers += 1

    async def produce_all() -> None:
        for _ in range(count):
            await producer.produce(_VALUE, on_delivery)
        await producer.flush()
        if answers != count:
            raise RuntimeError(f"{count} records have got {answers} answers")

    async with client.producer(_TOPIC) as producer:
        await producer.send(_VALUE)
        return await _rate_of(produce_all(), count)


async def _submit_bare(value: bytes) -> "asyncio.Future[int]":
    loop = asyncio.get_running_loop()
    future = loop.create_future()
    loop.call_soon(future.set_result, len(value))
    return future


async def _read_rate(client: AsyncClient, count: int) -> float:
    async with client.consumer(_TOPIC, end=count) as consumer:
        return await _rate_of(_read_async(consumer, count), count)


async def _read_async(records: AsyncIterable[ConsumedRecord], count: int) -> None:
    last = None
    async for last in records:  # noqa: B007
        pass
    _check_last(last, count)


async def _rate_of(work: Awaitable[None], count: int) -> float:
    started = time.perf_counter()
    await work
    return count / (time.perf_counter() - started)


def _sync_read_rate(client: Client, count: int) -> float:
    with client.consumer(_TOPIC, end=count) as consumer:
        return _sync_rate_of(consumer, count)


def _sync_rate_of(records: Iterable[ConsumedRecord], count: int) -> float:
    last = None
    started = time.perf_counter()
    for last in records:  # noqa: B007
        pass
    elapsed_s = time.perf_counter() - started
    _check_last(last, count)
    return count / elapsed_s


def _check_last(last: ConsumedRecord | None, count: int) -> None:
    if last is None or (last.offset, last.value) != (count - 1, _VALUE):
        raise RuntimeError(f"the last of {count} records is {last}")


class _BareConsumer:
    """Returns ``count`` records without reading or decoding anything."""

    def __init__(self, count: int) -> None:
        self._offsets = iter(range(count))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> ConsumedRecord:
        return ConsumedRecord(Offset(next(self._offsets)), _VALUE, None, NO_HEADERS, 0, _TOPIC, 0)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ConsumedRecord:
        for offset in self._offsets:
            return ConsumedRecord(Offset(offset), _VALUE, None, NO_HEADERS, 0, _TOPIC, 0)
        raise StopAsyncIteration
