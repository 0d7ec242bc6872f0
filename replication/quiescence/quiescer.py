"""Quiesces the Raft groups of one node, unquiesces them, and exchanges heartbeats with others.

A node may have thousands of groups, and their own heartbeats would keep it busy. So a group whose
followers keep up is *quiesced*: it has no heartbeats and no timers, and sends only its batches. In
their place, two nodes exchange one heartbeat for all the groups that they share. When the
heartbeats of a node stop, the groups that it leads become *active* again, and elect another leader.

``protocol.py`` decides what the heartbeats say. :class:`Quiescer` runs its timer, and connects it
to the replicas and the network. A cluster without partitions and without work *rests*: it sends
even these heartbeats less often.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from math import inf
from typing import Final

from quorumlog._base.ports import Clock
from quorumlog._base.runtime.idleness import Idleness
from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import ProtocolError
from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.core.leadership import Responses
from quorumlog.replication.core.ready import Event, MembersChanged, Unquiesced
from quorumlog.replication.quiescence.heartbeat import HEARTBEAT_GROUP, decode, encode
from quorumlog.replication.quiescence.notices import CommitNotices
from quorumlog.replication.quiescence.protocol import QuiescenceProtocol
from quorumlog.replication.quiescence.rest import Rest
from quorumlog.replication.quiescence.round_trips import RoundTrips
from quorumlog.replication.readiness import NodeReadiness
from quorumlog.replication.replica import Replica
from quorumlog.replication.worklists import Worklists
from quorumlog.types import Index, NodeId, RaftGroupId, Term

_log = get_logger(__name__)

MAX_QUIESCED_AT_ONCE: Final = 1024
"""Groups that are quiesced with one heartbeat; the others follow with the next one."""

MAX_OVERDUE_AT_ONCE: Final = 32
"""Quiesced groups that ask for overdue responses in one heartbeat interval; the others follow. If a
disk pauses, the responses of all groups are overdue, and more requests would not help."""

_PATIENCE_DECAY: Final = 0.99
"""The factor of the patience for each heartbeat interval in which no leader has asked in vain."""

IN_USE_S: Final = 1.0
"""A group is in use if it had a request in about this time before its leader's node failed."""

MAX_SLACK_TIMEOUTS: Final = 8
"""The timeout slack is at most this many election timeouts, however late heartbeats are."""


@dataclass(slots=True)
class _ActiveGroup:
    """A group that is not quiesced here, with the term and the last index that this node saw last.
    Its idle time is counted from ``since``."""

    replica: Replica
    term: int
    last_index: int
    since: float


class Quiescer:
    """The part of a node that exchanges heartbeats, and quiesces and unquiesces its Raft groups.
    Called in the event loop.

    Per heartbeat interval it costs one message to each node that shares groups with this one, and
    one check of each group that is active or has unfinished work.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        incarnation: int,
        replicas: Mapping[RaftGroupId, Replica],
        config: ReplicationConfig,
        clock: Clock,
        send: Callable[[NodeId, RaftGroupId, bytes], None],
        idleness: Idleness,
        work: Worklists[Replica],
    ) -> None:
        """``incarnation``: 64 random bits that identify this process. ``replicas``: the open ones;
        the host updates it."""
        self._node_id = node_id
        self._replicas = replicas
        self._config = config
        self._clock = clock
        self._send = send
        self._idleness = idleness
        self._work = work
        raft = config.raft
        self._protocol = QuiescenceProtocol(
            incarnation, raft.election_timeout_s, self, replicates=config.quiesce_after_s < inf
        )
        self.notices = CommitNotices(
            incarnation=incarnation,
            replicas=replicas,
            protocol=self._protocol,
            delay_s=raft.commit_notice_s,
            work=work,
        )
        # By then, the followers of a new leader have reported what its commit index gives them.
        self.readiness = NodeReadiness(config.small_backlog, patience_s=3 * raft.heartbeat_s)
        self._round_trips = RoundTrips(
            raft.heartbeat_s, MAX_SLACK_TIMEOUTS * raft.election_timeout_s
        )
        self._rest = Rest(raft, config.idle_after_s, clock.monotonic_s())
        self._active: dict[RaftGroupId, _ActiveGroup] = {}
        self._watched: dict[Replica, None] = {}
        """Quiesced leaders with unfinished work, in the order of their next checks."""
        self._patience_s = 0.0
        """How much longer these leaders wait before they ask for a response again. It doubles
        whenever a follower was only slow, so that an overload causes no further messages."""
        self._neighbours: tuple[NodeId, ...] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        """When the timer should fire, on the monotonic clock."""
        self._closed = False

    # -- local events --------------------------------------------------------------------------

    def opened(self, replica: Replica) -> None:
        """``replica`` was added to ``replicas``, and is active."""
        known = {self._node_id, *(self._neighbours or ())}
        if not known.issuperset(replica.core.members.all_nodes):
            self._neighbours = None
        self._note_active(replica)
        if self._timer is None and not self._closed:
            self._arm(self._rest.interval_s)

    def wake(self) -> None:
        """This node is not idle. If it rests, it tells the others at once."""
        self._idleness.end()
        if self._rest.work(self._clock.monotonic_s()) and not self._closed:
            self._arm(0.0)
        elif self._timer is None and self._config.is_alone and not self._closed:
            self._arm(self._rest.interval_s)

    def watch(self, replica: Replica) -> None:
        """``replica`` is a quiesced leader, and has begun work that needs responses."""
        if not self._watched:
            self.wake()
        self._watched[replica] = None

    def handle(self, replica: Replica, event: Event) -> None:
        """Handle an event of the core of ``replica``."""
        if isinstance(event, MembersChanged):
            self._neighbours = None
        elif isinstance(event, Unquiesced) and not replica.core.quiesced:
            self._protocol.group_unquiesced(replica.group)
            if replica.takes_part:
                self._note_active(replica, -self._config.quiesce_after_s)

    def close(self) -> None:
        """Send a last heartbeat with the groups that are active by now, so that the other nodes
        need not wait for a timeout."""
        self._closed = True
        self.notices.close()
        if self._timer is not None:
            self._timer.cancel()
            self._send_heartbeats()

    @property
    def is_quiesced(self) -> bool:
        return not self._active and not self._watched

    @property
    def is_resting(self) -> bool:
        return self._rest.is_resting

    def has_contact(self, node: NodeId) -> bool:
        """Whether a heartbeat of ``node`` has arrived within an election timeout."""
        return self._protocol.has_contact(node)

    def loading_on(self, node: NodeId) -> frozenset[RaftGroupId]:
        """The replicas that ``node`` has last reported as loading."""
        return self._protocol.loading_on(node)

    def contact_since(self, node: NodeId) -> float | None:
        """Since when heartbeats of ``node`` have arrived without a timeout; None: they do not."""
        return self._protocol.contact_since(node)

    def last_contact_at(self, node: NodeId | None) -> float | None:
        """When the last heartbeat of ``node`` arrived; None: none did."""
        return self._protocol.last_contact_at(node)

    def timeout_slack_s(self) -> float:
        """How much longer than its timeouts this node waits for others at present."""
        return self._round_trips.timeout_slack_s

    def timeout_slack_for(self, node: NodeId) -> float:
        """How much longer than usual a round trip to ``node`` takes at present."""
        return self._round_trips.timeout_slack_for(node)

    def receive(self, sender: NodeId, payload: memoryview) -> None:
        """Handle a heartbeat."""
        try:
            heartbeat = decode(payload)
        except ProtocolError as error:
            _log.warning("peer_heartbeat_refused", peer=sender, error=str(error))
            return
        now = self._clock.monotonic_s()
        self._round_trips.heartbeat_received(
            sender, heartbeat.incarnation, heartbeat.sequence, heartbeat.echo, now
        )
        self._rest.heard(sender, is_idle=heartbeat.is_idle)
        if self._rest.is_resting and not heartbeat.is_idle:
            self.wake()
        self._protocol.receive(sender, heartbeat, now)

    # -- called by the protocol (:class:`LocalGroups`) -----------------------------------------

    def quiesce_follower(
        self, group: RaftGroupId, leader: NodeId, term: Term, commit_index: Index
    ) -> bool:
        replica = self._replicas.get(group)
        is_quiesced = replica is not None and replica.quiesce_follower(leader, term, commit_index)
        if is_quiesced:
            self._active.pop(group, None)
        return is_quiesced

    def stay_quiesced_without(self, group: RaftGroupId, peer: NodeId) -> bool:
        replica = self._replicas.get(group)
        return replica is not None and replica.core.stay_quiesced_without(peer)

    def is_in_use(self, group: RaftGroupId) -> bool:
        replica = self._replicas.get(group)
        since = self._clock.monotonic_s() - IN_USE_S
        return replica is not None and replica.core.promised_until > since

    def unquiesce(self, group: RaftGroupId, last_contact_at: float | None) -> None:
        replica = self._replicas.get(group)
        if replica is not None and replica.core.quiesced:
            replica.unquiesce(last_contact_at)

    # -- once per heartbeat interval -----------------------------------------------------------

    def _arm(self, delay_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._on_interval)
        self._timer_at = self._clock.monotonic_s() + delay_s

    def _on_interval(self) -> None:
        now = self._clock.monotonic_s()
        late_s = max(0.0, now - self._timer_at)
        rest = self._rest
        self._round_trips.decay()
        slack_s = self._round_trips.timeout_slack_s
        if not self.is_quiesced or slack_s or len(self._replicas) > 1:
            rest.work(now)
        rest.update(now, self._protocol.nodes_in_contact())
        self._arm(rest.interval_s)
        delay_s = rest.peer_delay_s(now)
        self._protocol.check(now, self._config.raft.heartbeat_s + delay_s, slack_s + 2 * delay_s)
        leaderless = self.leaderless()
        self._protocol.report_leaderless([HEARTBEAT_GROUP] if rest.is_idle else leaderless)
        # The followers were not late during a pause of this process: their responses are not read
        # yet, or the requests have only just left.
        self._check_watched(now, slack_s + late_s)
        self.readiness.poll(now)
        self._quiesce_active(now)
        # A node that sends heartbeats to this one knows it as a member. The members that are known
        # here may be out of date, and none of them may lead any more.
        self._send_heartbeats(self._protocol.nodes_in_contact() if leaderless else ())
        if self._config.is_alone and self.is_quiesced and self._timer is not None:
            self._timer.cancel()  # no other node waits for heartbeats
            self._timer = None

    def _send_heartbeats(self, others: Iterable[NodeId] = ()) -> None:
        if self._work.frames:
            self._work.finish()  # a heartbeat that quiesces a group must follow its requests
        loading = self.readiness.loading_groups
        for peer in dict.fromkeys((*self.neighbours(), *others)):
            sequence = self._protocol.next_sequence(peer)
            echo = self._round_trips.heartbeat_sent(peer, sequence, self._clock.monotonic_s())
            heartbeat = self._protocol.heartbeat_for(peer, echo, loading)
            self._send(peer, HEARTBEAT_GROUP, encode(heartbeat))

    def leaderless(self) -> list[RaftGroupId]:
        """The groups whose local replica takes part and knows no leader."""
        return [
            group
            for group, active in self._active.items()
            if active.replica.core.leader_id is None and active.replica.takes_part
        ]

    def _check_watched(self, now: float, slack_s: float) -> None:
        """Let the quiesced leaders with unfinished work make up for lost messages."""
        raft = self._config.raft
        overdue, has_asked_in_vain = 0, False
        for replica in tuple(self._watched):
            core = replica.core
            del self._watched[replica]
            if core.leadership is not None and core.leadership.take_asked_in_vain():
                has_asked_in_vain = True
            if core.check_progress(now, slack_s, self._patience_s) >= Responses.OVERDUE:
                replica.driver.schedule_drain()
                overdue += 1
            if core.has_unfinished_work:
                self._watched[replica] = None
                if replica.persister.is_flushing:
                    replica.driver.check_disk()
            if overdue == MAX_OVERDUE_AT_ONCE:
                break
        if has_asked_in_vain:
            most_s = MAX_SLACK_TIMEOUTS * raft.election_timeout_s
            self._patience_s = min(2 * (self._patience_s + raft.heartbeat_s), most_s)
        else:
            self._patience_s *= _PATIENCE_DECAY

    def _quiesce_active(self, now: float) -> None:
        count = 0
        for group, active in tuple(self._active.items()):
            replica = active.replica
            core = replica.core
            if self._replicas.get(group) is not replica:
                del self._active[group]
                continue
            if core.leadership is None or count == MAX_QUIESCED_AT_ONCE:
                continue
            if active.term != core.term:
                # Only a proposal shows that a group is in use, not its election.
                active.term, active.last_index = core.term, core.leadership.first_index
                active.since = -inf
            if active.last_index != replica.log.last_index:
                self._note_active(replica)
            if not replica.takes_part:
                continue
            is_idle = now - self._active[group].since >= self._config.quiesce_after_s
            try:
                count += self._quiesce_group(replica, now, is_idle=is_idle)
            except Exception as error:
                # It must not prevent the heartbeats, on which all other groups rely.
                replica.fail(error)

    def _quiesce_group(self, replica: Replica, now: float, *, is_idle: bool) -> bool:
        core, group, protocol = replica.core, replica.group, self._protocol
        others = [peer for peer in core.members.all_nodes if peer != self._node_id]
        failed = [peer for peer in others if not protocol.has_contact(peer)]
        alive = [peer for peer in others if peer not in failed]
        # The only member of a group has no heartbeats to save.
        replicates = bool(alive) and all(map(protocol.replicates_with, alive))
        if not (replicates or is_idle):
            return False
        quiesced = core.quiesce_leader(failed, now, replicates=replicates)
        if quiesced is None:
            return False
        self._active.pop(group, None)
        if core.has_unfinished_work:
            self._watched[replica] = None
        protocol.group_quiesced(group, core.term, core.commit_index, others, quiesced)
        if replicates:
            # The announcement has the commit index too. But if it is lost with the withdrawal of
            # the previous one, the digest still agrees.
            self.notices.committed([replica])
        return True

    def _note_active(self, replica: Replica, since_s: float = 0.0) -> None:
        """``since_s`` is relative to now. Only a proposal shows that a group is in use, not an
        election or the end of its quiescence."""
        self.wake()
        now = self._clock.monotonic_s()
        self._active[replica.group] = _ActiveGroup(
            replica, replica.core.term, replica.log.last_index, now + since_s
        )

    def neighbours(self) -> tuple[NodeId, ...]:
        """The nodes that share a group with this one, sorted. Cached until members change."""
        if self._neighbours is None:
            members: set[NodeId] = set()
            for replica in self._replicas.values():
                members.update(replica.core.members.all_nodes)
            self._neighbours = tuple(sorted(members - {self._node_id}))
        return self._neighbours
