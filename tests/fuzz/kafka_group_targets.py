"""Fuzz targets for what the members of Kafka's groups send, and what their coordinator stores."""

from contextlib import suppress
from typing import Final

from fuzz.target import Target, expect
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.kafka_assignments import CONSUMER, encode_assignment, partitions_at
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.groups import seats
from quorumlog.server.kafka.groups.rebalance import Member
from quorumlog.server.kafka.groups.seated import JOINS, LEAVES, Heartbeat
from quorumlog.server.kafka.groups.seats import AWAY, SeatedMember
from quorumlog.server.kafka.groups.subscriptions import owned_in, topics_in
from support.bare_seats import BareCoordinator, BareMetadata

_ASSIGNMENT: Final = encode_assignment([("orders", 0), ("orders", 7), ("other", 1)])
_SUBSCRIPTION: Final = b"\0\1\0\0\0\1\0\6orders\0\0\0\2ab" + _ASSIGNMENT[2:-4]

_SIZES: Final = {"orders": 3, "other": 2}
_NAMES: Final = (None, [], ["orders"], list(_SIZES))
_STEP_BYTES: Final = 3
_MAX_STEPS: Final = 12


def _check_partitions(data: bytes) -> None:
    partitions, _ = partitions_at(data, 2)
    expect(4 * len(partitions) <= len(data), "each partition takes four bytes")
    expect(4 * len(owned_in(data)) <= len(data), "each owned partition takes four bytes")
    topics_in(CONSUMER, data)
    known = sorted(each for each in partitions if each[0].isascii())
    expect(partitions_at(encode_assignment(known), 2)[0] == known, "an assignment is read back")


def _members() -> list[bytes]:
    classic = Member("b", "pod", "client", "host", 6000, 9000, {"range": _SUBSCRIPTION})
    assigned, revoking = {Source("orders", 4, 0): 2}, {Source("orders", 4, 1): 3}
    new = SeatedMember("a", 1, names=["orders"], epoch=5, assigned=assigned, revoking=revoking)
    return [seats.encode(new), seats.encode(SeatedMember("b", 2, "pod", classic=classic))]


def _check_member(data: bytes) -> None:
    member = seats.decode(data)
    if member is not None:
        expect(seats.decode(seats.encode(member)) == member, "a member is read back")


def _check_heartbeats(data: bytes) -> None:
    """Each step is a heartbeat of one of four members, or a change of the coordinator. A member
    reads what it was told until a request in its present epoch no longer names it."""
    coordinator = BareCoordinator(BareMetadata(**_SIZES))
    epochs: dict[str, int] = {}
    reads: dict[str, set[tuple[int, int]]] = {}
    for at in range(0, min(len(data) - _STEP_BYTES + 1, _MAX_STEPS * _STEP_BYTES), _STEP_BYTES):
        who, what, kept = data[at : at + _STEP_BYTES]
        if who & 0xE0 == 0xE0:
            coordinator = BareCoordinator(coordinator.metadata, coordinator.replica)
        id = "abcd"[who % 4]
        present = epochs.get(id, JOINS)
        epoch = (present, present, present, present, JOINS, LEAVES, AWAY, kept)[what % 8]
        held = sorted(reads.get(id, ())) if epoch > JOINS else []
        owned = {each for number, each in enumerate(held) if kept >> number & 1}
        names = _NAMES[what >> 3 & 3] if epoch else _NAMES[-1]
        instance = "pod" if id in "cd" else None
        beat = Heartbeat(id, epoch, instance, rebalance_ms=1, names=names, owned=owned)
        with suppress(Refusal):
            told = coordinator.heartbeat(beat._replace(assignor="range" if who & 4 else None))
            epochs[id] = max(told.epoch, JOINS)
            reads[id] = owned | {source[1:] for source in told.assigned or ()}
        every = [each for partitions in reads.values() for each in partitions]
        expect(len(every) == len(set(every)), "no partition has two owners")


def _heartbeats() -> list[bytes]:
    joins = bytes([0, 0, 0, 1, 0, 0, 0, 0, 255, 2, 0, 0, 0, 0, 7, 1, 0, 255])
    return [joins, joins + bytes([0xE1, 16, 255, 2, 6, 0, 3, 0, 0, 0, 5, 0, 5, 0, 1, 3, 7, 9])]


KAFKA_GROUP_TARGETS: Final = (
    Target("kafka-partitions", _check_partitions, (), lambda: [_ASSIGNMENT, _SUBSCRIPTION]),
    Target("kafka-seated-member", _check_member, (), _members),
    Target("kafka-heartbeats", _check_heartbeats, (), _heartbeats),
)
