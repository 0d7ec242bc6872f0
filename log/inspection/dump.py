"""Lists the batches of a log, and the damage between them. Changes nothing."""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from quorumlog._base.ports import Disk, File
from quorumlog.errors import (
    ConfigError,
    Corrupt,
    ProtocolError,
    StorageError,
    UnusableDirectory,
)
from quorumlog.log.format.batch import (
    ENCRYPTED,
    HEADER_SIZE,
    Batch,
    BatchHeader,
    Kind,
    decode_header,
)
from quorumlog.log.format.records import decode_records
from quorumlog.log.inspection.damage import Finding, Flaw, Point, Severity
from quorumlog.log.inspection.examine import begin_of, examine
from quorumlog.log.inspection.examined import Examined, Task, missing_segment
from quorumlog.log.inspection.find_logs import is_locked
from quorumlog.log.inspection.inventory import SegmentFile, take_inventory
from quorumlog.log.inspection.journal_check import examine_journal, log_end_at
from quorumlog.log.inspection.log_ends import LogEnds
from quorumlog.log.inspection.log_walk import OPEN_ATTEMPTS
from quorumlog.log.inspection.survey import Run
from quorumlog.log.journal.beside_node import place_of
from quorumlog.log.ownership import is_member
from quorumlog.log.replica.reader import ReplicaReader
from quorumlog.log.segments.cipher import SegmentCipher
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.log.segments.segment_files import SegmentChanged
from quorumlog.types import Record

_READ_BYTES = 1024 * 1024


@dataclass(frozen=True, slots=True)
class DumpedBatch:
    """A batch and its byte position.

    Attributes:
        stored: the batch as it is on disk.
        plain: the batch as it was appended. None: it cannot be decrypted, and ``hidden`` says why.
        is_committed: False if it is of a replica, and not known to be committed.
    """

    stored: Batch
    plain: Batch | None
    file: str
    byte_position: int
    hidden: str = ""
    is_committed: bool = True

    def records(self, start: int) -> Iterator[Record]:
        """The records of the batch from offset ``start``.

        Raises:
            StorageError: the batch cannot be decrypted.
            InvalidBatch, CodecUnavailable
        """
        if self.plain is None:
            raise StorageError(self.hidden)
        header = self.plain.header
        if header.kind == Kind.RECORDS:
            yield from decode_records(header, self.plain.body, start)


def dump(
    disk: Disk,
    directory: str,
    start_offset: int = 0,
    ring: KeyRing | None = None,
    *,
    with_journal: bool = False,
) -> Iterator[DumpedBatch | Finding]:
    """The batches of the log from ``start_offset``, in order, with a finding at each damaged place.

    Segments before that offset are not read. If a process has the log open, only the synced part is
    returned. With ``with_journal``, a replica is read as a whole: the batches that are only in the
    journal of its node follow, or a finding if that cannot be read, and each batch says whether it
    is known to be committed.

    Raises:
        UnusableDirectory: the directory cannot be read, or contains no log.
    """
    walk = _Walk(disk, directory, start_offset, ring)
    if not with_journal:
        yield from walk.items()
        return
    place = place_of(disk, directory)
    journal = None if place is None else examine_journal(disk, place.groups, ring)
    reader = ReplicaReader(disk, directory, None if journal is None else journal.reading)
    # Before the batches are read, because until then a new leader may still replace them.
    committed_index = None
    if reader.place is not None or is_member(disk, directory):
        committed = reader.committed()
        committed_index = None if committed is None else committed.last_index

    def marked(item: DumpedBatch) -> DumpedBatch:
        if committed_index is None or item.stored.header.index <= committed_index:
            return item
        return replace(item, is_committed=False)

    for item in walk.items():
        yield marked(item) if isinstance(item, DumpedBatch) else item
    if journal is not None and journal.finding is not None:
        yield journal.finding
    elif journal is not None and walk.end is not None:
        for batch in reader.journaled_after(log_end_at(walk.end)):
            if _is_wanted(batch.header, start_offset):
                yield marked(DumpedBatch(batch, batch, journal.path, 0))
        stranded = journal.check_stranded(reader, walk.end)
        yield from (each for each in stranded if each.severity != Severity.NOTE)


class _Walk:
    """The progress of a dump.

    If the log is open, its segments may be removed and replaced during the dump. Then the dump
    lists them again, and continues after the last returned batch.
    """

    def __init__(self, disk: Disk, directory: str, start_offset: int, ring: KeyRing | None) -> None:
        self._disk = disk
        self._directory = directory
        self._start_offset = start_offset
        self._ring = ring
        self.is_open = is_locked(disk, directory)
        self._before: Point | None = None
        """The end of the last segment, which the next one has to continue. None: it is unknown."""
        self.next_index = 0
        """For an open log: all batches before this index were returned, or are damaged."""
        self._absent: list[Finding] = []
        """The segments that the last listing has found to be missing at the end of the log."""
        self._first: Examined | None = None
        self._last: Examined | None = None

    def items(self) -> Iterator[DumpedBatch | Finding]:
        """The batches and findings of all segments."""
        ends = LogEnds(self._disk, self._directory, is_open=self.is_open)
        segments = self.segments()
        number = attempts = failed_at = 0
        while number < len(segments):
            if self.next_index > failed_at:
                attempts = 0
            is_sure = not self.is_open or attempts == OPEN_ATTEMPTS
            try:
                yield from self.in_segment(segments, number, is_sure=is_sure)
                number += 1
            except SegmentChanged:
                attempts += 1
                failed_at = self.next_index
                segments = self.segments()
                number = self.number_in(segments)
        if self._first is not None and self._last is not None:
            for finding in ends.check_start(self._first, self._last):
                is_wanted = self._start_offset < self._first.begin.offset
                if is_wanted and finding.severity is Severity.DAMAGE:
                    yield finding
        yield from self._absent
        if self.end is not None and not self._absent:
            yield from ends.check_end(self.end.index)

    @property
    def end(self) -> Point | None:
        """The end of the segment that was read last. None: it is unknown."""
        return self._before

    def segments(self) -> list[SegmentFile]:
        """The present segments. Raises UnusableDirectory."""
        directory = self._directory
        try:
            found = take_inventory(self._disk, directory, is_open=self.is_open)
        except OSError as error:
            raise UnusableDirectory(
                f"{directory} cannot be read ({error.strerror}): specify the directory of a log"
            ) from error
        if not (found.segments or found.unfinished or found.lost_end or found.is_replica):
            raise UnusableDirectory(
                f"there is no log in {directory}: specify the directory of a log"
            )
        self._absent = [each for each in found.findings if each.flaw is Flaw.MISSING_SEGMENT]
        return found.segments

    def number_in(self, segments: Sequence[SegmentFile]) -> int:
        """The index in ``segments`` of the one that contains the next batch."""
        firsts = [each.first_index for each in segments]
        return max(bisect_right(firsts, self.next_index) - 1, 0)

    def in_segment(
        self, segments: Sequence[SegmentFile], number: int, *, is_sure: bool
    ) -> Iterator[DumpedBatch | Finding]:
        """The batches and findings of one segment.

        Raises:
            SegmentChanged: there seems to be damage, but not ``is_sure``: the segment may have
                changed.
        """
        source, behind = segments[number], segments[number + 1 : number + 2]
        bound = begin_of(self._disk, behind[0]) if behind else None
        # A dump from offset 0 skips nothing, because the first segments may have no records.
        if bound is not None and self._start_offset and bound.offset <= self._start_offset:
            return
        before = self._before
        if self.is_open and before is not None and before.index < self.next_index:
            # The segment was replaced after it was examined, and more batches were returned than it
            # had.
            before = None
        if number and before is not None and before.index < source.first_index:
            if not is_sure:
                raise SegmentChanged(source.path)
            yield missing_segment(source, before, begin_of(self._disk, source))
        if self.is_open and before is not None and before.index != source.first_index:
            before = None
        task = Task(source, before, bound, not behind, self.is_open, with_records=False)
        try:
            examined = examine(self._disk, task, lambda size_bytes: None)
            if not is_sure and _findings_of(examined):
                raise SegmentChanged(source.path)
            for item in _in_segment(self._disk, examined, self._start_offset, self._ring):
                if isinstance(item, DumpedBatch) and self.is_open:
                    next_index = item.stored.header.next_index
                    if next_index <= self.next_index:
                        continue
                    self.next_index = next_index
                yield item
        except (OSError, ProtocolError) as error:
            if not is_sure:
                raise SegmentChanged(source.path) from error
            reason = error.strerror if isinstance(error, OSError) else error
            found = f"an error: {reason}"
            yield Finding(Severity.DAMAGE, Flaw.UNREADABLE, source.path, 0, "a segment", found)
            self._before = None
            if self.is_open and behind:
                self.next_index = max(self.next_index, behind[0].first_index)
        else:
            self._before = examined.after
            self._last = examined
            if number == 0:
                self._first = examined


def _in_segment(
    disk: Disk, examined: Examined, start_offset: int, ring: KeyRing | None
) -> Iterator[DumpedBatch | Finding]:
    findings = sorted(_findings_of(examined), key=lambda each: each.position, reverse=True)
    path = examined.source.path
    cipher, why = _cipher_of(examined, ring)
    file = disk.open_readonly(path)
    try:
        for run in examined.runs:
            while findings and findings[-1].position < run.end:
                yield findings.pop()
            for byte_position, stored in batches_of(file, run):
                if _is_wanted(stored.header, start_offset):
                    yield _dumped(stored, path, byte_position, cipher, why)
    finally:
        file.close()
    while findings:
        yield findings.pop()


def _is_wanted(header: BatchHeader, start_offset: int) -> bool:
    if header.record_count:
        return header.next_offset > start_offset
    return header.base_offset >= start_offset


def _findings_of(examined: Examined) -> list[Finding]:
    return [each for each in examined.findings if each.severity != Severity.NOTE]


def _cipher_of(examined: Examined, ring: KeyRing | None) -> tuple[SegmentCipher | None, str]:
    """The cipher of a segment, or why there is none."""
    header, path = examined.header, examined.source.path
    if header is None:
        return None, f"{path}: the header of this segment is lost, and with it the name of its key"
    try:
        return SegmentCipher.open(ring, header, path), ""
    except (StorageError, ConfigError) as error:
        return None, str(error)


def _dumped(
    stored: Batch, path: str, byte_position: int, cipher: SegmentCipher | None, why: str
) -> DumpedBatch:
    if not stored.header.flags & ENCRYPTED:
        return DumpedBatch(stored, stored, path, byte_position)
    if cipher is None:
        return DumpedBatch(stored, None, path, byte_position, why)
    try:
        return DumpedBatch(stored, cipher.decrypt(stored, path, byte_position), path, byte_position)
    except Corrupt as error:
        return DumpedBatch(stored, None, path, byte_position, str(error))


def batches_of(file: File, run: Run) -> Iterator[tuple[int, Batch]]:
    """The batches of a valid run, as views of the read data.

    Raises:
        ProtocolError: the batches are gone, because the file was changed in the meantime.
        OSError
    """
    byte_position = run.byte_position
    size_bytes = _READ_BYTES
    while byte_position < run.end:
        data = memoryview(file.read_at(byte_position, min(size_bytes, run.end - byte_position)))
        begin = byte_position
        for batch in _whole_batches(data):
            yield byte_position, batch
            byte_position += batch.size_bytes
        if byte_position == begin and size_bytes > _READ_BYTES:
            raise ProtocolError(
                f"no batch of {run.end - byte_position} bytes at byte {byte_position}"
            )
        # If not even one batch fits, read more at once.
        size_bytes = _READ_BYTES if byte_position > begin else 8 * _READ_BYTES


def _whole_batches(data: memoryview) -> Iterator[Batch]:
    """The complete batches in ``data``."""
    at = 0
    while at + HEADER_SIZE <= len(data):
        header = decode_header(data, at)
        body_at, end = at + HEADER_SIZE, at + header.size_bytes
        if end > len(data):
            return
        yield Batch(header, data[at:body_at], data[body_at:end])
        at = end
