"""The systems of the busy store. Each syncs an append before it acknowledges it.

Each function starts a system in a directory, imports the history, and leaves the stop to ``stack``.
"""

import asyncio
import json
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final
from uuid import uuid4

import asyncpg

import quorumlog
from bench.peers.processes import server_pids
from bench.peers.system import Missing
from bench.servers import Servers, free_port, killed_at_the_end
from bench.stores.commands import (
    TYPE,
    Command,
    check_loaded,
    check_total,
    event_data,
    history,
    load_and_append,
    new_events,
)
from bench.stores.sqlite_table import SqliteTable
from examples.local_cluster import LocalCluster
from quorumlog.eventstore import AsyncEventStore, NewEvent

_START_TIMEOUT_S: Final = 60.0
POSTGRESQL_CONNECTIONS: Final = 16
_POSTGRESQL_SETTINGS: Final = ("--shared_buffers=512MB", "--max_wal_size=4GB")
_THREADS: Final = 32
_UMADB_SETTINGS: Final = (
    "--page-cache-max-mb=512",
    "--read-method=mmap",
    "--zero-fill-pages=false",
)


@dataclass(frozen=True)
class System:
    """``pids`` are the processes of its servers. A single caller uses ``lone_command``, if any."""

    name: str
    command: Command
    pids: Sequence[int] = ()
    lone_command: Command | None = None


async def open_quorumlog(
    stack: AsyncExitStack, directory: Path, nodes: int
) -> tuple[str, AsyncEventStore, list[int]]:
    """The name of a new store, the store, and its servers. Without ``nodes``, it is bare."""
    if not nodes:
        opening = quorumlog.open_event_store_async(directory)
        return "quorumlog, a bare store", await stack.enter_async_context(opening), []
    cluster = stack.enter_context(killed_at_the_end(LocalCluster(directory, nodes)))
    client = quorumlog.AsyncClient(*cluster.servers, request_timeout_s=60)
    store = (await stack.enter_async_context(client)).event_store("orders")
    name = "quorumlog" if nodes == 1 else f"quorumlog, {nodes} nodes"
    return name, store, [node.pid for node in cluster.nodes]


async def start_quorumlog(
    stack: AsyncExitStack, directory: Path, streams: int, *, nodes: int = 1, executes: bool = False
) -> System:
    name, store, pids = await open_quorumlog(stack, directory, nodes)
    for batch in history(streams):
        await store.append_batch(new_events(batch))
    if not executes:
        return System(name, partial(load_and_append, store), pids)
    # The data of an event is random, so its decision is not repeatable.
    totals = store.aggregates(
        int, lambda total, event: total + event.data["amount"], max_attempts=50
    )

    def decide(total: int) -> NewEvent:
        check_total(total)
        return NewEvent(event_data(), TYPE)

    async def execute(stream: str) -> None:
        await totals.execute(stream, decide, command_id=uuid4().hex)

    return System(f"{name}, `execute` with a command id", execute, pids)


async def start_sqlite(stack: AsyncExitStack, directory: Path, streams: int) -> System:
    """SQLite has one writer at a time, so callers share a connection instead of its file lock."""
    table = stack.enter_context(closing(SqliteTable(directory / "events.sqlite", streams)))

    async def command(stream: str) -> None:
        loaded = table.load(stream)
        check_loaded(loaded)
        table.append([(stream, len(loaded))])

    return System(f"SQLite {sqlite3.sqlite_version}, in the client", command)


async def start_postgresql(stack: AsyncExitStack, directory: Path, streams: int) -> System:
    pool, pids = await _postgresql_pool(stack, directory)
    await pool.execute(
        "CREATE TABLE events (position bigserial PRIMARY KEY, stream text, version int, type text,"
        " id uuid UNIQUE, data text, UNIQUE (stream, version))"
    )
    insert = "INSERT INTO events VALUES (DEFAULT, $1, $2, $3, $4, $5)"
    for batch in history(streams):
        rows = [(*event, TYPE, uuid4(), json.dumps(event_data())) for event in batch]
        await pool.executemany(insert, rows)
    await pool.execute("VACUUM ANALYZE events")

    async def command(stream: str) -> None:
        async with pool.acquire() as connection:
            query = "SELECT * FROM events WHERE stream = $1 ORDER BY version"
            rows = await connection.fetch(query, stream)
            check_loaded(json.loads(row["data"]) for row in rows)
            data = json.dumps(event_data())
            await connection.execute(insert, stream, len(rows), TYPE, uuid4(), data)

    release = (await pool.fetchval("SHOW server_version")).split()[0]
    return System(f"PostgreSQL {release}", command, pids)


async def start_umadb(stack: AsyncExitStack, directory: Path, streams: int) -> System:
    umadb, client = await run_umadb(stack, directory)

    def event(stream: str) -> Any:
        return umadb.Event(TYPE, json.dumps(event_data()).encode(), [stream], uuid4())

    def blocking(stream: str) -> None:
        query = umadb.Query([umadb.QueryItem(tags=[stream])])
        found, head = client.read(query).collect_with_head()
        check_loaded(json.loads(each.event.data) for each in found)
        client.append([event(stream)], umadb.AppendCondition(query, head))

    for batch in history(streams):
        client.append([event(stream) for stream, _ in batch])
    return in_threads(stack, f"UmaDB {version('umadb')}", blocking, server_pids(directory))


def in_threads(
    stack: AsyncExitStack, name: str, blocking: Callable[[str], None], pids: Sequence[int]
) -> System:
    """A system whose client blocks. A single caller needs no thread."""
    threads = stack.enter_context(ThreadPoolExecutor(_THREADS))

    async def command(key: str) -> None:
        await asyncio.get_running_loop().run_in_executor(threads, blocking, key)

    async def without_thread(key: str) -> None:
        blocking(key)

    return System(name, command, pids, without_thread)


async def run_umadb(stack: AsyncExitStack, directory: Path) -> tuple[Any, Any]:
    """The module ``umadb``, and a client of a new server."""
    try:
        import umadb
    except ImportError as error:
        raise Missing("UmaDB is not installed: run `pip install --group bench`") from error
    address, program = f"127.0.0.1:{free_port()}", str(Path(sys.executable).with_name("umadb"))
    servers = stack.enter_context(Servers(directory))
    servers.start(
        "umadb", program, f"--listen={address}", f"--db-path={directory}", *_UMADB_SETTINGS
    )
    connect = partial(asyncio.to_thread, umadb.Client, f"http://{address}")
    return umadb, await _connected(servers, connect, umadb.TransportError)


async def run_postgresql(stack: AsyncExitStack, directory: Path) -> tuple[int, Path]:
    """The port of a new server that accepts connections, and the directory of its data."""
    port = free_port()
    servers, data = _launch_postgresql(stack, directory, port)
    connect = partial(asyncpg.connect, _postgresql_address(port))
    await (await _connected(servers, connect, OSError, asyncpg.CannotConnectNowError)).close()
    return port, data


def _postgresql_address(port: int) -> str:
    return f"postgresql://bench@127.0.0.1:{port}/postgres"


def _launch_postgresql(stack: AsyncExitStack, directory: Path, port: int) -> tuple[Servers, Path]:
    """A new server, and the directory of its data."""
    debian = Path("/usr/lib/postgresql").glob("*/bin/initdb")
    initdb = shutil.which("initdb") or max(map(str, debian), default=None)
    if initdb is None:
        raise Missing("PostgreSQL is not installed: run `apt-get install postgresql`")
    data, as_user = directory / "data", []
    if os.getuid() == 0:
        # PostgreSQL refuses to run as root, and other users may be unable to reach `directory`.
        data = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        if data.stat().st_dev != directory.stat().st_dev:
            raise Missing(f"PostgreSQL would use {data}: set TMPDIR to the disk of {directory}")
        shutil.chown(data, "nobody")
        as_user = ["setpriv", "--reuid=nobody"]
    create = [*as_user, initdb, str(data), "-U", "bench", "-A", "trust", "--no-locale", "--no-sync"]
    subprocess.check_output([*create, "--encoding=UTF8"], cwd="/")
    program = str(Path(initdb).with_name("postgres"))
    listening = ("-h", "127.0.0.1", "-p", str(port), "-k", "")
    servers = stack.enter_context(Servers(directory))
    servers.start("postgres", *as_user, program, "-D", str(data), *listening, *_POSTGRESQL_SETTINGS)
    stack.callback(servers.stop, "postgres", signal.SIGQUIT)  # a kill would leak its shared memory
    return servers, data


async def _postgresql_pool(stack: AsyncExitStack, directory: Path) -> tuple[Any, list[int]]:
    """The connections to a new server, and its processes."""
    port, data = await run_postgresql(stack, directory)
    pool = await asyncpg.create_pool(
        _postgresql_address(port),
        min_size=POSTGRESQL_CONNECTIONS,
        max_size=POSTGRESQL_CONNECTIONS,
        max_inactive_connection_lifetime=0,
        reset=_keep_session,
    )
    stack.callback(pool.terminate)
    return pool, server_pids(data)


async def _keep_session(connection: object) -> None:
    """By default, the pool spends a round trip on each connection that it gets back."""


async def _connected(
    servers: Servers, connect: Callable[[], Awaitable[Any]], *while_starting: type[Exception]
) -> Any:
    deadline_s = time.monotonic() + _START_TIMEOUT_S
    while time.monotonic() < deadline_s:
        try:
            return await connect()
        except while_starting:
            servers.check_running()
            await asyncio.sleep(0.1)
    return await connect()
