"""Checks the journal of a node, which has the last batches of its replicas. Changes nothing."""

from dataclasses import dataclass

from quorumlog._base.ports import Disk
from quorumlog.errors import Corrupt, IncompleteLog, StorageError
from quorumlog.log.format.batch import decode_fields
from quorumlog.log.inspection.batch_check import BatchCheck
from quorumlog.log.inspection.damage import Finding, Flaw, Point, Severity, Span
from quorumlog.log.inspection.log_report import Verified
from quorumlog.log.journal.anchor import JournalPaths
from quorumlog.log.replica.journal_reading import JournalReading
from quorumlog.log.replica.reader import LogEnd, ReplicaReader
from quorumlog.log.segments.key_ring import KeyRing


@dataclass(frozen=True, slots=True)
class CheckedJournal:
    """The journal at ``path``, or the ``finding`` that says why its batches are unknown."""

    path: str
    reading: JournalReading | None = None
    finding: Finding | None = None

    def add_to(self, verified: Verified, reader: ReplicaReader, *, with_records: bool) -> None:
        """Check the batches that continue the ``verified`` replica, and add them to its report."""
        if not verified.segments:
            return
        report, end = verified.report, verified.segments[-1].after
        check = BatchCheck(self.path, None, None, None, with_records=with_records)
        for batch in reader.journaled_after(log_end_at(end)):
            header = batch.header
            wrong = check.visit(0, decode_fields(batch.head, 0), batch.head, batch.body)
            if wrong is not None:
                expected = f"batch {header.index} of {report.directory}"
                indexes = Span(header.index, header.next_index)
                offsets = Span(header.base_offset, header.next_offset)
                finding = Finding(
                    Severity.DAMAGE, Flaw.JOURNAL, self.path, 0, expected, wrong, indexes, offsets
                )
                report.add([finding])
            report.journaled_batches += 1
            report.next_index, report.end_offset = header.next_index, header.next_offset
        report.counts.add(check.counts)
        report.add(self.check_stranded(reader, end))

    def check_stranded(self, reader: ReplicaReader, end: Point) -> list[Finding]:
        """A finding if the journal has later batches that do not continue the segments."""
        stranded = reader.stranded_after(log_end_at(end))
        if not stranded:
            return []
        first, last = stranded[0].header, stranded[-1].header
        try:
            reader.check_journaled(log_end_at(end))
        except IncompleteLog as error:
            indexes, offsets = Span(end.index, last.next_index), Span(end.offset, last.next_offset)
            fields = error.file, 0, error.expected, error.got, indexes, offsets
            return [Finding(Severity.DAMAGE, Flaw.MISSING_END, *fields)]
        expected = "batches that continue the segments"
        found = (
            f"batches {first.index} to {last.index} of term {last.term} of {reader.directory}, "
            "which are not used: the replica has been truncated or replaced, or is being written"
        )
        return [Finding(Severity.NOTE, Flaw.JOURNAL, self.path, 0, expected, found)]


def log_end_at(point: Point) -> LogEnd:
    return LogEnd(point.index, point.offset, point.term)


def examine_journal(disk: Disk, groups_directory: str, ring: KeyRing | None) -> CheckedJournal:
    """Read and check the journal of the replicas in ``groups_directory``, if they have one. Call
    this before their segments are read. Without the right keys, it checks only the checksums."""
    path = JournalPaths(groups_directory).journal
    try:
        reading = JournalReading(disk, groups_directory, ring)
    except Corrupt as error:
        found = f"{error.got}, so each partition here may be missing its last records"
        finding = Finding(
            Severity.DAMAGE, Flaw.JOURNAL, error.file, error.position, error.expected, found
        )
    except (StorageError, OSError) as error:
        finding = Finding(
            Severity.DAMAGE, Flaw.UNREADABLE, path, 0, "a journal", f"an error: {error}"
        )
    else:
        if reading.key_error is None:
            return CheckedJournal(path, reading)
        if ring is not None:
            expected = "a journal that the given keys open"
            found = str(reading.key_error)
            finding = Finding(Severity.DAMAGE, Flaw.LOCKED, path, 0, expected, found)
        else:
            expected = "a journal that can be decoded"
            found = "an encrypted one: without --keys, the last records of partitions are skipped"
            finding = Finding(Severity.NOTE, Flaw.NOT_CHECKED, path, 0, expected, found)
    return CheckedJournal(path, finding=finding)
