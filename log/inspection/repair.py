"""Carries out a repair. After a crash at any point, the next repair finishes the work.

Each step first copies or moves the data that it removes into the quarantine, durably. Segments are
rewritten in the same way as by compaction (:mod:`quorumlog.log.opening.interrupted_operations`):
the new file is complete and synced before it counts. From then on, the next open also puts it in
place.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from threading import Event
from typing import Final

from fastcrc.crc32 import iscsi as crc32c

from quorumlog._base.ports import Clock, Disk
from quorumlog.errors import DiskFull, InvariantViolation, LogLocked, StorageError
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Batch, BatchHeader, Kind
from quorumlog.log.hard_state import HardStateFile
from quorumlog.log.inspection.damage import Flaw, Point
from quorumlog.log.inspection.dump import batches_of
from quorumlog.log.inspection.find_logs import is_locked, locks_of
from quorumlog.log.inspection.inventory import MISPLACED_SUFFIX
from quorumlog.log.inspection.key_index_check import check_key_index, index_files_of
from quorumlog.log.inspection.log_report import LogReport, Verified
from quorumlog.log.inspection.quarantine import Quarantine
from quorumlog.log.inspection.repair_actions import (
    Action,
    CutTail,
    Gap,
    KeepAside,
    Place,
    Plan,
    RebuildIndex,
    Reinstate,
    RemoveKeyIndex,
    RenewHardState,
    Rewrite,
    Settle,
    WriteHeader,
    WriteMark,
)
from quorumlog.log.inspection.repair_plan import Copies, plan_repair
from quorumlog.log.inspection.survey import SafeReader
from quorumlog.log.inspection.verify import verify_log
from quorumlog.log.opening.interrupted_operations import finish_interrupted, replace_segments
from quorumlog.log.segments.cipher import SegmentCipher
from quorumlog.log.segments.disk_errors import is_full
from quorumlog.log.segments.index_files import (
    build_index,
    remove_optional_files,
    seal_of,
    write_index,
)
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.log.segments.mark import MARKS_END, MarkPages
from quorumlog.log.segments.paths import compacted_name, first_index_of, index_path_of, segment_name
from quorumlog.log.segments.segment_header import HEADER_BYTES, decode_segment_header
from quorumlog.log.throttle import Throttle
from quorumlog.log.writing.compacted_file import CompactedFile

MAX_ROUNDS: Final = 6
"""A repair examines its own result up to this often: first file names, then contents, then
indexes."""

_HEADER_PAGE_BYTES: Final = 4096
_NO_LIMIT_BYTES_S: Final = 2**60


@dataclass(slots=True)
class RepairReport:
    """The result of a repair.

    Attributes:
        actions: the actions in the order in which they were done.
        refusals: what could not be repaired, and why.
        is_partial: for a plan: further actions are known only after these.
        kept: the quarantine directory, or empty.
        after: the result of verifying the repaired log.
        error: why the log could not be examined or completely repaired, or empty.
        name: the partition of a replica that has lost data, if it is known.
    """

    directory: str
    actions: list[Action] = field(default_factory=list)
    refusals: list[str] = field(default_factory=list)
    is_partial: bool = False
    kept: str = ""
    after: LogReport | None = None
    error: str = ""
    name: str = ""


def plan(disk: Disk, directory: str, clock: Clock, ring: KeyRing | None = None) -> Plan:
    """The first actions that :func:`repair` would take for the log in ``directory``. Changes
    nothing.

    Raises:
        LogLocked: a process has the log open.
        UnusableDirectory: the directory cannot be read.
    """
    verified = verify_log(disk, directory, ring=ring)
    if verified.report.is_open:
        raise in_use(directory)
    made = plan_repair(verified, clock.wall_ms(), has_keys=ring is not None)
    made.actions[:0] = plan_key_index(disk, directory, verified.report, made.actions, ring)
    return made


def plan_key_index(
    disk: Disk, directory: str, report: LogReport, actions: Sequence[Action], ring: KeyRing | None
) -> list[RemoveKeyIndex]:
    """The removal of the key index, if it is wrong now or after ``actions``. It has to come before
    them, so that no crash leaves the old index beside the new log."""
    if not index_files_of(disk, directory).exists():
        return []
    if any(action.lost or isinstance(action, Reinstate) for action in actions):
        why = "the records of the log change"
    elif any(each.flaw is Flaw.KEY_INDEX for each in check_key_index(disk, report, ring)):
        why = "it is corrupt or differs from the log"
    else:
        return []
    sentence = f"remove the key index, because {why}: the next open builds it again"
    return [RemoveKeyIndex(sentence, directory)]


def repair(disk: Disk, directory: str, clock: Clock, ring: KeyRing | None = None) -> RepairReport:
    """Repair the log in ``directory``. All changes are durable on return.

    Args:
        clock: the time for new segments and for the name of the quarantine.
        ring: used to find batches that cannot be decrypted, and to replace lost batches without
            records. Everything else needs no keys.

    Raises:
        LogLocked: a process has the log open.
        DiskFull: free some space and repair again.
        StorageError: another error of the disk. Repair again.
        UnusableDirectory: the directory cannot be read.
    """
    with repairing(disk, directory, clock, ring) as work:
        work.repair_segments()
    return work.report


@contextmanager
def repairing(
    disk: Disk, directory: str, clock: Clock, ring: KeyRing | None
) -> "Iterator[LogRepair]":
    """Lock the log in ``directory`` for a repair. The block raises as :func:`repair`."""
    if is_locked(disk, directory):
        raise in_use(directory)
    work = LogRepair(disk, directory, clock, ring)
    try:
        with ExitStack() as locks:
            own, of_node = locks_of(disk, directory)
            for path in (own, of_node):
                if path == own or disk.exists(path):
                    locks.callback(disk.lock(path).release)
            yield work
    except BlockingIOError as error:
        raise in_use(directory) from error
    except OSError as error:
        raise _refused(directory, error, work.quarantine) from error


def in_use(directory: str) -> LogLocked:
    return LogLocked(f"{directory} is in use: stop the process that has it open, then repair it")


def _refused(directory: str, error: OSError, quarantine: Quarantine) -> StorageError:
    so_far = f"; what was removed or overwritten so far is kept in {quarantine.path}"
    behind = so_far if quarantine.is_used else ""
    if is_full(error):
        return DiskFull(
            f"the disk of {directory} is full: free some space, then repair it again{behind}"
        )
    return StorageError(
        f"{directory} cannot be repaired ({error.strerror or error}): check the disk, then repair "
        f"it again{behind}"
    )


class LogRepair:
    """The repair of one log, whose locks the caller has. All calls block, and raise errors of the
    disk."""

    def __init__(self, disk: Disk, directory: str, clock: Clock, ring: KeyRing | None) -> None:
        self.report = RepairReport(directory)
        self.quarantine = Quarantine(disk, directory, clock.wall_ms())
        self._disk = disk
        self._directory = directory
        self._clock = clock
        self._ring = ring
        self._throttle = Throttle(_NO_LIMIT_BYTES_S, clock, Event())

    def repair_segments(self, copies: Copies | None = None) -> None:
        """Plan and carry out actions until none is left, and add them to the report."""
        report = self.report
        for _ in range(MAX_ROUNDS):
            verified = self.finish()
            now_ms = self._clock.wall_ms()
            todo = plan_repair(verified, now_ms, copies, has_keys=self._ring is not None)
            report.refusals = todo.refusals
            todo.actions[:0] = plan_key_index(
                self._disk, self._directory, verified.report, todo.actions, self._ring
            )
            if not todo.actions:
                return
            for action in todo.actions:
                self._perform(action)
                report.actions.append(action)
        self.finish()

    def finish(self) -> Verified:
        """Verify the log as it is now, for the report."""
        verified = verify_log(self._disk, self._directory, ring=self._ring, is_mine=True)
        self.report.after = verified.report
        self.report.kept = self.quarantine.path if self.quarantine.is_used else ""
        return verified

    def _perform(self, action: Action) -> None:
        """Carry out one action, durably."""
        match action:
            case Settle():
                for path in action.kept:
                    self.quarantine.copy(path, 0, None, action.sentence)
                finish_interrupted(self._disk, self._directory)
            case Place():
                self._place(action)
            case KeepAside():
                remove_optional_files(self._disk, action.path)
                self.quarantine.move(index_path_of(action.path), action.sentence)
                self.quarantine.move(action.path, action.sentence)
            case CutTail():
                remove_optional_files(self._disk, action.path)
                self._cut(action)
            case WriteHeader():
                self._write_header(action)
            case WriteMark():
                self._write_mark(action)
            case RebuildIndex():
                self._rebuild_index(action)
            case RemoveKeyIndex():
                index_files_of(self._disk, action.path).remove()
            case RenewHardState():
                self._renew_hard_state(action)
            case Rewrite():
                self._rewrite(action)
            case _:
                raise InvariantViolation(f"no way to do {action}")

    def _place(self, action: Place) -> None:
        """Rename a segment, by way of an unused name, because its place may still contain another
        segment that has to move."""
        disk, path = self._disk, action.path
        target = action.target
        if disk.exists(action.target) and not path.endswith(MISPLACED_SUFFIX):
            target = action.target + MISPLACED_SUFFIX
        elif disk.exists(action.target):
            return
        disk.rename(path, target)
        disk.sync_directory(self._directory)

    def _cut(self, action: CutTail) -> None:
        self.quarantine.copy(action.path, action.byte_position, action.end, action.sentence)
        file = self._disk.open(action.path)
        try:
            file.truncate(action.byte_position)
            file.sync()
        finally:
            file.close()

    def _write_header(self, action: WriteHeader) -> None:
        if action.header is None:
            raise InvariantViolation(f"no header for {action.path}")
        self.quarantine.copy(action.path, 0, _HEADER_PAGE_BYTES, action.sentence)
        encoded = action.header.encode()
        file = self._disk.open(action.path)
        try:
            file.write_at(0, [encoded, bytes(_HEADER_PAGE_BYTES - len(encoded))])
            file.sync()
        finally:
            file.close()

    def _write_mark(self, action: WriteMark) -> None:
        if action.mark is None:
            raise InvariantViolation(f"no mark for {action.path}")
        self.quarantine.copy(action.path, _HEADER_PAGE_BYTES, MARKS_END, action.sentence)
        file = self._disk.open(action.path)
        try:
            marks = MarkPages()
            marks.load(SafeReader(file, lambda size_bytes: None))
            # Both slots, because the older one may be damaged, or count as the newer one.
            for _ in range(2):
                marks.store(file, action.mark)
                file.sync()
        finally:
            file.close()

    def _rebuild_index(self, action: RebuildIndex) -> None:
        path = action.path
        self.quarantine.move(index_path_of(path), action.sentence)
        file = self._disk.open_readonly(path)
        try:
            header = decode_segment_header(file.read_at(0, HEADER_BYTES), path)
            index, end = build_index(
                file, path, header.first_index, action.last_index, LogConfig().index_interval_bytes
            )
        finally:
            file.close()
        write_index(self._disk, path, index, seal_of(header, action.last_index, end))
        written = self._disk.open(index_path_of(path))
        try:
            written.sync()
        finally:
            written.close()
        self._disk.sync_directory(self._directory)

    def _renew_hard_state(self, action: RenewHardState) -> None:
        self.quarantine.copy(action.path, 0, None, action.sentence)
        file = HardStateFile(self._disk, action.path)
        try:
            file.save(file.load())
        finally:
            file.close()

    def _rewrite(self, action: Rewrite) -> None:
        header, mark = action.header, action.mark
        if header is None or mark is None:
            raise InvariantViolation(f"no header or mark for {action.path}")
        first_index, next_index = header.first_index, action.next_index
        firsts = map(first_index_of, self._disk.list_directory(self._directory))
        replaced = [each for each in firsts if each and first_index <= each < next_index]
        for each in replaced:
            path = f"{self._directory}/{segment_name(each)}"
            self.quarantine.copy(path, 0, None, action.sentence)
        name = compacted_name(first_index, next_index)
        if self._disk.exists(f"{self._directory}/{name}"):
            # The file has no header. A complete one would already have been put in place.
            self._disk.remove(f"{self._directory}/{name}")
        made = CompactedFile(self._disk, self._directory, header, next_index, self._throttle)
        try:
            for batch in self._batches(action):
                made.append(batch)
            made.finish(replace(mark, byte_position=made.next_byte_position))
        except BaseException:
            made.abandon()
            raise
        others = [each for each in replaced if each != first_index]
        replace_segments(self._disk, self._directory, first_index, next_index, others)

    def _batches(self, action: Rewrite) -> Iterator[Batch]:
        """The batches of the new file, in their stored form."""
        runs = [piece for piece in action.pieces if not isinstance(piece, Gap)]
        file = self._disk.open_readonly(action.path) if runs else None
        try:
            for piece in action.pieces:
                if isinstance(piece, Gap):
                    yield from self._fillers(piece, action)
                elif file is not None:
                    for _, batch in batches_of(file, piece):
                        yield batch
        finally:
            if file is not None:
                file.close()

    def _fillers(self, gap: Gap, action: Rewrite) -> Iterator[Batch]:
        """A GAP batch is never encrypted, so only a gap without offsets needs the keys."""
        cipher = None
        if action.header is not None and gap.before.offset == gap.after.offset:
            cipher = SegmentCipher.open(self._ring, action.header, action.path)
        return gap_batches(gap) if cipher is None else map(cipher.encrypt, gap_batches(gap))


def gap_batches(gap: Gap) -> Iterator[Batch]:
    """Batches that cover exactly the indexes and offsets between two points.

    A GAP batch has to cover at least one offset. So batches without records are replaced one by
    one.
    """
    index, offset = gap.before.index, gap.before.offset
    while index < gap.after.index:
        indexes, offsets = gap.after.index - index, gap.after.offset - offset
        # Distributed evenly, because each of the remaining gaps needs indexes and offsets.
        parts = Gap(Point(index, offset, gap.after.term, 0), gap.after).parts
        header = BatchHeader(
            crc32c(b""),
            0,
            offsets // parts,
            index,
            gap.after.term,
            offset,
            gap.after.timestamp_ms,
            kind=Kind.GAP if offsets else Kind.NOOP,
            index_count=indexes // parts,
        )
        yield Batch(header, header.encode(), b"")
        index, offset = header.next_index, header.next_offset
