"""Assigns the partitions of a consumer group, at the leader of the group's table.

A partition moves in three steps: the leader asks for it with a key ``gives``, the owner commits its
position and deletes both keys, and the leader writes a key ``owns`` for the next owner. Each write
is valid by itself, so a large change can take several batches.

The table is the whole state of the consumer group (``protocol/group_keys.py`` lists its keys).
Members join, commit and release by writing to it, and watch the keys that this module writes.

A *source* is one partition of a topic. It is assigned to a *seat*: the name of a static member, or
else the member's *token*, which is the id of its lease. When a static member ends, its seat keeps
the partitions for ``rejoin_ms``, so that a restart moves nothing.

Members of Kafka's protocol can have seats too. Their coordinator acts for them, and then also takes
the steps of this module (``kafka/groups/seats.py``). In the shared table, the keys of a group begin
with its ``scope``, which the writes here omit.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import islice
from typing import Final, NamedTuple

from quorumlog._shared.tables.clock import deadline_ms
from quorumlog._shared.tables.replica import TableReplica
from quorumlog._shared.tables.state import TableState
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import GIVES, OWNS, KafkaSeat, Member, Owner, Source
from quorumlog.protocol.table_limits import MAX_OPERATIONS, MAX_TTL_MS
from quorumlog.server.groups.balance import balanced, in_ranges
from quorumlog.server.groups.control import control, rows_of
from quorumlog.server.groups.ports import Layout, Topics

UNIFORM: Final = "uniform"
RANGE: Final = "range"
"""The ways of assigning, by Kafka's names. The first is the default."""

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
    member: Member | KafkaSeat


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
            if seats_kafka(state) and not _natives(state, ""):
                return  # the coordinator assigns, and each transaction would cost a step here
            self._subscribed = subscribed(state)
            layouts = self._layouts()
            writes = list(islice(needed_writes(state, layouts), MAX_OPERATIONS))
            append_writes(replica, writes)
            self._settled = None if writes else (replica.courier, state.keys.version, layouts)
            await asyncio.sleep(min(state.keys.count() * _REST_PER_KEY_S, _LONGEST_REST_S))

    def _layouts(self) -> dict[str, Layout]:
        found = {topic: self._topics.layout(topic) for topic in self._subscribed}
        return {topic: layout for topic, layout in found.items() if layout is not None}


def append_writes(replica: TableReplica, writes: Iterable[Write], scope: str = "") -> None:
    changes = replica.new_changes()
    changes.begin()
    for key, value, ttl_ms in writes:
        expires_at_ms = ttl_ms and deadline_ms(changes.now_ms, min(ttl_ms, MAX_TTL_MS))
        changes.write((scope + key).encode(), value, expires_at_ms=expires_at_ms)
    replica.append(changes)


def seats_kafka(state: TableState, scope: str = "") -> bool:
    """Whether the group has members of Kafka's protocol with seats."""
    return _kafka_members(state, scope) == keys.SEATED_MARK


def _kafka_members(state: TableState, scope: str) -> bytes | None:
    """``state.skipped.stop`` is the revision of the last restore, or 0. A lease up to it belongs to
    the cluster that was backed up, and its members can neither read nor commit in this one."""
    row = state.rows.get((scope + keys.KAFKA_MEMBERS).encode())
    return row.value if row is not None and row.lease > state.skipped.stop else None


def subscribed(state: TableState, scope: str = "") -> list[str]:
    """The topics whose layouts :func:`needed_writes` needs."""
    seated = _seated(state, scope)
    return sorted(
        {topic for each in seated.values() for topic in _ready(state, scope, each.member)}
    )


def _ready(state: TableState, scope: str, member: Member | KafkaSeat) -> list[str]:
    """Until a topic has positions, its native members are still joining and cannot read it."""
    if isinstance(member, KafkaSeat):
        return member.topics
    prefix = scope + keys.POSITION
    return [topic for topic in member.topics if any(rows_of(state, f"{prefix}{topic}/", 1))]


def _seated(state: TableState, scope: str = "") -> dict[str, _Seated]:
    """The member of each seat that has joined first, with its token."""
    kafka = _kafka_members(state, scope)
    if kafka not in (None, keys.SEATED_MARK):
        return {}  # Kafka's clients assign the partitions, until the last of them has left
    seated: dict[str, _Seated] = {}
    for _, row in rows_of(state, scope + keys.KAFKA_MEMBER) if kafka else ():
        member = keys.decode(KafkaSeat, row.value)
        if member is not None and member.token and member.seat == f"k{member.token}":
            seated[member.seat] = _Seated(member.token, member)
    for each in _natives(state, scope):
        seated.setdefault(each.member.seat, each)
    return seated


def _natives(state: TableState, scope: str) -> list[_Seated]:
    """In the order in which they have joined. Tokens have another one, because a member gets its
    lease before it joins."""
    members = []
    for key, row in rows_of(state, scope + keys.MEMBER):
        token = keys.number_of(key[len(scope + keys.MEMBER) :])
        member = keys.decode(Member, row.value) if token else None
        has_seat = member is not None and 0 < len(member.seat) < 256 and "/" not in member.seat
        if token and member is not None and has_seat and row.lease > state.skipped.stop:
            members.append((row.created_revision, token, member))
    return [_Seated(token, member) for _, token, member in sorted(members)]


def needed_writes(
    state: TableState, layouts: dict[str, Layout], scope: str = ""
) -> Iterator[Write]:
    """The next steps towards a balanced assignment. ``state`` must not change meanwhile."""
    seated = _seated(state, scope)
    present = _Assignment()
    yield from _review_seats(state, layouts, seated, present, scope)
    partitions: dict[str, list[Source]] = {}
    for topic, layout in layouts.items():
        sources = (Source(topic, layout.number, number) for number in range(layout.partitions))
        partitions[topic] = [source for source in sources if source not in present.reserved]
    pending = _with_pending_offsets(state, scope)
    for source, seat in _target(state, scope, partitions, seated, present).items():
        token, member = seated[seat]
        if source in present.taken:
            if present.owners.get(source, seat) != seat:
                # The owner has to commit its position first. A later step assigns the partition.
                yield Write(keys.seat_key(present.owners[source], GIVES, source), b"")
        elif isinstance(member, KafkaSeat) or source not in pending:
            owner = Owner(token, member.rejoin_ms)
            yield Write(keys.seat_key(seat, OWNS, source), keys.encode(owner))


def assignor_of(preferred: Iterable[str]) -> str:
    """The way of assigning that most members of Kafka's protocol have named."""
    votes = Counter(preferred)
    return RANGE if votes[RANGE] > votes[UNIFORM] else UNIFORM


def _target(
    state: TableState,
    scope: str,
    partitions: dict[str, list[Source]],
    seated: dict[str, _Seated],
    present: _Assignment,
) -> dict[Source, str]:
    kafka = [member for _, member in seated.values() if isinstance(member, KafkaSeat)]
    # Without Kafka's members, the layouts are only those of topics with positions.
    subscriptions = {
        seat: set(_ready(state, scope, member) if kafka else member.topics)
        for seat, (_, member) in seated.items()
    }
    if assignor_of(member.assignor for member in kafka) == RANGE:
        # By token, so that the order does not depend on the ids of members.
        order = sorted(seated, key=lambda seat: seated[seat].token)
        return in_ranges(partitions, {seat: subscriptions[seat] for seat in order})
    return balanced(partitions, subscriptions, present.owners)


def _with_pending_offsets(state: TableState, scope: str) -> set[Source | None]:
    """A transaction of Kafka may still move their positions. Only its clients wait for that."""
    prefix = scope + keys.KAFKA_PENDING
    return {Source.parse(key[len(prefix) :].rsplit("/", 2)[0]) for key, _ in rows_of(state, prefix)}


def _review_seats(
    state: TableState,
    layouts: dict[str, Layout],
    seated: dict[str, _Seated],
    present: _Assignment,
    scope: str,
) -> Iterator[Write]:
    """Fill ``present`` from the keys of the seats, and yield the corrections of outdated keys."""
    recalled: set[Source] = set()
    owner_in = cache(partial(keys.decode, Owner))  # all keys of a member have one value
    topics_of = cache(lambda seat: set(seated[seat].member.topics))
    for scoped_key, row in rows_of(state, scope + keys.SEAT):
        key = scoped_key[len(scope) :]
        parsed = keys.parse_seat_key(key)
        if parsed is None:
            continue
        seat, what, source = parsed
        token, member = seated.get(seat, (0, None))
        if what == GIVES:
            # These keys are sorted before those of OWNS. So none outlives its assignment.
            owned = state.rows.get((scope + keys.seat_key(seat, OWNS, source)).encode())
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
        elif source.topic not in topics_of(seat):
            if not isinstance(member, KafkaSeat):
                yield Write(key, None)  # the previous member of the seat read other topics
                continue
            # It has changed its subscription, and reads the partition until it is told.
            present.taken.add(source)
            if source not in recalled:
                yield Write(keys.seat_key(seat, GIVES, source), b"")
        else:
            if owner.token != token:
                # A new member has taken the seat, and inherits the partition.
                yield Write(key, keys.encode(Owner(token, member.rejoin_ms)))
            present.taken.add(source)
            if source not in recalled:
                present.owners[source] = seat
