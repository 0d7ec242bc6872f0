"""A query as the filter of ``read_all``, of subscriptions and of ``wait_for``."""

from itertools import takewhile

import pytest

from quorumlog import InvalidArgument
from quorumlog.eventstore import Event, NewEvent, Query


def event(kind="a", *tags, **options):
    return NewEvent({}, kind, tags=tags, **options)


def positions(events):
    return [each.position for each in events]


def until_caught_up(subscription):
    return positions(takewhile(lambda item: isinstance(item, Event), subscription))


def fill(store):
    store.append(None, event("a"), event("b", "x"), event("c", "x", "y"))
    store.append("s", event("b", "x", "z"), event("c", "y", "z", "x"), event("d", "z"))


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
