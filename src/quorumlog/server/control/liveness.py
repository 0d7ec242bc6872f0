"""The failure detector of the metadata's leader, and what it records about absent nodes.

The leader receives Raft's answers and heartbeats from every node. It measures the silence of a node
from the start of its own leadership, and again after each pause of its own process, because a
paused process receives nothing.

Gossip reports that a node left or failed. The metadata's leader records this only after it has not
heard from the node for a while itself, and records the return when it hears from the node again.
No node loses a vote or a replica because of this record.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from quorumlog._base.ports import Clock, MemberState
from quorumlog._base.runtime.logger import get_logger
from quorumlog.replication.replica import Replica
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.model import Liveness, NodeInfo
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.status.gossip_view import RUNNING, GossipView
from quorumlog.types import NodeId

MAX_GAP_S: Final = 3.0
"""The longest time between two polls, or committed commands. After a longer pause the failure
detector starts again: the process may have been paused."""


class FailureDetector:
    """The measurement of how long the metadata's leader has not heard from each node.

    The owner calls :meth:`poll` about once a second while this node is the leader. An *observation*
    is an unbroken series of polls in one term. Only silence within it counts.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        metadata: MetadataState,
        replica: Callable[[], Replica],
        has_contact: Callable[[NodeId], bool],
        clock: Clock,
    ) -> None:
        """``replica`` returns the replica of the metadata; ``has_contact`` tells whether this node
        has heard from another one within an election timeout."""
        self._node_id = node_id
        self._metadata = metadata
        self._replica = replica
        self._has_contact = has_contact
        self._clock = clock
        self._term = -1
        self._since_s = 0.0
        """The start of the observation. Silence before this time does not count."""
        self._polled_at_s = float("-inf")

    @property
    def term(self) -> int:
        """The term of the last poll; -1: there was none."""
        return self._term

    def poll(self) -> dict[NodeId, float]:
        """The registered nodes that are silent, with the observed silence in seconds."""
        replica, now = self._replica(), self._clock.monotonic_s()
        if replica.core.term != self._term or now - self._polled_at_s > MAX_GAP_S:
            self._term, self._since_s = replica.core.term, now
        self._polled_at_s = now
        silent: dict[NodeId, float] = {}
        for node in self._metadata.nodes():
            if node.id != self._node_id and not self._has_contact(node.id):
                last_contact_at = replica.last_contact_at(node.id)
                since_s = (
                    self._since_s
                    if last_contact_at is None
                    else max(last_contact_at, self._since_s)
                )
                silent[node.id] = now - since_s
        return silent

    def has_heard(self, node: NodeId) -> bool:
        """Whether this node has heard from ``node`` since the observation began."""
        last_contact_at = self._replica().last_contact_at(node)
        return last_contact_at is not None and last_contact_at > self._since_s

    def command_committed(self) -> None:
        """Call this after each committed command. It proves that this process was not paused, so a
        long series of commands between two polls does not end the observation."""
        now = self._clock.monotonic_s()
        if now - self._polled_at_s <= MAX_GAP_S:
            self._polled_at_s = now

    def stop(self) -> None:
        """Call this if this node is not the leader. The next poll starts a new observation."""
        self._term = -1


LEFT_AFTER_S: Final = 3.0
"""A node is recorded as left after this silence, if gossip reports that it left. A late heartbeat
must not count."""

FAILED_AFTER_S: Final = 10.0
"""A node is recorded as failed after this silence, if gossip does not see it running. A restart
takes less time."""

_log = get_logger(__name__)


def liveness_of(node: NodeInfo, seen: MemberState | None, silent_s: float | None) -> Liveness:
    """The liveness that the metadata should record for ``node``.

    Args:
        seen: the state in gossip; None: gossip has no such member, or has forgotten it.
        silent_s: the time since this leader heard from the node; None: it is not silent.
    """
    if silent_s is None:
        return Liveness.PRESENT
    if seen in RUNNING:
        return node.liveness
    if seen is MemberState.LEFT and silent_s >= LEFT_AFTER_S:
        return Liveness.LEFT
    if node.liveness is Liveness.PRESENT and silent_s >= FAILED_AFTER_S:
        return Liveness.FAILED
    return node.liveness


class LivenessReconciler:
    """Records which nodes left, failed or returned. It acts only at the metadata's leader."""

    def __init__(
        self,
        *,
        metadata: MetadataState,
        gossip: GossipView,
        replica: Callable[[], Replica],
        detector: FailureDetector,
        propose: Callable[[metadata_pb2.Command], Awaitable[object]],
        clock: Clock,
    ) -> None:
        """``replica`` returns the replica of the metadata; ``propose`` applies a command at the
        leader, which must be this node; no other object may use ``detector``."""
        self._metadata = metadata
        self._gossip = gossip
        self._replica = replica
        self._detector = detector
        self._propose = propose
        self._clock = clock

    async def reconcile(self) -> None:
        """Record the nodes whose liveness has changed. Raises what proposing raises."""
        if not self._replica().serving:
            self._detector.stop()
            return
        silent, seen = self._detector.poll(), self._gossip.states()
        for node in self._metadata.nodes():
            silent_s = silent.get(node.id)
            liveness = liveness_of(node, seen.get(node.id), silent_s)
            if liveness is not node.liveness:
                await self._record(node, liveness, silent_s or 0.0)

    async def _record(self, node: NodeInfo, liveness: Liveness, silent_s: float) -> None:
        since_ms = self._clock.wall_ms() - int(silent_s * 1000)
        if node.liveness is not Liveness.PRESENT:
            # The node was recorded as failed, and now as left: it is absent since the earlier time.
            since_ms = min(since_ms, node.absent_since_ms)
        is_present = liveness is Liveness.PRESENT
        message = metadata_pb2.NotePresence(
            node=node.id, presence=liveness, absent_since_ms=0 if is_present else max(1, since_ms)
        )
        await self._propose(metadata_pb2.Command(note_presence=message))
        self._detector.command_committed()
        _log.info("liveness_recorded", node=node.id, name=node.name, liveness=liveness.value)


def recorded_absence_s(node: NodeInfo, clock: Clock) -> float:
    """How long ``node`` has been absent according to the metadata; 0 if it is present.

    Correct only if this machine's clock agrees with that of the leader that recorded the absence.
    """
    if node.liveness is Liveness.PRESENT:
        return 0.0
    return max(0.0, (clock.wall_ms() - node.absent_since_ms) / 1000)


def counted_silence_s(observed_s: float, recorded_s: float, grace_s: float) -> float:
    """The silence of a node that counts towards ``grace_s``, after which the node is replaced.

    It is at least the silence that this leader has observed. A recorded absence adds at most half
    of ``grace_s``, so every leader observes the other half itself.
    """
    return max(observed_s, min(recorded_s, observed_s + grace_s / 2))
