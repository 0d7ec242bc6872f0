"""The member table, and the rules for merging updates into it.

The state of a member is the greatest (incarnation, status) that was received, where
alive < suspect < dead < left for the same incarnation (SWIM §4.2; memberlist does not order the
last two). Its address and tags come from its alive message with the highest incarnation, which can
be lower than that of the state. Both are maxima, so the order and the number of updates do not
matter, and a state never goes back.

There is one exception: a *known name at another address* is a different node, unless both have the
same ``id`` tag. The same node may move at any time. A different node may take the name only after
the member has failed or left. In both cases the incarnation must be higher. Anything else is a
conflict and changes nothing. memberlist refuses another address until the member has been dead for
a configured time, which would hide a restarted node until its old address is suspected.

Of members with incompatible versions (``core.versions``), the table keeps the first. Nodes can
differ in which one that is, but the members of each table are always compatible.
"""

from dataclasses import dataclass, field, replace
from enum import Enum

from quorumlog._base.ports import Member, MemberState
from quorumlog.discovery.core.versions import Versions
from quorumlog.discovery.wire.messages import Address, Alive, MemberRecord, Status
from quorumlog.discovery.wire.tags import decode_tags

_STATES = {
    Status.ALIVE: MemberState.ALIVE,
    Status.SUSPECT: MemberState.SUSPECT,
    Status.DEAD: MemberState.FAILED,
    Status.LEFT: MemberState.LEFT,
}


class Merge(Enum):
    """The effect of an update."""

    IGNORED = "ignored"
    """The table already had this state or a newer one."""
    APPLIED = "applied"
    """The update was new. The node should broadcast it."""
    CONFLICT = "conflict"
    """Another running node has this name. Nothing changed."""
    FULL = "full"
    """The member is unknown and the table is full. Nothing changed."""
    INCOMPATIBLE = "incompatible"
    """The member is incompatible with another one. Nothing changed."""


@dataclass(slots=True)
class Peer:
    """One member. ``last_alive`` is its own alive message with the highest incarnation received.

    ``changed_at`` is when ``status`` changed.
    """

    last_alive: Alive
    status: Status
    incarnation: int
    changed_at: float
    _member: tuple[Alive, Status, Member] | None = field(default=None, repr=False, compare=False)
    """The last result of :meth:`member`, after what it was made from. An idle node asks for all
    members several times a second."""

    @property
    def name(self) -> str:
        return self.last_alive.name

    @property
    def address(self) -> Address:
        return self.last_alive.address

    @property
    def running(self) -> bool:
        """Alive or only suspected."""
        return self.status <= Status.SUSPECT

    @property
    def tags(self) -> dict[str, str]:
        return decode_tags(self.last_alive.meta)

    def current_alive(self) -> Alive:
        """Its last alive message, with the incarnation of its present state."""
        return replace(self.last_alive, incarnation=self.incarnation)

    def member(self) -> Member:
        known = self._member
        if known is None or known[0] is not self.last_alive or known[1] is not self.status:
            host, port = self.address
            member = Member(self.name, host, port, _STATES[self.status], self.tags)
            known = self._member = self.last_alive, self.status, member
        return known[2]


class MemberTable:
    """All members by name, at most ``max_members``."""

    def __init__(self, max_members: int) -> None:
        self._max_members = max_members
        self._peers: dict[str, Peer] = {}
        self._order: list[Peer] = []
        self._running = 0
        self._versions = Versions()

    @property
    def peers(self) -> list[Peer]:
        """Every member, for reading and random choice."""
        return self._order

    @property
    def running_count(self) -> int:
        """Members alive or suspected."""
        return self._running

    def get(self, name: str) -> Peer | None:
        return self._peers.get(name)

    def members(self) -> list[Member]:
        return [self._peers[name].member() for name in sorted(self._peers)]

    def records(self) -> tuple[MemberRecord, ...]:
        """The whole table, for a push/pull."""
        return tuple(MemberRecord(peer.current_alive(), peer.status) for peer in self._order)

    def is_outdated(self, update: Alive) -> bool:
        """Whether ``update`` is old by its incarnation and address, like most updates."""
        peer = self._peers.get(update.name)
        if peer is None or update.incarnation > peer.incarnation:
            return False
        last = peer.last_alive
        return update is last or (
            update.incarnation <= last.incarnation
            and update.address == last.address
            and not _has_original_form(update, last)
        )

    def apply_alive(self, update: Alive, now: float) -> Merge:
        peer = self._peers.get(update.name)
        if peer is None:
            return self._add(update, now)
        if update.address != peer.address:
            refusal = _refusal(peer, update)
            if refusal is not None:
                return refusal
        applied = False
        if _has_original_form(update, peer.last_alive):
            peer.last_alive = replace(peer.last_alive, mapped=True)
        if update.incarnation > peer.last_alive.incarnation:
            if not self._versions.is_compatible(update, peer.last_alive):
                return Merge.INCOMPATIBLE
            self._versions.remove(peer.last_alive)
            self._versions.add(update)
            peer.last_alive = update
            applied = True
        if update.incarnation > peer.incarnation:
            self._set(peer, Status.ALIVE, update.incarnation, now)
        return Merge.APPLIED if applied else Merge.IGNORED

    def apply_status(self, name: str, status: Status, incarnation: int, now: float) -> Merge:
        """Apply a suspicion, failure or leave. Those of unknown members are ignored."""
        peer = self._peers.get(name)
        if peer is None or (incarnation, status) <= (peer.incarnation, peer.status):
            return Merge.IGNORED
        self._set(peer, status, incarnation, now)
        return Merge.APPLIED

    def reap(self, changed_before: float) -> None:
        """Remove the members that failed or left before this time."""
        kept = [peer for peer in self._order if peer.running or peer.changed_at > changed_before]
        if len(kept) < len(self._order):
            for peer in self._order:
                if not peer.running and peer.changed_at <= changed_before:
                    self._versions.remove(peer.last_alive)
            self._order = kept
            self._peers = {peer.name: peer for peer in kept}

    def prune(self, name: str) -> None:
        """Remove one member now, if it has left."""
        peer = self._peers.get(name)
        if peer is not None and peer.status is Status.LEFT:
            del self._peers[name]
            self._order.remove(peer)
            self._versions.remove(peer.last_alive)

    def is_running_at(self, address: Address) -> bool:
        """Whether a running member has ``address``."""
        return any(peer.running and peer.address == address for peer in self._order)

    def accepts_checksums(self, address: Address) -> bool:
        """Whether there are members at ``address``, and all of them accept checksums."""
        return self._versions.accepts_checksums(address)

    def has_address(self, address: Address) -> bool:
        """Whether a known member has ``address``, running or not."""
        return self._versions.has_address(address)

    def _add(self, update: Alive, now: float) -> Merge:
        if not self._versions.is_compatible(update):
            return Merge.INCOMPATIBLE
        if len(self._order) >= self._max_members:
            return Merge.FULL
        peer = Peer(update, Status.ALIVE, update.incarnation, now)
        self._peers[update.name] = peer
        self._order.append(peer)
        self._versions.add(update)
        self._running += 1
        return Merge.APPLIED

    def _set(self, peer: Peer, status: Status, incarnation: int, now: float) -> None:
        before = peer.running
        if status is not peer.status:
            peer.changed_at = now
        peer.status = status
        peer.incarnation = incarnation
        self._running += peer.running - before


def same_node(one: Alive, other: Alive) -> bool:
    """Whether both messages have the same ``id`` tag."""
    node_id = decode_tags(one.meta).get("id")
    return node_id is not None and node_id == decode_tags(other.meta).get("id")


def _has_original_form(update: Alive, last: Alive) -> bool:
    """Whether ``update`` has the IPv4 address in 16 bytes, and ``last`` the same one in 4.

    Nodes of release 0.1 shorten the addresses that they forward, and no member lengthens them. So
    the long form is the original.
    """
    return (
        update.mapped
        and not last.mapped
        and update.incarnation == last.incarnation
        and update.address == last.address
    )


def _refusal(peer: Peer, update: Alive) -> Merge | None:
    """Why a known name at another address is refused, or None if it is accepted."""
    if same_node(peer.last_alive, update):
        return None
    if peer.running:
        return Merge.CONFLICT
    return None if update.incarnation > peer.incarnation else Merge.IGNORED
