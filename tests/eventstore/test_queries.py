"""Tags, queries and append conditions. The first part is what the DCB specification requires."""

import pickle
import random
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from enum import Enum, StrEnum
from functools import reduce
from operator import or_
from uuid import UUID, uuid4

import numpy as np
import pytest

from quorumlog import ABSENT, ConfigError, InvalidArgument, QueryConflict, WrongExpectedVersion
from quorumlog.errors import UnknownEventType
from quorumlog.eventstore import EventTypes, NewEvent, Query
from quorumlog.eventstore.tags import TagTemplate
from quorumlog.log.format import indexed


def event(kind="a", *tags, **options):
    return NewEvent({}, kind, tags=tags, **options)


def positions(events):
    return [each.position for each in events]


@pytest.fixture
def filled(store):
    store.append(None, event("a"), event("b", "x"), event("c", "x", "y"))
    store.append("s", event("b", "x", "z"), event("c", "y", "z", "x"), event("d", "z"))
    return store


# -- the specification -----------------------------------------------------------------------------


def test_an_event_is_read_back_with_its_type_data_tags_and_position(store):
    appended = store.append(None, NewEvent({"n": 1}, "a", tags=["y", "x", "y"]), event("b"))
    first, second = store.load(Query())
    assert (first.type, first.data, first.tags, first.stream) == ("a", {"n": 1}, {"x", "y"}, "")
    assert second.tags == frozenset()
    assert (first.position, second.position) == (appended.position, appended.position + 1)


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        (Query(), [0, 1, 2, 3, 4, 5]),
        (Query(["a", "b"]), [0, 1, 3]),
        (Query(tags=["x", "y"]), [2, 4]),
        (Query(["b", "d"], ["x", "z"]), [3]),
        (Query(["a"]) | Query(tags=["y"]) | Query(["c", "d"], ["z"]), [0, 2, 4, 5]),
        (Query(tags=["x"], stream="s") | Query(["a"]), [0, 3, 4]),
        (Query(tags=["x", "unknown"]) | Query(["unknown"]), []),
    ],
    ids=repr,
)
def test_a_query_matches_any_item_with_one_of_its_types_and_all_of_its_tags(
    filled, query, expected
):
    assert positions(filled.load(query)) == positions(filled.read(query)) == expected
    assert positions(filled.read(query, reverse=True)) == expected[::-1]


def test_a_read_begins_at_a_position_and_ends_at_a_limit(filled):
    query = Query(tags=["x"])
    assert positions(filled.read(query, 2)) == [2, 3, 4]
    assert positions(filled.read(query, 2, limit=2)) == [2, 3]
    assert positions(filled.read(query, 3, reverse=True, limit=2)) == [3, 2]
    assert positions(filled.read(query, reverse=True, limit=1)) == [4]
    assert positions(filled.read(query, limit=0)) == positions(filled.read(query, 99)) == []
    assert positions(filled.read(query, -1, reverse=True)) == []


def test_a_condition_without_a_position_fails_for_any_matching_event(filled):
    with pytest.raises(QueryConflict, match="type 'b' at position 3 in stream 's'") as raised:
        filled.append(None, event(), event(), unless=Query(["b"], ["z"]))
    error = pickle.loads(pickle.dumps(raised.value))
    assert (error.cause, error.position, error.type, error.stream) == ("appended", 3, "b", "s")
    assert len(filled.load(Query())) == 6
    assert filled.append(None, event(), unless=Query(["a"], ["z"])).position == 6


def test_a_condition_ignores_the_events_through_its_position(filled):
    query = Query(tags=["y"])
    with pytest.raises(QueryConflict) as raised:
        filled.append(None, event(), unless=query, after=3)
    assert raised.value.position == 4
    filled.append(None, event(), unless=query, after=4)
    filled.append(None, event(), unless=query, after=6)  # later than the last match


def test_a_condition_does_not_concern_its_own_events_and_may_match_all(store):
    store.append(None, event("a", "x"), event("a", "x"), unless=Query())
    with pytest.raises(QueryConflict):
        store.append(None, event(), unless=Query(), after=0)


def test_an_append_needs_an_event(store):
    with pytest.raises(InvalidArgument):
        store.append(None, unless=Query())


# -- conditions ------------------------------------------------------------------------------------


def test_a_loaded_query_is_a_condition_that_only_matching_events_break(store):
    empty = store.load(Query(["a"], ["x"]))
    assert (empty.position, len(empty)) == (-1, 0)
    store.append(None, event("a", "y"), event("b", "x"))
    store.append(None, event("a", "x"), unless=empty)
    with pytest.raises(QueryConflict):
        store.append(None, event("a", "x"), unless=empty)
    assert store.load(empty.query).position == 2


def test_a_condition_and_expected_versions_have_to_hold_together(filled):
    free, taken = Query(tags=["free"]), Query(tags=["x"])
    with pytest.raises(WrongExpectedVersion):
        filled.append("s", event(), expected=ABSENT, unless=free)
    with pytest.raises(QueryConflict):
        filled.append("s", event(), expected=2, unless=taken)
    done = filled.append_batch([(None, event()), ("s", event())], expected={"s": 2}, unless=free)
    assert (done.position, done.version) == (6, 3)


def test_a_retry_with_the_same_ids_returns_the_first_result(store):
    new, query = event("a", "x", "y"), Query(tags=["x"])
    first = store.append(None, new, unless=query)
    again = store.append(None, event("a", "y", "x", id=new.id), unless=query)
    assert again == first._replace(is_duplicate=True)


def test_a_position_that_the_store_has_not_reached_fails(filled):
    with pytest.raises(QueryConflict, match="has not reached") as raised:
        filled.append(None, event(), unless=Query(["unknown"]), after=6)
    assert raised.value.cause == "unreached"


def test_deleted_and_truncated_events_match_nothing(filled):
    filled.truncate("s", 1)
    assert positions(filled.load(Query(tags=["z"]))) == [4, 5]
    filled.append(None, event(), unless=Query(["b"], ["z"]))
    filled.delete("s")
    assert positions(filled.read(Query(tags=["z"]) | Query(stream="s"), reverse=True)) == []
    filled.append("s", event("d", "z"), unless=Query(tags=["z"]))
    assert positions(filled.load(Query(tags=["z"]))) == [8]


@pytest.mark.parametrize("remove", [lambda s: s.delete("s"), lambda s: s.truncate("s", 2)])
def test_a_condition_fails_if_a_loaded_event_was_deleted_since(filled, remove):
    touched, untouched = filled.load(Query(tags=["y"])), filled.load(Query(["a"]))
    remove(filled)
    with pytest.raises(QueryConflict, match="position 4 in stream 's' was deleted"):
        filled.append(None, event("e"), unless=touched)
    filled.append(None, event("e"), unless=untouched)
    filled.append(None, event("e"), unless=filled.load(touched.query))


def test_a_truncation_of_other_events_of_a_loaded_stream_is_no_conflict(filled):
    loaded = filled.load(Query(["d"]))
    filled.truncate("s", 2)
    filled.append(None, event(), unless=loaded)


def test_tags_with_the_same_label_are_told_apart(store):
    # CRC-64 is linear, so a text plus a multiple of its polynomial has the same checksum.
    one, other = colliding_tags()
    store.append(None, event("a", one))
    assert positions(store.load(Query(tags=[other]))) == []
    store.append(None, event("a", other), unless=Query(tags=[other]))
    assert positions(store.load(Query(tags=[other]))) == [1]


def colliding_tags():
    """Two texts of 'b' and 'c', from a linear dependence among the changes of single letters."""

    def label(bits):
        text = bytes(98 + (bits >> at & 1) for at in range(65))
        return text.decode(), int.from_bytes(indexed.label_of(indexed.TAGS, text)[1:])

    basis = {}
    for at in range(65):
        bits, change = 1 << at, label(1 << at)[1] ^ label(0)[1]
        while change.bit_length() in basis:
            earlier_bits, earlier_change = basis[change.bit_length()]
            bits, change = bits ^ earlier_bits, change ^ earlier_change
        if not change:
            assert label(bits)[1] == label(0)[1]
            return label(0)[0], label(bits)[0]
        basis[change.bit_length()] = bits, change
    raise AssertionError


# -- reads -----------------------------------------------------------------------------------------


def test_events_without_a_stream_are_in_read_all_but_in_no_stream(filled):
    assert list(filled.list_streams()) == ["s"]
    assert [each.stream for each in filled.read_all()] == ["", "", "", "s", "s", "s"]
    assert filled.find(next(iter(filled.read(Query()))).id).position == 0


def test_a_read_ends_at_the_event_that_was_newest_at_its_beginning(store):
    store.append(None, *(event("a", "x") for _ in range(300)))
    read = iter(store.read(Query(tags=["x"])))
    next(read)
    store.append(None, event("a", "x"))
    assert positions(read) == list(range(1, 300))


def test_a_read_takes_times(store):
    early = datetime(2020, 1, 1, tzinfo=UTC)
    store.append(None, event("a", "x", timestamp=early), event("a", "x"))
    query, later = Query(tags=["x"]), datetime.now(UTC) + timedelta(days=1)
    assert positions(store.read(query, since=early + timedelta(days=1), limit=1)) == [1]
    assert positions(store.read(query, early)) == [0, 1]
    assert positions(store.read(query, later)) == []
    assert positions(store.read(query, later, reverse=True)) == [1, 0]


@pytest.mark.parametrize("seed", range(2))
def test_queries_and_conditions_agree_with_a_list_of_the_events(store, seed):
    rng, kept, end = random.Random(seed), [], 0
    streams, tags = [None, None, "s", "t", "u"], "vwxyz"

    def random_item():
        return (
            rng.sample("abc", rng.randrange(3)),
            rng.sample(tags, rng.randrange(4)),
            rng.choice(streams),
        )

    def matching(items, after=-1):
        return [
            position
            for position, stream, kind, its_tags in kept
            if position > after
            and any(
                (not kinds or kind in kinds) and set(wanted) <= its_tags and key in (None, stream)
                for kinds, wanted, key in items
            )
        ]

    for _ in range(60):
        items = [random_item() for _ in range(rng.randint(1, 3))]
        query = reduce(or_, [Query(kinds, wanted, stream=key) for kinds, wanted, key in items])
        assert positions(store.load(query)) == matching(items)
        start, limit = rng.randrange(end + 1), rng.choice([1, 3, 200])
        assert (
            positions(store.read(query, start, limit=limit)) == matching(items, start - 1)[:limit]
        )
        backward = [each for each in matching(items)[::-1] if each <= start][:limit]
        assert positions(store.read(query, start, reverse=True, limit=limit)) == backward
        new = [
            (rng.choice(streams), rng.choice("abc"), set(rng.sample(tags, rng.randrange(4))))
            for _ in range(rng.choice([1, 2, 250]))
        ]
        pairs = [(stream, event(kind, *its_tags)) for stream, kind, its_tags in new]
        after = max(end - rng.choice([1, 2, 4, 9999]), -1)
        if conflicts := matching(items, after):
            with pytest.raises(QueryConflict) as raised:
                store.append_batch(pairs, unless=query, after=after)
            assert raised.value.position == conflicts[0]
        else:
            store.append_batch(pairs, unless=query, after=after)
            kept += [(end + number, *each) for number, each in enumerate(new)]
            end += len(new)
        if rng.random() < 0.1 and store.delete(deleted := rng.choice("stu")):
            kept, end = [each for each in kept if each[1] != deleted], end + 1
    assert len(kept) > 1000


# -- tags ------------------------------------------------------------------------------------------


class Level(StrEnum):
    HIGH = "high"


@dataclass
class Ordered:
    order: UUID
    products: list[int]
    level: Level
    coupon: str | None = None
    total: float = 0.0

    @property
    def size(self):
        return len(self.products)


def types_with(*tags):
    types = EventTypes()
    types.event("ordered", tags=tags)(Ordered)
    return types


def test_a_class_declares_tags_with_its_fields(open_store):
    templates = "orders", "order:{order}", "{level}/{products}", "coupon:{coupon}", "size:{size}"
    store, order = open_store(types=types_with(*templates)), uuid4()
    store.append(None, NewEvent(Ordered(order, [1, 2, 2], Level.HIGH), tags=["own"]))
    (found,) = store.load(Query([Ordered], [f"order:{order}"])).of(Ordered)
    assert found.tags == {"orders", f"order:{order}", "high/1", "high/2", "size:3", "own"}
    with pytest.raises(UnknownEventType):
        store.load(Query(["misspelt"]))


@pytest.mark.parametrize("template", ["{", "{}", "{0}", "{order!r}", "{order:5}", "{order.hex}"])
def test_a_template_has_only_names_of_fields(template):
    with pytest.raises(ConfigError, match="the tag"):
        types_with(template)


@pytest.mark.parametrize(("template", "cause"), [("{missing}", "no field"), ("{total}", "a float")])
def test_an_event_without_a_value_for_its_tag_is_refused(open_store, template, cause):
    store = open_store(types=types_with(template))
    with pytest.raises(InvalidArgument, match=cause):
        store.append(None, Ordered(uuid4(), [], Level.HIGH))
    assert store.load(Query()).position == -1


@pytest.mark.parametrize("kind", [iter, np.array])
def test_tags_of_any_iterable_stay_for_a_retry(store, kind):
    new = NewEvent({}, "a", tags=kind(["x", "y"]))
    store.append(None, new)
    assert store.append(None, new).is_duplicate
    (found,) = store.read(Query(tags=["x", "y"]), 0, reverse=np.True_)
    assert found.id == new.id


class Mixed(str, Enum):  # noqa: UP042 - its text is its name
    A = "a"


@pytest.mark.parametrize("value", [datetime.now(UTC), Decimal("1.5"), Mixed.A, [Mixed.A], b"a"])
def test_a_value_that_equals_one_with_another_text_is_refused(value):
    with pytest.raises(InvalidArgument, match="the same str for equal values"):
        list(TagTemplate("slot:{value}").tags_of({"value": value}, "booked"))


def test_a_loaded_query_of_another_store_is_refused(filled, open_store):
    other = open_store()
    other.append(None, event("a", "x"), *(event() for _ in range(9)))
    with pytest.raises(InvalidArgument, match="another store object"):
        other.append(None, event(), unless=filled.load(Query(tags=["x"])))


def test_a_subclass_of_an_event_has_tags(store):
    @dataclass(frozen=True, slots=True)
    class Own(NewEvent):
        note: str = ""

    store.append("s", Own({}, "a", tags=["x"]))
    assert [each.tags for each in store.load("s")] == [{"x"}]


def test_a_tag_can_be_any_text(store):
    tags = ['","', '"', "\\", "a\nb", "\0", "é𝄞", " ", "a,b", "[]", "x" * 1024]
    store.append(None, *(event("a", tag) for tag in tags), event("a", *tags))
    for number, tag in enumerate(tags):
        alone, together = store.load(Query(tags=[tag]))
        assert (alone.position, alone.tags, together.tags) == (number, {tag}, set(tags))


@pytest.mark.parametrize(
    "call",
    [
        lambda store: store.append(None, event("a", "")),
        lambda store: store.append(None, event("a", "x" * 1025)),
        lambda store: store.append(None, event("a", 7)),
        lambda store: store.append(None, NewEvent({}, "a", tags="x")),
        lambda store: store.append(None, event(), event("a", *map(str, range(1001)))),
        lambda store: store.append(None, event(), expected=ABSENT),
        lambda store: store.append(None, event(), after=3),
        lambda store: store.append(None, event(), unless="x"),
        lambda store: store.append(None, event(), unless=Query(), after=-2),
        lambda store: store.append(None, event(), unless=store.load(Query()), after=0),
        lambda store: Query(tags="x"),
        lambda store: Query("a"),
        lambda store: Query(stream=""),
        lambda store: Query(tags=map(str, range(4001))),
        lambda store: reduce(or_, (Query(tags=[str(number)]) for number in range(1001))),
    ],
)
def test_wrong_arguments_store_nothing(store, call):
    with pytest.raises(InvalidArgument):
        call(store)
    assert store.load(Query()).position == -1


def test_the_largest_query_and_the_most_tags_work(store):
    query = reduce(or_, (Query(["a", "b", "c"], [str(number)]) for number in range(1000)))
    store.append(None, event("d", *map(str, range(1000))), unless=query)
    loaded = store.load(query)
    store.append(None, event("a", "999"), unless=loaded)
    with pytest.raises(QueryConflict):
        store.append(None, event(), unless=loaded)
    assert positions(store.load(query)) == [1]
