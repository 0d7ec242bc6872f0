"""The background threads of an embedded log: interval syncs, maintenance and scrubbing."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from threading import Lock, Thread
from typing import TYPE_CHECKING, Final

from quorumlog._base.ports import Clock, Disk
from quorumlog._base.runtime.unpatched import Empty, SimpleQueue, thread_queue
from quorumlog.embedded.commit import GroupCommit
from quorumlog.embedded.options import Options
from quorumlog.errors import (
    Closed,
    DiskFull,
    IncompleteLog,
    InvariantViolation,
    LogFenced,
    QuorumlogError,
)
from quorumlog.log.config import LogConfig
from quorumlog.log.log import Log

if TYPE_CHECKING:
    from quorumlog.log.cleaning.compaction import Compactor
    from quorumlog.log.cleaning.compaction_pass import OnRemoved
    from quorumlog.log.cleaning.compaction_plan import Compaction
    from quorumlog.log.cleaning.maintenance import MaintenanceReport, MaintenanceTask
    from quorumlog.log.inspection.damage import Finding

MAX_FINDINGS: Final = 1000

_POLL_S: Final = 1.0
"""The maintenance thread checks this often whether ``wake`` was called."""


class Stop:
    """Tells a thread to end, or to stop waiting. Implements
    :class:`quorumlog.log.throttle.StopSignal`.

    This is not a ``threading.Event``, because an Event can stay locked when Ctrl-C interrupts its
    ``set``, and raise RuntimeError when it interrupts its ``wait``.
    """

    def __init__(self) -> None:
        self._lock = Lock()
        self._lock.acquire()
        self._is_set = False

    def set(self) -> None:
        if not self._is_set:
            self._is_set = True
            self._lock.release()

    def is_set(self) -> bool:
        return self._is_set

    def wait(self, timeout: float | None) -> bool:
        """Return True as soon as the signal is set, or False after ``timeout`` seconds."""
        if not self._is_set and self._lock.acquire(timeout=-1 if timeout is None else timeout):
            self._lock.release()  # for the next thread that waits
        return self._is_set


class Syncer:
    """Calls ``sync`` ``interval_s`` seconds after the first write since the last call, and after
    ``idle_s`` seconds without any."""

    def __init__(
        self, sync: Callable[[], None], interval_s: float, idle_s: float | None = None
    ) -> None:
        self._idle_s = idle_s
        self._sync = sync
        self._interval_s = interval_s
        self._messages: SimpleQueue[bool] = thread_queue()
        """True: something was written. False: end the thread."""
        self._is_due = False
        self._thread = Thread(target=self._run, name="quorumlog-fsync", daemon=True)
        self._thread.start()

    def written(self) -> None:
        """Schedule a sync, because something was written."""
        if not self._is_due:
            self._is_due = True
            self._messages.put(True)

    def stop(self) -> None:
        self._messages.put(False)
        self._thread.join()

    def _run(self) -> None:
        while True:
            try:
                is_written = self._messages.get(timeout=self._idle_s)
                if not is_written or not self._messages.get(timeout=self._interval_s):
                    return
            except Empty:
                pass
            self._is_due = False
            try:
                self._sync()
            except DiskFull:
                # No data is lost. Try again after the next interval, when there may be space.
                self.written()
            except QuorumlogError:
                # The log is fenced or closed. The next call of the program raises that error.
                return
            except Exception as error:
                # For example MemoryError. The promise to sync every interval still holds.
                _log_error("interval_sync_failed", error)
                self.written()


@dataclass(frozen=True, slots=True)
class Cleaning:
    """What the retention and compaction of a log need. ``stop`` interrupts them. For
    ``on_removed``, see :class:`Compactor`."""

    log: Log
    commits: GroupCommit
    disk: Disk
    directory: str
    config: LogConfig
    options: Options
    clock: Clock
    stop: Stop
    on_removed: "OnRemoved | None"

    def scavenge(self) -> None:
        """Remove the records that tombstones and truncations have deleted so far, also if
        ``options`` has no compaction. Blocks. No maintenance may run meanwhile."""
        from quorumlog.log.cleaning.compaction_plan import Compaction
        from quorumlog.log.cleaning.purge import is_ready
        from quorumlog.protocol.retention import Retention

        next_index = self.log.next_index
        self.log.roll()
        self.commits.flush()  # which reports a full disk only to the appends that it rolls back
        segments = [each for each in self.log.segments() if each.first_index < next_index]
        if not all(is_ready(each, self.log) for each in segments):
            raise DiskFull(
                f"{self.directory} has no space for a new segment, so nothing was scavenged: "
                "free some space, and scavenge again"
            )
        settings = replace(self.options.compaction or Compaction(), keeps_history=True)
        self.compactor(settings).run_now(self.options.retention or Retention())

    def compactor(self, settings: "Compaction") -> "Compactor":
        from quorumlog.log.cleaning.compaction import Compactor

        return Compactor(
            self.log,
            self.disk,
            self.directory,
            self.config.segment_bytes,
            settings,
            self.clock,
            self.stop,
            self.config.keys,
            self.on_removed,
        )


def create_maintenance(cleaning: Cleaning) -> "MaintenanceTask":
    """The task that applies the retention and compaction of the log's options."""
    from quorumlog.log.cleaning.maintenance import MaintenanceTask
    from quorumlog.log.cleaning.record_ages import first_use_ms
    from quorumlog.protocol.retention import Retention

    settings, retention = cleaning.options.compaction, cleaning.options.retention or Retention()
    compactor = None if settings is None else cleaning.compactor(settings)
    flush = cleaning.commits.flush
    restore_ms = 0
    if retention.age_s is not None:
        restore_ms = first_use_ms(cleaning.disk, cleaning.directory, cleaning.clock.wall_ms())
    return MaintenanceTask(cleaning.log, retention, compactor, cleaning.clock, flush, restore_ms)


class MaintenanceThread:
    """Calls ``run_once`` every ``interval_s`` seconds, and after ``wake``, until the log is closed
    or fenced.

    Errors are logged, because no caller gets them, and a log without maintenance fills the disk.
    An error that repeats is logged once.

    Attributes:
        failure: the exception that interrupted the last run, or None.
    """

    def __init__(
        self, run_once: "Callable[[], MaintenanceReport]", interval_s: float, stop: Stop
    ) -> None:
        self._run_once = run_once
        self._interval_s = interval_s
        self._stop = stop
        self.failure: Exception | None = None
        self._logged: tuple[str, ...] = ()
        self._is_woken = False
        self._thread = Thread(target=self._run, name="quorumlog-housekeeping", daemon=True)
        self._thread.start()

    def wake(self) -> None:
        """Start the next run within a second: the disk is full, and deletion frees space."""
        self._is_woken = True

    def join(self) -> None:
        """Wait until the thread has ended. Set ``stop`` first."""
        self._thread.join()

    def _is_stopped_before_run(self) -> bool:
        left_s = self._interval_s
        while left_s > 0 and not self._is_woken:
            if self._stop.wait(min(left_s, _POLL_S)):
                return True
            left_s -= _POLL_S
        self._is_woken = False
        return self._stop.is_set()

    def _run(self) -> None:
        while not self._is_stopped_before_run():
            try:
                errors: tuple[Exception, ...] = self._run_once().errors
                self.failure = None
            except Closed:
                return
            except (LogFenced, InvariantViolation) as error:
                self.failure = error
                _log_error("housekeeping_ended", error)
                return
            except Exception as error:
                self.failure = error
                errors = (error,)
            found = tuple(map(repr, errors))
            if found != self._logged:
                for each in errors:
                    _log_error("housekeeping_failed", each)
            self._logged = found


class ScrubThread:
    """Checks the segments for corruption until the log is closed or fenced.

    Attributes:
        findings: the newest ``MAX_FINDINGS`` findings, oldest first. Any thread may read them.
    """

    def __init__(self, log: Log, disk: Disk, clock: Clock, stop: Stop, bytes_s: int) -> None:
        # Not at the top: the scrubber imports `logging`, which takes longer than opening a log.
        from quorumlog.log.inspection.scrubber import Scrubber, log_finding

        self.findings: tuple[Finding, ...] = ()
        self._log_finding = log_finding
        scrubber = Scrubber(log, disk, clock, stop, bytes_s=bytes_s, on_finding=self._found)
        self._thread = Thread(target=scrubber.run, name="quorumlog-scrub", daemon=True)
        self._thread.start()

    def join(self) -> None:
        """Wait until the thread has ended, after at most one read of 1 MiB. Set ``stop`` first."""
        self._thread.join()

    def _found(self, finding: "Finding") -> None:
        # A new tuple, because other threads may be reading the old one.
        others = (each for each in self.findings if each != finding)
        self.findings = (*others, finding)[-MAX_FINDINGS:]
        self._log_finding(finding)


def log_missing_segment(error: IncompleteLog) -> None:
    """Log it as the scrubber would, which most embedded logs do not run."""
    from quorumlog.log.inspection.damage import Finding, Flaw, Severity
    from quorumlog.log.inspection.scrubber import log_finding

    place = error.file, error.position, error.expected, error.got
    log_finding(Finding(Severity.DAMAGE, Flaw.MISSING_SEGMENT, *place))


def _log_error(event: str, error: Exception) -> None:
    """Log an error that no caller gets."""
    # Not at the top: most logs have no such errors, and `logging` takes long to import.
    from quorumlog._base.runtime.logger import get_logger

    get_logger(__name__).error(event, error=str(error), exc_info=error)
