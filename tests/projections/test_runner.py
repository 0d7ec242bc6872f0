"""A runner keeps a read model up to date, in a thread or in the foreground."""

import asyncio
import sqlite3
from pathlib import Path
from threading import Event as Flag
from threading import Thread

import pytest

from projections.read_models import counting_orders, orders_in, place_orders
from quorumlog import Closed, ForeignReadModel, InvalidArgument, ProjectionLocked, open_event_store
from quorumlog.errors import TimedOut
from quorumlog.eventstore import Event, EventStore, NewEvent
from quorumlog.projections import Projection, ProjectionRunner


def test_a_reader_sees_its_own_write_after_wait_for(store: EventStore, path: Path) -> None:
    with ProjectionRunner(counting_orders(), store, path) as runner:
        for number in range(1, 5):
            runner.wait_for(place_orders(store, "Ada", "Bob"))
            assert orders_in(path) == {"Ada": number, "Bob": number}


def test_wait_for_takes_the_result_of_an_append_an_event_or_its_position(
    store: EventStore, path: Path
) -> None:
    with ProjectionRunner(counting_orders(), store, path) as runner:
        appended = place_orders(store, "Ada")
        runner.wait_for(next(iter(store.read_all())))
        runner.wait_for(appended.position)
        asyncio.run(runner.wait_for_async(appended))
        with pytest.raises(InvalidArgument, match="not str"):
            runner.wait_for("Ada")  # type: ignore[arg-type]


def test_wait_for_ends_at_its_time_limit(store: EventStore, path: Path) -> None:
    with ProjectionRunner(counting_orders(), store, path) as runner:
        with pytest.raises(TimedOut, match="does not contain position 0 after 0 s"):
            runner.wait_for(0, timeout_s=0)
        with pytest.raises(TimeoutError, match="the runner is live"):
            asyncio.run(runner.wait_for_async(0, timeout_s=0))


def test_a_thread_that_waits_gets_an_error_when_the_runner_is_stopped(
    store: EventStore, path: Path
) -> None:
    errors = []
    runner = ProjectionRunner(counting_orders(), store, path)

    def wait() -> None:
        with pytest.raises(Closed) as caught:
            runner.wait_for(0)
        errors.append(caught.value)

    runner.start()
    waiting = Thread(target=wait)
    waiting.start()
    runner.stop()
    waiting.join()
    assert "was stopped" in str(errors)
    runner.stop()


def test_a_runner_that_is_not_started_or_used_again_says_so(store: EventStore, path: Path) -> None:
    runner = ProjectionRunner(counting_orders(), store, path)
    with pytest.raises(Closed, match="is not started"):
        runner.wait_for(0)
    runner.catch_up()
    with pytest.raises(Closed, match="create a new one"):
        runner.catch_up()


def test_a_new_runner_continues_where_the_last_one_stopped(store: EventStore, path: Path) -> None:
    applied: list[int] = []
    projection = counting_orders(before=lambda event, _: applied.append(event.position))
    for _ in range(3):
        place_orders(store, "Ada", "Bob")
        ProjectionRunner(projection, store, path).catch_up()
    assert orders_in(path) == {"Ada": 3, "Bob": 3}
    assert applied == list(range(6))


def test_run_works_in_the_calling_thread_until_stop(store: EventStore, path: Path) -> None:
    place_orders(store, "Ada")
    runner = ProjectionRunner(counting_orders(before=lambda *_: done.set()), store, path)
    done = Flag()

    def stop() -> None:
        done.wait()
        runner.stop()

    stopping = Thread(target=stop)
    stopping.start()
    runner.run()
    stopping.join()
    assert orders_in(path) == {"Ada": 1}


def test_a_handler_can_stop_the_runner(store: EventStore, path: Path) -> None:
    projection = counting_orders(before=lambda *_: runner.stop())
    runner = ProjectionRunner(projection, store, path)
    runner.start()
    runner.wait_for(place_orders(store, "Ada"))
    runner.stop()
    assert orders_in(path) == {"Ada": 1}


def test_start_ends_when_the_runner_is_stopped_meanwhile(store: EventStore, path: Path) -> None:
    def connect() -> sqlite3.Connection:
        runner.stop()
        raise sqlite3.OperationalError

    def connect_later() -> sqlite3.Connection:
        runner.stop()
        return sqlite3.connect(path)

    runner = ProjectionRunner(counting_orders(), store, connect)
    with pytest.raises(sqlite3.OperationalError):
        runner.start()
    runner = ProjectionRunner(counting_orders(), store, connect_later)
    runner.start()
    with pytest.raises(Closed):
        runner.wait_for(0)


def test_run_ends_when_the_store_is_closed(store: EventStore, path: Path) -> None:
    runner = ProjectionRunner(counting_orders(before=lambda *_: store.close()), store, path)
    place_orders(store, "Ada")
    runner.run()
    assert orders_in(path) == {"Ada": 1}


def test_a_live_runner_applies_events_that_wait_in_one_transaction(
    store: EventStore, path: Path
) -> None:
    statements: list[str] = []

    def connect() -> sqlite3.Connection:
        connection = sqlite3.connect(path, isolation_level=None)
        connection.set_trace_callback(statements.append)
        return connection

    place_orders(store, *["Ada"] * 50)
    ProjectionRunner(counting_orders(), store, connect).catch_up()
    # Two create the tables of all projections, one takes the lock, one creates those of this one.
    assert statements.count("BEGIN IMMEDIATE") == 5


def test_events_without_a_handler_are_passed(store: EventStore, path: Path) -> None:
    with ProjectionRunner(counting_orders(), store, path) as runner:
        runner.wait_for(store.append("orders", NewEvent({}, "order-shipped")))
        assert runner.progress.position == 1


def test_a_handler_gets_erased_events_only_if_it_asks_for_them(path: Path) -> None:
    handled = []
    projection = Projection("all")
    projection.on("a")(lambda event, _: handled.append(event.type))
    projection.on("b", erased=True)(lambda event, _: handled.append(event.type))
    with open_event_store(None, subject_keys=path.with_name("keys.db")) as store:
        store.append("stream", *(NewEvent("secret", each, subject="Ada") for each in "ab"))
        store.forget("Ada")
        ProjectionRunner(projection, store, path).catch_up()
    assert handled == ["b"]


def test_only_one_runner_works_and_the_next_one_follows(store: EventStore, path: Path) -> None:
    applied: list[str] = []
    runners = {
        name: ProjectionRunner(
            counting_orders(before=lambda *_, name=name: applied.append(name)), store, path
        )
        for name in ("first", "second")
    }
    runners["first"].start()
    runners["second"].start()
    assert runners["second"].progress.state == "waiting"
    for runner in runners.values():
        runner.wait_for(place_orders(store, "Ada"))
    with pytest.raises(ProjectionLocked, match="another process runs version 1"):
        ProjectionRunner(counting_orders(), store, path, wait_for_lock=False).start()
    runners["first"].stop()
    runners["second"].wait_for(place_orders(store, "Ada"))
    runners["second"].stop()
    assert applied == ["first", "first", "second"]
    assert orders_in(path) == {"Ada": 3}


def test_only_one_runner_works_after_the_lock_file_was_deleted(
    store: EventStore, path: Path
) -> None:
    applied: list[Event] = []
    projection = counting_orders(before=lambda event, _: applied.append(event))
    with ProjectionRunner(projection, store, path) as first:
        next(path.parent.glob("*.lock")).unlink()
        with ProjectionRunner(counting_orders(), store, path):
            first.wait_for(place_orders(store, "Ada"))
            assert (first.progress.state, applied) == ("waiting", [])


def test_a_read_model_of_another_store_is_refused(store: EventStore, path: Path) -> None:
    place_orders(store, "Ada", "Ada")
    ProjectionRunner(counting_orders(), store, path).catch_up()
    with open_event_store(None) as other:
        for _ in range(3):
            with pytest.raises(ForeignReadModel, match="does not have at position 1"):
                ProjectionRunner(counting_orders(), other, path).start()
            place_orders(other, "Bob")


def test_errors_of_the_first_start_are_raised(store: EventStore, path: Path) -> None:
    with pytest.raises(sqlite3.OperationalError, match="unable to open"):
        ProjectionRunner(counting_orders(), store, path / "missing" / "views.db").start()
    projection = Projection("wrong")
    projection.table("wrong", "not a column, , ")
    with pytest.raises(sqlite3.OperationalError, match="syntax"):
        ProjectionRunner(projection, store, path).start()


def test_progress_shows_the_lag_and_the_remaining_time(store: EventStore, path: Path) -> None:
    seen = []
    projection = counting_orders(before=lambda *_: seen.append(runner.progress))
    place_orders(store, *["Ada"] * 300)
    runner = ProjectionRunner(projection, store, path)
    runner.catch_up()
    assert {progress.end_position for progress in seen} == {300}
    assert (seen[0].lag, seen[0].share, seen[0].remaining_s) == (300, 0.0, None)
    assert (seen[-1].lag, seen[-1].share) == (200, 1 / 3)
    assert seen[-1].remaining_s > 0
    end = runner.progress
    assert (end.state, end.lag, end.share, end.remaining_s) == ("stopped", 0, 1.0, 0.0)
