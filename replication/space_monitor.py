"""Handles a full disk: refuses producers, and frees space until the reserve is complete again.

A follower with a full disk may have to delete batches before it can write the command that deletes
them. It asks its leader for the present start of the log. That is committed, so everything before
it may be deleted at once. Question and answer use the reserved group number :data:`SPACE_GROUP`.
Little-endian. Additional bytes and other versions are ignored:

======  ====  ============  ===================================================================
offset  size  field         meaning
======  ====  ============  ===================================================================
0       1     version       1
1       1     kind          0: question; 1: answer of the leader; 2: the same, and the leader has
                            a command that frees space and follows batches that the other node
                            has not written yet
2       8     group
10      8     start_offset  records before it are deleted; 0 in a question
18      8     free_index    no member needs the files of batches through this one; 0 in a question
======  ====  ============  ===================================================================
"""

import asyncio
import struct
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, Protocol

from quorumlog._base.ports import Clock, Disk, Executor
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import as_future, shielded, start_task
from quorumlog.errors import Closed, QuorumlogError
from quorumlog.log.log import Log
from quorumlog.replication.core.raft import RaftCore
from quorumlog.replication.core.role import Role
from quorumlog.replication.space_reserve import SpaceReserve
from quorumlog.replication.state_machine import LogStart, StateMachine
from quorumlog.replication.trimmer import Trimmer
from quorumlog.types import Index, NodeId, Offset, RaftGroupId

_log = get_logger(__name__)

SPACE_GROUP: Final = RaftGroupId((1 << 64) - 4)
"""No group has this number."""

_VERSION: Final = 1
_MESSAGE: Final = struct.Struct("<BBQQQ")
_QUESTION: Final = 0
_ANSWER: Final = 1
_ANSWER_WITH_COMMAND: Final = 2

_LOG_INTERVAL_S: Final = 60.0
"""If the disk is full repeatedly, that is logged once in this time."""

_ATTEMPTS_BEFORE_DROP: Final = 3
"""After this many failed attempts, a replica drops the batches that it could not write."""


_QUESTIONS_BEFORE_STEP_DOWN: Final = 8
"""A leader that cannot commit an urgent batch steps down after this many questions of followers
that have no space for its log. One of them can lead with a shorter log."""

_CHECKS_BEFORE_TRANSFER: Final = 3
"""If the disk is still short of space after this many checks, this node gives up its
leaderships."""


class MonitoredReplica(Protocol):
    """What the monitor needs from a :class:`~quorumlog.replication.replica.Replica`."""

    group: RaftGroupId
    core: RaftCore
    log: Log
    state_machine: StateMachine
    trimmer: Trimmer
    takes_part: bool

    @property
    def serving(self) -> bool: ...

    @property
    def needs_space(self) -> bool: ...

    @property
    def has_uncommitted_urgent(self) -> bool: ...

    def expect_command(self) -> None: ...

    def give_up_leadership(self) -> None: ...


class SpaceMonitor:
    """The keeper of a node's *reserve*: a file that only takes space, and is given up when the disk
    is full so that the commands that free space can still be written. A
    :class:`~quorumlog.replication.host.GroupHost` owns it, and calls it in its event loop.

    Any thread may use ``reserve``.
    """

    def __init__(
        self,
        *,
        disk: Disk,
        path: str,
        reserve_bytes: int,
        grows: bool,
        retry_s: float,
        clock: Clock,
        executor: Executor,
        replicas: Mapping[RaftGroupId, MonitoredReplica],
        send: Callable[[NodeId, RaftGroupId, bytes], None],
        reopen: Callable[[RaftGroupId], None],
    ) -> None:
        """Does nothing before :meth:`start`.

        Args:
            path: of the file that reserves the space.
            reserve_bytes: its size; 0: no reserve.
            grows: it begins small, and grows to that size with the data.
            retry_s: the interval of checks while the disk is short of space.
            reopen: closes the replica of a group and opens it with what is on disk.
        """
        loop = asyncio.get_running_loop()
        self.reserve = SpaceReserve(
            disk,
            path,
            reserve_bytes,
            lambda: loop.call_soon_threadsafe(self._on_low_space),
            grows=grows,
        )
        self._has_reserve = reserve_bytes > 0
        self._grows = grows
        self._retry_s = retry_s
        self._clock = clock
        self._executor = executor
        self._replicas = replicas
        self._send = send
        self._reopen = reopen
        self._checks = 0
        """Checks since the disk became short of space."""
        self._blocked: dict[RaftGroupId, tuple[Index, int]] = {}
        """For groups that this node leads and whose followers have no space: the commit index, and
        the number of their questions since it last changed."""
        self._on_low: list[Callable[[], object]] = []
        self._logged_at_s: float | None = None
        self._restoring: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False

    @property
    def is_low(self) -> bool:
        """Whether the disk is short of space. Then only commands that free space, elections and
        metadata may write."""
        return self.reserve.is_low

    def on_low(self, call: Callable[[], object]) -> None:
        """Register ``call``, which is called whenever the disk becomes short of space."""
        self._on_low.append(call)

    async def start(self) -> None:
        """Reserve the space. To be called before any group is opened. Further calls do nothing."""
        if self._has_reserve and self._restoring is None and not self._closed:
            self._restoring = start_task(self._restore())
            await shielded(self._restoring)

    async def is_still_low(self) -> bool:
        """Check the disk now. ``is_low`` does not have what was freed since the last check."""
        await self._restore()
        return self.is_low

    async def close(self) -> None:
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        if self._restoring is not None:
            await asyncio.wait([self._restoring])
        if self._grows and self.is_low:
            # A short program ends before the next check. Others would take what it has released.
            await self._restore()

    def _on_low_space(self) -> None:
        if self._closed:
            return
        now_s = self._clock.monotonic_s()
        if self._logged_at_s is None or now_s >= self._logged_at_s + _LOG_INTERVAL_S:
            self._logged_at_s = now_s
            _log.error("disk_short_of_space", refuses="producers", frees="what retention releases")
        self._checks = 0
        for call in self._on_low:
            call()
        self._arm()

    def _arm(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(self._retry_s, self._retry)

    def _retry(self) -> None:
        if self._closed or not self.is_low:
            return
        self._checks += 1
        if self._checks == _CHECKS_BEFORE_TRANSFER:
            # Retention has not freed enough. Another node may have space for new records.
            for replica in tuple(self._replicas.values()):
                replica.give_up_leadership()
        if self._restoring is None or self._restoring.done():
            self._restoring = start_task(self._restore())
        self._arm()

    async def _restore(self) -> None:
        was_low = self.is_low
        if await self._executor.run(self.reserve.restore) and was_low:
            _log.info("disk_has_space_again")

    # -- replicas that cannot write ------------------------------------------------------------

    def handle_full_disk(self, group: RaftGroupId, tries: int) -> None:
        """A replica failed to write ``tries`` times in a row because the disk was full.

        A leader with an urgent batch drops the batches that are only in memory, as a crash would:
        no other member relies on them. Then the reserve is enough for an election and for commands
        that free space. A follower asks its leader which files may be deleted.
        """
        replica = self._replicas.get(group)
        if replica is None or not replica.takes_part:
            return
        core = replica.core
        if core.role is Role.LEADER:
            if tries >= _ATTEMPTS_BEFORE_DROP and replica.needs_space:
                self.drop_unwritten(group)
        elif tries >= _ATTEMPTS_BEFORE_DROP and replica.log.is_partly_flushed:
            # The leader learns which part was written, and sends the rest again.
            self.drop_unwritten(group)
        elif core.leader_id is not None:
            question = _MESSAGE.pack(_VERSION, _QUESTION, replica.group, 0, 0)
            self._send(core.leader_id, SPACE_GROUP, question)

    def drop_unwritten(self, group: RaftGroupId) -> bool:
        """Continue the replica with what is on disk. Returns False if there is nothing to drop."""
        replica = self._replicas.get(group)
        if not self._has_reserve or replica is None or not replica.log.unflushed_bytes:
            return False
        _log.warning("unwritten_batches_given_up", group=group)
        self._reopen(replica.group)
        return True

    def receive(self, sender: NodeId, payload: memoryview) -> None:
        """Handle a question or an answer."""
        if len(payload) < _MESSAGE.size or payload[0] != _VERSION:
            return
        _, kind, number, start_offset, free_index = _MESSAGE.unpack_from(payload)
        replica = self._replicas.get(RaftGroupId(number))
        if replica is None or not replica.takes_part:
            return
        if kind == _QUESTION and replica.core.role is Role.LEADER:
            self._step_down_if_blocked(replica)
        if kind == _QUESTION and replica.serving:
            start = replica.state_machine.log_start
            kind = _ANSWER_WITH_COMMAND if replica.has_uncommitted_urgent else _ANSWER
            answer = _MESSAGE.pack(_VERSION, kind, number, start.offset, start.free_index)
            self._send(sender, SPACE_GROUP, answer)
        elif kind != _QUESTION and sender == replica.core.leader_id:
            if kind >= _ANSWER_WITH_COMMAND:
                replica.expect_command()
            start = LogStart(Offset(start_offset), Index(free_index))
            task = as_future(replica.trimmer.delete_before(start))
            task.add_done_callback(partial(_log_failed_deletion, replica.group))

    def _step_down_if_blocked(self, replica: MonitoredReplica) -> None:
        """Step down if the followers cannot write this leader's log, which prevents commits.

        The followers that lack the end of the log are a majority, and can continue without it.
        """
        commit_index = replica.core.commit_index
        before, questions = self._blocked.get(replica.group, (commit_index, 0))
        questions = questions + 1 if before == commit_index else 1
        self._blocked[replica.group] = commit_index, questions
        if questions >= _QUESTIONS_BEFORE_STEP_DOWN and (
            not replica.serving or replica.has_uncommitted_urgent
        ):
            del self._blocked[replica.group]
            _log.warning("leadership_given_up", group=replica.group, reason="followers are full")
            self._reopen(replica.group)


def _log_failed_deletion(group: RaftGroupId, done: "asyncio.Future[int]") -> None:
    error = None if done.cancelled() else done.exception()
    if isinstance(error, Closed) or error is None:
        return
    if not isinstance(error, QuorumlogError):
        raise error
    _log.warning("space_not_freed", group=group, error=str(error))
