"""Handles what the pipeline leaves to a single Raft group: the outputs of its core, and its timer.

Inputs go to the core at once. Its outputs are taken once per pass (``drain``). A message that
depends on durable data is sent after the save or the flush of that data.
"""

import asyncio
from collections.abc import Callable, Sequence
from math import ceil, inf
from typing import Any, Final, Protocol

from quorumlog._base.ports import Clock, Executor
from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import DiskFull
from quorumlog.log.hard_state import HardStateFile
from quorumlog.log.log import Log
from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.core.raft import RaftCore, Role
from quorumlog.replication.core.ready import Event
from quorumlog.replication.disk_latency import MAX_SLACK_S, SLOW_S, DiskLatencyMonitor
from quorumlog.replication.flush_place import FlushRunner
from quorumlog.replication.persister import TIMER_STEP_S, Persister, SharedJournal
from quorumlog.replication.preloading import Preloader
from quorumlog.replication.space_monitor import SpaceMonitor
from quorumlog.replication.wire import encode
from quorumlog.replication.worklists import Outgoing, Worklists
from quorumlog.types import Index, NodeId, RaftGroupId

_MIN_SPEEDUP: Final = 8
"""Leadership moves from one slow disk to another only if the other is faster by this factor.
Smaller differences change from one flush to the next."""

_QUICK_TRANSFERS: Final = 4
_TRANSFER_INTERVAL_S: Final = 10.0
"""A leader with a full disk tries a transfer after each of its first failed writes, and then at
this interval. The other disks are probably full too, and during each attempt the leader refuses
even the commands that free space."""

_log = get_logger(__name__)


class DrivenReplica(Protocol):
    """What a driver needs from the :class:`~quorumlog.replication.replica.Replica` that owns it."""

    group: RaftGroupId
    core: RaftCore
    log: Log
    preloader: Preloader
    takes_part: bool
    failure: Exception | None

    @property
    def serving(self) -> bool: ...

    @property
    def transferring(self) -> bool: ...

    def loading_peers(self) -> list[NodeId]: ...

    def may_succeed(self, peer: NodeId) -> bool: ...

    def knows_better_candidate(self) -> bool: ...

    def handle(self, event: Event) -> None: ...

    def outputs_handled(self) -> None: ...

    def fail(self, error: Exception) -> None: ...


class CoreDriver:
    """The part of a replica that sends the messages of its Raft core, has its data written, and
    runs its timer. It is created and closed with its replica, and called in the event loop.

    ``persister`` writes term, vote and log to disk.
    """

    def __init__(
        self,
        replica: DrivenReplica,
        *,
        hard_state_file: HardStateFile,
        config: ReplicationConfig,
        clock: Clock,
        executor: Executor,
        flushes: FlushRunner,
        journal: SharedJournal | None,
        disk: DiskLatencyMonitor,
        space: SpaceMonitor,
        timeout_slack_s: Callable[[], float],
        work: Worklists[Any],
        hard_state_executor: Executor | None = None,
    ) -> None:
        """``replica`` already has its group, core and log.

        Args:
            timeout_slack_s: gives :attr:`RaftCore.timeout_slack_s`.
            hard_state_executor: see :class:`Persister`.
        """
        self._replica = replica
        self._core = replica.core
        self._config = config
        self._clock = clock
        self._work = work
        self._timeout_slack_s = timeout_slack_s
        self._disk = disk
        self._loop = asyncio.get_running_loop()
        self.persister = Persister(
            log=replica.log,
            hard_state_file=hard_state_file,
            executor=executor,
            flushes=flushes,
            journal=journal,
            group=replica.group,
            reserve=space.reserve,
            config=config,
            clock=clock,
            driver=self,
            work=work,
            replica=replica,
            hard_state_executor=hard_state_executor,
        )
        self._space = space
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        """When the timer fires, on the monotonic clock."""
        self._postponed_deadline = 0.0
        """A deadline of a follower that this process met too late. It was postponed once."""
        self._yielded_after: float | None = None
        """The end of the promise to the last leader, if this replica has let others go first."""

    def schedule_drain(self) -> None:
        """Handle the outputs of the core in the next pass."""
        self._work.to_drive.add(self._replica)
        self._work.wake()

    def guarded(self, function: Callable[..., object], *arguments: object) -> None:
        """Call the core, the log or the state machine. An exception fences the replica."""
        try:
            function(*arguments)
        except Exception as error:
            self._replica.fail(error)

    def transfer_leadership(self, target: NodeId) -> None:
        """Raises as :meth:`RaftCore.transfer_leadership`."""
        # The target saves its vote before it requests others, and the others save theirs before
        # they respond.
        delays_s = [self._disk.delay_of(voter) for voter in self._core.members.voters]
        self.update_delays(other_disks_s=max(delays_s, default=0.0))
        self._core.transfer_leadership(target, self._clock.monotonic_s())
        self.schedule_drain()

    def update_delays(self, other_disks_s: float = 0.0) -> None:
        """Tell the core the present delays of messages and disks."""
        disk_delay_s = min(max(self._disk.delay_s(), other_disks_s), MAX_SLACK_S)
        self._core.set_delays(self._timeout_slack_s(), disk_delay_s)

    def give_up_leadership(self) -> None:
        """If this node leads, transfer leadership to the voter that has most of the log."""
        self._transfer_if_better(beyond=Index(0))

    def stop(self) -> None:
        """The replica closes. A new term is still saved, and then the log is flushed."""
        self.cancel_timer()
        if self._replica.failure is None:
            self.guarded(lambda: self.persister.enqueue(self._core.take_ready().hard_state, ()))

    def cancel_timer(self) -> None:
        """Ignore the deadlines of the core from now on."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    # -- outputs -------------------------------------------------------------------------------

    def drain(self) -> None:
        """Handle the outputs of the core, start writes, apply what is committed, and set the
        timer."""
        replica, core = self._replica, self._core
        if not replica.takes_part:
            return
        try:
            if core.has_outputs:
                self._take_ready()
            # The stages ask this, not the core: the commit that leaves a leader alone has outputs.
            self.persister.note_members(is_only_member=core.leads_alone)
            if replica.takes_part:
                replica.outputs_handled()
            if replica.takes_part and self.persister.start():
                self._work.to_sync.add(replica)
                self._work.wake()
            if not core.quiesced:
                self._arm_timer()
        except Exception as error:
            replica.fail(error)

    def _take_ready(self) -> None:
        """Handle the outputs of the core, which has some."""
        core = self._core
        while True:
            ready = core.take_ready()
            if ready.messages:
                self._send_all(ready.messages)
            if ready.hard_state or ready.durable_messages or ready.hard_state_messages:
                self.persister.enqueue(
                    ready.hard_state, ready.durable_messages, ready.hard_state_messages
                )
            for event in ready.events:
                self._replica.handle(event)
            if not core.has_outputs:
                return

    def _send_all(self, messages: Sequence[Outgoing]) -> None:
        encoded: dict[int, bytes] = {}
        for peer, message in messages:
            # Followers with the same next index share one request object, which is encoded once.
            payload = encoded.get(id(message))
            if payload is None:
                payload = encoded[id(message)] = encode(message)
            self._work.frames[peer].append((self._replica.group, payload))
        self._work.wake()

    # -- the disk ------------------------------------------------------------------------------

    def send(self, messages: Sequence[Outgoing]) -> None:
        """``messages`` wait for no write any more."""
        if self._replica.failure is None:
            self.guarded(self._send_all, messages)

    def hard_state_saved(self, messages: Sequence[Outgoing]) -> None:
        """A save of term and vote ended. ``messages`` waited for it and can be sent."""
        self.send(messages)
        if self._replica.takes_part:
            self.guarded(self._core.hard_state_saved, self._clock.monotonic_s())

    def disk_full(self, error: DiskFull) -> None:
        """The disk is full. Nothing is lost, and nothing is written until the next attempt.

        A leader transfers its leadership to a node that can write.
        """
        failures = self.persister.full_in_a_row
        if failures == 1:
            _log.error("disk_full", group=self._replica.group, error=str(error))
        failures_per_interval = ceil(_TRANSFER_INTERVAL_S / self._config.disk_full_retry_s)
        if failures <= _QUICK_TRANSFERS or failures % failures_per_interval == 0:
            self._transfer_if_better(beyond=Index(0))
        self._space.handle_full_disk(self._replica.group, failures)

    def disk_idle(self) -> None:
        """A save ended, a flush is due, or it is time to try a full disk again."""
        self.drain()

    def disk_failed(self, error: Exception) -> None:
        """The state of the files on disk is unknown."""
        self._replica.fail(error)

    def _is_unable_to_lead(self) -> bool:
        """Whether this is a follower with a full disk. It cannot write the first batch of a term,
        and it would refuse its vote to members that lack its unwritten batches."""
        return self._core.role is not Role.LEADER and self.persister.full is not None

    def check_disk(self) -> None:
        """On a leader, once per heartbeat interval: react to a flush that takes too long."""
        if self.persister.take_slow_flush():
            self._disk_slow()

    def _disk_slow(self) -> None:
        """A flush takes too long. Transfer leadership to a voter that has more of the log on disk.

        Not to a voter with a disk that is about as slow. It is ahead only by chance, and leadership
        would move in circles. But a leader whose disk hangs must not stay because the others are
        slow, too: the batches that they commit without it would fill its memory.
        """
        slowest_s = max(SLOW_S, self._disk.delay_s() / _MIN_SPEEDUP)
        self._transfer_if_better(beyond=self._core.durable_index, slowest_s=slowest_s)

    def _transfer_if_better(self, *, beyond: Index, slowest_s: float = inf) -> None:
        """Transfer leadership to the voter with the most of this leader's log.

        It must have more than ``beyond``, and its disk delay must be at most ``slowest_s``. A
        leader that does not serve yet keeps its leadership. Otherwise it would move in circles when
        all disks are bad.
        """
        leadership = self._core.leadership
        if leadership is None or not self._replica.serving or self._replica.transferring:
            return
        leadership.note_loading(self._replica.loading_peers())
        successor = leadership.most_advanced_voter()
        progress = None if successor is None else leadership.progress_of(successor)
        if successor is None or progress is None or progress.match_index <= beyond:
            return
        if self._disk.delay_of(successor) <= slowest_s and self._replica.may_succeed(successor):
            _log.warning("leadership_given_up_for_disk", group=self._replica.group, to=successor)
            self.guarded(self.transfer_leadership, successor)

    # -- the timer -----------------------------------------------------------------------------

    def _arm_timer(self) -> None:
        if self._replica.failure is not None:
            return
        due_s = self._core.deadline
        is_set = self._timer is not None and self._timer_at <= due_s
        if due_s == inf or (is_set and not self._core.timeout_slack_s):
            return
        now = self._clock.monotonic_s()
        if self._core.timeout_slack_s > 0:
            # The timeout slack may be smaller by then.
            due_s = min(due_s, now + self._config.raft.election_timeout_s)
        fires_at = max(now, due_s)
        if self._timer is not None:
            if self._timer_at <= fires_at:
                return
            self._timer.cancel()
        delay_s = max(fires_at - now, TIMER_STEP_S) if fires_at > now else 0.0
        self._timer = self._loop.call_later(delay_s, self._timer_fired)
        self._timer_at = fires_at

    def _yield_to_ready_voter(self, now: float) -> None:
        """A loading replica postpones its election until the timeouts of the others have passed.
        It does so once for each lost leader, because it may be the only one that can win."""
        core = self._core
        is_first_timeout = core.role is Role.FOLLOWER and self._yielded_after != core.promised_until
        if is_first_timeout and self._replica.knows_better_candidate():
            self._yielded_after = core.promised_until
            core.expect_campaign(now - core.deadline + self._config.raft.election_timeout_s)

    def _timer_fired(self) -> None:
        # The deadline has usually moved since the timer was set. It is cheaper to set the timer
        # again now than with each message.
        self._timer = None
        if not self._replica.takes_part:
            return
        now = self._clock.monotonic_s()
        if now < self._core.deadline and self._core.role is Role.LEADER:
            # The deadline of a leader does not depend on the delays.
            self._arm_timer()
            return
        self.update_delays()
        deadline = self._core.deadline
        waits_for_disk = self.persister.is_saving or self._replica.preloader.is_reading
        if now >= deadline and self._core.role is not Role.LEADER and waits_for_disk:
            # It cannot start an election before its vote is saved, and needs none while it holds a
            # request of its leader.
            self._timer_at = now + self._config.raft.heartbeat_s
            self._timer = self._loop.call_later(self._config.raft.heartbeat_s, self._timer_fired)
            return
        if now >= deadline:
            late_s = now - max(deadline, self._timer_at)
            heartbeat_s = self._config.raft.heartbeat_s
            if self._core.role is Role.LEADER:
                # The others were not late: their responses during this pause have not been read
                # yet.
                self._core.set_delays(self._core.timeout_slack_s + late_s, self._core.disk_delay_s)
            elif late_s > heartbeat_s and deadline != self._postponed_deadline:
                # This process was paused: messages of the leader during the pause have not been
                # read yet.
                self._postponed_deadline = deadline
                self._timer_at = now + heartbeat_s
                self._timer = self._loop.call_later(heartbeat_s, self._timer_fired)
                return
            if self._is_unable_to_lead() and self._space.drop_unwritten(self._replica.group):
                return
            self._yield_to_ready_voter(now)
            self.guarded(self._core.tick, now)
        # The timer of a leader fires at each heartbeat. The slow disk of a follower concerns its
        # leader.
        if self._core.role is Role.LEADER:
            self.check_disk()
        self.drain()
