"""The first load of a stream in a directory reads single records."""

import pytest

import quorumlog
from quorumlog._base.runtime import cached_reads
from quorumlog.client.local_transport import LocalConnector
from quorumlog.eventstore import NewEvent
from quorumlog.local.in_process.node_thread import node_thread
from quorumlog.log.positions.writer import PositionWriter
from quorumlog.log.reading.view import LogView
from support.direct_calls import counted
from support.waiting import wait_for


def numbers(store, stream):
    return [event.data for event in store.load(f"s{stream}")]


@pytest.fixture
def path(tmp_path):
    """A restored directory, whose streams have ten events each."""
    with quorumlog.connect("memory:") as client:
        events = [(f"s{number % 100}", NewEvent(number, "Counted")) for number in range(1000)]
        client.event_store("e").append_batch(events)
        client.backup(tmp_path / "copy")
    quorumlog.restore_node([tmp_path / "copy"], tmp_path / "data")
    return tmp_path / "data"


@pytest.mark.parametrize("options", ["", "&mode=ro"])
def test_a_restored_store_reads_no_batch(path, monkeypatch, options):
    monkeypatch.setattr(PositionWriter, "is_due", False)
    with quorumlog.connect(f"file:{path}?exclusive=1{options}") as client:
        store = client.event_store("e")
        reads = counted(monkeypatch, LogView, "batches_at")
        assert numbers(store, 7) == [*range(7, 1000, 100)]
        assert not reads


def test_only_a_node_that_may_write_replaces_a_missing_file(path, monkeypatch):
    (file,) = path.rglob("*.positions")
    rows = file.read_bytes()[-1000:]
    file.unlink()
    writers = counted(monkeypatch, PositionWriter, "__init__")
    with quorumlog.connect(f"file:{path}?exclusive=1&mode=ro") as client:
        assert numbers(client.event_store("e"), 7) == [*range(7, 1000, 100)]
    assert not writers
    with quorumlog.connect(path, exclusive=True) as client:
        assert numbers(client.event_store("e"), 7) == [*range(7, 1000, 100)]
        wait_for("the file", lambda: file.exists() and file.read_bytes().endswith(rows))


def test_a_load_takes_one_thread_if_the_page_cache_is_unknown(path, monkeypatch):
    monkeypatch.setattr(cached_reads, "_NO_WAIT", None)
    monkeypatch.setattr(LocalConnector, "read_key_now", lambda *_: None)
    with quorumlog.connect(path, exclusive=True) as client:
        store = client.event_store("e")
        numbers(store, 0)
        core = node_thread().nodes[str(path)]._open.node.core
        (index,) = core.controller.key_indexes.values()
        client._background.run(index.catch_up())
        before = core.host.reads.completed
        assert numbers(store, 7) == [*range(7, 1000, 100)]
        assert core.host.reads.completed == before + 1
