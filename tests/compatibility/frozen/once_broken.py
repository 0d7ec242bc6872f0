"""Programs of a release that a later change has broken. Each name begins with that release.

They use only what is public, and are never adapted: if one fails, fix the product.
"""

import asyncio
import itertools
import random
import sqlite3
import threading
import warnings
from contextlib import closing
from datetime import date

import pyarrow as pa
import pytest
import sqlalchemy
import yaml

import quorumlog
from quorumlog.discovery import Gossip
from quorumlog.errors import ConfigError
from quorumlog.eventstore import NewEvent, SqliteSubjectKeys
from quorumlog.projections import Projection, ProjectionRunner

# Later releases may advise a better way.
pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::RuntimeWarning")


@pytest.fixture
def client():
    """The topic ``in`` has two batches of five records."""
    with quorumlog.connect("memory:once-broken") as client:
        client.create_topic("in")
        for offset in (0, 5):
            client.append_at("in", 0, offset, [b"1"] * 5)
        yield client


@pytest.fixture
def store(tmp_path):
    with quorumlog.open_event_store(tmp_path / "events") as store:
        store.append("a", NewEvent(0, "first"))
        yield store


def committed(client):
    return client.group("g").describe().partitions[0].position


def count(state, event):
    return state + 1


def check_retry(store, take):
    """A command whose first attempt is overtaken stores a value that a later attempt has taken."""

    def decide(state):
        if not taken:
            store.append("a", NewEvent(0, "other"))
        taken.append(take())
        return NewEvent(taken[-1], "own")

    taken = []
    store.aggregates(int, count, version=1).execute("a", decide)
    events = store.load("a").events
    assert [event.type for event in events] == ["first", "other", "own"]
    assert events[-1].data in taken[1:]


def test_0_3_grpc_stubs_are_imported():
    from quorumlog.api._pb.quorumlog_pb2_grpc import AdminStub, LogStub

    assert callable(AdminStub)
    assert callable(LogStub)


def test_0_3_arrow_keeps_the_bytes_of_a_text_and_nested_counts_of_days():
    schema = {"a": pa.binary(), "c": pa.struct({"day": pa.date32()})}
    with quorumlog.connect("memory:") as client:
        client.create_topic("rows")
        client.append_at("rows", 0, 0, [b'{"a":"abcd","c":{"day":1}}'])
        with client.consumer("rows", follow=False) as consumer:
            rows = consumer.to_arrow(schema=schema).read_all().select(list(schema)).to_pylist()
    assert rows == [{"a": b"abcd", "c": {"day": date(1970, 1, 2)}}]


def test_0_3_a_projection_takes_a_connection_whose_transaction_has_only_read(store, tmp_path):
    seen, projection = [], Projection("seen")
    projection.on("first")(lambda event, _: seen.append(event.type))
    url = f"sqlite:///{tmp_path}/views.db"
    with sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool).connect() as database:
        database.exec_driver_sql("SELECT 1").all()
        ProjectionRunner(projection, store, database).catch_up()
    assert seen == ["first"]


def test_0_4_a_decision_that_draws_ids_from_a_generator_is_retried(store):
    ids = (str(number) for number in itertools.count())
    check_retry(store, lambda: next(ids))


def test_0_4_yaml_takes_the_values_of_a_batch(client):
    with client.consumer("in", group="g") as consumer:
        assert yaml.safe_load(yaml.safe_dump(consumer.next_batch().values())) == [b"1"] * 5


@pytest.mark.parametrize("block", [closing, lambda it: it], ids=["close", "with"])
def test_0_5_a_job_that_takes_the_values_of_a_batch_advances(client, block):
    with block(client.consumer("in", group="g")) as consumer:
        assert consumer.next_batch().values() == [b"1"] * 5
    assert committed(client) == 5


async def test_0_5_a_job_advances_whose_reading_task_was_cancelled(client):
    async def read():
        async for record in consumer:
            if record.offset == 3:
                has_begun.set()
                await asyncio.Event().wait()

    has_begun = asyncio.Event()
    async with (
        quorumlog.connect_async("memory:once-broken") as own,
        own.group_consumer("in", "g", on_revoked=lambda _: None) as consumer,
    ):
        reading = asyncio.create_task(read())
        await has_begun.wait()
        reading.cancel()
        await asyncio.wait([reading])
    assert committed(client) == 3


async def test_0_5_a_gossip_address_that_cannot_be_resolved_is_a_config_error():
    class NoNames:
        async def addresses(self, host, port):
            raise OSError("no name server")

    with pytest.raises(ConfigError):
        await Gossip.start(
            name="one",
            bind=("127.0.0.1", 0),
            advertise=("localhost", 0),
            tags={},
            resolver=NoNames(),
            rng=random.Random(),
        )


def test_0_5_a_dynamic_fold_is_loaded_although_warnings_are_errors(store):
    def fold(state, event):
        return globals()["count"](state, event)

    with warnings.catch_warnings(record=True, action="error"):
        assert store.aggregates(int, fold, snapshot_every=1).load("a").state == 1


@pytest.mark.parametrize("source", ["ids", "rotation", "lookup"])
def test_0_6_a_decision_with_a_source_of_changing_values_is_retried(store, source):
    with closing(sqlite3.connect(":memory:")) as database:
        rows, numbers = database.cursor(), itertools.count(1)
        take = {
            "ids": (f"T{number}" for number in range(10**6)).__next__,
            "rotation": itertools.cycle("abcdefg").__next__,
            "lookup": lambda: rows.execute("SELECT ?", [next(numbers)]).fetchone()[0],
        }[source]
        check_retry(store, take)


def test_0_6_an_erasure_can_be_repeated_with_the_subject_of_an_erased_event():
    with (
        closing(SqliteSubjectKeys(None)) as keys,
        quorumlog.open_event_store(None, subject_keys=keys) as store,
    ):
        store.append("a", NewEvent(0, "moved", subject="ada"))
        assert store.forget("ada")
        assert not store.forget(None)


def test_0_6_a_runner_is_stopped_by_a_thread_that_its_handler_needs(store, tmp_path):
    def handle(*_):
        has_begun.set()
        waits.append(has_stopped.wait(60))

    waits, has_begun, has_stopped = [], threading.Event(), threading.Event()
    projection = Projection("held")
    projection.on("first")(handle)
    runner = ProjectionRunner(projection, store, tmp_path / "views.db")
    running = threading.Thread(target=runner.run)
    running.start()
    assert has_begun.wait(60)
    runner.stop()
    has_stopped.set()
    running.join()
    assert waits == [True]
