"""The members that each node sees.

They come from the real gossip core (:mod:`sim.forming.simulated_gossip`), or are drawn randomly.
In both cases, the nodes may see different members.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final, Protocol

from quorumlog._base.ports import Member, Membership, MemberState
from quorumlog.server.node.joining.bootstrap import Seeds
from sim.loop import SimLoop
from sim.process import Process

_HELD_S: Final = (0.05, 0.5, 3.0)
"""The times for which a node sees the same state of another one."""

_KNOWN_CHANCE: Final = 0.7
_NEWEST_CHANCE: Final = 0.7
_FAILURE_SEEN_CHANCE: Final = 0.5


class View(Membership, Protocol):
    @property
    def seeds(self) -> Seeds: ...


class Views(Protocol):
    def membership(
        self, process: Process, me: Member, seeds: list[str], rng: random.Random
    ) -> View:
        """Return the members that ``process`` sees, which itself is the member ``me``."""
        ...

    def end_errors(self) -> None:
        """Let all nodes see the true members."""
        ...


@dataclass(slots=True)
class _Published:
    member: Member
    process: Process


@dataclass(frozen=True, slots=True)
class _TriedSeeds:
    """Seeds that have already answered."""

    only_this_node: bool
    tried: bool = True
    addresses: tuple[tuple[str, int], ...] = ()


class RandomViews:
    """Draws the members that each node sees from all states that were ever published.

    So a node may see a change late, never, or too long, or see an old state again.
    """

    def __init__(self, loop: SimLoop, rng: random.Random) -> None:
        self.loop = loop
        self.rng = rng
        self.is_accurate = False
        self._published: dict[str, list[_Published]] = {}

    def membership(
        self, process: Process, me: Member, seeds: list[str], rng: random.Random
    ) -> "RandomMembership":
        self.publish(process, me)
        own = f"{me.address}:{me.port}"
        return RandomMembership(self, process, me, _TriedSeeds({*seeds} <= {own}))

    def publish(self, process: Process, member: Member) -> None:
        self._published.setdefault(member.name, []).append(_Published(member, process))

    def end_errors(self) -> None:
        self.is_accurate = True

    @property
    def names(self) -> list[str]:
        return sorted(self._published)

    def present(self, name: str) -> Member | None:
        """Return the present state of a member, or None if its node is down."""
        newest = self._published[name][-1]
        return newest.member if newest.process.alive else None

    def draw(self, name: str) -> Member | None:
        """Draw a state of a member that a node may see now, or None."""
        if self.rng.random() >= _KNOWN_CHANCE:
            return None
        published = self._published[name]
        if self.rng.random() >= _NEWEST_CHANCE:
            return self.rng.choice(published).member
        newest = published[-1]
        if not newest.process.alive and self.rng.random() < _FAILURE_SEEN_CHANCE:
            return replace(newest.member, state=MemberState.FAILED)
        return newest.member


class RandomMembership:
    def __init__(self, views: RandomViews, process: Process, me: Member, seeds: Seeds) -> None:
        self.seeds = seeds
        self._views = views
        self._process = process
        self._me = me
        self._heard: dict[str, tuple[Member | None, float]] = {}

    def members(self) -> list[Member]:
        seen = (self._seen(name) for name in self._views.names if name != self._me.name)
        everybody = [self._me, *(member for member in seen if member is not None)]
        return sorted(everybody, key=lambda member: member.name)

    def _seen(self, name: str) -> Member | None:
        views = self._views
        if views.is_accurate:
            return views.present(name)
        member, until_s = self._heard.get(name, (None, 0.0))
        if views.loop.time() >= until_s:
            member = views.draw(name)
            held_s = views.rng.uniform(0.5, 1.0) * views.rng.choice(_HELD_S)
            self._heard[name] = (member, views.loop.time() + held_s)
        return member

    def set_tags(self, tags: dict[str, str]) -> None:
        self._me = replace(self._me, tags=dict(tags))
        self._views.publish(self._process, self._me)

    def on_change(self, handler: Callable[[Member], None]) -> None:
        """Do nothing. Bootstrap must not depend on these calls."""
