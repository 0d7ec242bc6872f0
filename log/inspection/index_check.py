"""Checks the sparse index next to a segment."""

from quorumlog._base.ports import Disk
from quorumlog.log.inspection.damage import Flaw, Severity
from quorumlog.log.inspection.examined import Examined, Task
from quorumlog.log.segments.index_files import seal_of
from quorumlog.log.segments.paths import index_path_of
from quorumlog.log.segments.sparse_index import SparseIndex, decode_index, read_index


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
