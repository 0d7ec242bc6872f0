"""Builds a closed log from batches that another log has committed.

A restore gets the batches of a log piece by piece, and calls :func:`extend_log` for each piece.
Batches keep their indexes, terms and offsets. The first of them need not be batch 1: the *origin*
says at which index and offset the log begins.

The log is *closed* in that no replica has it open: each call opens it, appends, marks all batches
as committed, and closes it again. The restore of a topic calls this at each node that gets a
replica (``broker/backups/staging.py``), and that of a cluster for the logs that it downloads.
"""

from collections.abc import Sequence
from contextlib import closing

from quorumlog._base.ports import Clock, Disk
from quorumlog.errors import InvalidArgument
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Batch, Kind
from quorumlog.log.log import Log
from quorumlog.log.opening.install import create_first_segment
from quorumlog.log.segments.paths import parent_of
from quorumlog.log.state_snapshot import LogOrigin
from quorumlog.types import Index, Term


def extend_log(
    disk: Disk,
    directory: str,
    config: LogConfig,
    clock: Clock,
    origin: LogOrigin,
    batches: Sequence[Batch],
) -> tuple[Term, Index]:
    """Append those ``batches`` that the log lacks, and return its last term and index. A new log
    begins at ``origin``. Blocks, is durable on return, and can be repeated after a crash.

    Raises:
        InvalidArgument: they do not continue the log. None of them was appended.
        StorageError, OSError
    """
    if not disk.exists(directory):
        # Under another name first. After a crash, a directory without its first segment would open
        # as a new log that begins at offset 0.
        draft = f"{directory}.new"
        if disk.exists(draft):
            disk.remove_directory(draft)
        disk.make_directory(draft)
        create_first_segment(disk, draft, clock, config, origin)
        disk.rename(draft, directory)
    # Also if the directory exists, because an earlier call may have ended before this sync.
    disk.sync_directory(parent_of(directory))
    with closing(Log.open(disk, directory, config, clock, is_complete=True)) as log:
        new_batches = [batch for batch in batches if batch.header.next_index > log.next_index]
        _check_continues(log, new_batches)
        log.append(new_batches)
        log.advance_commit_floor(log.last_index)
        return log.last_term, log.last_index


def _check_continues(log: Log, batches: Sequence[Batch]) -> None:
    """The batches come from another process, so a wrong order is bad input. ``Log.append`` would
    take it for a bug of this process."""
    index, offset = log.next_index, log.end_offset
    term, timestamp_ms = log.last_term, log.last_timestamp_ms
    for batch in batches:
        header = batch.header
        is_next = header.index == index and header.base_offset == offset
        goes_back = header.term < term or header.timestamp_ms < timestamp_ms
        # Only a gap, which replaces batches that compaction has removed, has several indexes.
        has_valid_length = header.index_count == 1 or header.kind is Kind.GAP
        if not is_next or goes_back or not has_valid_length:
            raise InvalidArgument(
                f"the batches do not continue the log: expected index {index} at offset {offset}, "
                f"with at least term {term} and time {timestamp_ms}, but got the indexes "
                f"[{header.index}, {header.next_index}) at offset {header.base_offset}, with term "
                f"{header.term} and time {header.timestamp_ms}"
            )
        index, offset = header.next_index, header.next_offset
        term, timestamp_ms = header.term, header.timestamp_ms
