"""The members of one consumer group of Kafka's clients and their rebalances, without IO and without
a clock.

A *rebalance* shares out the partitions again, in two rounds. First all members join, and one of
them, the *leader*, gets the subscriptions of all. Then all members sync, and each gets its part of
the leader's assignment::

             a member joins          all have joined          the leader syncs
    EMPTY -----------------> JOINING ---------------> SYNCING ----------------> STABLE
                                ^                        |                        |
                                +------------------------+------------------------+
                                      a member joins, leaves or falls silent

Each completed round of joins begins a new *generation*, and requests of an older one are refused. A
*protocol* is a way of assigning, such as "range". A *static* member has a name of its own
(``group.instance.id``). It can restart and keep its partitions, and its former self is then
*fenced*.

The coordinator (``coordinator.py``) calls :class:`Group` with the time, for each request and
regularly for ``expire``, and stores the group when its ``version`` has changed. A request that
waits for other members leaves a ``Reply``, which a later call answers. The leader here is a client,
and not the leader of a partition.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

from quorumlog.protocol.kafka_assignments import CONSUMER
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.groups import limits
from quorumlog.server.kafka.groups.subscriptions import topics_in
from quorumlog.server.kafka.wire.codes import Code


class State(StrEnum):
    """The stage of a group. The values are Kafka's names."""

    EMPTY = "Empty"
    JOINING = "PreparingRebalance"
    SYNCING = "CompletingRebalance"
    STABLE = "Stable"


class Identity(NamedTuple):
    """How a request names its member: by the id from the group, and the name of a static member."""

    id: str
    instance: str | None = None


@dataclass(slots=True)
class Member:
    """A member of a group, as it has described itself when it joined.

    Attributes:
        instance: its name if it is static.
        session_ms: it is removed after a silence of this length.
        rebalance_ms: the time that it may need for a round. The longest one applies to all.
        protocols: its subscription for each protocol, the preferred one first.
        assignment: its part of the leader's assignment. Empty during the second round.
    """

    id: str
    instance: str | None
    client_id: str
    host: str
    session_ms: int
    rebalance_ms: int
    protocols: dict[str, bytes]
    assignment: bytes = b""

    @property
    def subscription_bytes(self) -> int:
        return sum(len(name) + len(data) for name, data in self.protocols.items())


class Joined(NamedTuple):
    """The answer to a join. Only the leader gets ``subscriptions``.

    Attributes:
        replaced_leader: the former id of a static leader that has restarted without a rebalance.
            The group keeps its assignment.
    """

    generation: int
    protocol_type: str
    protocol: str
    leader: str
    member: str
    subscriptions: list[tuple[Identity, bytes]]
    replaced_leader: str | None = None


class Synced(NamedTuple):
    """The answer to a sync: the member's part of the assignment."""

    protocol_type: str
    protocol: str
    assignment: bytes


class MemberIdRequired(Refusal):
    """The refusal of a first join, which tells the new member its id."""

    def __init__(self, member: str) -> None:
        super().__init__(Code.MEMBER_ID_REQUIRED, f"join again as member {member!r}")
        self.member = member


Answer = Joined | Synced | Refusal
Reply = Callable[[Answer], None]


class Group:
    """The state machine of one group. A call that raises Refusal has not changed the members.

    Attributes:
        version: grows with each change that must be stored before any later answer is sent.
    """

    def __init__(self, new_id: Callable[[str], str], initial_delay_s: float = 0.0) -> None:
        """``new_id`` takes a client id, and returns a member id that the group has never had. The
        first round of an empty group ends when no member has come for ``initial_delay_s``."""
        self.state = State.EMPTY
        self.generation = self.version = 0
        self.protocol_type = self.protocol = self.leader = ""
        self.members: dict[str, Member] = {}
        self._new_id = new_id
        self._invited: dict[str, float] = {}
        """The ids that were given out and have not joined yet, with the time when they expire."""
        self._heard_s: dict[str, float] = {}
        """When the session of each member was last renewed."""
        self._waiting: dict[str, Reply] = {}
        """The members that wait for the end of the present round."""
        self._round_ends_s = 0.0
        self._initial_delay_s = initial_delay_s
        self._gathers_until_s: float | None = None
        """Until when the first round waits for further members. None: it is another round."""

    def resume(self, members: list[Member], is_stable: bool, now_s: float) -> None:
        """Continue with the members of an earlier coordinator. Their sessions begin again."""
        self.members = {member.id: member for member in members}
        self._heard_s = dict.fromkeys(self.members, now_s)
        if members:
            self.state = State.STABLE
            if not is_stable:
                self._rebalance(now_s)

    def hand_over(self, now_s: float) -> list[tuple[Member, Reply]]:
        """Give up the members, which get seats (``migration.py``). The generation stays theirs.
        Returns the joins that wait, which the caller must answer."""
        joins = []
        if self.state is State.JOINING:
            joins = [(self.members[id], reply) for id, reply in self._waiting.items()]
            self._waiting = {}
        self.refuse_waiting(rebalancing(), now_s)
        if not self.members:
            self.generation += 1
        self.members, self._heard_s, self._invited = {}, {}, {}
        self.state, self._gathers_until_s = State.EMPTY, None
        self.protocol_type, self.protocol, self.leader = CONSUMER, "", ""
        return joins

    def take_over(self, members: list[Member], now_s: float) -> None:
        """Continue with members that had seats. They rebalance with their own assignor."""
        self.protocol = min(common_protocols(members), default="")
        self.resume(members, False, now_s)
        self.version += 1

    @property
    def is_idle(self) -> bool:
        return not (self.members or self._invited)

    @property
    def size_bytes(self) -> int:
        return sum(
            member.subscription_bytes + len(member.assignment) for member in self.members.values()
        )

    def topics_of(self, member: Member) -> tuple[str, ...]:
        return topics_in(self.protocol_type, next(iter(member.protocols.values()), b""))

    # -- requests ------------------------------------------------------------------------------

    def join(
        self, member: Member, protocol_type: str, needs_id: bool, reply: Reply, now_s: float
    ) -> None:
        """Add a member, or take a known one's new subscription. ``reply`` gets the answer, at once
        if the generation goes on, and otherwise at the end of the round.

        Args:
            member: its id is empty if it is new.
            needs_id: a new member first gets its id, so a repeated request adds no second member.
        """
        check_member(member, protocol_type)
        known = self._predecessor(member)
        self._check_fits(member, protocol_type, known)
        if not member.id:
            member.id = self._new_id(member.client_id)
            if needs_id and member.instance is None:
                self._invited[member.id] = now_s + member.session_ms / 1000
                raise MemberIdRequired(member.id)
        self._invited.pop(member.id, None)
        keeps_generation = known is not None and self._keeps_generation(known, member)
        former_leader = self.leader
        is_first_round = not self.members or self._gathers_until_s is not None
        if is_first_round and known is None:
            self._gathers_until_s = now_s + self._initial_delay_s
        if known is not None:
            self._replace(known, member)
        elif not self.members:
            self.version += 1
        self.protocol_type = protocol_type
        self.members[member.id], self._heard_s[member.id] = member, now_s
        if keeps_generation:
            replaced_leader = None if self.leader == former_leader else former_leader
            reply(self._joined(member.id)._replace(replaced_leader=replaced_leader))
        else:
            self._rebalance(now_s)
            self._wait(member.id, reply)
            self._end_joining_if_complete(now_s)

    def sync(
        self,
        who: Identity,
        generation: int,
        protocol: tuple[str | None, str | None],
        assignments: Mapping[str, bytes],
        reply: Reply,
        now_s: float,
    ) -> None:
        """Give a member its assignment through ``reply``, as soon as the leader has sent all.

        ``protocol`` is the type and the name that the member expects, if it tells them.
        """
        member = self._current(who, generation, now_s)
        expected_type, expected_name = protocol
        is_other_type = expected_type not in (None, self.protocol_type)
        if is_other_type or expected_name not in (None, self.protocol):
            raise Refusal(Code.INCONSISTENT_GROUP_PROTOCOL, f"the protocol is {self.protocol!r}")
        if self.state is State.JOINING:
            raise rebalancing()
        if self.state is State.STABLE:
            reply(self._synced(member))
            return
        if who.id != self.leader:
            self._wait(who.id, reply)
            return
        check_size("assignments", sum(map(len, assignments.values())))
        self._wait(who.id, reply)
        for receiver in self.members.values():
            receiver.assignment = assignments.get(receiver.id, b"")
        self.state = State.STABLE
        self.version += 1
        self._end_round(lambda id: self._synced(self.members[id]), now_s)

    def heartbeat(self, who: Identity, generation: int, now_s: float) -> None:
        self._current(who, generation, now_s)
        if self.state is State.JOINING:
            raise rebalancing()

    def check_commit(self, who: Identity, generation: int, now_s: float) -> None:
        """A member may commit until it joins again, but not before it has its new assignment."""
        self._current(who, generation, now_s)
        if self.state is State.SYNCING:
            raise rebalancing()

    def check_member(self, who: Identity, generation: int, now_s: float) -> None:
        """As in Kafka, a transaction may commit for a member also during a rebalance."""
        self._current(who, generation, now_s)

    def leave(self, who: Identity, now_s: float) -> None:
        """Remove a member, or withdraw an id that has not joined yet. An operator can name a static
        member without its id."""
        if self._invited.pop(who.id, None) is None:
            static = None if who.id else self._static(who.instance)
            self._remove([(static or self._member(who)).id], now_s)

    def expire(self, now_s: float) -> None:
        """Remove the members that are silent, or late for the present round."""
        self._invited = {id: end_s for id, end_s in self._invited.items() if now_s < end_s}
        is_over = self.state in (State.JOINING, State.SYNCING) and now_s >= self._round_ends_s
        absent = [member for member in self.members.values() if member.id not in self._waiting]
        gone = [
            member.id
            for member in absent
            if now_s >= self._heard_s[member.id] + member.session_ms / 1000
            # A static member keeps its place until its session ends.
            or (is_over and (member.instance is None or self.state is State.SYNCING))
        ]
        was_joining = self.state is State.JOINING
        if gone:
            self._remove(gone, now_s)
        # Only static members are still missing. The round ends without them.
        if is_over and was_joining and self.state is State.JOINING and self._waiting:
            self._end_joining(now_s)
        elif self._gathers_until_s is not None and self._waiting:
            self._end_joining_if_complete(now_s)

    def refuse_waiting(self, refusal: Refusal, now_s: float) -> None:
        self._end_round(lambda _: refusal, now_s)

    # -- members -------------------------------------------------------------------------------

    def _static(self, instance: str | None) -> Member | None:
        if instance is None:
            return None
        return next(
            (member for member in self.members.values() if member.instance == instance), None
        )

    def _member(self, who: Identity) -> Member:
        member = self.members.get(who.id)
        if member is not None and who.instance in (None, member.instance):
            return member
        if self._static(who.instance) is not None:
            raise fenced(who.instance)
        raise unknown_member()

    def _current(self, who: Identity, generation: int, now_s: float) -> Member:
        """Return the sender of a request, and renew its session. Raises Refusal unless it is a
        member of the present generation."""
        member = self._member(who)
        if generation != self.generation:
            raise Refusal(
                Code.ILLEGAL_GENERATION, f"the generation is {self.generation}, not {generation}"
            )
        self._heard_s[member.id] = now_s
        return member

    def _predecessor(self, member: Member) -> Member | None:
        """Return the entry that a joining member replaces: its own, or its former self if it is
        static and has restarted. None: it is new."""
        if not member.id:
            return self._static(member.instance)
        if member.id in self._invited and member.instance is None:
            return None
        known = self._member(Identity(member.id, member.instance))
        member.instance = known.instance
        return known

    def _check_fits(self, member: Member, protocol_type: str, known: Member | None) -> None:
        others = [other for other in self.members.values() if other is not known]
        invited = len(self._invited) - (member.id in self._invited)
        if known is None and len(others) + invited >= limits.MAX_MEMBERS:
            raise Refusal(
                Code.GROUP_MAX_SIZE_REACHED, f"a group can have {limits.MAX_MEMBERS} members"
            )
        check_size(
            "subscriptions", sum(subscriber.subscription_bytes for subscriber in (member, *others))
        )
        is_other_type = self.members and protocol_type != self.protocol_type
        if is_other_type or not common_protocols([member, *others]):
            raise Refusal(
                Code.INCONSISTENT_GROUP_PROTOCOL, "the other members have none of these protocols"
            )

    def _keeps_generation(self, known: Member, member: Member) -> bool:
        """Whether ``member`` can replace ``known`` without a rebalance."""
        if known.id != member.id:
            # A static member has restarted. Only its protocols and topics are compared, because the
            # rest of a subscription differs after a restart, for example by its partitions.
            is_same = list(known.protocols) == list(member.protocols)
            is_same = is_same and self.topics_of(known) == self.topics_of(member)
            return is_same and self.state is State.STABLE
        if list(known.protocols.items()) != list(member.protocols.items()):
            return False
        # The leader joins when it wants to assign again, for example for new partitions.
        is_follower = member.id != self.leader
        return self.state is State.SYNCING or (self.state is State.STABLE and is_follower)

    def _replace(self, known: Member, member: Member) -> None:
        member.assignment = known.assignment
        if known.id != member.id:
            self._forget(known.id, fenced(known.instance))
            self.leader = member.id if self.leader == known.id else self.leader
            self.version += 1

    def _forget(self, id: str, refusal: Refusal) -> None:
        del self.members[id], self._heard_s[id]
        if (reply := self._waiting.pop(id, None)) is not None:
            reply(refusal)

    def _remove(self, ids: list[str], now_s: float) -> None:
        for id in ids:
            self._forget(id, unknown_member())
        if self.members:
            self._rebalance(now_s)
            self._end_joining_if_complete(now_s)
        else:
            self._gathers_until_s = None
            self.state = State.EMPTY
            self.protocol = ""
            self.leader = ""
            self.generation += 1
            self.version += 1

    # -- rounds --------------------------------------------------------------------------------

    def _wait(self, id: str, reply: Reply) -> None:
        """Keep a reply until the round ends. An earlier request of the same member is refused."""
        if (earlier := self._waiting.get(id)) is not None:
            earlier(rebalancing())
        self._waiting[id] = reply

    def _begin_round(self, state: State, now_s: float) -> None:
        longest_ms = max(member.rebalance_ms for member in self.members.values())
        self.state = state
        self._round_ends_s = now_s + min(longest_ms, limits.MAX_REBALANCE_MS) / 1000

    def _end_round(self, answer: Callable[[str], Answer], now_s: float) -> None:
        waiting, self._waiting = self._waiting, {}
        for id, reply in waiting.items():
            self._heard_s[id] = now_s
            reply(answer(id))

    def _rebalance(self, now_s: float) -> None:
        if self.state is not State.JOINING:
            self.refuse_waiting(rebalancing(), now_s)
            self._begin_round(State.JOINING, now_s)

    def _end_joining_if_complete(self, now_s: float) -> None:
        gathers = self._gathers_until_s is not None and now_s < self._gathers_until_s
        if len(self._waiting) == len(self.members) and not gathers:
            self._end_joining(now_s)

    def _end_joining(self, now_s: float) -> None:
        """End the first round: choose the protocol and the leader, and begin the
        next generation."""
        self._gathers_until_s = None
        common = common_protocols(list(self.members.values()))
        # Each member votes for the first of its protocols that all members have.
        votes = Counter(
            next(name for name in member.protocols if name in common)
            for member in self.members.values()
        )
        self.protocol = votes.most_common(1)[0][0]
        if self.leader not in self._waiting:
            self.leader = next(iter(self._waiting))
        for member in self.members.values():
            member.assignment = b""
        self.generation += 1
        self.version += 1
        self._begin_round(State.SYNCING, now_s)
        self._end_round(self._joined, now_s)

    def _joined(self, id: str) -> Joined:
        leader = self.leader
        subscriptions = [
            (Identity(member.id, member.instance), member.protocols[self.protocol])
            for member in (self.members.values() if id == leader else ())
        ]
        return Joined(self.generation, self.protocol_type, self.protocol, leader, id, subscriptions)

    def _synced(self, member: Member) -> Synced:
        return Synced(self.protocol_type, self.protocol, member.assignment)


def check_member(member: Member, protocol_type: str) -> None:
    """The checks of a join that do not depend on the group."""
    if not limits.MIN_SESSION_MS <= member.session_ms <= limits.MAX_SESSION_MS:
        raise Refusal(
            Code.INVALID_SESSION_TIMEOUT,
            f"session.timeout.ms must be {limits.MIN_SESSION_MS} to {limits.MAX_SESSION_MS}, not "
            f"{member.session_ms}",
        )
    if not protocol_type or not 1 <= len(member.protocols) <= limits.MAX_PROTOCOLS:
        raise Refusal(
            Code.INCONSISTENT_GROUP_PROTOCOL,
            f"a member must have a protocol type and 1 to {limits.MAX_PROTOCOLS} protocols",
        )
    for name in (protocol_type, member.instance or "", *member.protocols):
        if len(name.encode()) > limits.MAX_NAME_BYTES:
            raise Refusal(
                Code.INVALID_REQUEST, f"a name must have at most {limits.MAX_NAME_BYTES} bytes"
            )


def unknown_member() -> Refusal:
    return Refusal(Code.UNKNOWN_MEMBER_ID, "the group does not have this member: join again")


def check_size(what: str, size_bytes: int) -> None:
    if size_bytes > limits.MAX_GROUP_BYTES:
        raise Refusal(
            Code.GROUP_MAX_SIZE_REACHED,
            f"the {what} of a group must have at most {limits.MAX_GROUP_BYTES} bytes, not "
            f"{size_bytes}",
        )


def common_protocols(members: list[Member]) -> set[str]:
    return set(members[0].protocols).intersection(*(member.protocols for member in members))


def rebalancing() -> Refusal:
    return Refusal(Code.REBALANCE_IN_PROGRESS, "the group is rebalancing: join again")


def fenced(instance: str | None) -> Refusal:
    return Refusal(Code.FENCED_INSTANCE_ID, f"a later member has the name {instance!r}")
