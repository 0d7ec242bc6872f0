"""Checks all logs of a node for corruption, at one rate for all of them."""

import asyncio
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from threading import Event
from typing import Final

from quorumlog.errors import Closed, Corrupt, LogFenced
from quorumlog.log.inspection.damage import Severity
from quorumlog.log.inspection.scrubber import (
    DEFAULT_PAUSE_S,
    Checked,
    ScrubbedLog,
    Scrubber,
    log_finding,
)
from quorumlog.log.throttle import Stopped, Throttle
from quorumlog.ports import Clock, Disk
from quorumlog.runtime.idleness import Idleness
from quorumlog.runtime.logger import get_logger
from quorumlog.runtime.system import ThreadExecutor
from quorumlog.runtime.threads import to_thread
from quorumlog.types import RaftGroupId

_CHECK_INTERVAL_S: Final = 1.0
"""How often the list of open logs is checked while there is nothing to read."""

_log = get_logger(__name__)


@dataclass(slots=True)
class _ScrubPass:
    """The progress in one log. ``due_s`` is when the current or next pass begins."""

    log: ScrubbedLog
    scrubber: Scrubber
    due_s: float = -math.inf


class Scrubbing:
    """Reads the sealed segments of all open logs again and again, in a thread. Create it in the
    event loop.

    The groups take turns, one segment each, so that a large log does not delay the others for days.
    Damage is logged as the event ``rot_found`` with the group, and passed to ``on_damage``: a
    replica of a group with several members then resyncs.
    """

    def __init__(
        self,
        logs: Callable[[], Mapping[RaftGroupId, ScrubbedLog]],
        disk: Disk,
        clock: Clock,
        bytes_s: int,
        pause_s: float = DEFAULT_PAUSE_S,
        on_damage: Callable[[RaftGroupId, Corrupt], object] = lambda group, error: None,
        idleness: Idleness | None = None,
    ) -> None:
        """
        Args:
            logs: returns the open logs. It is called in the event loop. A log that is closed
                meanwhile is skipped.
            bytes_s: bytes to read per second, for all logs together. 0 disables scrubbing.
            pause_s: seconds between two passes over the same log.
            on_damage: called in the event loop when a log has lost data.
            idleness: no pass begins while the node is idle.
        """
        self._logs = logs
        self._disk = disk
        self._clock = clock
        self._stop = Event()
        self._throttle = Throttle(bytes_s, clock, self._stop)
        self._pause_s = pause_s
        self._on_damage = on_damage
        self._progress: dict[RaftGroupId, _ScrubPass] = {}
        self._idleness = idleness or Idleness()
        self._executor = ThreadExecutor(1)
        self._task = asyncio.create_task(self._run()) if bytes_s else None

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
        for group, progress in list(self._progress.items()):
            if logs.get(group) is not progress.log:
                del self._progress[group]
        for group, log in logs.items():
            if group not in self._progress:
                self._progress[group] = _ScrubPass(log, self._scrubber_of(group, log))
        now_s = self._clock.monotonic_s()
        return sorted(group for group in logs if self._progress[group].due_s <= now_s)

    def _scrubber_of(self, group: RaftGroupId, log: ScrubbedLog) -> Scrubber:
        return Scrubber(
            log,
            self._disk,
            self._clock,
            self._stop,
            bytes_s=self._throttle,
            on_finding=partial(log_finding, group=group),
        )

    async def _check_next(self, group: RaftGroupId) -> None:
        """Check one segment. After the last one, the next pass begins after the pause."""
        progress = self._progress[group]
        try:
            checked = await self._executor.run(progress.scrubber.check_next)
            if checked is not None:
                self._report_damage(group, progress, checked)
                return
        except (Stopped, Closed, LogFenced):
            pass  # nothing to do until the log is opened again
        except Exception as error:
            # Scrubbing does not change logs, so the replica continues, and so do the other logs.
            _log.error("scrub_failed", group=group, error=str(error), exc_info=error)
        progress.due_s = self._clock.monotonic_s() + self._pause_s

    def _report_damage(self, group: RaftGroupId, progress: _ScrubPass, checked: Checked) -> None:
        lost = [each for each in checked.findings if each.severity is Severity.DAMAGE]
        # The replica may have been reopened with another log meanwhile.
        if lost and self._logs().get(group) is progress.log:
            worst = lost[0]
            error = Corrupt(worst.file, worst.position, worst.expected, worst.found)
            self._on_damage(group, error)
