"""Checks all logs of a node for corruption in the background, at one rate for all of them.

A log is *verified* when a pass has read all that was synced at its beginning, and found no damage.
``scrub_calls.py`` makes such passes on request.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from threading import Event
from typing import Final

from quorumlog._base.ports import Clock, Disk
from quorumlog._base.runtime.idleness import Idleness
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.system import ThreadExecutor
from quorumlog._base.runtime.tasks import start_task
from quorumlog._base.runtime.threads import to_thread
from quorumlog.errors import Closed, Corrupt, LogFenced
from quorumlog.log.inspection.damage import Finding
from quorumlog.log.inspection.scrubber import DEFAULT_PAUSE_S, Checked, Scrubber, log_finding
from quorumlog.log.log import Log
from quorumlog.log.throttle import Stopped, StopSignal, Throttle
from quorumlog.types import METADATA_GROUP, RaftGroupId

FIRST_PAUSE_S: Final = 60.0
"""The pause before the second pass over a log that has changed or is not verified. It doubles with
each pass, up to the usual pause."""

_CHECK_INTERVAL_S: Final = 1.0
"""How often the list of open logs is checked while there is nothing to read."""

_BUSY_BYTES_S: Final = 80 * 1024 * 1024
"""A second of work counts as at least this many bytes. So the default rate takes at most a
twentieth of the time, also with tiny batches, empty logs or a busy disk."""

_UNSYNCED: Final = -1
"""In place of the last index of a log whose newest batches are not in its files yet. The log then
counts as changed after the pass."""

_log = get_logger(__name__)


class Pace(Throttle):
    """A throttle that also counts the time of the work, which clients need too.

    Attributes:
        read_bytes: the total without that time.
    """

    def __init__(self, bytes_s: int, clock: Clock, stop: StopSignal) -> None:
        super().__init__(bytes_s, clock, stop)
        self._busy_since_s = 0.0
        self.read_bytes = 0

    def set_rate(self, bytes_s: int) -> None:
        """Any thread may call this."""
        self._bytes_s = bytes_s

    def run(self, check: Callable[[], Checked | None]) -> Checked | None:
        """Call a method of a scrubber that has this throttle. Blocks."""
        self._busy_since_s = self._clock.monotonic_s()
        checked = check()
        self.spend(0)
        return checked

    def spend(self, size_bytes: int) -> None:
        self.read_bytes += size_bytes
        busy_s = self._clock.monotonic_s() - self._busy_since_s
        super().spend(max(size_bytes, int(busy_s * _BUSY_BYTES_S)))
        self._busy_since_s = self._clock.monotonic_s()


def error_of(finding: Finding) -> Corrupt:
    return Corrupt(finding.file, finding.position, finding.expected, finding.found)


@dataclass(slots=True)
class _Schedule:
    """When the passes over one log begin.

    Attributes:
        ended_s: the end of the last pass. Before the first one, when the log was first seen.
        short_pause_s: the pause if the log has changed since the last pass, or is not verified.
        is_clean: the current or last pass has checked all its segments so far, without damage.
        was_clean: the same for the pass before that.
        last_index: that of the log when the current or last pass began. None: there was no pass.
    """

    log: Log
    scrubber: Scrubber
    ended_s: float
    short_pause_s: float
    is_running: bool = False
    is_clean: bool = False
    was_clean: bool = False
    last_index: int | None = None


class Scrubbing:
    """Reads the segments of all open logs again and again, in a thread. Create it in the event
    loop.

    The groups take turns, one segment each, so that a large log does not delay the others for days.
    Damage is logged as the event ``rot_found`` with the group, and passed to ``on_damage``.
    """

    def __init__(
        self,
        logs: Callable[[], Mapping[RaftGroupId, Log]],
        disk: Disk,
        clock: Clock,
        bytes_s: int,
        pause_s: float = DEFAULT_PAUSE_S,
        on_damage: Callable[[RaftGroupId, Corrupt], object] = lambda group, error: None,
        idleness: Idleness | None = None,
        on_verified: Callable[[Log], None] = lambda log: None,
        check_state: Callable[[RaftGroupId], Awaitable[object]] | None = None,
    ) -> None:
        """
        Args:
            logs: returns the open logs. It is called in the event loop. A log that is closed
                meanwhile is skipped.
            bytes_s: bytes to read per second, for all logs together. 0 disables scrubbing.
            pause_s: seconds between two passes over the same log, see ``FIRST_PAUSE_S``.
            on_damage: called in the event loop for each place at which a log has lost data, in
                every pass that finds it.
            idleness: no pass begins while the node is idle.
            on_verified: called in the event loop after a complete pass without damage.
            check_state: checks and replaces the snapshot of a group, at the end of each pass.
        """
        self._logs = logs
        self._disk = disk
        self._clock = clock
        self._stop = Event()
        self._pace = Pace(bytes_s, clock, self._stop)
        self._pause_s = pause_s
        self._on_damage = on_damage
        self._on_verified = on_verified
        self._check_state = check_state
        self._schedules: dict[RaftGroupId, _Schedule] = {}
        self._idleness = idleness or Idleness()
        self._executor = ThreadExecutor(1)
        self._task = start_task(self._run()) if bytes_s else None

    async def close(self) -> None:
        """Stop, after the present read of 1 MiB at the latest. Can be called again."""
        self._stop.set()
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        try:
            await to_thread(self._executor.close)
        except RuntimeError:  # the program is ending, and starts no threads
            self._executor.close()

    async def _run(self) -> None:
        while True:
            while turn := self._due():
                for group in turn:
                    await self._check_next(group)
            # A process with hundreds of nodes must not keep a thread for each.
            self._executor.abandon()
            self._executor = ThreadExecutor(1)
            await self._idleness.routine_sleep(_CHECK_INTERVAL_S)

    def _due(self) -> list[RaftGroupId]:
        """Return the groups whose pass has begun or is due."""
        logs = self._logs()
        now_s = self._clock.monotonic_s()
        for group, schedule in list(self._schedules.items()):
            if logs.get(group) is not schedule.log:
                del self._schedules[group]
        for group, log in logs.items():
            if group not in self._schedules:
                scrubber = self._scrubber_of(group, log)
                self._schedules[group] = _Schedule(log, scrubber, now_s, FIRST_PAUSE_S)
        return sorted(group for group in logs if self._due_s(group) <= now_s)

    def _due_s(self, group: RaftGroupId) -> float:
        schedule = self._schedules[group]
        log = schedule.log
        if schedule.is_running:
            return -math.inf
        # Empty partitions wait, because a new node may have thousands of them.
        if schedule.last_index is None and (log.end_offset or group == METADATA_GROUP):
            return -math.inf
        if schedule.is_clean and schedule.last_index == log.last_index:
            return schedule.ended_s + self._pause_s
        return schedule.ended_s + min(schedule.short_pause_s, self._pause_s)

    def _scrubber_of(self, group: RaftGroupId, log: Log) -> Scrubber:
        return Scrubber(
            log,
            self._disk,
            self._clock,
            self._stop,
            bytes_s=self._pace,
            on_finding=partial(log_finding, group=group),
        )

    async def _check_next(self, group: RaftGroupId) -> None:
        """Check one segment, or end the pass after the last one."""
        schedule = self._schedules[group]
        if not schedule.is_running:
            self._begin_pass(schedule)
        try:
            checked = await self._executor.run(
                partial(self._pace.run, schedule.scrubber.check_next)
            )
        except (Stopped, Closed, LogFenced):
            schedule.is_clean = False
            checked = None  # nothing to do until the log is opened again
        except Exception as error:
            # Scrubbing does not change logs, so the replica continues, and so do the other logs.
            _log.error("scrub_failed", group=group, error=str(error), exc_info=error)
            schedule.is_clean = False
            return
        if checked is None:
            schedule.is_running, schedule.ended_s = False, self._clock.monotonic_s()
            if self._check_state is not None:
                await self._check_state(group)
            if schedule.is_clean:
                self._on_verified(schedule.log)
            return
        if checked.damage and schedule.was_clean:
            # The next pass confirms the repair soon.
            schedule.short_pause_s = FIRST_PAUSE_S
        if checked.damage or checked.obstacle:
            schedule.is_clean = False
        # The replica may have been reopened with another log meanwhile.
        if checked.damage and self._logs().get(group) is schedule.log:
            for finding in checked.damage:
                self._on_damage(group, error_of(finding))

    def _begin_pass(self, schedule: _Schedule) -> None:
        if schedule.last_index is not None:
            schedule.short_pause_s = min(2 * schedule.short_pause_s, self._pause_s)
        schedule.was_clean = schedule.is_clean
        schedule.is_running = schedule.is_clean = True
        log = schedule.log
        is_synced = not (log.dirty or log.sync_due_s is not None or log.deferral.deferred())
        schedule.last_index = log.last_index if is_synced else _UNSYNCED
