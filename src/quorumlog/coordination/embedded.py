"""``quorumlog.open_tables``: tables, locks and elections in this process, without a server.

The directory has an embedded log for each table, named by a number and the table's name. A number
is never used again: tokens begin with it, and other tables know their source by it. So each number
also has an empty file, which remains if the directory of the table is removed.

The classes for tables and locks reach their table through a *port*. That of a client makes calls
over the network. :class:`_Port` calls the same ``TableServer`` that a node runs, directly.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, Final, Self, TypeVar

from quorumlog._base.ports import Lock
from quorumlog._base.runtime.affinity import Affinity
from quorumlog._base.runtime.background_loop import BackgroundLoop
from quorumlog._base.runtime.cancellation import finish
from quorumlog._base.runtime.system import (
    PathArgument,
    SystemClock,
    SystemDisk,
    ThreadExecutor,
    real_path,
    refuse_address,
)
from quorumlog._base.runtime.tasks import Tasks
from quorumlog._shared.tables.commands import TOKENS_PER_TABLE
from quorumlog._shared.tables.numbers import numbers_of
from quorumlog._shared.tables.server import TableServer
from quorumlog.coordination.blocking.coordinator import Coordinator
from quorumlog.coordination.coordinator import AsyncCoordinator
from quorumlog.coordination.embedded_log import EmbeddedTableLog
from quorumlog.coordination.ports import AcquiredLock, TablePort
from quorumlog.embedded.directory import is_backup, lock_directory, typed_errors
from quorumlog.embedded.log import EmbeddedLog
from quorumlog.embedded.opening import open as open_log
from quorumlog.errors import (
    Closed,
    InvalidArgument,
    InvariantViolation,
    QuorumlogError,
    Unavailable,
)
from quorumlog.log.cleaning.compaction_plan import Compaction
from quorumlog.log.config import FSYNC_ALWAYS, LogConfig
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.doubt import Doubt
from quorumlog.protocol.table_limits import MIN_COMPACTION_LAG_MS, SEGMENT_BYTES

T = TypeVar("T")

_COMPACTION: Final = Compaction(min_lag_s=MIN_COMPACTION_LAG_MS / 1000, max_lag_s=86_400)
_TIMEOUT_S: Final = 30.0
_RETRY_S: Final = 0.01
_THREADS: Final = 4


def open_tables(path: PathArgument | None, *, fsync: str = FSYNC_ALWAYS) -> "Tables":
    """Open the tables in directory ``path``. Create it if it does not exist.

    Choose it only if no other process needs them. Otherwise use ``table``, ``lock`` and
    ``election`` of a client from ``connect``.

    The result has the tables, locks and elections of a ``Client``, for the threads of this process.

    Args:
        path: None: the tables are in memory, for tests.
        fsync: as in :func:`quorumlog.open`, which also lists the errors.
    """
    return Tables(AsyncTables(path, fsync))


def open_tables_async(path: PathArgument | None, *, fsync: str = FSYNC_ALWAYS) -> "AsyncTables":
    """Open the tables in directory ``path`` as ``open_tables`` does, for asyncio. Use the result
    with ``await`` or ``async with``.

    Choose it only if no other process needs them. Otherwise use ``table``, ``lock`` and
    ``election`` of a client from ``connect_async``.
    """
    return AsyncTables(path, fsync)


class AsyncTables(AsyncCoordinator):
    """Embedded tables for asyncio. Their transactions can write to each other."""

    def __init__(self, path: PathArgument | None, fsync: str) -> None:
        """Use :func:`quorumlog.open_tables_async`."""
        if path is not None:
            refuse_address("path", path)
        self._store = _Store(None if path is None else real_path("path", path), fsync)

    def _port_of(self, name: str) -> TablePort:
        return _Port(self._store, name)

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        await self._store.open()
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all tables. Leases that are held are lost. Can be called again."""
        await finish(self._store.close())


class Tables(Coordinator):
    """Embedded tables. Use them in a ``with`` statement. Several threads can share them."""

    def __init__(self, tables: AsyncTables) -> None:
        """Use :func:`quorumlog.open_tables`."""
        self._tables = tables
        self._background = BackgroundLoop(tables.close)
        try:
            self._background.run(tables.__aenter__())
        except BaseException:
            self.close()
            raise

    def _async_locks(self) -> AsyncCoordinator:
        return self._tables

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all tables. Leases that are held are lost. Can be called again."""
        self._background.close(self._tables.close())


class _Store:
    """The open tables of one directory.

    It is also their :class:`~quorumlog._shared.tables.ports.Targets`: it delivers the writes of one
    table's transactions to the others.
    """

    def __init__(self, directory: str | None, fsync: str) -> None:
        LogConfig(fsync=fsync)  # checks the value before any table is opened
        self.clock = SystemClock()
        self.tasks = Tasks()
        self.servers: dict[str, TableServer] = {}
        self.numbers: dict[str, int] = {}
        self.held_locks: dict[int, AcquiredLock] = {}
        self._directory = directory
        self._fsync = fsync
        self._affinity = Affinity("these tables")
        self._changing = asyncio.Lock()
        """Held while tables are opened, created or closed."""
        self._last_number = 0
        self._logs: dict[int, EmbeddedTableLog] = {}
        self._executor: ThreadExecutor | None = None
        self._lock: Lock | None = None
        self._is_open = self._is_closed = False

    def check_open(self) -> None:
        self._affinity.check_loop(asyncio.get_running_loop())
        if self._is_closed:
            raise Closed("these tables are closed")
        if not self._is_open:
            raise Closed("these tables are not open: use `await` or `async with`")

    async def open(self) -> None:
        """Open all tables, because their keys expire and their transactions continue."""
        if self._is_open or self._is_closed:
            return self.check_open()
        self._affinity.check_loop(asyncio.get_running_loop())
        try:
            async with self._changing:
                if self._executor is None:
                    self._executor = ThreadExecutor(_THREADS)
                    await finish(self._open_all(self._executor))
        except BaseException:
            await finish(self.close())
            raise
        self._is_open = True

    async def _open_all(self, executor: ThreadExecutor) -> None:
        if self._directory is not None:
            self.numbers = await executor.run(partial(self._lock_and_list, self._directory))
            for name, number in self.numbers.items():
                await self._open_table(executor, name, number)

    def _lock_and_list(self, directory: str) -> dict[str, int]:
        if is_backup(directory):
            from quorumlog.log.backup.kinds import opened_for_writing

            raise opened_for_writing(directory)
        self._lock = lock_directory(SystemDisk(), directory, os.getpid())
        with typed_errors(directory):
            tables, self._last_number = numbers_of(os.listdir(directory))
        return tables

    async def create(self, name: str) -> TableServer:
        """The server of the table ``name``, which is created if it does not exist."""
        if name not in self.servers:
            async with self._changing:
                self.check_open()
                if name not in self.servers and self._executor is not None:
                    self._last_number += 1
                    number = self.numbers.setdefault(name, self._last_number)
                    await finish(self._open_table(self._executor, name, number))
        return self.servers[name]

    async def _open_table(self, executor: ThreadExecutor, name: str, number: int) -> None:
        log = EmbeddedTableLog(await executor.run(partial(self._open_log, name, number)), executor)
        self._logs[number] = log
        if log.end >= TOKENS_PER_TABLE:
            # After a restore, its tokens have reached those of later numbers.
            await executor.run(partial(self._use_number, number + log.end // TOKENS_PER_TABLE))
        self.servers[name] = server = TableServer(name, number, log, self, self.clock)
        self.tasks.start(server.run(), f"table {name}")

    def _open_log(self, name: str, number: int) -> EmbeddedLog:
        self._use_number(number)
        path = None if self._directory is None else f"{self._directory}/{number}-{name}"
        if path is not None and is_backup(path):
            # Its leases could not expire, and its revisions and tokens would repeat.
            from quorumlog.log.backup.kinds import opened_for_writing

            raise opened_for_writing(path)
        return open_log(
            path, fsync=self._fsync, segment_bytes=SEGMENT_BYTES, compaction=_COMPACTION
        )

    def _use_number(self, number: int) -> None:
        """Store durably that ``number`` was given out, so that no later table gets it."""
        self._last_number = max(self._last_number, number)
        if self._directory is not None:
            disk = SystemDisk()
            with typed_errors(self._directory):
                disk.open(f"{self._directory}/{number}.used", create=True).close()
                disk.sync_directory(self._directory)

    async def close(self) -> None:
        if self._affinity.was_forked:
            return
        if not self._affinity.is_unusable:
            self._affinity.check_loop(asyncio.get_running_loop())
        await self.tasks.clean_up()
        self._is_closed = True
        async with self._changing:
            try:
                for server in self.servers.values():
                    server.write_time()
                async with AsyncExitStack() as closing:
                    closing.push_async_callback(self.tasks.close)
                    while self._logs:
                        _, log = self._logs.popitem()
                        closing.push_async_callback(log.close)
            finally:
                self.servers = {}
                lock, self._lock = self._lock, None
                executor, self._executor = self._executor, None
                if lock is not None:
                    lock.release()
                if executor is not None:
                    executor.close()

    def resolve(self, part: pb.Part) -> None:
        """The transaction has opened the table, and no table is deleted while it is open."""

    async def deliver(self, request: pb.DeliverRequest) -> bool:
        """Apply a transaction's parts to their table. False: that table no longer exists."""
        part = request.parts[0]
        if self.numbers.get(part.topic) != part.topic_id:
            return False
        server = await self.create(part.topic)  # it may still be being opened
        # Otherwise a power failure could keep a part without its transaction, or the reverse.
        await self._sync(request.source)
        await server.deliver(request)
        await self._sync(part.topic_id)
        return True

    async def _sync(self, number: int) -> None:
        if self._fsync != FSYNC_ALWAYS:
            if number not in self._logs:
                raise Closed("these tables are closed")
            await self._logs[number].sync()


class _Port:
    """The :class:`TablePort` of one embedded table."""

    timeout_s = _TIMEOUT_S

    def __init__(self, store: _Store, name: str) -> None:
        self.name = name
        self.owner = self._store = store
        self.held_locks = store.held_locks

    async def open(self, *, is_cached: bool = True) -> int:
        self._store.check_open()
        await self._store.create(self.name)
        return self._store.numbers[self.name]

    async def get(self, key: str, local: bool) -> pb.Entry | None:
        entries = (await self.get_many(pb.GetRequest(keys=[key], local=local))).entries
        return entries[0] if entries else None

    async def get_many(self, request: pb.GetRequest) -> pb.GetResponse:
        return await self._call(lambda server: server.get(request), pb.GetResponse)

    async def list(self, request: pb.ListRequest) -> pb.ListResponse:
        return await self._call(lambda server: server.list(request), pb.ListResponse)

    async def history(self, request: pb.HistoryRequest) -> pb.HistoryResponse:
        return await self._call(lambda server: server.history(request), pb.HistoryResponse)

    async def watch(self, request: pb.WatchRequest) -> pb.WatchResponse:
        return await self._call(lambda server: server.watch(request))

    async def read_lock(self, request: pb.ReadLockRequest) -> pb.ReadLockResponse:
        empty = None if request.wait_ms else pb.ReadLockResponse
        return await self._call(lambda server: server.read_lock(request), empty)

    async def write(self, command: pb.Command, doubt: Doubt | None = None) -> pb.Result:
        (outcome,) = await self._call(lambda server: server.write([command]))
        if isinstance(outcome, QuorumlogError):
            raise outcome
        return outcome

    async def _call(
        self, call: Callable[[TableServer], Awaitable[T]], empty: Callable[[], T] | None = None
    ) -> T:
        """Run ``call`` on the table's server, and retry while the table is being loaded.

        If the table does not exist, return the result of ``empty``. Without ``empty``, create it.
        """
        deadline_s = self.now_s() + self.timeout_s
        # A read does not wait. Without this, a loop of reads would stop all other tasks.
        await asyncio.sleep(0)
        while True:
            self._store.check_open()
            if empty is not None and self.name not in self._store.servers:
                return empty()
            try:
                return await call(await self._store.create(self.name))
            except Unavailable:
                if self.now_s() >= deadline_s:
                    raise
            await asyncio.sleep(_RETRY_S)

    async def topic(self, name: str, *, is_cached: bool) -> tuple[int, int]:
        raise InvalidArgument(
            f"embedded tables have no topic {name!r}: run a `quorumlog.Node` in this process to "
            "append records in transactions"
        )

    async def partitioner(self, name: str, layout: tuple[int, int]) -> Callable[[bytes, int], int]:
        raise InvariantViolation("embedded tables have no topics")

    def start(self, work: Coroutine[Any, Any, T], *, is_cleanup: bool = False) -> "asyncio.Task[T]":
        return self._store.tasks.start(work, f"lease of {self.name}", is_cleanup=is_cleanup)

    def renew_externally(self, lease: int, ttl_s: float) -> None:
        """No other process can reach this table."""

    def now_s(self) -> float:
        return self._store.clock.monotonic_s()
