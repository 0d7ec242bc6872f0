"""``quorumlog.backup`` and ``quorumlog.restore``: copies of a log that may be in use.

:mod:`quorumlog.log.backup` copies the files. This module adds what two kinds of logs need:

- The replica of a node may have its older records only in object storage. They are not copied, so
  both functions need ``allow_missing`` for it.
- The log of a table has given out revisions, which programs use as fencing tokens. After a restore
  the table must not give out the same ones again, so it skips those that may have been lost.
"""

import os
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from quorumlog._base.runtime.system import (
    PathArgument,
    SystemClock,
    SystemDisk,
    absolute_path,
    real_path,
)
from quorumlog.embedded.directory import typed_errors
from quorumlog.embedded.options import key_files, key_ring
from quorumlog.errors import KeyMissing, QuorumlogError
from quorumlog.log.backup.kinds import BackupKind, check_restorable
from quorumlog.log.backup.left_out import LeftOut
from quorumlog.log.backup.log_backup import KIND, back_up_log, restore_log
from quorumlog.log.backup.log_copy import CopiedLog
from quorumlog.log.backup.manifest import read_manifest
from quorumlog.log.config import LogConfig
from quorumlog.log.key_index.building import build_key_index, has_versions
from quorumlog.log.key_index.files import IndexFiles
from quorumlog.log.log import Log
from quorumlog.log.ownership import node_of, node_through_links

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing


def backup(
    source: PathArgument,
    target: PathArgument,
    *,
    keys: "KeyRing | PathArgument | None" = None,
    allow_missing: bool = False,
) -> CopiedLog:
    """Copy the log in directory ``source`` to ``target``. Any process may use the log in the
    meantime.

    Choose it for an embedded log or event store. For a ``file:`` directory use ``client.backup``,
    and for a cluster the command ``quorumlog cluster backup``.

    The copy is a log that :func:`quorumlog.open` only reads. It contains every record that was
    acknowledged before the call. Each batch in it has been read back and checked, and the copy is
    on stable storage when the call returns. ``target`` appears in one step, when it is complete.

    If ``target`` is an earlier backup of the same log, the new one replaces it in one step, and
    segments that have not changed are not copied again. Encrypted segments are copied as they are:
    the backup needs no key, and reading the copy needs the same keys as the log.

    Args:
        source: the directory of a log. Nothing in it is changed or locked.
        target: a new directory, or that of an earlier backup.
        keys: as in :func:`quorumlog.back_up_node`, for a replica of an encrypted node.
        allow_missing: copy the replica of a node even if some of its records are in object
            storage. The result names them as ``left_out``.

    Raises:
        UnusableDirectory: there is no log in ``source``, or ``target`` contains something else, or
            records that ``source`` has lost. Or the copy would lack records.
        LogLocked: ``target`` is open as a log, or another backup to it is in progress.
        Corrupt: the log is damaged. IncompleteLog: files are missing.
        DiskFull: there is no space for the copy. An earlier backup is unchanged.
        StorageError: another error of a disk.
    """
    path, copy = real_path("source", source), real_path("target", target)
    with typed_errors(copy):
        # The path tells whether the log is a replica in the directory of a node.
        given = absolute_path("source", source)
        if node_through_links(given) is None:
            return back_up_log(SystemDisk(), path, copy, SystemClock())
        # Not at the top: an embedded log does not need the server.
        from quorumlog.backups.one_replica import left_out_of_backup

        ring = key_ring(keys)
        find_left_out = partial(left_out_of_backup, given, ring, allow_missing=allow_missing)
        return back_up_log(SystemDisk(), path, copy, SystemClock(), find_left_out, ring, given)


def restore(
    backup: PathArgument,
    target: PathArgument,
    *,
    keys: "KeyRing | PathArgument | Sequence[KeyRing | PathArgument] | None" = None,
    allow_missing: bool = False,
) -> CopiedLog:
    """Copy the log in directory ``backup`` to the new directory ``target``, and check it. It takes
    the copies of ``quorumlog.backup``. For those of ``back_up_node`` and ``client.backup``, use
    ``restore_node``.

    The backup is not changed. For retention, the age of the restored records counts from the time
    at which the result is first opened with an age limit. The log of a table of
    :func:`quorumlog.open_tables` continues above the revisions and tokens that were given out after
    the backup.

    Args:
        keys: they only serve to find out what a backup of release 0.3 lacks, if its log was one
            replica of an encrypted node.
        allow_missing: restore even if the backup has lost files, or is of a replica with records in
            object storage. The result names these records as ``left_out``.

    Raises:
        UnusableDirectory: ``backup`` is not a backup of a log or lacks records, or ``target`` is
            not empty.
        Corrupt: the backup is damaged.
        DiskFull, StorageError
    """
    path, copy = real_path("backup", backup), real_path("target", target)
    with typed_errors(copy):
        check_restorable(SystemDisk(), path, copy, BackupKind.LOG)
        manifest = read_manifest(SystemDisk(), path)
        left_out: Sequence[LeftOut] = ()
        is_log = manifest.get("kind") == KIND
        # The source does not look like a replica if the directory `groups` of its node was a link.
        if is_log and ("left_out" in manifest or node_of(manifest["source"]) is not None):
            from quorumlog.backups.one_replica import left_out_of_restore

            ring = key_files(keys)
            left_out = left_out_of_restore(path, manifest, ring, allow_missing=allow_missing)
        copied = restore_log(
            SystemDisk(), path, copy, partial(_complete, copy), allow_missing=allow_missing
        )
        return replace(copied, left_out=(*left_out, *copied.left_out))


def _is_place_of_table(path: str) -> bool:
    """Whether ``path`` is where ``open_tables`` keeps a table: in ``NUMBER-NAME``, next to the file
    ``NUMBER.used``. For an empty log, only this shows that it is a table."""
    parent, name = os.path.split(path)
    return SystemDisk().exists(f"{parent}/{name.partition('-')[0]}.used")


def _complete(target: str, directory: str, copied: CopiedLog, backup_ms: int) -> CopiedLog:
    """Build the key index of a log that had one, or skip the lost revisions of a table. Return what
    the copy contains then. It is still in ``directory``, and will be renamed to ``target``.
    ``backup_ms`` is the time of the backup."""
    # Not at the top: a backup does not need the engine of tables.
    from quorumlog._shared.tables.restoring import LostTime, is_table, skip_lost_revisions

    clock = SystemClock()
    try:
        log = Log.open(SystemDisk(), directory, LogConfig(), clock, is_complete=True)
    except KeyMissing:
        return copied  # tables are not encrypted, and the first read by key builds the index
    with closing(log):
        has_table = is_table(log) if log.end_offset else _is_place_of_table(target)
        if not has_table:
            with suppress(QuorumlogError):  # a copy needs no codec or key for its records
                if has_versions(log):
                    build_key_index(log, IndexFiles(SystemDisk(), directory))
            return copied
        skip_lost_revisions(log, log.last_term, LostTime(backup_ms, clock.wall_ms()))
        # The batches that skip the revisions must count as committed.
        log.advance_commit_floor(log.last_index)
        return replace(copied, end_offset=log.end_offset, last_index=log.last_index)
