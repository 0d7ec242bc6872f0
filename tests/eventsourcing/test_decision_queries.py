"""How the recorder of tagged events uses the queries of its log."""

from collections import Counter
from contextlib import suppress
from itertools import islice
from random import Random

import pytest
from eventsourcing.dcb.api import DCBAppendCondition, DCBEvent, DCBQuery, DCBQueryItem
from eventsourcing.dcb.popo import InMemoryDCBRecorder
from eventsourcing.persistence import IntegrityError, OperationalError

import quorumlog
from quorumlog.eventsourcing import QuorumlogDCBRecorder
from quorumlog.log.key_index import query_read
from quorumlog.log.key_index.queries import MAX_ITEMS, MAX_TERM_BYTES
from quorumlog.types import RecordData


class WatchedLog:
    """Counts the calls of a log, and runs ``before_append``."""

    def __init__(self, log):
        self.log, self.calls = log, Counter()
        self.before_append = lambda: None

    def __getattr__(self, name):
        self.calls[name] += 1
        return getattr(self.log, name)

    def _read_page(self, read):
        self.calls["_read_page"] += 1
        return self.log._read_page(read)

    def _append_events(self, records, conditions, unless=None):
        self.calls["_append_events"] += 1
        self.before_append()
        return self.log._append_events(records, conditions, unless)


@pytest.fixture
def log():
    with quorumlog.open(None, key_index=True, segment_bytes=4096) as log:
        yield log


@pytest.fixture
def watched(log):
    return WatchedLog(log)


@pytest.fixture
def recorder(watched):
    return QuorumlogDCBRecorder(watched)


@pytest.fixture
def other(log):
    return QuorumlogDCBRecorder(log)


def event(*tags, type="Happened"):
    return DCBEvent(type, b"", list(tags))


def query(*tags, types=()):
    return DCBQuery([DCBQueryItem(list(types), list(tags))])


def positions(events):
    return [each.position for each in events]


def add_tag_record(log):
    log.append_keyed([RecordData(b"1", b"$tag/old")])


def test_unrelated_appends_do_not_delay_a_condition_on_types(recorder, watched, other):
    other.append([event(f"page:{number}") for number in range(50)])
    busy = iter(range(10))
    watched.before_append = lambda: [other.append([event("page:home")]) for _ in islice(busy, 1)]
    assert (
        recorder.append([event(type="Billed")], DCBAppendCondition(query(types=["Billed"]))) == 52
    )
    assert watched.calls == {"_append_events": 1}


@pytest.mark.parametrize("tags", [("tenant:1", "x-order:7"), ("x-order:7", "tenant:1")])
def test_a_query_reads_only_the_events_of_its_rarest_tag(recorder, watched, monkeypatch, tags):
    recorder.append([event("tenant:1", f"x-order:{number}") for number in range(300)])
    read, decoded = [], query_read.decoded
    monkeypatch.setattr(query_read, "decoded", lambda *each: read.append(each) or decoded(*each))
    watched.calls.clear()
    assert positions(recorder.read(query(*tags))) == [8]
    assert len(read) == 1
    assert watched.calls == {"_read_page": 1, "_read_query": 1}


def test_a_decision_takes_three_calls(recorder, watched, other):
    recorder.append([event("a")])
    other.append([event("a"), event("b")])
    watched.calls.clear()
    found = recorder.read(query("a"))
    assert positions(found) == [1, 2]
    other.append([event("b")])
    assert recorder.append([event("a")], DCBAppendCondition(query("a"), found.head)) == 5
    assert watched.calls == {"_read_page": 1, "_read_query": 1, "_append_events": 1}


@pytest.mark.parametrize("has_tag_records", [False, True])
def test_results_are_those_of_the_recorder_of_the_library(log, recorder, other, has_tag_records):
    if has_tag_records:
        add_tag_record(log)
    model, rng = InMemoryDCBRecorder(), Random(1)

    def some(*choices):
        return rng.sample(choices, rng.randrange(3))

    def outcome(store, events, condition):
        with suppress(IntegrityError):
            return store.append(events, condition)

    for _ in range(120):
        items = [DCBQueryItem(some("A", "B", ""), some("a", "é", "")) for _ in some(1, 2)]
        head, wanted = len(model.events), DCBQuery(items)
        after = rng.choice([None, -1, 0, head // 2, head - 1, head, head + 2, 1 << 70])
        limit = rng.choice([None, None, 0, 1, 3])
        ours, theirs = (each.read(wanted, after=after, limit=limit) for each in (recorder, model))
        assert (ours.head, list(ours), ours.head) == (theirs.head, list(theirs), theirs.head)
        events = [event(*some("a", "é", ""), type=kind) for kind in ["A", *some("B", "")]]
        condition = DCBAppendCondition(wanted, after)
        writer = rng.choice([recorder, other])
        assert outcome(writer, events, condition) == outcome(model, events, condition)


@pytest.mark.parametrize(("after", "is_conflict"), [(1, True), (2, True), (3, False)])
def test_only_events_after_a_future_position_conflict(recorder, watched, other, after, is_conflict):
    other.append([event()])
    racing = [[event("a"), event("a")]]
    watched.before_append = lambda: racing and other.append(racing.pop())
    with suppress(IntegrityError):
        recorder.append([event()], DCBAppendCondition(query("a"), after))
    assert recorder.read().head == (3 if is_conflict else 4)


LONG = "x" * (2 * MAX_TERM_BYTES)
MANY = [f"tag:{number}" for number in range(5000)]


@pytest.mark.parametrize(
    ("stored", "wanted"),
    [
        (event(LONG), query(LONG)),
        (event(type=LONG), query(types=[LONG])),
        (event(*MANY), query(*MANY)),
        (event(*MANY), query(MANY[-1])),
        (event(MANY[0]), DCBQuery([DCBQueryItem(tags=[tag]) for tag in MANY[: MAX_ITEMS + 1]])),
    ],
)
def test_events_and_queries_have_no_limits_of_their_own(recorder, stored, wanted):
    recorder.append([event("other")])
    assert recorder.append([stored], DCBAppendCondition(wanted)) == 2
    assert [each.event for each in recorder.read(wanted)] == [stored]
    with recorder.subscribe(wanted) as events:
        assert next(events).position == 2
    with pytest.raises(IntegrityError, match="event 2 "):
        recorder.append([stored], DCBAppendCondition(wanted, 1))


def test_a_tag_must_be_text(recorder):
    with pytest.raises(AttributeError):
        recorder.append([event("a", 1)])


def fill(recorder, count=12):
    for _ in range(count):
        recorder.append([DCBEvent("Filled", bytes(1000), ["filler"])])


def test_conditions_see_what_retention_has_left(log, recorder):
    recorder.append([event("old")])
    fill(recorder)
    head = recorder.append([event("new")])
    log.delete_before(8)
    assert log.start_offset > 1
    with pytest.raises(IntegrityError, match=f"event {head} "):
        recorder.append([event()], DCBAppendCondition(query("new")))
    with pytest.raises(IntegrityError, match="retention"):
        recorder.append([event()], DCBAppendCondition(query("old"), 1))
    for after in (None, log.start_offset, head):
        recorder.append([event()], DCBAppendCondition(query("old"), after))


def test_stored_tag_records_are_skipped_and_no_further_ones_are_written(log, recorder):
    recorder.append([event("old")])
    add_tag_record(log)
    assert recorder.append([event("a", "b"), event("old")]) == 3
    assert [each.key for each in log.read(2)] == [b"events", b"events"]
    assert positions(recorder.read(query("old"))) == [1, 3]


def test_a_subscription_gets_stored_events_and_then_new_ones(recorder):
    recorder.append([event("a"), event("b"), event("a"), event("a"), event("b")])
    with recorder.subscribe(query("a"), after=1) as events:
        recorder.append([event("b"), event("a")])
        assert positions(islice(events, 3)) == [3, 4, 7]
    assert list(events) == []


def test_a_subscription_does_not_skip_expired_events(log, recorder):
    fill(recorder)
    with recorder.subscribe(query("filler")) as events:
        log.delete_before(8)
        with pytest.raises(OperationalError):
            next(events)


def test_a_subscription_ends_when_its_log_is_closed(log, recorder):
    recorder.append([event("a")])
    with recorder.subscribe(query("a")) as events:
        log.close()
        assert list(events) == []
