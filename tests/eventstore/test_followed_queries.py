"""A query as the filter of ``read_all``, subscriptions and projections. ``test_searches.py`` has
its cost."""

import asyncio
import random
from itertools import takewhile

import pytest

import quorumlog
from quorumlog import InvalidArgument
from quorumlog.embedded.record_reader import Chunks
from quorumlog.embedded.watches import Watch
from quorumlog.eventstore import STREAM_DELETED, Event, NewEvent, Query
from quorumlog.eventstore.tags import tags_header
from quorumlog.log.format.indexed import TAGS, TYPE
from quorumlog.log.key_index.selectors import SelectorIndex, TagSelector
from quorumlog.projections import Projection, ProjectionRunner, ReadModel


def event(kind="a", *tags, **options):
    return NewEvent({}, kind, tags=tags, **options)


def positions(events):
    return [each.position for each in events]


def until_caught_up(subscription):
    return positions(takewhile(lambda item: isinstance(item, Event), subscription))


def fill(store):
    store.append(None, event("a"), event("b", "x"), event("c", "x", "y"))
    store.append("s", event("b", "x", "z"), event("c", "y", "z", "x"), event("d", "z"))


@pytest.mark.long
@pytest.mark.parametrize(
    ("filters", "expected"),
    [
        ({"query": Query()}, [0, 1, 2, 3, 4, 5]),
        ({"query": Query(["a"]) | Query(["b"])}, [0, 1, 3]),
        ({"query": Query(tags=["x", "y"])}, [2, 4]),
        ({"query": Query(["a"]) | Query(["c", "d"], ["z"])}, [0, 4, 5]),
        ({"query": Query(tags=["y"], stream="s") | Query(["a"])}, [0, 4]),
        ({"query": Query(tags=["x"]), "types": ["b", "d"]}, [1, 3]),
        ({"query": Query(["b", "c"]), "types": ["b", "d"]}, [1, 3]),
        ({"query": Query(tags=["x"]), "prefix": "s"}, [3, 4]),
    ],
    ids=repr,
)
def test_old_and_new_events_pass_the_query_and_the_other_filters(store, filters, expected):
    fill(store)
    assert positions(store.read_all(**filters)) == expected
    assert positions(store.read_all(reverse=True, **filters)) == expected[::-1]
    assert store.wait_for(**filters).position == expected[0]
    with store.subscribe(**filters) as subscription:
        assert until_caught_up(subscription) == expected
        fill(store)
        assert [next(subscription).position - 6 for _ in expected] == expected


def test_a_filter_that_is_no_query_is_refused(store):
    with pytest.raises(InvalidArgument, match="query must be a Query"):
        store.subscribe(query="course:7")
    with pytest.raises(InvalidArgument, match="query must be a Query"):
        Projection("p", query=["course:7"])


async def test_a_waiting_subscription_is_woken_only_by_a_matching_event(monkeypatch):
    def noting(method):
        return lambda *arguments: calls.append(method.__name__) or method(*arguments)

    calls = []
    async with await quorumlog.open_event_store_async(None) as store:
        subscription = store.subscribe(query=Query(["b"], ["x", "y"]) | Query(["c"]))
        await anext(subscription)
        monkeypatch.setattr(Watch, "note", noting(Watch.note))
        monkeypatch.setattr(Chunks, "read", noting(Chunks.read))
        waiting = asyncio.ensure_future(anext(subscription))
        while not subscription._opened[0]._watches.active:
            await asyncio.sleep(0)
        for unrelated in event("b"), event("b", "x"), event("b", "y", "z"), event("a", "x", "y"):
            await store.append(None, unrelated)
        assert not calls
        await store.append(None, event("b", "w", "x", "y"))
        assert (await waiting).position == 4
        assert calls == ["note", "read"]


def test_the_tree_of_tags_finds_what_a_comparison_does_and_keeps_nothing():
    def some(names, least):
        return frozenset(rng.sample(names, rng.randint(least, len(names))))

    rng, index = random.Random(0), SelectorIndex()
    names, kinds = [b"a", b"b", b"c", b"d", b'"', "é".encode()], [b"t", b"u"]
    selectors = [*{TagSelector(some(names, 1), some(kinds, 0)): None for _ in range(100)}]
    for selector in selectors:
        index.add(selector, selector)
    assert [*index] == selectors
    while selectors:
        tags, kind = some(names, 1), rng.choice(kinds)
        headers = [(TYPE, kind), (TAGS, tags_header(tag.decode() for tag in tags))]
        assert index.owners_of(b"", headers).keys() == {
            each for each in selectors if each.tags <= tags and kind in (each.types or kinds)
        }
        removed = selectors.pop()
        index.discard(removed, removed)
    assert not index._tags.children


def test_a_projection_follows_its_query_and_sets_an_event_without_a_stream_aside(tmp_path):
    projection, seen = Projection("p", query=Query(tags=["x"])), []

    @projection.on("a")
    def handle(event, db):
        seen.append((event.position, event.tags, event.data))
        if len(seen) == 1:
            raise ValueError

    path = tmp_path / "model"
    with quorumlog.open_event_store(None, subject_keys=tmp_path / "keys") as store:
        with ProjectionRunner(projection, store, path, set_aside=True, attempts=1) as runner:
            store.append(None, event("a", "x", subject="ada"), event("b", "x"))
            runner.wait_for(store.append(None, event("a", "y")), timeout_s=60)
        with ReadModel(projection, path) as model:
            [failed] = model.failed_events()
            assert (failed.position, failed.stream) == (0, "")
            model.retry(next(store.read_all(failed.position)))
            assert not model.failed_events()
    assert seen == [(0, {"x"}, {})] * 2


def test_a_projection_of_tags_learns_of_deletions(tmp_path):
    projection, seen = Projection("p", query=Query(tags=["x"])), []
    projection.on("a", STREAM_DELETED)(lambda event, db: seen.append(event.type))
    with quorumlog.open_event_store(None) as store:
        store.append("s", event("a", "x"), event("a", "y"))
        store.delete("s")
        ProjectionRunner(projection, store, tmp_path / "model").catch_up()
    assert seen == ["a", STREAM_DELETED]
