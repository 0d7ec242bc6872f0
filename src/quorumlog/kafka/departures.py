"""The nodes that have just stopped, which Metadata responses still list as brokers.

librdkafka caches the coordinator of a group. If that broker is listed and unreachable, a
transactional producer asks for the new one. If it is no longer listed, the producer hangs
(docs/design/metadata.md).
"""

import asyncio
from typing import Final

from quorumlog.status.gossip_view import RUNNING, GossipView
from quorumlog.types import NodeId

LISTED_S: Final = 15.0
"""Covers a commit interval of 5 s and librdkafka's longest reconnect backoff of 10 s. A longer time
would delay the admin calls that ask every broker."""


class Departures:
    """Notes when gossip reports that a running node has left or failed."""

    def __init__(self, gossip: GossipView) -> None:
        self._gossip = gossip
        self._running = self._running_nodes()
        self._stopped_s: dict[NodeId, float] = {}
        gossip.on_change(self._update)

    def recent(self) -> set[NodeId]:
        """The nodes that have stopped within ``LISTED_S``. They may be running again."""
        self._update()  # gossip shows a change before it reports it
        return set(self._stopped_s)

    def _update(self) -> None:
        now_s = asyncio.get_running_loop().time()
        running = self._running_nodes()
        stopped_s = self._stopped_s | dict.fromkeys(self._running - running, now_s)
        self._stopped_s = {node: at for node, at in stopped_s.items() if now_s - at < LISTED_S}
        self._running = running

    def _running_nodes(self) -> set[NodeId]:
        return {node for node, state in self._gossip.states().items() if state in RUNNING}
