"""Finds corruption in the sealed segments of an open log before a reader does.

The scrubber reads files at a limited rate and takes no lock of the log, so writers never wait for
it. If the log deletes or compacts a segment in the meantime, the segment may look damaged.
Therefore the scrubber checks a damaged segment a second time.

It finds bit rot only when the operating system reads the disk, not the page cache. That is the case
for segments that have not been read for a long time.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from quorumlog.errors import Closed, ConfigError, Corrupt, LogFenced, StorageError
from quorumlog.log.inspection.damage import Finding, Flaw, Severity, Span
from quorumlog.log.inspection.examine import begin_of, examine
from quorumlog.log.inspection.examined import Task
from quorumlog.log.inspection.inventory import SegmentFile
from quorumlog.log.segments.paths import first_indexes_of, parent_of, segment_name
from quorumlog.log.throttle import MIN_BYTES_S, Stopped, StopSignal, Throttle
from quorumlog.log.writing.segment_maintenance import SegmentInfo
from quorumlog.ports import Clock, Disk
from quorumlog.runtime.logger import get_logger
from quorumlog.types import Index

MAX_REPORTED: Final = 10_000
"""Number of findings that are remembered, so that each is reported once. After more, some are
repeated."""

DEFAULT_PAUSE_S: Final = 3600.0

_log = get_logger("quorumlog.log")


@dataclass(frozen=True, slots=True)
class _Place:
    """A segment. Compaction increases its generation."""

    first_index: Index
    path: str
    generation: int


class ScrubbedLog(Protocol):
    """What a scrubber needs of a log, see :class:`quorumlog.log.log.Log`."""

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
    """The result for one segment. It has no findings if the segment was deleted, compacted or
    truncated in the meantime."""

    path: str
    findings: tuple[Finding, ...] = ()


class Scrubber:
    """Checks the sealed segments of one log in order, again and again. One thread calls it.

    The first pass begins at a segment that depends on the time. Otherwise a process that always
    ends before a pass is complete would check only the first segments.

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
            on_finding: called once for each finding, in the thread that runs the scrubber.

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
        self._reported: set[Finding] = set()
        self._clock = clock
        self._next_index: Index | None = None
        self._begun_at = Index(0)
        """Where the first pass began. The segments before it are checked at the end of the pass."""
        self._until: Index | None = None
        """Where the first pass ends, once it has continued at the first segment."""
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
        places = self._places()
        # The last one is needed only to know the end of the one before it.
        sealed = len(places) - 1
        if sealed > 0 and self._next_index is None:
            self._begun_at = places[self._clock.wall_ms() % sealed].first_index
            self._next_index = self._begun_at
        next_index = self._next_index or 0
        at = next((at for at, each in enumerate(places) if each.first_index >= next_index), sealed)
        if at >= sealed and self._begun_at:
            self._until, self._begun_at, at = self._begun_at, Index(0), 0
        is_round = self._until is not None and places[at].first_index >= self._until
        if at >= sealed or is_round:
            self._next_index, self._until = Index(0), None
            return None
        place, behind = places[at : at + 2]
        self._next_index = Index(place.first_index + 1)
        findings = self._damage_of(place, behind)
        self.segments_checked += 1
        if findings:
            # A change by the log is no corruption. Corruption is still there the second time.
            now = self._places()
            if [each for each in now if each in (place, behind)] != [place, behind]:
                return Checked(place.path)
            again = self._damage_of(place, behind)
            findings = [each for each in findings if each in again]
            # The log may have deleted it during the second check.
            if findings and place not in self._places():
                return Checked(place.path)
        for finding in findings:
            self._report(finding)
        return Checked(place.path, tuple(findings))

    def _places(self) -> list[_Place]:
        """The sealed segments, and the one after them."""
        try:
            infos = self._log.segments()
        except Corrupt as error:
            # A header cannot be read, so the log cannot list its segments. Use the directory
            # instead.
            self._report(
                Finding(
                    Severity.DAMAGE,
                    Flaw.HEADER,
                    error.file,
                    error.position,
                    error.expected,
                    error.got,
                )
            )
            return self._places_by_name(parent_of(error.file))
        except (Closed, LogFenced):
            raise
        except StorageError as error:
            self._report(
                Finding(Severity.DAMAGE, Flaw.UNREADABLE, "", 0, "the segments", str(error))
            )
            return []
        return _up_to_active(infos)

    def _places_by_name(self, directory: str) -> list[_Place]:
        try:
            names = self._disk.list_directory(directory)
        except OSError:
            return []
        firsts = first_indexes_of(names)
        # Without the last one: during a roll, the one before it may not be sealed yet.
        return [_Place(each, f"{directory}/{segment_name(each)}", 0) for each in firsts[:-1]]

    def _damage_of(self, place: _Place, behind: _Place) -> list[Finding]:
        """The damage of a segment, if the log has not changed or deleted it in the meantime."""
        source = SegmentFile(place.first_index, place.path, place.path)
        bound = begin_of(self._disk, SegmentFile(behind.first_index, behind.path, behind.path))
        task = Task(source, None, bound, is_last=False, with_records=False)
        try:
            examined = examine(self._disk, task, self._spend)
        except FileNotFoundError:
            flaw = Flaw.MISSING_SEGMENT
            return [Finding(Severity.DAMAGE, flaw, place.path, 0, "a segment", "no such file")]
        except OSError as error:
            found = f"an error: {error.strerror}"
            return [Finding(Severity.DAMAGE, Flaw.UNREADABLE, place.path, 0, "a segment", found)]
        # An index is never synced, so any power failure may tear it. Its next reader rebuilds it.
        findings = [
            each
            for each in examined.findings
            if each.severity != Severity.NOTE and each.flaw != Flaw.INDEX
        ]
        if not examined.survey.holes and examined.after.index != behind.first_index:
            findings.append(
                Finding(
                    Severity.DAMAGE,
                    Flaw.MISSING_SEGMENT,
                    place.path,
                    examined.end,
                    f"batches up to {behind.first_index}",
                    f"an end before batch {examined.after.index}",
                    Span(examined.after.index, behind.first_index),
                )
            )
        return findings

    def _spend(self, size_bytes: int) -> None:
        self.bytes_read += size_bytes
        self._throttle.spend(size_bytes)

    def _report(self, finding: Finding) -> None:
        if finding in self._reported:
            return
        if len(self._reported) >= MAX_REPORTED:
            self._reported.clear()
        self._reported.add(finding)
        self._on_finding(finding)


def _up_to_active(infos: Sequence[SegmentInfo]) -> list[_Place]:
    places = []
    for info in infos:
        places.append(_Place(info.first_index, info.path, info.generation))
        if info.is_active:
            break
    return places
