"""Assigns the partitions of a consumer group, at the leader of the group's table.

A partition moves in three steps: the leader asks for it with a key ``gives``, the owner commits its
position and deletes both keys, and the leader writes a key ``owns`` for the next owner. Each write
is valid by itself, so a large change can take several batches.

The table is the whole state of the consumer group (``protocol/group_keys.py`` lists its keys).
Members join, commit and release by writing to it, and watch the keys that this module writes.

A *source*, which is one partition of a topic, is assigned to a *seat*: the name of a static member,
or else the member's token, which is the id of its lease. When a static member ends, its seat keeps
the partitions for ``rejoin_ms``, so that a restart moves nothing.

Members of Kafka's protocol can have seats too. Their coordinator acts for them, and then also takes
the steps of this module (``kafka/groups/seats.py``).
"""

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import islice
from typing import Final, NamedTuple

from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import GIVES, OWNS, KafkaSeat, Member, Owner, Source
from quorumlog.protocol.table_limits import MAX_OPERATIONS
from quorumlog.server.groups.balance import balanced, in_ranges
from quorumlog.server.groups.control import control
from quorumlog.server.groups.ports import Layout, Topics
from quorumlog.server.groups.stores.store import GroupRows, GroupStore, Write

UNIFORM: Final = "uniform"
RANGE: Final = "range"
"""The ways of assigning, by Kafka's names. The first is the default."""

_LONGEST_REST_S: Final = 1.0
_REST_PER_KEY_S: Final = 0.0002
"""Each step looks at all keys, and then rests for about ten times as long. So in a large group one
step covers the changes of many members, and the node has time to renew their leases."""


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

    def __init__(self, store: GroupStore, topics: Topics) -> None:
        self._store = store
        self._topics = topics
        self._subscribed: list[str] = []
        self._settled: object = None
        """What the assignment depended on when it last needed no change."""

    async def run(self) -> None:
        await control(self._store.table, self._store.replica, self._step)

    async def _step(self) -> None:
        """Append the next writes, if the keys or the topics have changed.

        A *layout* is the identity of a topic and its number of partitions.
        """
        replica, rows = self._store.replica, self._store.rows
        state = replica.state
        # Commits only replace values, which leaves the version of the keys as it is. Joining,
        # leaving and releasing create or delete keys. The courier, which delivers transactions,
        # is compared only because each leadership has a new one.
        if self._settled != (replica.courier, state.keys.version, self._layouts()):
            if seats_kafka(rows) and not _natives(rows):
                return  # the coordinator assigns, and each transaction would cost a step here
            self._subscribed = subscribed(rows)
            layouts = self._layouts()
            writes = list(islice(needed_writes(rows, layouts), MAX_OPERATIONS))
            self._store.append(writes)
            self._settled = None if writes else (replica.courier, state.keys.version, layouts)
            await asyncio.sleep(min(state.keys.count() * _REST_PER_KEY_S, _LONGEST_REST_S))

    def _layouts(self) -> dict[str, Layout]:
        found = {topic: self._topics.layout(topic) for topic in self._subscribed}
        return {topic: layout for topic, layout in found.items() if layout is not None}


def seats_kafka(rows: GroupRows) -> bool:
    """Whether the group has members of Kafka's protocol with seats."""
    return _kafka_members(rows) == keys.SEATED_MARK


def _kafka_members(rows: GroupRows) -> bytes | None:
    row = rows.get(keys.KAFKA_MEMBERS)
    return row.value if row is not None and rows.has_live_lease(row) else None


def subscribed(rows: GroupRows) -> list[str]:
    """The topics whose layouts :func:`needed_writes` needs."""
    seated = _seated(rows)
    return sorted({topic for each in seated.values() for topic in _ready(rows, each.member)})


def _ready(rows: GroupRows, member: Member | KafkaSeat) -> list[str]:
    """Until a topic has positions, its native members are still joining and cannot read it."""
    if isinstance(member, KafkaSeat):
        return member.topics
    return [topic for topic in member.topics if rows.has_under(f"{keys.POSITION}{topic}/")]


def _seated(rows: GroupRows) -> dict[str, _Seated]:
    """The member of each seat that has joined first, with its token."""
    kafka = _kafka_members(rows)
    if kafka not in (None, keys.SEATED_MARK):
        return {}  # Kafka's clients assign the partitions, until the last of them has left
    seated: dict[str, _Seated] = {}
    for _, row in rows.under(keys.KAFKA_MEMBER) if kafka else ():
        member = keys.decode(KafkaSeat, row.value)
        if member is not None and member.token and member.seat == f"k{member.token}":
            seated[member.seat] = _Seated(member.token, member)
    for each in _natives(rows):
        seated.setdefault(each.member.seat, each)
    return seated


def _natives(rows: GroupRows) -> list[_Seated]:
    """In the order in which they have joined. Tokens have another one, because a member gets its
    lease before it joins."""
    members = []
    for key, row in rows.under(keys.MEMBER):
        token = keys.number_of(key.removeprefix(keys.MEMBER))
        member = keys.decode(Member, row.value) if token else None
        has_seat = member is not None and 0 < len(member.seat) < 256 and "/" not in member.seat
        if token and member is not None and has_seat and rows.has_live_lease(row):
            members.append((row.created_revision, token, member))
    return [_Seated(token, member) for _, token, member in sorted(members)]


def needed_writes(rows: GroupRows, layouts: dict[str, Layout]) -> Iterator[Write]:
    """The next steps towards a balanced assignment. ``rows`` must not change meanwhile."""
    seated = _seated(rows)
    present = _Assignment()
    yield from _review_seats(rows, layouts, seated, present)
    partitions: dict[str, list[Source]] = {}
    for topic, layout in layouts.items():
        sources = (Source(topic, layout.number, number) for number in range(layout.partitions))
        partitions[topic] = [source for source in sources if source not in present.reserved]
    pending = _with_pending_offsets(rows)
    for source, seat in _target(rows, partitions, seated, present).items():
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
    rows: GroupRows,
    partitions: dict[str, list[Source]],
    seated: dict[str, _Seated],
    present: _Assignment,
) -> dict[Source, str]:
    kafka = [member for _, member in seated.values() if isinstance(member, KafkaSeat)]
    # Without Kafka's members, the layouts are only those of topics with positions.
    subscriptions = {
        seat: set(_ready(rows, member) if kafka else member.topics)
        for seat, (_, member) in seated.items()
    }
    if assignor_of(member.assignor for member in kafka) == RANGE:
        # By token, so that the order does not depend on the ids of members.
        order = sorted(seated, key=lambda seat: seated[seat].token)
        return in_ranges(partitions, {seat: subscriptions[seat] for seat in order})
    return balanced(partitions, subscriptions, present.owners)


def _with_pending_offsets(rows: GroupRows) -> set[Source | None]:
    """A transaction of Kafka may still move their positions. Only its clients wait for that."""
    prefix = keys.KAFKA_PENDING
    return {Source.parse(key[len(prefix) :].rsplit("/", 2)[0]) for key, _ in rows.under(prefix)}


def _review_seats(
    rows: GroupRows, layouts: dict[str, Layout], seated: dict[str, _Seated], present: _Assignment
) -> Iterator[Write]:
    """Fill ``present`` from the keys of the seats, and yield the corrections of outdated keys."""
    recalled: set[Source] = set()
    owner_in = cache(partial(keys.decode, Owner))  # all keys of a member have one value
    topics_of = cache(lambda seat: set(seated[seat].member.topics))
    for key, row in rows.under(keys.SEAT):
        parsed = keys.parse_seat_key(key)
        if parsed is None:
            continue
        seat, what, source = parsed
        token, member = seated.get(seat, (0, None))
        if what == GIVES:
            # These keys are sorted before those of OWNS. So none outlives its assignment.
            owned = rows.get(keys.seat_key(seat, OWNS, source))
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
                yield Write(key, keys.encode(Owner(0, owner.rejoin_ms)), ttl_ms=owner.rejoin_ms)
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
