"""One Raft group on this node: the interface that the rest of the node uses.

Everything here runs in the event loop, as plain calls. Inputs (a message, a proposal) go to the
:class:`RaftCore` at once. The node's pipeline (``pipeline.py``) does the rest, with the replica's
``driver``, ``persister`` and ``applier``. Every failure in any of them ends in
:meth:`Replica._fence`.
"""

import asyncio
import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, Protocol, TypeVar

from quorumlog._base.ports import Clock, Executor
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.scheduler import Work
from quorumlog._base.runtime.tasks import shielded, start_task
from quorumlog.errors import (
    Closed,
    Corrupt,
    DiskFull,
    InvalidArgument,
    InvariantViolation,
    LogFenced,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    QuorumlogError,
    Unavailable,
)
from quorumlog.log.format.batch import HEADER_SIZE, Batch, Draft
from quorumlog.log.hard_state import HardState, HardStateFile
from quorumlog.log.log import Log
from quorumlog.log.state_snapshot import StateSnapshot
from quorumlog.replication.applier import Applier
from quorumlog.replication.barriers import Barriers
from quorumlog.replication.batch_memory import BatchMemory
from quorumlog.replication.catch_up.catch_up import CatchUp
from quorumlog.replication.catch_up.generations import Admission, admission_of, first_index_in
from quorumlog.replication.catch_up.outdated import (
    OutdatedReplica,
    cannot_continue,
    is_from_outdated,
    is_outdated,
)
from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.core.members import Members
from quorumlog.replication.core.messages import (
    AppendRequest,
    Message,
    TimeoutNow,
    VoteRequest,
)
from quorumlog.replication.core.raft import RaftCore, Role
from quorumlog.replication.core.ready import (
    Event,
    LeaderChanged,
    ReadConfirmed,
    SteppedDown,
    Unquiesced,
)
from quorumlog.replication.disk_latency import DiskLatencyMonitor
from quorumlog.replication.driver import CoreDriver
from quorumlog.replication.flush_place import FlushRunner
from quorumlog.replication.persister import SharedJournal
from quorumlog.replication.preloading import Preloader
from quorumlog.replication.proposals import Proposals
from quorumlog.replication.readiness import NodeReadiness, Readiness
from quorumlog.replication.replica_reads import ReplicaReads
from quorumlog.replication.saved_state import StateSaver
from quorumlog.replication.space_monitor import SpaceMonitor
from quorumlog.replication.state_machine import StateMachine
from quorumlog.replication.trimmer import Trimmer
from quorumlog.replication.wire import encode
from quorumlog.replication.worklists import Worklists
from quorumlog.types import Index, NodeId, RaftGroupId, Term

T = TypeVar("T")

_TRANSFER_POLL_S: Final = 0.01

_log = get_logger(__name__)


class NodeTimers(Protocol):
    """What a node does for all of its replicas, in the place of timers of their own.
    :class:`~quorumlog.replication.quiescence.quiescer.Quiescer` implements and explains it."""

    readiness: NodeReadiness

    def has_contact(self, node: NodeId) -> bool: ...

    def loading_on(self, node: NodeId) -> frozenset[RaftGroupId]: ...

    def last_contact_at(self, node: NodeId | None) -> float | None: ...

    def timeout_slack_s(self) -> float: ...

    def watch(self, replica: "Replica") -> None: ...


class Replica:
    """This node's copy of one Raft group: its log, its Raft core and its state machine.

    :class:`~quorumlog.replication.host.GroupHost` creates it. A replica is *fenced* after an error
    that leaves its state unknown, such as a failed fsync. It then takes no further part in its
    group.
    """

    # With 30 attributes or more, each object would get a large dictionary of its own.
    __slots__ = (
        "__dict__",
        "__weakref__",
        "_barriers",
        "_catch_up",
        "_clock",
        "_closed",
        "_closing",
        "_config",
        "_is_impaired",
        "_last_successor",
        "_memory",
        "_on_damage",
        "_on_event",
        "_outdated_peer",
        "_proposals",
        "_saver",
        "_send",
        "_set_aside",
        "_space",
        "_start_empty",
        "_timers",
        "_urgent_index",
        "_work",
        "applier",
        "core",
        "declines_leadership",
        "driver",
        "failure",
        "group",
        "hard_state_file",
        "high_watermark",
        "log",
        "may_hide_members",
        "persister",
        "preloader",
        "readiness",
        "reads",
        "state_machine",
        "takes_part",
        "trimmer",
    )

    def __init__(
        self,
        *,
        group: RaftGroupId,
        core: RaftCore,
        log: Log,
        hard_state_file: HardStateFile,
        state_machine: StateMachine,
        restored: StateSnapshot | None,
        pending_state: StateSnapshot | None,
        saver: StateSaver,
        config: ReplicationConfig,
        clock: Clock,
        executor: Executor,
        reads: ReplicaReads,
        flushes: FlushRunner,
        journal: SharedJournal | None,
        disk: DiskLatencyMonitor,
        space: SpaceMonitor,
        memory: BatchMemory,
        send: Callable[[NodeId, RaftGroupId, bytes], None],
        on_event: Callable[["Replica", Event], None],
        timers: NodeTimers,
        work: "Worklists[Replica]",
        catch_up: Callable[["Replica"], CatchUp],
        on_damage: Callable[["Replica", Corrupt], None],
        start_empty: Callable[[RaftGroupId, Index], None],
        set_aside: Callable[["Replica"], None],
        hard_state_executor: Executor | None = None,
        may_hide_members: bool = False,
        is_impaired: Callable[[], bool] = lambda: False,
    ) -> None:
        """``state_machine`` has the state of ``restored``, or none yet.

        Args:
            pending_state: a state of a later batch. Nothing is applied before the log has passed
                it.
            on_damage: called if this replica is fenced because its log is corrupt.
            start_empty: replaces this replica by an empty one. Its group was recovered without it,
                and has committed everything through the index.
            set_aside: closes this fenced replica, and quarantines its files.
            may_hide_members: the log was opened with a hole that may be a configuration. The
                replica votes, but must not lead before it is opened again.
            is_impaired: whether another replica can probably read more than this one.
        """
        self.group = group
        self.core = core
        self.log = log
        self.reads = reads
        self.hard_state_file = hard_state_file
        self.state_machine = state_machine
        self.failure: Exception | None = None
        self.takes_part = True
        """Whether the replica responds, votes and may lead. It does unless it is fenced or
        closed."""
        self.declines_leadership: Callable[[], bool] = lambda: False
        """Whether to refuse a transfer of the leadership. It can still win an election."""
        self.may_hide_members = may_hide_members
        self._is_impaired = is_impaired
        self._start_empty = start_empty
        self._set_aside = set_aside
        self._outdated_peer: NodeId | None = None
        self._config = config
        self._clock = clock
        self._saver = saver
        self._send = send
        self._on_event = on_event
        self._timers = timers
        self._on_damage = on_damage
        self._work = work
        self._space = space
        self._urgent_index = Index(0)
        """The index of the newest proposal that may use the reserve."""
        self._closed = False
        self._closing: asyncio.Task[None] | None = None
        self._memory = memory
        self._proposals = Proposals(memory.uncommitted)
        self._barriers = Barriers()
        self.driver = CoreDriver(
            self,
            hard_state_file=hard_state_file,
            config=config,
            clock=clock,
            executor=executor,
            flushes=flushes,
            journal=journal,
            disk=disk,
            space=space,
            timeout_slack_s=timers.timeout_slack_s,
            work=work,
            hard_state_executor=hard_state_executor,
        )
        self.persister = self.driver.persister
        self.trimmer = Trimmer(
            log=log,
            core=core,
            state_machine=state_machine,
            saver=saver,
            executor=executor,
            reads=reads,
            state_index=lambda: self.applier.state_index,
            wake=self.driver.schedule_drain,
            failed=self._fence,
        )
        self.applier: Applier = Applier(
            group=group,
            core=core,
            log=log,
            state_machine=state_machine,
            restored=restored,
            pending_state=pending_state,
            saver=saver,
            trimmer=self.trimmer,
            proposals=self._proposals,
            barriers=self._barriers,
            reads=reads,
            chunk_bytes=config.apply_chunk_bytes,
            wake=self.driver.schedule_drain,
            failed=self._fence,
        )
        self.preloader = Preloader(
            core=core, log=log, reads=reads, receive=self.receive, failed=self._fence
        )
        self.high_watermark = self.applier.high_watermark
        self.readiness = Readiness(self, timers.readiness, clock)
        self._last_successor: NodeId | None = None
        self._catch_up = catch_up(self)
        if may_hide_members:
            self.abstain()
        if pending_state is None:
            self.driver.guarded(self.trimmer.apply_log_start)
        self.driver.schedule_drain()

    # -- what is known here --------------------------------------------------------------------

    async def read(self, read: Callable[[], T], work: Work = Work.READ) -> T:
        """Call ``read``, which reads committed batches of ``log``, as ``reads.run`` does.

        Raises:
            NotLeader: the replica was closed. Its files may be gone then, which is no corruption.
        """
        try:
            return await self.reads.run(read, work)
        except QuorumlogError as error:
            if self.log.is_closed:
                raise NotLeader("this node has closed its replica of the partition") from error
            raise

    @property
    def applied_index(self) -> Index:
        """The state machine has applied everything through here."""
        return self.applier.applied_index

    @property
    def pending_state(self) -> StateSnapshot | None:
        """The state that takes effect when the log passes its index, or None.

        Until then this replica has no state, and no records that can be read.
        """
        return self.applier.pending_state

    @property
    def restored_index(self) -> Index:
        """The index of the saved state that it started with. Configurations up to it have no
        index."""
        return self.applier.restored_index

    @property
    def serving(self) -> bool:
        """This node leads, and has applied everything that was committed before its term."""
        core = self.core
        is_leader = core.leadership is not None
        return is_leader and self.applier.serving_term == core.term and self.takes_part

    @property
    def is_steady(self) -> bool:
        """Whether the pipeline may bypass the driver: the core needs no timer, and has no event."""
        core = self.core
        return (core.quiesced or self.persister.is_only_member) and not core.outbox.events

    @property
    def can_flush(self) -> bool:
        """Whether a flush may begin now. If the term is not saved or the disk is full, the driver
        asks for one again when that has changed."""
        has_new_term = self.core.outbox.hard_state_changed
        return self.takes_part and not has_new_term and self.persister.can_flush

    @property
    def transferring(self) -> bool:
        """Whether this node leads and is transferring its leadership."""
        leadership = self.core.leadership
        return leadership is not None and leadership.is_transferring

    def last_contact_at(self, peer: NodeId) -> float | None:
        """On a leader: the last contact to ``peer``, by a response in this term or a heartbeat.

        It is measured by the host's clock, and is not before the start of the term. None if this
        node does not lead, or ``peer`` is not a member.
        """
        leadership = self.core.leadership
        progress = leadership.progress_of(peer) if leadership is not None else None
        if progress is None:
            return None
        heartbeat_at = self._timers.last_contact_at(peer)
        return max(progress.last_contact_at, heartbeat_at or progress.last_contact_at)

    def answers(self, peer: NodeId) -> bool:
        """On a leader: whether the replica of the member ``peer`` responds, or is quiesced with
        this one. False for this node itself."""
        leadership = self.core.leadership
        progress = leadership.progress_of(peer) if leadership is not None else None
        if progress is None or self.core.is_quiesced_with(peer):
            return progress is not None
        timeout_slack_s = self._config.raft.election_timeout_s + self.core.timeout_slack_s
        return progress.last_contact_at >= self._clock.monotonic_s() - timeout_slack_s

    def lag_s(self, peer: NodeId) -> float:
        """On a leader: for how long the member ``peer`` has lacked something from this node's log.
        0 if it has everything that is committed, infinite if that is not known."""
        leadership = self.core.leadership
        progress = leadership.progress_of(peer) if leadership is not None else None
        if progress is None:
            return math.inf
        if 0 < self.core.commit_index <= progress.match_index:
            return 0.0
        return self._clock.monotonic_s() - progress.caught_up_at

    def is_loading_on(self, peer: NodeId) -> bool:
        """Whether ``peer`` has last reported that its replica is loading."""
        return self.group in self._timers.loading_on(peer)

    def is_busy(self, peer: NodeId) -> bool:
        """Whether any replica on ``peer`` is loading. That takes much of its process's time."""
        return bool(self._timers.loading_on(peer))

    def loading_peers(self) -> list[NodeId]:
        return [peer for peer in self.core.members.all_nodes if self.is_loading_on(peer)]

    def may_succeed(self, peer: NodeId) -> bool:
        """On a leader: whether ``peer`` is ready. If this replica is stuck, any other will do:
        clients lose nothing, and all replicas may be stuck at the same record."""
        return not self.is_loading_on(peer) or self.readiness.is_stuck

    def knows_better_candidate(self) -> bool:
        """Whether this replica is loading, and another voter is up and ready."""
        return self.readiness.check() is not None and bool(self._ready_voters())

    def _ready_voters(self) -> list[NodeId]:
        heard = filter(self._timers.has_contact, self.core.members.voters)
        return [voter for voter in heard if not self.is_loading_on(voter)]

    def current_state(self) -> StateSnapshot | None:
        """The state that was applied so far, encoded; see :meth:`StateSaver.current`."""
        return self.pending_state or self._saver.current()

    def state_for_peer(self) -> StateSnapshot | None:
        """The same for another replica; see :meth:`StateSaver.snapshot_for_peer`."""
        return self.pending_state or self._saver.snapshot_for_peer(self.log.origin)

    # -- inputs --------------------------------------------------------------------------------

    @property
    def is_low_on_space(self) -> bool:
        """Whether the disk is short of space. Then only proposals are accepted that free some, or
        that the cluster needs to work."""
        return self._space.is_low

    @property
    def needs_space(self) -> bool:
        """On a leader: whether an urgent batch is not on disk yet. That is the first batch of its
        term, or one that may use the reserve."""
        return not self.serving or self._urgent_index > self.core.durable_index

    @property
    def has_uncommitted_urgent(self) -> bool:
        """On a leader: whether a proposal that may use the reserve is not committed yet."""
        return self._urgent_index > self.core.commit_index

    @property
    def is_alone(self) -> bool:
        """Whether this node has no network."""
        return self._config.is_alone

    def expect_command(self) -> None:
        """The leader has a command for this replica that follows batches which are not on disk
        yet."""
        self.persister.expect_command()

    def propose(self, draft: Draft, *, uses_reserve: bool = False) -> "asyncio.Future[Any]":
        """Append ``draft`` to the group's log. The future returns the result of the state machine.

        Batches are in the log in the order of the calls. Cancelling the future does not withdraw
        the proposal. With ``uses_reserve`` it is accepted on a full disk, too. That is for commands
        that free space, and for metadata.

        Raises:
            NotLeader: without a hint, because the caller knows the addresses. Nothing was appended.
            Overloaded, DiskFull, LogFenced, Closed: nothing was appended.

        The future raises:

        - OutcomeUnknown: this node was deposed or closed. The batch may be committed or not.
        - NotLeader: another batch was committed in its place. It will never be committed.
        """
        self._check_accepts(uses_reserve, len(draft.body))
        outcome = self._append(draft)
        if uses_reserve:
            self._urgent_index = self.log.last_index
        return outcome

    def propose_pair(self, first: Draft, second: Draft) -> "asyncio.Future[Any]":
        """As :meth:`propose`, for two consecutive batches. Both are appended, or neither. The
        future is that of ``second``. If the leader changes, ``first`` may be committed alone."""
        self._check_accepts(False, len(first.body) + len(second.body))
        self._append(first)
        return self._append(second)

    def check_has_room(self, size_bytes: int) -> None:
        """Raise as :meth:`propose` would for a body of this size, but reserve nothing."""
        self._check_accepts(uses_reserve=False)
        self._check_pending(size_bytes)

    def follow_proposal(self, index: int) -> "asyncio.Future[Any] | None":
        """Another future as that of :meth:`propose`, for the last proposal through ``index``. None:
        all these proposals have their outcome."""
        return self._proposals.follow(index)

    def change_members(self, members: Members) -> "asyncio.Future[Any]":
        """Change the configuration of the group. Raises as :meth:`propose`, and InvalidArgument."""
        self._check_accepts(uses_reserve=True)
        if self.core.leadership is not None:  # the change may make it choose a successor
            busy = list(filter(self.is_busy, members.voters))
            has_choice = any(self.answers(voter) for voter in members.voters if voter not in busy)
            self.core.leadership.note_loading(busy if has_choice else self.loading_peers())
        return self._append(members)

    def read_barrier(self) -> "asyncio.Future[Index]":
        """Wait until this node has applied everything that was committed on any node before this
        call.

        With a valid lease the future is done at once, without a message. Otherwise a majority is
        asked (dissertation §6.4). The future returns an index that is applied. Cancelling it has no
        effect.

        Raises:
            NotLeader: without a hint, because the caller knows the addresses.
            Overloaded, LogFenced, Closed.

        The future raises NotLeader if this node was deposed before the confirmation, LogFenced or
        Closed.
        """
        self._check_usable()
        core, now = self.core, self._clock.monotonic_s()
        was_watched = core.has_unfinished_work
        barrier = self._barriers.add(core, self.applied_index, now)
        if core.quiesced:
            core.extend_lease(now)
        if core.has_unfinished_work and not was_watched:
            self._timers.watch(self)
        if core.has_outputs or not barrier.done():
            self.driver.schedule_drain()
        return barrier

    def campaign(self) -> None:
        """Start an election, unless a vote is being saved: that election has only begun."""
        if self.takes_part and not self.persister.is_saving:
            self.driver.update_delays()
            campaign = self.core.campaign_alone if self._config.is_alone else self.core.campaign
            campaign(self._clock.monotonic_s())
            self.driver.schedule_drain()

    def abstain(self) -> None:
        """Do not lead for now; see :meth:`RaftCore.abstain`."""
        self.driver.guarded(self.core.abstain, self._clock.monotonic_s())
        self.driver.schedule_drain()

    def resume_candidacy(self) -> None:
        if not self.may_hide_members:
            self.driver.guarded(self.core.resume_candidacy, self._clock.monotonic_s())
            self.driver.schedule_drain()

    def expect_campaign(self, late_s: float = 0.0) -> None:
        """Delay the first election of this replica by ``late_s``, and more if the disk is slow."""
        self.driver.update_delays()
        self.core.expect_campaign(late_s)

    def transfer_leadership(self, target: NodeId) -> None:
        self._check_accepts(uses_reserve=True)
        self.driver.transfer_leadership(target)

    async def transfer_when_ready(self, target: NodeId) -> None:
        """Transfer leadership as soon as ``target`` is ready, and return when it leads. The caller
        sets a timeout. Raises as :meth:`propose`, and InvalidArgument."""
        is_due = True
        while self.core.leader_id != target:
            if self.serving and not self.may_succeed(target):
                # Also after an attempt: it has declined while its report was on the way.
                is_due = True
            elif is_due:
                is_due = False
                self.transfer_leadership(target)
            await asyncio.sleep(_TRANSFER_POLL_S)

    def give_up_leadership(self) -> None:
        """Transfer leadership, if this node leads and another voter can take over."""
        if self.takes_part:
            self.driver.give_up_leadership()

    def hand_over_to_ready(self, event: str = "leadership_given_up_for_loading") -> bool:
        """Transfer leadership to a ready voter that keeps up with the log, even if this leader
        does not serve yet. Logs ``event``, and returns whether a transfer has begun."""
        leadership = self.core.leadership
        if leadership is None or leadership.is_transferring or leadership.is_changing_members:
            return False
        timeout_s = self._config.raft.election_timeout_s
        able = [
            it for it in self._ready_voters() if self.answers(it) and self.lag_s(it) < timeout_s
        ]
        if not able:
            return False
        # The last one may have declined.
        self._last_successor = min(able, key=lambda voter: voter == self._last_successor)
        _log.info(event, group=self.group, to=self._last_successor)
        self.driver.guarded(self.driver.transfer_leadership, self._last_successor)
        return True

    def receive(self, sender: NodeId, message: Message) -> None:
        """Handle any message of Raft. The replica takes part."""
        if message.term != self.core.term and not self._admits(message):
            return
        if isinstance(message, TimeoutNow) and self._declines_transfer(sender):
            return  # it would have to refuse requests that the present leader may accept
        core, now = self.core, self._clock.monotonic_s()
        commit_index = core.commit_index
        try:
            if not self.preloader.admits(sender, message, now):
                return
            if (
                isinstance(message, AppendRequest)
                and (message.prev_index < commit_index or sender != core.leader_id)
                and self._is_of_another_history(sender, message)
            ):
                return
            if core.quiesced and isinstance(message, VoteRequest):
                # A quiesced leader counts as alive as long as its node does.
                core.unquiesce(now, self._timers.last_contact_at(core.leader_id))
            core.receive(sender, message, now)
        except Exception as error:
            if (
                isinstance(error, InvariantViolation)
                and isinstance(message, AppendRequest)
                and cannot_continue(core, self.log, message)
            ):
                self._fence_as_outdated(sender)
            else:
                self._fence(error)
            return
        self.driver.schedule_drain()

    def _declines_transfer(self, leader: NodeId) -> bool:
        # The leader may have an outdated report, or run a release that reads none.
        is_less_ready = self.readiness.check() is not None and not self.is_loading_on(leader)
        is_unfit = self._space.is_low or self._is_impaired()
        return is_less_ready or is_unfit or self.declines_leadership()

    def _admits(self, message: Message) -> bool:
        """The fence between the generations of a recovered group."""
        core = self.core
        may_vote = bool(core.members.voters) and not core.recovering
        has_history = self.log.last_index > 0 or may_vote
        admission = admission_of(message, core.term, has_history=has_history)
        if admission is Admission.START_EMPTY:
            self._start_empty(self.group, first_index_in(message.term))
        return admission is Admission.ACCEPT

    def _is_of_another_history(self, sender: NodeId, request: AppendRequest) -> bool:
        """See :mod:`~quorumlog.replication.catch_up.outdated`. Fences an outdated replica."""
        if is_outdated(self.core, self.log, sender, request):
            self._fence_as_outdated(sender)
            return True
        if not is_from_outdated(self.core, self.log, sender, request):
            return False
        if self._outdated_peer != sender:
            self._outdated_peer = sender
            _log.warning("outdated_leader_ignored", group=self.group, peer=sender)
        if self.core.role is Role.LEADER:
            self.unquiesce(None)  # so that its requests reach the sender
        return True

    def _fence_as_outdated(self, leader: NodeId) -> None:
        self._fence(OutdatedReplica(leader))
        self._set_aside(self)

    def provoke(self, peers: Iterable[NodeId]) -> None:
        """Ask ``peers`` for a pre-vote, which changes nothing but unquiesces their leader."""
        request = VoteRequest(self.core.term, self.log.last_index, self.log.last_term, True, False)
        for peer in peers:
            self._send(peer, self.group, encode(request))

    def receive_catch_up(self, sender: NodeId, payload: memoryview) -> None:
        """Handle a message of :mod:`quorumlog.replication.catch_up.messages`."""
        if self.takes_part:
            self.driver.guarded(self._catch_up.receive, sender, payload)
            self.driver.schedule_drain()

    def quiesce_follower(self, leader: NodeId, term: Term, commit_index: Index) -> bool:
        """Quiesce the core if it agrees; see :meth:`RaftCore.quiesce_follower`."""
        if not self.takes_part:
            return False
        is_quiesced = self.core.quiesce_follower(leader, term, commit_index)
        if self.core.commit_index > self.applied_index:
            self.driver.schedule_drain()
        return is_quiesced

    def unquiesce(self, last_contact_at: float | None) -> None:
        """End the quiescence of the core; see :meth:`RaftCore.unquiesce`."""
        if self.takes_part:
            self.driver.guarded(self.core.unquiesce, self._clock.monotonic_s(), last_contact_at)
            self.driver.schedule_drain()

    def feed(self, peer: NodeId, batches: Sequence[Batch]) -> None:
        """Send ``batches`` to ``peer``, for which they were read from disk."""
        if self.takes_part:
            self.driver.guarded(self.core.feed, peer, batches)
            self.driver.schedule_drain()

    def save_hard_state(self) -> None:
        """Save term and vote again, because their file is gone."""
        self.persister.enqueue(HardState(self.core.term, self.core.vote), ())
        self.driver.schedule_drain()

    def fail(self, error: Exception) -> None:
        """A part of this replica found an error after which it must not continue."""
        self._fence(error)

    async def close(self) -> None:
        """Stop, flush pending batches, close the log and save the state.

        Idempotent. If the caller is cancelled, the replica still closes, and the next call waits
        for it.
        """
        await shielded(self.stop())

    def stop(self) -> "asyncio.Task[None]":
        """Take no further part from now on. Returns the task that :meth:`close` waits for."""
        if self._closing is None:
            self._closed = True
            self._withdraw()
            self._end_quiescence()
            self._closing = start_task(self._close())
        return self._closing

    async def _close(self) -> None:
        self.driver.stop()
        self._proposals.fail(OutcomeUnknown("the log was closed before the batch was committed"))
        # The state machine may continue in another replica.
        self.state_machine.leadership_lost()
        self._barriers.fail(Closed("this replica is closed"))
        self.high_watermark.close(Closed("this replica is closed"))
        await self._catch_up.close()
        await self.trimmer.close()
        await self._saver.close()
        await self.persister.close(usable=self.failure is None)
        if self.failure is None:
            await self._saver.save_at_close()

    def _check_usable(self) -> None:
        if self._closed:
            raise Closed("this replica is closed")
        if self.failure is not None:
            raise _fenced(self.failure) from self.failure

    def _check_accepts(self, uses_reserve: bool, size_bytes: int | None = None) -> None:
        """Without ``size_bytes``, the limit of pending bytes does not apply."""
        self._check_usable()
        if self._config.is_read_only:
            raise Overloaded("the logs are open for reading only")
        if not uses_reserve:
            full = self.persister.full
            if full is not None:
                raise DiskFull(str(full)) from full
            reserve = self._space.reserve
            if reserve.is_growing and size_bytes is not None and not reserve.is_low:
                reserve.add_data(HEADER_SIZE + size_bytes)
            if reserve.is_low:
                raise DiskFull(
                    "the disk is nearly full: no records are accepted until retention deletes old "
                    "ones, or space is freed"
                )
        if not self.serving:
            raise NotLeader()
        if size_bytes is not None:
            self._check_pending(size_bytes, uses_reserve)

    def _check_pending(self, size_bytes: int, uses_reserve: bool = False) -> None:
        pending_bytes = self._proposals.pending_bytes
        if pending_bytes and pending_bytes + size_bytes > self._config.max_pending_bytes:
            raise Overloaded(
                f"{pending_bytes} bytes are waiting to be committed, and the limit is "
                f"{self._config.max_pending_bytes}: try again in a moment"
            )
        # On a full disk, the memory is freed only after the commands that free space.
        if not uses_reserve:
            self._memory.admit_proposal(size_bytes, pending_bytes)

    def _append(self, proposal: Draft | Members) -> "asyncio.Future[Any]":
        core, work = self.core, self._work
        was_watched = core.has_unfinished_work
        try:
            wall_ms, now = self._clock.wall_ms(), self._clock.monotonic_s()
            if isinstance(proposal, Draft):
                (batch,) = core.append_entry((proposal,), wall_ms, now)
            else:
                batch = core.begin_members_change(proposal, wall_ms, now)
        except (Unavailable, InvalidArgument):
            self.driver.schedule_drain()  # the core may have been unquiesced
            raise
        except Exception as error:
            self._fence(error)
            raise _fenced(error) from error
        if core.has_unfinished_work and not was_watched:
            self._timers.watch(self)
        outcome = self._proposals.add(batch)
        self.state_machine.appended(batch.header)
        if self.is_steady:
            work.to_send.add(self)
            work.to_sync.add(self)
        else:
            work.to_drive.add(self)
        work.wake()
        return outcome

    # -- called by the driver and the pipeline -------------------------------------------------

    def handle(self, event: Event) -> None:
        """Handle an event of the core."""
        if isinstance(event, ReadConfirmed):
            self._barriers.confirmed(event.number, event.index)
            self._barriers.applied(self.applied_index)
            return  # nothing else in the node needs it
        if isinstance(event, SteppedDown):
            # Batches that were committed at the same moment have a known outcome.
            self.applier.apply()
            self._work.committed.add(self)
            self._work.wake()
            self._proposals.fail(
                OutcomeUnknown("the leader was deposed before the batch was committed")
            )
            self._barriers.deposed(NotLeader())
            self.high_watermark.interrupt()
            self.state_machine.leadership_lost()
            _log.info("leadership_lost", group=self.group, term=event.term)
        elif isinstance(event, LeaderChanged):
            _log.debug("leader_changed", group=self.group, leader=event.leader, term=event.term)
        self._on_event(self, event)

    def outputs_handled(self) -> None:
        """The driver has sent and saved everything. Committed batches may be applied."""
        core = self.core
        if core.commit_index > self.applied_index:
            self._work.wake()
            self.apply_committed()
        elif self.pending_state is not None:
            self.applier.apply()
        if not core.quiesced or core.leadership is not None:
            self._catch_up.poll()  # a quiesced follower neither recovers nor sends anything

    def apply_committed(self) -> None:
        """Apply the newly committed batches, and have the pipeline announce them. Raises as
        :meth:`Applier.apply`."""
        if self.core.commit_index > self.applier.applied_index:
            self._work.committed.add(self)
            if self.core.replicates_quiesced:
                self._work.to_notify.add(self)
            self.applier.apply()
            core, applied_index = self.core, self.applier.applied_index
            lags = applied_index < core.commit_index or applied_index < core.leader_commit_index
            if lags or not self.readiness.keeps_up:
                self.readiness.check()

    # -- failures ------------------------------------------------------------------------------

    def _fence(self, error: BaseException) -> None:
        """Stop taking part. From now on the replica must not vote, acknowledge or serve reads."""
        if self.failure is not None:
            return
        error = self.log.loss or error
        self.failure = error if isinstance(error, Exception) else LogFenced(repr(error))
        self._withdraw()
        fenced = _fenced(error)
        _log.error("replica_fenced", group=self.group, error=_reason_of(error), exc_info=error)
        self.driver.cancel_timer()
        self.persister.fence()
        self._proposals.fail(OutcomeUnknown(str(fenced)))
        self._barriers.fail(fenced)
        self.high_watermark.interrupt()
        self.state_machine.leadership_lost()
        self._end_quiescence()
        if isinstance(error, Corrupt):
            self._on_damage(self, error)

    def _withdraw(self) -> None:
        """Take no further part. Reads that are in progress have no effect any more."""
        self.takes_part = False
        self.applier.stop()
        self.preloader.stop()
        self._timers.readiness.forget(self.readiness)

    def _end_quiescence(self) -> None:
        """This replica takes no further part, so no other member may rely on it as a quiesced
        one."""
        if self.core.quiesced:
            self.core.unquiesce(self._clock.monotonic_s())
            self._on_event(self, Unquiesced())


def _fenced(error: BaseException) -> LogFenced:
    return LogFenced(f"the log is fenced: {_reason_of(error)}")


def _reason_of(error: BaseException) -> str:
    """The error without advice: that of Corrupt is for logs without other replicas."""
    return error.damage if isinstance(error, Corrupt) else str(error)
