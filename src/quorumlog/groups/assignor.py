"""Assigns the partitions of a consumer group, at the leader of the group's table.

A partition moves in three steps: the leader asks for it with a key ``gives``, the owner commits its
position and deletes both keys, and the leader writes a key ``owns`` for the next owner. Each write
is valid by itself, so a large change can take several batches.

The table is the whole state of the consumer group (``protocol/group_keys.py`` lists its keys).
Members join, commit and release by writing to it, and watch the keys that this module writes.

A *source* is one partition of a topic. It is assigned to a *seat*: the name of a static member, or
else the member's *token*, which is the id of its lease. When a static member ends, its seat keeps
the partitions for ``rejoin_ms``, so that a restart moves nothing.
"""

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import islice
from typing import Final, NamedTuple

from quorumlog.groups.balance import balanced
from quorumlog.groups.control import control, rows_of
from quorumlog.groups.ports import Layout, Topics
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import GIVES, OWNS, Member, Owner, Source
from quorumlog.protocol.table_limits import MAX_OPERATIONS, MAX_TTL_MS
from quorumlog.tables.clock import deadline_ms
from quorumlog.tables.replica import TableReplica
from quorumlog.tables.state import TableState

_LONGEST_REST_S: Final = 1.0
_REST_PER_KEY_S: Final = 0.0002
"""Each step looks at all keys, and then rests for about ten times as long. So in a large group one
step covers the changes of many members, and the node has time to renew their leases."""


class Write(NamedTuple):
    """One change of a key. None as ``value`` deletes the key. ``ttl_ms`` of 0 never expires."""

    key: str
    value: bytes | None
    ttl_ms: int = 0


class _Seated(NamedTuple):
    """The member that has a seat, and the token of its lease."""

    token: int
    member: Member


@dataclass(slots=True)
class _Assignment:
    """The present assignment, as the keys of the seats show it.

    Attributes:
        taken: the partitions that a present member owns.
        owners: the seat of each of these, unless it was asked to release the partition.
        reserved: the partitions that wait for the next member of their seat.
    """

    taken: set[Source] = field(default_factory=set)
    owners: dict[Source, str] = field(default_factory=dict)
    reserved: set[Source] = field(default_factory=set)


class Assignor:
    """The task that keeps the assignment of a consumer group balanced.

    Each replica of the group's table has one, which acts only while that replica leads.
    """

    def __init__(self, table: str, replica: TableReplica, topics: Topics) -> None:
        self._table = table
        self._replica = replica
        self._topics = topics
        self._subscribed: list[str] = []
        self._settled: object = None
        """What the assignment depended on when it last needed no change."""

    async def run(self) -> None:
        await control(self._table, self._replica, self._step)

    async def _step(self) -> None:
        """Append the next writes, if the keys or the topics have changed.

        A *layout* is the identity of a topic and its number of partitions.
        """
        replica = self._replica
        state = replica.state
        # Commits only replace values, which leaves the version of the keys as it is. Joining,
        # leaving and releasing create or delete keys. The courier, which delivers transactions,
        # is compared only because each leadership has a new one.
        if self._settled != (replica.courier, state.keys.version, self._layouts()):
            topics = {topic for seated in _seated(state).values() for topic in seated.member.topics}
            # Until a topic has positions, its members are still joining and cannot read it.
            self._subscribed = sorted(
                topic for topic in topics if any(rows_of(state, f"{keys.POSITION}{topic}/", 1))
            )
            layouts = self._layouts()
            writes = list(islice(needed_writes(state, layouts), MAX_OPERATIONS))
            changes = replica.new_changes()
            changes.begin()
            for key, value, ttl_ms in writes:
                expires_at_ms = ttl_ms and deadline_ms(changes.now_ms, min(ttl_ms, MAX_TTL_MS))
                changes.write(key.encode(), value, expires_at_ms=expires_at_ms)
            replica.append(changes)
            self._settled = None if writes else (replica.courier, state.keys.version, layouts)
            await asyncio.sleep(min(state.keys.count() * _REST_PER_KEY_S, _LONGEST_REST_S))

    def _layouts(self) -> dict[str, Layout]:
        found = {topic: self._topics.layout(topic) for topic in self._subscribed}
        return {topic: layout for topic, layout in found.items() if layout is not None}


def _seated(state: TableState) -> dict[str, _Seated]:
    """The member of each seat that has joined first, with its token.

    Tokens have another order, because a member gets its lease before it joins.
    ``state.skipped.stop`` is the revision of the last restore, or 0. A lease up to it belongs to
    the cluster that was backed up.
    """
    kafka = state.rows.get(keys.KAFKA_MEMBERS.encode())
    if kafka is not None and kafka.lease > state.skipped.stop:
        return {}  # Kafka's clients have the partitions, until the last of them has left
    if any(rows_of(state, keys.KAFKA_PENDING, 1)):
        return {}  # a transaction of Kafka may still move the positions
    members = []
    for key, row in rows_of(state, keys.MEMBER):
        token = keys.number_of(key[len(keys.MEMBER) :])
        member = keys.decode(Member, row.value)
        # A member from before a restore can neither read nor commit in this cluster.
        has_lease = row.lease > state.skipped.stop
        if token and member is not None and has_lease and 0 < len(member.seat) < 256:
            members.append((row.created_revision, token, member))
    seated: dict[str, _Seated] = {}
    for _, token, member in sorted(members):
        if "/" not in member.seat:
            seated.setdefault(member.seat, _Seated(token, member))
    return seated


def needed_writes(state: TableState, layouts: dict[str, Layout]) -> Iterator[Write]:
    """The next steps towards a balanced assignment. ``state`` must not change meanwhile."""
    seated = _seated(state)
    present = _Assignment()
    yield from _review_seats(state, layouts, seated, present)
    partitions: dict[str, list[Source]] = {}
    for topic, layout in layouts.items():
        sources = (Source(topic, layout.number, number) for number in range(layout.partitions))
        partitions[topic] = [source for source in sources if source not in present.reserved]
    subscriptions = {seat: set(member.topics) for seat, (_, member) in seated.items()}
    for source, seat in balanced(partitions, subscriptions, present.owners).items():
        if source not in present.taken:
            token, member = seated[seat]
            owner = Owner(token, member.rejoin_ms)
            yield Write(keys.seat_key(seat, OWNS, source), keys.encode(owner))
        elif present.owners.get(source, seat) != seat:
            # The owner has to commit its position first. A later step assigns the partition.
            yield Write(keys.seat_key(present.owners[source], GIVES, source), b"")


def _review_seats(
    state: TableState, layouts: dict[str, Layout], seated: dict[str, _Seated], present: _Assignment
) -> Iterator[Write]:
    """Fill ``present`` from the keys of the seats, and yield the corrections of outdated keys."""
    recalled: set[Source] = set()
    owner_in = cache(partial(keys.decode, Owner))  # all keys of a member have one value
    for key, row in rows_of(state, keys.SEAT):
        parsed = keys.parse_seat_key(key)
        if parsed is None:
            continue
        seat, what, source = parsed
        token, member = seated.get(seat, (0, None))
        if what == GIVES:
            # These keys are sorted before those of OWNS. So none outlives its assignment.
            owned = state.rows.get(keys.seat_key(seat, OWNS, source).encode())
            owner = None if owned is None else owner_in(owned.value)
            if owner is None or not token or owner.token != token:
                yield Write(key, None)  # the member that was asked has gone
            else:
                recalled.add(source)
            continue
        owner = owner_in(row.value)
        layout = layouts.get(source.topic)
        # A topic that is created again under the same name has a greater number.
        is_recreated = layout is not None and layout.number > source.number
        if owner is None or is_recreated or (member is None and not owner.rejoin_ms):
            yield Write(key, None)
        elif member is None:
            # A static member has gone. The key expires unless another member takes the seat.
            if owner.token:
                yield Write(key, keys.encode(Owner(0, owner.rejoin_ms)), owner.rejoin_ms)
            present.reserved.add(source)
        elif source.topic not in member.topics:
            yield Write(key, None)  # the previous member of the seat read other topics
        else:
            if owner.token != token:
                # A new member has taken the seat, and inherits the partition.
                yield Write(key, keys.encode(Owner(token, member.rejoin_ms)))
            present.taken.add(source)
            if source not in recalled:
                present.owners[source] = seat
