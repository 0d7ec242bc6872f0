"""Logs conditions that need an operator: at their start, repeatedly while they last, at their end.

Each node logs what it sees itself: the partitions of which it has a replica, and its peers.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from quorumlog._base.ports import Clock, MemberState
from quorumlog._base.runtime.logger import get_logger
from quorumlog.replication.host import GroupHost
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.status.gossip_view import GossipView
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

POLL_INTERVAL_S: Final = 1.0

LEADERLESS_S: Final = 5.0
"""A group without a leader is logged after this time. An election takes about a second."""

CLOSED_S: Final = 5.0

UNREACHABLE_S: Final = 20.0
"""A silent node is logged after this time. A node that has just started is in gossip before it
sends messages, and an unreachable node is reported earlier by
:mod:`quorumlog.server.control.members.reachability`."""

REPEAT_S: Final = 600.0
"""A condition that lasts is logged again after this time."""

MIN_INTERVAL_S: Final = 60.0
"""The shortest time between two log lines about one condition, if more objects are affected."""

MAX_NAMED: Final = 5

_log = get_logger(__name__)


class Condition:
    """Logs a condition that can affect many objects, such as partitions, in few lines.

    An object counts after the condition has lasted for ``after_s`` without a break. There is a line
    when the first object counts, when more do (at most one line per ``MIN_INTERVAL_S``), after each
    ``REPEAT_S``, and when none is left. Each line names some of the objects, and gives their
    number.
    """

    def __init__(self, began: str, ended: str, clock: Clock, after_s: float = 0.0) -> None:
        """``began`` and ``ended`` are the names of the log events."""
        self._began = began
        self._ended = ended
        self._clock = clock
        self._after_s = after_s
        self._since: dict[str, float] = {}
        self._logged: set[str] = set()
        self._logged_at = 0.0
        self._counts_since: float | None = None

    def update(self, found: Mapping[str, str]) -> None:
        """``found`` contains all affected objects, each with its details or an empty string."""
        now = self._clock.monotonic_s()
        self._since = {name: self._since.get(name, now) for name in found}
        counting = [name for name, since in self._since.items() if now - since >= self._after_s]
        if not counting:
            if self._counts_since is not None:
                _log.info(self._ended, lasted_s=round(now - self._counts_since, 1))
            self._counts_since = None
            self._logged.clear()
            return
        age_s = now - self._logged_at
        is_new = self._counts_since is None
        has_more = age_s >= MIN_INTERVAL_S and not self._logged.issuperset(counting)
        if is_new or has_more or age_s >= REPEAT_S:
            if self._counts_since is None:
                self._counts_since = min(self._since[name] for name in counting)
            named = sorted(counting, key=lambda name: name in self._logged)[:MAX_NAMED]
            details = {name: found[name] for name in named if found[name]}
            _log.warning(
                self._began,
                count=len(counting),
                named=details or named,
                for_s=round(now - self._counts_since, 1),
            )
            self._logged_at = now
            self._logged.update(counting)


class ClusterWatch:
    """Polls the state of this node, and logs what needs an operator."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        host: GroupHost,
        metadata: MetadataState,
        gossip: GossipView,
        closed: Callable[[], Mapping[RaftGroupId, str]],
        is_unreachable: Callable[[NodeId], bool],
        clock: Clock,
    ) -> None:
        """``closed`` returns the partitions that this node could not open, with the reasons.
        ``is_unreachable`` tells whether a node cannot be reached, which is already logged."""
        self._node_id = node_id
        self._host = host
        self._metadata = metadata
        self._gossip = gossip
        self._closed = closed
        self._is_unreachable = is_unreachable
        self._clock = clock
        self._led_at = clock.monotonic_s()
        self._unheard_since: dict[NodeId, float] = {}
        self._without_leader = Condition(
            "partitions_without_leader", "partitions_led_again", clock, LEADERLESS_S
        )
        self._metadata_leaderless = Condition(
            "metadata_without_leader", "metadata_led_again", clock, LEADERLESS_S
        )
        self._unreachable = Condition("peers_silent", "peers_heard_again", clock, UNREACHABLE_S)
        # A replica is closed for a moment while it installs a snapshot from its leader.
        self._inactive = Condition("replicas_closed", "replicas_open_again", clock, CLOSED_S)

    @property
    def leaderless_s(self) -> float:
        """How long this node has not known a leader of the metadata group, in seconds."""
        return self._clock.monotonic_s() - self._led_at

    @property
    def unheard_s(self) -> dict[NodeId, float]:
        """The other nodes whose heartbeats do not arrive, and for how many seconds."""
        now = self._clock.monotonic_s()
        unheard = self._unheard_since.items()
        return {node: now - since for node, since in unheard if not self._host.has_contact(node)}

    async def run(self) -> None:
        """Poll until this task is cancelled."""
        while True:
            try:
                self.poll()
            except Exception as error:
                # The node does not depend on these log lines, so an error must not stop it.
                _log.error("watch_failed", error=repr(error), exc_info=error)
            await asyncio.sleep(POLL_INTERVAL_S)

    def poll(self) -> None:
        """Update all conditions."""
        replica = self._host.replicas.get(METADATA_GROUP)
        is_led = replica is not None and replica.takes_part and replica.core.leader_id is not None
        if is_led:
            self._led_at = self._clock.monotonic_s()
        if replica is None:
            return  # this node has not joined a cluster yet
        self._metadata_leaderless.update({} if is_led else {"metadata": ""})
        leaderless = filter(self._expects_leader, self._host.leaderless())
        self._without_leader.update(dict.fromkeys(self._names(leaderless), ""))
        self._unheard_since = {
            node.id: self._unheard_since.get(node.id, self._clock.monotonic_s())
            for node in self._metadata.nodes()
            if node.id != self._node_id and not self._host.has_contact(node.id)
        }
        self._unreachable.update(self._silent_peers())
        inactive = {**self._host.inactive(), **self._closed()}
        self._inactive.update(dict(zip(self._names(inactive), inactive.values(), strict=True)))

    def _expects_leader(self, group: RaftGroupId) -> bool:
        """Whether ``group`` is a partition whose leader must be in contact with this node. A new
        replica hears from no leader while its move waits."""
        partition = self._metadata.group(group)
        if partition is None:
            return group != METADATA_GROUP
        return self._node_id in partition.replicas

    def _silent_peers(self) -> dict[str, str]:
        """The nodes that gossip sees alive, but that send no messages over gRPC."""
        states = self._gossip.states()
        return {
            node.name or node.id: node.address
            for node in self._metadata.nodes()
            if node.id in self._unheard_since
            and states.get(node.id) is MemberState.ALIVE
            and not self._is_unreachable(node.id)
        }

    def _names(self, groups: Iterable[RaftGroupId]) -> list[str]:
        names = []
        for group in groups:
            partition = self._metadata.group(group)
            if partition is None:
                names.append("metadata" if group == METADATA_GROUP else f"group {group}")
            else:
                names.append(f"{self._metadata.topic_of(group).name}/{partition.partition}")
        return names
