"""What idle subscriptions to single streams add to the CPU time of an append."""

import asyncio
import statistics
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Final

import uvloop

import quorumlog
from bench.figures import Figure, Scale
from bench.partitions import process_usage
from examples.local_cluster import NodeProcess, free_address
from quorumlog.eventstore import AsyncEventStore, NewEvent

_SUBSCRIPTIONS: Final = 10_000
_CLIENTS: Final = 100
_APPENDS: Final = 200
_ROUNDS: Final = 30
_SETTLE_S: Final = 0.2
"""For the work that follows the appends, such as that of the key index."""


def measure_subscriptions(directory: Path, scale: Scale) -> list[Figure]:
    return uvloop.run(_measure(directory, scale))


async def _measure(directory: Path, scale: Scale) -> list[Figure]:
    count = scale.count(_SUBSCRIPTIONS, _CLIENTS)
    figures = [
        await _on_nodes(directory / f"clients-{clients}", count, clients, scale)
        for clients in (1, _CLIENTS)
    ]
    async with (
        quorumlog.open_event_store_async(directory / "alone") as alone,
        quorumlog.open_event_store_async(directory / "crowded") as crowded,
        _idle([crowded], count),
    ):
        stores = [(alone, time.process_time), (crowded, time.process_time)]
        figures.append(await _figure(stores, count, "an embedded store", "process", scale))
    return figures


async def _on_nodes(directory: Path, count: int, clients: int, scale: Scale) -> Figure:
    """Two nodes, so that only one has the subscriptions and all that they cause."""
    async with AsyncExitStack() as stack:

        async def store_at(node: NodeProcess) -> AsyncEventStore:
            client = await stack.enter_async_context(
                quorumlog.AsyncClient(node.listen, request_timeout_s=60)
            )
            return client.event_store("orders")

        stores = []
        for name in ("alone", "crowded"):
            node = NodeProcess(name, directory / name, listen=free_address(), gossip=free_address())
            node.start()
            stack.callback(node.kill)
            node.wait_serving()
            stores.append((await store_at(node), lambda pid=node.pid: process_usage(pid).cpu_s))
        watched = [await store_at(node) for _ in range(clients)]
        await stack.enter_async_context(_idle(watched, count))
        where = f"one node; {clients} client{'s' * (clients > 1)} with the subscriptions"
        return await _figure(stores, count, where, "node", scale)


@asynccontextmanager
async def _idle(stores: Sequence[AsyncEventStore], count: int) -> AsyncIterator[None]:
    """The subscriptions of each store begin at once. At the end, some must get an event."""

    async def wait(store: AsyncEventStore, number: int) -> object:
        subscription = store.subscribe(stream=f"quiet-{number}")
        await anext(subscription)
        caught_up.release()
        return await anext(subscription)

    caught_up, each = asyncio.Semaphore(0), count // len(stores)
    tasks: list[asyncio.Task[object]] = []
    async with asyncio.TaskGroup() as group:
        for store in stores:
            for _ in range(each):
                tasks.append(group.create_task(wait(store, len(tasks))))
            for _ in range(each):
                await caught_up.acquire()
        yield
        for number in (0, count // 2, count - 1):
            await stores[0].append(f"quiet-{number}", NewEvent({}, "changed"))
            await tasks[number]
        for task in tasks:
            task.cancel()


async def _figure(
    stores: Sequence[tuple[AsyncEventStore, Callable[[], float]]],
    count: int,
    where: str,
    whose: str,
    scale: Scale,
) -> Figure:
    """``stores`` are one without subscriptions and one with them, each with its CPU clock."""
    rounds_ms: list[list[float]] = [[], []]
    for _ in range(1 + scale.count(_ROUNDS)):
        for (store, cpu_s), used_ms in zip(stores, rounds_ms, strict=True):
            before_s = cpu_s()
            for _ in range(_APPENDS):
                await store.append("busy", NewEvent({}, "changed"))
            await asyncio.sleep(_SETTLE_S)
            used_ms.append((cpu_s() - before_s) / _APPENDS * 1000)
    # The first round warms up.
    alone_ms, crowded_ms = (statistics.fmean(each[1:]) for each in rounds_ms)
    return Figure(
        f"An append beside {count:,} idle subscriptions",
        f"{where}, each to its own stream; one append at a time",
        f"{crowded_ms:.2f} ms of CPU time of the {whose}",
        f"{crowded_ms / alone_ms:.2f} x without subscriptions ({alone_ms:.2f} ms)",
        "1.1 x",
    )
