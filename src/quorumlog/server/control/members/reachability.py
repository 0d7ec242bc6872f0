"""Finds the nodes that cannot be reached at the address that they advertise.

Two nodes share one stream, which either of them may have opened. So a node with a wrong
``advertise`` is connected through the streams that it opened itself, and can be elected, while
proposals and clients that use its address never arrive. Therefore every node connects to every
other node at its address and asks for its identity. The answer also lists the nodes that the other
node cannot reach. So each node knows the results of all, and an unreachable node learns of it from
the nodes that it can reach itself.

A node that more than half of the others cannot reach transfers its leaderships to nodes that can
take them (:mod:`quorumlog.server.control.leaders.drain`). The reasons are in
docs/design/metadata.md.

A node without free file descriptors does the same. It accepts no connections and cannot ask the
others for their results, but it detects this itself.
"""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from quorumlog._base.ports import Clock
from quorumlog._base.runtime.backoff import doubled
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import gather
from quorumlog._shared.net.peer_calls import Introduction, Unreachable
from quorumlog.errors import QuorumlogError
from quorumlog.protocol.workers import machine_of, machines_of
from quorumlog.server.metadata.capacity import REMEDY
from quorumlog.types import NodeId

MAX_PROBES: Final = 8
"""Nodes that are probed in one call; the others follow in the next one."""

PROBE_INTERVALS_S: Final = (1.0, 10.0)
"""The shortest and the longest interval between two probes of a node.

The interval doubles after each probe with the same result. It starts again when the result or the
address changes. In a cluster of more than ten nodes the longest interval is one second per node."""

RESTING_INTERVAL_S: Final = 30.0
"""The longest interval while the nodes rest. Each probe opens a connection, which would be a third
of their CPU time."""

SILENT_S: Final = 15.0
"""A node that this one does not hear from counts as unreachable only after this time. Until then it
may have failed: gossip needs this time to detect that."""

PROMPT_S: Final = 1.0
"""A probe that failed after a longer time is no proof, because one of the machines may be busy. The
node then counts as unreachable only after ``SILENT_S``."""

ACCEPTS_AGAIN_S: Final = 5.0
"""A node that had no free file descriptor for a connection counts as unreachable for this time."""

MAX_REPORTED: Final = 64
"""Unreachable nodes in one answer."""

MAX_REASON: Final = 300
"""Characters of a reason."""

_REPORT_ROUNDS: Final = 4
"""The report of another node expires after this number of the longest probe intervals."""

_LOG_AGAIN_S: Final = 60.0

_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Peer:
    """Another node that is running according to gossip, with the address that it advertises."""

    name: str
    address: str
    refusal: str = ""
    """Why this node does not work with it, wherever it answers."""


@dataclass(slots=True)
class _Probe:
    """The results of probing one node at one address."""

    address: str
    next_at: float
    interval_s: float = PROBE_INTERVALS_S[0]
    has_result: bool = False
    failing_since: float | None = None
    """None: the last probe succeeded, or there was none."""
    reason: str = ""
    """Why the last probe failed."""
    is_unreachable: bool = False
    """The node is running, but does not answer at this address."""


class _Report(NamedTuple):
    """The nodes that another node could not reach when this node probed it, at the time ``at``."""

    at: float
    unreachable: Mapping[NodeId, Unreachable]


@dataclass(slots=True)
class _Logged:
    """The last log entry about an unreachable node, and the time at which it is repeated."""

    what: Unreachable
    again_at: float


@dataclass(slots=True)
class _Verdict:
    """The results of all nodes about one node."""

    probed_by: set[NodeId] = field(default_factory=set)
    """The nodes that have probed it."""
    failed: dict[NodeId, Unreachable] = field(default_factory=dict)
    """The nodes that cannot reach it."""

    def has_majority(self, node: NodeId) -> bool:
        """Each other machine has one vote, however many workers it has."""
        own = {machine_of(node)}
        return 2 * len(machines_of(self.failed) - own) > len(machines_of(self.probed_by) - own)


class Reachability:
    """This node's knowledge of which nodes are reachable, and the reconciler that probes them.

    It runs about once a second. A *probe* connects to a node's address and asks for its identity.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        cluster_id: Callable[[], str],
        peers: Callable[[], Mapping[NodeId, Peer]],
        own_address: Callable[[], str | None],
        identify: Callable[[str, NodeId], Awaitable[Introduction]],
        last_contact_at: Callable[[NodeId], float | None],
        clock: Clock,
        on_change: Callable[[], None] = lambda: None,
        setting: str = "`advertise`",
        silent_s: float = SILENT_S,
        can_accept: Callable[[], bool] = lambda: True,
        is_resting: Callable[[], bool] = lambda: False,
    ) -> None:
        """
        Args:
            peers: returns the other running nodes of the cluster.
            own_address: returns the address that this node advertises; None: not known yet.
            identify: asks the process at an address for its identity. The second argument is the id
                of this node.
            last_contact_at: returns the time, by ``clock``, of the last message from a node over a
                stream.
            on_change: called when the set of unreachable nodes changes.
            setting: the setting with a node's address, for log messages.
            silent_s: as ``SILENT_S``; infinite if there is no gossip that detects failed nodes.
            can_accept: tells whether this process has a file descriptor for another connection.
            is_resting: tells whether the cluster has no partitions and no work.
        """
        self._node_id = node_id
        self._cluster_id = cluster_id
        self._peers = peers
        self._own_address = own_address
        self._identify = identify
        self._last_contact_at = last_contact_at
        self._clock = clock
        self._on_change = on_change
        self._setting = setting
        self._silent_s = silent_s
        self._can_accept = can_accept
        self._is_resting = is_resting
        self._accepts_again_at = 0.0
        self._next_full_log_at = 0.0
        self._probes: dict[NodeId, _Probe] = {}
        self._reports: dict[NodeId, _Report] = {}
        self._called_at: dict[NodeId, float] = {}
        """The time of the last probe by each node."""
        self._unreachable: dict[NodeId, Unreachable] = {}
        self._logged: dict[NodeId, _Logged] = {}

    # -- results -------------------------------------------------------------------------------

    def unreachable(self) -> dict[NodeId, Unreachable]:
        """The nodes, perhaps including this one, that more than half of the others cannot reach;
        with the address and the reason."""
        return dict(self._unreachable)

    def is_unreachable(self, node: NodeId) -> bool:
        return node in self._unreachable

    def reaches(self, node: NodeId) -> bool:
        """Whether this node can reach ``node`` at its present address, as far as it knows."""
        probe = self._probes.get(node)
        return probe is None or not probe.is_unreachable

    def found_here(self) -> dict[NodeId, Unreachable]:
        """The nodes that this node cannot reach."""
        return {
            node: Unreachable(probe.address, probe.reason)
            for node, probe in sorted(self._probes.items())
            if probe.is_unreachable
        }

    def answer(self, caller: str) -> dict[NodeId, Unreachable]:
        """The answer to a probe by ``caller``: :meth:`found_here`, with the caller first."""
        if caller in self._probes:
            self._called_at[NodeId(caller)] = self._clock.monotonic_s()
        found = self.found_here()
        first = sorted(found, key=lambda node: (node != caller, node))
        return {node: found[node] for node in first[:MAX_REPORTED]}

    # -- probes --------------------------------------------------------------------------------

    async def reconcile(self) -> None:
        """Probe the nodes that are due, and update the results. Takes some seconds at most."""
        peers = self._peers()
        now = self._clock.monotonic_s()
        if not self._can_accept():
            self._report_full(now)
        if now < self._accepts_again_at:
            # This node cannot connect either. Its probes would wrongly blame the others.
            self._evaluate(peers)
            return
        for known in (self._probes, self._reports, self._called_at):
            for node in known.keys() - peers.keys():
                del known[node]
        for node, peer in peers.items():
            probe = self._probes.get(node)
            if probe is None or probe.address != peer.address:
                self._probes[node] = _Probe(peer.address, next_at=now)
            elif probe.interval_s > self._longest_interval_s:
                probe.next_at = min(probe.next_at, now)  # the rest has ended
        due = [node for node, probe in self._probes.items() if probe.next_at <= now]
        due = sorted(due, key=lambda node: (self._probes[node].next_at, node))[:MAX_PROBES]
        await gather(*(self._probe(node, self._probes[node], peers[node].refusal) for node in due))
        self._evaluate(peers)

    def _report_full(self, now: float) -> None:
        self._accepts_again_at = now + ACCEPTS_AGAIN_S
        if now >= self._next_full_log_at:
            self._next_full_log_at = now + _LOG_AGAIN_S
            _log.error(
                "too_many_open_files",
                error=(
                    "this node cannot accept connections, and transfers its leaderships to "
                    "other nodes"
                ),
                hint=REMEDY,
            )

    async def _probe(self, node: NodeId, probe: _Probe, refusal: str) -> None:
        began = self._clock.monotonic_s()
        # Checked before the probe: a node that has just started may not listen yet.
        is_running = probe.failing_since is not None and (
            began - probe.failing_since >= self._silent_s
            or self._was_heard_after(node, probe.failing_since)
        )
        try:
            found = await self._identify(probe.address, self._node_id)
        except QuorumlogError as error:
            reason = str(error) or error.reason
        else:
            reason = self._objection(node, found) or refusal
            if not reason and found.unreachable is not None:
                self._reports[node] = _Report(began, found.unreachable)
        now = self._clock.monotonic_s()
        is_unchanged = probe.has_result and bool(reason) == (probe.failing_since is not None)
        longer_s = doubled(probe.interval_s, self._longest_interval_s)
        probe.interval_s = longer_s if is_unchanged else PROBE_INTERVALS_S[0]
        probe.next_at = now + probe.interval_s
        probe.has_result, probe.reason = True, reason[:MAX_REASON]
        if not reason:
            probe.failing_since, probe.is_unreachable = None, False
        elif probe.failing_since is None:
            probe.failing_since = now
        elif is_running and (now - began < PROMPT_S or now - probe.failing_since >= SILENT_S):
            probe.is_unreachable = True

    @property
    def _longest_interval_s(self) -> float:
        """With it, each node sends about one probe in a second, even in a large cluster."""
        longest_s = RESTING_INTERVAL_S if self._is_resting() else PROBE_INTERVALS_S[1]
        return max(longest_s, float(len(self._probes)))

    def _objection(self, node: NodeId, found: Introduction) -> str:
        if found.node == self._node_id:
            return "this node itself answers there"
        if found.node != node:
            return f"another node answers there: {found.node}"
        if found.cluster_id not in ("", self._cluster_id()):
            return f"the node there belongs to cluster {found.cluster_id}"
        return ""

    def _was_heard_after(self, node: NodeId, time_s: float) -> bool:
        """Whether this node has heard from ``node`` after ``time_s``. If not, ``node`` may have
        failed."""
        last_contact_at = (self._last_contact_at(node), self._called_at.get(node))
        return any(each is not None and each > time_s for each in last_contact_at)

    # -- evaluation ----------------------------------------------------------------------------

    def _evaluate(self, peers: Mapping[NodeId, Peer]) -> None:
        now = self._clock.monotonic_s()
        addresses = {node: peer.address for node, peer in peers.items()}
        own_address = self._own_address()
        if own_address is not None:
            addresses[self._node_id] = own_address
        found: dict[NodeId, Unreachable] = {}
        for node, address in sorted(addresses.items()):
            verdict = self._verdict(node, address, now)
            if verdict.has_majority(node):
                found[node] = next(iter(verdict.failed.values()))
            names = [peers[each].name if each in peers else "this node" for each in verdict.failed]
            self._log_unreachable(
                node, peers.get(node), verdict, names, is_by_most=node in found, now=now
            )
        if now < self._accepts_again_at:
            found[self._node_id] = Unreachable(own_address or "", "it has too many open files")
        for node in self._logged.keys() - addresses.keys():
            del self._logged[node]
        if found.keys() != self._unreachable.keys():
            self._unreachable = found
            self._on_change()
        self._unreachable = found

    def _verdict(self, node: NodeId, address: str, now: float) -> _Verdict:
        verdict = _Verdict()
        probe = self._probes.get(node)
        if probe is not None and probe.has_result:
            verdict.probed_by.add(self._node_id)
            if probe.is_unreachable:
                verdict.failed[self._node_id] = Unreachable(address, probe.reason)
        for other, report in sorted(self._reports.items()):
            if other == node or now - report.at > _REPORT_ROUNDS * self._longest_interval_s:
                continue
            verdict.probed_by.add(other)
            reported = report.unreachable.get(node)
            # A report about another address was made before the node changed its address.
            if reported is not None and reported.address == address:
                verdict.failed[other] = reported
        return verdict

    def _log_unreachable(
        self,
        node: NodeId,
        peer: Peer | None,
        verdict: _Verdict,
        found_by: list[str],
        *,
        is_by_most: bool,
        now: float,
    ) -> None:
        """Log an unreachable node when it is found or its reason changes, then once a minute.

        ``is_by_most``: more than half of the others cannot reach the node."""
        before = self._logged.get(node)
        is_own = node == self._node_id
        if is_own:
            is_worth_logging = bool(verdict.failed)
        else:
            is_worth_logging = is_by_most or self._node_id in verdict.failed
        if not is_worth_logging:
            if before is not None:
                del self._logged[node]
                event = "reachable_again" if is_own else "node_reachable_again"
                _log.info(event, node=node, address=before.what.address)
            return
        what = next(iter(verdict.failed.values()))
        if before is not None and before.what == what and now < before.again_at:
            return
        self._logged[node] = _Logged(what, now + _LOG_AGAIN_S)
        if is_own:
            _log.error(
                "not_reachable",
                error=f"other nodes cannot reach this node at {what.address}: {what.reason}",
                found_by=found_by,
                hands_over=is_by_most,
                hint=f"check {self._setting}, and that the other nodes can connect to this address",
            )
        elif peer is not None and peer.refusal:
            _log.warning("peer_refused", peer=node, error=peer.refusal)
        else:
            _log.warning(
                "node_unreachable",
                node=node,
                name="" if peer is None else peer.name,
                error=f"no connection to {what.address}: {what.reason}",
                found_by=found_by,
                hint=(
                    f"check {self._setting} of that node, and that other nodes can connect to "
                    "this address"
                ),
            )
