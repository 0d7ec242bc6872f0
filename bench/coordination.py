"""Tables and locks of three nodes, in turns with three members of etcd."""

import asyncio
import contextlib
import statistics
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

from bench.etcd import EtcdClient, etcd_cluster, etcd_version
from bench.figures import Figure, Scale
from bench.peers.processes import servers_memory_bytes
from bench.servers import killed_at_the_end
from examples.local_cluster import LocalCluster
from quorumlog import AsyncClient

_CONFIGURED: Final = "3 processes, 3 replicas, fsync always"
_VALUE: Final = bytes(256)
_IN_FLIGHT: Final = 64
_RUN_S: Final = 3.0
_WARM_UP_S: Final = 0.5
_HANDOVERS: Final = 15
_SETTLE_S: Final = 0.02
"""A waiter has reached the leader after this time."""
_NO_ETCD: Final = "etcd is not installed"

T = TypeVar("T")
Call = Callable[[], Awaitable[object]]


class _System(NamedTuple):
    """The calls of one client.

    Attributes:
        lock: waits for the lock, and returns the call that releases it.
    """

    put: Callable[[str], Awaitable[object]]
    get: Callable[[str], Awaitable[object]]
    lock: Callable[[], Awaitable[Call]]


def measure_coordination(directory: Path, scale: Scale) -> list[Figure]:
    import uvloop

    with (
        killed_at_the_end(LocalCluster(directory / "cluster")) as cluster,
        etcd_cluster(directory / "etcd") as etcd,
        asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
    ):
        figures = runner.run(_measure(cluster.servers, etcd.leader() if etcd else None, scale))
        ours, peer = (servers_memory_bytes(directory / it) / 2**20 for it in ("cluster", "etcd"))
        memory = Figure(
            "Memory of three nodes",
            f"{_CONFIGURED}; after these runs, without the page cache",
            f"{ours:,.0f} MiB",
            f"etcd {etcd_version()}: {peer:,.0f} MiB" if etcd else _NO_ETCD,
        )
    return [*figures, memory]


async def _measure(servers: Sequence[str], etcd: str | None, scale: Scale) -> list[Figure]:
    async with contextlib.AsyncExitStack() as stack:
        systems = [[await _ours(stack, servers) for _ in range(_IN_FLIGHT)]]
        if etcd is not None:
            systems.append([await _etcd(stack, etcd) for _ in range(_IN_FLIGHT)])
        for clients in systems:
            await clients[0].put("key-0")  # creates the table
            for call in ("put", "get"):
                await _rate(call, _WARM_UP_S * scale.factor, clients)
        figures = []
        for call in ("put", "get"):
            rates = await _in_turns(scale, partial(_rate, call, _RUN_S * scale.factor), systems)
            figures.append(_rate_figure(call, rates))
        handovers = await _in_turns(scale, partial(_handovers, scale.count(_HANDOVERS)), systems)
        return [*figures, _handover_figure(handovers)]


async def _ours(stack: contextlib.AsyncExitStack, servers: Sequence[str]) -> _System:
    client = await stack.enter_async_context(AsyncClient(*servers))
    table = client.table("bench")

    async def lock() -> Call:
        return (await client.lock("bench", ttl_s=600).acquire()).release

    return _System(lambda key: table.put(key, _VALUE), table.get, lock)


async def _etcd(stack: contextlib.AsyncExitStack, address: str) -> _System:
    client = EtcdClient(address)
    stack.push_async_callback(client.close)
    lease = await client.grant(3600)

    async def lock() -> Call:
        return partial(client.unlock, await client.lock(b"bench", lease))

    return _System(
        lambda key: client.put(_VALUE, key.encode()),
        lambda key: client.get(key.encode()),
        lock,
    )


async def _in_turns(
    scale: Scale,
    measure: Callable[[Sequence[_System]], Awaitable[list[float]]],
    systems: Sequence[Sequence[_System]],
) -> list[list[float]]:
    """For each system, the values of all rounds."""
    values: list[list[float]] = [[] for _ in systems]
    for _ in range(scale.repeats):
        for found, clients in zip(values, systems, strict=True):
            found += await measure(clients)
    return values


async def _rate(call: str, seconds: float, clients: Sequence[_System]) -> list[float]:
    async def repeat(number: int) -> int:
        send, key, calls = getattr(clients[number], call), f"key-{number}", 0
        while not calls or time.perf_counter() < started + seconds:
            await send(key)
            calls += 1
        return calls

    started = time.perf_counter()
    calls = sum(await asyncio.gather(*map(repeat, range(_IN_FLIGHT))))
    return [calls / (time.perf_counter() - started)]


async def _ended_at(call: Callable[[], Awaitable[T]]) -> tuple[float, T]:
    result = await call()
    return time.perf_counter(), result


async def _handovers(count: int, clients: Sequence[_System]) -> list[float]:
    release, times_s = await clients[0].lock(), []
    for number in range(1, count + 1):
        waiting = asyncio.create_task(_ended_at(clients[number % 2].lock))
        await asyncio.sleep(_SETTLE_S)
        started = time.perf_counter()
        await release()
        ended, release = await waiting
        times_s.append(ended - started)
    await release()
    return times_s


def _rate_figure(call: str, rates: list[list[float]]) -> Figure:
    ours, *peers = map(statistics.median, rates)
    compared = f"{ours / peers[0]:.2f} x etcd {etcd_version()} ({peers[0]:,.0f}/s)" if peers else ""
    return Figure(
        f"`{call}`, {_IN_FLIGHT} clients with a connection each",
        f"{_CONFIGURED}; 256 B, one call in flight each"
        + ("; linearizable" if call == "get" else ""),
        f"{ours:,.0f}/s",
        compared or _NO_ETCD,
    )


def _handover_figure(times_s: list[list[float]]) -> Figure:
    ours, *peers = (f"p50 {statistics.median(each) * 1000:.2f} ms" for each in times_s)
    return Figure(
        "Handing a lock over",
        f"{_CONFIGURED}; from the call that releases it until the waiting client has it",
        ours,
        f"etcd {etcd_version()}: {peers[0]}" if peers else _NO_ETCD,
    )
