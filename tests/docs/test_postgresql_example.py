"""The handler in "Failures" of the guide blames a record only for its own faults, in PostgreSQL."""

import json
import os
import random
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace

import pytest

from docs.examples import ROOT, examples
from quorumlog import ConsumedRecord, RetryLater
from quorumlog.testing import Cluster
from quorumlog.testing.ports import HOST
from support.database_servers import postgresql, server_directory
from support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

[PROGRAM] = (
    each.content
    for each in examples(ROOT / "docs/guides/producing-and-consuming.md")
    if "import psycopg" in each.content
)
TABLE = """CREATE TABLE sales (
    partition int, record bigint, item text UNIQUE CHECK (item <> ''), number serial,
    PRIMARY KEY (partition, record))"""
BAD_VALUES = {
    "above the limit of a B-tree": {"item": random.Random(1).randbytes(2000).hex()},
    "above the limit of any index": {"item": random.Random(1).randbytes(20_000).hex()},
    "against a constraint": {"item": ""},
    "NUL": {"item": "a\0b"},
    "half a surrogate pair": {"item": "\ud800"},
    "an object": {"item": {}},
    "no item": {},
}


class Shop:
    """The database of the example, and its handler."""

    def __init__(self, server, directory):
        self.server, self.files = server, directory / "data"
        definitions, _, _ = PROGRAM.partition("\nwith (")
        names = {}
        exec(definitions, names)
        self._store = names["store"]

    def connect(self, **options):
        return self.server.connect(dbname="shop", **options)

    def execute(self, statement):
        with self.connect(autocommit=True) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else None

    def set(self, setting):
        self.server.execute(f"ALTER DATABASE shop {setting}")

    def store(self, *values):
        values = values or [{"item": f"item {offset}"} for offset in range(3)]
        self._store([ConsumedRecord(n, v, None, {}, 0, "sales", 0) for n, v in enumerate(values)])

    def is_postponed(self, cause):
        with pytest.raises(RetryLater, match=cause):
            self.store()

    def works(self):
        self.store()
        assert self.execute("SELECT record FROM sales ORDER BY 1") == [(0,), (1,), (2,)]

    def holding(self, offset):
        """A transaction that has inserted this row."""
        connection = self.connect(options="-c deadlock_timeout=1h")
        connection.execute(f"INSERT INTO sales VALUES (0, {offset})")
        return closing(connection)

    def wait_for_waiters(self, count):
        query = "SELECT 1 FROM pg_locks WHERE NOT granted"
        wait_for("blocked statements", lambda: len(self.execute(query)) == count)

    def as_standby(self):
        """Returns the server, which is restarted as a read-only standby."""
        self.server.stop()
        (self.files / "standby.signal").touch()
        standby = replace(self.server, _when_ready="ready to accept read-only connections")
        standby.start()
        return standby


@pytest.fixture(scope="module")
def server():
    with server_directory() as directory, postgresql(directory) as server:
        yield server, directory


@pytest.fixture
def shop(server, monkeypatch):
    server, directory = server
    server.start()
    with server.connect(autocommit=True) as connection:
        connection.execute("DROP DATABASE IF EXISTS shop (FORCE)")
        connection.execute("CREATE DATABASE shop")
    for name, value in {"PGHOST": HOST, "PGPORT": server.port, "PGUSER": server.user}.items():
        monkeypatch.setenv(name, str(value))
    shop = Shop(server, directory)
    shop.execute(TABLE)
    return shop


@pytest.mark.parametrize("fault", BAD_VALUES)
def test_a_bad_record_is_not_postponed(shop, fault):
    with pytest.raises(Exception) as raised:  # noqa: PT011  # each of them uses an attempt
        shop.store({"item": "good"}, BAD_VALUES[fault])
    assert not isinstance(raised.value, RetryLater)
    shop.works()


@pytest.mark.parametrize(
    ("fault", "repair", "cause"),
    [
        ("ALTER TABLE sales RENAME TO old", "ALTER TABLE old RENAME TO sales", "UndefinedTable"),
        (
            "SELECT setval('sales_number_seq', 2147483647)",
            "ALTER SEQUENCE sales_number_seq RESTART",
            "SequenceGeneratorLimitExceeded",
        ),
        (
            # The error of a server that refuses writes to avoid a wraparound of transaction ids.
            "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS"
            " 'BEGIN RAISE program_limit_exceeded; END';"
            "CREATE TRIGGER refusal BEFORE INSERT ON sales EXECUTE FUNCTION refuse()",
            "DROP TRIGGER refusal ON sales",
            "ProgramLimitExceeded",
        ),
    ],
)
def test_a_fault_of_the_schema_is_postponed(shop, fault, repair, cause):
    shop.execute(fault)
    shop.is_postponed(cause)
    shop.execute(repair)
    shop.works()


def test_a_missing_permission_is_postponed(shop, monkeypatch):
    monkeypatch.setenv("PGUSER", "clerk")
    shop.is_postponed("OperationalError")
    shop.execute("CREATE USER clerk")
    shop.is_postponed("InsufficientPrivilege")
    shop.execute("GRANT ALL ON sales, sales_number_seq TO clerk")
    shop.works()


@pytest.mark.parametrize(
    ("setting", "cause"),
    [
        ("default_transaction_read_only = on", "ReadOnlySqlTransaction"),
        ("lock_timeout = 50", "LockNotAvailable"),
        ("statement_timeout = 500", "QueryCanceled"),
    ],
)
def test_a_read_only_transaction_and_timeouts_are_postponed(shop, setting, cause):
    with shop.holding(1):
        shop.set(f"SET {setting}")
        shop.is_postponed(cause)
    shop.set("RESET ALL")
    shop.works()


def test_a_deadlock_is_postponed(shop):
    with ThreadPoolExecutor() as threads, shop.holding(1) as gate, shop.holding(2) as other:
        storing = threads.submit(shop.is_postponed, "DeadlockDetected")
        shop.wait_for_waiters(1)
        inserting = threads.submit(other.execute, "INSERT INTO sales VALUES (0, 0)")
        shop.wait_for_waiters(2)
        gate.rollback()
        storing.result()
        inserting.result()
    shop.works()


def test_a_serialization_failure_is_postponed(shop):
    shop.set("SET default_transaction_isolation = serializable")
    with ThreadPoolExecutor() as threads, shop.holding(1) as other:
        storing = threads.submit(shop.is_postponed, "SerializationFailure")
        shop.wait_for_waiters(1)
        other.commit()
        storing.result()
    shop.works()


def test_a_connection_that_ends_amid_a_batch_is_postponed(shop):
    with ThreadPoolExecutor() as threads, shop.holding(1):
        storing = threads.submit(shop.is_postponed, "AdminShutdown|OperationalError")
        shop.wait_for_waiters(1)
        shop.execute("SELECT pg_terminate_backend(pid) FROM pg_locks WHERE NOT granted")
        storing.result()
    shop.works()


def test_a_full_disk_is_postponed(shop):
    [(path,)] = shop.execute("SELECT pg_relation_filepath('sales')")
    file = shop.files / path
    aside = file.rename(file.with_suffix(".aside"))
    file.symlink_to("/dev/full")
    try:
        shop.is_postponed("DiskFull")
    finally:
        aside.replace(file)
    shop.works()


def test_the_program_gets_through_a_failover_and_gives_up_only_bad_records(shop, tmp_path):
    values = [{"item": f"item {number}"} for number in range(20)]
    values[5:5] = BAD_VALUES.values()
    bad_offsets = list(range(5, 5 + len(BAD_VALUES)))
    with Cluster(nodes=1, directory=tmp_path) as cluster, cluster.client() as client:
        client.create_topic("sales")
        with client.producer("sales") as producer:
            producer.send_many(json.dumps(each).encode() for each in values)
        shop.server.stop()
        shop.is_postponed("OperationalError")
        standby = shop.as_standby()
        environment = os.environ | {"QUORUMLOG_SERVER": cluster.servers[0]}
        with subprocess.Popen([sys.executable, "-c", PROGRAM], env=environment) as program:
            try:
                shop.is_postponed("ReadOnlySqlTransaction")
                log = shop.files.parent / "output"
                wait_for("its attempts", lambda: log.read_text().count("cannot execute") > 2, 60)
                shop.execute("SELECT pg_promote()")
                wait_for("all records", lambda: not client.group("store").describe().lag, 120)
                stored = shop.execute("SELECT record FROM sales ORDER BY 1")
            finally:
                program.kill()
                standby.stop()
        assert [at for (at,) in stored] == [n for n in range(len(values)) if n not in bad_offsets]
        letters = client.group("store").dead_letters("sales")
        assert sorted(each.record.offset for each in letters) == bad_offsets
