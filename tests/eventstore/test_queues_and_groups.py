"""Queues and groups on a store."""

import asyncio
import pickle
import subprocess
import sys
from dataclasses import dataclass

import pytest

import quorumlog
from quorumlog.eventstore import STREAM_DELETED, EventTypes, NewEvent
from support.waiting import wait_for

types = EventTypes()


@types.event("paid")
@dataclass(frozen=True)
class Paid:
    amount: int


@pytest.fixture
def client():
    with quorumlog.connect("memory:") as client:
        yield client


def test_both_deliver_the_events_of_a_read(client, tmp_path):
    def fields(events):
        return [(e, hash(e), e.version, e.data, e.is_erased, e.event_time) for e in events]

    with client.event_store("s", types=types, subject_keys=tmp_path / "keys") as store:
        store.append("a", NewEvent(Paid(1), timestamp=5), NewEvent(Paid(2), subject="ada"))
        store.append("a", NewEvent(Paid(3), subject="bob"))
        store.forget("bob")
        store.delete("a")
        of_queue = []
        with store.queue("q") as queue, store.group_consumer("g", auto_commit_s=5) as consumer:
            of_group = [next(consumer).value for _ in range(4)]
            for _ in range(4):
                job = queue.get(10)
                of_queue.append(pickle.loads(pickle.dumps(job.value)))
                job.accept()
        assert fields(of_queue) == fields(of_group) == fields(store.read_all())
        assert of_queue[-1].type == STREAM_DELETED


async def test_workers_keep_the_order_of_each_stream_through_failures():
    seen, stop = {name: [] for name in "abc"}, asyncio.Event()

    async def handle(job):
        event = job.value
        if event.version == 1 and job.attempt == 1:
            raise OSError
        seen[event.stream].append((event.version, event.data.amount))
        if sum(map(len, seen.values())) == 12:
            stop.set()

    async with quorumlog.connect_async("memory:") as client:
        store = client.event_store("not-created-yet", types=types)
        async with store.queue("q") as queue:
            await store.append_batch([(name, Paid(n)) for n in range(4) for name in seen])
            await queue.work(handle, concurrency=8, retry_delay_s=0.01, stop=stop)
    assert list(seen.values()) == [[(n, n) for n in range(4)]] * 3


def test_a_redriven_event_is_the_same(client):
    store = client.event_store("s", types=types)
    store.append("a", Paid(1), Paid(2))
    with store.queue("q", start=1) as queue:
        queue.get(10).reject("later")
        wait_for("the dead letter", lambda: client.offset("s.q.dead-letters", 0, "latest"))
        client.group("q").redrive("s")
        assert queue.get(10).value == store.load("a").events[1]


def test_a_group_can_continue_after_a_record_that_is_no_event(client):
    store = client.event_store("s", types=types)
    with store.group_consumer("g", auto_commit_s=5) as consumer:
        client.append_keyed("s", [(b"a", b"junk")])
        store.append("a", Paid(1))
        with pytest.raises(quorumlog.UndecodableValue, match="NotAnEvent"):
            next(consumer)
        assert next(consumer).value.version == 1


def test_a_group_without_follow_ends_and_its_next_run_continues(client):
    store = client.event_store("s", types=types)
    for events in ([], [Paid(1), Paid(2)], [], [Paid(3)]):
        for event in events:
            store.append("a", event)
        records = []
        with store.group_consumer("g", follow=False) as consumer:
            consumer.work(records.append)
        assert [record.value.data for record in records] == events


async def test_a_group_without_follow_leaves_later_events_to_the_next_run():
    async with (
        quorumlog.connect_async("memory:") as client,
        client.event_store("s", types=types) as store,
    ):
        await store.append("a", Paid(0))
        for amount in range(2):
            async with store.group_consumer("g", follow=False, auto_commit_s=5) as consumer:
                await store.append("a", Paid(amount + 1))
                assert [record.value.data async for record in consumer] == [Paid(amount)]


async def test_a_wrong_key_file_is_refused_before_any_delivery(tmp_path):
    async with quorumlog.connect_async("memory:") as client:
        async with client.event_store("s", subject_keys=tmp_path / "keys") as store:
            await store.append("a", NewEvent(1, "t", subject="ada"))
        async with client.event_store("s", subject_keys=tmp_path / "other") as store:
            for each in (store.queue("q"), store.group_consumer("g")):
                with pytest.raises(quorumlog.KeyMissing):
                    await each.open()


HANDLER = """
import os, signal
from quorumlog.eventstore import EventTypes

types = EventTypes()

{} handle(job):
    print(job.value.stream, job.value.version, job.value.data)
    os.kill(os.getpid(), signal.SIGTERM)
"""


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["def", "async def"])
def test_the_command_work_hands_out_events(kind, tmp_path):
    (tmp_path / "app.py").write_text(HANDLER.format(kind))
    with (
        quorumlog.connect(f"file:{tmp_path}/data") as client,
        client.event_store("s", subject_keys=tmp_path / "keys") as store,
    ):
        store.append("a", NewEvent([7], "t", subject="ada"))
        line = "work app:handle --topic s --group g --events app:types --subject-keys keys"
        command = [sys.executable, "-m", "quorumlog", *line.split(), "--server", "file:data"]
        assert "a 0 [7]" in subprocess.check_output(command, cwd=tmp_path, text=True, timeout=60)


@pytest.mark.slow
def test_the_command_work_exits_after_the_last_event(tmp_path):
    (tmp_path / "app.py").write_text(HANDLER.format("def").partition("    os.kill")[0])
    with quorumlog.connect(f"file:{tmp_path}/data") as client, client.event_store("s") as store:
        store.append("a", NewEvent([7], "t"))
        line = "work app:handle --topic s --consumer-group g --events app:types --no-follow"
        command = [sys.executable, "-m", "quorumlog", *line.split(), "--server", "file:data"]
        assert "a 0 [7]" in subprocess.check_output(command, cwd=tmp_path, text=True, timeout=60)


def test_events_without_a_stream_are_delivered_with_their_tags(client, tmp_path):
    def fields(events):
        return [(e.stream, e.version, e.tags, e.data) for e in pickle.loads(pickle.dumps(events))]

    expected = [("", 0, {"x", "y"}, Paid(1)), ("", 1, {"x"}, Paid(2)), ("", 2, {"z"}, None)]
    with client.event_store("s", types=types, subject_keys=tmp_path / "keys") as store:
        store.append(None, NewEvent(Paid(1), tags=["x", "y"]))
        store.append(None, NewEvent(Paid(2), subject="ada", tags=["x"]))
        store.append(None, NewEvent(Paid(3), subject="bob", tags=["z"]))
        store.forget("bob")
        of_queue = []
        with store.queue("q") as queue, store.group_consumer("g", auto_commit_s=5) as consumer:
            assert fields([next(consumer).value for _ in expected]) == expected
            for _ in expected:
                job = queue.get(10)
                of_queue.append(job.value)
                job.accept()
        assert fields(of_queue) == fields(list(store.read_all())) == expected


@pytest.mark.parametrize("kind", ["queue", "group_consumer", "subscribe"])
async def test_workers_keep_the_order_of_the_events_without_a_stream(kind):
    """They may depend on each other by any of their tags."""
    seen, failed, stop = [], [], asyncio.Event()

    async def handle(delivered):
        event = delivered if kind == "subscribe" else delivered.value
        if not failed:
            failed.append(event)
            raise OSError
        seen.append(event.data.amount)
        if len(seen) == 4:
            stop.set()

    options = {} if kind == "queue" else {"max_attempts": 2}
    async with quorumlog.connect_async("memory:") as client:
        store = client.event_store("s", types=types)
        await store.append(None, *(NewEvent(Paid(n), tags=[f"n:{n}"]) for n in range(4)))
        async with getattr(store, kind)("earliest" if kind == "subscribe" else "g") as source:
            await source.work(handle, concurrency=4, retry_delay_s=0.01, stop=stop, **options)
    assert seen == [0, 1, 2, 3]


def test_a_job_that_is_older_than_the_key_index_says_why_it_has_no_version(client):
    client.event_store("original", types=types).append("a", Paid(1))
    client.create_topic("s")
    with client.consumer("original", follow=False) as consumer:
        (record,) = consumer
    client.append_at("s", 0, 0, [quorumlog.RecordData(record.value, record.key, record.headers)])
    client.alter_topic("s", config={"key_index": True})
    with client.event_store("s", types=types).queue("q") as queue:
        event = queue.get(10).value
        assert (event.position, event.data) == (0, Paid(1))
        with pytest.raises(quorumlog.InvalidArgument, match="stored without its version"):
            _ = event.version
