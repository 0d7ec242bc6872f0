"""Reads of an exclusive directory that stay in the calling thread."""

import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

import pytest

import quorumlog
from quorumlog import ABSENT, Closed
from quorumlog._base.runtime import cached_reads
from quorumlog.client.local_transport import HandedCall
from quorumlog.errors import DirectoryChanged, HistoryLost, UnknownTopic
from quorumlog.eventstore import NewEvent
from quorumlog.local.in_process import exclusive_files
from quorumlog.local.in_process.node_thread import node_thread
from quorumlog.log.key_index.paging import KeyRead
from quorumlog.log.key_index.reading import PageReader
from quorumlog.server.partition.key_reads import read_page_now
from quorumlog.server.partition.leader import LedPartition
from support.direct_calls import counted, interrupted_at, once
from support.waiting import wait_for


@pytest.fixture
def path(tmp_path):
    return tmp_path / "data"


@pytest.fixture
def client(path):
    with quorumlog.connect(path, exclusive=True) as client:
        yield client


@pytest.fixture
def store(client, path):
    return filled(indexed_store(client, path), "s")


@pytest.fixture
def node(store, path):
    return node_thread().nodes[str(path)]._open.node


@pytest.fixture
def requests(store, monkeypatch):
    return counted(monkeypatch, HandedCall, "run")


def indexed_store(client, path):
    """A store whose key index has caught up. The index does not cache a lookup that overlaps one
    of its writes, so a stream would otherwise need one more request now and then."""
    store = client.event_store("e")
    store.load("unused")
    (index,) = node_thread().nodes[str(path)]._open.node.core.controller.key_indexes.values()
    client._background.run(index.catch_up())
    return store


def filled(store, stream):
    for number in range(3):
        store.append(stream, NewEvent(number, "Counted"))
    return store


def numbers(store, stream="s"):
    return [event.data for event in store.load(stream)]


def during_next_read(monkeypatch, action):
    """Call ``action`` between the lookup of the entries and the read of their records."""
    read_some = PageReader.read_some

    def act_and_read(page, find):
        assert find.keywords == {"may_lock": False}
        action()
        return read_some(page, find)

    once(monkeypatch, PageReader, "read_some", act_and_read)


@contextmanager
def handled_at(place, handler):
    """Call ``handler`` as a signal would, at one place of a read. Yields whether it was called."""
    places, called, frames = count(), [], []

    def profile(frame, event, argument):
        if frame.f_code is read_page_now.__code__ and event in ("call", "return"):
            frames[:] = [frame] if event == "call" else []
        if frames and event in ("call", "c_return") and next(places) == place:
            called.append(handler())

    sys.setprofile(profile)
    try:
        yield called
    finally:
        sys.setprofile(None)


def test_reads_see_each_append_without_a_request(client, store, node, requests):
    (index,) = node.core.controller.key_indexes.values()
    for number in range(3, 7):
        store.append("s", NewEvent(number, "Counted"))
        client._background.run(index.catch_up())
        requests.clear()
        assert numbers(store) == [*range(number + 1)]
        assert [event.data for event in store.read("s", 2, reverse=True)] == [2, 1, 0]
        assert not requests


def test_a_stream_on_disk_is_read_by_the_node_once(client, store, path, requests):
    client.close()
    with quorumlog.connect(path, exclusive=True) as client:
        store = indexed_store(client, path)
        assert numbers(store) == numbers(store) == [0, 1, 2]
        store.append("s", NewEvent(3, "Counted"))
        requests.clear()
        assert numbers(store) == [0, 1, 2, 3]
        assert not requests


def test_a_long_stream_in_use_needs_no_request(client, store, node, requests, monkeypatch):
    monkeypatch.setattr("quorumlog.server.partition.key_pages.KEPT_S", 3600)
    (index,) = node.core.controller.key_indexes.values()
    texts = [f"{number:0150}" for number in range(900)]
    store.append("long", *(NewEvent(text, "Written") for text in texts))
    client._background.run(index.catch_up())
    assert numbers(store, "long") == numbers(store, "long") == texts
    store.append("long", NewEvent("last", "Written"))
    requests.clear()
    assert numbers(store, "long") == [*texts, "last"]
    assert not requests


def test_a_record_of_a_producer_is_seen(client, store):
    with client.producer("e") as producer:
        producer.send(b"no event", key=b"s")
    assert store.load("s").version == 3


def test_an_event_is_not_seen_before_its_commit(client, store, node, monkeypatch):
    (index,) = node.core.controller.key_indexes.values()
    seen, append = [], LedPartition.append

    def append_and_read(led, draft):
        outcome = append(led, draft)
        index.follow_log()
        seen.extend(read_page_now(index, KeyRead(b"s")).records)
        return outcome

    client._background.run(index.catch_up())
    once(monkeypatch, LedPartition, "append", append_and_read)
    store.append("s", NewEvent(3, "Counted"))
    assert [version for _, _, _, version in seen] == [0, 1, 2]


def append_two(client, store, stream):
    store.append(stream, NewEvent(3, "Counted"), NewEvent(4, "Counted"))


def expire_first(client, store, stream):
    client.delete_before("e", 0, store.load(stream).events[1].position, force=True)


@pytest.mark.parametrize("step", [17, pytest.param(1, marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    ("change", "after"),
    [
        (append_two, [0, 1, 2, 3, 4]),
        (lambda client, store, stream: store.delete(stream), []),
        (lambda client, store, stream: store.truncate(stream, 2), [2]),
        (expire_first, [1, 2]),
    ],
)
def test_the_stream_may_change_at_any_place_of_a_read(client, store, node, change, after, step):
    """The change waits for the node, so this also shows that the read holds none of its locks."""
    (index,) = node.core.controller.key_indexes.values()
    for place in count(0, step):
        stream = f"s{place}"

        def handler(stream=stream):
            change(client, store, stream)
            client._background.run(index.catch_up())
            client._background.call(index.follow_log)

        store.append(stream, NewEvent(0, "Counted"), NewEvent(1, "Counted"))
        client._background.run(index.catch_up())
        store.append(stream, NewEvent(2, "Counted"))
        with handled_at(place, handler) as called:
            assert numbers(store, stream) in ([0, 1, 2], after)
        if not called:
            break
        assert numbers(store, stream) == numbers(store, stream) == after
    assert place > 30


@pytest.fixture
def stored(client, path):
    """A store whose streams are only in files, which the node has opened."""
    events = [(f"s{number % 300}", NewEvent(number, "Counted")) for number in range(600)]
    client.event_store("e").append_batch(events)
    client.backup(path.with_name("backup"))
    quorumlog.restore_node([path.with_name("backup")], path.with_name("copy"))
    with quorumlog.connect(path.with_name("copy"), exclusive=True) as other:
        store = indexed_store(other, path.with_name("copy"))
        numbers(store, "s0")
        yield store


@pytest.mark.parametrize("no_wait", [cached_reads._NO_WAIT, None])
def test_a_first_load_needs_no_request(stored, monkeypatch, no_wait):
    monkeypatch.setattr(cached_reads, "_NO_WAIT", no_wait)
    requests = counted(monkeypatch, HandedCall, "run")
    for number in range(1, 51):
        assert numbers(stored, f"s{number}") == [number, number + 300]
    assert len(requests) < 10  # one follows each change of the metadata, as after the start


@pytest.mark.parametrize("step", [7, pytest.param(1, marks=pytest.mark.slow)])
def test_the_files_may_be_closed_and_used_at_any_place_of_a_read(stored, monkeypatch, step):
    requests = counted(monkeypatch, HandedCall, "run")

    def handler():
        assert cached_reads.may_block()
        for disk in exclusive_files._process.disks:
            disk.give_back()
        assert [event.data for event in stored.read("s0", reverse=True)] == [300, 0]

    for place in count(0, step):
        requests.clear()
        with handled_at(place, handler) as called:
            # The node keeps no page of a reverse read, so each one reads the files.
            assert [event.data for event in stored.read("s7", reverse=True)] == [307, 7]
        if not (called or requests):
            break
    assert place > 100


def test_a_damaged_index_is_left_to_the_node(stored, path):
    for run in path.with_name("copy").rglob("*.run"):
        run.write_bytes(bytes(run.stat().st_size))
    assert numbers(stored, "s7") == [7, 307]


def test_deletions_are_seen_before_the_index_has_them(store):
    store.truncate("s", 1)
    store.append("other", NewEvent(0, "Counted"))
    assert numbers(store) == [1, 2]
    store.delete("s")
    assert store.load("s").version is ABSENT


def test_a_reader_sees_all_acknowledged_appends_of_another_thread(store, path):
    acknowledged = [3]

    def write():
        with quorumlog.connect(path, exclusive=True) as other:
            writer = other.event_store("e")
            for number in range(3, 63, 2):
                writer.append("s", NewEvent(number, "Counted"), NewEvent(number + 1, "Counted"))
                acknowledged.append(number + 2)

    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write)
        while not writing.done():
            least, found = acknowledged[-1], numbers(store)
            assert found == [*range(max(least, len(found)))]
            assert len(found) % 2 == 1
        writing.result()
    assert len(numbers(store)) == 63


def test_a_subject_may_be_erased_during_a_read(client, tmp_path, monkeypatch):
    with client.event_store("people", subject_keys=tmp_path / "keys") as store:
        store.append("s", NewEvent("secret", "Told", subject="ann"), NewEvent("open", "Told"))
        assert numbers(store) == ["secret", "open"]
        during_next_read(monkeypatch, lambda: store.forget("ann"))
        assert numbers(store) == [None, "open"]


@pytest.mark.slow
def test_the_log_may_be_compacted_during_a_read(client, path, monkeypatch):
    config = {"cleanup": "scavenge", "min_compaction_lag_ms": 1, "segment_bytes": 64 * 1024}
    client.create_topic("e", config={"key_index": True, **config})
    store = filled(indexed_store(client, path), "s")
    controller = node_thread().nodes[str(path)]._open.node.core.controller

    def is_compacted():
        store.append("other", NewEvent("x" * 40_000, "Filled"))
        client._background.run(controller.do_due_work())
        return next(store.read_all()).position == 2

    def compact():
        store.truncate("s", 2)
        wait_for("the compaction", is_compacted)

    during_next_read(monkeypatch, compact)
    assert numbers(store) == numbers(store) == [2]


def test_the_client_may_be_closed_during_a_read(client, store, monkeypatch):
    during_next_read(monkeypatch, client.close)
    for _ in range(2):
        with pytest.raises(Closed):
            store.load("s")


def test_a_deleted_topic_is_not_read(client, store):
    client.delete_topic("e")
    with pytest.raises(UnknownTopic):
        store.load("s")


def test_a_moved_directory_is_not_read(store, path):
    path.rename(path.with_name("moved"))
    with pytest.raises(DirectoryChanged):
        store.load("s")


def test_an_overwritten_directory_is_not_read(store, path, tmp_path):
    older = shutil.copy(path / "quorumlog.runs", tmp_path)
    store.append("s", NewEvent(3, "Counted"))
    shutil.copy(older, path)
    with pytest.raises(DirectoryChanged):
        store.load("s")


def test_the_seen_offsets_are_checked(store, requests, monkeypatch):
    def lose(led, seen_offsets):
        assert list(seen_offsets) == [2]
        raise HistoryLost(3, 0, 10)

    monkeypatch.setattr(LedPartition, "check_not_lost", lose)
    with pytest.raises(HistoryLost):
        store.load("s")
    assert not requests


def test_with_rate_quotas_the_node_reads(store, node, requests, monkeypatch):
    monkeypatch.setattr(type(node.services.tenants.rates), "are_set", True)
    assert numbers(store) == [0, 1, 2]
    assert requests


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_a_read_can_be_interrupted_anywhere(client, store, path):
    for place in count():
        with suppress(KeyboardInterrupt), interrupted_at(place):
            store.load("s")
            break
        assert numbers(store) == [0, 1, 2]
    assert place > 100
    store.append("s", NewEvent(3, "Counted"), expected=2)
    opened = {each.resolve() for each in Path("/dev/fd").iterdir()}
    assert path / "quorumlog.runs" not in opened
