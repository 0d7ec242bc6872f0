"""Finds the directories of logs, and whether a process has a log open. Changes nothing."""

import os
from typing import Final

from quorumlog._base.ports import Disk
from quorumlog.errors import UnusableDirectory
from quorumlog.log.inspection.inventory import QUARANTINE_PREFIX, is_log
from quorumlog.log.journal.anchor import JournalPaths
from quorumlog.log.segments.paths import QUARANTINE_INFIX, parent_of
from quorumlog.protocol.shared_directory import GROUPS_NAME, NODE_LOCK_NAME

MAX_DEPTH: Final = 4
"""How many levels of directories are searched: cluster, node, groups, group."""

_LOCKS: Final = ("lock", NODE_LOCK_NAME)
_JOURNAL: Final = JournalPaths(GROUPS_NAME)
_JOURNALS: Final = (_JOURNAL.journal, _JOURNAL.emptied, _JOURNAL.damaged)
"""A journal has the files of a log, but is checked and repaired only together with its replicas."""


def find_logs(disk: Disk, directory: str) -> list[str]:
    """The directories of logs in order: ``directory`` itself, or those below it.

    Also returns directories that cannot be read but may contain a log. Opening them raises the
    error.

    Raises:
        UnusableDirectory: ``directory`` cannot be read, or there is no log.
    """
    directory = directory.rstrip("/") or "/"
    if os.path.basename(os.path.realpath(directory)) in _JOURNALS:
        raise UnusableDirectory(
            f"{directory} is the journal of a node: specify the data directory that contains it"
        )
    try:
        disk.list_directory(directory)
    except OSError as error:
        raise UnusableDirectory(
            f"{directory} cannot be read ({error.strerror}): specify the directory of a log, of "
            "a node or of `quorumlog dev`"
        ) from error
    found = _logs_below(disk, directory, MAX_DEPTH)
    if not found:
        raise UnusableDirectory(
            f"there is no log in {directory}: specify the directory of a log, of a node or of "
            "`quorumlog dev`"
        )
    return found


def _logs_below(disk: Disk, directory: str, depth: int) -> list[str]:
    try:
        names = disk.list_directory(directory)
    except (NotADirectoryError, FileNotFoundError):
        return []
    except OSError as error:
        # Without permission, the directory belongs to another user, unless it is where a node keeps
        # its logs. After another error it may contain a log, so it is not skipped.
        is_of_others = isinstance(error, PermissionError)
        is_group = parent_of(directory).rpartition("/")[2] == GROUPS_NAME
        return [] if is_of_others and not is_group else [directory]
    if is_log(names):
        return [directory]
    if not depth:
        return []
    kept = [
        name for name in names if name.startswith(QUARANTINE_PREFIX) or QUARANTINE_INFIX in name
    ]
    below = [f"{directory}/{name}" for name in names if name not in (*kept, *_JOURNALS)]
    return [log for path in below for log in _logs_below(disk, path, depth - 1)]


def locks_of(disk: Disk, directory: str) -> list[str]:
    """The lock files that protect a log: its own, and that of the node to which it may belong."""
    node = parent_of(parent_of(directory))
    if node == "." or not disk.exists(f"{node}/{_LOCKS[1]}"):
        # The path may contain links or dots. The operating system resolves this one.
        node = f"{directory}/../.."
    return [f"{directory}/{_LOCKS[0]}", f"{node}/{_LOCKS[1]}"]


def is_locked(disk: Disk, directory: str) -> bool:
    """Whether a process has the log in ``directory`` open. Creates no file."""
    for path in locks_of(disk, directory):
        try:
            if disk.is_locked(path):
                return True
        except OSError:
            # The lock cannot be read, perhaps because another user owns it. Then assume that the
            # log is open.
            return True
    return False
