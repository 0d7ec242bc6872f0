"""Commands on aggregates, and when their snapshots are used."""

import asyncio
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import datetime
from types import SimpleNamespace

import pytest

import quorumlog
from quorumlog.eventstore import EventTypes, NewEvent
from quorumlog.eventstore.aggregates import cache

types = EventTypes()
seen = SimpleNamespace(folds=0)


@types.event("moved", subject="owner")
@dataclass(frozen=True)
class Moved:
    amount: int
    note: str = ""
    owner: str | None = None


@dataclass
class Account:
    balance: int = 0
    notes: set[str] = field(default_factory=set)
    last: tuple[int, datetime] | None = None

    def apply(self, event):
        seen.folds += 1
        self.last = event.position, event.time
        if not event.is_erased:
            self.balance += event.data.amount
            self.notes.add(event.data.note)
            if event.data.note == "refused":
                raise KeyError

    def move(self, *amounts):
        if self.balance + sum(amounts) < 0:
            raise ValueError("not enough")
        return [Moved(each) for each in amounts]


def accounts_of(store, **options):
    options = {"version": 1, "snapshot_every": 16} | options
    return store.aggregates(Account, Account.apply, **options)


def loaded(store, **options):
    """The balance, and the number of events that were folded for it."""
    seen.folds = 0
    return accounts_of(store, **options).load("a").state.balance, seen.folds


@pytest.fixture
def store(open_store):
    return open_store(types=types)


@pytest.fixture
def reopen(open_store, tmp_path):
    """Opens the same store again, without its snapshots in memory."""
    stores = []

    def reopen():
        if stores:
            stores.pop().close()
        stores.append(open_store(tmp_path / "s", types=types, subject_keys=tmp_path / "keys"))
        return stores[0]

    return reopen


def test_a_command_returns_what_a_load_returns(store):
    accounts = accounts_of(store)
    assert (accounts.load("a").state, accounts.load("a").version) == (Account(), quorumlog.ABSENT)
    done = accounts.execute("a", Account.move, 5, 2, metadata={"user": "ada"})
    assert (done.state.balance, done.version, done.appended.versions) == (7, 1, (0, 1))
    assert done.state == accounts_of(store, version=2).load("a").state
    assert store.load("a").of(Moved)[1].metadata == {"user": "ada"}
    assert accounts.execute("a", lambda _: None).appended is None
    assert accounts.execute("a", lambda _: (Moved(1) for _ in range(300))).state.balance == 307


def test_only_stored_events_change_the_state(store):
    def cheat(account, result):
        account.notes.add("cheated")
        return result()

    accounts = accounts_of(store)
    accounts.execute("a", cheat, lambda: Moved(1)).state.notes.add("later")
    accounts.execute("a", cheat, lambda: None)
    with pytest.raises(ZeroDivisionError):
        accounts.execute("a", cheat, lambda: 1 / 0)
    with pytest.raises(KeyError, match="while folding"):
        accounts.execute("a", cheat, lambda: Moved(1, "refused"))
    assert (accounts.load("a").state.notes, len(store.load("a"))) == ({""}, 1)


def test_a_command_id_appends_once_whatever_is_decided_later(store):
    accounts = accounts_of(store)
    accounts.execute("b", Account.move, 1, command_id="x")
    with pytest.raises(ValueError, match="not enough"):
        accounts.execute("a", Account.move, -1, command_id="x")
    first = accounts.execute("a", Account.move, 1, 2, command_id="x").appended
    accounts.execute("a", Account.move, 10)
    for amounts in ((1, 2), (1,), (1, 2, 3), (7,), (-99,), ()):
        again = accounts.execute("a", Account.move, *amounts, command_id="x")
        assert (again.state.balance, again.appended) == (13, first._replace(is_duplicate=True))


def test_an_unknown_outcome_is_not_decided_again(monkeypatch):
    def lose_answer(*arguments, **named):
        monkeypatch.undo()
        store._log._append_events(*arguments, **named)
        raise quorumlog.OutcomeUnknown("lost")

    with quorumlog.open_event_store(None, types=types) as store:
        monkeypatch.setattr(store._log, "_append_events", lose_answer)
        with pytest.raises(quorumlog.OutcomeUnknown):
            accounts_of(store).execute("a", Account.move, 1, command_id="x")
        assert accounts_of(store).execute("a", Account.move, 1, command_id="x").state.balance == 1


def test_a_failed_read_after_the_append_does_not_fail_the_command(monkeypatch):
    def decide(_):
        monkeypatch.setattr(store._reads, "_read_page", None)
        return Moved(3)

    with quorumlog.open_event_store(None, types=types) as store:
        assert accounts_of(store).execute("a", decide).state.balance == 3


def test_attempts_are_limited():
    def lose_race(_):
        store.append("a", Moved(1))
        return Moved(100)

    with quorumlog.open_event_store(None, types=types) as store:
        with pytest.raises(quorumlog.WrongExpectedVersion):
            accounts_of(store, max_attempts=3).execute("a", lose_race)
        assert loaded(store)[0] == 3


def test_competing_threads_each_see_their_own_result(client):
    writers = [accounts_of(client.event_store("competing", types=types)) for _ in range(3)]
    with ThreadPoolExecutor(9) as threads:
        done = threads.map(lambda each: each.execute("a", Account.move, 1), writers * 12)
        assert sorted(each.state.balance for each in done) == list(range(1, 37))


async def test_the_tasks_of_one_store_have_no_conflicts():
    async with quorumlog.connect_async("memory:") as client:
        accounts = accounts_of(client.event_store("s", types=types), max_attempts=1)
        await asyncio.gather(*(accounts.execute("a", Account.move, 1) for _ in range(40)))
        seen.folds = 0
        account = await accounts_of(client.event_store("s", types=types)).load("a")
        assert (account.state.balance, seen.folds) == (40, 8)


def test_a_stored_snapshot_replaces_its_events(reopen):
    store = reopen()
    store.append("a", *[Moved(1)] * 300)
    assert [loaded(store), loaded(store)] == [(300, 300), (300, 0)]
    store.append("a", Moved(1))
    assert (len(list(store.read_all())), list(store.list_streams())) == (301, ["a"])
    assert loaded(reopen()) == (301, 1)
    assert loaded(reopen(), snapshot_every=None) == (301, 301)
    assert loaded(reopen(), version=2) == (301, 301)


@pytest.mark.parametrize("snapshot_every", [None, 1, 16])
def test_a_truncated_stream_has_a_state_only_if_that_is_allowed(reopen, snapshot_every):
    def check_refused(store):
        accounts = accounts_of(store, snapshot_every=snapshot_every)
        for call in (
            lambda: accounts.load("a"),
            lambda: accounts.load("a", as_of=2),
            lambda: accounts.execute("a", Account.move, 50),
        ):
            with pytest.raises(quorumlog.ConfigError, match=r"version 1.*allow_truncated=True"):
                call()
        assert store.load("a").version == 2

    store = reopen()
    store.append("a", Moved(100), Moved(-30), Moved(5))
    assert loaded(store, snapshot_every=snapshot_every)[0] == 75
    store.truncate("a", 1)
    check_refused(store)
    assert loaded(store, snapshot_every=snapshot_every, allow_truncated=True)[0] == -25
    check_refused(store)
    check_refused(reopen())


def test_a_trimmed_stream_has_no_state(client):
    store = client.event_store("trimmed-accounts", types=types)
    store.append("a", Moved(100))
    store.append("a", Moved(-30))
    client.delete_before("trimmed-accounts", 0, 1, force=True)
    with pytest.raises(quorumlog.ConfigError, match="allow_truncated"):
        loaded(store)


def test_a_stream_that_was_deleted_and_scavenged_is_not_truncated(tmp_path):
    with quorumlog.open_event_store(tmp_path, types=types) as store:
        for amount in (100, 30):
            store.append("a", Moved(amount))
            store.delete("a")
        store.append("a", Moved(5))
        store.scavenge()
    with quorumlog.open_event_store(tmp_path, types=types) as store:
        assert loaded(store)[0] == loaded(store, version=2, snapshot_every=None)[0] == 5


def test_deleted_events_leave_the_state(store):
    store.append("a", *[Moved(1)] * 40)
    loaded(store)
    store.truncate("a", 5)
    assert loaded(store, allow_truncated=True) == (35, 35)
    store.delete("a")
    assert accounts_of(store).execute("a", Account.move, 2).state.balance == 2
    store.delete("a")
    store.append("a", Moved(7))
    assert loaded(store) == (7, 1)


def test_a_deletion_removes_the_stored_snapshot(client, tmp_path):
    def stored():
        return len([*tmp_path.glob("aggregates/*"), *client.list_keys("d.quorumlog-snapshots")])

    with quorumlog.open_event_store(tmp_path, types=types) as embedded:
        for store in (client.event_store("d", types=types), embedded):
            accounts_of(store, snapshot_every=1).execute("a", Account.move, 1)
            assert stored() == 1
            # In a topic, a store object that has no aggregates deletes it.
            (store if store is embedded else client.event_store("d")).delete("a")
            assert stored() == 0


def test_topics_can_be_created_again(client):
    for amount in (1, 2):
        store = client.event_store("again", types=types)
        store.append("a", *[Moved(amount)] * 40)
        assert loaded(store) == (40 * amount, 40)
        if amount == 1:
            client.delete_topic("again")
    client.delete_topic("again.quorumlog-snapshots")
    accounts_of(store).execute("a", Account.move, *[1] * 40)
    assert loaded(client.event_store("again", types=types)) == (120, 0)


def test_a_restored_store_does_not_use_later_snapshots(tmp_path):
    with quorumlog.open_event_store(tmp_path / "s", types=types) as store:
        store.append("a", *[Moved(1)] * 40)
    shutil.copytree(tmp_path / "s", tmp_path / "old")
    with quorumlog.open_event_store(tmp_path / "s", types=types) as store:
        accounts_of(store, snapshot_every=1).execute("a", Account.move, 100)
    shutil.copytree(tmp_path / "s/aggregates", tmp_path / "old/aggregates")
    with quorumlog.open_event_store(tmp_path / "old", types=types) as store:
        store.append("a", Moved(1))
        assert loaded(store) == (41, 41)


def test_erased_data_leaves_the_state(reopen, tmp_path):
    reopen().append("a", Moved(100, "Main Street", "ada"), *[Moved(1, "", "bob")] * 40)
    assert loaded(reopen()) == (140, 41)
    assert not any(b"Main Street" in each.read_bytes() for each in tmp_path.glob("s/agg*/*/*"))
    store = reopen()
    assert loaded(store) == (140, 0)
    of_another_process = quorumlog.eventstore.SqliteSubjectKeys(tmp_path / "keys")
    of_another_process.forget("ada")
    of_another_process.close()
    store.append("a", Moved(0, "", "ada"))
    assert [loaded(store), loaded(reopen())] == [(40, 42), (40, 0)]


def test_snapshots_are_encrypted_at_rest(tmp_path):
    ring = quorumlog.KeyRing.generate("one")
    with quorumlog.open_event_store(tmp_path, types=types, keys=ring) as store:
        accounts_of(store).execute("a", lambda _: [Moved(1, "Main Street")] * 40)
    (file,) = tmp_path.glob("aggregates/*/*")
    assert b"Main Street" not in file.read_bytes()
    for keys, folds in ((ring, 0), (ring.with_new_key("two"), 40)):
        with quorumlog.open_event_store(tmp_path, types=types, keys=keys) as store:
            assert loaded(store) == (40, folds)


def test_a_snapshot_that_cannot_be_stored_fails_no_command(client, tmp_path, caplog):
    large = [Moved(1, letter * 600_000) for letter in "ab"]
    with quorumlog.open_event_store(tmp_path, types=types) as embedded:
        (tmp_path / "aggregates").touch()
        for store in (client.event_store("large", types=types), embedded):
            caplog.clear()
            assert accounts_of(store, snapshot_every=1).execute("a", lambda _: large).version == 1
            assert "snapshot_not_stored" in caplog.text


async def test_a_silent_topic_of_snapshots_delays_only_one_command(monkeypatch):
    waits = []

    async def hang(record):
        waits.append(record)
        await asyncio.Event().wait()

    monkeypatch.setattr("quorumlog.client.events.topic_snapshots._TIMEOUT_S", 0)
    async with quorumlog.connect_async("memory:") as client:
        store = client.event_store("s", types=types)
        monkeypatch.setattr(store._snapshots, "_append", hang)
        for _ in range(3):
            await accounts_of(store, snapshot_every=1).execute("a", Account.move, 1)
        assert len(waits) == 1


def test_a_stream_that_is_deleted_during_its_load_begins_again():
    def fold(total, event):
        if event.version == 0:
            store.delete("a")
            store.append("a", Moved(7))
        return total + event.data.amount

    with quorumlog.open_event_store(None, types=types) as store:
        store.append("a", *[Moved(1)] * 600)
        assert store.aggregates(int, fold).load("a").state == 7


def test_memory_has_a_limit(monkeypatch):
    monkeypatch.setattr(cache, "MAX_SNAPSHOTS", 2)
    with quorumlog.open_event_store(None, types=types) as store:
        for stream in "abc":
            accounts_of(store).execute(stream, Account.move, 1)
        assert loaded(store) == (1, 1)


def test_mistakes_are_explained():
    async def decide(_): ...

    with quorumlog.open_event_store(None) as store:
        totals = store.aggregates(int, lambda total, event: total + event.data)
        assert totals.execute("a", lambda _: NewEvent(2, "added")).state == 2
        for call, text in (
            (lambda: store.aggregates(Moved, Account.apply), "give each field a default"),
            (lambda: store.aggregates(Account(), Account.apply), "class of the state"),
            (lambda: store.aggregates(Account, lambda *_: 1).load("a"), "must return"),
            (lambda: accounts_of(store, snapshot_every=0), "snapshot_every"),
            (lambda: totals.execute("a", Moved(1)), "decide must be a function"),
            (lambda: totals.execute("a", decide), "without `async`"),
            (lambda: totals.execute("a", print, command_id=""), "command_id"),
        ):
            with pytest.raises(quorumlog.QuorumlogError, match=text):
                call()


def test_a_repeated_command_does_not_swallow_a_time_limit():
    def time_is_up(number, frame):
        frame = frame.f_back
        raise TimeoutError

    previous = signal.signal(signal.SIGINT, time_is_up)
    try:
        with quorumlog.open_event_store(None, types=types) as store:
            accounts = accounts_of(store)
            accounts.execute("a", Account.move, 1, command_id="x")
            with pytest.raises(TimeoutError):
                accounts.execute("a", lambda _: signal.raise_signal(signal.SIGINT), command_id="x")
    finally:
        signal.signal(signal.SIGINT, previous)
