"""Neither an outbox nor a projection ends a transaction with changes of its caller silently."""

import sqlite3
import sys
from contextlib import closing

import pytest
import sqlalchemy as sql
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import quorumlog
from quorumlog import ConfigError, InvalidArgument
from quorumlog.outbox import Outbox, Relay
from quorumlog.projections import Projection, ProjectionRunner, ReadModel


class Base(DeclarativeBase):
    pass


class Note(Base):
    """What the caller writes."""

    __tablename__ = "notes"
    id: Mapped[int] = mapped_column(primary_key=True)


@pytest.fixture
def engine(engine, sql_server):
    """A database that has only the table ``notes``."""
    if sql_server is not None:
        engine = sql.create_engine(sql_server.url(), poolclass=sql.NullPool)
    existing = sql.MetaData()
    existing.reflect(engine)
    existing.drop_all(engine)
    Base.metadata.create_all(engine)
    return engine


@pytest.fixture(params=["driver", "Connection", "Session"])
def caller(request, engine):
    if request.param == "driver":
        with closing(engine.raw_connection()) as pooled:
            yield pooled.driver_connection
    else:
        with engine.connect() if request.param == "Connection" else Session(engine) as caller:
            yield caller


@pytest.fixture(scope="module")
def store(address):
    with quorumlog.Client(address) as client:
        yield client.event_store("shop")


def run(caller, statement):
    if isinstance(caller, sql.Connection | Session):
        caller.execute(sql.text(statement)).close()
    else:
        with closing(caller.cursor()) as cursor:
            cursor.execute(statement)


def committed(engine):
    with engine.connect() as connection:
        return connection.scalars(sql.select(Note.id)).all()


def is_mysql(engine):
    return engine.dialect.name in ("mysql", "mariadb")


@pytest.mark.parametrize("tables_exist", [False, True])
def test_create_tables_leaves_the_transaction_open(engine, caller, tables_exist):
    outbox = Outbox()
    if tables_exist:
        outbox.create_tables(caller)
        caller.commit()
    for end, expected in ((caller.rollback, []), (caller.commit, [1])):
        run(caller, "INSERT INTO notes VALUES (1)")
        if is_mysql(engine) and not tables_exist:
            with pytest.raises(InvalidArgument, match="commit or roll back first"):
                outbox.create_tables(caller)
        else:
            outbox.create_tables(caller)
        end()
        assert committed(engine) == expected
    outbox.create_tables(caller)
    outbox.add(caller, "t", b"v")


async def test_create_tables_does_not_commit_with_asyncio(engine):
    drivers = {"sqlite": "aiosqlite", "postgresql": "asyncpg"}
    name = engine.dialect.name
    url = engine.url.set(drivername=f"{name}+{drivers.get(name, 'aiomysql')}")
    async with create_async_engine(url, poolclass=sql.NullPool).connect() as caller:
        await caller.execute(sql.insert(Note).values(id=1))
        if is_mysql(engine):
            with pytest.raises(InvalidArgument, match="commit or roll back first"):
                await caller.run_sync(Outbox().create_tables)
            await caller.rollback()
        await caller.run_sync(Outbox().create_tables)
    assert committed(engine) == []


def test_a_projection_leaves_uncommitted_changes_alone(engine, caller, store):
    projection = Projection("empty")
    run(caller, "INSERT INTO notes VALUES (1)")
    with pytest.raises(ConfigError, match="commit it first"):
        ProjectionRunner(projection, store, caller)
    with pytest.raises(ConfigError, match="commit it first"):
        ReadModel(projection, caller)
    assert committed(engine) == []
    caller.commit()

    runner = ProjectionRunner(projection, store, caller)
    run(caller, "INSERT INTO notes VALUES (2)")
    with pytest.raises(ConfigError, match="commit it first"):
        runner.catch_up()
    assert committed(engine) == [1]
    caller.commit()

    ProjectionRunner(projection, store, caller).catch_up()
    with ReadModel(projection, caller) as model:
        run(caller, "INSERT INTO notes VALUES (3)")
        with pytest.raises(ConfigError, match="commit it first"):
            model.versions()
        assert committed(engine) == [1, 2]
        caller.commit()
        assert len(model.versions()) == 1
    assert committed(engine) == [1, 2, 3]


def test_create_tables_accepts_a_transaction_that_has_only_read(caller):
    run(caller, "SELECT * FROM notes")
    Outbox().create_tables(caller)
    assert Outbox().failed(caller) == []


def test_a_projection_accepts_a_transaction_that_has_only_read(caller, store):
    run(caller, "SELECT * FROM notes")
    ProjectionRunner(Projection("empty"), store, caller).catch_up()


@pytest.mark.parametrize("journal", ["DELETE", "WAL"])
@pytest.mark.parametrize(
    "change",
    ["INSERT INTO notes VALUES (2)", "CREATE TABLE more (id)", "CREATE TABLE other.more (id)"],
)
def test_sqlite_tells_whether_an_explicit_transaction_has_changes(tmp_path, journal, change):
    engine = sql.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sql.NullPool)
    with engine.connect() as caller:
        run(caller, f"PRAGMA journal_mode = {journal}")
        run(caller, "ATTACH ':memory:' AS other")
        run(caller, "CREATE TABLE notes (id)")
        run(caller, "INSERT INTO notes VALUES (1)")
        caller.commit()
        run(caller, "BEGIN")
        run(caller, "SELECT * FROM notes")
        with ReadModel(Projection("empty"), caller) as model:
            run(caller, "BEGIN")
            run(caller, change)
            with pytest.raises(ConfigError, match="commit it first"):
                model.versions()
            assert caller.connection.driver_connection.in_transaction


def test_a_projection_sees_the_changes_of_sqlite_without_autocommit(tmp_path):
    options = {"autocommit": False} if sys.version_info >= (3, 12) else {}
    with closing(sqlite3.connect(tmp_path / "shop.db", **options)) as caller:
        run(caller, "CREATE TABLE notes (id)")
        run(caller, "INSERT INTO notes VALUES (1)")
        with pytest.raises(ConfigError, match="commit it first"):
            ReadModel(Projection("empty"), caller)
        caller.commit()
        with ReadModel(Projection("empty"), caller) as model:
            assert model.versions() == []


def test_a_projection_keeps_the_objects_that_a_session_has_not_flushed(engine):
    with Session(engine) as session:
        session.add(Note(id=1))
        with pytest.raises(ConfigError, match="commit it first"):
            ReadModel(Projection("empty"), session)
        session.commit()
    assert committed(engine) == [1]


@pytest.mark.parametrize("in_memory", [True, False])
def test_a_relay_does_not_commit_on_the_only_connection_of_an_engine(tmp_path, in_memory):
    url = "sqlite://" if in_memory else f"sqlite:///{tmp_path}/shop.db"
    options = {"check_same_thread": False}
    engine = sql.create_engine(url, poolclass=sql.StaticPool, connect_args=options)
    outbox = Outbox()
    with quorumlog.connect("memory:") as client, engine.connect() as caller:
        client.create_topic("t")
        outbox.create_tables(caller)
        outbox.add(caller, "t", b"committed")
        caller.commit()
        assert Relay(outbox, engine, client).drain() == 1
        outbox.add(caller, "t", b"rolled back")
        if in_memory:
            with pytest.raises(sql.exc.OperationalError, match="commit or roll back first"):
                Relay(outbox, engine, client).drain()
        else:
            assert Relay(outbox, engine, client).drain() == 0
        caller.rollback()
        assert Relay(outbox, engine, client).drain() == 0
    engine.dispose()
