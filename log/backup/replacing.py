"""Decides whether the new copy of a log may replace an earlier one.

It may if its source has only grown since, apart from retention and compaction. A source that was
emptied, replaced by an older or another directory, or repaired with gaps lacks records of which the
earlier backup may be the last copy.
"""

from contextlib import suppress
from itertools import count

from quorumlog._base.ports import Disk
from quorumlog._base.quoting import command_line
from quorumlog.errors import Corrupt, UnusableDirectory
from quorumlog.log.backup.log_copy import CopiedLog
from quorumlog.log.backup.manifest import CopyEntry
from quorumlog.log.format.batch import TRANSACTIONAL, BatchHeader, Kind
from quorumlog.log.inspection.inventory import QUARANTINE_PREFIX, quarantine_name
from quorumlog.log.replica.reader import ReplicaReader
from quorumlog.log.replica.stored import stored_end, stored_headers


def check_unchanged(disk: Disk, directory: str, described: CopyEntry) -> None:
    """Raise UnusableDirectory if the copy of a log was written to after the backup. A copy that has
    lost files is no obstacle: the new backup copies them again."""
    try:
        stored = stored_end(disk, directory)
    except (Corrupt, FileNotFoundError):
        return
    if stored is None or stored.mark.index < described.last_index:
        return
    if stored.mark.index > described.last_index or not stored.mark.is_closed:
        raise UnusableDirectory(
            f"{directory} was written to since it was backed up, and these changes would be "
            "lost: choose a new directory"
        )


def repairs_in(disk: Disk, directory: str) -> list[str]:
    """The names of the folders that repairs have left in a log."""
    with suppress(FileNotFoundError):
        names = disk.list_directory(directory)
        return [name for name in names if name.startswith(QUARANTINE_PREFIX)]
    return []


def find_loss(
    disk: Disk,
    earlier: str,
    described: CopyEntry,
    source: str,
    copy: str,
    copied: CopiedLog,
    earlier_ms: int,
) -> str:
    """Say what the ``earlier`` copy has and the new one lacks. Empty: nothing.

    Args:
        described: the entry of the earlier copy in its manifest.
        copy, copied: the directory and the description of the new copy of ``source``.
        earlier_ms: the time of the earlier backup.
    """
    index = described.last_index
    if ReplicaReader(disk, source).saved_term() > described.last_term:
        # The leader of a later term may have replaced the batches that were not committed.
        index = min(index, _commit_floor(disk, earlier))
    if copied.last_index < index:
        return (
            f"it ends with batch {copied.last_index} at offset {copied.end_offset}, and the backup "
            f"with batch {described.last_index} at offset {described.end_offset}"
        )
    # Retention moves the start in the mark before it removes a segment.
    start_offset = max(described.start_offset, _start_offset(disk, source, copied))
    if start_offset < copied.start_offset:
        return f"the segments with the offsets [{start_offset}, {copied.start_offset}) are missing"
    old, new = _header_at(disk, earlier, index), _header_at(disk, copy, index)
    if old is not None and new is not None and not _is_same(old, new):
        return f"it has other records than the backup before offset {old.next_offset}"
    repairs = repairs_in(disk, source)
    known = described.repairs
    if known is None:
        # The name of a repair has its time.
        known = [each for each in repairs if each < quarantine_name(earlier_ms)]
    if not set(repairs) <= set(known):
        return _find_gap(disk, earlier, copy, copied)
    return ""


def refusal(disk: Disk, source: str, target: str, losses: str, partition: str = "") -> str:
    """The message for a backup that does not replace ``target``.

    Args:
        partition: the one to restore, if ``target`` is the backup of a node.
    """
    restored = unused_path(disk, f"{target}-restored")
    options = ["--partition", partition] if partition else []
    restore = command_line("quorumlog restore {} {}", target, restored, options=options)
    new = unused_path(disk, target)
    backup = command_line("quorumlog backup {} {} --allow-missing", source, new)
    return (
        f"{target} was not replaced, because it may be the last copy of records that {source} does "
        f"not have: {losses}. Check that the right disk is mounted, and that no older directory "
        f"was put in its place. `{restore}` gets these records back. To keep them and to back up "
        f"the present data too, run `{backup}`"
    )


def unused_path(disk: Disk, path: str) -> str:
    """``path``, with a number after it if it exists."""
    numbered = (path if number == 1 else f"{path}-{number}" for number in count(1))
    return next(each for each in numbered if not disk.exists(each))


def _commit_floor(disk: Disk, directory: str) -> int:
    with suppress(Corrupt, FileNotFoundError):
        stored = stored_end(disk, directory)
        return 0 if stored is None else stored.mark.commit_floor
    return 0


def _start_offset(disk: Disk, source: str, copied: CopiedLog) -> int:
    """Where the log starts according to its last mark."""
    with suppress(Corrupt, FileNotFoundError):
        if (stored := stored_end(disk, source)) is not None:
            return stored.mark.start_offset
    return copied.start_offset


def _header_at(disk: Disk, directory: str, index: int) -> BatchHeader | None:
    """The batch with this index, or its gap. None: retention has removed it, or it is damaged."""
    with suppress(Corrupt, FileNotFoundError):
        for header in stored_headers(disk, directory, index):
            return header if header.index <= index else None
    return None


def _is_same(old: BatchHeader, new: BatchHeader) -> bool:
    """Whether two batches with one index are the same, apart from what compaction changes."""
    if Kind.GAP in (old.kind, new.kind):
        return old.term == new.term
    has_same_time = old.timestamp_ms == new.timestamp_ms
    return old.term == new.term and has_same_time and old.next_offset == new.next_offset


def _find_gap(disk: Disk, earlier: str, copy: str, copied: CopiedLog) -> str:
    """Name the first gap in ``copy`` for which ``earlier`` has records. Reads all headers."""
    for gap in stored_headers(disk, copy, copied.start_index):
        if gap.kind is not Kind.GAP or gap.next_offset <= copied.start_offset:
            continue
        with suppress(Corrupt, FileNotFoundError):
            for old in stored_headers(disk, earlier, gap.index):
                if old.index >= gap.next_index:
                    break
                # The records of an aborted transaction become a gap without any loss.
                if old.kind is Kind.RECORDS and not old.flags & TRANSACTIONAL:
                    offsets = f"[{gap.base_offset}, {gap.next_offset})"
                    return f"it was repaired, and has a gap at the offsets {offsets}"
    return ""
