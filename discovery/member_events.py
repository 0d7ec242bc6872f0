"""The events of ``Gossip.events``, which a program reads with ``async for``."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import Final

from quorumlog._base.ports import Member, MemberState
from quorumlog.errors import QuorumlogError


class MemberEventKind(Enum):
    """How a member has changed. The first event of a running member is always JOINED."""

    JOINED = "joined"
    """The member runs. It is new to the reader, or has rejoined after it had failed or left."""
    CHANGED = "changed"
    """The tags or the address changed, or the member refuted a suspicion."""
    SUSPECTED = "suspected"
    """The member does not answer, but can still refute."""
    FAILED = "failed"
    LEFT = "left"
    """FAILED members stopped without notice, LEFT ones on purpose. A change of their tags or
    address is reported as another event of the same kind."""


@dataclass(frozen=True, slots=True)
class MemberEvent:
    """A change of one member. ``member`` has the latest state, so with JOINED it can be suspected
    already."""

    kind: MemberEventKind
    member: Member


_GONE: Final = {
    MemberState.FAILED: MemberEventKind.FAILED,
    MemberState.LEFT: MemberEventKind.LEFT,
}


class MemberEvents:
    """The events that one reader has not read yet. ``Gossip.events`` creates it for one event loop.

    This is not a queue. For each member it has the state that the reader got last and the present
    one. A slow reader gets one event for all changes of a member in between, and none if they
    cancelled each other out. So it never misses a member, and at most ``max_members`` events wait.
    """

    def __init__(self, known: Callable[[], list[Member]], max_members: int) -> None:
        """The reader first gets an event for each of the ``known`` members."""
        self._known = known
        self._max_members = max_members
        self._reported: dict[str, Member] = {}
        # In the order of their first change that the reader has not seen.
        self._waiting = {member.name: member for member in known()}
        self._woken = asyncio.Event()
        self._ended = False
        self._failure: QuorumlogError | None = None

    @property
    def waiting(self) -> int:
        """Members with an unread event, at most ``max_members``."""
        return len(self._waiting)

    def note(self, member: Member) -> None:
        """Record the present state of ``member``."""
        self._waiting[member.name] = member
        if len(self._waiting) > self._max_members or len(self._reported) > self._max_members:
            self._drop_forgotten()
        self._woken.set()

    def end(self, failure: QuorumlogError | None = None) -> None:
        """Let the reader read what waits, and then end with ``failure``. Idempotent."""
        self._ended = True
        self._failure = self._failure or failure
        self._woken.set()

    def __aiter__(self) -> "MemberEvents":
        return self

    async def __anext__(self) -> MemberEvent:
        """Return the next event. Ends after ``Gossip.close``, when all waiting events were read.

        If gossip has failed, it raises ``Gossip.failure`` then.
        """
        while True:
            while self._waiting:
                name = next(iter(self._waiting))
                event = self._event(self._waiting.pop(name))
                if event is not None:
                    return event
            if self._failure is not None:
                raise self._failure
            if self._ended:
                raise StopAsyncIteration
            self._woken.clear()
            await self._woken.wait()

    def _event(self, member: Member) -> MemberEvent | None:
        """The event for ``member``, which the reader is assumed to get. None if nothing changed."""
        reported = self._reported.get(member.name)
        if member == reported:
            return None
        self._reported[member.name] = member
        return MemberEvent(_kind(reported, member), member)

    def _drop_forgotten(self) -> None:
        """Remove members that gossip has forgotten. It knows at most ``max_members``."""
        known = {member.name for member in self._known()}
        for members in (self._waiting, self._reported):
            for name in members.keys() - known:
                del members[name]


def _kind(reported: Member | None, now: Member) -> MemberEventKind:
    if now.state in _GONE:
        return _GONE[now.state]
    if reported is None or reported.state in _GONE:
        return MemberEventKind.JOINED
    if now.state is MemberState.SUSPECT and reported.state is MemberState.ALIVE:
        return MemberEventKind.SUSPECTED
    return MemberEventKind.CHANGED
