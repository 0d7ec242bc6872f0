"""Reads and conditions whose events are deleted before they ask the index."""

from contextlib import ExitStack

import pytest

import quorumlog
from quorumlog.eventstore import NewEvent, Query
from quorumlog.log.key_index import recent
from quorumlog.log.key_index.query_read import QueryReading
from support.loaded_queries import as_loaded_by


def event():
    return NewEvent({}, "a", tags=["x"])


@pytest.mark.parametrize("query", [Query(stream="s"), Query(tags=["x"])], ids=repr)
@pytest.mark.parametrize("reverse", [False, True])
def test_a_query_finds_the_event_that_has_replaced_scavenged_ones(
    tmp_path, monkeypatch, query, reverse
):
    search = QueryReading.query

    def overtaken(reading):
        monkeypatch.setattr(QueryReading, "query", search)
        store.append("s", event())
        store.truncate("s", 2)
        store.append("other", NewEvent({}, "b"))
        store.scavenge()
        return search(reading)

    with quorumlog.open_event_store(tmp_path) as store:
        store.append("s", event(), event())
        monkeypatch.setattr(QueryReading, "query", overtaken)
        events = store.read(query, reverse=True, limit=1) if reverse else store.load(query)
        assert [each.position for each in events] == [2]


@pytest.mark.parametrize("reopens", [False, True])
def test_a_condition_fails_for_a_deletion_that_the_writer_has_forgotten(
    tmp_path, monkeypatch, reopens
):
    monkeypatch.setattr(recent, "_MAX_DELETIONS", 2)
    with ExitStack() as stack:
        store = stack.enter_context(quorumlog.open_event_store(tmp_path))
        store.append_batch([(stream, event()) for stream in "sstu"])
        loaded = store.load(Query(tags=["x"], stream="s"))
        store.truncate("s", 1)
        if reopens:
            list(store.list_streams())  # the index gets the truncation
            store.close()
            store = stack.enter_context(quorumlog.open_event_store(tmp_path))
        else:
            store.delete("t")
            store.delete("u")
        with pytest.raises(quorumlog.QueryConflict, match="position 0 in stream 's' was deleted"):
            store.append(None, event(), unless=as_loaded_by(store, loaded))
