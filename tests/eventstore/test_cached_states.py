"""Commands that continue a state in memory: their requests, and what outdates that state."""

import asyncio
import shutil
from dataclasses import dataclass, field
from random import Random
from uuid import UUID, uuid4

import pytest

import quorumlog
from examples.local_cluster import free_address
from quorumlog.client.keyed_appends import AppendCalls
from quorumlog.client.keyed_reads import ReadCalls
from quorumlog.client.routing.leader_calls import LeaderCalls
from quorumlog.eventstore import EventStore, NewEvent, SqliteSubjectKeys


@dataclass
class History:
    """A state in which every difference between events shows."""

    events: list = field(default_factory=list)

    def apply(self, event):
        self.events.append(describe(event))

    @property
    def numbers(self):
        return [data for data, *_ in self.events]

    def count(self):
        return NewEvent(len(self.events), "counted")


def describe(event):
    record = event.record
    times = event.time, event.event_time
    return event.data, event.version, event.position, times, dict(record.headers), record.key


def histories_of(store, **options):
    options = {"version": 1, "snapshot_every": 16, "allow_truncated": True} | options
    return store.aggregates(History, History.apply, **options)


def watching(decide=History.count):
    """Return a decision that notes the states which it gets."""

    def watched(history):
        watched.seen.append(history.numbers)
        return watched.decide(history)

    watched.seen, watched.decide = [], decide
    return watched


@pytest.fixture
def requests(monkeypatch):
    """Returns the requests since its last call. Those for snapshots have a longer name."""
    sent = []

    def noting(name, call):
        def send(self, topic, *arguments, **named):
            sent.append(f"{name} snapshot" if topic.endswith("snapshots") else name)
            return call(self, topic, *arguments, **named)

        return send

    monkeypatch.setattr(AppendCalls, "encode", noting("append", AppendCalls.encode))
    monkeypatch.setattr(ReadCalls, "read", noting("read", ReadCalls.read))

    def take():
        taken, sent[:] = sent[:], []
        return taken

    return take


@pytest.fixture
def stores(client):
    """Two stores of one topic, as two processes have them."""
    topic = uuid4().hex
    return client.event_store(topic), client.event_store(topic)


@pytest.fixture(params=["embedded", "cluster"])
def pair(request, tmp_path):
    """A store, and another one with the same events and subject keys."""
    if request.param == "cluster":
        client, topic = request.getfixturevalue("client"), uuid4().hex
        both = [client.event_store(topic, subject_keys=tmp_path / "keys") for _ in range(2)]
    else:
        log = quorumlog.open(None, key_index=True)
        both = [EventStore(log, None, SqliteSubjectKeys(tmp_path / "keys")) for _ in range(2)]
    with both[0], both[1]:
        yield both


# -- requests ----------------------------------------------------------------------------------


def test_a_command_checks_both_ends_of_a_cached_stream(stores, requests):
    histories = histories_of(stores[0])
    histories.execute("a", History.count)
    assert requests() == ["read", "append"]
    histories.execute("a", History.count, command_id="x")
    assert requests() == ["read", "read", "append"]


def test_a_node_checks_the_cached_states_of_releases_0_4_and_0_5(stores, monkeypatch):
    def append(*span):
        async def send_span(calls, topic, partition, method, request, *arguments, **named):
            if span:
                sent = request.conditions[0].span
                sent.first_offset, sent.last_offset, sent.incarnation = span
            response = await send(calls, topic, partition, method, request, *arguments, **named)
            responses.append(response)
            return response

        monkeypatch.setattr(LeaderCalls, "call", send_span)
        return stores[0].append("a", NewEvent(0, "t"), expected=99 if span else ...)

    send, responses = LeaderCalls.call, []
    append()
    run = responses[0].incarnation
    assert append(0, 0, run).position == 1
    monkeypatch.undo()
    stores[0].truncate("a", 1)
    for outdated in ((0, 1, run), (1, 0, run), (1, 1, run ^ 1)):
        with pytest.raises(quorumlog.WrongExpectedVersion):
            append(*outdated)


@pytest.mark.long
def test_a_long_stream_needs_its_snapshot_once(stores, requests):
    histories, elsewhere = map(histories_of, stores)
    histories.execute("a", lambda history: [history.count() for _ in range(500)])
    requests()
    elsewhere.execute("a", History.count)
    assert requests() == ["read", "read snapshot", "read", "append"]
    for _ in range(15):
        elsewhere.execute("a", History.count)
    assert requests() == ["read", "read", "append"] * 15 + ["append snapshot", "read"]


@pytest.mark.parametrize(("later", "reads"), [(15, 2), (16, 4)])
def test_a_stored_snapshot_is_continued_with_the_events_after_it(stores, requests, later, reads):
    def count(total, event):
        assert event.version == total
        return total + 1

    def events(number):
        return [NewEvent(0, "counted") for _ in range(number)]

    store, other = stores
    store.aggregates(int, count, version=1, snapshot_every=16).execute("a", lambda _: events(20))
    store.append("a", *events(later))
    requests()
    assert other.aggregates(int, count, version=1, snapshot_every=16).load("a").state == 20 + later
    assert requests().count("read") == reads


async def test_tasks_whose_appends_share_a_batch_get_their_own_states():
    async with quorumlog.connect_async("memory:") as client:
        store = client.event_store("s")
        histories = histories_of(store)
        for _ in range(3):
            done = await asyncio.gather(*(histories.execute(s, History.count) for s in "abcde"))
        for stream, result in zip("abcde", done, strict=True):
            assert result.state.events == list(map(describe, await store.load(stream)))


# -- what is believed --------------------------------------------------------------------------


def refuse_unless_two(history):
    if len(history.events) != 2:
        raise ValueError("refused")
    return history.count()


@pytest.mark.parametrize(
    "decide",
    [
        History.count,
        refuse_unless_two,
        lambda history: history.count() if len(history.events) == 2 else None,
        lambda history: NewEvent(2 if len(history.events) == 2 else {1}, "not encodable"),
        lambda history: NewEvent(2 if len(history.events) == 2 else "x" * 2**23, "too large"),
    ],
    ids=["appends", "raises", "does nothing", "cannot be encoded", "is too large"],
)
def test_no_decision_gets_an_outdated_state(pair, decide):
    store, other = pair
    histories_of(store).execute("a", History.count)
    other.append("a", NewEvent(1, "counted"))
    watched = watching(decide)
    assert histories_of(store).execute("a", watched).state.numbers == [0, 1, 2]
    assert watched.seen == [[0, 1]]


def test_an_outdated_decision_with_the_id_of_a_stored_event_is_no_repetition(pair):
    def decide(history):
        return NewEvent("same", "counted", UUID(int=len(history.events)))

    for store in (*pair, *pair):
        done = histories_of(store).execute("a", decide)
        assert not done.appended.is_duplicate
    assert done.version == 3


def test_a_decision_on_the_present_state_is_made_once(pair):
    store, other = pair
    histories = histories_of(store)
    histories.execute("a", History.count)
    failing, idle, appending = watching(refuse_unless_two), watching(lambda _: None), watching()
    with pytest.raises(ValueError, match="refused"):
        histories.execute("a", failing)
    assert histories.execute("a", idle).appended is None
    other.append("b", NewEvent(0, "counted"), NewEvent(1, "counted"))
    other.truncate("b", 1)
    histories.execute("a", appending)
    assert failing.seen == idle.seen == appending.seen == [[0]]


def test_the_writes_of_the_same_store_never_cause_a_second_decision(pair):
    store, _ = pair
    histories = histories_of(store)
    for write in (
        lambda: store.append("a", NewEvent("plain", "counted")),
        lambda: store.append_batch([(stream, NewEvent("batch", "counted")) for stream in "ba"]),
        lambda: histories_of(store, version=2).execute("a", History.count),
        lambda: store.truncate("a", 2),
        lambda: store.delete("a"),
    ):
        for _ in range(2):
            histories.execute("a", History.count)
        write()
        present, decide = [event.data for event in store.load("a")], watching()
        histories.execute("a", decide)
        assert decide.seen == [present]


@pytest.mark.parametrize("max_attempts", [1, 2, 3])
def test_max_attempts_limits_the_decisions(pair, max_attempts):
    def lose_race(history):
        other.append("b", NewEvent("faster", "counted"))
        return history.count()

    store, other = pair
    histories = histories_of(store, max_attempts=max_attempts)
    for stream in "ab":
        histories.execute(stream, History.count)
    other.append("a", NewEvent(1, "counted"))
    assert histories.execute("a", History.count).state.numbers == [0, 1, 2]
    losing = watching(lose_race)
    with pytest.raises(quorumlog.WrongExpectedVersion):
        histories.execute("b", losing)
    assert len(losing.seen) == max_attempts


def test_a_command_id_that_another_process_has_used_appends_nothing(pair):
    histories, elsewhere = map(histories_of, pair)
    histories.execute("a", History.count)
    first = elsewhere.execute("a", History.count, command_id="x")
    again = histories.execute("a", History.count, command_id="x")
    assert (again.state, again.appended) == (
        first.state,
        first.appended._replace(is_duplicate=True),
    )


@pytest.mark.parametrize(
    ("was_sent", "raised"), [(False, quorumlog.Unavailable), (True, quorumlog.OutcomeUnknown)]
)
async def test_the_outcome_is_unknown_only_if_a_node_may_have_the_append(
    monkeypatch, was_sent, raised
):
    async def fail(*arguments, **named):
        raise quorumlog.Unavailable("no node answers")

    def cut_off(history):
        monkeypatch.setattr(LeaderCalls, "call", fail)
        return history.count()

    async with quorumlog.connect_async("memory:") as client:
        histories = histories_of(client.event_store("s"))
        await histories.execute("a", History.count)
        if not was_sent:
            monkeypatch.setattr(LeaderCalls, "call", fail)
        with pytest.raises(raised):
            await histories.execute("a", cut_off)


@pytest.mark.parametrize("command_id", [None, "x"])
def test_a_command_that_was_sent_twice_is_no_failure_if_the_next_read_fails(
    stores, monkeypatch, command_id
):
    async def append_twice(*arguments, **options):
        """As after a lost response."""
        await append(*arguments, **options)
        monkeypatch.setattr(ReadCalls, "read", fail)
        return await append(*arguments, **options)

    async def fail(*arguments, **options):
        raise quorumlog.Unavailable("no node answers")

    histories, append = histories_of(stores[0]), AppendCalls.send
    histories.execute("a", History.count)
    monkeypatch.setattr(AppendCalls, "send", append_twice)
    if command_id is None:
        done = histories.execute("a", History.count)
    else:
        with pytest.raises(quorumlog.OutcomeUnknown, match="retry the command"):
            histories.execute("a", History.count, command_id=command_id)
        monkeypatch.undo()
        done = histories.execute("a", History.count, command_id=command_id)
    assert (done.state.numbers, done.version) == ([0, 1], 1)


# -- changes that leave the version as it is ---------------------------------------------------


@pytest.mark.parametrize("is_indexed", [False, True])
def test_a_truncation_outdates_the_state(pair, is_indexed):
    store, other = pair
    for _ in range(3):
        histories_of(store).execute("a", History.count)
    other.truncate("a", 2)
    if is_indexed:
        other.load("a")
    assert histories_of(store).execute("a", History.count).state.numbers == [2, 1]


def test_a_forgotten_subject_outdates_the_state(pair):
    store, other = pair
    histories_of(store).execute("a", lambda _: NewEvent("secret", "told", subject="ada"))
    other.forget("ada")
    decide = watching()
    histories_of(store).execute("a", decide)
    assert decide.seen == [[None]]


@pytest.mark.parametrize(
    ("offset", "written_again", "numbers"), [(1, 0, [1, 1]), (2, 2, [7, 7, 2])]
)
def test_retention_outdates_the_state_also_if_the_version_repeats(
    client, offset, written_again, numbers
):
    topic = uuid4().hex
    histories = histories_of(client.event_store(topic))
    for _ in range(2):
        histories.execute("a", History.count)
    client.delete_before(topic, 0, offset, force=True)
    for _ in range(written_again):
        client.event_store(topic).append("a", NewEvent(7, "counted"))
    assert client.event_store(topic).load("a").version == 1
    assert histories.execute("a", History.count).state.numbers == numbers


def test_a_topic_that_was_created_again_gets_no_event(client):
    topic = uuid4().hex
    histories = histories_of(client.event_store(topic))
    histories.execute("a", History.count)
    client.delete_topic(topic, force=True)
    client.event_store(topic).append("a", NewEvent(7, "counted"))
    with pytest.raises(quorumlog.TopicRecreated):
        histories.execute("a", History.count)
    assert len(client.event_store(topic).load("a")) == 1


@pytest.mark.slow
async def test_a_restore_outdates_the_state_although_all_offsets_are_the_same(tmp_path):
    def node_in(name):
        config = quorumlog.NodeConfig(data_dir=str(tmp_path / name), listen=listen, gossip=gossip)
        return quorumlog.Node(config)

    listen, gossip = free_address(), free_address()
    async with quorumlog.connect_async(listen) as client:
        histories = histories_of(client.event_store("s"))
        async with node_in("data"):
            await histories.execute("a", History.count)
        shutil.copytree(tmp_path / "data", tmp_path / "backup")
        async with node_in("data"):
            lost = await histories.execute("a", History.count)
        async with node_in("backup"):
            other = await client.event_store("s").append("a", NewEvent(7, "counted"))
            assert other == lost.appended
            assert (await histories.execute("a", History.count)).state.numbers == [0, 7, 2]


@pytest.mark.long
def test_every_command_gives_what_folding_all_events_gives(pair):
    def decide(history, subject, timestamp):
        decide.seen = history.events
        return [NewEvent(len(history.events), "counted", subject=subject, timestamp=timestamp)]

    rng = Random(1)
    for _ in range(150):
        store, stream = pair[rng.random() < 0.2], rng.choice("ab")
        action = rng.choices(
            ["execute", "load", "append", "truncate", "delete", "forget"], [12, 2, 1, 1, 1, 1]
        )[0]
        histories = histories_of(store, snapshot_every=4)
        if action == "append":
            store.append(stream, NewEvent("plain", "counted"))
        elif action == "truncate":
            store.truncate(stream, rng.randrange(100))
        elif action == "delete":
            store.delete(stream)
        elif action == "forget":
            store.forget("ada")
        elif action == "load":
            assert histories.load(stream).state.events == list(map(describe, store.load(stream)))
        else:
            options = rng.choice([None, None, None, "ada"]), rng.choice([None, 1000])
            done = histories.execute(stream, decide, *options, metadata={"user": "ada"})
            events = list(map(describe, store.load(stream)))
            assert (decide.seen, done.state.events) == (events[:-1], events)
