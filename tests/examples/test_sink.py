"""examples/sink.py."""

import sqlite3
from contextlib import closing

import quorumlog
from examples import sink


class Recovering(sqlite3.Connection):
    """It becomes writable after it has refused a write."""

    def executemany(self, *arguments):
        try:
            return super().executemany(*arguments)
        finally:
            self.execute("PRAGMA query_only = OFF")


def test_orders_survive_a_database_failure_and_only_bad_ones_become_dead_letters():
    def run():
        with client.consumer("orders", group="g", codec=quorumlog.JSON, follow=False) as consumer:
            sink.copy(consumer, database)

    bad = [b"not JSON", b"{}"]
    with quorumlog.connect("memory:") as client, closing(Recovering(":memory:")) as database:
        client.create_topic("orders")
        run()
        with client.producer("orders") as producer:
            producer.send_many([b'{"id": "a", "cents": 1}', *bad, b'{"id": "b", "cents": 2}'])
        database.execute("PRAGMA query_only = ON")
        run()
        assert database.execute("SELECT * FROM orders").fetchall() == [("a", 1), ("b", 2)]
        with client.consumer("bad-orders", follow=False) as dead_letters:
            assert [record.value for record in dead_letters] == bad


def test_a_corrupt_database_makes_no_dead_letters(tmp_path):
    class Stopping(sqlite3.Connection):
        def executemany(self, *arguments):
            consumer.stop()
            return super().executemany(*arguments)

    path = tmp_path / "orders.db"
    with closing(sqlite3.connect(path)) as database:
        database.execute("CREATE TABLE orders (id TEXT NOT NULL PRIMARY KEY, cents INT)")
    path.write_bytes(path.read_bytes()[:4096].ljust(path.stat().st_size, b"\xff"))
    with quorumlog.connect("memory:") as client, closing(Stopping(path)) as database:
        client.create_topic("orders")
        with client.producer("orders") as producer:
            producer.send(b'{"id": "a", "cents": 1}')
        with client.consumer("orders", group="g", codec=quorumlog.JSON) as consumer:
            sink.copy(consumer, database)
        info = client.group("g").describe()
        assert (info.lag, info.dead_letters) == (1, {"orders": 0})
