"""Both sides of the comparison with SQLite do the same work."""

import json
import sqlite3
from contextlib import closing

import pytest

import quorumlog
from bench.commands import Work, create_database, on_directory, on_sqlite

pytestmark = pytest.mark.slow


def test_the_directory_and_sqlite_store_the_same_events(tmp_path):
    directory, database = tmp_path / "data", tmp_path / "events.db"
    create_database(database)
    with quorumlog.connect(directory) as client:
        for work in Work:
            for opener, path in (on_directory, directory), (on_sqlite, database):
                with opener(path, work) as command:
                    for account in "abab":
                        command(f"{work.value} {account}")
        events = list(client.event_store("accounts").read_all())
    with closing(sqlite3.connect(database)) as connection:
        rows = connection.execute("SELECT stream, version, type, data FROM events").fetchall()
    assert len(events) == 4 * len(Work)
    assert [(each.stream, each.version, each.type, each.data) for each in events] == [
        (stream, version, kind, json.loads(data)) for stream, version, kind, data in rows
    ]
