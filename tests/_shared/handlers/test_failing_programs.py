"""Programs that lose records with automatic commits lose none with ``work`` or ``commit(record)``.

Each catches its error before the consumer closes, so the close cannot see the failure.
"""

from contextlib import suppress
from itertools import islice

import pytest

import quorumlog

COUNT = 20
FAILING = 7


class Database:
    """It refuses the first write that has the record at ``FAILING``."""

    def __init__(self):
        self.offsets = []
        self.has_failed = False

    def write(self, record):
        self.write_many([record])

    def write_many(self, records):
        offsets = [record.offset for record in records]
        if FAILING in offsets and not self.has_failed:
            self.has_failed = True
            raise ConnectionError
        self.offsets += offsets


@pytest.fixture
def database():
    return Database()


@pytest.fixture
def client():
    with quorumlog.connect("memory:") as client:
        client.create_topic("in")
        client.append_at("in", 0, 0, [b"x"] * COUNT)
        yield client


@pytest.fixture(params=["group", "checkpoint"])
def consume(request, client, recwarn):
    yield lambda **options: client.consumer("in", follow=False, **{request.param: "a"}, **options)
    assert [str(each) for each in recwarn] == []


def check_next_run_writes_the_rest(consume, database):
    assert database.has_failed
    with consume() as consumer:
        consumer.work(database.write)
    assert database.offsets == list(range(COUNT))


def test_work_continues_at_the_failed_record_after_a_caught_error(consume, database):
    with consume() as consumer:
        with pytest.raises(ConnectionError):
            consumer.work(database.write)
        consumer.work(database.write)
    assert database.offsets == list(range(COUNT))


def test_a_poll_that_fails_in_a_comprehension_is_not_committed(consume, database):
    with consume(auto_commit_s=None) as consumer, suppress(ConnectionError):
        while records := consumer.getmany(30, max_records=FAILING):
            [database.write(record) for record in records]
            consumer.commit(records)
    check_next_run_writes_the_rest(consume, database)


def test_a_delivery_callback_does_not_hide_a_lost_output(client, consume):
    client.create_topic("out")
    client.fence("out", 0, 2)
    producer, outcomes = client.producer("out", fencing_token=1), []
    with consume() as consumer, pytest.raises(quorumlog.StaleFencingToken):
        consumer.work(lambda record: producer.produce(record.value, outcomes.append))
    producer.abort()
    assert isinstance(outcomes[0], quorumlog.StaleFencingToken)
    with consume(auto_commit_s=None) as consumer:
        assert next(consumer).offset == 0


def test_a_batch_that_a_loop_has_collected_is_not_committed(consume, database):
    with consume(auto_commit_s=None) as consumer, suppress(ConnectionError):
        while records := list(islice(consumer, 5)):
            database.write_many(records)
            consumer.commit(records)
    check_next_run_writes_the_rest(consume, database)


def test_a_failed_bulk_write_is_not_committed(consume, database):
    with consume() as consumer, pytest.raises(ConnectionError):
        consumer.work(database.write_many, batch_size=5)
    check_next_run_writes_the_rest(consume, database)


def test_an_iterator_in_a_variable_keeps_the_failed_record(consume, database):
    with consume(auto_commit_s=None) as consumer, suppress(ConnectionError):
        records = islice(consumer, 10)
        for record in records:
            database.write(record)
            consumer.commit(record)
    check_next_run_writes_the_rest(consume, database)
