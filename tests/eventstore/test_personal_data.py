"""Personal data is not stored in clear text unnoticed, and its copies are erased or named."""

import asyncio
from contextlib import closing
from dataclasses import make_dataclass
from datetime import date
from enum import Enum
from uuid import UUID

import pytest

import quorumlog
from quorumlog.cli.main import run
from quorumlog.client.events import dead_letters
from quorumlog.eventstore import AsyncEventStore, EventTypes, NewEvent, SqliteSubjectKeys
from quorumlog.projections import Projection, ProjectionRunner
from quorumlog.protocol.job_headers import ORIGIN_OFFSET, ORIGIN_TOPIC

Person = Enum("Person", {"ADA": "ada"}, type=str)


def readable(count, event):
    return count + (not event.is_erased)


@pytest.mark.parametrize("subject", [UUID(int=1), 7, Person.ADA, date(2000, 1, 1), b"ada", 1.5])
def test_forget_takes_the_value_of_the_subject_field(subject):
    moved, types = make_dataclass("Moved", [("who", type(subject))]), EventTypes()
    types.add(moved, "moved", subject="who")
    with quorumlog.open_event_store(
        None, types=types, subject_keys=SqliteSubjectKeys(None)
    ) as store:
        store.append("a", moved(subject))
        assert store.forget(subject)
        assert store.load("a").events[0].is_erased
        assert not store.forget(subject)


NO_SUBJECTS = [["7"], ("7",), {"7"}, {"id": "7"}, b"7", 7.0, True, iter("7"), object()]


def test_forget_refuses_an_object_that_names_nobody():
    with quorumlog.open_event_store(None, subject_keys=SqliteSubjectKeys(None)) as store:
        store.append("a", NewEvent(0, "t", subject="7"))
        for value in NO_SUBJECTS:
            with pytest.raises(quorumlog.InvalidArgument, match="nothing was erased"):
                store.forget(value)
        assert store.forget(Enum("Customer", {"ADA": 7}, type=int).ADA)
        assert not any(map(store.forget, ["7", 7, UUID(int=7), None]))


async def test_forget_refuses_an_object_that_names_nobody_with_asyncio():
    async with quorumlog.open_async(None, key_index=True) as log:
        with closing(SqliteSubjectKeys(None)) as keys:
            store = AsyncEventStore(log, subject_keys=keys)
            for value in NO_SUBJECTS:
                with pytest.raises(quorumlog.InvalidArgument, match="nothing was erased"):
                    await store.forget(value)


def test_a_missing_subject_field_is_refused():
    types = EventTypes()
    types.add(dict, "called", subject="who")
    with quorumlog.open_event_store(
        None, types=types, subject_keys=SqliteSubjectKeys(None)
    ) as store:
        for data in ({"whom": "ada"}, ["ada"]):
            with pytest.raises(quorumlog.InvalidArgument, match="no field 'who'"):
                store.append("a", NewEvent(data, "called"))
        store.append("a", NewEvent({"who": None}, "called"), NewEvent({}, "called", subject="ada"))
        assert [event.subject for event in store.load("a")] == [None, "ada"]


def test_commands_look_up_the_subjects_of_a_stream_only_after_an_erasure(tmp_path, monkeypatch):
    with quorumlog.open_event_store(tmp_path / "s", subject_keys=tmp_path / "keys") as store:
        store.append("a", *[NewEvent(0, "t", subject=str(number)) for number in range(600)])
        counts = store.aggregates(int, readable)
        assert counts.load("a").state == 600
        with closing(SqliteSubjectKeys(tmp_path / "keys")) as of_another_process:
            of_another_process.create(["new"])
            lookups = []
            monkeypatch.setattr(SqliteSubjectKeys, "find", lookups.append)
            for _ in range(20):
                counts.execute("a", lambda _: NewEvent(0, "t"))
            assert lookups == []
            monkeypatch.undo()
            of_another_process.forget("599")
        assert counts.load("a").state == 619


def test_a_snapshot_that_a_deletion_has_overtaken_is_removed(tmp_path, monkeypatch):
    def put_late(*arguments):
        monkeypatch.undo()
        store.delete("a")
        store._snapshots.put(*arguments)

    with quorumlog.open_event_store(tmp_path) as store:
        monkeypatch.setattr(store._snapshots, "put", put_late)
        store.aggregates(int, readable, version=1, snapshot_every=1).execute(
            "a", lambda _: NewEvent(0, "t")
        )
        assert not store._cache._snapshots
    assert list((tmp_path / "aggregates").iterdir()) == []


@pytest.mark.parametrize("kind", ["queue", "group"])
def test_a_dead_letter_quotes_no_personal_data_and_a_deletion_names_it(kind, recwarn):
    def fail(item):
        if item.value.data == "last":
            worker.stop()
        else:
            raise ValueError(item.value.data)

    topic = "s.g.dead-letters"
    with (
        quorumlog.connect("memory:") as client,
        client.event_store("s", subject_keys=SqliteSubjectKeys(None)) as store,
    ):
        client.create_topic(topic)
        store.append("a", NewEvent("Main Street", "t", subject="ada"), NewEvent("last", "t"))
        if kind == "queue":
            with store.queue("g", max_attempts=1) as worker:
                worker.work(fail)
        else:
            with store.group_consumer("g") as worker:
                worker.work(fail, dead_letter_topic=topic)
        with client.consumer(topic) as letters:
            letter = next(letters)
        assert letter.headers["quorumlog-reason"] == b"ValueError"
        assert b"Main Street" not in letter.value
        store.truncate("a", 0)
        with pytest.warns(RuntimeWarning, match=rf"delete_before\('{topic}', 0, 1\)"):
            store.truncate("a", 1)
        client.delete_before(topic, 0, 1)
        store.delete("a")
        assert not [each for each in recwarn if each.category is RuntimeWarning]


async def test_deletions_share_a_search_that_skips_forbidden_topics(monkeypatch):
    def consumer(client, topic, **options):
        searched.append(topic)
        if topic == forbidden:
            raise quorumlog.PermissionDenied("no permission")
        return real_consumer(client, topic, **options)

    topics = forbidden, allowed = ["s.a.dead-letters", "s.b.dead-letters"]
    searched, real_consumer = [], quorumlog.AsyncClient.consumer
    monkeypatch.setattr(quorumlog.AsyncClient, "consumer", consumer)
    async with quorumlog.connect_async("memory:") as client:
        for topic in topics:
            await client.create_topic(topic)
        async with client.producer(allowed) as producer:
            await producer.send(b"", key=b"b", headers={ORIGIN_TOPIC: b"s", ORIGIN_OFFSET: b"0"})
        store = client.event_store("s")
        await store.append("b", NewEvent(0, "t"))
        monkeypatch.setattr(dead_letters, "_MIN_REUSE_S", 3600)
        await asyncio.gather(store.delete("a"), store.delete("c"))
        with pytest.warns(RuntimeWarning, match=allowed):
            await store.delete("b")
        assert searched == topics
        client._dead_letter_finders["s"]._valid_until_s -= 3600
        await store.delete("a")
        assert searched == topics * 2


def test_a_projection_stores_no_message_about_personal_data(tmp_path):
    projection, views = Projection("people"), tmp_path / "views.db"
    projection.on("t")(lambda event, db: int(event.data))
    with quorumlog.open_event_store(None, subject_keys=SqliteSubjectKeys(None)) as store:
        store.append("a", NewEvent("Main Street", "t", subject="ada"), NewEvent("public", "t"))
        ProjectionRunner(projection, store, views, set_aside=True, attempts=1).catch_up()
    stored = b"".join(file.read_bytes() for file in tmp_path.iterdir())
    assert (b"Main Street" in stored, b"public" in stored) == (False, True)


def test_the_key_variable_is_not_ignored_silently(tmp_path, monkeypatch, recwarn):
    monkeypatch.setenv("QUORUMLOG_KEYS", "keys.toml")
    (tmp_path / "quorumlog.toml").write_text('keys = "keys.toml"')
    quorumlog.connect(tmp_path, exclusive=True).close()
    assert not recwarn
    with pytest.warns(RuntimeWarning, match="QUORUMLOG_KEYS"):
        quorumlog.connect(tmp_path / "data", exclusive=True).close()
    with pytest.warns(RuntimeWarning, match="QUORUMLOG_KEYS"):
        quorumlog.open_event_store(tmp_path / "bare").close()


@pytest.mark.long
def test_each_backup_names_the_subject_keys_that_it_omits(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with quorumlog.connect("file:data?exclusive=1") as client:
        client.create_topic("t")
        SqliteSubjectKeys("data/people").close()
        with pytest.warns(RuntimeWarning, match="omits the subject keys in .*people"):
            client.backup("copy")
    for line in ("backup data node", "cluster backup all --server file:data?exclusive=1"):
        assert run(line.split()) == 0
        assert "data/people" in "".join(capsys.readouterr())
