"""The current round-trip times between nodes, measured by their heartbeats.

Every heartbeat names the newest heartbeat that its sender received from the receiver, and how long
ago. So each node knows the round-trip time to every other node: the time on the wire, and the time
in the queues of the two processes, which is longer on a busy machine. If no message arrives for a
shorter time, that is no sign of a failure (Raft §5.6: the broadcast time must be far below the
election timeout). The part above one heartbeat interval is the *timeout slack* of this node: it is
added to every timeout after which the node considers others failed, as TCP derives its
retransmission timeout from round trips (RFC 6298).

Without it, a node with many groups would not recover from one overload: elections that no member
can answer in time would cause more elections.
"""

from collections import deque
from typing import Final

from quorumlog.types import NodeId

_DECAY: Final = 0.98
"""Factor of a measured round trip per heartbeat interval: it falls to half after 34 of them.

A process that gets the processor in bursts is late about once a second, and not in between."""

_MAX_ROUND_TRIP_S: Final = 120.0
"""A longer one means that a machine was suspended, and not that it is busy. It is ignored, because
it would delay every failover for hundreds of heartbeats."""

_MAX_UNANSWERED: Final = 256
"""Heartbeats to one node that are remembered until the answer arrives."""


class _Peer:
    """The heartbeats that were exchanged with one node, and the time of their round trip."""

    def __init__(self) -> None:
        self.incarnation: int | None = None
        self.last_sequence: int | None = None
        """The newest sequence received from that process."""
        self.received_at = 0.0
        self.sent: deque[tuple[int, float]] = deque(maxlen=_MAX_UNANSWERED)
        self.round_trip_s = 0.0


class RoundTrips:
    """Plain calls; all times are of one clock, in seconds."""

    def __init__(self, normal_s: float, max_slack_s: float) -> None:
        """A round trip of up to ``normal_s`` adds no slack; the slack is at most
        ``max_slack_s``."""
        self._normal_s = normal_s
        self._max_slack_s = max_slack_s
        self._peers: dict[NodeId, _Peer] = {}
        self.timeout_slack_s = 0.0
        """How much longer than its timeouts this node waits for others at present."""

    def heartbeat_sent(self, node: NodeId, sequence: int, now: float) -> tuple[int, float] | None:
        """The heartbeat ``sequence`` is sent to ``node``.

        Returns:
            The newest sequence received from ``node``, and how long ago that was; None: none was.
        """
        peer = self._peer(node)
        peer.sent.append((sequence, now))
        return None if peer.last_sequence is None else (peer.last_sequence, now - peer.received_at)

    def heartbeat_received(
        self,
        node: NodeId,
        incarnation: int,
        sequence: int,
        echo: tuple[int, float] | None,
        now: float,
    ) -> None:
        """A heartbeat of ``node`` arrived. Any may be lost, late, duplicated or out of order."""
        peer = self._peer(node)
        if incarnation != peer.incarnation:
            peer.incarnation, peer.last_sequence = incarnation, None
        if peer.last_sequence is not None and sequence <= peer.last_sequence:
            return
        peer.last_sequence, peer.received_at = sequence, now
        if echo is None:
            return
        echoed, held_s = echo
        while peer.sent and peer.sent[0][0] < echoed:
            peer.sent.popleft()
        if peer.sent and peer.sent[0][0] == echoed:
            took_s = now - peer.sent[0][1] - held_s
            if took_s <= _MAX_ROUND_TRIP_S:
                peer.round_trip_s = max(peer.round_trip_s, took_s)
                self._update_slack()

    def decay(self) -> None:
        """One heartbeat interval has passed."""
        for peer in self._peers.values():
            peer.round_trip_s *= _DECAY
        self._update_slack()

    def timeout_slack_for(self, node: NodeId) -> float:
        """How much longer than usual a round trip to ``node`` takes at present."""
        peer = self._peers.get(node)
        return 0.0 if peer is None else self._slack_of(peer.round_trip_s)

    def _update_slack(self) -> None:
        slowest_s = max((peer.round_trip_s for peer in self._peers.values()), default=0.0)
        self.timeout_slack_s = self._slack_of(slowest_s)

    def _slack_of(self, round_trip_s: float) -> float:
        return min(max(0.0, round_trip_s - self._normal_s), self._max_slack_s)

    def _peer(self, node: NodeId) -> _Peer:
        peer = self._peers.get(node)
        if peer is None:
            peer = self._peers[node] = _Peer()
        return peer
