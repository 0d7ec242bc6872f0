"""Locks the directory of an embedded log, and says why it cannot be used."""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from quorumlog._base.ports import Disk, Lock
from quorumlog.errors import DiskFull, LogLocked, QuorumlogError, StorageError, UnusableDirectory
from quorumlog.log.lock_signature import sign, signer_of, was_open_in_release_0_1
from quorumlog.log.opening.segment_list import forget_list
from quorumlog.log.ownership import check_not_owned, node_of
from quorumlog.log.segments.disk_errors import (
    IgnoredOSErrors,
    is_full,
    is_interruption,
    shortage_of,
)
from quorumlog.log.segments.paths import LOCK_NAME, MANIFEST_NAME

IN_MEMORY: Final = "(in memory)"
"""The directory of a log in memory, for messages."""

_NO_LOCKS = (errno.ENOLCK, errno.EOPNOTSUPP, errno.ENOSYS)
_UNUSABLE = (
    errno.EACCES,
    errno.EPERM,
    errno.EROFS,
    errno.ENOENT,
    errno.ENOTDIR,
    errno.EEXIST,
    errno.EISDIR,
    errno.ENAMETOOLONG,
    errno.ELOOP,
)


def lock_directory(disk: Disk, directory: str, process_id: int) -> Lock:
    """Lock ``directory`` for this process, and create it if it does not exist. The lock file names
    the process, for the error that other processes get.

    Raises:
        OwnedByNode, LogLocked, UnusableDirectory, DiskFull, StorageError
    """
    check_not_owned(disk, directory)
    try:
        disk.make_directory(directory)
        lock = disk.lock(f"{directory}/{LOCK_NAME}")
    except BlockingIOError as error:
        raise LogLocked(
            f"{directory} is already open in {_holder(disk, directory, process_id)}: close it "
            "there, or use another directory. To share data between processes, use "
            '`quorumlog.connect("file:NEW")`. `quorumlog import` copies this directory to NEW'
        ) from error
    except OSError as error:
        if is_interruption(error):
            raise
        raise unusable(directory, error) from error
    with IgnoredOSErrors():
        _sign(disk, directory, process_id)
    return lock


def is_backup(directory: str) -> bool:
    """Whether ``directory`` is the backup of a log, or a log in the backup of a node. Raises
    UnusableDirectory for the backup of a whole node."""
    places = filter(None, (directory, node_of(directory)))
    if not any(os.path.exists(f"{each}/{MANIFEST_NAME}") for each in places):
        return False
    from quorumlog.embedded.backup_reading import is_unused_backup  # few programs open one

    with typed_errors(directory):
        return is_unused_backup(directory)


@contextmanager
def typed_errors(directory: str) -> Iterator[None]:
    """Turn errors of the disk into those of :func:`unusable`."""
    try:
        yield
    except OSError as error:
        if is_interruption(error):
            raise
        raise unusable(directory, error) from error


def unusable(directory: str, error: OSError) -> QuorumlogError:
    """The error to raise for ``error``, which occurred while the log was being opened."""
    if is_full(error):
        return DiskFull(f"{directory} cannot be opened: {shortage_of(error)}")
    if error.errno in _NO_LOCKS:
        return StorageError(
            f"{directory} cannot be opened: its file system has no locks (flock), which keep two "
            "processes from writing at once; use another file system, or mount it with locks"
        )
    if error.errno not in _UNUSABLE:
        return StorageError(f"{directory} cannot be opened ({error.strerror or error})")
    return UnusableDirectory(
        f"{directory} cannot be used: {error.strerror}; it must be a directory that this user "
        "can write to"
    )


def _sign(disk: Disk, directory: str, process_id: int) -> None:
    if was_open_in_release_0_1(disk, directory):
        forget_list(disk, directory)
    sign(disk, directory, process_id)


def _holder(disk: Disk, directory: str, process_id: int) -> str:
    signer = signer_of(disk, directory)
    if signer == str(process_id):
        return f"this process, or process {signer} of another container"
    return f"process {signer}" if signer else "this process or another"
