"""Replaces gossip by a list of members that is always right.

It can report failed nodes after a short time. By default it does not, because Raft must work
without these reports.
"""

import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

from quorumlog import __version__
from quorumlog._base.ports import Member, MemberState
from quorumlog.types import NodeId
from sim.loop import SimLoop
from sim.process import Process

CLUSTER_ID = "simulated"

_DELAY_S: Final = 0.5
"""The maximum delay until a process learns that a node has joined, failed or returned."""

_FAILED_AFTER_S: Final = 1.0
"""A node that is down is reported as failed after this time."""


def member(node_id: NodeId, address: str, cluster_id: str = CLUSTER_ID) -> Member:
    host, _, port = address.partition(":")
    tags = {"id": node_id, "cluster": cluster_id, "rpc": address, "ver": __version__}
    return Member(node_id, host, int(port), MemberState.ALIVE, tags)


class StaticMembership:
    """A ``Membership`` that never changes, even if a node fails."""

    def __init__(self, members: Sequence[Member]) -> None:
        self._members = sorted(members, key=lambda each: each.name)

    def members(self) -> list[Member]:
        return list(self._members)

    def set_tags(self, tags: dict[str, str]) -> None:
        """Do nothing, because no other node reads the tags."""

    def on_change(self, handler: Callable[[Member], None]) -> None:
        """Do nothing, because there are no changes."""


class Roster:
    """The members of a simulated cluster. More can join."""

    def __init__(
        self,
        loop: SimLoop,
        rng: random.Random,
        members: Sequence[Member],
        *,
        reports_failures: bool = False,
        rack_of: Callable[[str], str] | None = None,
    ) -> None:
        """``reports_failures``: report members as failed when their nodes are down."""
        self._loop = loop
        self._rng = rng
        self._rack_of = rack_of
        self._members = [*map(self._in_rack, members)]
        self._reports_failures = reports_failures
        self._died_at_s: dict[NodeId, float] = {}
        """The nodes that are down, and the times when they failed."""
        self._handlers: list[tuple[Process, Callable[[Member], None]]] = []

    @property
    def members(self) -> list[Member]:
        return sorted(self._members, key=lambda each: each.name)

    def join(self, newcomer: Member) -> None:
        """Add a member. The handlers of each process are called after a short delay."""
        self._members.append(self._in_rack(newcomer))
        self._notify(newcomer)

    def _in_rack(self, found: Member) -> Member:
        if self._rack_of is None:
            return found
        return replace(found, tags={**found.tags, "rack": self._rack_of(found.name)})

    def started(self, node: NodeId) -> None:
        self._died_at_s.pop(node, None)
        self._set_state(node, MemberState.ALIVE)

    def died(self, node: NodeId) -> None:
        died_at_s = self._died_at_s[node] = self._loop.time()
        if self._reports_failures:
            self._loop.call_outside(_FAILED_AFTER_S, self._detect_failure, node, died_at_s)

    def _detect_failure(self, node: NodeId, died_at_s: float) -> None:
        if self._died_at_s.get(node) == died_at_s:
            self._set_state(node, MemberState.FAILED)

    def _set_state(self, node: NodeId, state: MemberState) -> None:
        for place, known in enumerate(self._members):
            if known.name == node and known.state is not state:
                self._members[place] = replace(known, state=state)
                self._notify(self._members[place])

    def _notify(self, member: Member) -> None:
        self._handlers = [each for each in self._handlers if each[0].alive]
        for process, handler in self._handlers:
            delay_s = self._rng.uniform(0, _DELAY_S)
            self._loop.call_later(delay_s, handler, member, context=process.context())

    def seen_by(self, process: Process) -> "RosterMembership":
        return RosterMembership(self, process)

    def subscribe(self, process: Process, handler: Callable[[Member], None]) -> None:
        self._handlers.append((process, handler))


class RosterMembership:
    """A ``Membership`` for one process."""

    def __init__(self, roster: Roster, process: Process) -> None:
        self._roster = roster
        self._process = process

    def members(self) -> list[Member]:
        return self._roster.members

    def set_tags(self, tags: dict[str, str]) -> None:
        """Do nothing, because no other node reads the tags."""

    def on_change(self, handler: Callable[[Member], None]) -> None:
        self._roster.subscribe(self._process, handler)
