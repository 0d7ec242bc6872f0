"""An event store as a table in SQLite."""

import json
import sqlite3
import time
from collections.abc import Iterable
from itertools import chain
from pathlib import Path
from typing import Any
from uuid import uuid4

from bench.stores.commands import TYPE, event_data, history


class SqliteTable:
    def __init__(self, path: Path, streams: int) -> None:
        """Create the table, with the history of ``streams`` streams."""
        self._database = sqlite3.connect(path)
        self._database.executescript(
            "PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL; PRAGMA mmap_size=1000000000;"
            "CREATE TABLE events (position INTEGER PRIMARY KEY, stream, version, type, id UNIQUE,"
            " time, data, UNIQUE (stream, version))"
        )
        self.append(chain.from_iterable(history(streams)))
        self._database.execute("PRAGMA wal_checkpoint(RESTART)")

    def append(self, events: Iterable[tuple[str, int]]) -> None:
        rows = (
            (stream, version, TYPE, uuid4().bytes, time.time(), json.dumps(event_data()))
            for stream, version in events
        )
        with self._database:
            self._database.executemany("INSERT INTO events VALUES (NULL, ?, ?, ?, ?, ?, ?)", rows)

    def load(self, stream: str) -> list[Any]:
        query = "SELECT * FROM events WHERE stream = ? ORDER BY version"
        return [json.loads(row[-1]) for row in self._database.execute(query, (stream,))]

    def close(self) -> None:
        self._database.close()
