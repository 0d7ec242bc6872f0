"""A read model for database servers, and the ways in which programs pass their database."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import pytest
import sqlalchemy as sql
from sqlalchemy.orm import Session, sessionmaker

from projections.read_models import Handler
from quorumlog.eventstore import Event
from quorumlog.projections import Projection
from support.database_servers import DatabaseServer
from support.skips import not_applicable


def run(db: Any, statement: str) -> int:
    """Execute ``statement`` with what a handler gets. Returns the number of rows."""
    if isinstance(db, sql.Connection | Session):
        return db.execute(sql.text(statement)).rowcount
    cursor = db.cursor()
    cursor.execute(statement)
    return cursor.rowcount


def counting_orders(version: int = 1, *, after: Handler | None = None) -> Projection:
    """``after`` is called at the end of each handler."""
    projection = Projection("orders", version=version)
    columns = "customer VARCHAR(50) PRIMARY KEY, orders INTEGER NOT NULL CHECK (orders > 0)"
    table = projection.table("orders_by_customer", columns)

    @projection.on("order-placed")
    def count(event: Event, db: Any) -> None:
        customer = event.data["customer"]
        if not run(db, f"UPDATE {table} SET orders = orders + 1 WHERE customer = '{customer}'"):
            run(db, f"INSERT INTO {table} VALUES ('{customer}', 1)")
        if after is not None:
            after(event, db)

    return projection


def at_eve(*actions: Callable[[Any], object]) -> Handler:
    """A handler that calls the next of ``actions`` at each call for Eve, until none is left."""
    left = list(actions)

    def handle(event: Event, db: Any) -> None:
        if event.data["customer"] == "Eve" and left:
            left.pop(0)(db)

    return handle


def orders_in(server: DatabaseServer) -> dict[str, int]:
    return dict(server.execute("SELECT customer, orders FROM orders_by_customer"))


def empty(server: DatabaseServer) -> DatabaseServer:
    server.start()
    if server.is_postgresql:
        server.execute("DROP SCHEMA public CASCADE", "CREATE SCHEMA public")
    else:
        server.execute("DROP DATABASE test", "CREATE DATABASE test")
    return server


@contextmanager
def database_as(
    form: str, server: DatabaseServer, port: Callable[[], int] | None = None
) -> Iterator[Any]:
    """The argument ``database`` of a runner. ``port`` returns that for each new connection."""

    def connect() -> Any:
        options = {"host": "127.0.0.1", "port": port() if port else server.port}
        if form not in ("psycopg2", "pg8000"):
            return server.connect(**options)
        return driver.connect(**options, user=server.user, database=server.database)

    if form in ("psycopg2", "pg8000"):
        if server.name != "postgresql":
            pytest.skip(not_applicable(f"{form} is only tested with PostgreSQL itself"))
        driver = pytest.importorskip(form)
    with ExitStack() as stack:
        engine = sql.create_engine(server.url(), creator=connect)
        stack.callback(engine.dispose)
        match form:
            case "engine":
                yield engine
            case "sessionmaker":
                yield sessionmaker(engine)
            case "Session":
                yield stack.enter_context(Session(engine))
            case "Connection":
                yield stack.enter_context(engine.connect())
            case _:
                yield connect
