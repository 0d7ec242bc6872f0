"""The protocol by which two nodes agree which of their common groups are quiesced.

Plain calls, no clock of its own. The node of a leader *announces* a group that it has quiesced to
each node whose member quiesces with it. That node remembers the announcement and quiesces its
member. Every heartbeat has a digest of all groups that its sender has announced to the receiver and
not withdrawn. So the next heartbeat that arrives shows whether anything was lost, late or out of
order, and then all groups between the two nodes are unquiesced. A node that receives no heartbeat
of another node for an election timeout unquiesces all groups that relied on that node.

The commit notices of quiesced groups get no responses. Their messages are numbered, and every
heartbeat says how many were sent. A missing one has the same effect as a wrong digest.

It is always safe to unquiesce: an active member does all that Raft asks of it.
"""

from collections.abc import Iterable
from typing import Final, Protocol

from quorumlog.replication.quiescence.heartbeat import (
    MAX_ENTRIES,
    Heartbeat,
    QuiescedGroup,
    UnquiescedGroup,
    mix,
)
from quorumlog.types import Index, NodeId, RaftGroupId, Term

MAX_UNQUIESCED_AT_ONCE: Final = 32
"""Groups that are unquiesced between two checks; the others follow with later checks.

When a node fails, many groups are concerned, and each election costs two other nodes a few
milliseconds."""

_NEVER: Final = float("-inf")


class LocalGroups(Protocol):
    """The groups of this node, as the protocol needs them. They do not call the protocol back."""

    def quiesce_follower(
        self, group: RaftGroupId, leader: NodeId, term: Term, commit_index: Index
    ) -> bool:
        """Quiesce the local member if its log and term agree; whether it is quiesced."""
        ...

    def stay_quiesced_without(self, group: RaftGroupId, peer: NodeId) -> bool:
        """``peer`` has failed. Whether the group, which is led here, has a majority without it."""
        ...

    def is_in_use(self, group: RaftGroupId) -> bool:
        """Whether the local member has had a request of its leader lately."""
        ...

    def unquiesce(self, group: RaftGroupId, last_contact_at: float | None) -> None:
        """Unquiesce the local member. ``last_contact_at``: of its leader; None: now."""
        ...


class _Announcements:
    """Groups that one node has announced to another as quiesced, and their digest."""

    def __init__(self) -> None:
        self.entries: dict[RaftGroupId, tuple[Term, int]] = {}
        """The term, and the sequence of the heartbeat with the announcement."""
        self.digest = 0

    def add(self, group: RaftGroupId, term: Term, sequence: int) -> None:
        self.remove(group)
        self.entries[group] = (term, sequence)
        self.digest ^= mix(group, term)

    def remove(self, group: RaftGroupId) -> bool:
        entry = self.entries.pop(group, None)
        if entry is not None:
            self.digest ^= mix(group, entry[0])
        return entry is not None

    def clear(self) -> None:
        self.entries.clear()
        self.digest = 0


class _Peer:
    """What this node knows of another node from their heartbeats."""

    def __init__(self) -> None:
        self.incarnation: int | None = None
        self.last_sequence = -1
        """The newest sequence received from that process."""
        self.last_contact_at = _NEVER
        self.has_contact = False
        self.contact_since = _NEVER
        self.received = _Announcements()
        """Groups that it leads and has announced to this node."""
        self.rejected: dict[RaftGroupId, None] = {}
        """Those of ``received`` that are active here. Every heartbeat repeats them until it
        withdraws them."""
        self.has_missed_news = False
        """Its digest does not match ``received``: it has to unquiesce all that it announced."""
        self.announced = _Announcements()
        """Groups that this node leads and has announced to it, or does with the next heartbeat."""
        self.quiesced: dict[RaftGroupId, QuiescedGroup] = {}
        """Announcements for the next heartbeat."""
        self.unquiesced: dict[RaftGroupId, None] = {}
        """Withdrawals for the next heartbeat."""
        self.next_sequence = 0
        self.replicates = False
        """Its quiesced groups can replicate."""
        self.notices_sent = 0
        """Messages with commit notices to it."""
        self.notices_received = 0
        """The number of the next such message from it."""
        self.loading: frozenset[RaftGroupId] = frozenset()

    def withdraw(self, group: RaftGroupId) -> None:
        """Withdraw the announcement of ``group``, with the next heartbeat if it was sent."""
        if self.announced.remove(group) and self.quiesced.pop(group, None) is None:
            self.unquiesced[group] = None


class QuiescenceProtocol:
    """One node's side of the heartbeats: which Raft groups are quiesced with which nodes, and which
    nodes are alive. It does no input or output."""

    def __init__(
        self,
        incarnation: int,
        contact_timeout_s: float,
        groups: LocalGroups,
        *,
        replicates: bool = True,
    ) -> None:
        """A node has failed when no heartbeat of it has arrived for ``contact_timeout_s``.
        ``replicates``: quiesced groups of this node may replicate."""
        self._replicates = replicates
        self._incarnation = incarnation
        self._contact_timeout_s = contact_timeout_s
        self._groups = groups
        self._peers: dict[NodeId, _Peer] = {}
        self._led: dict[RaftGroupId, tuple[NodeId, ...]] = {}
        """Quiesced groups that this node leads, with all of their other members."""
        self._followed: dict[RaftGroupId, NodeId] = {}
        """Quiesced groups that another node leads."""
        self._checked_at: float | None = None
        self._pending: dict[RaftGroupId, float | None] = {}
        """Groups to unquiesce with a later check, with the last contact to their leaders. They are
        still quiesced, but in no list of announcements any more."""
        self._leaderless: tuple[RaftGroupId, ...] = ()
        self._remaining = MAX_UNQUIESCED_AT_ONCE

    # -- queries -------------------------------------------------------------------------------

    def has_contact(self, node: NodeId) -> bool:
        """Whether a heartbeat of ``node`` has arrived within the timeout."""
        peer = self._peers.get(node)
        return peer is not None and peer.has_contact

    def contact_since(self, node: NodeId) -> float | None:
        """Since when heartbeats of ``node`` have arrived without a timeout; None: they do not."""
        peer = self._peers.get(node)
        return peer.contact_since if peer is not None and peer.has_contact else None

    def replicates_with(self, node: NodeId) -> bool:
        """Whether quiesced groups can replicate between this node and ``node``."""
        return self._replicates and self._peer(node).replicates

    def loading_on(self, node: NodeId) -> frozenset[RaftGroupId]:
        """The replicas that the newest heartbeat of ``node`` lists as loading."""
        peer = self._peers.get(node)
        return frozenset() if peer is None else peer.loading

    def nodes_in_contact(self) -> list[NodeId]:
        return [node for node, peer in self._peers.items() if peer.has_contact]

    def last_contact_at(self, node: NodeId | None) -> float | None:
        """When the last heartbeat of ``node`` arrived; None: none did."""
        peer = self._peers.get(node) if node is not None else None
        return peer.last_contact_at if peer is not None else None

    # -- local events --------------------------------------------------------------------------

    def group_quiesced(
        self,
        group: RaftGroupId,
        term: Term,
        commit_index: Index,
        members: Iterable[NodeId],
        quiesced: Iterable[NodeId],
    ) -> None:
        """This node leads ``group`` and has quiesced it. ``members`` are its other members.

        Only those in ``quiesced`` quiesce with it. The others did not answer. When one of them is
        back and reports that it knows no leader, the group is unquiesced.
        """
        self._led[group] = tuple(members)
        for node in quiesced:
            peer = self._peer(node)
            peer.announced.add(group, term, peer.next_sequence)
            peer.quiesced[group] = QuiescedGroup(group, term, commit_index)

    def group_unquiesced(self, group: RaftGroupId) -> None:
        """The local member is active, for any reason, or closed. It may have been so before."""
        self._followed.pop(group, None)
        self._pending.pop(group, None)
        for node in self._led.pop(group, ()):
            self._peer(node).withdraw(group)
        for peer in self._peers.values():
            if group in peer.received.entries:
                peer.rejected[group] = None

    def report_leaderless(self, groups: Iterable[RaftGroupId]) -> None:
        """The local members of ``groups`` know no leader. Every heartbeat says so until this is
        called again.

        The leader may have quiesced the group without them, on any node. A member that was just
        added does not know on which one, nor does a member that was away while all others were
        replaced. So they tell every node that sends them heartbeats. A vote request would
        unquiesce the leader too, but later. A node ignores the report if the sender is not a member
        of the group.
        """
        self._leaderless = tuple(groups)

    def check(self, now: float, interval_s: float, timeout_slack_s: float = 0.0) -> None:
        """Detect failed nodes. Called every ``interval_s``, or as often as this process can.

        A longer pause between two calls was a pause of this process, and does not count against the
        other nodes. ``timeout_slack_s``: how much later than usual heartbeats may arrive.
        """
        self._remaining = MAX_UNQUIESCED_AT_ONCE
        while self._pending and self._remaining:
            group = next(iter(self._pending))
            self._unquiesce(group, self._pending.pop(group))
        before, self._checked_at = self._checked_at, now
        pause_s = 0.0 if before is None else max(0.0, now - before - 2 * interval_s)
        for node, peer in self._peers.items():
            if not peer.has_contact:
                continue
            peer.last_contact_at = min(now, peer.last_contact_at + pause_s)
            if now - peer.last_contact_at > self._contact_timeout_s + timeout_slack_s:
                peer.has_contact = False
                self._unquiesce_followed(node, peer, peer.last_contact_at)
                self._continue_without(node, peer)

    def _continue_without(self, node: NodeId, peer: _Peer) -> None:
        """Unquiesce the groups that have no majority without ``node``, which has failed."""
        for group in tuple(peer.announced.entries):
            if self._groups.stay_quiesced_without(group, node):
                peer.withdraw(group)
            else:
                self._unquiesce(group, None)

    # -- commit notices ------------------------------------------------------------------------

    def next_notices(self, node: NodeId) -> int:
        """Take the number of the next message with commit notices to ``node``."""
        peer = self._peer(node)
        peer.notices_sent += 1
        return peer.notices_sent - 1

    def notices_arrived(self, node: NodeId, incarnation: int, number: int) -> None:
        """A message with commit notices has arrived. After a gap, none is counted, so that the next
        heartbeat finds the gap."""
        peer = self._peer(node)
        if incarnation == peer.incarnation and number == peer.notices_received:
            peer.notices_received += 1

    # -- heartbeats ----------------------------------------------------------------------------

    def next_sequence(self, node: NodeId) -> int:
        """The sequence of the next heartbeat to ``node``."""
        return self._peer(node).next_sequence

    def heartbeat_for(
        self,
        node: NodeId,
        echo: tuple[int, float] | None = None,
        loading: tuple[RaftGroupId, ...] = (),
    ) -> Heartbeat:
        """The next heartbeat to ``node``. Its news are not repeated in later ones.

        ``echo``, ``loading``: see :class:`Heartbeat`.
        """
        peer = self._peer(node)
        quiesced = tuple(peer.quiesced.values())[:MAX_ENTRIES]
        unquiesced = [UnquiescedGroup(group) for group in peer.unquiesced]
        received = peer.received.entries
        unquiesced += [UnquiescedGroup(group, received[group][1]) for group in peer.rejected]
        unquiesced += [
            UnquiescedGroup(group) for group in self._leaderless if group not in peer.rejected
        ]
        heartbeat = Heartbeat(
            self._incarnation,
            peer.next_sequence,
            len(peer.announced.entries),
            peer.announced.digest,
            quiesced,
            tuple(unquiesced[: MAX_ENTRIES - 1 - len(loading)]),  # one is the number of notices
            peer.has_missed_news,
            echo,
            peer.notices_sent if self._replicates else None,
            loading,
        )
        peer.next_sequence += 1
        peer.quiesced.clear()
        peer.unquiesced.clear()
        peer.has_missed_news = False
        return heartbeat

    def receive(self, node: NodeId, heartbeat: Heartbeat, now: float) -> None:
        """Handle a heartbeat of ``node``. Any may be lost, late, duplicated or out of order."""
        peer = self._peer(node)
        notices_sent = heartbeat.notices_sent or 0
        if heartbeat.incarnation != peer.incarnation:
            self._unquiesce_followed(node, peer, peer.last_contact_at)
            peer.incarnation, peer.last_sequence = heartbeat.incarnation, -1
            peer.replicates = heartbeat.notices_sent is not None
            # No group is quiesced with that process yet, so none relies on its earlier notices.
            peer.notices_received = notices_sent
            # The new process reports its members that know no leader, once it has opened them.
            self._continue_without(node, peer)
        if heartbeat.sequence <= peer.last_sequence:
            return
        peer.last_sequence = heartbeat.sequence
        peer.last_contact_at = now
        peer.loading = frozenset(heartbeat.loading)
        if not peer.has_contact:
            peer.has_contact, peer.contact_since = True, now
        if heartbeat.unquiesce_all:
            self._withdraw_all(peer)
        for unquiesced in heartbeat.unquiesced:
            self._receive_unquiesced(node, peer, unquiesced, heartbeat.echo)
        for quiesced in heartbeat.quiesced:
            self._receive_quiesced(node, peer, quiesced, heartbeat.sequence)
        expected = len(peer.received.entries), peer.received.digest
        has_missed_notices = notices_sent > peer.notices_received
        peer.notices_received = max(peer.notices_received, notices_sent)
        if has_missed_notices or (heartbeat.count, heartbeat.digest) != expected:
            self._unquiesce_followed(node, peer, None)
            peer.has_missed_news = True

    def _receive_unquiesced(
        self, node: NodeId, peer: _Peer, unquiesced: UnquiescedGroup, echo: tuple[int, float] | None
    ) -> None:
        group = unquiesced.group
        if peer.received.remove(group):
            peer.rejected.pop(group, None)
            if self._followed.get(group) == node:
                self._unquiesce(group, None)
        _, announced_in = peer.announced.entries.get(group, (None, None))
        is_leaderless = announced_in is None and node in self._led.get(group, ())
        # A rejection of an older announcement is out of date: the leader has unquiesced the group
        # and quiesced it again since. Unless the peer has a later heartbeat, and so has missed the
        # new announcement: its digest is the same for both.
        has_missed_it = announced_in is not None and echo is not None and echo[0] >= announced_in
        if is_leaderless or has_missed_it or announced_in == unquiesced.announced_in:
            self._unquiesce(group, None)

    def _withdraw_all(self, peer: _Peer) -> None:
        """``peer`` has dropped all announcements of this node, and unquiesces their groups.

        So all of them are withdrawn at once, also those of groups that are unquiesced here only
        with a later check. Otherwise the digests would differ until then, and each heartbeat would
        make the peer drop all the others, including groups that were quiesced again meanwhile.
        """
        groups = tuple(peer.announced.entries)
        for group in groups:
            peer.withdraw(group)
        for group in groups:
            self._unquiesce(group, None)

    def _receive_quiesced(
        self, node: NodeId, peer: _Peer, quiesced: QuiescedGroup, sequence: int
    ) -> None:
        group = quiesced.group
        peer.received.add(group, quiesced.term, sequence)
        if self._groups.quiesce_follower(group, node, quiesced.term, quiesced.commit_index):
            self._followed[group] = node
            self._pending.pop(group, None)
            peer.rejected.pop(group, None)
        else:
            peer.rejected[group] = None

    def _unquiesce_followed(self, node: NodeId, peer: _Peer, last_contact_at: float | None) -> None:
        """Drop the announcements of ``node``, and unquiesce the groups that it leads."""
        groups = [group for group in peer.received.entries if self._followed.get(group) == node]
        peer.received.clear()
        peer.rejected.clear()
        # Each node begins with another group, so that two nodes do not split the votes of one.
        first = self._incarnation % max(1, len(groups))
        groups = groups[first:] + groups[:first]
        # Producers and readers wait for the groups in use, so these do not wait for the idle ones.
        groups.sort(key=self._groups.is_in_use, reverse=True)
        for group in groups:
            self._unquiesce(group, last_contact_at)

    def _unquiesce(self, group: RaftGroupId, last_contact_at: float | None) -> None:
        if not self._remaining:
            self._pending.setdefault(group, last_contact_at)
            return
        self._remaining -= 1
        self._pending.pop(group, None)
        self.group_unquiesced(group)
        self._groups.unquiesce(group, last_contact_at)

    def _peer(self, node: NodeId) -> _Peer:
        peer = self._peers.get(node)
        if peer is None:
            peer = self._peers[node] = _Peer()
        return peer
