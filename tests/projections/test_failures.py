"""What a failed handler leaves behind, and what the runner does then."""

import random
import sqlite3
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Column, Integer, Text, create_engine
from sqlalchemy.orm import Session, declarative_base, sessionmaker

from projections.read_models import counting_orders, orders_in, place_orders
from quorumlog import ConfigError, NotFound, ProjectionFailed, Unavailable
from quorumlog.eventstore import Event, EventStore, NewEvent
from quorumlog.projections import Projection, ProjectionRunner, ReadModel
from support.waiting import wait_for


def failing(*customers: str, times: float = float("inf")) -> Callable[[Event, Any], None]:
    """Fails ``times`` times for each event of ``customers``."""
    calls: Counter[int] = Counter()

    def check(event: Event, _: object) -> None:
        calls[event.position] += 1
        if event.data["customer"] in customers and calls[event.position] <= times:
            raise KeyError(event.data["customer"])

    return check


def test_the_runner_ends_at_an_event_that_cannot_be_applied(store: EventStore, path: Path) -> None:
    place_orders(store, "Ada", "Bob", "Eve", "Ada")
    runner = ProjectionRunner(counting_orders(before=failing("Eve")), store, path)
    with pytest.raises(ProjectionFailed, match="position 2: KeyError: 'Eve'") as caught:
        runner.catch_up()
    assert isinstance(caught.value.__cause__, KeyError)
    assert runner.progress.error is caught.value.__cause__
    assert orders_in(path) == {"Ada": 1, "Bob": 1}
    with pytest.raises(ProjectionFailed):
        runner.wait_for(3)
    # With the corrected handler, it continues there.
    ProjectionRunner(counting_orders(), store, path).catch_up()
    assert orders_in(path) == {"Ada": 2, "Bob": 1, "Eve": 1}


def test_a_thread_that_waits_gets_the_error_of_the_handler(store: EventStore, path: Path) -> None:
    with (
        ProjectionRunner(counting_orders(before=failing("Eve")), store, path) as runner,
        pytest.raises(ProjectionFailed),
    ):
        runner.wait_for(place_orders(store, "Eve"))


def test_an_event_is_applied_once_although_its_handler_failed_before(
    store: EventStore, path: Path
) -> None:
    place_orders(store, "Ada", "Eve", "Ada", "Eve")
    projection = counting_orders(before=failing("Eve", times=4))
    ProjectionRunner(projection, store, path).catch_up()
    assert orders_in(path) == {"Ada": 2, "Eve": 2}


def test_failed_events_are_set_aside_listed_retried_and_deleted(
    store: EventStore, path: Path
) -> None:
    place_orders(store, "Ada", "Eve", "Ada", "Eve", "Bob")
    projection = counting_orders(before=failing("Eve"))
    ProjectionRunner(projection, store, path, set_aside=True, attempts=3).catch_up()
    assert orders_in(path) == {"Ada": 2, "Bob": 1}
    events = list(store.read_all())
    with ReadModel(projection, path) as model:
        assert model.failed_events() == [
            (position, "orders", "order-placed", "KeyError: 'Eve'", 3) for position in (1, 3)
        ]
        with pytest.raises(KeyError):
            model.retry(events[1])
        assert [event.attempts for event in model.failed_events()] == [4, 3]
    with ReadModel(counting_orders(), path) as model:
        model.retry(events[1])
        model.delete_failed(3)
        assert model.failed_events() == []
        for position in (1, 4):
            with pytest.raises(NotFound, match=f"position {position} is not one"):
                model.retry(events[position])
    assert orders_in(path) == {"Ada": 2, "Bob": 1, "Eve": 1}


def test_a_transaction_that_cannot_be_committed_is_divided(store: EventStore, path: Path) -> None:
    projection = Projection("orders")
    table = projection.table(
        "orders", "customer TEXT REFERENCES customers_v1 DEFERRABLE INITIALLY DEFERRED"
    )
    customers = projection.table("customers", "name TEXT PRIMARY KEY")

    @projection.on("order-placed")
    def add(event: Event, db: sqlite3.Connection) -> None:
        db.execute(f"INSERT INTO {table} VALUES (?)", [event.data["customer"]])
        if event.data["customer"] != "Eve":
            db.execute(f"INSERT OR IGNORE INTO {customers} VALUES (?)", [event.data["customer"]])

    def connect() -> sqlite3.Connection:
        connection = sqlite3.connect(path)
        connection.execute("PRAGMA foreign_keys = ON")
        return connection

    place_orders(store, *"abcdefg", "Eve", *"hijklmn")
    ProjectionRunner(projection, store, connect, set_aside=True).catch_up()
    with ReadModel(projection, path) as model:
        assert [event.position for event in model.failed_events()] == [7]
    reader = sqlite3.connect(path)
    assert reader.execute("SELECT count(*) FROM orders").fetchone() == (14,)
    reader.close()


def test_a_handler_that_commits_ends_the_runner(store: EventStore, path: Path) -> None:
    projection = counting_orders(before=lambda _, db: db.commit())
    place_orders(store, "Ada")
    with pytest.raises(ConfigError, match="committed or rolled back"):
        ProjectionRunner(projection, store, path).catch_up()


def test_a_database_that_is_locked_is_tried_again(store: EventStore, path: Path) -> None:
    place_orders(store, "Ada")
    other = sqlite3.connect(path, check_same_thread=False)

    def connect() -> sqlite3.Connection:
        return sqlite3.connect(path, timeout=0)

    with ProjectionRunner(counting_orders(), store, connect, attempts=1) as runner:
        runner.wait_for(0)
        other.execute("BEGIN IMMEDIATE")
        appended = place_orders(store, "Ada")
        error = wait_for("an error", lambda: runner.progress.error)
        assert "locked" in str(error)
        other.rollback()
        runner.wait_for(appended)
        assert runner.progress.error is None
    other.close()
    assert orders_in(path) == {"Ada": 2}


def fill(db: sqlite3.Connection) -> None:
    db.execute("PRAGMA max_page_count = 1")
    try:
        db.execute("INSERT INTO orders_by_customer_v1 VALUES (?, 1)", ["x" * 100_000])
    finally:
        db.execute("PRAGMA max_page_count = 1000000")


def write_read_only(db: sqlite3.Connection) -> None:
    db.execute("PRAGMA query_only = ON")
    try:
        db.execute("DELETE FROM orders_by_customer_v1")
    finally:
        db.execute("PRAGMA query_only = OFF")


def interrupt(db: sqlite3.Connection) -> None:
    db.set_progress_handler(lambda: 1, 1)
    try:
        db.execute("DELETE FROM orders_by_customer_v1")
    finally:
        db.set_progress_handler(None, 1)


def raise_as(way: str, failure: Callable[[Any], None], db: Any) -> None:
    try:
        failure(db)
    except sqlite3.Error as error:
        if way == "itself":
            raise
        if way == "context":
            raise ValueError from None
        caught = error
    if way == "cause":
        raise ValueError from caught
    raise ValueError(caught) if way == "argument" else ExceptionGroup("", [KeyError(), caught])


@pytest.mark.parametrize("way", ["itself", "context", "cause", "argument", "group"])
@pytest.mark.parametrize("failure", [fill, write_read_only, interrupt])
@pytest.mark.parametrize("is_connection", [False, True])
def test_a_failure_of_the_database_is_no_attempt_however_it_is_raised(
    store: EventStore, path: Path, failure: Callable[[Any], None], way: str, is_connection: bool
) -> None:
    failures = [failure] * 3
    projection = counting_orders(
        before=lambda _, db: failures and raise_as(way, failures.pop(), db)
    )
    place_orders(store, "Ada", "Ada")
    with closing(sqlite3.connect(path)) as connection:
        database = connection if is_connection else path
        ProjectionRunner(projection, store, database, attempts=1, set_aside=True).catch_up()
    assert (failures, orders_in(path)) == ([], {"Ada": 2})


def test_only_catch_up_gives_up_a_database_that_keeps_failing(
    store: EventStore, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorumlog.projections.projection_loop._FAILURES_OF_JOB", 3)
    failures = [write_read_only] * 20
    projection = counting_orders(before=lambda _, db: failures and failures.pop()(db))
    appended = place_orders(store, "Ada")
    with pytest.raises(sqlite3.OperationalError, match="readonly"):
        ProjectionRunner(projection, store, path, attempts=1, set_aside=True).catch_up()
    assert len(failures) == 16
    with ProjectionRunner(projection, store, path) as runner:
        runner.wait_for(appended)
    assert (failures, orders_in(path)) == ([], {"Ada": 1})


def test_a_database_that_is_full_at_the_commit_is_no_attempt(store: EventStore, path: Path) -> None:
    projection, pages = Projection("notes"), [1_000_000, 1, 1]

    class Note(declarative_base()):
        __tablename__ = projection.table("notes", "id INTEGER PRIMARY KEY, text TEXT")
        id, text = Column(Integer, primary_key=True), Column(Text)

    @projection.on("order-placed")
    def add(_: Event, session: Session) -> None:
        session.connection().exec_driver_sql(f"PRAGMA max_page_count = {pages.pop()}")
        session.add(Note(text="x" * 100_000))

    engine = create_engine(f"sqlite:///{path}")
    place_orders(store, "Ada")
    ProjectionRunner(projection, store, sessionmaker(engine), attempts=1).catch_up()
    with Session(engine) as session:
        assert (pages, session.query(Note).count()) == ([], 1)
    engine.dispose()


def test_an_error_that_the_program_handles_meanwhile_is_no_cause(
    store: EventStore, path: Path
) -> None:
    place_orders(store, "Eve")
    try:
        raise sqlite3.OperationalError("database is locked")
    except sqlite3.OperationalError:
        with pytest.raises(ProjectionFailed):
            ProjectionRunner(counting_orders(before=failing("Eve")), store, path).catch_up()


def test_a_failure_of_the_database_is_no_attempt_of_a_retry(store: EventStore, path: Path) -> None:
    place_orders(store, "Eve")
    projection = counting_orders(before=failing("Eve"))
    ProjectionRunner(projection, store, path, set_aside=True, attempts=1).catch_up()
    with ReadModel(counting_orders(before=lambda _, db: fill(db)), path) as model:
        before = model.failed_events()
        with pytest.raises(sqlite3.OperationalError, match="full"):
            model.retry(next(store.read_all()))
        assert model.failed_events() == before


@pytest.mark.parametrize("is_freed", [True, False])
def test_a_runner_that_starts_waits_some_time_for_a_locked_database(
    store: EventStore, path: Path, is_freed: bool
) -> None:
    connections: list[sqlite3.Connection] = []

    def connect() -> sqlite3.Connection:
        if is_freed and len(connections) == 3:
            other.rollback()
        connections.append(sqlite3.connect(path, timeout=0))
        return connections[-1]

    runner = ProjectionRunner(counting_orders(), store, connect)
    with closing(sqlite3.connect(path)) as other:
        other.execute("BEGIN EXCLUSIVE")
        if is_freed:
            runner.catch_up()
        else:
            with pytest.raises(sqlite3.OperationalError, match="locked"):
                runner.catch_up()
    assert len(connections) == (4 if is_freed else 8)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(20))
def test_random_failures_and_restarts_neither_lose_nor_repeat_events(
    store: EventStore, path: Path, seed: int
) -> None:
    rng = random.Random(seed)
    customers = [rng.choice(["Ada", "Bob", "Eve"]) for _ in range(rng.randrange(1, 400))]
    broken = {at for at in range(len(customers)) if rng.random() < 0.05}

    def disturb(event: Event, _: object) -> None:
        if event.position in broken or rng.random() < 0.02:
            raise ValueError
        if rng.random() < 0.005:
            raise KeyboardInterrupt

    projection = counting_orders(before=disturb)
    while customers:
        count = rng.randrange(1, 100)
        place_orders(store, *customers[:count])
        del customers[:count]
        try:
            ProjectionRunner(projection, store, path, set_aside=True).catch_up()
        except KeyboardInterrupt:
            continue
    projection = counting_orders(before=lambda event, _: 1 / (event.position not in broken))
    ProjectionRunner(projection, store, path, set_aside=True).catch_up()
    with ReadModel(projection, path) as model:
        failed = {event.position for event in model.failed_events()}
    assert broken <= failed
    applied = Counter(
        event.data["customer"] for event in store.read_all() if event.position not in failed
    )
    assert orders_in(path) == applied


def test_the_data_of_a_type_that_is_not_json_is_a_failure_of_its_event(
    store: EventStore, path: Path
) -> None:
    store.append("orders", NewEvent(["no", "dict"], "order-placed"))
    with pytest.raises(ProjectionFailed, match="TypeError"):
        ProjectionRunner(counting_orders(), store, path).catch_up()


def test_an_outage_that_a_handler_meets_uses_no_attempt(store: EventStore, path: Path) -> None:
    errors = [Unavailable("no leader")] * 3

    def call_cluster(event: Event, db: Any) -> None:
        if errors:
            raise errors.pop()

    projection = counting_orders(before=call_cluster)
    with ProjectionRunner(projection, store, path, attempts=1, set_aside=True) as runner:
        runner.wait_for(place_orders(store, "Ada"))
    assert orders_in(path) == {"Ada": 1}


def test_a_repeated_handler_gets_the_data_as_it_is_stored(store: EventStore, path: Path) -> None:
    totals = Projection("totals")
    table = totals.table("totals", "total INTEGER")
    fail_once = failing("Eve", times=1)

    @totals.on("paid")
    def add(event: Event, db: sqlite3.Connection) -> None:
        event.data["total"] -= 10
        db.execute(f"INSERT INTO {table} VALUES (?)", [event.data["total"]])
        fail_once(event, db)

    for customer in ("Ada", "Bob", "Eve"):
        store.append(customer, NewEvent({"customer": customer, "total": 100}, "paid"))
    ProjectionRunner(totals, store, path).catch_up()
    with closing(sqlite3.connect(path)) as database:
        assert database.execute("SELECT total FROM totals").fetchall() == [(90,)] * 3
