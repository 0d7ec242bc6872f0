"""The members of a group that the node assigns, as keys of the group's table.

Such a group is a native one (``groups/assignor.py``): each member has a seat, and the keys of the
seat say which partitions it owns, and which of them are recalled. A native member watches these
keys itself. For Kafka's members the coordinator does that, and stores what it has told each of them
in the member's key. So the next coordinator continues without a rebalance.

The key ``KAFKA_MEMBERS`` is then only a mark. Like the keys of the members, it ends with the lease
of the group. All methods append to the table at once, and the caller waits for the commit.
"""

import json
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final, NamedTuple

from quorumlog._base.ports import Clock
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import GIVES, OWNS, Source
from quorumlog.protocol.kafka_assignments import AWAY_EPOCH, CONSUMER
from quorumlog.protocol.table_limits import MAX_OPERATIONS, MAX_VALUE_BYTES
from quorumlog.server.groups import assignor
from quorumlog.server.groups.ports import Layout
from quorumlog.server.groups.stores.store import GroupStore, Write
from quorumlog.server.kafka.groups import rebalance, stored, timing
from quorumlog.server.metadata.state import MetadataState

AWAY: Final = AWAY_EPOCH
"""The epoch of a static member that has left, and will return."""

_MAX_EPOCH: Final = (1 << 31) - 1
_SMALL_GROUP: Final = 500
"""With more partitions and members, one assignment covers the changes of many members."""
_KEYS_PER_REST: Final = 4000
"""An assignment looks at all keys of the seats. For each such number, the next check is skipped."""


@dataclass(slots=True)
class SeatedMember:
    """A member of Kafka's protocol that has a seat.

    Attributes:
        token: a number that no other member of the group has had, except under the same instance.
        names, pattern: its subscription. ``topics`` also has those that match the pattern.
        assignor: the one that it prefers, or empty.
        epoch: it grows with each change of ``assigned`` or ``revoking``.
        assigned: the partitions that it was told to read, each with the epoch that has added it.
        revoking: those that it was told to give up, and may still read.
        classic: how it has joined, if it uses the classic protocol.
        must_rejoin: a classic member has yet to learn its assignment.
    """

    id: str
    token: int
    instance: str | None = None
    client_id: str = ""
    host: str = ""
    rack: str | None = None
    rebalance_ms: int = 0
    names: list[str] = field(default_factory=list)
    pattern: str = ""
    topics: list[str] = field(default_factory=list)
    assignor: str = ""
    epoch: int = 0
    previous_epoch: int = 0
    assigned: dict[Source, int] = field(default_factory=dict)
    revoking: dict[Source, int] = field(default_factory=dict)
    classic: rebalance.Member | None = None
    must_rejoin: bool = False

    @property
    def seat(self) -> str:
        """A native seat is a number, or begins with an at sign."""
        return f"k{self.token}"

    @property
    def subscription_bytes(self) -> int:
        names_bytes = sum(len(name) + 3 for name in (*self.names, *self.topics))
        names_bytes += len(self.pattern.encode())
        return names_bytes + (0 if self.classic is None else self.classic.subscription_bytes)


class Seat(NamedTuple):
    """The partitions that a seat owns: those that it keeps, and those that it has to release."""

    kept: set[Source]
    recalled: set[Source]


class Seats:
    """The keys of one group, at the leader of its table.

    Attributes:
        lease: that of the group, by its number in the rows.
        is_moving: some partitions are on their way to other members.
    """

    def __init__(self, store: GroupStore, metadata: MetadataState, clock: Clock) -> None:
        self._clock = clock
        self._store = store
        self._metadata = metadata
        self.lease = stored.lease_of(store.rows)
        self._number = keys.number_of(store.rows.value(keys.KAFKA_EPOCH)) or 0
        self.is_moving = False
        self._is_small = True
        self._is_due = True
        self._layouts: dict[str, Layout] = {}
        self._topics: list[str] = []
        self._natives: list[tuple[str, int]] = []
        self._seat_count = 0
        """The number of the keys of all seats after the last assignment."""
        self._rest_checks = 0
        self._purged_at = -1
        """The version of the metadata whose deleted topics have no keys."""
        self._seen = -1, -1
        """The versions of the keys and of the metadata at the last look."""

    # -- members -------------------------------------------------------------------------------

    def load(self) -> list[SeatedMember]:
        """Those of an earlier coordinator. One that cannot be read has to join again."""
        rows = self._store.rows
        if not assignor.seats_kafka(rows):
            return []
        members = rows.under(keys.KAFKA_MEMBER)
        return list(filter(None, (decode(row.value) for _, row in members if row.lease)))

    def next_number(self) -> int:
        """A new epoch or token, which the next :meth:`store` makes final."""
        self._number = self._number % _MAX_EPOCH + 1
        return self._number

    def begin(self, members: Collection[SeatedMember], generation: int) -> None:
        """Seat the group, with the partitions that its classic ``members`` have."""
        writes = []
        # Classic members may have the partitions that wait for a static native member.
        for prefix in (keys.SEAT if members else keys.SEAT + "k", keys.KAFKA_MEMBER):
            writes += [Write(key, None) for key, _ in self._store.rows.under(prefix)]
        for member in members:
            owner = keys.encode(keys.Owner(member.token, 0))
            writes += [
                Write(keys.seat_key(member.seat, OWNS, each), owner) for each in member.assigned
            ]
            writes.append(self._write_of(member))
        self._note_since(write.key for write in writes if write.value)
        # The mark comes last. Until then, the next coordinator continues with the classic group.
        self._append(
            *writes,
            Write(keys.KAFKA_EPOCH, b"%d" % self._number),
            Write(keys.KAFKA_GENERATION, b"%d" % generation),
            Write(keys.KAFKA_TYPE, CONSUMER.encode()),
            Write(keys.KAFKA_SEATED, b""),
            Write(keys.KAFKA_MEMBERS, keys.SEATED_MARK, self.lease),
        )
        self._is_due = True

    def store(
        self,
        member: SeatedMember,
        released: Iterable[Source] = (),
        *,
        joins: bool = False,
        replaced: str | None = None,
    ) -> None:
        """Write the key of ``member``, and let other seats have what it has ``released``.
        ``replaced`` is the id of its former self."""
        writes = [Write(keys.KAFKA_EPOCH, b"%d" % self._number)]
        if replaced not in (None, member.id):
            writes.append(Write(f"{keys.KAFKA_MEMBER}{replaced}", None))
        if joins:
            writes.append(Write(keys.GENERATION, b""))  # a reset of the positions compares it
        self._append(*writes, self._write_of(member))  # last, because its size may end the batch
        self.release(member, released)

    def release(self, member: SeatedMember, sources: Iterable[Source]) -> None:
        seat = member.seat
        writes = [
            Write(keys.seat_key(seat, what, source), None)
            for source in sorted(sources)
            for what in (OWNS, GIVES)
        ]
        self._append(*writes)
        self._is_due = self._is_due or bool(writes)

    def remove(self, member: SeatedMember, *, is_last: bool) -> None:
        writes = [Write(keys.KAFKA_MEMBER + member.id, None)]
        if is_last:
            writes.append(Write(keys.KAFKA_MEMBERS, None))
        self._append(*writes)
        self.release(member, set.union(*self.of(member)))
        self._is_due = True

    def forget_if_classic(self) -> None:
        """Delete the keys of Kafka's seats, unless members still have them."""
        if not assignor.seats_kafka(self._store.rows):
            found = self._seat_keys(keys.SEAT + "k")
            self._append(*(Write(keys.seat_key(*each), None) for each in found))

    def revision_of(self, member: SeatedMember) -> int:
        row = self._store.rows.get(keys.KAFKA_MEMBER + member.id)
        return 0 if row is None else row.revision

    def read_timing(self) -> timing.Timing:
        return timing.read(self._store.rows)

    def has_natives(self) -> bool:
        return bool(stored.native_members(self._store.rows))

    def native_instances(self) -> set[str]:
        seats = (each.seat for each in stored.native_members(self._store.rows))
        return {seat[1:] for seat in seats if seat.startswith("@")}

    def end_native_wait(self, instance: str) -> None:
        """Free the partitions that wait for a static native member that has changed its client."""
        found = self._seat_keys(f"{keys.SEAT}@{instance}/")
        if found and instance not in self.native_instances():
            self._append(*(Write(keys.seat_key(*each), None) for each in found))

    def _write_of(self, member: SeatedMember) -> Write:
        return Write(keys.KAFKA_MEMBER + member.id, encode(member), self.lease)

    # -- partitions ----------------------------------------------------------------------------

    def of(self, member: SeatedMember) -> Seat:
        owned, recalled = set[Source](), set[Source]()
        for _, what, source in self._seat_keys(f"{keys.SEAT}{member.seat}/"):
            (owned if what == OWNS else recalled).add(source)
        return Seat(owned - recalled, owned & recalled)

    def owners(self) -> dict[Source, str]:
        """The seat of each partition that has one."""
        return {source: seat for seat, what, source in self._seat_keys(keys.SEAT) if what == OWNS}

    def source_of(self, topic: str, partition: int) -> Source | None:
        """None: there is no such partition."""
        layout = self._layout(topic)
        if layout is None or not 0 <= partition < layout.partitions:
            return None
        return Source(topic, layout.number, partition)

    def note_change(self) -> None:
        """A member has joined, or has changed its subscription."""
        self._is_due = True

    def assign_if_quick(self) -> None:
        """Take the next step towards a balanced assignment now, unless the group is large."""
        if self._is_due and self._is_small:
            self._assign()

    def assign_if_due(self) -> None:
        """Call this regularly. It also notices changes of the topics, of native members, and of
        their seats, whose keys may expire."""
        if self._rest_checks:
            self._rest_checks -= 1
            return
        seen = self._store.replica.state.keys.version, self._metadata.applied_index
        if seen != self._seen and not self._is_due:
            self._is_due = (
                self._seat_count != self._store.rows.count_under(keys.SEAT)
                or self._natives != self._native_keys()
                or self._layouts != self._layouts_of(self._topics)
            )
        self._seen = seen
        if self._is_due:
            self._assign()

    def _assign(self) -> None:
        rows = self._store.rows
        self._natives, self._topics = self._native_keys(), assignor.subscribed(rows)
        self._layouts = self._layouts_of(self._topics)
        if self._purged_at != self._metadata.applied_index:
            self._append(*self._of_deleted_topics())
            self._purged_at = self._metadata.applied_index
        steps = list(islice(assignor.needed_writes(rows, self._layouts), MAX_OPERATIONS))
        self._note_since(step.key for step in steps if step.value)
        self._store.append(steps)
        self._is_due = len(steps) == MAX_OPERATIONS
        seats = rows.folders_under(keys.SEAT)
        self.is_moving = any(rows.has_under(f"{keys.SEAT}{seat}/{GIVES}/") for seat in seats)
        self._seat_count = rows.count_under(keys.SEAT)
        size = sum(layout.partitions for layout in self._layouts.values())
        self._is_small = size + rows.count_under(keys.MEMBER) <= _SMALL_GROUP
        self._rest_checks = self._seat_count // _KEYS_PER_REST

    def _note_since(self, new_keys: Iterable[str]) -> None:
        """Store when Kafka's seats first get a topic. In a partition without a commit, a native
        member skips no later record (``client/groups/missing_positions.py``)."""
        given = (keys.parse_seat_key(key) for key in new_keys if key.startswith(keys.SEAT + "k"))
        topics = {source.topic for _, _, source in filter(None, given)}
        if not topics:
            return
        row = self._store.rows.get(keys.KAFKA_SINCE)
        known = keys.times_in(None if row is None else row.value)
        times_ms = dict.fromkeys(sorted(topics), self._clock.wall_ms())
        times_ms |= {topic: known[topic] for topic in (*topics, *self._topics) if topic in known}
        if row is None or row.lease != self.lease or times_ms != known:
            value = keys.encode(keys.KafkaSince(list(times_ms), list(times_ms.values())))
            if len(value) <= MAX_VALUE_BYTES:
                self._append(Write(keys.KAFKA_SINCE, value, self.lease))

    @property
    def is_unsettled(self) -> bool:
        return self.is_moving or self._is_due

    def _of_deleted_topics(self) -> Iterator[Write]:
        """A node whose metadata is behind must not take a new topic for a deleted one."""
        for seat, what, source in self._seat_keys(keys.SEAT + "k"):
            layout = self._layouts.get(source.topic) or self._layout(source.topic)
            is_gone = layout is None or layout.number != source.number
            if is_gone and source.number < self._metadata.next_group:
                yield Write(keys.seat_key(seat, what, source), None)

    def _layouts_of(self, topics: Iterable[str]) -> dict[str, Layout]:
        return {topic: layout for topic in topics if (layout := self._layout(topic)) is not None}

    def _layout(self, topic: str) -> Layout | None:
        return layout_of(self._metadata, topic)

    def _native_keys(self) -> list[tuple[str, int]]:
        members = self._store.rows.under(keys.MEMBER)
        return [
            (key, row.revision) for key, row in members if not key.startswith(keys.KAFKA_MEMBER)
        ]

    def _seat_keys(self, prefix: str) -> list[tuple[str, str, Source]]:
        found = self._store.rows.under(prefix)
        return list(filter(None, (keys.parse_seat_key(key) for key, _ in found)))

    def _append(self, *writes: Write) -> None:
        self._store.append(writes)


def layout_of(metadata: MetadataState, topic: str) -> Layout | None:
    """None: Kafka's clients know no such topic."""
    if not metadata.has_topic(topic) or metadata.topic(topic).config.table:
        return None
    return Layout(metadata.partition(topic, 0).group, metadata.partition_count(topic))


def encode(member: SeatedMember) -> bytes:
    """It begins as a ``KafkaSeat``, which the assignor and the tools read."""
    client = f"{member.host}:{member.client_id}"
    seat = keys.KafkaSeat(member.seat, member.topics, client, 0, member.token, member.assignor)
    tree = {
        **seat._asdict(),
        "id": member.id,
        "instance": member.instance,
        "client_id": member.client_id,
        "host": member.host,
        "rack": member.rack,
        "rebalance_ms": member.rebalance_ms,
        "names": member.names,
        "pattern": member.pattern,
        "epoch": member.epoch,
        "previous_epoch": member.previous_epoch,
        "assigned": _by_topic(member.assigned),
        "revoking": _by_topic(member.revoking),
        "classic": None if member.classic is None else stored.member_tree(member.classic),
        "must_rejoin": member.must_rejoin,
    }
    return json.dumps(tree, separators=(",", ":")).encode()


def decode(value: bytes | None) -> SeatedMember | None:
    """Clients can write to the table too, so a value that makes no sense gives None."""
    seat = keys.decode(keys.KafkaSeat, value)
    if seat is None or value is None:
        return None
    try:
        tree = json.loads(value)
        member = SeatedMember(
            id=str(tree["id"]),
            token=seat.token,
            instance=None if tree["instance"] is None else str(tree["instance"]),
            client_id=str(tree["client_id"]),
            host=str(tree["host"]),
            rack=None if tree["rack"] is None else str(tree["rack"]),
            rebalance_ms=_int32(tree["rebalance_ms"]),
            names=[str(name) for name in tree["names"]],
            pattern=str(tree["pattern"]),
            topics=seat.topics,
            assignor=seat.assignor,
            epoch=_int32(tree["epoch"]),
            previous_epoch=_int32(tree["previous_epoch"]),
            assigned=_by_source(tree["assigned"]),
            revoking=_by_source(tree["revoking"]),
            classic=None if tree["classic"] is None else stored.member_of(tree["classic"]),
            must_rejoin=tree["must_rejoin"] is True,
        )
        json.dumps(tree, ensure_ascii=False).encode()  # half a surrogate pair fits no response
    except (ValueError, KeyError, TypeError, AttributeError, OverflowError):
        return None
    has_protocol = member.classic is None or bool(member.classic.protocols)
    return member if member.seat == seat.seat and has_protocol else None


def _by_topic(epochs: dict[Source, int]) -> dict[str, list[tuple[int, int]]]:
    found: dict[str, list[tuple[int, int]]] = {}
    for source, epoch in sorted(epochs.items()):
        found.setdefault(f"{source.topic}/{source.number}", []).append((source.partition, epoch))
    return found


def _by_source(tree: Any) -> dict[Source, int]:
    found = {}
    for topic, pairs in tree.items():
        for partition, epoch in pairs:
            source = Source.parse(f"{topic}/{_int32(partition)}")
            if source is None:
                raise ValueError(topic)
            found[source] = _int32(epoch)
    return found


def _int32(number: object) -> int:
    if type(number) is not int or abs(number) > _MAX_EPOCH:
        raise ValueError(number)
    return number
