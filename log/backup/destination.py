"""The directory of a backup, which appears complete or not at all.

The backup is written to ``<target>.partial``, which is renamed to ``<target>`` when it is complete
and synced. So a directory with the name ``<target>`` is a complete backup. Its file ``backup.json``
describes it.

An earlier backup at ``<target>`` is first renamed to ``<target>.replaced``, and removed when the
new one is in its place. After a crash between these steps both exist, and the next backup finishes
the work. Directories of these names that were not created by a backup are never changed.

From its start, the copy is no more readable than its sources, or than a ``<target>`` that exists.
"""

import errno
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from quorumlog._base.ports import Disk, Lock
from quorumlog.errors import LogLocked, UnusableDirectory
from quorumlog.log.backup.manifest import read_manifest, write_manifest
from quorumlog.log.backup.privacy import keep_private
from quorumlog.log.ownership import check_not_owned
from quorumlog.log.segments.paths import MANIFEST_NAME, parent_of

LOCK_NAME: Final = "backup.lock"
"""Locked during the backup. It also identifies a directory that a backup created."""

_PARTIAL = ".partial"
_REPLACED = ".replaced"


class Destination:
    """The directory in which one backup is made. Use it with ``with``: an unfinished backup is
    removed.

    Attributes:
        path: the empty directory to write to.
        previous: the earlier backup that will be replaced, or empty.
        manifest: the manifest of the earlier backup, or empty.
    """

    def __init__(
        self, disk: Disk, target: str, sources: Sequence[str] = (), *, replaces: bool = True
    ) -> None:
        """Lock and prepare the directory.

        Args:
            target: the directory in which the backup has to be in the end.
            sources: the directories whose data is copied.
            replaces: an earlier backup at ``target`` may be replaced.

        Raises:
            UnusableDirectory: ``target`` contains something that may not be replaced, or belongs to
                a node.
            LogLocked: another backup to ``target`` is in progress.
            OSError: from the disk.
        """
        check_not_owned(disk, target)
        self._disk = disk
        self._target = target
        self.path = target + _PARTIAL
        self._replaces = replaces
        self._is_finished = False
        self._has_removed_target = False
        self._lock = self._take_lock()
        try:
            self._recover()
            keep_private(disk, self.path, [target, *sources])
            self.manifest = self._check_target()
            self.previous = target if self.manifest else ""
        except BaseException:
            self.__exit__()
            raise

    def finish(self, manifest: Mapping[str, Any] | None = None) -> None:
        """Rename the directory to ``target``, durably. The caller has synced its files.

        ``manifest`` describes the backup. None: the directory is not a backup, but a restored log.
        """
        disk, target, previous = self._disk, self._target, self._target + _REPLACED
        if manifest is not None:
            write_manifest(disk, self.path, manifest)
        is_replaced = disk.exists(target)
        if is_replaced:
            disk.rename(target, previous)
        disk.rename(self.path, target)
        self._is_finished = True
        if manifest is None:
            # This file would identify the directory as a backup, which another backup may replace.
            disk.remove(f"{target}/{LOCK_NAME}")
            disk.sync_directory(target)
        disk.sync_directory(parent_of(target))
        if is_replaced:
            disk.remove_directory(previous)

    def __enter__(self) -> "Destination":
        return self

    def __exit__(self, *error: object) -> None:
        try:
            if not self._is_finished:
                if self._has_removed_target:
                    # The next attempt has to find it as private as it was.
                    with suppress(OSError):
                        self._disk.make_directory(self._target)
                        self._disk.restrict_access(self._target, [self.path])
                with suppress(OSError):
                    self._disk.remove_directory(self.path)
        finally:
            self._lock.release()

    def _take_lock(self) -> Lock:
        disk, path = self._disk, f"{self.path}/{LOCK_NAME}"
        while True:
            try:
                disk.make_directory(self.path)
            except PermissionError as error:
                raise UnusableDirectory(
                    f"{self.path}, which is renamed to {self._target} at the end of the backup, "
                    f"cannot be created: allow this user to write to {parent_of(self._target)}"
                ) from error
            names = disk.list_directory(self.path)
            if names and LOCK_NAME not in names:
                raise UnusableDirectory(
                    f"{self.path} contains files that are not part of an unfinished backup: move "
                    "it away, or choose another directory"
                )
            try:
                lock = disk.lock(path)
            except FileNotFoundError:
                continue
            except BlockingIOError as error:
                message = f"another backup to {self._target} is in progress: wait until it ends"
                raise LogLocked(message) from error
            if disk.exists(path):
                return lock
            # The other backup has just finished, and the lock file was renamed with its directory.
            lock.release()

    def _recover(self) -> None:
        """Undo or finish a backup that a crash interrupted."""
        disk, target, previous = self._disk, self._target, self._target + _REPLACED
        if disk.exists(f"{previous}/{LOCK_NAME}"):
            if disk.exists(target):
                disk.remove_directory(previous)
            else:
                disk.rename(previous, target)
        elif disk.exists(previous) and disk.exists(target):
            raise UnusableDirectory(
                f"{previous} exists and was not created by a backup: move it away, or choose "
                "another directory"
            )
        for name in disk.list_directory(self.path):
            if name != LOCK_NAME:
                _remove(disk, f"{self.path}/{name}")
        disk.sync_directory(parent_of(target))

    def _check_target(self) -> dict[str, Any]:
        """The manifest of the earlier backup, or an empty dict if ``target`` can be created."""
        disk, target = self._disk, self._target
        if not disk.exists(target):
            return {}
        try:
            names = disk.list_directory(target)
        except NotADirectoryError as error:
            raise UnusableDirectory(f"{target} is a file: choose a new directory") from error
        if names and not self._replaces:
            raise UnusableDirectory(f"{target} is not empty: choose a new directory")
        if MANIFEST_NAME in names:
            if disk.is_locked(f"{target}/lock"):
                raise LogLocked(
                    f"{target} is open as a log: close the log, or choose a new directory"
                )
            return read_manifest(disk, target)
        if names:
            raise UnusableDirectory(
                f"{target} contains files that are not part of a backup: choose a new directory, "
                "or the directory of an earlier backup"
            )
        try:
            disk.remove_directory(target)
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise
            raise UnusableDirectory(
                f"{target} is a mount point, which cannot be renamed: choose a directory below it"
            ) from error
        self._has_removed_target = True
        return {}


def _remove(disk: Disk, path: str) -> None:
    try:
        disk.list_directory(path)
    except NotADirectoryError:
        disk.remove(path)
    else:
        disk.remove_directory(path)
