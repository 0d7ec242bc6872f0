"""The nodes that have just stopped, which Metadata responses still list as brokers.

librdkafka caches the coordinator of a group. If that broker is listed and unreachable, a
transactional producer asks for the new one. If it is no longer listed, the producer hangs
until ``transactions/wake_ups.py`` closes one of its connections (docs/design/metadata.md).
"""

import asyncio
from typing import Final

from quorumlog.server.status.gossip_view import RUNNING, GossipView
from quorumlog.types import NodeId

LISTED_S: Final = 15.0
"""Covers a commit interval of 5 s and librdkafka's longest reconnect backoff of 10 s. A longer time
would delay the admin calls that ask every broker."""


class Departures:
    """Notes when gossip first shows that a node has left or failed.

    It need not have been seen running: a node that starts meets the members before it knows its
    cluster, and gossip may report no further change until one of them stops.
    """

    def __init__(self, gossip: GossipView) -> None:
        self._gossip = gossip
        self._stopped_s: dict[NodeId, float] = {}
        self._update()
        gossip.on_change(self._update)

    def recent(self) -> set[NodeId]:
        """The nodes that have stopped within ``LISTED_S``."""
        self._update()  # gossip shows a change before it reports it
        now_s = asyncio.get_running_loop().time()
        return {node for node, at_s in self._stopped_s.items() if now_s - at_s < LISTED_S}

    def _update(self) -> None:
        now_s = asyncio.get_running_loop().time()
        stopped = (node for node, state in self._gossip.states().items() if state not in RUNNING)
        self._stopped_s = {node: self._stopped_s.get(node, now_s) for node in stopped}
