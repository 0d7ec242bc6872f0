"""Reads all data of a log, or of all logs of a node, and reports what is wrong.

Changes nothing, and handles any damage. Memory is limited to 1 MiB of a segment at a time, its
sparse index, ``MAX_FINDINGS`` findings per log, the journal of one node, and about what a key index
needs while it serves.
"""

from contextlib import suppress

from quorumlog._base.ports import Disk
from quorumlog.errors import UnusableDirectory
from quorumlog.log.inspection.damage import Finding, Flaw, Severity
from quorumlog.log.inspection.examined import Progress
from quorumlog.log.inspection.find_logs import find_logs, is_locked
from quorumlog.log.inspection.journal_check import examine_journal
from quorumlog.log.inspection.key_index_check import check_key_index
from quorumlog.log.inspection.log_report import LogReport, Verified
from quorumlog.log.inspection.log_walk import OPEN_ATTEMPTS, LogWalk
from quorumlog.log.journal.beside_node import place_of
from quorumlog.log.replica.reader import ReplicaReader
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.log.segments.mark import MARKS_END
from quorumlog.log.segments.paths import first_index_of


def verify(
    disk: Disk,
    directory: str,
    *,
    ring: KeyRing | None = None,
    with_records: bool = True,
    progress: Progress = lambda size_bytes: None,
) -> list[LogReport]:
    """Verify the log in ``directory``, or every log below it.

    If a log below it is deleted in the meantime, it is left out. One that cannot be read is a
    finding. The report of a replica includes its batches in the journal of its node. A finding
    about a journal is in a further report, for the directory that contains the replicas.

    Args:
        ring: the keys for encrypted segments. Without them, only the stored checksums are checked.
        with_records: also decode the records. False: check only checksums and order.
        progress: called with the number of bytes that were read since the last call.

    Raises:
        UnusableDirectory: the directory cannot be read, or contains no log.
    """
    reports = []
    of_journals = []
    groups = journal = None
    for path in find_logs(disk, directory):
        place = place_of(disk, path)
        if place is not None and place.groups != groups:
            groups = place.groups
            journal = examine_journal(disk, groups, ring)
            if journal.finding is not None:
                of_journals.append(LogReport(groups, findings=[journal.finding]))
        try:
            verified = verify_log(
                disk, path, ring=ring, with_records=with_records, progress=progress
            )
        except UnusableDirectory as error:
            if not disk.exists(path):
                continue
            report = LogReport(path)
            expected = "a directory that can be read"
            report.add([Finding(Severity.DAMAGE, Flaw.UNREADABLE, path, 0, expected, str(error))])
            reports.append(report)
        else:
            if place is not None and journal is not None:
                reader = ReplicaReader(disk, path, journal.reading)
                journal.add_to(verified, reader, with_records=with_records)
            report = verified.report
            report.add(_locked(report))
            report.add(
                check_key_index(disk, report, ring, with_records=with_records, progress=progress)
            )
            reports.append(report)
    return [*reports, *of_journals]


def _locked(report: LogReport) -> list[Finding]:
    """A finding if the given keys do not decrypt some segments. Without another key file, these are
    lost. A repair does not need the keys."""
    counts = report.counts
    if not counts.locked:
        return []
    found = f"{counts.locked} that they do not open; the first one: {counts.lock_reason}"
    expected = "segments that the given keys open"
    return [Finding(Severity.DAMAGE, Flaw.LOCKED, report.directory, 0, expected, found)]


def verify_log(
    disk: Disk,
    directory: str,
    *,
    ring: KeyRing | None = None,
    with_records: bool = True,
    progress: Progress = lambda size_bytes: None,
    is_mine: bool = False,
) -> Verified:
    """Verify the files of the one log in ``directory``, without its key index. Arguments and errors
    as :func:`verify`.

    Args:
        is_mine: the caller has locked the log, and does not write it now.
    """
    attempts = 0
    while True:
        is_open = not is_mine and is_locked(disk, directory)
        state = _state_of(disk, directory)
        walk = LogWalk(disk, directory, is_open, ring, with_records, progress)
        verified = walk.run()
        if is_open or is_mine or verified.report.is_clean:
            return verified
        attempts += 1
        is_open_now = is_locked(disk, directory)
        if not is_open_now and (attempts == OPEN_ATTEMPTS or state == _state_of(disk, directory)):
            return verified
        # A process opened the log in the meantime, so the findings may be its writes.


def _state_of(disk: Disk, directory: str) -> object:
    """A value that changes when a process opens the log: the file names, and the last mark."""
    with suppress(OSError):
        names = disk.list_directory(directory)
        last = next((name for name in reversed(names) if first_index_of(name) is not None), None)
        if last is None:
            return names
        file = disk.open_readonly(f"{directory}/{last}")
        try:
            return names, file.size_bytes(), file.read_at(0, MARKS_END)
        finally:
            file.close()
    return None
