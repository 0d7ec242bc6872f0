"""Runs a test of tables and locks against each implementation, with the interface for asyncio."""

import asyncio
import inspect
import random
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any, Final

import pytest

import quorumlog
from quorumlog import coordination
from quorumlog.coordination import embedded
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.names import LOCKS_TABLE
from sim.clock import SimClock
from sim.executor import ExecutorSpeed, SimExecutor
from sim.process import Process
from support import virtual_time
from support.moving_cluster import SETTINGS, MovingCluster
from support.waiting import until

Test = Callable[..., Awaitable[None]]

IN_VIRTUAL_TIME: Final = ("memory", "disk", "cluster")
WITH_THREADS: Final = ("memory-threads", "disk-threads", "cluster-threads")


def against(*kinds: str) -> Callable[[Test], Callable[..., None]]:
    """Make a test of ``async def test(client)``, which gets each kind of coordinator."""

    def decorate(test: Test) -> Callable[..., None]:
        @pytest.mark.parametrize("kind", kinds)
        def run(kind: str, request: pytest.FixtureRequest) -> None:
            path = request.getfixturevalue("tmp_path") if kind.startswith("disk") else None
            if kind == "cluster":
                in_cluster(lambda cluster, client: test(client), size=1)
            elif kind == "cluster-threads":
                asyncio.run(test(_Awaiting(request.getfixturevalue("node_client"))))
            elif kind in WITH_THREADS:
                with quorumlog.open_tables(path, fsync="never") as tables:
                    asyncio.run(test(_Awaiting(tables)))
            else:
                use_virtual_time(request.getfixturevalue("monkeypatch"))
                virtual_time.run(_with_tables(path, test))

        run.__doc__ = test.__doc__
        return run

    return decorate


everywhere = against(*IN_VIRTUAL_TIME, *WITH_THREADS)
in_virtual_time = against("memory", "cluster")


async def _with_tables(path: Any, test: Test) -> None:
    async with quorumlog.open_tables_async(path, fsync="never") as tables:
        await test(tables)
    await asyncio.sleep(0)
    assert asyncio.all_tasks() == {asyncio.current_task()}


class _Executor(SimExecutor):
    def __init__(self, threads: int) -> None:
        super().__init__(Process("disk"), random.Random(0), ExecutorSpeed())

    def close(self) -> None:
        pass


def use_virtual_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let embedded tables run in the event loop of ``virtual_time``."""
    monkeypatch.setattr(embedded, "ThreadExecutor", _Executor)
    monkeypatch.setattr(embedded, "SystemClock", lambda: SimClock(asyncio.get_running_loop()))


def new_client(
    cluster: MovingCluster, name: str, timeout_s: float = 10.0, clock: SimClock | None = None
) -> quorumlog.AsyncClient:
    return quorumlog.AsyncClient(
        *cluster.machines.servers,
        connector=cluster.fabric.client(Process(name)),
        request_timeout_s=timeout_s,
        rng=random.Random(name),
        clock=clock or SimClock(cluster.loop),
    )


def in_cluster(test: Test, size: int = 3, settings: Any = SETTINGS) -> None:
    """Run ``test(cluster, client)`` in virtual time."""

    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start(*cluster.names[:3])
        async with new_client(cluster, "client") as client:
            await test(cluster, client)

    cluster = MovingCluster(size, settings)
    cluster.loop.after_turn = None  # its checks need a different value in each record
    cluster.run(scenario)


def on_nodes(size: int, settings: Any = SETTINGS) -> Callable[[Test], Callable[[], None]]:
    """Make a test of ``async def test(cluster, client)``. Pytest passes further parameters."""

    def decorate(test: Test) -> Callable[[], None]:
        def run(**arguments: Any) -> None:
            in_cluster(partial(test, **arguments), size, settings)

        further = list(inspect.signature(test).parameters.values())[2:]
        run.__signature__ = inspect.Signature(further)  # type: ignore[attr-defined]
        return run

    return decorate


async def queue_length(client: Any, lock: str) -> int:
    """The number of leases that hold or wait for a lock of the client."""
    table = client.table(LOCKS_TABLE)
    reading = table._port.read_lock(pb.ReadLockRequest(lock=lock))
    if isinstance(client, _Awaiting):
        reading = asyncio.to_thread(client._background.run, reading)
    response = await reading
    return len(response.holders) + response.waiting


async def until_queued(client: Any, lock: str, count: int) -> None:
    async def is_queued() -> bool:
        return await queue_length(client, lock) == count

    await until(is_queued)


async def dead_holder(table: Any, ttl_s: float, lock: str = "") -> int:
    """Create a lease that no client renews."""
    grant = pb.Grant(ttl_ms=int(ttl_s * 1000), lock=lock)
    return (await table._port.write(pb.Command(grant=grant))).lease


class _Awaiting:
    """An object for threads, with the interface of the class for asyncio of the same name."""

    def __init__(self, wrapped: Any) -> None:
        self._wrapped = wrapped

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._wrapped, name)
        if not inspect.ismethod(found):
            return found
        kind = "Async" + type(self._wrapped).__name__
        twin = getattr(getattr(coordination, kind, quorumlog.AsyncClient), name)
        if name in ("lease", "campaign"):
            return lambda *args, **options: _Granting(partial(found, *args, **options))
        if inspect.iscoroutinefunction(twin):
            return partial(_in_thread, found)
        return lambda *args, **options: _wrapped(found(*args, **options))

    async def __aenter__(self) -> Any:
        return await _in_thread(self._wrapped.__enter__)

    async def __aexit__(self, *error: object) -> None:
        await _in_thread(self._wrapped.__exit__, *error)

    def __aiter__(self) -> "_Awaiting":
        return self

    async def __anext__(self) -> Any:
        found = await _in_thread(next, self._wrapped, self)
        if found is self:
            raise StopAsyncIteration
        return found


class _Granting:
    def __init__(self, acquire: Callable[[], Any]) -> None:
        self._acquire = acquire

    def __await__(self) -> Any:
        return _in_thread(self._acquire).__await__()

    async def __aenter__(self) -> Any:
        self._lease = await self
        return await self._lease.__aenter__()

    async def __aexit__(self, *error: object) -> None:
        await self._lease.__aexit__(*error)


async def _in_thread(call: Callable[..., Any], *args: Any, **options: Any) -> Any:
    return _wrapped(await asyncio.to_thread(call, *args, **options))


def _wrapped(value: Any) -> Any:
    is_for_threads = type(value).__module__.startswith("quorumlog.coordination.blocking")
    is_blocking = is_for_threads or isinstance(value, Iterator | coordination.Transaction)
    return _Awaiting(value) if is_blocking else value
