"""What the manual recommends stays correct if the inspection of a program fails, or is wrong.

These are ``work``, a loop with ``auto_commit_s=None`` that commits records, and aggregates with
``version=`` whose decisions leave their inputs unchanged. ``docs/test_example_style.py`` checks
that the examples use nothing else.
"""

import signal
import sys
from contextlib import closing, suppress
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

import quorumlog
from quorumlog._base import signal_handlers
from quorumlog._released import function_parts, loop_guess, retry_check
from quorumlog.eventstore import EventStore, NewEvent
from quorumlog.eventstore.aggregates import fingerprint

pytestmark = pytest.mark.filterwarnings("error")

COUNT = 10
LAST = 3
"""The offset of the last record that a program finishes."""


def fail(*arguments, **named):
    raise NotImplementedError("this interpreter does not tell")


def let_it_fail(patch):
    patch.setattr(loop_guess, "opname", [])
    patch.setattr(function_parts, "_names_in", fail)
    patch.setattr(retry_check, "_parts_of", fail)


def let_it_see_nothing(patch):
    patch.setattr(loop_guess, "opname", ["UNKNOWN"] * 256)
    patch.setattr(signal_handlers, "_is_handler", lambda *_: False)
    patch.setattr(fingerprint, "function_parts", lambda *_: ())
    patch.setattr(fingerprint, "blind_spots", lambda *_: ())
    patch.setattr(retry_check._Search, "_follow", lambda *_: None)


def let_it_guess_finished(patch):
    ending = loop_guess.Ending(is_interrupted=False, has_finished=True, is_guess=False)
    patch.setattr(loop_guess.Handling, "ending", lambda *_, **__: ending)


def let_it_guess_unfinished(patch):
    patch.setattr(loop_guess.Handling, "ending", lambda *_, **__: loop_guess.UNFINISHED)


def sabotage(*ways):
    @pytest.fixture(params=ways, ids=lambda way: way.__name__)
    def fixture(request, monkeypatch):
        monkeypatch.setattr(loop_guess, "_sees_loops", loop_guess._sees_loops.__wrapped__)
        request.param(monkeypatch)

    return fixture


no_inspection = sabotage(let_it_fail, let_it_see_nothing)
bad_guess = sabotage(
    let_it_fail, let_it_see_nothing, let_it_guess_finished, let_it_guess_unfinished
)


# Consumers


@pytest.fixture
def client():
    with quorumlog.connect("memory:recommended") as client:
        client.create_topic("in")
        with client.producer("in") as producer:
            for _ in range(COUNT // 2):
                producer.send_many([b"order"] * 2)
        yield client


@pytest.fixture(params=["group", "checkpoint"])
def reader(request):
    return {request.param: "billing", "follow": False}


def left_for_the_next_run(client, reader):
    with client.consumer("in", auto_commit_s=None, **reader) as consumer:
        return [record.offset for record in consumer]


UNFINISHED = list(range(LAST + 1, COUNT))


def handle(record):
    if record.offset > LAST:
        raise ConnectionError


def work_fails(consumer):
    with consumer, suppress(ConnectionError):
        consumer.work(handle)


def work_fails_in_a_batch(consumer):
    with closing(consumer), suppress(ConnectionError):
        consumer.work(lambda records: [*map(handle, records)], batch_size=1)


def work_gets_a_signal(consumer):
    def handler(record):
        if record.offset == LAST:
            signal.raise_signal(signal.SIGINT)

    previous = signal.signal(signal.SIGINT, lambda *_: consumer.stop())
    try:
        with consumer:
            consumer.work(handler)
    finally:
        signal.signal(signal.SIGINT, previous)


@pytest.mark.parametrize("program", [work_fails, work_fails_in_a_batch, work_gets_a_signal])
def test_work_commits_exactly_the_finished_records(bad_guess, client, reader, program):
    program(client.consumer("in", **reader))
    assert left_for_the_next_run(client, reader) == UNFINISHED


def loop_fails(consumer):
    for record in consumer:
        handle(record)
        consumer.commit(record)


def loop_stops_with_a_buffered_record(consumer):
    for record in consumer:
        if record.offset > LAST:
            consumer.stop()
        else:
            consumer.commit(record)


def loop_polls(consumer):
    while True:
        records = consumer.getmany(10, 2)
        for record in records:
            handle(record)
        consumer.commit(records)


def loop_reads_values(consumer):
    for batch in consumer.batches():
        assert set(batch.values()) == {b"order"}
        for record in batch:
            handle(record)
        consumer.commit(batch)


LOOPS = [loop_fails, loop_stops_with_a_buffered_record, loop_polls, loop_reads_values]


@pytest.mark.parametrize("loop", LOOPS)
def test_a_loop_commits_exactly_what_it_names(bad_guess, client, reader, loop):
    consumer = client.consumer("in", auto_commit_s=None, **reader)
    with consumer, suppress(ConnectionError):
        loop(consumer)
    assert left_for_the_next_run(client, reader) == UNFINISHED


@pytest.mark.parametrize("loop", LOOPS)
def test_a_loop_that_names_its_commits_is_not_inspected(client, reader, loop, monkeypatch):
    monkeypatch.setattr(loop_guess, "sys", SimpleNamespace(exception=sys.exception, _getframe=fail))
    monkeypatch.setattr(loop_guess, "has_interrupted", fail)
    consumer = client.consumer("in", auto_commit_s=None, **reader)
    with consumer, suppress(ConnectionError):
        loop(consumer)
    assert left_for_the_next_run(client, reader) == UNFINISHED


def test_a_loop_commits_its_buffer_when_its_partitions_are_revoked(no_inspection, client):
    buffer = []
    consumer = client.group_consumer(
        "in", "billing", auto_commit_s=None, on_revoked=lambda _: consumer.commit(buffer)
    )
    with consumer:
        for record in consumer:
            if record.offset > LAST:
                break
            buffer.append(record)
    assert left_for_the_next_run(client, {"group": "billing", "follow": False}) == UNFINISHED


@pytest.mark.parametrize("has_loop", [False, True])
async def test_asyncio_commits_exactly_the_finished_records(bad_guess, client, reader, has_loop):
    async def handler(record):
        handle(record)

    options = reader | ({"auto_commit_s": None} if has_loop else {})
    async with (
        quorumlog.connect_async("memory:recommended") as async_client,
        async_client.consumer("in", **options) as consumer,
    ):
        with suppress(ConnectionError):
            if not has_loop:
                await consumer.work(handler)
            async for record in consumer:
                await handler(record)
                await consumer.commit(record)
    assert left_for_the_next_run(client, reader) == UNFINISHED


# Aggregates


@dataclass
class Total:
    amount: int = 0


def total_of(path, factor, version, commands):
    def fold(total, event):
        total.amount += factor * event.data

    with quorumlog.open_event_store(path, fsync="never") as store:
        totals = store.aggregates(Total, fold, version=version, snapshot_every=2)
        for _ in range(commands):
            totals.execute("a", lambda _: NewEvent(1, "added"))
        return totals.load("a").state.amount


def test_a_new_version_of_a_fold_gets_no_old_snapshot(no_inspection, tmp_path):
    assert total_of(tmp_path, factor=1, version=1, commands=4) == 4
    assert total_of(tmp_path, factor=1, version=1, commands=1) == 5
    assert total_of(tmp_path, factor=10, version=2, commands=0) == 50


class OvertakenStore(EventStore):
    """Another writer is faster in the first two attempts."""

    conflicts = 2

    def _append(self, records, expected):
        if self.conflicts:
            self.conflicts -= 1
            EventStore(self._log).append("a", NewEvent(100, "added"))
        return super()._append(records, expected)


@pytest.fixture
def totals():
    with quorumlog.open(None, key_index=True) as log:
        yield OvertakenStore(log).aggregates(int, lambda total, each: total + each.data, version=1)


@pytest.mark.parametrize("make", [list, iter])
def test_a_command_is_retried_with_its_arguments(no_inspection, totals, make):
    def decide(total, amounts):
        return NewEvent(total + sum(amounts), "added")

    assert totals.execute("a", decide, make([1, 2])).state == 200 + 203


def test_a_consumed_input_stores_nothing_if_the_search_for_it_fails(totals, monkeypatch):
    let_it_fail(monkeypatch)
    amounts = iter([1, 2])
    with pytest.raises(quorumlog.WrongExpectedVersion):
        totals.execute("a", lambda _: NewEvent(sum(amounts), "added"))
    assert totals.load("a").state == 100
