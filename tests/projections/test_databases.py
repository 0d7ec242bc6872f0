"""The databases that a runner accepts, and what its handlers get."""

import os
import re
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import aiosqlite
import asyncpg
import psycopg
import pytest
from sqlalchemy import Connection, Engine, create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from projections.read_models import counting_orders, orders_in, place_orders
from quorumlog import ConfigError, ProjectionFailed
from quorumlog.eventstore import Event, EventStore
from quorumlog.projections import Projection, ProjectionRunner


@pytest.mark.parametrize(
    "open_database",
    [
        lambda path: path,
        str,
        lambda path: lambda: sqlite3.connect(path),
        lambda path: sqlite3.connect(path, check_same_thread=False),
        lambda path: sqlite3.connect(path, check_same_thread=False, isolation_level=None),
    ],
    ids=["path", "str", "function", "connection", "connection without isolation level"],
)
def test_handlers_get_a_connection_of_sqlite3(
    store: EventStore, path: Path, open_database: Callable[[Path], Any]
) -> None:
    database = open_database(path)
    for _ in range(2):
        with ProjectionRunner(counting_orders(), store, database) as runner:
            runner.wait_for(place_orders(store, "Ada"))
    assert orders_in(path) == {"Ada": 2}
    if isinstance(database, sqlite3.Connection):
        assert not database.in_transaction
        database.close()


def test_a_connection_can_return_rows_as_dicts(store: EventStore, path: Path) -> None:
    connection = sqlite3.connect(path)
    connection.row_factory = lambda cursor, row: {
        column[0]: value for column, value in zip(cursor.description, row, strict=True)
    }
    place_orders(store, "Ada")
    ProjectionRunner(counting_orders(), store, connection).catch_up()
    connection.close()
    assert orders_in(path) == {"Ada": 1}


def with_sqlalchemy(handles: list[object]) -> Projection:
    projection = Projection("orders")
    table = projection.table("orders_by_customer", "customer TEXT PRIMARY KEY, orders INTEGER")

    @projection.on("order-placed")
    def count(event: Event, db: Connection | Session) -> None:
        handles.append(db)
        values = {"customer": event.data["customer"]}
        db.execute(text(f"INSERT INTO {table} VALUES (:customer, 1)"), values)
        if event.data["customer"] == "Eve":
            raise ValueError

    return projection


@pytest.mark.parametrize(
    ("open_database", "expected"),
    [
        (lambda engine: engine, Connection),
        (lambda engine: engine.connect(), Connection),
        (lambda engine: lambda: engine, Connection),
        (sessionmaker, Session),
        (Session, Session),
        (lambda engine: scoped_session(sessionmaker(engine)), Session),
    ],
    ids=["engine", "connection", "function", "sessionmaker", "session", "scoped session"],
)
def test_handlers_get_a_connection_or_session_of_sqlalchemy(
    store: EventStore, path: Path, open_database: Callable[[Engine], Any], expected: type
) -> None:
    engine = create_engine(f"sqlite:///{path}")
    database = open_database(engine)
    handles: list[object] = []
    place_orders(store, "Ada", "Bob")
    ProjectionRunner(with_sqlalchemy(handles), store, database).catch_up()
    assert [isinstance(each, expected) for each in handles] == [True] * 2
    place_orders(store, "Eve")
    with pytest.raises(ProjectionFailed):
        ProjectionRunner(with_sqlalchemy(handles), store, database).catch_up()
    if isinstance(database, Connection | Session):
        database.close()
    engine.dispose()
    assert orders_in(path) == {"Ada": 1, "Bob": 1}


@pytest.mark.parametrize(
    ("database", "message"),
    [
        (5, "not int"),
        (object(), "not object"),
    ],
)
def test_other_objects_are_refused(store: EventStore, database: object, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        ProjectionRunner(counting_orders(), store, database)


@pytest.mark.parametrize("kind", [str, Path, lambda text: lambda: text])
@pytest.mark.parametrize(
    "text",
    [
        "postgresql://user:secret@host/views",
        "postgresql+psycopg://host/views?sslpassword=secret",
        "jdbc:mysql://user:secret@host/views",
        "host=db port=5432 dbname=shop password=secret",
        "password = 'secret' sslrootcert=file:///ca",
        "dbname=secret",
        "Server=db;Database=shop;Uid=me;Pwd=secret",
        "user:secret@tcp(db:3306)/shop",
    ],
)
def test_a_connection_string_is_refused_without_its_password(
    store: EventStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str, kind: Any
) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigError, match="not a URL or connection string") as caught:
        ProjectionRunner(counting_orders(), store, kind(text)).catch_up()
    assert "secret" not in str(caught.value)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("name", ["user=5/views.db", "me@work/12:00.db", "my views; a=1.db"])
def test_a_path_can_have_the_characters_of_connection_strings(
    store: EventStore, tmp_path: Path, name: str
) -> None:
    (tmp_path / name).parent.mkdir(exist_ok=True)
    place_orders(store, "Ada")
    ProjectionRunner(counting_orders(), store, str(tmp_path / name)).catch_up()
    assert orders_in(tmp_path / name) == {"Ada": 1}


@pytest.mark.parametrize(
    "open_database",
    [
        lambda engine: engine,
        lambda engine: engine.connect,
        async_sessionmaker,
        AsyncSession,
        lambda _: aiosqlite.connect(":memory:"),
        lambda _: asyncpg.connect,
        lambda _: lambda: psycopg.AsyncConnection.connect(),
    ],
)
def test_a_database_for_asyncio_is_refused(store: EventStore, open_database: Any) -> None:
    database = open_database(create_async_engine("sqlite+aiosqlite://"))
    with pytest.raises(ConfigError, match="must not be for asyncio"):
        ProjectionRunner(counting_orders(), store, database).catch_up()


@pytest.mark.parametrize("timeout_s", [0, -1, float("nan"), float("inf"), "30"])
def test_a_wrong_timeout_is_refused(store: EventStore, path: Path, timeout_s: Any) -> None:
    with pytest.raises(ConfigError, match="timeout_s must be more than 0"):
        ProjectionRunner(counting_orders(), store, path, timeout_s=timeout_s)


@pytest.mark.parametrize("uses_sqlalchemy", [False, True])
def test_names_can_be_words_of_sql_and_columns_can_contain_placeholders(
    store: EventStore, path: Path, uses_sqlalchemy: bool
) -> None:
    engine = create_engine(f"sqlite:///{path}")
    for version, name in ((1, "order"), (2, "Order")):
        projection = Projection("names", version=version)
        table = projection.table(name, "a TEXT DEFAULT '? 100% :n' -- the text")
        ProjectionRunner(projection, store, engine if uses_sqlalchemy else path).catch_up()
    with engine.begin() as reader:
        reader.exec_driver_sql(f"INSERT INTO {table} DEFAULT VALUES")
        assert reader.exec_driver_sql('SELECT a FROM "order"').all() == [("? 100% :n",)]
    engine.dispose()


_WITH_OLD_SQLITE = """
import os, sys

# This Python may know functions that the old library lacks. The examples do not call them.
sys.setdlopenflags(os.RTLD_LAZY)
import sqlite3

print(sqlite3.sqlite_version)
for example in sys.argv[1:]:
    exec(example, {"__name__": "__main__"})
"""


@pytest.mark.slow
def test_the_guide_works_with_the_sqlite_of_rhel_9(tmp_path: Path) -> None:
    root = Path(__file__).parents[2]
    library = root / ".cache/sqlite/lib"
    if not library.exists():
        pytest.skip("needs SQLite 3.34")
    guide = (root / "docs/guides/projections.md").read_text("utf-8")
    examples = re.findall(r"```python\n(.*?)```\n\n```text\n(.*?)```", guide, re.DOTALL)
    done = subprocess.run(
        [sys.executable, "-c", _WITH_OLD_SQLITE, *(code for code, _ in examples)],
        env={**os.environ, "LD_LIBRARY_PATH": str(library)},
        cwd=tmp_path,
        capture_output=True,
        text=True,
    )
    assert len(examples) >= 3
    assert done.stdout == "3.34.0\n" + "".join(output for _, output in examples), done.stderr


def test_a_connection_that_commits_each_statement_is_refused(store: EventStore) -> None:
    class Committing(sqlite3.Connection):
        autocommit = True

    connection = sqlite3.connect(":memory:", factory=Committing)
    with pytest.raises(ConfigError, match="turn autocommit off"):
        ProjectionRunner(counting_orders(), store, connection)
    connection.close()


def test_a_connection_with_an_open_transaction_is_refused(store: EventStore) -> None:
    connection = sqlite3.connect(":memory:")
    connection.execute("CREATE TABLE other (x)")
    connection.execute("INSERT INTO other VALUES (1)")
    with pytest.raises(ConfigError, match="commit it first"):
        ProjectionRunner(counting_orders(), store, connection)
    connection.close()


def test_tables_that_were_created_in_part_are_created_again(store: EventStore, path: Path) -> None:
    """As in MySQL, which commits after each statement that creates a table."""
    projection = Projection("orders")
    projection.table("first", "x INTEGER")

    @projection.setup
    def create(db: sqlite3.Connection) -> None:
        db.executescript(script)

    script = "INSERT INTO first_v1 VALUES (1); CREATE TABLE wrong"
    with pytest.raises(sqlite3.OperationalError):
        ProjectionRunner(projection, store, path).catch_up()
    script = "INSERT INTO first_v1 VALUES (2)"
    ProjectionRunner(projection, store, path).catch_up()
    reader = sqlite3.connect(path)
    assert reader.execute("SELECT x FROM first").fetchall() == [(2,)]
    reader.close()
