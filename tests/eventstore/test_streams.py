"""Appending to streams and reading them."""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

import quorumlog
from quorumlog import (
    ABSENT,
    PRESENT,
    InvalidArgument,
    RecordIdReused,
    WrongExpectedVersion,
)
from quorumlog._base.runtime.system import SystemClock
from quorumlog.eventstore import STREAM_DELETED, AppendedEvents, NewEvent


def event(data: object = None, type: str = "noted", **options: Any) -> NewEvent:
    return NewEvent(data, type, **options)


def data_of(events: Any) -> list[Any]:
    return [each.data for each in events]


def test_events_are_read_as_they_were_appended(store: Any) -> None:
    new = event(
        {"amount": 5},
        metadata={"user": "Zoë"},
        correlation_id="request 7",
        causation_id="command 8",
    )
    assert store.append("account-1", new) == AppendedEvents(0, (0,))
    (found,) = store.load("account-1")
    assert (found.stream, found.version, found.position) == ("account-1", 0, 0)
    assert (found.type, found.data, found.id) == ("noted", {"amount": 5}, new.id)
    assert found.metadata == {"user": "Zoë"}
    assert (found.correlation_id, found.causation_id) == ("request 7", "command 8")
    assert (found.subject, found.is_erased) == (None, False)


def test_a_reaction_names_the_event_that_caused_it(store: Any) -> None:
    store.append("a", event(1))
    (first,) = store.load("a")
    store.append("b", event(2), caused_by=first, metadata={"by": "policy"})
    (second,) = store.load("b")
    store.append("c", event(3, metadata={"more": "1"}), caused_by=second, metadata={"by": "x"})
    (third,) = store.load("c")
    assert (second.correlation_id, second.causation_id) == (str(first.id), str(first.id))
    assert (third.correlation_id, third.causation_id) == (str(first.id), str(second.id))
    assert third.metadata == {"by": "x", "more": "1"}


def test_an_append_expects_a_version(store: Any) -> None:
    assert store.load("a").version is ABSENT
    assert store.append("a", event(0), event(1), expected=ABSENT).version == 1
    assert store.load("a").version == 1
    store.append("a", event(2), expected=1)
    store.append("a", event(3), expected=PRESENT)
    store.append("a", event(4))
    for expected, shown in ((2, 2), (ABSENT, "absent"), (7, 7)):
        with pytest.raises(WrongExpectedVersion, match="stream 'a' is at version 4") as caught:
            store.append("a", event(5), expected=expected)
        assert caught.value.failed == (("a", shown, 4),)
    with pytest.raises(WrongExpectedVersion, match="'b' is absent, and was expected present"):
        store.append("b", event(5), expected=PRESENT)
    assert data_of(store.load("a")) == [0, 1, 2, 3, 4]


def test_none_is_no_expected_version(store: Any) -> None:
    store.append("a", event(0))
    counts = store.aggregates(int, lambda count, _: count + 1)
    for call in (
        lambda: store.append("a", event(1), expected=None),
        lambda: store.append_batch([("a", event(1))], expected={"a": None}),
        lambda: store.delete("a", expected=None),
        lambda: counts.execute("a", event, expected=None),
    ):
        with pytest.raises(InvalidArgument, match=r"ABSENT.*not None"):
            call()
    assert data_of(store.load("a")) == [0]


def test_one_append_writes_several_streams_and_checks_others(store: Any) -> None:
    store.append("customer", event("named"))
    appended = store.append_batch(
        [("from", event(-5)), ("to", event(5)), ("from", event("closed"))],
        expected={"from": ABSENT, "customer": 0},
    )
    assert appended == AppendedEvents(1, (0, 0, 1))
    assert appended.next_position == 4
    assert [each.stream for each in store.read_all()] == ["customer", "from", "to", "from"]
    with pytest.raises(WrongExpectedVersion, match="1 of 2 failed conditions") as caught:
        store.append_batch(
            [("to", event(7))], expected={"from": 0, "to": 0, "customer": PRESENT, "other": 3}
        )
    assert caught.value.failed == (("from", 0, 1), ("other", 3, None))
    assert len(store.load("to")) == 1


def test_a_repeated_append_returns_the_first_result(store: Any) -> None:
    events = [event(1), event({"a": [2]}, metadata={"m": "1"})]
    assert store.append("a", *events, expected=ABSENT) == AppendedEvents(0, (0, 1))
    store.append("a", event(3))
    assert store.append("a", *events, expected=ABSENT) == AppendedEvents(0, (0, 1), True)
    assert len(store.load("a")) == 3
    with pytest.raises(RecordIdReused):
        store.append("a", NewEvent(2, "noted", id=events[0].id))


def test_a_stream_is_read_in_both_directions_from_any_version(store: Any) -> None:
    store.append("a", *(event(number) for number in range(5)))
    store.append("b", event("other"))
    assert data_of(store.read("a")) == [0, 1, 2, 3, 4]
    assert data_of(store.read("a", 3)) == [3, 4]
    assert data_of(store.read("a", reverse=True)) == [4, 3, 2, 1, 0]
    assert data_of(store.read("a", 2, reverse=True)) == [2, 1, 0]
    assert data_of(store.read("a", 9)) == data_of(store.read("c")) == []


@pytest.mark.long
def test_a_long_stream_is_read_whole(store: Any) -> None:
    for start in range(0, 3000, 500):
        store.append("a", *(event(number) for number in range(start, start + 500)))
    assert data_of(store.load("a")) == list(range(3000))
    assert data_of(store.read("a", reverse=True)) == list(range(2999, -1, -1))
    assert data_of(store.read_all()) == list(range(3000))


class CountingClock(SystemClock):
    """Each look at the time is a second after the one before."""

    def __init__(self) -> None:
        super().__init__()
        self.now_s = 0

    def wall_ms(self) -> int:
        self.now_s += 1
        return self.now_s * 1000


def test_a_stream_is_read_from_a_time(
    open_store: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorumlog.embedded.opening.SystemClock", CountingClock)
    store = open_store()
    for number in range(4):
        store.append("a", event(number))
        store.append("b", event("other"))
    times = [each.time for each in store.load("a")]
    assert times[0].tzinfo is UTC
    assert times == sorted(set(times))
    assert data_of(store.read("a", times[2])) == [2, 3]
    assert data_of(store.read("a", times[2], reverse=True)) == [2, 1, 0]
    assert data_of(store.read("a", times[0] - timedelta(1), reverse=True)) == []
    assert data_of(store.read_all(times[3])) == [3, "other"]
    with pytest.raises(InvalidArgument, match="time zone"):
        list(store.read("a", datetime(2026, 1, 1)))  # noqa: DTZ001


def test_all_events_are_read_by_type_and_by_prefix(store: Any) -> None:
    for number, stream in enumerate(["order-1", "order-2", "customer-1"]):
        store.append(stream, event(number, "made"), event(number, "changed"))
    assert data_of(store.read_all(types=["made"])) == [0, 1, 2]
    assert data_of(store.read_all(prefix="order-")) == [0, 0, 1, 1]
    assert data_of(store.read_all(3, types=["made", "changed"], prefix="order-")) == [1]
    assert list(store.list_streams()) == ["customer-1", "order-1", "order-2"]
    assert list(store.list_streams("order")) == ["order-1", "order-2"]
    with pytest.raises(InvalidArgument, match="list of names"):
        store.read_all(types="made")


def test_truncated_events_are_gone_from_their_stream(
    open_store: Callable[..., Any], tmp_path: Path
) -> None:
    store = open_store(tmp_path)
    store.append("a", *(event(number) for number in range(6)))
    store.truncate("a", 4)
    assert data_of(store.load("a")) == [4, 5]
    store.truncate("a", 2)
    store.truncate("a", 99)
    store.truncate("b", 99)
    assert data_of(store.load("a")) == [5]
    store.append("a", event(6), expected=5)
    store.close()
    for index in tmp_path.glob("keys-*.run"):
        index.unlink()
    store = open_store(tmp_path)
    assert data_of(store.load("a")) == [5, 6]


def test_a_deleted_stream_is_absent_and_its_versions_continue(store: Any) -> None:
    store.append("a", event(0), event(1))
    store.append("b", event(0))
    with pytest.raises(WrongExpectedVersion):
        store.delete("a", expected=0)
    assert store.delete("a", expected=1)
    assert not store.delete("a")
    assert not store.delete("c")
    assert store.load("a").version is ABSENT
    assert list(store.list_streams()) == ["b"]
    assert store.append("a", event(3), expected=ABSENT).version == 3
    assert data_of(store.load("a")) == data_of(store.read("a", reverse=True)) == [3]
    (deleted,) = store.read_all(types=[STREAM_DELETED])
    assert (deleted.stream, deleted.version, deleted.data) == ("a", 2, None)
    assert not deleted.is_erased


@pytest.mark.parametrize(
    "name", ["заказ-1", "注文", "طلب", "a/b c\n", "👩\u200d🚀", "é", "e\u0301"]
)
def test_a_stream_can_have_a_name_in_any_script(name: str, store: Any) -> None:
    store.append(name, event(1), expected=ABSENT)
    assert [each.stream for each in store.load(name)] == [name]
    assert list(store.list_streams(name[0])) == [name]


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("", "1 to 1024 bytes"),
        ("é" * 513, "not 1026"),
        (b"a", "must be a str, not bytes"),
        ("\ud800", "not valid Unicode"),
    ],
)
def test_a_name_that_no_stream_can_have_is_refused(name: Any, message: str, store: Any) -> None:
    for call in (store.load, store.delete, store.read, lambda name: store.append(name, event())):
        with pytest.raises(InvalidArgument, match=message):
            call(name)


def test_values_that_cannot_be_stored_are_refused(store: Any) -> None:
    with pytest.raises(InvalidArgument, match="at least one record"):
        store.append("a")
    for metadata, message in (({"a": 1}, "must be a str"), ({"a": "x" * 70_000}, "at most 65536")):
        with pytest.raises(InvalidArgument, match=message):
            store.append("a", event(1, metadata=metadata))
    with pytest.raises(InvalidArgument, match="limit is 1048576"):
        store.append("a", event("x" * 1_100_000))
    with pytest.raises(InvalidArgument, match="number from 0"):
        store.append("a", event(1), expected=-1)
    with pytest.raises(InvalidArgument, match="correlation_id"):
        store.append("a", event(1, correlation_id=1))
    for wrong in (event(1, id="7"), event(1, metadata=["a"])):
        with pytest.raises(InvalidArgument, match="must be a"):
            store.append("a", wrong)
    for arguments in ({"caused_by": UUID(int=1)}, {"expected": 3}, {"metadata": "a"}):
        with pytest.raises(InvalidArgument, match="must be a"):
            store.append_batch([("a", event(1))], **arguments)
    assert not store.load("a").events


def test_a_store_is_kept_on_disk(open_store: Callable[..., Any], tmp_path: Path) -> None:
    store = open_store(tmp_path)
    store.append("a", event(1))
    store.close()
    store = open_store(tmp_path)
    assert data_of(store.load("a")) == [1]
    store.close()
    with pytest.raises(quorumlog.Closed):
        store.load("a")


@pytest.mark.parametrize("name", ["", "moved"])
def test_an_event_needs_neither_a_type_nor_a_codec(name: str) -> None:
    headers = {"quorumlog-id": bytes(16)} | ({"type": name.encode()} if name else {})
    with quorumlog.open(None, key_index=True) as log:
        store = quorumlog.EventStore(log)
        log.append_keyed([quorumlog.RecordData(b'{"amount": 7}', b"a", headers)])
        for events in (store.load("a"), store.read("a"), store.read_all()):
            assert [(each.type, each.data) for each in events] == [(name, {"amount": 7})]


def test_a_store_with_registered_classes_skips_records_without_a_type() -> None:
    types = quorumlog.eventstore.EventTypes()

    @types.event("paid")
    @dataclass
    class Paid:
        amount: int

    with quorumlog.open(None, key_index=True) as log:
        store = quorumlog.EventStore(log, types=types)
        log.append_keyed([quorumlog.RecordData(b"{}", b"a", {"quorumlog-id": bytes(16)})])
        store.append("a", Paid(7))
        for events in (store.load("a"), store.read("a"), store.read_all()):
            assert data_of(events) == [Paid(7)]
        totals = store.aggregates(int, lambda total, event: total + event.data.amount)
        assert totals.load("a").state == 7


def test_records_of_other_programs_are_no_events() -> None:
    with quorumlog.open(None, key_index=True) as log:
        store = quorumlog.EventStore(log)
        log.append_keyed([quorumlog.RecordData(b"1", b"a", {"quorumlog-id": b"1"})])
        log.append_keyed([quorumlog.RecordData(b"1", b"a", {"type": b"noted"})])
        store.append("a", event(7))
        assert data_of(store.load("a")) == data_of(store.read_all()) == [7]


@pytest.mark.parametrize("open_store", ["threads", "asyncio"], indirect=True)
def test_compaction_removes_deleted_events_and_no_others(open_store: Callable[..., Any]) -> None:
    compaction = quorumlog.Compaction(min_dirty_ratio=0, max_lag_s=0)
    store = open_store(compaction=compaction, housekeeping_interval_s=0.01, segment_bytes=1024)
    for number in range(9):
        store.append("kept", event(number))
        store.append("deleted", event("x" * 100))
    store.delete("deleted")
    store.append("kept", event(9))
    while "x" * 100 in data_of(store.read_all()):
        # The thread of the log has not compacted it yet.
        store.append("other", event("more"))
    assert data_of(store.read_all(prefix="kept")) == data_of(store.load("kept")) == [*range(10)]


def test_the_version_of_a_stream_is_that_of_a_load(store: Any) -> None:
    def version() -> Any:
        assert store.version("a") == store.load("a").version
        return store.version("a")

    assert version() is ABSENT
    store.append("a", event(0), event(1))
    store.append("b", event(0))
    store.truncate("a", 9)
    assert version() == 1
    store.delete("a")
    assert version() is ABSENT
    store.append("a", event(3))
    assert version() == 3
    with pytest.raises(InvalidArgument, match="name of a stream"):
        store.version("")


def test_a_limit_counts_the_events_that_a_read_returns(store: Any) -> None:
    store.append("a", event("deleted"))
    store.delete("a")
    store.append("a", *(event(number, timestamp=10**12 + number) for number in range(80)))
    for limit in (0, 1, 33, 80, 5000):
        assert data_of(store.read("a", limit=limit)) == list(range(80))[:limit]
        assert data_of(store.read("a", reverse=True, limit=limit)) == list(range(80))[::-1][:limit]
    assert data_of(store.read("a", 12, limit=2)) == [10, 11]
    assert data_of(store.read("a", since=10**12 + 70, limit=2)) == [70, 71]
    for wrong in (-1, 1.5, "1"):
        with pytest.raises(InvalidArgument, match="limit must be a number from 0"):
            store.read("a", limit=wrong)


@pytest.mark.parametrize("limit", [1, 150, 1100])
def test_a_read_with_a_limit_fetches_little_more(limit: int) -> None:
    def counted(read: Any) -> Any:
        page = store._log._read_page(read)
        fetched.extend(page.records)
        return page

    fetched: list[Any] = []
    with quorumlog.open_event_store(None) as store:
        store.append("a", *map(event, range(2000)))
        store._reads._read_page = counted
        assert len(list(store.read("a", limit=limit))) == limit
    assert len(fetched) <= limit + 1


def test_deleting_a_stream_that_must_be_absent_stores_nothing(store: Any) -> None:
    assert store.delete("a", expected=ABSENT) is False
    assert store.append("a", event(0)) == AppendedEvents(0, (0,))
    with pytest.raises(WrongExpectedVersion) as refused_append:
        store.append("a", event(1), expected=ABSENT)
    with pytest.raises(WrongExpectedVersion) as refused:
        store.delete("a", expected=ABSENT)
    assert refused.value.failed == refused_append.value.failed
    assert store.delete("a") is True
    assert store.delete("a", expected=ABSENT) is False
    assert store.append("a", event(2)) == AppendedEvents(2, (2,))


def test_a_uuid_is_a_correlation_id_like_its_text(store: Any) -> None:
    request = UUID(int=7)
    store.append("a", event(0), event(1, correlation_id=request, causation_id=request))
    store.append("b", event(2, correlation_id=str(request)))
    found = store.wait_for(correlation_id=request)
    assert (found.data, found.correlation_id, found.causation_id) == (1, *[str(request)] * 2)
    assert data_of(store.read_all(correlation_id=request)) == [1, 2]
    with store.subscribe(2, correlation_id=request) as subscription:
        assert next(subscription).data == 2
