"""Lets a node open a directory without changing it, for a client that may only read.

A node writes at every start: it repairs the ends of its logs, and holds elections. So this node
gets a disk in memory that shows the real files, and keeps all writes to itself. It is used only
while no other node has the directory.

``local/directory.py`` and ``local/in_process/exclusive.py`` start such a node, for a ``file:``
address. They call :meth:`UnchangedDirectory.has_changed` while it serves, and stop serving as soon
as a writer has opened the directory.
"""

import os
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from tempfile import TemporaryDirectory
from typing import Final

from quorumlog._base.runtime.memory_disk import MemoryDisk
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.log.journal.anchor import JournalPaths
from quorumlog.log.key_index.store import KeyStore, MemoryKeyStore
from quorumlog.protocol import shared_directory as shared
from quorumlog.replication.catch_up.resync import HARD_STATE_NAME
from quorumlog.server.control.key_indexes import FileKeyStores
from quorumlog.types import METADATA_GROUP, RaftGroupId

_STAMP_BYTES: Final = 16 * 1024
"""How much of each file the stamp of a directory has."""

_JOURNAL: Final = JournalPaths(shared.GROUPS_NAME)
_FOLDERS: Final = (_JOURNAL.groups, _JOURNAL.journal, _JOURNAL.emptied)
"""The folders of the data directory that a node needs to find all its records."""


class UnchangedDirectory:
    """A view of a data directory whose writes stay in memory. It also implements ``KeyStores``,
    with temporary copies of the key indexes.

    It takes no lock, so a reader never holds up a writer. Instead, what was read counts only if
    :meth:`has_changed` is False afterwards.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self._real = SystemDisk()
        self._synced: set[str] = set()
        """The paths of the real files that were synced before their first read."""
        self._stamp = self._present_stamp()
        self._copies: TemporaryDirectory[str] | None = None

    def disk(self) -> MemoryDisk:
        """Return a disk with the files at the top of the directory, the logs and the journal. A
        real file is read only when the node reads its copy."""
        disk = MemoryDisk()
        directories = [self._path]
        for directory in directories:  # the list grows during the loop
            disk.make_directory(directory)
            for entry in list(os.scandir(directory)):
                if entry.is_file():
                    read = partial(self._read, entry.path)
                    disk.add_copy(entry.path, entry.stat().st_size, read)
                elif entry.is_dir() and (directory != self._path or entry.name in _FOLDERS):
                    directories.append(entry.path)
        return disk

    def has_changed(self) -> bool:
        """Whether a node has the directory, or has had it since this object was created."""
        is_open = shared.is_served(self._path) or self._real.is_locked(
            f"{self._path}/{shared.NODE_LOCK_NAME}"
        )
        return is_open or self._present_stamp() != self._stamp

    def _present_stamp(self) -> bytes:
        """Return bytes that differ after any node has run: the identity, and the file with the term
        of the metadata's Raft group. Each start of a node raises that term."""
        try:
            identity = self._read(f"{self._path}/{shared.IDENTITY_NAME}", 0, _STAMP_BYTES)
            term = f"{self._path}/{shared.GROUPS_NAME}/{METADATA_GROUP}/{HARD_STATE_NAME}"
            return identity + self._read(term, 0, _STAMP_BYTES)
        except FileNotFoundError:
            return b""

    def _read(self, path: str, byte_position: int, size_bytes: int) -> bytes:
        with closing(self._real.open_readonly(path)) as file:
            if path not in self._synced:
                # A killed node may have left records that a power failure would still take back.
                with suppress(OSError):  # such as on a read-only medium
                    file.sync()
                self._synced.add(path)
            return file.read_at(byte_position, size_bytes)

    def open(self, group: RaftGroupId) -> KeyStore:
        """Return a temporary copy of a partition's key index."""
        try:
            self._copies = self._copies or TemporaryDirectory(
                prefix="quorumlog-", ignore_cleanup_errors=True
            )
            copy = FileKeyStores(self._real, self._copies.name).files_of(group)
            FileKeyStores(self._real, self._path).files_of(group).copy_to(copy)
        except OSError:
            return MemoryKeyStore()  # the node builds it from the log
        return copy.open()

    def sizes(self) -> Mapping[RaftGroupId, int]:
        return {}

    def stored(self) -> Sequence[RaftGroupId]:
        return ()

    def remove(self, group: RaftGroupId) -> None:
        """All copies are removed by :meth:`close`."""

    def close(self) -> None:
        if self._copies is not None:
            self._copies.cleanup()
