"""Examines one segment, whatever its state: header, mark, batches and index. Changes nothing."""

from contextlib import suppress
from typing import Final

from quorumlog._base.ports import Disk
from quorumlog.errors import Corrupt, ProtocolError
from quorumlog.log.format.batch import HEADER_SIZE, decode_fields
from quorumlog.log.inspection.batch_check import BatchCheck
from quorumlog.log.inspection.damage import Flaw, Point, Severity, Span
from quorumlog.log.inspection.examined import Examined, Progress, Task, point_at
from quorumlog.log.inspection.inventory import SegmentFile, header_in
from quorumlog.log.inspection.survey import Hole, SafeReader, follow, survey
from quorumlog.log.segments.index_files import seal_of
from quorumlog.log.segments.mark import MARKS_START, MarkPages
from quorumlog.log.segments.paths import index_path_of
from quorumlog.log.segments.scan import end_of_data
from quorumlog.log.segments.segment import DATA_START
from quorumlog.log.segments.segment_header import HEADER_BYTES, decode_segment_header
from quorumlog.log.segments.sparse_index import SparseIndex, decode_index, read_index
from quorumlog.types import Index, Offset, Term

_PAGE_BYTES: Final = 4096
_OPEN_ATTEMPTS: Final = 3
"""The mark of a log that is being written counts as damaged after this many reads."""


def examine(disk: Disk, task: Task, progress: Progress) -> Examined:
    """Read and check a whole segment.

    Raises:
        FileNotFoundError: the file is missing.
        OSError: it cannot be opened, or is not a file.
    """
    result = Examined(task.source, task.is_last)
    file = disk.open_readonly(task.source.path)
    try:
        result.size_bytes = file.size_bytes()
        reader = SafeReader(file, progress)
        check_header(task, reader, result)
        check_marks(task, reader, result)
        index = load_index(disk, task, result)
        check = BatchCheck(
            task.source.path, result.header, task.ring, index, with_records=task.with_records
        )
        _check_batches(task, reader, result, check)
        if task.is_last and not task.is_open:
            _check_tail(reader, result, check)
        result.counts = check.counts
        _judge_mark(task, result)
        wrong = check.wrong_entry or (None if result.survey.holes else check.passed_entry)
        if wrong is not None:
            note_wrong_index(task, result, f"a wrong entry: {wrong}")
        for byte_position, size_bytes, reason in reader.unreadable():
            found = f"an error: {reason}"
            expected = f"{size_bytes} readable bytes"
            result.note(Severity.DAMAGE, Flaw.UNREADABLE, byte_position, expected, found)
    finally:
        file.close()
    return result


def _required_end(task: Task, result: Examined) -> int:
    """The byte position up to which there must be batches, because they were on stable storage."""
    mark, bound = result.mark, task.bound
    end = DATA_START if task.is_last else max(result.size_bytes, DATA_START)
    if mark is not None and (task.is_last or (bound is not None and mark.index < bound.index)):
        end = max(end, mark.byte_position)
    return end


def _check_batches(task: Task, reader: SafeReader, result: Examined, check: BatchCheck) -> None:
    bound = task.bound
    mark = result.mark
    is_complete = mark is not None and mark.byte_position == result.size_bytes
    is_beyond = mark is not None and bound is not None and mark.index + 1 >= bound.index
    if task.is_last or is_complete or is_beyond:
        # A segment knows its own end better than the next one, which may belong to another log.
        bound = None if mark is None else point_at(mark)
    begin = result.begin
    if not result.is_begin_known:
        first = first_point(reader, begin.index)
        if first is not None:
            result.begin, result.is_begin_known = first, True
            begin = first
    end = _required_end(task, result)
    found = survey(reader, DATA_START, begin, end, bound, check.visit)
    result.survey = found
    result.after, result.end = found.after, found.end
    for hole in found.holes:
        _note_hole(result, hole)
    if found.holes and found.holes[-1].end == end and found.holes[-1].after is not None:
        result.after, result.end = found.holes[-1].after, end
    result.torn_end = result.end


def first_point(reader: SafeReader, first_index: Index) -> Point | None:
    """What the first batch continues, according to its header. None if the header is damaged."""
    try:
        fields = decode_fields(reader.read_at(DATA_START, HEADER_SIZE), 0)
    except ProtocolError:
        return None
    index, term, offset, timestamp_ms = fields[4:8]
    return (
        Point(Index(index), Offset(offset), Term(term), timestamp_ms)
        if index == first_index
        else None
    )


def begin_of(disk: Disk, source: SegmentFile) -> Point | None:
    """What the first batch of a segment continues, according to the segment header or to that
    batch."""
    header = header_in(disk, source.path)
    if header is not None:
        return Point(
            header.first_index, header.base_offset, header.prev_term, header.prev_timestamp_ms
        )
    with suppress(OSError):
        file = disk.open_readonly(source.path)
        try:
            return first_point(SafeReader(file, lambda size_bytes: None), source.first_index)
        finally:
            file.close()
    return None


def _note_hole(result: Examined, hole: Hole) -> None:
    before, after = hole.before, hole.after
    if after is not None and (before.index, before.offset) == (after.index, after.offset):
        result.note(
            Severity.REPAIRABLE,
            Flaw.TRAILING,
            hole.byte_position,
            "the end of the segment",
            hole.found,
        )
        return
    is_start_known = result.is_begin_known or hole.byte_position > DATA_START
    result.note(
        Severity.DAMAGE,
        Flaw.BATCHES,
        hole.byte_position,
        hole.expected,
        hole.found,
        Span(before.index, None if after is None else after.index),
        Span(before.offset if is_start_known else None, None if after is None else after.offset),
    )


def _check_tail(reader: SafeReader, result: Examined, check: BatchCheck) -> None:
    """Check the data after the mark: valid batches that no mark covers, then zeros or a torn
    tail."""
    run, wrong = follow(reader, result.end, result.after, result.size_bytes, check.visit)
    result.tail = run
    result.after, result.end = run.after, run.end
    result.torn_end = result.end
    if wrong is None:
        return
    result.torn_end = end_of_data(reader, result.end)
    if result.torn_end > result.end:
        result.note(
            Severity.REPAIRABLE,
            Flaw.TORN_TAIL,
            result.end,
            f"zeros or batch {result.after.index}",
            f"{result.torn_end - result.end} bytes that no mark covers ({wrong})",
        )


def _judge_mark(task: Task, result: Examined) -> None:
    """Compare the mark with the batches."""
    mark, found = result.mark, result.survey
    if mark is None or found.holes:
        return
    if task.is_last:
        truth, byte_position = found.after, found.end
    elif task.bound is not None and mark.index + 1 < result.after.index:
        # An interrupted truncation has lowered the mark, and not yet removed the batches.
        return
    else:
        truth, byte_position = result.after, result.end
    if (point_at(mark), mark.byte_position) != (truth, byte_position):
        result.is_mark_wrong = True
        result.note(
            Severity.REPAIRABLE,
            Flaw.MARK,
            MARKS_START,
            f"a mark at byte {byte_position} after {truth}",
            f"one at byte {mark.byte_position} after {point_at(mark)}",
        )


def load_index(disk: Disk, task: Task, result: Examined) -> SparseIndex | None:
    """The sparse index if there has to be a valid one. Also adds findings about its file."""
    source, header, mark = task.source, result.header, result.mark
    path = index_path_of(source.target)
    if source.path != source.target or header is None or not disk.exists(path):
        return None
    if task.is_last:
        if mark is None or not result.was_closed or mark.index < source.first_index:
            # An index from an earlier close is outdated. Its seal shows that.
            return None
        seal = seal_of(header, mark.index, mark.byte_position)
    elif mark is not None and mark.byte_position == result.size_bytes:
        seal = seal_of(header, mark.index, result.size_bytes)
    elif task.bound is None or task.bound.index <= source.first_index:
        return None
    else:
        seal = seal_of(header, task.bound.index - 1, result.size_bytes)
    try:
        file = disk.open_readonly(path)
        try:
            raw = read_index(file)
        finally:
            file.close()
    except OSError as error:
        note_wrong_index(task, result, f"an error: {error.strerror}")
        return None
    index = decode_index(raw, seal, 1)
    if index is None:
        note_wrong_index(task, result, "a damaged index, or one of another state of the log")
    return index


def note_wrong_index(task: Task, result: Examined, found: str) -> None:
    """Add a finding about the index file."""
    result.is_index_wrong = True
    result.note(
        Severity.REPAIRABLE,
        Flaw.INDEX,
        0,
        "the sparse index of the segment",
        f"{found}: it is rebuilt when it is needed",
        file=index_path_of(task.source.target),
    )


def check_header(task: Task, reader: SafeReader, result: Examined) -> None:
    source, before = task.source, task.before
    raw = reader.read_at(0, _PAGE_BYTES)
    try:
        result.header = header = decode_segment_header(raw, source.path)
    except Corrupt as error:
        # The batches will show what the header contained.
        severity = Severity.REPAIRABLE if before is not None else Severity.DAMAGE
        result.note(severity, Flaw.HEADER, error.position, error.expected, error.got)
        known = before is not None and before.index == source.first_index
        if before is not None and known:
            result.begin = before
        else:
            result.begin = Point(source.first_index, Offset(0), Term(0), 0)
            result.is_begin_known = source.first_index == 1
        return
    result.begin = Point(
        header.first_index, header.base_offset, header.prev_term, header.prev_timestamp_ms
    )
    if before is not None and before.index == header.first_index and before != result.begin:
        result.note(
            Severity.DAMAGE, Flaw.FOREIGN, 0, f"to continue {before}", f"to continue {result.begin}"
        )
    if raw[HEADER_BYTES:].strip(b"\0"):
        result.note(Severity.NOTE, Flaw.PADDING, HEADER_BYTES, "zeros", "other bytes")


def check_marks(task: Task, reader: SafeReader, result: Examined) -> None:
    attempts = _OPEN_ATTEMPTS if task.is_open and task.is_last else 1
    pages = [(at, reader.read_at(at, _PAGE_BYTES)) for at in (_PAGE_BYTES, 2 * _PAGE_BYTES)]
    marks = MarkPages()
    for _ in range(attempts):
        result.mark, result.damaged_slots = marks.load(reader), marks.damaged(reader)
        if not result.damaged_slots:
            break
    if result.mark is None:
        result.is_mark_wrong = True
        found = "two damaged slots" if result.damaged_slots else "none"
        severity = Severity.DAMAGE if task.is_last else Severity.REPAIRABLE
        result.note(severity, Flaw.MARK, _PAGE_BYTES, "a valid mark", found)
    else:
        for place in result.damaged_slots:
            result.note(
                Severity.REPAIRABLE,
                Flaw.MARK_SLOT,
                place,
                "a valid slot",
                "corrupt data; the other slot is used",
            )
    slot_bytes = marks.slot_bytes
    for at, page in pages:
        if page[slot_bytes:].strip(b"\0"):
            result.note(Severity.NOTE, Flaw.PADDING, at + slot_bytes, "zeros", "other bytes")
