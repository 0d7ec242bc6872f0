"""An outbox with the connections and cursors of DB-API drivers."""

import re
import sqlite3
import subprocess
import sys
from contextlib import closing

import aiosqlite
import pg8000
import psycopg
import pymysql
import pytest
import sqlalchemy as sql
from sqlalchemy.ext.asyncio import (
    AsyncSession,
    async_scoped_session,
    async_sessionmaker,
    create_async_engine,
)
from sqlalchemy.orm import Session

from quorumlog import InvalidArgument
from quorumlog.outbox import Outbox
from support.skips import not_applicable

BYTES = bytes(range(256)) * 300


@pytest.fixture
def engine(engine, sql_server):
    if sql_server is not None:
        engine = sql.create_engine(sql_server.url(), poolclass=sql.NullPool)
    return engine


class Proxy:
    """Wraps a connection and its cursors, as DBUtils does."""

    def __init__(self, wrapped):
        self._wrapped = wrapped

    def __getattr__(self, name):
        found = getattr(self._wrapped, name)
        return (lambda: Proxy(found())) if name == "cursor" else found


def connections(engine, server, monkeypatch):
    yield engine.raw_connection()
    if server is None:
        yield sqlite3.connect(engine.url.database)
    elif not server.is_postgresql:
        yield server.connect(cursorclass=pymysql.cursors.DictCursor, binary_prefix=True)
    else:
        yield server.connect(row_factory=psycopg.rows.dict_row)
        yield server.connect(cursor_factory=psycopg.RawCursor)
        yield sql.create_engine(server.url("psycopg2"), poolclass=sql.NullPool).raw_connection()
        address = {"host": engine.url.host, "port": server.port, "database": server.database}
        yield pg8000.dbapi.connect(server.user, **address)
        for style in ("qmark", "numeric", "named", "format", "pyformat"):
            monkeypatch.setattr(pg8000, "paramstyle", style)
            yield pg8000.connect(server.user, **address)


async def test_only_committed_rows_are_relayed(shop, sql_server, monkeypatch):
    outbox, expected = Outbox(), []
    for connection in connections(shop.engine, sql_server, monkeypatch):
        with closing(connection), closing(connection.cursor()) as cursor:
            outbox.add(connection, shop.topic, b"rolled back")
            connection.rollback()
            outbox.add(connection, shop.topic, BYTES, key="%s?", headers={"h": b"\xff"})
            outbox.add(cursor, shop.topic, None, key=b"k")
            outbox.add(Proxy(connection), shop.topic, b"")
            cursor.execute("SELECT 1")  # it is still open
            connection.commit()
        expected += [(BYTES, b"%s?", {"h": b"\xff"}), (None, b"k", {}), (b"", None, {})]
    await shop.relay().drain()
    assert [(each.value, each.key, each.headers) for each in await shop.records()] == expected


def autocommitting(engine, server):
    if server is None:
        yield sqlite3.connect(engine.url.database, isolation_level=None)
        if sys.version_info >= (3, 12):
            yield sqlite3.connect(engine.url.database, autocommit=True)
        return
    drivers = ["psycopg", "psycopg2", "pg8000"] if server.is_postgresql else ["pymysql", "mysqldb"]
    for driver in drivers:
        options = {"isolation_level": "AUTOCOMMIT", "poolclass": sql.NullPool}
        yield sql.create_engine(server.url(driver), **options).raw_connection()


async def test_in_autocommit_mode_a_row_needs_an_open_transaction(shop, sql_server):
    outbox, committed = Outbox(), 0
    for connection in autocommitting(shop.engine, sql_server):
        with closing(connection), closing(connection.cursor()) as cursor:
            for database in (connection, cursor, Proxy(connection)):
                with pytest.raises(InvalidArgument, match="no open transaction"):
                    outbox.add(database, shop.topic, b"alone")
                for end in ("ROLLBACK", "COMMIT"):
                    cursor.execute("BEGIN")
                    outbox.add(database, shop.topic, end.encode())
                    cursor.execute(end)
                committed += 1
    await shop.relay().drain()
    assert await shop.values() == [b"COMMIT"] * committed


@pytest.mark.slow
async def test_the_transaction_blocks_of_psycopg_count_in_autocommit_mode(shop, sql_server):
    if sql_server is None or not sql_server.is_postgresql:
        pytest.skip(not_applicable("these are drivers of PostgreSQL"))
    outbox = Outbox()
    with closing(sql_server.connect(autocommit=True)) as connection, connection.transaction():
        outbox.add(connection, shop.topic, b"")
        assert shop.row_count() == 0
    engine = sql.create_engine(sql_server.url("psycopg2"), poolclass=sql.NullPool)
    with closing(engine.raw_connection()) as pooled:
        pooled.driver_connection.autocommit = True
        with pooled.driver_connection as connection:  # it sends BEGIN with the first statement
            outbox.add(connection, shop.topic, b"")
            assert shop.row_count() == 1
    assert shop.row_count() == 2


async def test_the_autocommit_of_sqlalchemy_is_refused_even_within_begin(shop):
    engine = shop.engine.execution_options(isolation_level="AUTOCOMMIT")
    with engine.begin() as connection, Session(engine) as session, session.begin():
        for database in (connection, session):
            with pytest.raises(InvalidArgument, match="AUTOCOMMIT"):
                shop.outbox.add(database, shop.topic, b"alone")
    name = engine.dialect.name
    drivers = {"sqlite": ["aiosqlite"], "postgresql": ["asyncpg", "psycopg_async"]}
    for driver in drivers.get(name, ["aiomysql"]):
        url = engine.url.set(drivername=f"{name}+{driver}")
        ordinary = create_async_engine(url, poolclass=sql.NullPool)
        engine = ordinary.execution_options(isolation_level="AUTOCOMMIT")
        async with engine.begin() as connection, AsyncSession(engine) as session:
            for database in (connection, session):
                with pytest.raises(InvalidArgument, match="AUTOCOMMIT"):
                    await shop.outbox.add_async(database, shop.topic, b"alone")
        scoped = async_scoped_session(async_sessionmaker(ordinary), lambda: 0)
        await shop.outbox.add_async(scoped, shop.topic, None)
        await scoped.remove()  # it rolls back
    assert shop.row_count() == 0


async def test_later_rows_of_a_key_wait_behind_its_refused_row(shop, monkeypatch):
    monkeypatch.setattr("quorumlog.outbox.rows._LISTED_ROWS", 2)
    table, keys = shop.outbox.table, [b"\xff", b"", b"k"]
    for key in keys:
        shop.add(bytes(700_000), b"1", key=key)
    shop.add(b"free", key=b"K")
    shop.add(bytes(700_000), b"free")
    assert await shop.relay().drain() == 2
    for key in keys:  # a new relay has to find the refused rows
        shop.add(b"2", key=key)
    shop.add(b"free", key=b"K")
    assert await shop.relay().drain() == 1
    refused = [row.id for row in shop.failed() if row.is_refused]
    held = [row.error for row in shop.failed() if not row.is_refused]
    assert [int(error.rpartition("discard row ")[2]) for error in held] == 2 * refused[:3]

    with shop.engine.begin() as connection:
        connection.execute(table.update().where(table.c.id == refused[0]).values(record_value=b"0"))
        shop.outbox.retry(connection)
        shop.outbox.discard(connection, refused[3:])
    assert await shop.relay().drain() == 3
    with shop.engine.begin() as connection:
        shop.outbox.discard(connection, refused[1:2])
    assert await shop.relay().drain() == 2
    records = await shop.records()
    found = [[each.value for each in records if each.key == key] for key in keys]
    assert found == [[b"0", b"1", b"2"], [b"1", b"2"], []]


async def test_failed_rows_are_listed_retried_and_discarded(shop, sql_server, monkeypatch):
    outbox, table = Outbox(), shop.outbox.table
    for connection in connections(shop.engine, sql_server, monkeypatch):
        shop.add(b"1", b"2", b"3")
        with shop.engine.begin() as other:
            other.execute(table.update().values(error="no", is_refused=True))
        with closing(connection), shop.engine.connect() as other:
            if sql_server is not None:
                outbox.add(other, shop.topic, b"no change waits for this row")
            first, second, third = outbox.failed(connection)
            assert repr(outbox.failed(connection, 1)) == repr(shop.failed()[:1])
            outbox.retry(connection, [first.id])
            outbox.retry(connection, [])
            outbox.discard(connection, [*range(5000, 6000), first.id, second.id])
            assert outbox.failed(connection) == [third]
            outbox.retry(connection)
            connection.commit()
        assert await shop.relay().drain() == 2


def test_plain_sql_creates_the_same_tables_as_sqlalchemy(engine):
    outbox = Outbox(name="Order", schema=sql.inspect(engine).default_schema_name)
    definitions = []
    for database in (Session(engine), engine.raw_connection()):
        with closing(database):
            for _ in range(2):
                outbox.create_tables(database)
            outbox.add(database, "t", b"v")
            database.commit()
        found = sql.MetaData()
        found.reflect(engine, only=["Order", "Order_identity"])
        text = "".join(
            str(sql.schema.CreateTable(it).compile(engine)) for it in found.sorted_tables
        )
        definitions.append(text.replace("now()", "CURRENT_TIMESTAMP").replace("FALSE", "0"))
        found.drop_all(engine)
    assert re.sub("[()]", "", definitions[0]) == re.sub("[()]", "", definitions[1])


async def test_what_cannot_work_is_refused():
    outbox = Outbox()
    async with aiosqlite.connect(":memory:") as connection, connection.cursor() as cursor:
        for database in (connection, cursor, None, "shop.db"):
            with pytest.raises(InvalidArgument, match="DB-API"):
                outbox.add(database, "t", b"v")
            with pytest.raises(InvalidArgument, match="AsyncSession"):
                await outbox.add_async(database, "t", b"v")
    with closing(sqlite3.connect(":memory:")) as connection:
        with pytest.raises(InvalidArgument, match="must be letters"):
            Outbox(name='a"b').create_tables(connection)
        with pytest.raises(InvalidArgument, match="must be an int"):
            outbox.discard(connection, ["1"])
    with pytest.raises(InvalidArgument, match="name='events'"):
        Outbox("events")


def test_only_the_relay_needs_sqlalchemy():
    program = """if True:
        import sqlite3, sys
        sys.modules["sqlalchemy"] = None
        from quorumlog.outbox import Outbox
        outbox, connection = Outbox(), sqlite3.connect(":memory:")
        outbox.create_tables(connection)
        outbox.add(connection, "t", b"v")
        print(outbox.failed(connection))
        from quorumlog.outbox import Relay
    """
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert result.stdout == "[]\n", result.stderr
    assert "install quorumlog[sqlalchemy]\n" in result.stderr
