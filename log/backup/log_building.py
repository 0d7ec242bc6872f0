"""Builds a closed log from batches that another log has committed.

A restore gets the batches of a log piece by piece, and calls :func:`extend_log` for each piece.
Batches keep their indexes, terms and offsets. The first of them need not be batch 1: the *origin*
says at which index and offset the log begins.
"""

from collections.abc import Sequence
from contextlib import closing

from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Batch
from quorumlog.log.log import Log
from quorumlog.log.opening.install import create_first_segment
from quorumlog.log.segments.paths import parent_of
from quorumlog.log.state_snapshot import LogOrigin
from quorumlog.ports import Clock, Disk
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
        InvariantViolation: they do not continue the log.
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
        log.append([batch for batch in batches if batch.header.next_index > log.next_index])
        log.advance_commit_floor(log.last_index)
        return log.last_term, log.last_index
