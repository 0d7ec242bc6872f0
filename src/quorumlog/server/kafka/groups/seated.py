"""The rules of Kafka's new group protocol (KIP-848), in which the node assigns the partitions.

The assignor decides (``seats.py``), and this module only passes that on. A member sends heartbeats,
and each answer brings it up to date with its seat::

    the seat                    the member is told         the member answers
    owns a new partition        its assignment with it     that it has it
    has one recalled            its assignment without it  that it no longer has it: a *release*

Only after the release does the assignor give the partition to another seat. Each such change gives
the member a new *epoch*, so a request shows which answers its sender has got. The partitions that
stay are not touched, and no member waits for all others.

The name of a static member is its *instance*. When it leaves it is *away*, and its seat waits for
one session. Classic members can be in the group too (``migration.py``).
"""

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from copy import copy
from dataclasses import replace
from typing import Final, NamedTuple

from quorumlog.protocol.group_keys import Source
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.groups import limits
from quorumlog.server.kafka.groups.rebalance import Identity, check_size, fenced, unknown_member
from quorumlog.server.kafka.groups.seats import AWAY, SeatedMember, Seats
from quorumlog.server.kafka.wire.codes import Code

JOINS: Final = 0
LEAVES: Final = -1
"""With ``AWAY``, the epochs that have a meaning of their own in a heartbeat."""


class Heartbeat(NamedTuple):
    """A request of a member. None means that something has not changed since the last one.

    Attributes:
        matches: the topics of the member's pattern.
        owned: the partitions that it reads, each as the number of its topic and its own.
    """

    id: str
    epoch: int
    instance: str | None = None
    client_id: str = ""
    host: str = ""
    rack: str | None = None
    rebalance_ms: int | None = None
    names: list[str] | None = None
    pattern: str | None = None
    matches: list[str] | None = None
    assignor: str | None = None
    owned: Collection[tuple[int, int]] | None = None


class Told(NamedTuple):
    """The answer to a heartbeat. ``assigned`` is None if the member knows it."""

    id: str
    epoch: int
    interval_ms: int = 0
    assigned: list[Source] | None = None


class _Found(NamedTuple):
    """New topics that match the pattern of a member, and when it stops waiting for the others."""

    topics: set[str]
    due_s: float


class SeatedGroup:
    """The members of one group. A call that raises Refusal has not changed them."""

    def __init__(self, seats: Seats, now_s: float) -> None:
        """The sessions of the members of an earlier coordinator begin again."""
        self._seats = seats
        self.members = {member.id: member for member in seats.load()}
        self._ends_s = {
            id: self._end_of_session_s(each, now_s) for id, each in self.members.items()
        }
        """A new setting applies from the next heartbeat on, which tells the member its interval."""
        self._asked_s = {id: now_s for id, each in self.members.items() if each.revoking}
        """Since when each member has owed a release, or a classic one its next join."""
        self._found: dict[str, _Found] = {}

    @property
    def size_bytes(self) -> int:
        return sum(member.subscription_bytes for member in self.members.values())

    @property
    def has_only_classic(self) -> bool:
        return all(member.classic is not None for member in self.members.values())

    # -- requests ------------------------------------------------------------------------------

    def heartbeat(self, beat: Heartbeat, now_s: float) -> Told:
        if beat.epoch == JOINS:
            return self._join(beat, now_s)
        member = self.member(Identity(beat.id, beat.instance))
        if member.classic is not None:
            raise unknown_member()
        if beat.epoch == LEAVES:
            self.remove([member])
            return Told(member.id, LEAVES)
        if beat.epoch == AWAY:
            self._note_away(member, now_s)
            return Told(member.id, AWAY)
        has_missed_answer = beat.epoch != member.epoch
        if has_missed_answer:
            _check_only_one_behind(member, beat)
        member = self._follow_subscription(member, beat, now_s)
        self.resume(member, now_s)
        is_new = False
        if not has_missed_answer:
            if beat.owned is not None:
                kept = [each for each in member.revoking if each[1:] in beat.owned]
                self.release(member, member.revoking.keys() - kept, beat.epoch)
            is_new = self.follow_seat(member, now_s, beat.epoch)
        # A client repeats all fields after an error, and then needs its assignment again.
        is_full = beat.rebalance_ms is not None and beat.owned is not None
        return self._told(member, with_assignment=is_new or is_full or has_missed_answer)

    def check_join(self, beat: Heartbeat) -> None:
        """The checks of a join that do not depend on the other members."""
        _check_subscription(_with_fields(SeatedMember(beat.id, 0), beat))

    def growth_bytes(self, beat: Heartbeat) -> int:
        """By how much ``beat`` would enlarge the subscriptions."""
        known = self.members.get(beat.id)
        before = SeatedMember(beat.id, 0) if known is None or beat.epoch == JOINS else copy(known)
        after_bytes = _with_fields(before, beat).subscription_bytes
        return after_bytes - (0 if known is None else known.subscription_bytes)

    def check_commit(self, member: SeatedMember, epoch: int, sources: Collection[Source]) -> None:
        """An earlier epoch may commit where the member has had the partition since (KIP-1251)."""
        held = member.assigned | member.revoking
        is_stale = epoch != member.epoch and not (
            epoch < member.epoch and all(held.get(each, epoch + 1) <= epoch for each in sources)
        )
        if is_stale or member.epoch == AWAY:
            raise _stale(member, epoch)
        # As in Kafka, it may commit in any other partition. A native owner would not expect that.
        others = [source for source in sources if source not in held]
        owners = self._seats.owners() if others and self._seats.has_natives() else {}
        if any(not owners.get(source, "k").startswith("k") for source in others):
            raise Refusal(Code.UNKNOWN_MEMBER_ID, "a native member has the partition")

    def check_fetch(self, id: str, epoch: int) -> None:
        member = self.member(Identity(id))
        if member.classic is None and epoch != member.epoch:
            raise _stale(member, epoch)

    def expire(self, now_s: float) -> None:
        """Remove the members that are silent, or late with a release. Then assign what is due."""
        if not self.members:
            return
        self.remove([each for each in self.members.values() if self._is_late(each, now_s)])
        away = [member for member in self.members.values() if member.epoch == AWAY]
        natives = self._seats.native_instances() if away else ()
        for member in away:
            if member.instance in natives:  # its service has moved to the native client
                self.remove([member])
            elif self._seats.is_moving:  # it reads nothing, so others need not wait for it
                self.release(member, self._seats.of(member).recalled)
        self._seats.assign_if_due()

    def _is_late(self, member: SeatedMember, now_s: float) -> bool:
        asked_s = self._asked_s.get(member.id)
        if asked_s is not None and now_s >= asked_s + member.rebalance_ms / 1000:
            return True
        return now_s >= self._ends_s[member.id]

    def _end_of_session_s(self, member: SeatedMember, now_s: float) -> float:
        return now_s + (member.classic or self._seats.read_timing()).session_ms / 1000

    # -- members -------------------------------------------------------------------------------

    def member(self, who: Identity) -> SeatedMember:
        member = self.members.get(who.id)
        if member is not None and who.instance in (None, member.instance):
            return member
        if self.static(who.instance) is not None:
            raise fenced(who.instance)
        raise unknown_member()

    def static(self, instance: str | None) -> SeatedMember | None:
        if instance is None:
            return None
        return next((each for each in self.members.values() if each.instance == instance), None)

    def _join(self, beat: Heartbeat, now_s: float) -> Told:
        """A known member joins again after it was fenced, and has given up all partitions."""
        same, static = self.members.get(beat.id), self.static(beat.instance)
        if static is not None and static is not same:
            if static.epoch != AWAY and static.classic is None:
                raise Refusal(
                    Code.UNRELEASED_INSTANCE_ID, f"another member has the name {beat.instance!r}"
                )
            if same is not None:
                raise fenced(beat.instance)
        known = static or same
        if beat.names and all(each.pattern != beat.pattern for each in self.members.values()):
            # As in Kafka, the topics of a new pattern follow the named ones, a heartbeat later.
            beat = beat._replace(matches=None)
        member = _with_fields(SeatedMember(beat.id, 0, beat.instance), beat)
        self.admit(member, known, now_s)
        self.follow_seat(member, now_s)
        return self._told(member, with_assignment=True)

    def admit(self, member: SeatedMember, known: SeatedMember | None, now_s: float) -> None:
        """Add ``member``, with the seat of ``known`` if it replaces one."""
        if known is None and len(self.members) >= limits.MAX_MEMBERS:
            raise Refusal(
                Code.GROUP_MAX_SIZE_REACHED, f"a group can have {limits.MAX_MEMBERS} members"
            )
        self._check_fits(member, known)
        member.token = self._seats.next_number() if known is None else known.token
        if known is not None:
            self.forget(known)
        self.resume(member, now_s)
        self._seats.store(member, joins=True, replaced=None if known is None else known.id)
        if member.instance is not None:
            self._seats.end_native_wait(member.instance)
        self._seats.note_change()

    def resume(self, member: SeatedMember, now_s: float) -> None:
        """Begin the session of a member, without storing it."""
        self.members[member.id] = member
        self._ends_s[member.id] = self._end_of_session_s(member, now_s)

    def forget(self, member: SeatedMember) -> None:
        del self.members[member.id], self._ends_s[member.id]
        self._asked_s.pop(member.id, None)
        self._found.pop(member.id, None)

    def remove(self, members: Iterable[SeatedMember]) -> None:
        for member in members:
            self.forget(member)
            self._seats.remove(member, is_last=not self.members)
        self._seats.assign_if_quick()

    def note_asked(self, member: SeatedMember, now_s: float) -> None:
        self._asked_s.setdefault(member.id, now_s)

    def _note_away(self, member: SeatedMember, now_s: float) -> None:
        revoking = member.revoking
        member.epoch, member.previous_epoch, member.revoking = AWAY, 0, {}
        self.resume(member, now_s)
        self._asked_s.pop(member.id, None)
        self._seats.store(member, revoking)
        self._seats.assign_if_quick()

    def _follow_subscription(
        self, member: SeatedMember, beat: Heartbeat, now_s: float
    ) -> SeatedMember:
        """All members with one pattern subscribe to new topics at once, or the first would get all
        their partitions. Only a member's own heartbeat shows that it may describe a topic, so the
        topics wait for those of the others, for two intervals at most."""
        changed = _with_fields(copy(member), beat)
        new = set(beat.matches or ()).difference(member.topics)
        found = self._found.pop(member.id, None)
        if not new or (changed.pattern, changed.names) != (member.pattern, member.names):
            return self._update(member, changed)
        due_s = found.due_s if found else now_s + 2 * self._seats.read_timing().heartbeat_ms / 1000
        others = [
            each
            for each in self.members.values()
            if each.pattern == member.pattern and each is not member and each.epoch != AWAY
        ]
        if now_s < due_s and any(new.difference(self._found_by(it), it.topics) for it in others):
            changed.topics = [topic for topic in changed.topics if topic not in new]
            member = self._update(member, changed)
            self._found[member.id] = _Found(new, due_s)
            return member
        member = self._update(member, changed)
        for other in others:
            if added := new & self._found_by(other):
                with suppress(Refusal):  # its own heartbeat will be refused
                    self._update(other, replace(other, topics=sorted(added.union(other.topics))))
        return member

    def _found_by(self, member: SeatedMember) -> set[str]:
        found = self._found.get(member.id)
        return set() if found is None else found.topics

    def _update(self, member: SeatedMember, changed: SeatedMember) -> SeatedMember:
        if changed == member:
            return member
        self._check_fits(changed, member)
        self.members[member.id] = changed
        self._seats.store(changed)
        self._seats.note_change()
        return changed

    def _check_fits(self, member: SeatedMember, known: SeatedMember | None) -> None:
        _check_subscription(member)
        others = self.size_bytes - (0 if known is None else known.subscription_bytes)
        check_size("subscriptions", others + member.subscription_bytes)

    # -- partitions ----------------------------------------------------------------------------

    def release(
        self, member: SeatedMember, sources: Collection[Source], shown_epoch: int = 0
    ) -> None:
        """Let other seats have ``sources``, which the member no longer reads."""
        if not sources:
            return
        member.assigned = _without(member.assigned, sources)
        member.revoking = _without(member.revoking, sources)
        if not member.revoking:
            self._asked_s.pop(member.id, None)
        if member.epoch > 0:
            # A commit with the last epoch then cannot concern them.
            self._next_epoch(member, shown_epoch)
        self._seats.store(member, sources)

    def follow_seat(self, member: SeatedMember, now_s: float, shown_epoch: int = JOINS) -> bool:
        """Give the member the partitions of its seat. Returns whether they have changed.
        ``shown_epoch`` is that of its request."""
        self._seats.assign_if_quick()
        kept, recalled = self._seats.of(member)
        held = member.assigned | member.revoking
        if recalled - held.keys():  # it was never told of these
            self._seats.release(member, recalled - held.keys())
            self._seats.assign_if_quick()
            kept, recalled = self._seats.of(member)
        revoking = {source: held[source] for source in recalled if source in held}
        if revoking:
            self.note_asked(member, now_s)
        else:
            self._asked_s.pop(member.id, None)
        if revoking and member.classic is None:
            # As in Kafka, it hears of no other change until it has released these. Its requests
            # would not show whether it has given a partition up, or has yet to take it.
            if not revoking.keys().isdisjoint(member.revoking):
                return False
            kept &= member.assigned.keys()
        is_same = member.assigned.keys() == kept and member.revoking == revoking
        if is_same and shown_epoch != JOINS:
            return False
        self._next_epoch(member, shown_epoch)
        member.assigned = {source: member.assigned.get(source, member.epoch) for source in kept}
        member.revoking = revoking
        self._seats.store(member)
        return True

    def _next_epoch(self, member: SeatedMember, shown_epoch: int) -> None:
        member.previous_epoch, member.epoch = shown_epoch, self._seats.next_number()

    def _told(self, member: SeatedMember, *, with_assignment: bool) -> Told:
        is_moving = self._seats.is_unsettled
        session_ms, heartbeat_ms = self._seats.read_timing()
        interval_ms = min(limits.MOVING_HEARTBEAT_MS, heartbeat_ms) if is_moving else heartbeat_ms
        shortest_ms = len(self.members) * 1000 // limits.MAX_HEARTBEATS_S
        interval_ms = max(interval_ms, min(shortest_ms, session_ms // 3))
        assigned = sorted(member.assigned) if with_assignment else None
        return Told(member.id, member.epoch, interval_ms, assigned)


def _with_fields(member: SeatedMember, beat: Heartbeat) -> SeatedMember:
    """Change ``member`` by what ``beat`` has."""
    member.client_id, member.host = beat.client_id, beat.host
    if beat.rack is not None:
        member.rack = beat.rack
    if beat.rebalance_ms is not None:
        member.rebalance_ms = min(beat.rebalance_ms, limits.MAX_REBALANCE_MS)
    if beat.assignor is not None:
        member.assignor = beat.assignor
    if beat.pattern is not None:
        member.pattern = beat.pattern
    if beat.names is not None:
        member.names = beat.names
    if beat.names is not None or beat.matches is not None:
        member.topics = sorted({*member.names, *(beat.matches or ())})
    return member


def _check_subscription(member: SeatedMember) -> None:
    size_bytes = member.subscription_bytes
    if len(member.topics) > limits.MAX_TOPICS or size_bytes > limits.MAX_MEMBER_BYTES:
        raise Refusal(
            Code.GROUP_MAX_SIZE_REACHED,
            f"a member can subscribe to {limits.MAX_TOPICS} topics with {limits.MAX_MEMBER_BYTES} "
            f"bytes, not to {len(member.topics)} with {size_bytes}",
        )


def _check_only_one_behind(member: SeatedMember, beat: Heartbeat) -> None:
    """After a lost answer, a member retries its request.

    Kafka also demands that the retry names the member's partitions. librdkafka's does not, and its
    timeout is the heartbeat interval, which is far shorter here.
    """
    held = {source[1:] for source in (*member.assigned, *member.revoking)}
    if beat.epoch != member.previous_epoch or not held.issuperset(beat.owned or ()):
        raise Refusal(
            Code.FENCED_MEMBER_EPOCH,
            f"the member's epoch is {member.epoch}, not {beat.epoch}: give up all partitions, and "
            "join again",
        )


def _stale(member: SeatedMember, epoch: int) -> Refusal:
    return Refusal(Code.STALE_MEMBER_EPOCH, f"the member's epoch is {member.epoch}, not {epoch}")


def _without(epochs: Mapping[Source, int], sources: Collection[Source]) -> dict[Source, int]:
    return {source: epoch for source, epoch in epochs.items() if source not in sources}
