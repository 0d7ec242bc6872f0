"""All sides of the comparisons with SQLite do the same work."""

import json
import sqlite3
from contextlib import closing
from functools import partial

import pytest

import quorumlog
from bench.commands import (
    ColdRound,
    Work,
    create_database,
    new_streams,
    on_directory,
    on_eventsourcing,
    on_sqlite,
)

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


def test_the_directory_and_eventsourcing_get_streams_of_the_same_lengths(tmp_path):
    directory, database, streams = tmp_path / "data", tmp_path / "events.db", new_streams(8)
    on_exclusive = partial(on_directory, exclusive=True)
    for opener, path in (on_exclusive, directory), (on_eventsourcing, database):
        cold = ColdRound(opener, path, streams)
        cold.fill(rounds=3)
        for _ in range(3):
            cold.run()
    with quorumlog.connect(directory, exclusive=True) as client:
        own = [len(client.event_store("accounts").load(each)) for each in streams]
    query = "SELECT count(*) FROM stored_events WHERE originator_id = ?"
    with closing(sqlite3.connect(database)) as connection:
        peer = [connection.execute(query, [each]).fetchone()[0] for each in streams]
        assert connection.execute("PRAGMA journal_mode").fetchone() == ("wal",)
        assert connection.execute("PRAGMA synchronous").fetchone() == (2,)  # FULL is the default
    assert own == peer == list(range(3, 11))
