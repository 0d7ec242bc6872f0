"""Decides when the nodes of a cluster without partitions send fewer heartbeats.

A node is *idle* if its only group has been quiesced for a while, and nothing has needed a leader.
Its heartbeats say so. A node *rests* while it is idle, and so are all nodes that it hears: it sends
heartbeats at a longer interval, and waits longer for those of others.

A node that has work sends a heartbeat at once, which ends the rest of all others. A node that is
silent for an election timeout from then on has failed. So a request waits no longer for a new
leader than if the old one had failed at the time of the request.
"""

from collections.abc import Iterable
from math import inf
from typing import Final

from quorumlog.replication.core.config import RaftConfig
from quorumlog.types import NodeId

REST_INTERVAL_S: Final = 0.75
"""Between the heartbeats of a resting node. It is below the second after which the transport lets
another process use the id of a silent node."""


class Rest:
    """Plain calls; all times are of one clock, in seconds."""

    def __init__(self, config: RaftConfig, idle_after_s: float, now: float) -> None:
        self.is_idle = False
        self.is_resting = False
        self._config = config
        self._idle_after_s = idle_after_s
        self._worked_at = now
        self._idle_peers: set[NodeId] = set()
        self._slow_until = -inf
        """Until then, other nodes may not know that the rest has ended."""

    @property
    def interval_s(self) -> float:
        """The time until the next heartbeats."""
        return max(self._config.heartbeat_s, REST_INTERVAL_S if self.is_resting else 0.0)

    def peer_delay_s(self, now: float) -> float:
        """How much longer than usual the interval of other nodes may be."""
        return REST_INTERVAL_S if self.is_resting or now < self._slow_until else 0.0

    def update(self, now: float, peers: Iterable[NodeId]) -> None:
        """Call this before heartbeats are sent. ``peers`` are the nodes that this one hears."""
        self.is_idle = now - self._worked_at >= self._idle_after_s
        self.is_resting = self.is_idle and self._idle_peers.issuperset(peers)

    def work(self, now: float) -> bool:
        """This node is not idle. Returns whether that ends its rest."""
        was_resting, self.is_resting, self.is_idle = self.is_resting, False, False
        self._worked_at = now
        if was_resting:
            self._slow_until = now + self._config.election_timeout_s
        return was_resting

    def heard(self, peer: NodeId, *, is_idle: bool) -> None:
        """A heartbeat of ``peer`` arrived."""
        if is_idle:
            self._idle_peers.add(peer)
        else:
            self._idle_peers.discard(peer)
