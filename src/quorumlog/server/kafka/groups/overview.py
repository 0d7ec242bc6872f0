"""A group that the node assigns, as Kafka's admin clients see it.

All of it follows from the keys of the group (``seats.py``), so the coordinator and the other nodes
give the same answer, and the group need not be loaded. The *target* of a member is what it will
have when no partition moves any more. No key has that, so it is computed as the assignor does.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cache, partial
from typing import NamedTuple

from quorumlog.coordination.table import AsyncTable
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import OWNS, Source
from quorumlog.server.groups import assignor
from quorumlog.server.groups.balance import balanced, in_ranges
from quorumlog.server.groups.stores.store import GroupRows
from quorumlog.server.kafka.groups import seats, stored
from quorumlog.server.kafka.groups.seats import AWAY, SeatedMember
from quorumlog.server.metadata.state import MetadataState

_Keys = Iterable[tuple[str, bytes | None]]


class State(StrEnum):
    """The values are Kafka's names. Its "Assigning" does not occur, as the target is never old."""

    EMPTY = "Empty"
    RECONCILING = "Reconciling"
    STABLE = "Stable"


@dataclass(slots=True)
class ShownMember:
    """A member of Kafka's protocol, or a native one. As in Kafka, the first kind has a partition
    in ``assigned`` until it has released it."""

    token: int
    member: SeatedMember | keys.Member
    assigned: set[Source] = field(default_factory=set)
    target: set[Source] = field(default_factory=set)

    @property
    def is_reconciled(self) -> bool:
        member = self.member
        is_changing = isinstance(member, SeatedMember) and (member.revoking or member.epoch == AWAY)
        return self.assigned == self.target and not is_changing


class Overview(NamedTuple):
    """``epoch`` is at least that of each member."""

    state: State
    epoch: int
    assignor: str
    members: list[ShownMember]


def is_seated(rows: GroupRows) -> bool:
    """Whether the group has Kafka's type "consumer". Without Kafka members, it keeps its type."""
    if stored.lease_of(rows):
        return assignor.seats_kafka(rows)
    return rows.value(keys.KAFKA_SEATED) is not None


async def fetch_is_seated(table: AsyncTable[bytes]) -> bool:
    """As :func:`is_seated`, for a group that another node coordinates."""
    found = await table.get_many([keys.KAFKA_MEMBERS, keys.KAFKA_SEATED])
    members = found.get(keys.KAFKA_MEMBERS)
    if members is not None and members.lease:
        return members.value == keys.SEATED_MARK
    return keys.KAFKA_SEATED in found


def read(rows: GroupRows, metadata: MetadataState) -> Overview:
    """Members from before a restore do not count."""
    members = ((key, row.value) for key, row in rows.under(keys.MEMBER) if rows.has_live_lease(row))
    seat_keys = ((key, row.value) for key, row in rows.under(keys.SEAT))
    return _overview(members, seat_keys, rows.value(keys.KAFKA_EPOCH), metadata)


async def fetch(table: AsyncTable[bytes], metadata: MetadataState) -> Overview:
    """As :func:`read`, for a group that another node coordinates."""
    members = [(entry.key, entry.value) for entry in await table.list(keys.MEMBER) if entry.lease]
    seat_keys = [(entry.key, entry.value) for entry in await table.list(keys.SEAT)]
    epoch = await table.get(keys.KAFKA_EPOCH)
    return _overview(members, seat_keys, None if epoch is None else epoch.value, metadata)


def _overview(
    members: _Keys, seat_keys: _Keys, epoch: bytes | None, metadata: MetadataState
) -> Overview:
    shown = sorted(filter(None, (_member(*each) for each in members)), key=lambda each: each.token)
    seated: dict[str, ShownMember] = {}
    for each in shown:
        seated.setdefault(each.member.seat, each)  # a second one with a static name waits
    owners, reserved = _owners(seat_keys, seated)
    for source, seat in owners.items():
        if isinstance(seated[seat].member, keys.Member):
            seated[seat].assigned.add(source)
    subscriptions = {seat: set(each.member.topics) for seat, each in seated.items()}
    partitions = {
        topic: [source for source in _sources(metadata, topic) if source not in reserved]
        for topic in set[str]().union(*subscriptions.values())
    }
    kafka = [each.member for each in shown if isinstance(each.member, SeatedMember)]
    name = assignor.assignor_of(member.assignor for member in kafka)
    if name == assignor.RANGE:
        target = in_ranges(partitions, subscriptions)
    else:
        target = balanced(partitions, subscriptions, owners)
    for source, seat in target.items():
        seated[seat].target.add(source)
    state = State.STABLE if all(each.is_reconciled for each in shown) else State.RECONCILING
    number = (keys.number_of(epoch) or 0) % (1 << 31)
    return Overview(state if shown else State.EMPTY, number, name, shown)


def _member(key: str, value: bytes | None) -> ShownMember | None:
    if key.startswith(keys.KAFKA_MEMBER):
        kafka = seats.decode(value)
        if kafka is None:
            return None
        return ShownMember(kafka.token, kafka, {*kafka.assigned, *kafka.revoking})
    token, native = keys.number_of(key.removeprefix(keys.MEMBER)), keys.decode(keys.Member, value)
    return None if token is None or native is None else ShownMember(token, native)


def _owners(
    seat_keys: _Keys, seated: dict[str, ShownMember]
) -> tuple[dict[Source, str], set[Source]]:
    """The seat that keeps each partition, and the partitions that wait for a native member."""
    owners: dict[Source, str] = {}
    recalled, reserved = set[Source](), set[Source]()
    owner_in = cache(partial(keys.decode, keys.Owner))
    for key, value in seat_keys:
        parsed = keys.parse_seat_key(key)
        if parsed is None:
            continue
        seat, what, source = parsed
        if what != OWNS:
            recalled.add(source)
        elif seat in seated:
            owners[source] = seat
        elif (owner := owner_in(value)) is not None and owner.rejoin_ms:
            reserved.add(source)
    return {source: seat for source, seat in owners.items() if source not in recalled}, reserved


def _sources(metadata: MetadataState, topic: str) -> list[Source]:
    layout = seats.layout_of(metadata, topic)
    if layout is None:
        return []
    return [Source(topic, layout.number, partition) for partition in range(layout.partitions)]
