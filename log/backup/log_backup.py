"""Backs up and restores one log, for ``quorumlog.backup`` and ``quorumlog.restore``.

A backup is a copy of the log's directory with a *manifest*, which says what was copied and when.
Both directions take the same steps: ``LogCopy`` fills a temporary directory, and ``Destination``
gives it the name of the target when it is complete.

A backup can be opened and written like any log. So a new backup replaces an earlier one only if
that is of the same source, and still ends where its manifest says.
"""

from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Any

from quorumlog.errors import UnusableDirectory
from quorumlog.log.backup.destination import Destination, read_manifest
from quorumlog.log.backup.journaled import JournalReading
from quorumlog.log.backup.left_out import LeftOut
from quorumlog.log.backup.log_copy import CopiedLog, LogCopy
from quorumlog.log.format.batch import Batch
from quorumlog.log.journal.beside_node import place_of
from quorumlog.log.segments.mark import MarkPages
from quorumlog.log.segments.paths import first_indexes_of, segment_name
from quorumlog.ports import Clock, Disk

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
            than a backup of it.
        LogLocked: ``target`` is open, or another backup to it is in progress.
        Corrupt, IncompleteLog: ``source`` is damaged.
        KeyMissing, WrongKey: as ``JournalReading.batches_to_copy``.
        StorageError, OSError
    """
    with Destination(disk, target, [source]) as destination:
        before = destination.manifest
        if before:
            _check_replaceable(disk, target, before, source)
        journaled: Sequence[Batch] = ()
        place = place_of(disk, given_source or source)
        if place is not None:
            reading = JournalReading(disk, place.groups, keys)
            journaled = reading.batches_to_copy().get(place.group, ())
        copied = LogCopy(disk, source, destination.path, destination.previous).run(journaled, keys)
        left_out = tuple(find_left_out(copied))
        manifest: dict[str, Any] = {
            "kind": KIND,
            "source": source,
            "created_ms": clock.wall_ms(),
            "log": describe(copied),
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
) -> CopiedLog:
    """Copy the log in ``backup`` to ``target``, which must be empty or not exist. Durable on
    return.

    Args:
        complete: gets the directory of the copy, its description and the time of the backup, before
            ``target`` appears. It may append to the copy, and returns the new description.

    Raises:
        UnusableDirectory: ``backup`` is not a backup of a log, or ``target`` is not empty.
        Corrupt, IncompleteLog, StorageError, OSError
    """
    manifest = read_manifest(disk, backup)
    if manifest.get("kind") != KIND:
        raise UnusableDirectory(f"{backup} is a backup of a {manifest.get('kind')}, not of a log")
    with Destination(disk, target, [backup], replaces=False) as destination:
        copied = LogCopy(disk, backup, destination.path).run()
        if complete is not None:
            copied = complete(destination.path, copied, manifest["created_ms"])
        destination.finish()
        return copied


def describe(copied: CopiedLog) -> dict[str, int]:
    """The entry of a log in a manifest."""
    return {
        "start_offset": copied.start_offset,
        "end_offset": copied.end_offset,
        "last_index": copied.last_index,
        "last_term": copied.last_term,
        "segments": copied.segments,
    }


def check_unchanged(disk: Disk, directory: str, described: dict[str, int]) -> None:
    """Raise UnusableDirectory if the copy of a log was written to after the backup."""
    firsts = first_indexes_of(disk.list_directory(directory))
    mark = None
    if firsts:
        file = disk.open_readonly(f"{directory}/{segment_name(firsts[-1])}")
        try:
            mark = MarkPages().load(file)
        finally:
            file.close()
    if mark is None or mark.index != described["last_index"] or not mark.is_closed:
        raise UnusableDirectory(
            f"{directory} was written to since it was backed up, and these changes would be "
            "lost: choose a new directory"
        )


def _check_replaceable(disk: Disk, target: str, manifest: dict[str, Any], source: str) -> None:
    if manifest.get("kind") != KIND or manifest.get("source") != source:
        raise UnusableDirectory(
            f"{target} is a backup of {manifest.get('source')}, not of {source}: choose another "
            "directory"
        )
    check_unchanged(disk, target, manifest["log"])
