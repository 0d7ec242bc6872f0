"""Each tag is a label, so a few events can be as much work as a large batch."""

import asyncio

import pytest

import quorumlog
from quorumlog.eventstore import NewEvent, Query
from quorumlog.log.key_index.appends import ParsedAppend
from quorumlog.log.key_index.recent import RecentKeys


@pytest.mark.parametrize(
    ("cls", "method"), [(ParsedAppend, "__init__"), (RecentKeys, "_add_records")]
)
def test_the_event_loop_does_not_handle_thousands_of_tags(monkeypatch, tmp_path, cls, method):
    original, loops = getattr(cls, method), []

    def watched(*arguments):
        loops.append(asyncio._get_running_loop())
        return original(*arguments)

    monkeypatch.setattr(cls, method, watched)
    # The index never gets the batch, so the leader has to keep its labels.
    monkeypatch.setattr(
        "quorumlog.server.partition.key_index.PartitionKeyIndex.advance", lambda _: None
    )
    tags = [str(number) for number in range(1000)]
    with quorumlog.connect(f"file:{tmp_path}?exclusive=1") as client:
        store = client.event_store("t")
        store.append(None, *(NewEvent({}, "a", tags=tags) for _ in range(10)))
        assert len(store.load(Query(tags=["7"]))) == 10
    assert loops == [None]
