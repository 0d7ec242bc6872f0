"""Read models that release 0.2 has built."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
import sqlalchemy as sql

from projections.server_models import counting_orders, empty
from quorumlog import ConfigError, open_event_store
from quorumlog.eventstore import EventStore, NewEvent
from quorumlog.projections import ProjectionRunner, ReadModel
from support.database_servers import DatabaseServer, mariadb, postgresql, server_directory
from upgrade.release import RELEASE_0_2, source_of

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

_OLD_RUNNER = """
import sys, uuid, quorumlog, sqlalchemy as sql
from quorumlog.eventstore import NewEvent
from quorumlog.projections import Projection, ProjectionRunner

projection = Projection("orders")
table = projection.table("orders_by_customer", "customer VARCHAR(50) PRIMARY KEY, orders INTEGER")
projection.setup(lambda db: db.execute(sql.text(f"INSERT INTO {table} VALUES ('Ada', 0)")))

@projection.on("order-placed")
def count(event, db):
    1 / event.position
    db.execute(sql.text(f"UPDATE {table} SET orders = orders + 1"))

with quorumlog.open_event_store(None) as store:
    for number in range(1, int(sys.argv[2]) + 1):
        event = NewEvent({"customer": "Ada"}, "order-placed", id=uuid.UUID(int=number))
        appended = store.append("orders", event)
    engine = sql.create_engine(sys.argv[1])
    with ProjectionRunner(projection, store, engine, attempts=1, set_aside=True) as runner:
        runner.wait_for(appended)
        print(quorumlog.__version__, runner.progress.state, flush=True)
        sys.stdin.read()
"""


@contextmanager
def old_runner(url: str, events: int) -> Iterator[None]:
    """It has applied the first ``events`` of :func:`place_orders`, but set the first one aside."""
    with subprocess.Popen(
        [sys.executable, "-c", _OLD_RUNNER, url, str(events)],
        env={**os.environ, "PYTHONPATH": str(source_of(RELEASE_0_2))},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout.readline() == "0.2.0 live\n"
        yield
    assert process.returncode == 0


def place_orders(store: EventStore, *numbers: int) -> None:
    for number in numbers:
        store.append("orders", NewEvent({"customer": "Ada"}, "order-placed", id=UUID(int=number)))


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Iterator[EventStore]:
    monkeypatch.setattr("quorumlog.projections.projection_loop._POLL_S", 0.01)
    with open_event_store(None) as opened:
        place_orders(opened, 1, 2, 3)
        yield opened


@pytest.fixture(scope="module")
def postgresql_server() -> Iterator[DatabaseServer]:
    with server_directory() as directory, postgresql(directory) as server:
        yield server


@pytest.fixture(params=["sqlite", "postgresql", "mariadb"])
def engine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[sql.Engine]:
    """Release 0.2 cannot use MySQL 9."""
    with ExitStack() as stack:
        url = f"sqlite:///{tmp_path}/views.db"
        if request.param == "postgresql":
            url = empty(request.getfixturevalue("postgresql_server")).url()
        elif request.param == "mariadb":
            url = stack.enter_context(mariadb(stack.enter_context(server_directory()))).url()
        engine = sql.create_engine(url)
        stack.callback(engine.dispose)
        yield engine


def orders_in(engine: sql.Engine) -> Any:
    with engine.connect() as reader:
        return reader.scalar(sql.text("SELECT orders FROM orders_by_customer"))


def test_a_runner_follows_one_of_release_0_2_and_can_be_followed_by_one(
    store: EventStore, engine: sql.Engine
) -> None:
    url = str(engine.url)
    with old_runner(url, 2):
        assert orders_in(engine) == 1
    with ProjectionRunner(counting_orders(), store, engine) as runner:
        runner.wait_for(2, timeout_s=30)
    assert orders_in(engine) == 2
    with ReadModel(counting_orders(), engine) as model:
        assert [event.position for event in model.failed_events()] == [0]
    with old_runner(url, 4):
        assert orders_in(engine) == 3
    place_orders(store, 4)
    ProjectionRunner(counting_orders(2), store, engine).catch_up()
    assert orders_in(engine) == 4


def test_a_user_that_may_not_create_tables_works_once_the_owner_has_started_a_runner(
    store: EventStore, postgresql_server: DatabaseServer
) -> None:
    server = empty(postgresql_server)
    with old_runner(server.url(), 2):
        server.execute(
            "CREATE ROLE app LOGIN",
            "GRANT USAGE ON SCHEMA public TO app",
            "GRANT SELECT, INSERT, UPDATE ON ALL TABLES IN SCHEMA public TO app",
        )
    as_app = partial(server.connect, user="app")
    with pytest.raises(ConfigError, match="run `CREATE TABLE quorumlog_projection_locks"):
        ProjectionRunner(counting_orders(), store, as_app).catch_up()
    ProjectionRunner(counting_orders(), store, server.connect).catch_up()
    place_orders(store, 4)
    ProjectionRunner(counting_orders(), store, as_app).catch_up()
    assert server.execute("SELECT orders FROM orders_by_customer") == [(3,)]
