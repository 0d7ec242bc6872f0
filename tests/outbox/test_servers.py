"""An outbox in real servers, where transactions run at the same time and connections fail."""

import asyncio
import os
import queue
import select
import signal
import socket
import subprocess
import sys
import threading
import uuid
from contextlib import asynccontextmanager

import pytest
import sqlalchemy as sql
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session
from structlog.testing import capture_logs

from quorumlog.outbox import Outbox
from quorumlog.outbox.database import Database
from quorumlog.testing.network import Network
from quorumlog.testing.ports import HOST
from support import command_line
from support.database_servers import mariadb, mysql, pgbouncer, postgresql, server_directory
from support.skips import not_applicable
from support.waiting import until
from upgrade.release import RELEASE_0_2, source_of

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SERVERS = [
    postgresql,
    pytest.param(mariadb, marks=pytest.mark.slow),
    pytest.param(pgbouncer, marks=pytest.mark.slow),
    pytest.param(mysql, marks=pytest.mark.slow),
]
DRIVERS = {
    "postgresql": {
        "plain": "psycopg",
        "asyncio": "asyncpg",
        "older": "psycopg2",
        "plain-with-asyncio": "psycopg_async",
    },
    "pgbouncer": {"plain": "psycopg", "asyncio": "asyncpg"},
    "mariadb": {"plain": "pymysql", "asyncio": "aiomysql"},
    "mysql": {"plain": "pymysql", "asyncio": "aiomysql", "older": "mysqldb"},
}
BEHIND_PGBOUNCER = {
    "psycopg": {"prepare_threshold": None},
    "asyncpg": {
        "statement_cache_size": 0,
        "prepared_statement_cache_size": 0,
        "prepared_statement_name_func": lambda: f"s{uuid.uuid4().hex}",
    },
}


@pytest.fixture(scope="module", params=SERVERS, ids=lambda server: server.__name__)
def server(request):
    with server_directory() as directory, request.param(directory) as server:
        yield server


@pytest.fixture
def engine(server):
    engine = sql.create_engine(server.url(), creator=server.connect, pool_pre_ping=True)
    yield engine
    engine.dispose()


@pytest.fixture(
    params=[
        "plain",
        "asyncio",
        pytest.param("older", marks=pytest.mark.slow),
        pytest.param("plain-with-asyncio", marks=pytest.mark.slow),
    ]
)
def driver(request, server):
    name = DRIVERS[server.name].get(request.param)
    if name is None:
        pytest.skip(not_applicable("this server is not tested with such a driver"))
    if request.param == "older":
        pytest.importorskip({"mysqldb": "MySQLdb"}.get(name, name))
    return name


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch):
    monkeypatch.setattr("quorumlog.outbox.relay._RETRY_S", 0.05)
    monkeypatch.setattr("quorumlog.outbox.database._CLOSE_S", 0.3)


@asynccontextmanager
async def engine_of(server, driver, port=None, **options):
    url = sql.make_url(server.url(driver, port=port))
    if server.name == "pgbouncer":
        options["connect_args"] = BEHIND_PGBOUNCER.get(driver, {})
    if driver == "pymysql":
        options["connect_args"] = {"ssl_disabled": True}  # it would load certificates each time
    is_async = url.get_dialect().is_async
    engine = (create_async_engine if is_async else sql.create_engine)(url, **options)
    try:
        yield engine
    finally:
        await engine.dispose() if is_async else engine.dispose()


class Proxy:
    """Forwards connections to a server, or keeps them silent. It runs in the test's event loop."""

    def __init__(self, server):
        self._network, self._target = Network(), (HOST, server.port)

    async def __aenter__(self):
        self._loop = asyncio.get_running_loop()
        self._listening = socket.create_server((HOST, 0))
        self.port = self._listening.getsockname()[1]
        await self._network.forward_connections(self._listening, (0, 1), self._target)
        return self

    async def __aexit__(self, *error):
        self._loop.remove_reader(self._listening)
        self._listening.close()
        self.heal()
        # It passes on what it has held back, and then the end of each connection.
        await until(lambda: not self._network.ends)

    def silence(self):
        self._network.set_cuts(frozenset({(0, 1), (1, 0)}))

    def holds_data(self):
        """Whether a client has sent something since ``silence``."""
        sockets = [end.transport.get_extra_info("socket") for end in self._network.ends]
        return bool(select.select([each for each in sockets if each.fileno() >= 0], [], [], 0)[0])

    def heal(self):
        self._network.set_cuts(frozenset())


def interruptions(logs):
    return [each["error"] for each in logs if each["event"] == "outbox_relay_interrupted"]


def calls_in_progress():
    running = [*(each.name for each in threading.enumerate())]
    return [*running, *(each.get_name() for each in asyncio.all_tasks())].count("quorumlog-outbox")


# -- open transactions -------------------------------------------------------------------------


@pytest.mark.slow
async def test_a_row_that_commits_after_a_higher_id_is_not_skipped(shop, server, driver) -> None:
    large = bytes(range(256)) * 1000
    async with engine_of(server, driver) as engine:
        with shop.engine.begin() as slow:
            shop.outbox.add(slow, shop.topic, b"slow")
            shop.add(b"fast", large)
            shop.add(b"missing", topic=shop.topic.upper())
            shop.add(bytes(700_000), b"last")
            assert sum(await asyncio.gather(*(shop.relay(engine).drain() for _ in range(3)))) == 3
        assert await shop.relay(engine).drain() == 1
    assert await shop.values() == [b"fast", large, b"last", b"slow"]
    assert [row.is_refused for row in shop.failed()] == [False, True]


@pytest.mark.parametrize("count", [3, 20, pytest.param(450, marks=pytest.mark.slow)])
async def test_no_statement_waits_for_rows_that_are_not_committed(shop, count) -> None:
    with shop.engine.begin() as slow:
        for topic in (shop.topic, "missing", "a b"):
            shop.outbox.add(slow, shop.topic, b"slow")
            with shop.engine.begin() as quick:
                quick.execute(shop.outbox.table.insert(), [{"topic": topic}] * count)
            shop.outbox.add(slow, shop.topic, b"slow")
            assert await shop.relay().drain() == (count if topic == shop.topic else 0)
        with Session(shop.engine) as operator, operator.begin():
            shop.outbox.retry(operator)
            shop.outbox.discard(operator, range(5000))
            shop.add(b"beside an open retry")
            assert await shop.relay().drain() == 1
    assert await shop.relay().drain() == 6


async def test_locked_rows_are_appended_once_and_deleted_later(shop) -> None:
    table = shop.outbox.table
    shop.add(b"1", bytes(700_000))
    with shop.engine.begin() as locking:
        for id in (1, 2):
            locking.execute(table.select().where(table.c.id == id).with_for_update())
        assert await shop.relay().drain() == 1
        shop.add(b"2")
        assert await shop.relay().drain() == 1
        assert (shop.row_count(), shop.failed()) == (2, [])
    assert await shop.relay().drain() == 0
    assert await shop.values() == [b"1", b"2"]
    assert (shop.row_count(), [row.id for row in shop.failed()]) == (1, [2])


async def test_a_refused_row_that_is_locked_holds_its_key(shop) -> None:
    table = shop.outbox.table
    shop.add(bytes(700_000), b"held", key="k")
    shop.add(b"other", key="l")
    with shop.engine.begin() as locking:
        locking.execute(table.select().where(table.c.id == 1).with_for_update())
        assert await shop.relay().drain() == 1
    assert await shop.relay().drain() == 0
    assert [row.is_refused for row in shop.failed()] == [True, False]


@pytest.mark.slow
async def test_too_many_locked_rows_are_reported(shop, monkeypatch) -> None:
    monkeypatch.setattr("quorumlog.outbox.work._MARKER_ROWS", 2)
    shop.add(b"1", b"2", b"3")
    with shop.engine.begin() as locking:
        locking.execute(shop.outbox.table.select().with_for_update())
        with pytest.raises(sql.exc.OperationalError, match="2 appended rows cannot be deleted"):
            await shop.relay().drain()
    await shop.relay().drain()
    assert await shop.values() == [b"1", b"2", b"3"]


async def test_the_relay_does_not_wait_for_the_pool_of_the_program(shop, server) -> None:
    shop.add(b"1")
    async with engine_of(server, None, pool_size=1, max_overflow=0) as engine:
        with engine.begin():
            assert await shop.relay(engine).drain() == 1


@pytest.mark.slow
async def test_names_that_need_quotes_and_a_schema_work(shop, server) -> None:
    server.execute("CREATE SCHEMA IF NOT EXISTS other")
    shop.outbox = Outbox(sql.MetaData(), "order by", schema="tenant")
    shop.engine = shop.engine.execution_options(schema_translate_map={"tenant": "other"})
    shop.outbox.table.metadata.create_all(shop.engine)
    shop.add(b"1", bytes(700_000))
    assert await shop.relay().drain() == 1
    assert (shop.row_count(), len(shop.failed())) == (1, 1)


@pytest.mark.slow
async def test_a_relay_without_the_privilege_to_update_works(shop, server, driver) -> None:
    if server.name != "postgresql":
        pytest.skip(not_applicable("only PostgreSQL needs this privilege to lock rows"))
    server.execute(
        f"CREATE USER {driver}",
        f"GRANT SELECT, INSERT, DELETE ON ALL TABLES IN SCHEMA public TO {driver}",
    )
    shop.add(b"1")
    async with engine_of(server, driver, connect_args={"user": driver}) as engine:
        assert await shop.relay(engine).drain() == 1
    assert shop.row_count() == 0


# -- failures ----------------------------------------------------------------------------------


@pytest.mark.slow
async def test_the_relay_waits_for_a_server_that_restarts(shop, server, driver) -> None:
    with capture_logs() as logs:
        async with engine_of(server, driver) as engine, shop.relay(engine):
            shop.add(b"1")
            await shop.until_empty()
            server.stop()
            try:
                await until(lambda: len(interruptions(logs)) >= 2)
            finally:
                await asyncio.to_thread(server.start)
            shop.add(b"2")
            await shop.until_empty()
    assert await shop.values() == [b"1", b"2"]


@pytest.mark.slow
async def test_the_relay_waits_for_a_server_that_refuses_its_login(shop, server, driver) -> None:
    """SQLAlchemy 2.0 does not wrap the error that asyncpg raises for this."""
    unknown = {"database" if driver != "aiomysql" else "db": "unknown"}
    if driver.startswith("psycopg"):
        unknown = {"dbname": "unknown"}
    shop.add(b"1")
    async with engine_of(server, driver) as engine:

        @sql.event.listens_for(getattr(engine, "sync_engine", engine), "do_connect")
        def connect(dialect, record, arguments, options):
            if unknown:
                names = ("database", "db", "dbname")
                others = {name: each for name, each in options.items() if name not in names}
                return dialect.connect(*arguments, **others, **unknown)

        with pytest.raises(sql.exc.SQLAlchemyError):
            await shop.relay(engine).drain()
        with capture_logs() as logs:
            async with shop.relay(engine):
                await until(lambda: interruptions(logs))
                unknown.clear()
                await shop.until_empty()


@pytest.mark.slow
async def test_a_silent_relay_gives_way_and_continues_later(shop, server, driver) -> None:
    """The lock would not expire within the time limit of the test."""
    with capture_logs() as logs:
        async with (
            Proxy(server) as proxy,
            engine_of(server, driver, proxy.port, pool_pre_ping=True) as engine,
            shop.relay(engine, ttl_s=600, database_timeout_s=2),
        ):
            shop.add(b"1")
            await shop.until_empty()
            proxy.silence()
            shop.add(b"2")
            async with shop.relay():
                await shop.until_empty()
            await until(lambda: "has not answered in 2 s" in str(interruptions(logs)))
            proxy.heal()
            shop.add(b"3")
            await shop.until_empty()
    assert await shop.values() == [b"1", b"2", b"3"]


@pytest.mark.slow
async def test_a_relay_ends_and_leaves_nothing_while_it_is_silent(shop, server, driver) -> None:
    await until(lambda: not calls_in_progress())
    async with Proxy(server) as proxy, engine_of(server, driver, proxy.port) as engine:

        @sql.event.listens_for(getattr(engine, "sync_engine", engine), "before_cursor_execute")
        def silence(connection, cursor, statement, *arguments):
            if statement.startswith("DELETE"):
                if threading.current_thread() is threading.main_thread():
                    proxy.silence()
                else:
                    asyncio.run_coroutine_threadsafe(silenced(), loop).result()
                is_silent.set()

        async def silenced():
            proxy.silence()

        is_silent, loop = threading.Event(), asyncio.get_running_loop()
        shop.add(b"1")
        async with shop.relay(engine, database_timeout_s=600):
            await until(is_silent.is_set)
        await until(lambda: not calls_in_progress())
        # PostgreSQL still has the transaction that has locked the first row.
        shop.add(b"2")
        assert await shop.relay().drain() == 1
    # The statement has arrived now.
    async with shop.relay():
        await shop.until_empty()
    assert await shop.values() == [b"1", b"2"]


@pytest.mark.slow
async def test_the_time_limit_spares_a_connection_that_is_back_in_a_pool(shop, server) -> None:
    """As with ``psycopg_pool``: the engine has no pool, and ``close`` returns the connection."""
    if server.name != "postgresql":
        pytest.skip(not_applicable("such a pool is the same for all databases"))
    with server.connect() as connection:
        free = queue.SimpleQueue()
        engine = sql.create_engine(server.url(), poolclass=sql.NullPool, creator=free.get)
        free.put(connection)
        connection.close = lambda: free.put(connection)
        engine.connect().close()
        database = Database(engine, timeout_s=60)
        try:
            await database.run(lambda _: None)
            assert free.get() is connection
            database._timeout_s = 0.1
            with pytest.raises(sql.exc.OperationalError, match="has not answered"):
                await database.run(lambda _: None)
            await database.close()
            assert connection.execute("SELECT 1").fetchone() == (1,)
        finally:
            del connection.close
            free.put(server.connect())


@pytest.mark.slow
async def test_calls_do_not_pile_up_behind_a_locked_table(shop, server) -> None:
    lock, waiting = "LOCK TABLES quorumlog_outbox WRITE", "information_schema.processlist"
    waiting += " WHERE state LIKE 'Waiting for table%'"
    if server.is_postgresql:
        lock, waiting = "LOCK TABLE quorumlog_outbox", "pg_locks WHERE NOT granted"
    with capture_logs() as logs, server.connect() as locking:
        locking.cursor().execute(lock)
        async with shop.relay(database_timeout_s=0.3):
            await until(lambda: len(interruptions(logs)) >= 2)
        await until(lambda: server.execute(f"SELECT count(*) FROM {waiting}") == [(0,)])


# -- processes ---------------------------------------------------------------------------------


@pytest.mark.slow
async def test_the_command_ends_at_sigterm_while_it_is_silent(shop, server, address) -> None:
    async with Proxy(server) as proxy:
        options = "--database", server.url(port=proxy.port), "--database-timeout", "600"
        with command_line.start([address], "outbox", "relay", *options) as process:
            try:
                # psycopg would prepare a statement that it has executed five times.
                for _ in range(8):
                    shop.add(b"before")
                    await until(lambda: not shop.row_count(), timeout_s=90)  # with the start
                proxy.silence()
                await until(proxy.holds_data)
                process.send_signal(signal.SIGTERM)
                await until(lambda: process.poll() is not None)
            finally:
                process.kill()
            assert process.returncode == 0
            assert "interrupted" not in "".join(process.communicate())


@pytest.mark.slow
async def test_relays_of_release_0_2_take_turns_with_this_one(shop, server, address) -> None:
    if server.name != "postgresql":
        pytest.skip(not_applicable("the state in the cluster is the same for all databases"))

    async def drain_with_0_2():
        command = [sys.executable, "-m", "quorumlog", "outbox", "relay", "--once"]
        command += ["--database", server.url(), "--server", address]
        environment = os.environ | {"PYTHONPATH": str(source_of(RELEASE_0_2))}
        done = await asyncio.to_thread(
            subprocess.run, command, env=environment, capture_output=True, text=True
        )
        return done.stdout.splitlines()[0]

    shop.add(b"1")
    shop.add(b"waits", topic="created-later")
    assert await drain_with_0_2() == "Appended 1 record."
    shop.add(b"2")
    with shop.engine.begin() as locking:
        locking.execute(shop.outbox.table.select().with_for_update())
        assert await shop.relay().drain() == 1
        shop.add(b"3")
        assert await shop.relay().drain() == 1
    await shop.client.create_topic("created-later")
    shop.add(b"4")
    assert await drain_with_0_2() == "Appended 2 records."
    assert await shop.values() == [b"1", b"2", b"3", b"4"]
    assert shop.row_count() == 0
