"""Reads by query whose events are deleted and scavenged just before they search the index."""

import pytest

import quorumlog
from quorumlog.eventstore import NewEvent, Query
from quorumlog.log.key_index.query_read import QueryReading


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
