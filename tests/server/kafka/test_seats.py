"""The seats of Kafka's new group protocol in rare states of their table and of the metadata."""

import pytest

from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import OWNS, Owner, Source
from quorumlog.protocol.kafka_assignments import CONSUMER, encode_assignment
from quorumlog.server.groups.control import rows_of
from quorumlog.server.kafka.groups.rebalance import Member
from quorumlog.server.kafka.groups.seated import Heartbeat
from support.bare_seats import BareCoordinator, BareMetadata

FIRST = Source("orders", 1, 0)
RESERVED = keys.seat_key("@pod", OWNS, FIRST), keys.encode(Owner(0, 60_000))


def write(coordinator, key, value):
    changes = coordinator.replica.new_changes()
    changes.begin()
    changes.write(key.encode(), value)


def beat(coordinator, told, owned, **fields):
    owned = {source[1:] for source in owned}
    return coordinator.heartbeat(Heartbeat(told.id, told.epoch, owned=owned, **fields))


def classic_member(id, owned=()):
    subscription = b"\0\1\0\0\0\1\0\6orders\xff\xff\xff\xff"
    subscription += encode_assignment(("orders", each) for each in owned)[2:-4]
    return Member(id, None, "", "", 60_000, 60_000, {"sticky": subscription})


def join_classic(coordinator, id="", owned=()):
    replies = []
    coordinator.classic.join(classic_member(id, owned), CONSUMER, False, replies.append, 0.0)
    return coordinator.seated.members[replies[0].member]


def test_a_partition_that_waited_for_a_static_native_member_gets_another_owner():
    coordinator = BareCoordinator(BareMetadata(orders=2))
    write(coordinator, *RESERVED)
    a = coordinator.join("a")
    coordinator.seated.expire(0.0)
    assert len(a.assigned) == 1
    write(coordinator, RESERVED[0], None)
    coordinator.seated.expire(0.0)
    assert len(beat(coordinator, a, a.assigned).assigned or ()) == 2


def test_no_partition_of_a_classic_member_waits_for_a_native_one():
    coordinator = BareCoordinator(BareMetadata(orders=2))
    write(coordinator, *RESERVED)
    coordinator.group.protocol_type = CONSUMER
    coordinator.group.resume([classic_member("old", owned=(0, 1))], False, 0.0)
    coordinator.join("a")
    seats = [key for key, _ in rows_of(coordinator.replica.state, keys.SEAT)]
    assert len([key for key in seats if key.endswith(f"{OWNS}/{FIRST}")]) == 1


def test_a_member_is_told_nothing_new_until_it_has_released():
    """Its request could otherwise miss a partition only because an earlier change is not done."""
    coordinator = BareCoordinator(BareMetadata(orders=4))
    a = coordinator.join("a")
    everything = a.assigned
    coordinator.join("b")
    a = beat(coordinator, a, everything)
    coordinator.join("c")
    coordinator.join("d")
    assert beat(coordinator, a, everything)[:2] == a[:2]
    assert len(beat(coordinator, a, a.assigned).assigned) == 1


def test_a_member_gets_partitions_only_after_it_has_released():
    coordinator = BareCoordinator(BareMetadata(orders=1, other=1))
    a = coordinator.join("a", names=["orders"])
    a = beat(coordinator, a, a.assigned, names=["other"])
    assert a.assigned == []
    assert beat(coordinator, a, []).assigned == [Source("other", 2, 0)]


def test_a_coordinator_whose_metadata_is_behind_releases_nothing_that_a_classic_member_names():
    first = BareCoordinator(BareMetadata(orders=2))
    a = first.join("a", names=[])
    old = join_classic(first)
    beat(first, a, [], names=["orders"])
    behind = BareCoordinator(BareMetadata(), first.replica)
    join_classic(behind, old.id, owned=(0, 1))
    assert list(behind.seats.owners().values()) == [old.seat] * 2


@pytest.mark.parametrize("batches", [1, 2])
def test_a_failover_leaves_a_static_seat_with_one_member(batches, monkeypatch):
    first = BareCoordinator(BareMetadata(orders=1))
    first.heartbeat(Heartbeat(first.join("a", instance="pod").id, -2, "pod"))
    monkeypatch.setattr("quorumlog.server.groups.stores.store._BATCH_BYTES", 200)
    appended = []

    def append(changes):
        appended.append(changes)
        if len(appended) == batches:
            raise EOFError

    first.replica.append = append
    with pytest.raises(EOFError):
        first.join("b", instance="pod")
    assert len(BareCoordinator(first.metadata, first.replica).seated.members) == 1
