"""Finds corruption in the segments of an open log before a reader does.

The scrubber reads files at a limited rate and takes no lock of the log, so writers never wait for
it. It reads the active segment up to its mark, which covers only synced batches. If the log
deletes, compacts or truncates a segment in the meantime, the segment may look damaged. Therefore a
finding counts only if two checks in a row have it, and the log has not changed that place.

It finds bit rot only when the operating system reads the disk, not the page cache. That is the case
for segments that have not been read for a long time.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

from quorumlog._base.ports import Clock, Disk
from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import Closed, ConfigError, Corrupt, LogFenced, StorageError
from quorumlog.log.inspection.damage import Finding, Flaw, Severity, Span
from quorumlog.log.inspection.examine import begin_of, examine
from quorumlog.log.inspection.examined import Examined, Task
from quorumlog.log.inspection.inventory import SegmentFile
from quorumlog.log.inspection.survey import SafeReader
from quorumlog.log.segments.disk_errors import lacks_descriptor
from quorumlog.log.segments.mark import Mark, MarkPages
from quorumlog.log.segments.paths import first_indexes_of, segment_name
from quorumlog.log.throttle import MIN_BYTES_S, Stopped, StopSignal, Throttle
from quorumlog.log.writing.segment_maintenance import SegmentInfo
from quorumlog.types import Index

_MAX_ATTEMPTS: Final = 4
"""A segment that changes during so many checks is left to the next pass."""

DEFAULT_PAUSE_S: Final = 3600.0

_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class _Place:
    """A segment. Compaction increases its generation. ``next_index`` is the first index of the next
    one, or None if batches may be appended to this one."""

    first_index: Index
    path: str
    generation: int
    next_index: Index | None


class _Reported(NamedTuple):
    """The findings of a segment, and the stamp that its file had. A repair changes the stamp."""

    stamp: Sequence[int]
    findings: frozenset[Finding]


class ScrubbedLog(Protocol):
    """What a scrubber needs of a log, see :class:`quorumlog.log.log.Log`."""

    @property
    def directory(self) -> str: ...

    def segments(self) -> list[SegmentInfo]: ...


def log_finding(finding: Finding, **context: object) -> None:
    """Log a finding as the event ``rot_found``, with the fields of ``context``."""
    if finding.flaw == Flaw.MARK_SLOT:
        # A power failure may tear the slot that is being written. That is why there are two.
        _log.info("torn_mark_found", file=finding.file, position=finding.position, **context)
        return
    offsets = finding.offsets
    _log.error(
        "rot_found",
        flaw=finding.flaw,
        severity=finding.severity,
        file=finding.file,
        position=finding.position,
        expected=finding.expected,
        found=finding.found,
        first_offset=None if offsets is None else offsets.start,
        next_offset=None if offsets is None else offsets.end,
        **context,
    )


@dataclass(frozen=True, slots=True)
class Checked:
    """The result for one segment. It has no findings if the segment was deleted in the meantime.

    Attributes:
        first_index: for :meth:`Scrubber.check`. None: the result is about the list of segments.
        obstacle: why the segment, or the rest of the log, could not be checked. Otherwise empty.
    """

    path: str
    findings: tuple[Finding, ...] = ()
    first_index: Index | None = None
    obstacle: str = ""

    @property
    def damage(self) -> list[Finding]:
        """The findings that mean lost data."""
        return [each for each in self.findings if each.severity is Severity.DAMAGE]


class Scrubber:
    """Checks the segments of one log in order, again and again. One thread at a time calls it.

    A *pass* covers the segments that the log has at its beginning, so it ends however fast the log
    grows. The first pass begins at a segment that depends on the time. Otherwise a process that
    always ends before a pass is complete would check only the first segments.

    Attributes:
        segments_checked, bytes_read: totals since the creation of the object.
    """

    def __init__(
        self,
        log: ScrubbedLog,
        disk: Disk,
        clock: Clock,
        stop: StopSignal,
        *,
        bytes_s: int | Throttle,
        pause_s: float = DEFAULT_PAUSE_S,
        on_finding: Callable[[Finding], None] = log_finding,
    ) -> None:
        """
        Args:
            stop: a signal that ends :meth:`run`, after at most one read of 1 MiB.
            bytes_s: the most bytes to read per second (4 KiB or more). Or a throttle, if several
                scrubbers of one thread share a rate.
            pause_s: seconds between two passes.
            on_finding: called for each finding, in the thread that runs the scrubber. It is called
                again only if the file was written since, for example by a repair.

        Raises:
            ConfigError: a setting is out of its range.
        """
        if pause_s < 0 or (isinstance(bytes_s, int) and bytes_s < MIN_BYTES_S):
            raise ConfigError(
                f"the scrubber must read at least {MIN_BYTES_S} bytes per second and pause for 0 "
                f"s or more, not {bytes_s} and {pause_s}"
            )
        self._log = log
        self._disk = disk
        self._stop = stop
        self._throttle = Throttle(bytes_s, clock, stop) if isinstance(bytes_s, int) else bytes_s
        self._pause_s = pause_s
        self._on_finding = on_finding
        self._reported: dict[str, _Reported] = {}
        self._clock = clock
        self._waiting: deque[Index] | None = None
        """The first indexes of the segments that remain of the pass. None: between two passes."""
        self._is_first_pass = True
        self.segments_checked = 0
        self.bytes_read = 0

    def run(self) -> None:
        """Check until the signal is set, or the log is closed or fenced.

        Other errors are logged as ``scrub_failed``. After the pause, the scrubber continues with
        the next segment.
        """
        while not self._stop.is_set():
            try:
                if self.check_next() is not None:
                    continue
            except (Stopped, Closed, LogFenced):
                return
            except Exception as error:
                # The scrubber changes nothing, so the log is not affected. The other segments still
                # have to be checked.
                _log.error("scrub_failed", error=str(error), exc_info=error)
            if self._stop.wait(self._pause_s):
                return

    def check_next(self) -> Checked | None:
        """Check the next segment and report its damage. Return None at the end of a pass.

        After any error, the next call continues with the next segment.

        Raises:
            Stopped, Closed, LogFenced
        """
        if self._waiting is None:
            self._waiting = deque()
            failed = self._begin_pass(self._waiting)
            if failed is not None:
                return failed
        if not self._waiting:
            self._waiting = None
            return None
        return self.check(self._waiting.popleft())

    def check(self, index: Index) -> Checked:
        """Check the segment that has batch ``index`` now, and report its damage.

        Raises:
            Stopped, Closed, LogFenced
            OSError: there is no file descriptor.
        """
        self.segments_checked += 1
        path = f"{self._log.directory}/{segment_name(index)}"
        place = self._place_of(index)
        suspected: list[Finding] = []
        for _ in range(_MAX_ATTEMPTS):
            if place is None:
                return Checked(path, first_index=index)
            path = place.path
            findings = self._damage_of(place)
            now = self._place_of(index) if findings != [] else place
            if findings is None or now != place:
                suspected = []
            elif set(findings) <= set(suspected):
                self._report(path, findings)
                return Checked(path, tuple(findings), index)
            else:
                suspected = findings
            place = now
        return Checked(path, first_index=index, obstacle=f"{path} has changed during each check")

    def _begin_pass(self, waiting: deque[Index]) -> Checked | None:
        """Fill ``waiting``. Return a result only if the log cannot list its segments."""
        places, error = self._places()
        waiting.extend(place.first_index for place in places[:-1])
        if self._is_first_pass and waiting:
            waiting.rotate(-(self._clock.wall_ms() % len(waiting)))
        waiting.extend(place.first_index for place in places[-1:])
        self._is_first_pass = False
        directory = self._log.directory
        paths = {directory, *(place.path for place in places)}
        self._reported = {path: each for path, each in self._reported.items() if path in paths}
        if error is None:
            self._reported.pop(directory, None)
            return None
        if not isinstance(error, Corrupt):
            # For example a missing key, which says nothing about the data.
            _log.error("scrub_failed", error=str(error))
            return Checked(directory, obstacle=str(error))
        findings = []
        # Otherwise the check of that segment has the finding.
        if error.file not in paths:
            where = error.file, error.position, error.expected, error.got
            findings.append(Finding(Severity.DAMAGE, Flaw.MISSING_SEGMENT, *where))
        self._report(directory, findings)
        return Checked(directory, tuple(findings), obstacle=error.damage)

    def _place_of(self, index: Index) -> _Place | None:
        """The segment that has batch ``index``, or would get it. None: it was deleted."""
        places, _ = self._places()
        number = bisect_right(places, index, key=lambda place: place.first_index)
        return places[number - 1] if number else None

    def _places(self) -> tuple[list[_Place], StorageError | None]:
        """The segments that have a file, and the error if the log cannot list them."""
        try:
            return _up_to_active(self._log.segments()), None
        except (Closed, LogFenced):
            raise
        except StorageError as error:
            return self._places_by_name(), error

    def _places_by_name(self) -> list[_Place]:
        directory = self._log.directory
        try:
            names = self._disk.list_directory(directory)
        except OSError:
            return []
        # During a roll, the last one may have no header yet, and the one before may not be sealed.
        firsts = first_indexes_of(names)[:-1]
        return [
            _Place(first, f"{directory}/{segment_name(first)}", 0, next_index)
            for first, next_index in zip(firsts, [*firsts[1:], None], strict=False)
        ]

    def _damage_of(self, place: _Place) -> list[Finding] | None:
        """What looks like damage in a segment. None: a write may have caused that."""
        is_active = place.next_index is None
        bound = None
        if place.next_index is not None:
            behind = f"{self._log.directory}/{segment_name(place.next_index)}"
            bound = begin_of(self._disk, SegmentFile(place.next_index, behind, behind))
        source = SegmentFile(place.first_index, place.path, place.path)
        task = Task(source, None, bound, is_last=is_active, is_open=is_active, with_records=False)
        try:
            examined = examine(self._disk, task, self._spend)
            findings = _findings_of(place, examined)
            if findings and is_active and self._may_be_truncated(examined):
                return None
            return findings
        except FileNotFoundError:
            if is_active:
                return None  # the log puts its open file back, or is fenced
            flaw = Flaw.MISSING_SEGMENT
            return [Finding(Severity.DAMAGE, flaw, place.path, 0, "a segment", "no such file")]
        except OSError as error:
            if lacks_descriptor(error):
                raise
            found = f"an error: {error.strerror}"
            return [Finding(Severity.DAMAGE, Flaw.UNREADABLE, place.path, 0, "a segment", found)]

    def _may_be_truncated(self, examined: Examined) -> bool:
        """Whether a truncation of the active segment can explain a finding.

        A truncation lowers the mark before it removes a batch, and removes no committed one.
        """
        mark = examined.mark
        if mark is None:
            return False
        holes = examined.survey.holes
        is_committed = all(hole.before.index <= mark.commit_floor for hole in holes)
        if is_committed and not examined.is_mark_wrong:
            return False
        return self._mark_of(examined.source.path) != mark

    def _mark_of(self, path: str) -> Mark | None:
        file = self._disk.open_readonly(path)
        try:
            return MarkPages().load(SafeReader(file, lambda size_bytes: None))
        finally:
            file.close()

    def _spend(self, size_bytes: int) -> None:
        self.bytes_read += size_bytes
        self._throttle.spend(size_bytes)

    def _report(self, path: str, findings: Sequence[Finding]) -> None:
        """Pass on those of all present ``findings`` of a file that are new."""
        before = self._reported.pop(path, None)
        if not findings:
            return
        stamp: Sequence[int] = ()
        if path != self._log.directory:
            with suppress(OSError):
                stamp = self._disk.file_stamps([path])
        self._reported[path] = _Reported(stamp, frozenset(findings))
        known = before.findings if before is not None and before.stamp == stamp else frozenset()
        for finding in findings:
            if finding not in known:
                self._on_finding(finding)


def _findings_of(place: _Place, examined: Examined) -> list[Finding]:
    # An index is never synced, so any power failure may tear it. Its next reader rebuilds it.
    findings = [
        each
        for each in examined.findings
        if each.severity != Severity.NOTE and each.flaw != Flaw.INDEX
    ]
    if not examined.survey.holes and place.next_index not in (None, examined.after.index):
        findings.append(
            Finding(
                Severity.DAMAGE,
                Flaw.MISSING_SEGMENT,
                place.path,
                examined.end,
                f"batches up to {place.next_index}",
                f"an end before batch {examined.after.index}",
                Span(examined.after.index, place.next_index),
            )
        )
    return findings


def _up_to_active(infos: Sequence[SegmentInfo]) -> list[_Place]:
    """The segments after the first active one wait for a flush, and may have no file yet."""
    places = []
    for info in infos:
        next_index = None if info.is_active else info.next_index
        places.append(_Place(info.first_index, info.path, info.generation, next_index))
        if info.is_active:
            break
    return places
