"""``store.decide``: decisions on the states of several queries."""

import asyncio
import io
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from uuid import uuid4

import pytest

import quorumlog
from quorumlog import ConfigError, InvalidArgument, QueryConflict
from quorumlog.eventstore import EventTypes, NewEvent, Query

TYPES = EventTypes()


@TYPES.event("enrolled", tags=["course:{course}", "student:{student}"])
@dataclass
class Enrolled:
    course: int
    student: int


@TYPES.event("noted")
@dataclass
class Noted:
    words: list[str] = field(default_factory=list)


class Refused(Exception):
    pass


def count(tag):
    return Query([Enrolled], [tag]).fold(int, lambda number, _: number + 1)


def folds(course, student):
    return count(f"course:{course}"), count(f"student:{student}")


def enroll(students, courses, course, student):
    if students >= 3 or courses >= 2:
        raise Refused
    return Enrolled(course, student)


@pytest.fixture
def store(open_store):
    return open_store(types=TYPES)


def test_a_decision_gets_the_state_of_each_query(store):
    for course, student in [(1, 1), (2, 1), (1, 2), (1, 3)]:
        appended = store.decide(folds(course, student), enroll, course, student)
    assert (appended.position, appended.is_duplicate) == (3, False)
    for course, student in [(1, 4), (3, 1)]:
        with pytest.raises(Refused):
            store.decide(list(folds(course, student)), enroll, course, student)
    assert store.decide(count("course:1"), lambda _: None) is None
    assert len(store.load(Query())) == 4


def test_a_decision_can_return_or_yield_events_with_and_without_streams(store):
    def several(_):
        yield "notes", Noted()
        yield NewEvent(Noted(), tags=["own"])

    store.decide(count("x"), lambda _: ("notes", Noted()))
    cause = next(iter(store.read_all()))
    store.decide(count("x"), several, caused_by=cause, metadata={"by": "test"})
    _, second, third = store.load(Query())
    assert (second.stream, second.version, third.stream, third.tags) == ("notes", 1, "", {"own"})
    assert (third.causation_id, third.metadata) == (str(cause.id), {"by": "test"})


def test_a_state_can_have_type_arguments(store):
    def add(courses, event):
        return courses | {event.data.course}

    store.append(None, Enrolled(1, 1), Enrolled(2, 1))
    seen = []
    store.decide(Query([Enrolled]).fold(set[int], add), seen.append)
    assert seen == [{1, 2}]


@pytest.mark.parametrize("cls", [0, int | None])
def test_the_state_of_a_fold_needs_a_class(cls):
    with pytest.raises(InvalidArgument, match="the class of the state"):
        Query().fold(cls, print)


def test_each_fold_gets_its_own_data(store):
    store.append(None, Noted(["a"]))
    taking = Query([Noted]).fold(list, lambda words, event: words.append(event.data.words.pop()))
    seen = []
    store.decide((taking, taking), lambda *states: seen.extend(states))
    assert seen == [["a"], ["a"]]


@pytest.fixture
def racing():
    """A store, and a decision that loses against another writer as often as its argument says."""
    with quorumlog.open_event_store(None, types=TYPES) as store:

        def decide(students, losses):
            if students < losses:
                store.append(None, Enrolled(1, students))
            return Noted([str(students)])

        yield store, decide


def test_a_decision_runs_again_after_a_conflict(racing):
    store, decide = racing
    store.decide(count("course:1"), decide, 2)
    assert [event.data.words for event in store.load(Query([Noted]))] == [["2"]]


def test_the_last_conflict_is_raised(racing):
    store, decide = racing
    with pytest.raises(QueryConflict) as raised:
        store.decide(count("course:1"), decide, 9, max_attempts=3)
    assert raised.value.position == 2
    assert not store.load(Query([Noted])).events


@pytest.mark.parametrize(
    "again",
    [
        lambda _: [Enrolled(1, number) for number in range(20)],
        lambda _: Enrolled(1, 0),
        lambda _: Enrolled(9, 9),
        lambda _: None,
        lambda _: 1 / 0,
    ],
    ids=["same", "first", "other", "none", "error"],
)
def test_a_command_id_returns_the_first_result_whatever_the_retry_decides(store, again):
    store.append(None, Noted())
    first = store.decide(
        count("course:1"), lambda _: [Enrolled(1, n) for n in range(20)], command_id="c"
    )
    store.decide(count("course:1"), lambda _: Noted(), command_id=uuid4())
    repeated = store.decide(count("course:1"), again, command_id="c")
    assert repeated == first._replace(is_duplicate=True)
    assert len(store.load(Query())) == 22


@pytest.mark.parametrize("argument", [iter([1]), io.BytesIO(b"a")])
def test_an_input_that_a_retry_would_find_used_up_is_refused(store, argument):
    with pytest.raises(InvalidArgument, match="pass its items as a list"):
        store.decide(count("x"), lambda _, given: Noted(), argument)


def test_wrong_folds_and_functions_are_refused(store):
    async def later(*_):
        return Noted()

    store.append(None, Noted())
    with pytest.raises(InvalidArgument, match=r"Query\.fold"):
        store.decide(Query(), lambda _: Noted())
    with pytest.raises(ConfigError):
        store.decide(Query().fold(int, later), lambda _: Noted())
    with pytest.raises(ConfigError):
        store.decide(count("x"), later)
    with pytest.raises(ConfigError, match="has returned None"):
        store.decide(Query().fold(int, lambda *_: None), lambda _: Noted())
    with pytest.raises(ConfigError, match="must return a int"):
        store.decide(Query().fold(int, lambda *_: "1"), lambda _: Noted())
    assert len(store.load(Query())) == 1


PAIRS = [(course, student) for course in range(6) for student in range(12)]


def check_limits(events):
    assert set(Counter(event.data.course for event in events).values()) == {3}
    assert max(Counter(event.data.student for event in events).values()) <= 2


@pytest.mark.parametrize("kind", ["bare", "memory", "exclusive", "cluster"])
def test_competing_threads_keep_both_limits(kind, tmp_path, request):
    if kind == "bare":
        owner = store = quorumlog.open_event_store(tmp_path, types=TYPES)
    elif kind == "cluster":
        owner = store = request.getfixturevalue("client").event_store(uuid4().hex, types=TYPES)
    else:
        owner = quorumlog.connect("memory:" if kind == "memory" else f"file:{tmp_path}?exclusive=1")
        store = owner.event_store("school", types=TYPES)

    def attempt(pair):
        with suppress(Refused):
            store.decide(folds(*pair), enroll, *pair)

    with owner, ThreadPoolExecutor(8) as pool:
        list(pool.map(attempt, PAIRS))
        check_limits(store.load(Query()))


@pytest.mark.parametrize("kind", ["bare", "memory"])
async def test_concurrent_appends_conflict_only_if_they_are_related(kind, tmp_path):
    if kind == "bare":
        owner = store = await quorumlog.open_event_store_async(tmp_path, types=TYPES)
    else:
        owner = await quorumlog.connect_async("memory:")
        store = owner.event_store("school", types=TYPES)

    async def attempt(pair):
        with suppress(Refused):
            await store.decide(folds(*pair), enroll, *pair)

    async with owner:
        await asyncio.gather(*map(attempt, PAIRS))
        check_limits(await store.load(Query()))
        unrelated = [(number, number) for number in range(100, 150)]
        await asyncio.gather(
            *(store.decide(folds(*pair), enroll, *pair, max_attempts=1) for pair in unrelated)
        )


async def test_a_burst_on_one_tag_takes_few_attempts_for_each_decision():
    def take(students, _, student):
        return Enrolled(1, student)

    async with quorumlog.connect_async("memory:") as client:
        store = client.event_store("school", types=TYPES)
        await asyncio.gather(
            *(store.decide(folds(1, n)[::-1], take, n, max_attempts=10) for n in range(150))
        )
        assert len(await store.load(Query())) == 150
