"""Two rules for the files that a node creates in a ``file:`` directory.

1. They replace none of the user's files. A program may name any directory, such as its own, so
   :func:`check_directory_is_ours` looks for our names in it before the first start. They are listed
   in docs/reference/format.md.
2. They all have one mode and one group of users, whichever program has started the node.
   :class:`InheritingDisk` copies both from the *identity*, the file ``node.json``.

A directory that has the identity belongs to a node. The process that is about to serve a directory
runs the check before it takes the lock: ``local/process.py``, or ``local/in_process/exclusive.py``
in the exclusive mode.
"""

import os
import re
import stat
from contextlib import suppress
from typing import Final, NamedTuple

from quorumlog._base.runtime.system import SystemDisk, SystemFile, SystemLock
from quorumlog.errors import UnusableDirectory
from quorumlog.protocol import shared_directory as shared
from quorumlog.protocol.runs import RUNS_NAME
from quorumlog.server.node.storage import check_is_no_backup

_SOCKETS: Final = tuple(
    name + suffix
    for name in (shared.WRITERS_SOCKET, shared.READERS_SOCKET)
    for suffix in ("", ".new")
)
_BEFORE_IDENTITY: Final = {
    # The serving process writes its id, its process group and the namespace of these ids.
    shared.LOCK_NAME: rb"(\d+ \d+ \S+\n *)?",
    shared.NODE_LOCK_NAME: rb"",
    f"{shared.NODE_LOCK_NAME}.new": rb"",
    f"{shared.NODE_LOCK_NAME}/lock": rb"",
    f"{shared.NODE_LOCK_NAME}.new/lock": rb"",
    f"{shared.IDENTITY_NAME}.new": rb'(\{\n  "format".*)?',
}
"""The files that a first start creates before the identity, and what each begins with. They exist
without an identity while that start runs, and if it has failed."""
_LOCK_DIRECTORIES: Final = (shared.NODE_LOCK_NAME, f"{shared.NODE_LOCK_NAME}.new")
"""Each is a file at first, and later a directory that has only the file ``lock``. Release 0.1
cannot lock a directory, and so cannot start on newer data (docs/design/compatibility.md)."""
_AFTER_IDENTITY: Final = (
    shared.GROUPS_NAME,
    f"{shared.GROUPS_NAME}.committed",
    f"{shared.GROUPS_NAME}.journal",
    f"{shared.GROUPS_NAME}.journal.damaged",
    f"{shared.GROUPS_NAME}.journal.emptied",
    f"{shared.GROUPS_NAME}.list",
    f"{shared.GROUPS_NAME}.list.new",
    f"{shared.GROUPS_NAME}.reserve",
    "key-indexes",
    shared.LAST_RUN_NAME,
    RUNS_NAME,
)
"""The names that a node creates only after the identity. Without it, they are the user's."""
_BEGINNING_BYTES: Final = 100


def check_directory_is_ours(path: str) -> None:
    """Raise UnusableDirectory if a node would change a file in ``path`` that no node has created.
    That includes all files of a backup. This changes nothing."""
    check_is_no_backup(SystemDisk(), path)
    taken = [name for name in _SOCKETS if _kind_of(f"{path}/{name}") not in (None, stat.S_IFSOCK)]
    identity = f"{path}/{shared.IDENTITY_NAME}"
    if not os.path.exists(identity):
        _check_has_no_logs(path)
        foreign = _foreign_names(path)
        # Another process may have started a node meanwhile. And for logs without their identity,
        # the node has better advice.
        if not os.path.exists(identity) and not os.path.isdir(f"{path}/{shared.GROUPS_NAME}/0"):
            taken += foreign
    if taken:
        raise UnusableDirectory(
            f"{path} already has {', '.join(taken)}, and quorumlog needs that name for a file of "
            "its own: move it away, or connect to another directory"
        )


def _check_has_no_logs(path: str) -> None:
    """Raise UnusableDirectory if ``path``, or a folder in it, is an embedded log. A node would not
    show that data, which would look lost, and would put its own files beside it."""
    from quorumlog.log.segments.paths import first_indexes_of

    for directory in (".", *os.listdir(path)):
        with suppress(OSError):
            if first_indexes_of(os.listdir(f"{path}/{directory}")):
                raise UnusableDirectory(
                    f"{path} has logs of quorumlog.open, open_event_store or open_tables: bring "
                    "them into a new directory with `quorumlog import`, and connect to that"
                )


def _foreign_names(path: str) -> list[str]:
    """Return the names in a directory without an identity that no first start has left."""
    foreign = [name for name in _AFTER_IDENTITY if _kind_of(f"{path}/{name}")]
    directories = [name for name in _LOCK_DIRECTORIES if _kind_of(f"{path}/{name}") == stat.S_IFDIR]
    for name in directories:
        with suppress(FileNotFoundError):  # another process has just renamed it
            if set(os.listdir(f"{path}/{name}")) - {"lock"}:
                foreign.append(name)
    for name, pattern in _BEFORE_IDENTITY.items():
        if name not in directories and not _is_missing_or_matches(f"{path}/{name}", pattern):
            foreign.append(name)
    return foreign


def _is_missing_or_matches(path: str, pattern: bytes) -> bool:
    """Return whether nothing is at ``path``, or a regular file whose beginning matches
    ``pattern``."""
    kind = _kind_of(path)
    if kind != stat.S_IFREG:
        return kind is None
    try:
        with open(path, "rb") as file:
            beginning = file.read(_BEGINNING_BYTES)
    except (FileNotFoundError, IsADirectoryError):  # another process has just renamed it
        return True
    # A power failure may leave zeros in the place of what was written.
    return re.fullmatch(pattern, beginning.rstrip(b"\0"), re.DOTALL) is not None


def _kind_of(path: str) -> int | None:
    """Return the type of the file, without following a link. None: it does not exist."""
    try:
        return stat.S_IFMT(os.lstat(path).st_mode)
    except (FileNotFoundError, NotADirectoryError):
        return None


class Access(NamedTuple):
    """Which users may read and write the files of a directory."""

    file_mode: int
    group: int

    @property
    def directory_mode(self) -> int:
        """The mode of folders. Each user who may read the files may enter the folders."""
        # The shift turns each permission to read into that to execute.
        may_enter = (self.file_mode & 0o444) >> 2
        mode = self.file_mode | may_enter
        if self.file_mode & stat.S_IWGRP:
            mode |= stat.S_ISGID  # all that is created in the folder then gets the folder's group
        return mode


def access_of(path: str) -> Access | None:
    """Return the access that new files in the data directory ``path`` get.

    It is that of the identity. A new directory has none, and passes on its own access if it is
    prepared for a group: with the set-group-ID bit, and with write permission for the group.
    Otherwise this returns None, and the umask of the first program decides.
    """
    with suppress(FileNotFoundError):
        identity = os.stat(f"{path}/{shared.IDENTITY_NAME}")
        # No file is executable, and its owner may always read and write it.
        return Access(identity.st_mode & 0o666 | 0o600, identity.st_gid)
    directory = os.stat(path)
    if directory.st_mode & stat.S_ISGID and directory.st_mode & stat.S_IWGRP:
        return Access(directory.st_mode & 0o664 | 0o600, directory.st_gid)
    return None


class InheritingDisk(SystemDisk):
    """A disk that gives what it creates the :class:`Access` of the data in ``path``. So the umask
    and the group of one program lock no other program out."""

    def __init__(self, path: str) -> None:
        super().__init__()
        self._path = path

    def open(self, path: str, *, create: bool = False) -> SystemFile:
        file = super().open(path, create=create)
        if create:
            self.pass_on_access(path)
        return file

    def lock(self, path: str) -> SystemLock:
        lock = super().lock(path)
        self.pass_on_access(path)
        return lock

    def make_directory(self, path: str) -> None:
        if not os.path.isdir(path):
            super().make_directory(path)
            self.pass_on_access(path)

    def pass_on_access(self, path: str) -> None:
        """Give the file or folder at ``path`` the mode and the group of the data. Nothing happens
        to a link, to a file of another user, or where the file system has no modes."""
        with suppress(OSError):
            access = access_of(self._path)
            status = os.lstat(path)
            if access is None or stat.S_ISLNK(status.st_mode):
                return
            mode = access.directory_mode if stat.S_ISDIR(status.st_mode) else access.file_mode
            if status.st_gid != access.group:
                try:
                    os.chown(path, -1, access.group)
                except PermissionError:
                    # This user is no member. Its own group gets only what all users have.
                    of_all_users = mode & stat.S_IRWXO
                    mode = (mode & ~stat.S_IRWXG) | (of_all_users << 3)
            mode |= status.st_mode & stat.S_ISGID
            if stat.S_IMODE(status.st_mode) != mode:
                os.chmod(path, mode)
