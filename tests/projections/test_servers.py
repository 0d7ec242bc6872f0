"""Read models in PostgreSQL, also behind PgBouncer, in MariaDB and in MySQL."""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from threading import Event as Flag
from typing import Any

import pytest
import sqlalchemy as sql
from sqlalchemy.orm import sessionmaker

from projections.read_models import place_orders
from projections.server_models import (
    at_eve,
    counting_orders,
    database_as,
    empty,
    orders_in,
    run,
)
from quorumlog import ConfigError, ProjectionLocked
from quorumlog.eventstore import Event, EventStore
from quorumlog.projections import Projection, ProjectionRunner, ReadModel
from quorumlog.testing.ports import reserve_port, text_of
from support.database_servers import (
    DatabaseServer,
    mariadb,
    mysql,
    pgbouncer,
    postgresql,
    server_directory,
)
from support.faults.proxy import FaultProxy
from support.skips import not_applicable
from support.waiting import until, wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

DRIVERS = (
    "function",
    "sessionmaker",
    *(pytest.param(form, marks=pytest.mark.slow) for form in ("psycopg2", "pg8000")),
)
"""Forms of :func:`database_as`: one for each driver, and one with a pool."""
FORMS = (
    *DRIVERS,
    *(pytest.param(form, marks=pytest.mark.slow) for form in ("engine", "Session", "Connection")),
)
"""All forms with which a runner can connect again."""
STRICT = {"attempts": 1, "set_aside": True}
"""With these options, a runner sets an event aside at the first error that counts."""
LOCKS = "quorumlog_projection_locks"


@pytest.fixture(
    scope="module",
    params=[
        postgresql,
        *(pytest.param(each, marks=pytest.mark.slow) for each in (pgbouncer, mariadb, mysql)),
    ],
    ids=lambda server: server.__name__,
)
def started(request: pytest.FixtureRequest) -> Iterator[DatabaseServer]:
    with server_directory() as directory, request.param(directory) as server:
        yield server


@pytest.fixture
def server(started: DatabaseServer) -> DatabaseServer:
    """A server without tables."""
    return empty(started)


def test_a_new_version_takes_over_without_the_events_that_fail(
    store: EventStore, server: DatabaseServer
) -> None:
    place_orders(store, "Ada", "Eve", "Ada")
    with ProjectionRunner(counting_orders(), store, server.connect) as earlier:
        earlier.wait_for(2)
        failing = at_eve(*[lambda db: run(db, "SELECT 1 FROM missing")] * 3)
        projection = counting_orders(2, after=failing)
        ProjectionRunner(projection, store, server.connect, set_aside=True, attempts=2).catch_up()
        assert orders_in(server) == {"Ada": 2}
    with ReadModel(counting_orders(2), server.connect) as model:
        assert [(row.version, row.status) for row in model.versions()] == [
            (1, "replaced"),
            (2, "live"),
        ]
        assert [(event.position, event.attempts) for event in model.failed_events()] == [(1, 2)]
        model.retry(next(store.read_all(1)))
        assert model.failed_events() == []
    assert orders_in(server) == {"Ada": 2, "Eve": 1}


# -- names and columns ---------------------------------------------------------------------------


@pytest.mark.parametrize("form", DRIVERS)
def test_names_can_be_words_of_sql_and_columns_can_contain_placeholders(
    store: EventStore, server: DatabaseServer, form: str
) -> None:
    text = "? %s 100% :n %(a)s $1"
    columns = f"n INTEGER, a VARCHAR(50) DEFAULT '{text}' CHECK (a LIKE '?%') -- the text"
    place_orders(store, "Ada")
    with database_as(form, server) as database:
        for version in (1, 2):
            projection = Projection("names", version=version)
            tables = [projection.table(name, columns) for name in ("order", "user", "Totals")]

            @projection.on("order-placed")
            def add(_: Event, db: Any, tables: list[str] = tables) -> None:
                for table in tables:
                    run(db, f"INSERT INTO {table} (n) VALUES (1)")

            ProjectionRunner(projection, store, database).catch_up()
        quote = '"' if server.is_postgresql else "`"
        for view in (f"{quote}order{quote}", f"{quote}user{quote}", "Totals"):
            assert server.execute(f"SELECT a FROM {view}") == [(text,)]
        with ReadModel(projection, database) as model:
            model.drop_version(2)
            assert [row.version for row in model.versions()] == [1]


def test_tables_with_foreign_keys_are_replaced(store: EventStore, server: DatabaseServer) -> None:
    for version in (1, 2):
        projection = Projection("shop", version=version)
        parent = projection.table("parent", "id INTEGER PRIMARY KEY")
        projection.table("child", f"id INTEGER, FOREIGN KEY (id) REFERENCES {parent} (id)")
        ProjectionRunner(projection, store, server.connect).catch_up()
    tables = "SELECT table_name FROM information_schema.tables WHERE table_name LIKE 'parent_v_'"
    assert server.execute(tables) == [("parent_v2",)]


def test_a_table_to_which_the_program_refers_is_kept(
    store: EventStore, server: DatabaseServer
) -> None:
    place_orders(store, "Ada")
    ProjectionRunner(counting_orders(), store, server.connect).catch_up()
    server.execute(
        "CREATE TABLE notes (customer VARCHAR(50), "
        "FOREIGN KEY (customer) REFERENCES orders_by_customer_v1 (customer))",
        "CREATE VIEW report AS SELECT orders FROM orders_by_customer",
    )
    place_orders(store, "Ada")
    ProjectionRunner(counting_orders(2), store, server.connect).catch_up()
    assert server.execute("SELECT orders FROM report") == [(2,)]
    assert server.execute("SELECT orders FROM orders_by_customer_v1") == [(1,)]


def test_a_view_of_mysql_keeps_its_privileges_and_whose_privileges_it_uses(
    store: EventStore, server: DatabaseServer
) -> None:
    if server.is_postgresql:
        pytest.skip(not_applicable("test_postgresql_views.py has these tests"))
    ProjectionRunner(counting_orders(), store, server.connect).catch_up()
    server.execute(
        "CREATE USER web",
        "GRANT SELECT ON orders_by_customer TO web",
        "ALTER SQL SECURITY INVOKER VIEW orders_by_customer AS SELECT * FROM orders_by_customer_v1",
    )
    ProjectionRunner(counting_orders(2), store, server.connect).catch_up()
    assert "orders_by_customer" in str(server.execute("SHOW GRANTS FOR web"))
    assert "SECURITY INVOKER" in str(server.execute("SHOW CREATE VIEW orders_by_customer"))


# -- the lock ------------------------------------------------------------------------------------


@pytest.mark.parametrize("form", FORMS)
def test_one_runner_works_and_the_next_one_follows_at_once(
    store: EventStore, server: DatabaseServer, form: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorumlog.projections.running_lock._LEASE_S", 3600.0)
    with database_as(form, server) as one, database_as(form, server) as other:
        if form == "sessionmaker":
            # Consecutive transactions get different connections of the pool.
            with ExitStack() as requests:
                for _ in range(4):
                    requests.enter_context(one()).connection()
        first, second = (ProjectionRunner(counting_orders(), store, each) for each in (one, other))
        with first, second:
            assert (first.progress.state, second.progress.state) == ("live", "waiting")
            second.wait_for(place_orders(store, "Ada", "Bob"))
            assert orders_in(server) == {"Ada": 1, "Bob": 1}
            first.stop()
            second.wait_for(place_orders(store, "Ada"))
            assert second.progress.state == "live"
    assert orders_in(server) == {"Ada": 2, "Bob": 1}


def test_runners_that_start_at_the_same_time_create_the_tables_once(
    store: EventStore, server: DatabaseServer
) -> None:
    place_orders(store, "Ada")
    projection, created = counting_orders(), []
    projection.setup(created.append)
    runners = [ProjectionRunner(projection, store, server.connect) for _ in range(6)]
    with ThreadPoolExecutor(len(runners)) as threads:
        list(threads.map(ProjectionRunner.catch_up, runners))
    assert (len(created), orders_in(server)) == (1, {"Ada": 1})


_KILLED = """
import os, signal, sys, sqlalchemy, quorumlog
from quorumlog.projections import Projection, ProjectionRunner, running_lock

running_lock._LEASE_S = 1.0
projection = Projection("orders")
projection.table("orders_by_customer", "customer VARCHAR(50) PRIMARY KEY, orders INTEGER")
options = {"prepare_threshold": None} if "psycopg" in sys.argv[1] else {}
engine = sqlalchemy.create_engine(sys.argv[1], connect_args=options)
with quorumlog.open_event_store(None) as store, ProjectionRunner(projection, store, engine):
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.slow
def test_the_lock_of_a_killed_process_ends(store: EventStore, server: DatabaseServer) -> None:
    assert subprocess.run([sys.executable, "-c", _KILLED, server.url()]).returncode == -9
    with ProjectionRunner(counting_orders(), store, server.connect) as runner:
        runner.wait_for(place_orders(store, "Ada"))
    assert orders_in(server) == {"Ada": 1}


def test_a_runner_whose_lock_was_taken_calls_no_handler_until_it_is_free(
    store: EventStore, server: DatabaseServer
) -> None:
    calls: list[Event] = []
    projection = counting_orders(after=lambda event, _: calls.append(event))
    with ProjectionRunner(projection, store, server.connect) as runner:
        server.execute(f"UPDATE {LOCKS} SET owner = 'other', expires_at = expires_at + 3600")
        appended = place_orders(store, "Ada")
        wait_for("the runner to wait", lambda: runner.progress.state == "waiting")
        assert calls == []
        server.execute(f"UPDATE {LOCKS} SET expires_at = 0")
        runner.wait_for(appended)
    assert len(calls) == 1


@pytest.mark.parametrize("between_attempts", [False, True])
def test_a_runner_that_applies_nothing_renews_its_lease(
    store: EventStore,
    server: DatabaseServer,
    monkeypatch: pytest.MonkeyPatch,
    between_attempts: bool,
) -> None:
    monkeypatch.setattr("quorumlog.projections.running_lock._RENEWALS", 1000)
    monkeypatch.setattr("quorumlog.projections.projection_loop._FIRST_DELAY_S", 30.0)
    projection = counting_orders(after=lambda *_: 1 / 0)
    with ProjectionRunner(projection, store, server.connect) as runner:
        if between_attempts:
            place_orders(store, "Ada")
            wait_for("the first attempt", lambda: runner.progress.error)
        server.execute(f"UPDATE {LOCKS} SET expires_at = 0")
        wait_for("a renewal", lambda: server.execute(f"SELECT 1 FROM {LOCKS} WHERE expires_at > 0"))


def test_a_transaction_that_lasts_longer_than_the_lease_keeps_the_lock(
    store: EventStore, server: DatabaseServer
) -> None:
    def try_to_take_the_lock(_: object) -> None:
        other = ProjectionRunner(counting_orders(), store, server.connect, wait_for_lock=False)
        with pytest.raises(ProjectionLocked):
            other.catch_up()

    projection = counting_orders(after=at_eve(try_to_take_the_lock))
    with ProjectionRunner(projection, store, server.connect, attempts=1) as runner:
        server.execute(f"UPDATE {LOCKS} SET expires_at = 0")
        runner.wait_for(place_orders(store, "Eve"))


def test_a_waiting_runner_does_not_end_the_session_of_an_earlier_owner(
    store: EventStore, server: DatabaseServer
) -> None:
    """The row names the session of its last transaction, which a pool has given to the program."""
    if server.is_postgresql:
        pytest.skip(not_applicable("only with MySQL does a runner end other sessions"))
    with database_as("engine", server) as engine:
        ProjectionRunner(counting_orders(), store, engine).catch_up()
        server.execute(f"UPDATE {LOCKS} SET timeout_s = -1")
        with engine.connect() as request, server.connect() as other_runner:
            run(other_runner, f"SELECT 1 FROM {LOCKS} FOR UPDATE")
            runner = ProjectionRunner(counting_orders(), store, server.connect, wait_for_lock=False)
            with pytest.raises(ProjectionLocked):
                runner.catch_up()
            assert request.scalar(sql.text("SELECT 1")) == 1


# -- failures of the database --------------------------------------------------------------------


def check_each_event_counts_once(
    store: EventStore, server: DatabaseServer, database: Any, *failures: Callable[[Any], object]
) -> None:
    """The handler of one event meets ``failures``, one at each call."""
    place_orders(store, "Ada", "Eve", "Ada")
    errors: list[Exception] = []

    def noting(failure: Callable[[Any], object]) -> Callable[[Any], None]:
        def call(db: Any) -> None:
            try:
                failure(db)
            except Exception as error:
                errors.append(error)
                raise

        return call

    # The first error of a transaction with earlier events never counts, so each occurs twice.
    projection = counting_orders(after=at_eve(*[noting(each) for each in failures for _ in "12"]))
    ProjectionRunner(projection, store, database, **STRICT).catch_up()
    assert len(errors) == 2 * len(failures)
    assert orders_in(server) == {"Ada": 2, "Eve": 1}


def disconnect(server: DatabaseServer, db: Any) -> None:
    if server.is_postgresql:
        run(db, "SELECT pg_terminate_backend(pg_backend_pid())")
    else:
        run(db, "KILL CONNECTION_ID()")
    run(db, "SELECT 1")


@pytest.mark.parametrize("form", FORMS)
def test_a_lost_connection_is_no_attempt_whatever_the_handler_raises(
    store: EventStore, server: DatabaseServer, form: str
) -> None:
    def hide_the_cause(db: Any) -> None:
        with suppress(Exception):
            disconnect(server, db)
        raise ValueError

    with database_as(form, server) as database:
        failures = lambda db: disconnect(server, db), hide_the_cause
        check_each_event_counts_once(store, server, database, *failures)


@pytest.mark.parametrize("form", DRIVERS)
def test_a_database_that_is_full_locked_slow_or_read_only_is_no_attempt(
    store: EventStore, server: DatabaseServer, form: str
) -> None:
    server.execute("CREATE TABLE busy (n INTEGER)", "INSERT INTO busy VALUES (1)")
    scripts = [["SELECT n FROM busy FOR UPDATE NOWAIT"]]
    if server.is_postgresql:
        scripts += [
            ["SET LOCAL lock_timeout = 1", "UPDATE busy SET n = 2"],
            ["SET LOCAL statement_timeout = 10", "SELECT pg_sleep(60)"],
            ["SET TRANSACTION READ ONLY", "DELETE FROM orders_by_customer_v1"],
            ["SET LOCAL temp_file_limit = 0", "SELECT count(*) FROM generate_series(1, 500000)"],
        ]
    else:
        server.execute(
            "SET max_heap_table_size = 16384", "CREATE TABLE small (a CHAR(200)) ENGINE = MEMORY"
        )
        scripts += [
            ["INSERT INTO small SELECT 'x' FROM information_schema.collations"],
            ["KILL QUERY CONNECTION_ID()"],
        ]

    def failure(script: list[str]) -> Callable[[Any], object]:
        return lambda db: [run(db, statement) for statement in script]

    with server.connect() as other, database_as(form, server) as database:
        run(other, "UPDATE busy SET n = 3")
        check_each_event_counts_once(store, server, database, *map(failure, scripts))


def test_a_deadlock_is_no_attempt(store: EventStore, server: DatabaseServer) -> None:
    server.execute("CREATE TABLE a (n INTEGER PRIMARY KEY)", "CREATE TABLE b (n INTEGER)")
    server.execute("INSERT INTO a VALUES (1)", "INSERT INTO b VALUES " + ", ".join(["(1)"] * 100))
    waiting = (
        "SELECT 1 FROM pg_locks WHERE NOT granted"
        if server.is_postgresql
        else "SELECT 1 FROM information_schema.processlist WHERE info = 'UPDATE a SET n = 1'"
    )

    def deadlock(db: Any) -> None:
        # MySQL ends the smaller transaction, and PostgreSQL the one that checks first.
        if server.is_postgresql:
            run(db, "SET LOCAL deadlock_timeout = 1")
            run(other, "SET LOCAL deadlock_timeout = '1h'")
        run(db, "SELECT n FROM a FOR UPDATE")
        run(other, "UPDATE b SET n = n + 1")
        blocked = thread.submit(run, other, "UPDATE a SET n = 1")
        wait_for("the other transaction to wait", lambda: server.execute(waiting))
        try:
            run(db, "UPDATE b SET n = 0")
        finally:
            blocked.result()
            other.rollback()

    with server.connect() as other, ThreadPoolExecutor(1) as thread:
        check_each_event_counts_once(store, server, server.connect, deadlock)


def test_a_serialization_failure_is_no_attempt(store: EventStore, server: DatabaseServer) -> None:
    if not server.is_postgresql:
        pytest.skip(not_applicable("MySQL waits for locks instead"))
    server.execute("CREATE TABLE a (n INTEGER)", "INSERT INTO a VALUES (1)")

    def conflict(db: Any) -> None:
        server.execute("UPDATE a SET n = n + 1")
        run(db, "UPDATE a SET n = 0")

    with database_as("engine", server) as engine:
        serializable = engine.execution_options(isolation_level="SERIALIZABLE")
        check_each_event_counts_once(store, server, serializable, conflict)


@pytest.mark.slow
def test_a_runner_continues_after_a_restart_of_the_server(
    store: EventStore, server: DatabaseServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorumlog.projections.projection_loop._FIRST_DELAY_S", 0.01)
    projection = counting_orders(after=at_eve(lambda _: server.stop()))
    with (
        database_as("Session", server) as database,
        ProjectionRunner(projection, store, database, **STRICT) as runner,
    ):
        runner.wait_for(place_orders(store, "Ada"))
        appended = place_orders(store, "Eve")
        first = wait_for("an error", lambda: runner.progress.error)
        wait_for("a refused connection", lambda: runner.progress.error is not first)
        server.start()
        runner.wait_for(appended)
    assert orders_in(server) == {"Ada": 1, "Eve": 1}


def test_a_runner_with_only_a_connection_ends_when_that_is_lost(
    store: EventStore, server: DatabaseServer
) -> None:
    place_orders(store, "Eve")
    projection = counting_orders(after=lambda _, db: disconnect(server, db))
    with closing(server.connect()) as connection, pytest.raises(connection.Error):
        ProjectionRunner(projection, store, connection, **STRICT).catch_up()
    server.execute(f"UPDATE {LOCKS} SET expires_at = 0")
    ProjectionRunner(counting_orders(), store, server.connect).catch_up()
    assert orders_in(server) == {"Eve": 1}


@pytest.mark.parametrize("form", DRIVERS)
def test_an_error_that_the_event_causes_counts(
    store: EventStore, server: DatabaseServer, form: str
) -> None:
    statements = [
        "INSERT INTO orders_by_customer_v1 VALUES ('Ada', 1)",
        "INSERT INTO orders_by_customer_v1 VALUES ('Bob', 0)",
        "INSERT INTO orders_by_customer_v1 VALUES ('Bob', NULL)",
        "INSERT INTO orders_by_customer_v1 VALUES ('Bob', 'many')",
        f"INSERT INTO orders_by_customer_v1 VALUES ('{'x' * 51}', 1)",
        "UPDATE orders_by_customer_v1 SET missing = 1",
        "not SQL",
    ]
    place_orders(store, "Ada", *["Eve"] * len(statements))
    projection = counting_orders(
        after=lambda event, db: event.position and run(db, statements[event.position - 1])
    )
    with database_as(form, server) as database:
        ProjectionRunner(projection, store, database, **STRICT).catch_up()
        with ReadModel(projection, database) as model:
            assert len(model.failed_events()) == len(statements)
    assert orders_in(server) == {"Ada": 1}


@pytest.mark.parametrize("form", ["function", "sessionmaker"])
def test_a_handler_that_rolls_back_loses_no_earlier_event(
    store: EventStore, server: DatabaseServer, form: str
) -> None:
    place_orders(store, "Ada", "Eve", "Bob")
    projection = counting_orders(after=at_eve(lambda db: db.rollback()))
    with database_as(form, server) as database:
        with pytest.raises(ConfigError, match="committed or rolled back"):
            ProjectionRunner(projection, store, database).catch_up()
        ProjectionRunner(projection, store, database).catch_up()
    assert orders_in(server) == {"Ada": 1, "Eve": 1, "Bob": 1}


# -- connections that fall silent ----------------------------------------------------------------


@pytest.fixture
async def proxy(server: DatabaseServer) -> AsyncIterator[FaultProxy]:
    with reserve_port() as reserved:
        address = text_of(reserved.getsockname())
        async with FaultProxy(address, f"127.0.0.1:{server.port}") as listening:
            yield listening


def port_of(proxy: FaultProxy, server: DatabaseServer) -> int:
    """After a connection has fallen silent, new ones work."""
    return server.port if proxy.outbound.stalled else int(proxy.listen.rpartition(":")[2])


@pytest.mark.slow
@pytest.mark.parametrize("form", DRIVERS)
async def test_a_runner_replaces_a_connection_that_falls_silent_in_a_transaction(
    store: EventStore, server: DatabaseServer, proxy: FaultProxy, form: str
) -> None:
    def fall_silent(_: object) -> None:
        proxy.inbound.stalled = proxy.outbound.stalled = True

    place_orders(store, "Ada", "Eve")
    projection = counting_orders(after=at_eve(fall_silent))
    with database_as(form, server, lambda: port_of(proxy, server)) as database:
        runner = ProjectionRunner(projection, store, database, timeout_s=0.5, **STRICT)
        await asyncio.to_thread(runner.catch_up)
    assert orders_in(server) == {"Ada": 1, "Eve": 1}


@pytest.mark.slow
async def test_a_commit_whose_answer_is_lost_counts_once(
    store: EventStore, server: DatabaseServer, proxy: FaultProxy
) -> None:
    calls: list[Event] = []

    def lose_the_answer(event: Event, db: sql.Connection) -> None:
        calls.append(event)
        sql.event.listen(db, "commit", lambda _: setattr(proxy.outbound, "stalled", True))

    place_orders(store, "Eve")
    with database_as("engine", server, lambda: port_of(proxy, server)) as engine:
        projection = counting_orders(after=lose_the_answer)
        runner = ProjectionRunner(projection, store, engine, timeout_s=1, **STRICT)
        await asyncio.to_thread(runner.catch_up)
    assert (len(calls), orders_in(server)) == (1, {"Eve": 1})
    assert runner.progress.error is not None


@pytest.mark.slow
async def test_another_runner_replaces_one_that_is_frozen_in_a_transaction(
    store: EventStore, server: DatabaseServer, proxy: FaultProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorumlog.projections.running_lock._LEASE_S", 0.5)
    thawed = Flag()

    def freeze(_: object) -> None:
        proxy.inbound.stalled = proxy.outbound.stalled = True
        thawed.wait()

    appended = place_orders(store, "Ada", "Eve")
    with database_as("function", server, lambda: port_of(proxy, server)) as database:
        projection = counting_orders(after=at_eve(freeze))
        frozen = ProjectionRunner(projection, store, database, timeout_s=0.5, **STRICT)
        running = asyncio.create_task(asyncio.to_thread(frozen.catch_up))
        try:
            await until(lambda: proxy.inbound.stalled)
            other = ProjectionRunner(counting_orders(), store, server.connect)
            await asyncio.to_thread(other.catch_up)
            assert other.progress.position == appended.next_position
        finally:
            thawed.set()
            await running
    assert orders_in(server) == {"Ada": 1, "Eve": 1}


@pytest.mark.slow
@pytest.mark.parametrize("form", ["function", "pg8000"])
def test_a_setup_and_an_event_that_need_longer_than_the_timeout_finish_at_last(
    store: EventStore, server: DatabaseServer, form: str
) -> None:
    statement = "SELECT pg_sleep(0.5)" if server.is_postgresql else "DO SLEEP(0.5)"
    projection = counting_orders(after=lambda _, db: run(db, statement))
    projection.setup(lambda db: run(db, statement.replace("0.5", "0.3")))
    place_orders(store, "Ada")
    with database_as(form, server) as database:
        ProjectionRunner(projection, store, database, timeout_s=0.2, **STRICT).catch_up()
    assert orders_in(server) == {"Ada": 1}


@pytest.mark.slow
def test_a_runner_that_starts_waits_for_its_setup_that_the_server_still_runs(
    store: EventStore, server: DatabaseServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not server.is_postgresql:
        pytest.skip(not_applicable("MySQL has committed before it calls `setup`"))
    monkeypatch.setattr("quorumlog.projections.projection_loop._MAX_DATABASE_DELAY_S", 0.01)
    statements = ["SELECT pg_sleep(2)"]
    projection = counting_orders()
    projection.setup(lambda db: run(db, statements.pop() if statements else "SELECT 1"))
    place_orders(store, "Ada")
    ProjectionRunner(projection, store, server.connect, timeout_s=0.5).catch_up()
    assert orders_in(server) == {"Ada": 1}


@pytest.mark.slow
def test_a_runner_with_only_a_connection_gives_a_slow_handler_more_time(
    store: EventStore, server: DatabaseServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It could not try again."""
    monkeypatch.setattr("quorumlog.projections.projection_loop._TIMEOUT_S", 0.1)
    statement = "SELECT pg_sleep(0.5)" if server.is_postgresql else "DO SLEEP(0.5)"
    projection = counting_orders(after=lambda _, db: run(db, statement))
    place_orders(store, "Ada")
    with closing(server.connect()) as connection:
        ProjectionRunner(projection, store, connection).catch_up()
    assert orders_in(server) == {"Ada": 1}


@pytest.mark.slow
@pytest.mark.parametrize(
    "slow_part", ["CREATE TABLE IF NOT EXISTS quorumlog_projections", "SELECT 7"]
)
def test_the_timeout_spares_a_connection_that_a_session_has_returned_to_its_pool(
    store: EventStore, server: DatabaseServer, slow_part: str
) -> None:
    sleep = "SELECT pg_sleep(1)" if server.is_postgresql else "DO SLEEP(1)"
    projection = counting_orders(after=lambda _, db: (db.commit(), run(db, "SELECT 7")))
    place_orders(store, "Eve")
    with database_as("engine", server) as engine, ExitStack() as stack:
        with engine.connect(), engine.connect():
            pass
        requests: list[sql.Connection] = []

        @sql.event.listens_for(engine, "before_cursor_execute")
        def delay(_: object, cursor: Any, statement: str, *__: object) -> None:
            if statement.startswith(slow_part) and not requests:
                requests.append(stack.enter_context(engine.connect()))
                cursor.execute(sleep)

        ProjectionRunner(projection, store, sessionmaker(engine), timeout_s=0.3).catch_up()
        assert requests[0].scalar(sql.text("SELECT 1")) == 1
