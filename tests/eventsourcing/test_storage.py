"""What the test cases of the library do not cover."""

import gc
import os
from concurrent.futures import ThreadPoolExecutor
from threading import Thread
from uuid import UUID, uuid4

import pytest
from eventsourcing.application import Application
from eventsourcing.dcb.api import DCBAppendCondition, DCBEvent, DCBQuery, DCBQueryItem
from eventsourcing.domain import Aggregate
from eventsourcing.persistence import (
    IntegrityError,
    InterfaceError,
    OperationalError,
    StoredEvent,
    Tracking,
)
from structlog.testing import capture_logs

import quorumlog
from quorumlog.eventsourcing import QuorumlogFactory
from quorumlog.eventstore import EventStore, NewEvent
from support.overtaken_reads import changing

pytestmark = pytest.mark.usefixtures("on_disk")


@pytest.fixture
def factory(on_disk):
    factory = QuorumlogFactory(os.environ)
    yield factory
    factory.close()


def event(aggregate, version, topic="shop:Order.Placed"):
    return StoredEvent(aggregate, version, topic, b"{}")


def versions(events):
    return [each.originator_version for each in events]


def test_an_event_store_can_read_the_events(factory, tmp_path):
    order = uuid4()
    recorder = factory.process_recorder()
    recorder.insert_events([event(order, 1)], tracking=Tracking("shop", 1))
    factory.close()
    with quorumlog.open_event_store(tmp_path / "stored_events") as store:
        (found,) = store.read_all()
    assert (found.stream, found.type, found.data) == (str(order), "shop:Order.Placed", {})


def test_a_selection_that_a_truncation_overtakes_is_read_again(factory):
    async def truncate():
        recorder._log.truncate_key(b"order-1", 5)

    recorder = factory.application_recorder()
    recorder.insert_events([event("order-1", version) for version in range(1, 8)])
    with changing(recorder, 1, truncate):
        assert versions(recorder.select_events("order-1")) == [6, 7]


def test_an_event_store_can_append_and_delete_events(factory, tmp_path):
    path = tmp_path / "stored_events"
    with quorumlog.open_event_store(path) as store:
        store.append("order-1", NewEvent({}, type="Placed"), NewEvent({}, type="Shipped"))
    recorder = factory.application_recorder()
    assert versions(recorder.select_events("order-1")) == [1, 2]
    with pytest.raises(IntegrityError):
        recorder.insert_events([event("order-1", 2)])
    recorder.insert_events([event("order-1", 3)])
    del recorder
    factory.close()
    with quorumlog.open_event_store(path) as store:
        store.delete("order-1")
    recorder = factory.application_recorder()
    assert recorder.select_events("order-1") == []
    recorder.insert_events([event("order-1", 1)])
    assert versions(recorder.select_events("order-1", gt=0)) == [1]
    assert [each.id for each in recorder.select_notifications(1, 10)] == [1, 2, 3, 5]


def test_an_aggregate_that_an_event_store_has_deleted_can_be_created_again(factory):
    recorder = factory.application_recorder()
    recorder.insert_events([event("order-1", 1), event("order-1", 2)])
    EventStore(recorder._log).delete("order-1")
    recorder.insert_events([event("order-1", 1)])
    assert versions(recorder.select_events("order-1")) == [1]
    with pytest.raises(IntegrityError):
        recorder.insert_events([event("order-1", 1)])


def test_versions_may_begin_anywhere_and_have_gaps(factory):
    order = uuid4()
    recorder = factory.application_recorder()
    recorder.insert_events([event(order, 5), event(order, 7)])
    # This recorder does not know the aggregate.
    other = factory.application_recorder()
    for version in (1, 2, 5, 6, 7):
        with pytest.raises(IntegrityError):
            other.insert_events([event(order, version)])
    other.insert_events([event(order, 9)])
    recorder.insert_events([event(order, 10)])
    assert versions(recorder.select_events(order)) == [5, 7, 9, 10]
    assert versions(recorder.select_events(order, gt=5, lte=9)) == [7, 9]
    assert versions(recorder.select_events(order, gt=5, limit=1)) == [7]
    assert versions(recorder.select_events(order, lte=8, desc=True)) == [7, 5]


def test_one_of_several_threads_records_a_version(factory):
    order = uuid4()
    recorders = [factory.application_recorder() for _ in range(8)]

    def insert(recorder):
        try:
            return recorder.insert_events([event(order, 1)])
        except IntegrityError:
            return None

    with ThreadPoolExecutor(8) as pool:
        assert [ids for ids in pool.map(insert, recorders) if ids] == [[1]]


def test_an_id_that_is_a_string_remains_one(factory):
    recorder = factory.application_recorder()
    ids = ["order-1", str(uuid4()), uuid4()]
    recorder.insert_events([event(each, 1) for each in ids])
    assert [each.originator_id for each in recorder.select_notifications(1, 10)] == ids


def test_an_older_snapshot_can_follow_a_newer_one(factory):
    order = uuid4()
    recorder = factory.aggregate_recorder("snapshots")
    recorder.insert_events([event(order, 20), event(f"{order}/1", 1)])
    recorder.insert_events([event(order, 10)])
    assert versions(recorder.select_events(order)) == [10, 20]
    assert versions(recorder.select_events(order, desc=True, limit=1)) == [20]
    assert versions(recorder.select_events(order, lte=19, desc=True, limit=1)) == [10]
    assert versions(recorder.select_events(order, gt=10)) == [20]


def test_tracking_records_have_no_notifications(factory):
    recorder = factory.process_recorder()
    recorder.insert_events([], tracking=Tracking("shop", 1))
    assert recorder.max_notification_id() is None
    ids = recorder.insert_events(
        [event(uuid4(), 1), event(uuid4(), 1)], tracking=Tracking("shop", 2)
    )
    for number in range(3, 9):
        recorder.insert_events([], tracking=Tracking("shop", number))
    assert [each.id for each in recorder.select_notifications(None, 10)] == ids
    assert recorder.max_notification_id() == ids[-1]
    with recorder.subscribe() as subscription:
        assert [next(subscription).id, next(subscription).id] == ids


def test_the_log_of_a_view_is_compacted(factory, tmp_path):
    recorder = factory.tracking_recorder()
    for number in range(1, 11):
        recorder.insert_tracking(Tracking("shop", number), {"count": b"%d" % number})
    log = recorder._log
    log._source.roll()
    log.flush()
    log.housekeep()
    factory.close()
    with quorumlog.open(tmp_path / "stored_tracking") as log:
        assert [record.offset for record in log.read()] == [18, 19]
    recorder = factory.tracking_recorder()
    assert (recorder.max_tracking_id("shop"), recorder.get_value("count")) == (10, b"10")


def test_instances_of_an_application_share_its_log():
    with Application[UUID]() as first, Application[UUID]() as second:
        aggregate = Aggregate()
        first.save(aggregate)
        copy = second.repository.get(aggregate.id)
        copy.trigger_event(Aggregate.Event)
        second.save(copy)
        aggregate.trigger_event(Aggregate.Event)
        with pytest.raises(IntegrityError, match="get the aggregate again"):
            first.save(aggregate)
        first.close()
        assert second.repository.get(aggregate.id).version == 2
    with Application[UUID]() as third:
        assert third.repository.get(aggregate.id).version == 2


def test_the_log_of_a_deleted_application_is_closed(factory, tmp_path):
    application = Application[UUID]()
    with pytest.raises(quorumlog.LogLocked):
        quorumlog.open(tmp_path / "application_events")
    del application
    gc.collect()
    factory.application_recorder()
    quorumlog.open(tmp_path / "application_events").close()


def test_a_waiting_subscription_ends_when_the_application_is_closed(factory):
    subscription = factory.application_recorder().subscribe()
    thread = Thread(target=list, args=[subscription])
    thread.start()
    factory.close()
    thread.join()


def test_a_projection_of_events_that_are_gone_gets_an_error(factory):
    with pytest.raises(OperationalError, match="no notification 7: the log has 1 to 0"):
        factory.application_recorder().subscribe(gt=7)


def test_errors_are_those_of_the_library(factory, tmp_path):
    recorder = factory.application_recorder()
    with (
        pytest.raises(OperationalError, match="already open"),
        quorumlog.open(tmp_path / "stored_tracking"),
    ):
        factory.tracking_recorder()
    factory.close()
    with pytest.raises(InterfaceError, match="closed"):
        recorder.insert_events([event(uuid4(), 1)])


def test_one_of_several_decisions_on_the_same_events_is_recorded(factory):
    recorder = factory.dcb_recorder()
    recorder.append([DCBEvent("SeatOffered", b"", ["seat-1"])])
    taken = DCBQuery([DCBQueryItem(["SeatTaken"], ["seat-1"])])

    def take(customer):
        try:
            return recorder.append(
                [DCBEvent("SeatTaken", b"", [customer, "seat-1"])], DCBAppendCondition(taken)
            )
        except IntegrityError:
            return None

    with ThreadPoolExecutor(8) as pool:
        assert [each for each in pool.map(take, "abcdefgh") if each] == [2]
    assert len(list(recorder.read(taken))) == 1


def test_a_follower_beyond_the_end_is_reported(factory) -> None:
    recorder = factory.application_recorder()
    recorder.insert_events([event("order-1", 1)])
    with capture_logs() as logs:
        assert recorder.select_notifications(2, 10) == recorder.select_notifications(3, 10) == []
    assert [(each["event"], each["position"]) for each in logs] == [("position_beyond_end", 2)]
