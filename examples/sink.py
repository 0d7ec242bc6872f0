"""Copies a topic of JSON orders into SQLite, with one transaction for each batch.

    quorumlog topic create orders
    echo '{"id": "order-1", "cents": 250}' | quorumlog produce orders
    python -m examples.sink orders.db

A batch is committed in the group only after the database has it. A crash between the two repeats
the batch, which replaces its own rows. Records that are not orders go to the topic ``bad-orders``.
"""

import signal
import sqlite3
import sys
from contextlib import closing
from typing import Any

import quorumlog


def copy(consumer: quorumlog.Consumer[Any], database: sqlite3.Connection) -> None:
    def write(records: list[quorumlog.ConsumedRecord[Any]]) -> None:
        rows = [(record.value["id"], record.value["cents"]) for record in records]
        try:
            with database:
                database.executemany("INSERT OR REPLACE INTO orders VALUES (?, ?)", rows)
        except (sqlite3.IntegrityError, sqlite3.DataError, sqlite3.ProgrammingError):
            raise  # a value is missing, too large, or of a type that SQLite lacks
        except sqlite3.DatabaseError as error:
            # A full disk, or a locked or corrupt file, must not turn good orders into dead letters.
            raise quorumlog.RetryLater(f"cannot write to the database: {error}") from error

    database.execute("CREATE TABLE IF NOT EXISTS orders (id TEXT NOT NULL PRIMARY KEY, cents INT)")
    consumer.work(write, batch_size=500, dead_letter_topic="bad-orders")


def main(path: str) -> None:
    with (
        closing(sqlite3.connect(path)) as database,
        quorumlog.connect() as client,
        client.consumer("orders", group="sink", codec=quorumlog.JSON) as consumer,
    ):
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda *_: consumer.stop())
        copy(consumer, database)


if __name__ == "__main__":
    main(sys.argv[1])
