"""The files that ``file:`` creates replace none of the user's, and have one mode and one group.

Their names are listed in docs/reference/format.md.
"""

import os
import re
import stat
from contextlib import suppress
from typing import Final, NamedTuple

from quorumlog.errors import UnusableDirectory
from quorumlog.protocol import shared_directory as shared
from quorumlog.protocol.runs import RUNS_NAME
from quorumlog.runtime.system import SystemDisk, SystemFile, SystemLock

_SOCKETS: Final = tuple(
    name + suffix
    for name in (shared.WRITERS_SOCKET, shared.READERS_SOCKET)
    for suffix in ("", ".new")
)
_BEFORE_IDENTITY: Final = {
    shared.LOCK_NAME: rb"(\d+ \d+ \S+\n *)?",
    "node.lock": rb"",
    "node.lock.new": rb"",
    "node.lock/lock": rb"",
    "node.lock.new/lock": rb"",
    f"{shared.IDENTITY_NAME}.new": rb'(\{\n  "format".*)?',
}
"""The files that a first start creates before the identity, and what each begins with. They exist
without an identity while that start runs, and if it has failed."""
_LOCK_DIRECTORIES: Final = ("node.lock", "node.lock.new")
_AFTER_IDENTITY: Final = (
    "groups",
    "groups.list",
    "groups.list.new",
    "groups.reserve",
    "key-indexes",
    "node.last-run",
    RUNS_NAME,
)
_BEGINNING_BYTES: Final = 100


def check_directory_is_ours(path: str) -> None:
    """Raise UnusableDirectory if a node would change a file in ``path`` that no node has created.
    This changes nothing."""
    taken = [name for name in _SOCKETS if _kind_of(f"{path}/{name}") not in (None, stat.S_IFSOCK)]
    identity = f"{path}/{shared.IDENTITY_NAME}"
    if not os.path.exists(identity):
        _check_has_no_logs(path)
        foreign = _foreign_names(path)
        # Another process may have started a node meanwhile. And for logs without their identity,
        # the node has better advice.
        if not os.path.exists(identity) and not os.path.isdir(f"{path}/groups/0"):
            taken += foreign
    if taken:
        raise UnusableDirectory(
            f"{path} already has {', '.join(taken)}, and quorumlog needs that name for a file of "
            "its own: move it away, or connect to another directory"
        )


def _check_has_no_logs(path: str) -> None:
    """The data of an embedded log or table would look lost, and get foreign files beside it."""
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
        """Whatever is created in a directory of a writing group gets that group."""
        search = (self.file_mode & 0o444) >> 2
        return self.file_mode | search | (stat.S_ISGID if self.file_mode & stat.S_IWGRP else 0)


def access_of(path: str) -> Access | None:
    """Return that of the identity in ``path``. A new directory passes on its own if it is prepared
    for a group. None: the umask of the first program decides."""
    with suppress(FileNotFoundError):
        identity = os.stat(f"{path}/{shared.IDENTITY_NAME}")
        return Access(identity.st_mode & 0o666 | 0o600, identity.st_gid)
    directory = os.stat(path)
    if directory.st_mode & stat.S_ISGID and directory.st_mode & stat.S_IWGRP:
        return Access(directory.st_mode & 0o664 | 0o600, directory.st_gid)
    return None


class InheritingDisk(SystemDisk):
    """Gives what it creates the :class:`Access` of the data in ``path``. So the umask and the group
    of one program lock no other program out."""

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

    def prepare_database(self, path: str) -> None:
        """Create the empty file of an SQLite database, if it is missing. SQLite would let no group
        write to it. Its other files get the mode of this one, and the group of their directory."""
        self.pass_on_access(os.path.dirname(path))
        # Only a new file is opened: closing a descriptor would release the locks of SQLite.
        with suppress(OSError):  # SQLite reports it, if it matters
            os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o644))
            self.pass_on_access(path)

    def pass_on_access(self, path: str) -> None:
        """Nothing happens to a file of another user, or where the file system has no modes."""
        with suppress(OSError):
            access, found = access_of(self._path), os.lstat(path)
            if access is None or stat.S_ISLNK(found.st_mode):
                return
            mode = access.directory_mode if stat.S_ISDIR(found.st_mode) else access.file_mode
            if found.st_gid != access.group:
                try:
                    os.chown(path, -1, access.group)
                except PermissionError:
                    # This user is no member. Its own group gets only what all users have.
                    mode = mode & ~stat.S_IRWXG | (mode & stat.S_IRWXO) << 3
            mode |= found.st_mode & stat.S_ISGID
            if stat.S_IMODE(found.st_mode) != mode:
                os.chmod(path, mode)
