"""Read models: how fast events are applied to a table in SQLite."""

import shutil
import sqlite3
import statistics
import time
from pathlib import Path
from typing import Final

import quorumlog
from bench.figures import Figure, Scale, in_turns, median_ratio
from quorumlog.eventstore import Event, EventStore, NewEvent
from quorumlog.projections import Projection, ProjectionRunner

_EVENTS: Final = 500_000
_EVENTS_PER_APPEND: Final = 1_000
_CUSTOMERS: Final = 1_000
_COLUMNS: Final = "customer TEXT PRIMARY KEY, orders INTEGER NOT NULL"
_UPSERT: Final = "VALUES (?, 1) ON CONFLICT (customer) DO UPDATE SET orders = orders + 1"


def measure_projections(directory: Path, scale: Scale) -> Figure:
    count = scale.count(_EVENTS, _EVENTS_PER_APPEND)
    path = directory / "projected"
    with quorumlog.open_event_store(path / "events", fsync="never") as store:
        for begin in range(0, count, _EVENTS_PER_APPEND):
            numbers = range(begin, begin + _EVENTS_PER_APPEND)
            store.append(
                f"order-{begin}",
                *(NewEvent({"customer": _customer(number)}, "placed") for number in numbers),
            )
        projected, bare = in_turns(
            scale.repeats,
            lambda: count / _seconds_to_project(store, path / "views.db"),
            lambda: count / _seconds_to_write(count, path / "bare.db"),
        )
    shutil.rmtree(path)
    return Figure(
        "Projection into SQLite",
        f"{count:,} events with JSON, one upsert each into a table of {_CUSTOMERS:,} rows",
        f"{statistics.median(projected):,.0f} events/s",
        f"{median_ratio(projected, bare):.2f} x the same upserts without events "
        f"({statistics.median(bare):,.0f} a second)",
        "150,000 events/s",
    )


def _customer(number: int) -> str:
    return f"customer-{number % _CUSTOMERS}"


def _seconds_to_project(store: EventStore, path: Path) -> float:
    projection = Projection("orders")
    upsert = f"INSERT INTO {projection.table('orders', _COLUMNS)} {_UPSERT}"

    @projection.on("placed")
    def count(event: Event, db: sqlite3.Connection) -> None:
        db.execute(upsert, [event.data["customer"]])

    begin_s = time.perf_counter()
    ProjectionRunner(projection, store, path).catch_up()
    elapsed_s = time.perf_counter() - begin_s
    _remove(path)
    return elapsed_s


def _seconds_to_write(count: int, path: Path) -> float:
    connection = sqlite3.connect(path, isolation_level=None)
    connection.execute("PRAGMA journal_mode=WAL")
    connection.execute(f"CREATE TABLE orders ({_COLUMNS})")
    begin_s = time.perf_counter()
    connection.execute("BEGIN")
    for number in range(count):
        connection.execute(f"INSERT INTO orders {_UPSERT}", [_customer(number)])
    connection.execute("COMMIT")
    elapsed_s = time.perf_counter() - begin_s
    connection.close()
    _remove(path)
    return elapsed_s


def _remove(database: Path) -> None:
    for file in database.parent.glob(f"{database.name}*"):
        file.unlink()
