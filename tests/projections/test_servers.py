"""Read models in PostgreSQL and MariaDB."""

from collections.abc import Iterator
from typing import Any

import pytest

from projections.read_models import place_orders
from quorumlog.eventstore import Event, EventStore
from quorumlog.projections import Projection, ProjectionRunner, ReadModel
from support.database_servers import DatabaseServer, mariadb, postgresql, server_directory

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module", params=[postgresql, mariadb], ids=lambda server: server.__name__)
def server(request: pytest.FixtureRequest) -> Iterator[DatabaseServer]:
    with server_directory() as directory, request.param(directory) as connect:
        yield connect


@pytest.fixture
def connect(server: DatabaseServer) -> DatabaseServer:
    """Connects to a server without tables."""
    execute(server, "DROP VIEW IF EXISTS orders_by_customer")
    for table in ("orders_by_customer_v1", "orders_by_customer_v2", "quorumlog_failed_events"):
        execute(server, f"DROP TABLE IF EXISTS {table}")
    execute(server, "DROP TABLE IF EXISTS quorumlog_projections")
    return server


def execute(connect: DatabaseServer, statement: str) -> Any:
    connection = connect()
    cursor = connection.cursor()
    cursor.execute(statement)
    rows = cursor.fetchall() if cursor.description else ()
    connection.commit()
    connection.close()
    return rows


def counting_orders(version: int = 1, *, fails_for: str = "") -> Projection:
    projection = Projection("orders", version=version)
    columns = "customer VARCHAR(50) PRIMARY KEY, orders INTEGER NOT NULL"
    table = projection.table("orders_by_customer", columns)

    @projection.on("order-placed")
    def count(event: Event, db: Any) -> None:
        customer = event.data["customer"]
        cursor = db.cursor()
        cursor.execute(f"UPDATE {table} SET orders = orders + 1 WHERE customer = %s", [customer])
        if cursor.rowcount == 0:
            cursor.execute(f"INSERT INTO {table} VALUES (%s, 1)", [customer])
        if customer == fails_for:
            cursor.execute("SELECT 1 FROM missing")

    return projection


def orders_in(connect: DatabaseServer) -> dict[str, int]:
    return dict(execute(connect, "SELECT customer, orders FROM orders_by_customer"))


def test_one_runner_works_and_the_next_one_follows(
    store: EventStore, connect: DatabaseServer
) -> None:
    first, second = (ProjectionRunner(counting_orders(), store, connect) for _ in range(2))
    with first, second:
        assert (first.progress.state, second.progress.state) == ("live", "waiting")
        second.wait_for(place_orders(store, "Ada", "Bob"))
        assert orders_in(connect) == {"Ada": 1, "Bob": 1}
        first.stop()
        second.wait_for(place_orders(store, "Ada"))
        assert second.progress.state == "live"
    assert orders_in(connect) == {"Ada": 2, "Bob": 1}


def test_a_new_version_takes_over_without_the_events_that_fail(
    store: EventStore, connect: DatabaseServer
) -> None:
    place_orders(store, "Ada", "Eve", "Ada")
    with ProjectionRunner(counting_orders(), store, connect) as earlier:
        earlier.wait_for(2)
        projection = counting_orders(2, fails_for="Eve")
        ProjectionRunner(projection, store, connect, set_aside=True, attempts=2).catch_up()
        assert orders_in(connect) == {"Ada": 2}
    with ReadModel(counting_orders(2), connect) as model:
        assert [(row.version, row.status) for row in model.versions()] == [
            (1, "replaced"),
            (2, "live"),
        ]
        assert [(event.position, event.attempts) for event in model.failed_events()] == [(1, 2)]
        model.retry(next(store.read_all(1)))
        assert model.failed_events() == []
    assert orders_in(connect) == {"Ada": 2, "Eve": 1}


def test_a_runner_connects_again(store: EventStore, connect: DatabaseServer) -> None:
    connections: list[Any] = []

    def connect_and_keep() -> Any:
        connections.append(connect())
        return connections[-1]

    with ProjectionRunner(counting_orders(), store, connect_and_keep) as runner:
        runner.wait_for(place_orders(store, "Ada"))
        connections[0].close()
        runner.wait_for(place_orders(store, "Ada"))
    assert len(connections) == 2
    assert orders_in(connect) == {"Ada": 2}
