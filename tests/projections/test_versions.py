"""A new version is built beside the present one, and replaces it at one moment."""

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from projections.read_models import counting_orders, orders_in, place_orders
from quorumlog import NotFound, ProjectionFailed, ProjectionReplaced, open_event_store
from quorumlog.eventstore import Event, EventStore
from quorumlog.projections import Projection, ProjectionRunner, ReadModel
from quorumlog.projections.projection_loop import ProjectionLoop
from quorumlog.projections.session import Session
from support.waiting import wait_for


def tables_in(path: Path) -> set[str]:
    connection = sqlite3.connect(path)
    try:
        rows = connection.execute("SELECT name FROM sqlite_schema WHERE type != 'index'")
        return {name for (name,) in rows if not name.startswith("quorumlog")}
    finally:
        connection.close()


def test_readers_see_the_earlier_version_until_the_new_one_has_caught_up(
    store: EventStore, path: Path
) -> None:
    place_orders(store, *["Ada"] * 300)
    with ProjectionRunner(counting_orders(), store, path) as earlier:
        earlier.wait_for(299)
        seen = []

        def look(event: Event, _: object) -> None:
            if event.position % 100 == 99:
                seen.append((orders_in(path)["Ada"], runner.progress.state))

        runner = ProjectionRunner(counting_orders(2, before=look), store, path)
        runner.catch_up()
        assert seen == [(300, "building")] * 3
        assert orders_in(path) == {"Ada": 300}
        with pytest.raises(ProjectionReplaced, match="replaced by version 2"):
            earlier.wait_for(place_orders(store, "Ada"))
    assert tables_in(path) == {"orders_by_customer", "orders_by_customer_v2"}


def test_the_new_version_never_takes_readers_back(
    store: EventStore, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    take_over, seen = ProjectionLoop.take_over, []

    def take_over_later(
        projection_loop: ProjectionLoop, session: Session, **options: Any
    ) -> int | None:
        """The earlier version applies another event after the new one has caught up."""
        if session.status == "live":
            return None
        if len(seen) < 3:
            place_orders(store, "Ada")
            ProjectionRunner(counting_orders(), store, path).catch_up()
        ahead = take_over(projection_loop, session, **options)
        seen.append((orders_in(path)["Ada"], ahead))
        return ahead

    place_orders(store, "Ada")
    ProjectionRunner(counting_orders(), store, path).catch_up()
    monkeypatch.setattr(ProjectionLoop, "take_over", take_over_later)
    ProjectionRunner(counting_orders(2), store, path).catch_up()
    assert seen == [(2, 2), (3, 3), (4, 4), (4, None)]


def test_an_interrupted_build_continues(store: EventStore, path: Path) -> None:
    place_orders(store, *["Ada"] * 250, "Eve")
    ProjectionRunner(counting_orders(), store, path).catch_up()
    applied = []

    def fail_at_eve(event: Event, _: object) -> None:
        applied.append(event.position)
        if event.data["customer"] == "Eve":
            raise ValueError

    with pytest.raises(ProjectionFailed):
        ProjectionRunner(counting_orders(2, before=fail_at_eve), store, path, attempts=1).catch_up()
    assert orders_in(path, "orders_by_customer_v2") == {"Ada": 250}
    with ReadModel(counting_orders(), path) as model:
        assert [(row.version, row.status, row.position) for row in model.versions()] == [
            (1, "live", 251),
            (2, "building", 250),
        ]
    applied.clear()
    projection = counting_orders(2, before=lambda event, _: applied.append(event.position))
    ProjectionRunner(projection, store, path).catch_up()
    assert applied == [250]
    assert orders_in(path) == {"Ada": 250, "Eve": 1}


def test_the_tables_of_the_earlier_version_can_be_kept_and_dropped_later(
    store: EventStore, path: Path
) -> None:
    place_orders(store, "Ada")
    ProjectionRunner(counting_orders(), store, path).catch_up()
    ProjectionRunner(counting_orders(2), store, path, keep_replaced=True).catch_up()
    assert orders_in(path, "orders_by_customer_v1") == {"Ada": 1}
    with pytest.raises(ProjectionReplaced, match="run them as version 3"):
        ProjectionRunner(counting_orders(), store, path).start()
    with ReadModel(counting_orders(2), path) as model:
        model.drop_version(1)
        with pytest.raises(NotFound, match="no version 1"):
            model.drop_version(1)
    assert tables_in(path) == {"orders_by_customer", "orders_by_customer_v2"}
    # An older version is refused, also if nothing is stored about it.
    with pytest.raises(ProjectionReplaced):
        ProjectionRunner(counting_orders(), store, path).start()


@pytest.mark.parametrize("is_needed", [False, True])
def test_tables_with_foreign_keys_are_deleted_unless_the_program_refers_to_them(
    store: EventStore, path: Path, is_needed: bool
) -> None:
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute("PRAGMA foreign_keys = ON")
        for version in (1, 2):
            projection = Projection("shop", version=version)
            parent = projection.table("parent", "id INTEGER PRIMARY KEY")
            child = projection.table("child", f"id INTEGER REFERENCES {parent}")
            ProjectionRunner(projection, store, connection).catch_up()
            tables = [parent, child]
            if is_needed and version == 1:
                connection.execute("CREATE TABLE notes (id INTEGER REFERENCES Parent_v1)")
                tables.append("notes")
            for table in tables:
                connection.execute(f"INSERT INTO {table} VALUES (1)")
    assert ("parent_v1" in tables_in(path)) == is_needed


def test_a_dropped_version_is_built_again_by_its_runner(store: EventStore, path: Path) -> None:
    with ProjectionRunner(counting_orders(), store, path) as runner:
        runner.wait_for(place_orders(store, "Ada", "Ada"))
        with ReadModel(counting_orders(), path) as model:
            model.drop_version(1)
        runner.wait_for(place_orders(store, "Ada"))
        assert orders_in(path) == {"Ada": 3}


def test_a_runner_without_new_events_notices_that_its_version_was_dropped(
    store: EventStore, path: Path
) -> None:
    with ProjectionRunner(counting_orders(), store, path) as runner:
        runner.wait_for(place_orders(store, "Ada", "Ada"))
        with ReadModel(counting_orders(), path) as model:
            model.drop_version(1)
        wait_for("the new tables", lambda: tables_in(path) and orders_in(path) == {"Ada": 2})


def test_a_runner_without_new_events_ends_when_its_version_was_replaced(
    store: EventStore, path: Path
) -> None:
    place_orders(store, "Ada")
    with ProjectionRunner(counting_orders(), store, path) as earlier:
        earlier.wait_for(0)
        ProjectionRunner(counting_orders(2), store, path).catch_up()
        with pytest.raises(ProjectionReplaced):
            earlier.wait_for(1, timeout_s=20)


def test_a_new_version_can_have_other_tables(store: EventStore, path: Path) -> None:
    place_orders(store, "Ada", "Bob")
    ProjectionRunner(counting_orders(), store, path).catch_up()
    projection = Projection("orders", version=2)
    table = projection.table("total", "orders INTEGER")

    @projection.setup
    def insert(db: sqlite3.Connection) -> None:
        db.execute(f"CREATE INDEX {table}_orders ON {table} (orders)")
        db.execute(f"INSERT INTO {table} VALUES (0)")

    @projection.on("order-placed")
    def count(_: Event, db: sqlite3.Connection) -> None:
        db.execute(f"UPDATE {table} SET orders = orders + 1")

    ProjectionRunner(projection, store, path).catch_up()
    assert tables_in(path) == {"total", "total_v2"}


def test_a_version_replaces_one_whose_events_the_store_has_lost(
    store: EventStore, path: Path
) -> None:
    place_orders(store, "Ada", "Ada")
    ProjectionRunner(counting_orders(), store, path).catch_up()
    with open_event_store(None) as restored:
        place_orders(restored, "Bob")
        ProjectionRunner(counting_orders(2), restored, path).catch_up()
    assert orders_in(path) == {"Bob": 1}
