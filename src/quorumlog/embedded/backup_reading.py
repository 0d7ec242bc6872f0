"""Lets ``quorumlog.open`` read the backup of a log without changing it.

Opening a log writes to it, and the program's retention would delete what is old by now. So the log
gets a disk in memory that shows the files of the backup, runs no maintenance, and refuses writes.
"""

import os
from collections.abc import Sequence
from contextlib import closing, suppress
from functools import partial
from typing import NoReturn

from quorumlog._base.runtime.memory_disk import MemoryDisk
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.embedded.committed import CommittedLog
from quorumlog.errors import DirectoryChanged, PermissionDenied, UnusableDirectory
from quorumlog.log.backup.kinds import BackupKind, check_restorable, way_to_write
from quorumlog.log.backup.manifest import CopyEntry, read_manifest
from quorumlog.log.backup.replacing import check_unchanged
from quorumlog.log.format.batch import Batch
from quorumlog.log.ownership import node_of
from quorumlog.log.segments.paths import MANIFEST_NAME


def is_unused_backup(directory: str) -> bool:
    """Whether ``directory`` is still the copy that its manifest describes. Earlier releases let a
    program write to a backup, which has then become its log.

    Raises:
        UnusableDirectory: it is the backup of a whole node.
    """
    disk, owner = SystemDisk(), _owner_of(directory)
    if owner == directory:
        check_restorable(disk, directory, f"{directory}-restored", BackupKind.LOG)
    try:
        manifest = read_manifest(disk, owner)
        is_own = owner == directory
        described = manifest["log"] if is_own else manifest["logs"][os.path.basename(directory)]
    except (UnusableDirectory, KeyError):
        return True  # its records may be the only ones
    try:
        check_unchanged(disk, directory, CopyEntry.decode(described))
    except UnusableDirectory:
        return False
    return True


def view_of(directory: str) -> MemoryDisk:
    """Return a disk with the files of the backup, whose writes stay in memory.

    It takes no lock, so the next backup can replace the directory. Reads then raise
    DirectoryChanged.
    """
    real, view = SystemDisk(), MemoryDisk()
    manifest = f"{_owner_of(directory)}/{MANIFEST_NAME}"
    stamp = _stamp_of(manifest)

    def read(path: str, byte_position: int, size_bytes: int) -> bytes:
        try:
            with closing(real.open_readonly(path)) as file:
                return file.read_at(byte_position, size_bytes)
        finally:
            if _stamp_of(manifest) != stamp:
                raise DirectoryChanged(f"the backup {directory} was replaced: open it again")

    view.make_directory(directory)
    for entry in list(os.scandir(directory)):
        if entry.is_file():
            view.add_copy(entry.path, entry.stat().st_size, partial(read, entry.path))
    return view


def write_refusal(directory: str) -> PermissionDenied:
    """Return the error for a call that would change the backup in ``directory``."""
    return PermissionDenied(
        f"{directory} is a backup, which can only be read: {way_to_write(_owner_of(directory))}"
    )


class BackupLog(CommittedLog):
    """The storage of a backup. An append would stay in memory, so it must not succeed."""

    path: str

    def append(self, batches: Sequence[Batch]) -> NoReturn:
        raise write_refusal(self.path)

    def close(self) -> None:
        with suppress(DirectoryChanged):  # closing writes only to memory
            super().close()


def _owner_of(directory: str) -> str:
    """Return the directory with the manifest: the log's own, or the backup of its node."""
    has_own = os.path.exists(f"{directory}/{MANIFEST_NAME}")
    return directory if has_own else node_of(directory) or directory


def _stamp_of(path: str) -> tuple[int, int] | None:
    try:
        status = os.stat(path)
    except FileNotFoundError:
        return None
    return status.st_ino, status.st_mtime_ns
