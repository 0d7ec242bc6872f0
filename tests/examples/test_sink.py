"""examples/sink.py."""

import sqlite3
from contextlib import closing

import pytest

import quorumlog
from examples import sink


def test_orders_survive_a_database_failure_and_only_bad_ones_become_dead_letters():
    def run():
        with client.consumer("orders", group="g", codec=quorumlog.JSON, follow=False) as consumer:
            sink.copy(consumer, database)

    bad = [b"not JSON", b"{}"]
    with quorumlog.connect("memory:") as client, closing(sqlite3.connect(":memory:")) as database:
        client.create_topic("orders")
        run()
        with client.producer("orders") as producer:
            producer.send_many([b'{"id": "a", "cents": 1}', *bad, b'{"id": "b", "cents": 2}'])
        database.execute("PRAGMA query_only = ON")
        with pytest.raises(SystemExit, match="cannot write"):
            run()
        database.execute("PRAGMA query_only = OFF")
        run()
        assert database.execute("SELECT * FROM orders").fetchall() == [("a", 1), ("b", 2)]
        with client.consumer("bad-orders", follow=False) as dead_letters:
            assert [record.value for record in dead_letters] == bad
