"""Backs up and restores one log, for ``quorumlog.backup`` and ``quorumlog.restore``.

A backup is a copy of the log's directory with a manifest (``manifest.py``).
Both directions take the same steps: ``LogCopy`` fills a temporary directory, and ``Destination``
gives it the name of the target when it is complete.

Earlier releases let a program write to a backup. So a new backup replaces an earlier one only if
that is of the same source, and still ends where its manifest says. The source also has to have all
that the earlier one has (``replacing.py``).
"""

from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Any

from quorumlog._base.ports import Clock, Disk
from quorumlog._base.quoting import command_line
from quorumlog.errors import IncompleteLog, UnusableDirectory
from quorumlog.log.backup.destination import Destination
from quorumlog.log.backup.left_out import (
    USE_ANOTHER_BACKUP,
    LeftOut,
    check_accepted,
    lost_from_backup,
)
from quorumlog.log.backup.log_copy import CopiedLog, LogCopy
from quorumlog.log.backup.manifest import CopyEntry, read_manifest
from quorumlog.log.backup.replacing import check_unchanged, find_loss, refusal, repairs_in
from quorumlog.log.cleaning.record_ages import mark_restored
from quorumlog.log.journal.beside_node import place_of
from quorumlog.log.ownership import is_member
from quorumlog.log.replica.journal_reading import JournalReading
from quorumlog.log.replica.reader import LogEnd, ReplicaReader
from quorumlog.types import Offset

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

KIND = "log"
"""The ``kind`` in the manifest of such a backup."""


def back_up_log(
    disk: Disk,
    source: str,
    target: str,
    clock: Clock,
    find_left_out: Callable[[CopiedLog], Sequence[LeftOut]] = lambda copied: (),
    keys: "KeyRing | None" = None,
    given_source: str | None = None,
) -> CopiedLog:
    """Copy the log in ``source``, which may be open, to ``target``. The copy is durable on return.

    Args:
        find_left_out: tells what the copy lacks, before it replaces an earlier backup.
        keys: for the journal, if the log is a replica of an encrypted node.
        given_source: ``source`` before its links were resolved. If ``groups`` is a link, only this
            path leads to the journal.

    Raises:
        UnusableDirectory: there is no log in ``source``, or ``target`` contains something other
            than a backup of it, or records that ``source`` lacks.
        LogLocked: ``target`` is open, or another backup to it is in progress.
        Corrupt, IncompleteLog: ``source`` is damaged.
        KeyMissing, WrongKey: as ``JournalReading.wait_for_unread``.
        StorageError, OSError
    """
    with Destination(disk, target, [source]) as destination:
        before = destination.manifest
        if before:
            _check_replaceable(disk, target, before, source)
        reader = ReplicaReader(disk, given_source or source)
        place = place_of(disk, given_source or source)
        if place is not None:
            reader.journal = journal = JournalReading(disk, place.groups, keys)
            journal.wait_for_unread()
        copy = LogCopy(disk, source, destination.path, destination.previous)
        copied = copy_log(copy, reader, keys)
        reader.check_segments(clock)
        if is_member(disk, source):
            copied = with_commit_floor(copy, copied, reader, destination.path)
        if before:
            described, time_ms = CopyEntry.decode(before["log"]), before["created_ms"]
            loss = find_loss(disk, target, described, source, destination.path, copied, time_ms)
            if loss:
                raise UnusableDirectory(refusal(disk, source, target, loss))
        left_out = tuple(find_left_out(copied))
        manifest: dict[str, Any] = {
            "kind": KIND,
            "source": source,
            "created_ms": clock.wall_ms(),
            "log": CopyEntry.of(copied, repairs_in(disk, source)).encode(),
        }
        if left_out:
            # The copy cannot tell that without its keys, and has no state snapshots.
            manifest["left_out"] = [asdict(each) for each in left_out]
        destination.finish(manifest)
        return replace(copied, left_out=left_out)


def restore_log(
    disk: Disk,
    backup: str,
    target: str,
    complete: Callable[[str, CopiedLog, int], CopiedLog] | None = None,
    *,
    allow_missing: bool = False,
) -> CopiedLog:
    """Copy the log in ``backup`` to ``target``, which must be empty or not exist. Durable on
    return.

    Args:
        complete: gets the directory of the copy, its description and the time of the backup, before
            ``target`` appears. It may append to the copy, and returns the new description.

    Raises:
        UnusableDirectory: ``backup`` is not a backup of a log, or ``target`` is not empty. Or the
            backup has lost records, and ``allow_missing`` is not set.
        Corrupt, IncompleteLog, StorageError, OSError
    """
    manifest = read_manifest(disk, backup)
    if manifest.get("kind") != KIND:
        raise UnusableDirectory(f"{backup} is a backup of a {manifest.get('kind')}, not of a log")
    with Destination(disk, target, [backup], replaces=False) as destination:
        copied = LogCopy(disk, backup, destination.path).run()
        described = CopyEntry.decode(manifest["log"])
        check_is_whole(backup, copied, described.last_index)
        if described.committed_offset is not None:
            copied = replace(copied, committed_offset=Offset(described.committed_offset))
        # A program may have written to the backup, and then have deleted records on purpose.
        if copied.last_index <= described.last_index:
            found = range(copied.start_offset, copied.end_offset)
            lost = lost_from_backup(backup, described.offsets, found)
            check_accepted(lost, USE_ANOTHER_BACKUP, allow_missing=allow_missing)
            copied = replace(copied, left_out=tuple(lost))
        if complete is not None:
            copied = complete(destination.path, copied, manifest["created_ms"])
        mark_restored(disk, destination.path)
        destination.finish()
        return copied


def copy_log(copy: LogCopy, reader: ReplicaReader, keys: "KeyRing | None") -> CopiedLog:
    """Run ``copy`` with the batches in the journal. Raises IncompleteLog if these do not continue
    the segments, and otherwise as :meth:`LogCopy.run`."""
    copied = copy.run(reader.journaled(), keys)
    reader.check_journaled(LogEnd(copied.last_index + 1, copied.end_offset, copied.last_term))
    return copied


def with_commit_floor(
    copy: LogCopy, copied: CopiedLog, reader: ReplicaReader, directory: str
) -> CopiedLog:
    """Record in the finished copy of a replica how far it is known to be committed."""
    committed = reader.committed(directory)
    if committed is None:
        return copied
    copy.store_commit_floor(committed.last_index)
    return replace(copied, committed_offset=committed.end_offset)


def check_is_whole(backup: str, found: CopiedLog, last_index: int) -> None:
    """Raise IncompleteLog if the log in ``backup`` ends before the manifest's ``last_index``."""
    if found.last_index < last_index:
        raise IncompleteLog(
            backup,
            0,
            f"batches up to {last_index}, according to the manifest of the backup",
            f"a log that ends with batch {found.last_index} at offset {found.end_offset}",
            "Put its last segment back, or restore another backup",
        )


def _check_replaceable(disk: Disk, target: str, manifest: dict[str, Any], source: str) -> None:
    if manifest.get("kind") != KIND and manifest.get("source") == source:
        verify = command_line("quorumlog log verify {}", source)
        raise UnusableDirectory(
            f"{target} was not replaced, because it is the backup of a node, and {source} is not "
            "the data directory of a node any more: check that the right disk is mounted, and "
            f"what `{verify}` finds"
        )
    if manifest.get("kind") != KIND or manifest.get("source") != source:
        raise UnusableDirectory(
            f"{target} is a backup of {manifest.get('source')}, not of {source}: choose another "
            "directory"
        )
    check_unchanged(disk, target, CopyEntry.decode(manifest["log"]))
