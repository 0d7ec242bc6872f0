"""The projection, a process that counts the sold seats of each show in SQLite."""

import sqlite3
from contextlib import closing, suppress
from typing import Final

import quorumlog
from quorumlog.eventstore import Event
from quorumlog.projections import Projection, ProjectionRunner

TOPIC: Final = "tickets"
SEAT_SOLD: Final = "seat-sold"
DATABASE: Final = "sales.db"

projection = Projection("sales")
table = projection.table("sales", "show TEXT PRIMARY KEY, seats INTEGER")


@projection.on(SEAT_SOLD)
def count(event: Event, db: sqlite3.Connection) -> None:
    db.execute(
        f"INSERT INTO {table} VALUES (?, 1) ON CONFLICT (show) DO UPDATE SET seats = seats + 1",
        [event.data["show"]],
    )


def seats_by_show() -> dict[str, int]:
    """The result is empty before the first start of the projection."""
    with closing(sqlite3.connect(DATABASE)) as db:
        exists = db.execute("SELECT 1 FROM sqlite_master WHERE name = 'sales'").fetchone()
        return dict(db.execute("SELECT show, seats FROM sales")) if exists else {}


if __name__ == "__main__":
    with suppress(KeyboardInterrupt), quorumlog.connect() as client:
        ProjectionRunner(projection, client.event_store(TOPIC), DATABASE).run()
