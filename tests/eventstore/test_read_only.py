"""An event store with ``mode=ro``, or in a directory to which its user cannot write."""

import os

import pytest
from structlog.testing import capture_logs

import quorumlog
from quorumlog.client.events.topic_snapshots import AsyncTopicSnapshots
from quorumlog.eventstore import NewEvent


def added(total, event):
    added.calls += 1
    return total + event.data


@pytest.mark.parametrize(
    "options",
    ["mode=ro&exclusive=1", "exclusive=1", pytest.param("mode=ro", marks=pytest.mark.slow)],
)
def test_a_reader_uses_snapshots_and_stores_none(tmp_path, options, monkeypatch):
    added.calls = 0
    with quorumlog.connect(f"file:{tmp_path}?exclusive=1") as client:
        store = client.event_store("events")
        store.append("a", *(NewEvent(1, "added") for _ in range(30)))
        store.aggregates(int, added, version=1, snapshot_every=16).load("a")
        store.append("a", *(NewEvent(1, "added") for _ in range(20)))

    appended = []
    monkeypatch.setattr(AsyncTopicSnapshots, "_append", appended.append)
    added.calls = 0
    if "mode=ro" not in options:
        # Not by `chmod`, which does not stop root.
        access = os.access
        monkeypatch.setattr(os, "access", lambda path, mode: mode != os.W_OK and access(path, mode))
    with quorumlog.connect(f"file:{tmp_path}?{options}") as client, capture_logs() as logs:
        store = client.event_store("events")
        totals = store.aggregates(int, added, version=1, snapshot_every=16)
        assert (totals.load("a").state, added.calls) == (50, 20)
        assert totals.load("a", as_of=39).state == 40
        assert [each.version for each in store.read_all(reverse=True)] == [*range(49, -1, -1)]
    assert appended == []
    assert [each for each in logs if each["event"].startswith("snapshot")] == []
