"""Lets an application move between the classic group protocol and the new one without a stop.

When a member of the new protocol joins a classic group, each classic member gets a seat with the
partitions that it has (``seated.py``). It keeps its requests, and notices no change::

    Heartbeat   asks it to join again if its seat has changed
    JoinGroup   releases the recalled partitions that it no longer has. It never leads, and waits
                for no other member
    SyncGroup   returns the partitions of its seat

When only classic members are left, the group is a classic one again, so that their own assignor
counts. The generation stays the same all the time, so neither change makes a commit fail. Instead,
a classic member cannot commit in a partition that another seat has.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from typing import Final

from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.kafka_assignments import CONSUMER, encode_assignment, partitions_at
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.groups import limits
from quorumlog.server.kafka.groups.rebalance import (
    Group,
    Identity,
    Joined,
    Member,
    MemberIdRequired,
    Reply,
    State,
    Synced,
    check_member,
    common_protocols,
    rebalancing,
    unknown_member,
)
from quorumlog.server.kafka.groups.seated import SeatedGroup
from quorumlog.server.kafka.groups.seats import SeatedMember, Seats
from quorumlog.server.kafka.groups.subscriptions import owned_in, topics_in
from quorumlog.server.kafka.wire.codes import Code

_ECHOES_DATA: Final = "cooperative-sticky"
"""With this assignor, librdkafka returns each member's own data to it, which the member ignores."""


class ClassicMembers:
    """The requests of ``rebalance.Group`` for a group with seats, and the changes between both."""

    def __init__(
        self, seated: SeatedGroup, seats: Seats, classic: Group, new_id: Callable[[str], str]
    ) -> None:
        self._seated = seated
        self._seats = seats
        self._classic = classic
        self._new_id = new_id
        self._invited: dict[str, float] = {}
        """The ids that were given out and have not joined yet, with the time when they expire."""

    # -- changes of the whole group ------------------------------------------------------------

    def seat_all(self, now_s: float) -> None:
        """Begin a group with seats. Raises Refusal if its classic members cannot have any."""
        classic = self._classic
        _check_can_be_seated(classic)
        members = {
            id: _seated_member(member, self._seats.next_number())
            for id, member in classic.members.items()
        }
        taken: set[Source] = set()
        for id, joined in classic.members.items():
            assigned, _ = partitions_at(joined.assignment, 2)
            members[id].assigned = dict.fromkeys(self._sources(assigned) - taken, 0)
            taken.update(members[id].assigned)
        # During a rebalance, a cooperative member still reads what it has named in its join.
        for id, joined in classic.members.items():
            further = self._sources(_owned(joined)) - taken
            members[id].assigned |= dict.fromkeys(further, 0)
            members[id].must_rejoin = bool(further) or classic.state is not State.STABLE
            taken |= further
        joins = classic.hand_over(now_s)
        try:
            for member in members.values():
                self._seated.resume(member, now_s)
            self._seats.begin(members.values(), classic.generation)
            # librdkafka reports a refused join to its program as an error, instead of repeating it.
            while joins:
                joined, reply = joins[-1]
                self._join_again(joined, reply, now_s)
                joins.pop()
        finally:
            for _, reply in joins:  # only if the table has refused a change
                reply(rebalancing())

    def _join_again(self, joined: Member, reply: Reply, now_s: float) -> None:
        try:
            self.join(joined, CONSUMER, False, reply, now_s)
        except Refusal as refusal:
            reply(refusal)

    def unseat_if_alone(self, now_s: float) -> None:
        """Make it a classic group again if it has only classic members. The caller stores that."""
        members = list(self._seated.members.values()) if self._seated.has_only_classic else []
        if not members or self._seats.has_natives():
            return
        joined = [
            replace(each.classic, assignment=_assignment(each)) for each in members if each.classic
        ]
        for member in members:
            self._seated.forget(member)
        self._classic.take_over(joined, now_s)

    def expire(self, now_s: float) -> None:
        if self._invited:
            self._invited = {id: end_s for id, end_s in self._invited.items() if now_s < end_s}

    # -- requests ------------------------------------------------------------------------------

    def join(
        self, joined: Member, protocol_type: str, needs_id: bool, reply: Reply, now_s: float
    ) -> None:
        check_member(joined, protocol_type)
        known = self._predecessor(joined)
        others = [each.classic for each in self._seated.members.values() if each is not known]
        if protocol_type != CONSUMER or not common_protocols([joined, *filter(None, others)]):
            raise Refusal(
                Code.INCONSISTENT_GROUP_PROTOCOL, "the other members have none of these protocols"
            )
        if not joined.id:
            joined.id = self._new_id(joined.client_id)
            if needs_id and joined.instance is None:
                self._invite(joined, now_s)
        member = _seated_member(joined, 0)
        if known is not None and known.id == joined.id:
            # Whatever else it had, it has given up. The assignor can move that without asking it.
            # The metadata of this node may be behind, so it does not decide.
            owned, held = _owned(joined), known.assigned | known.revoking
            member.assigned = {each: 0 for each in held if (each.topic, each.partition) in owned}
        self._seated.admit(member, known, now_s)
        self._invited.pop(joined.id, None)
        self._seated.follow_seat(member, now_s)
        generation, protocol = self._classic.generation, _protocol_of(member)
        reply(Joined(generation, CONSUMER, protocol, "", member.id, []))

    def sync(
        self,
        who: Identity,
        generation: int,
        protocol: tuple[str | None, str | None],
        assignments: Mapping[str, bytes],
        reply: Reply,
        now_s: float,
    ) -> None:
        member = self._current(self._seated.member(who), generation, now_s)
        if member.must_rejoin:
            raise rebalancing()
        expected_type, expected_name = protocol
        name = _protocol_of(member)
        if expected_type not in (None, CONSUMER) or expected_name not in (None, name):
            raise Refusal(Code.INCONSISTENT_GROUP_PROTOCOL, f"the protocol is {name!r}")
        reply(Synced(CONSUMER, name, _assignment(member)))

    def heartbeat(self, who: Identity, generation: int, now_s: float) -> None:
        member = self._current(self._seated.member(who), generation, now_s)
        kept, recalled = self._seats.of(member)
        if member.must_rejoin or recalled or kept != member.assigned.keys():
            self._seated.note_asked(member, now_s)
            raise rebalancing()

    def check_commit(
        self, member: SeatedMember, generation: int, sources: Collection[Source], now_s: float
    ) -> None:
        self._current(member, generation, now_s)
        held = member.assigned | member.revoking
        others = [each for each in sources if each not in held]
        owners = self._seats.owners() if others else {}
        if any(owners.get(source, member.seat) != member.seat for source in others):
            raise Refusal(Code.ILLEGAL_GENERATION, "another member has the partition")

    def leave(self, who: Identity, now_s: float) -> None:
        """An operator can also remove a member of the new protocol."""
        if self._invited.pop(who.id, None) is None:
            static = None if who.id else self._seated.static(who.instance)
            self._seated.remove([static or self._seated.member(who)])

    def _invite(self, joined: Member, now_s: float) -> None:
        if len(self._seated.members) + len(self._invited) >= limits.MAX_MEMBERS:
            raise Refusal(
                Code.GROUP_MAX_SIZE_REACHED, f"a group can have {limits.MAX_MEMBERS} members"
            )
        self._invited[joined.id] = now_s + joined.session_ms / 1000
        raise MemberIdRequired(joined.id)

    def _predecessor(self, joined: Member) -> SeatedMember | None:
        if not joined.id:
            return self._seated.static(joined.instance)
        if joined.id in self._invited and joined.instance is None:
            return None
        known = self._seated.member(Identity(joined.id, joined.instance))
        if known.classic is None:
            raise unknown_member()
        joined.instance = known.instance
        return known

    def _current(self, member: SeatedMember, generation: int, now_s: float) -> SeatedMember:
        """Renew the session of a classic member. Raises Refusal."""
        if member.classic is None:
            raise unknown_member()
        if generation != self._classic.generation:
            present = self._classic.generation
            raise Refusal(Code.ILLEGAL_GENERATION, f"the generation is {present}, not {generation}")
        self._seated.resume(member, now_s)
        return member

    def _sources(self, partitions: Iterable[tuple[str, int]]) -> set[Source]:
        return set(filter(None, (self._seats.source_of(*each) for each in set(partitions))))


def _check_can_be_seated(classic: Group) -> None:
    """The data of an assignor would be lost, and Kafka Streams has its tasks there."""
    if classic.members and classic.protocol_type != CONSUMER:
        raise Refusal(Code.GROUP_ID_NOT_FOUND, "the members of the group are not consumers")
    for member in classic.members.values():
        _, end = partitions_at(member.assignment, 2)
        has_data = int.from_bytes(member.assignment[end : end + 4], signed=True) > 0
        if has_data and classic.protocol != _ECHOES_DATA:
            raise Refusal(
                Code.GROUP_ID_NOT_FOUND,
                "the classic members of the group have an assignor with data of its own: stop "
                "them first, or let them use a standard assignor",
            )
        if _seated_member(member, 0).subscription_bytes > limits.MAX_MEMBER_BYTES:
            raise Refusal(
                Code.GROUP_MAX_SIZE_REACHED, "a classic member's subscription is too large"
            )


def _owned(joined: Member) -> set[tuple[str, int]]:
    return {each for data in joined.protocols.values() for each in owned_in(data)}


def _seated_member(joined: Member, token: int) -> SeatedMember:
    return SeatedMember(
        joined.id,
        token,
        joined.instance,
        joined.client_id,
        joined.host,
        rebalance_ms=min(joined.rebalance_ms, limits.MAX_REBALANCE_MS),
        topics=list(topics_in(CONSUMER, next(iter(joined.protocols.values())))),
        classic=replace(joined, assignment=b""),
    )


def _protocol_of(member: SeatedMember) -> str:
    return "" if member.classic is None else next(iter(member.classic.protocols))


def _assignment(member: SeatedMember) -> bytes:
    return encode_assignment((source.topic, source.partition) for source in member.assigned)
