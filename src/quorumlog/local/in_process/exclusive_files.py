"""The disk of a node that shares its process with a program: ``exclusive=1``.

To the node, :class:`ExclusiveDisk` is an ordinary disk. It solves three problems that a node with
its own process does not have:

- **Descriptors.** An event store needs nine besides its locks, and a program may open hundreds of
  directories. So an open file *gives its descriptor back* when others need it, and opens it again
  by its path at its next use. The node does not notice that.
- **Forks.** The child of the program gets neither the lock nor a file.
- **A directory that is moved or deleted.** Its path is not used again, because another store may be
  there by now. All calls that need the path raise OSError.

``exclusive.py`` creates the disk when a program connects to a ``file:`` address with that option.
It calls :meth:`ExclusiveDisk.give_back` when the node has been idle for some seconds.

The objects belong together like this::

    _Process                 one: counts the descriptors of all files, and has the fork hooks
      ExclusiveDisk          one for each open directory
        _Lock                keeps its descriptor, because closing it would end the lock
        _File                can give its descriptor back

Before a file opens its descriptor, it calls ``_Process.make_room``. If the process is then above
its budget, the other files are asked to close theirs, beginning with the one that opened first. A
file that is in use declines. So the budget can be exceeded, but no file waits for it.
"""

import errno
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Final

from quorumlog._base.runtime.affinity import at_fork
from quorumlog._base.runtime.cached_reads import WouldBlock, avoids_locks, may_block
from quorumlog._base.runtime.system import SystemFile, SystemLock, descriptor_limit
from quorumlog._base.signal_handlers import reraise_interruption
from quorumlog.local.files.own_files import InheritingDisk
from quorumlog.types import Buffer

_PART_OF_LIMIT: Final = 4
"""The files of all directories together may use the limit of the process divided by this."""


class _Process:
    """What all exclusive directories of this process share: the budget of descriptors, and the
    hooks for a fork."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.disks: set[ExclusiveDisk] = set()
        self.no_fork = threading.Lock()
        """Held while a lock exists that its disk does not know yet, and by a fork."""
        self._fork = ExitStack()
        """Undoes :meth:`before_fork` in the parent, if that has run. uWSGI forks without it."""
        self._open_files: dict[_File, None] = {}
        """Those that have a descriptor now, in the order in which they have opened it."""
        self._counting = threading.Lock()
        """Guards them. It is never held during ``give_back``, which calls :meth:`forget`."""

    def make_room(self, file: "_File") -> None:
        """Count the descriptor that ``file`` is about to open, and close those of others."""
        with self._counting:
            self._open_files[file] = None
        budget = descriptor_limit() // _PART_OF_LIMIT
        if len(self._open_files) <= budget:
            return
        with self._counting:
            oldest_first = list(self._open_files)
        for other in oldest_first:
            if len(self._open_files) <= budget:
                break
            if other is not file:
                other.give_back()

    def forget(self, file: "_File") -> None:
        """``file`` has closed its descriptor."""
        with self._counting:
            self._open_files.pop(file, None)

    def before_fork(self) -> None:
        self.no_fork.acquire()
        self._fork.callback(self.no_fork.release)

    def after_fork_in_parent(self) -> None:
        self._fork.close()

    def after_fork_in_child(self) -> None:
        """Close the child's copies of files and locks."""
        for disk in self.disks:
            disk.disown()
        self.reset()


_process: Final = _Process()
at_fork(
    before=_process.before_fork,
    after_in_parent=_process.after_fork_in_parent,
    after_in_child=_process.after_fork_in_child,
)


class ExclusiveDisk:
    """The ``Disk`` of the node of the directory ``path``. Any thread may use it.

    Attributes:
        has_lost_files: even files that have a descriptor must not be used any more.
    """

    def __init__(self, path: str) -> None:
        self.path = path
        self._real = real = InheritingDisk(path)
        self._files: set[_File] = set()
        self._locks: list[_Lock] = []
        self._watched: _Lock | None = None
        """The directory's lock. The directory is in its place while the path leads to this file."""
        self._has_moved = False
        self.has_lost_files = False
        # These need no check: they change nothing, or their caller has checked the path.
        self.has_spare_handles = real.has_spare_handles
        self.space = real.space
        self.exists = real.exists
        self.directory_stamp = real.directory_stamp
        self.file_stamps = real.file_stamps
        self.identity_of = real.identity_of
        self.is_locked = real.is_locked
        _process.disks.add(self)

    def watch(self) -> None:
        """Begin to notice if the directory is moved. Call this when the node has taken its lock,
        which is the first one of this disk."""
        self._watched = self._locks[0]

    def is_in_place(self) -> bool:
        """Whether the path still leads to the directory. Once False, it stays so."""
        if self._watched is not None and not self._has_moved:
            self._has_moved = not self._watched.is_at_its_path()
        return not self._has_moved

    def give_up_files(self) -> None:
        """Refuse the open files too. ``exclusive.py`` calls this before the node closes, if a copy
        of a directory was written over its files. Closing the logs would damage that copy."""
        self._has_moved = self.has_lost_files = True

    def check(self) -> None:
        """Raise OSError unless the path still leads to the directory."""
        if not self.is_in_place():
            raise OSError(errno.ESTALE, "the directory was moved or deleted", self.path)

    def give_back(self) -> None:
        """Close all descriptors that are not in use, except those of the lock."""
        for file in list(self._files):
            file.give_back()

    def close(self) -> None:
        """Close what the node has left open. No thread may use this disk any more."""
        for file in list(self._files):
            file.close()
        _process.disks.discard(self)

    def disown(self) -> None:
        """Close the copies of all descriptors in the child of a fork."""
        self._has_moved = True
        for lock in self._locks:
            lock.system_lock.release()
        for file in self._files:
            if file.system_file is not None:
                file.system_file.close()

    def open(self, path: str, *, create: bool = False) -> "_File":
        return _File(self, self._files, path, self._real.open, create=create)

    def open_readonly(self, path: str) -> "_File":
        if avoids_locks():
            raise WouldBlock
        return _File(self, self._files, path, self._real.open_readonly)

    def lock(self, path: str) -> "_Lock":
        with _process.no_fork:
            return _Lock(self._locks, path, self._real.lock(path))

    def list_directory(self, path: str) -> list[str]:
        self.check()
        return self._real.list_directory(path)

    def make_directory(self, path: str) -> None:
        self.check()
        self._real.make_directory(path)

    def restrict_access(self, directory: str, models: Sequence[str]) -> None:
        self.check()
        self._real.restrict_access(directory, models)

    def sync_directory(self, path: str) -> None:
        self.check()
        self._real.sync_directory(path)

    def link(self, source: str, target: str) -> None:
        self.check()
        self._real.link(source, target)

    def rename(self, source: str, target: str) -> None:
        with self._losing(target), self._holding(source) as files:
            self._real.rename(source, target)
            for file in files:
                file.path = target + file.path.removeprefix(source)

    def remove(self, path: str) -> None:
        with self._losing(path):
            self._real.remove(path)

    def remove_directory(self, path: str) -> None:
        with self._losing(path):
            self._real.remove_directory(path)

    def remove_empty_directory(self, path: str) -> None:
        self.check()
        self._real.remove_empty_directory(path)

    @contextmanager
    def _losing(self, path: str) -> Iterator[None]:
        """Surround a call that removes or replaces ``path``. The open files at or below it could
        not be opened again afterwards, so they keep their descriptors until they are closed."""
        with self._holding(path) as files:
            for file in files:
                file.has_name = False
            yield

    @contextmanager
    def _holding(self, path: str) -> Iterator[list["_File"]]:
        """Yield the open files at or below ``path``. Each has a descriptor within the block, so no
        thread opens it by its path while that changes."""
        self.check()
        held = []
        with ExitStack() as stack:
            for file in list(self._files):
                if file.path == path or file.path.startswith(f"{path}/"):
                    with suppress(_ClosedFile):
                        stack.enter_context(file)
                        held.append(file)
            yield held


class _Lock:
    """A lock that is in ``held`` until it is released."""

    def __init__(self, held: list["_Lock"], path: str, system_lock: SystemLock) -> None:
        self.system_lock = system_lock
        self._held = held
        self._path = path
        self._status = system_lock.status()
        held.append(self)

    def is_at_its_path(self) -> bool:
        try:
            return os.path.samestat(self._status, os.stat(self._path))
        except OSError:
            return False

    def release(self) -> None:
        with _process.no_fork:
            if self in self._held:
                self._held.remove(self)
                # Closing alone would not end the lock while a child that has just been forked
                # still has its copy of the descriptor.
                self.system_lock.unlock()
                self.system_lock.release()


class _ClosedFile(OSError):
    """The error for the use of a file that the node has closed."""


class _File:
    """A ``File`` that can give its descriptor back. Within ``with``, it has one, and keeps it.

    Args:
        open_files: the set in which this file is until the node closes it.
        first_time: arguments of ``open_file`` for the first time only. A file that has gone since
            then must not be created again.

    Attributes:
        system_file: None while the descriptor is given back.
        has_name: ``path`` leads to this file.
    """

    def __init__(
        self,
        disk: ExclusiveDisk,
        open_files: set["_File"],
        path: str,
        open_file: Callable[..., SystemFile],
        **first_time: bool,
    ) -> None:
        self.path = path
        self.has_name = True
        self.system_file: SystemFile | None = None
        self._disk = disk
        self._open_files = open_files
        self._open_file = open_file
        self._mutex = threading.Lock()
        self._users = 0
        """The number of ``with`` blocks that use the descriptor now."""
        self._is_closed = False
        self._changes = 0
        """The number of changes that have begun. :meth:`give_back` syncs if one is not covered."""
        self._synced_changes = 0
        """The value of ``_changes`` that the last sync has covered."""
        self._sync_error: OSError | None = None
        """The error of a sync that :meth:`give_back` has made. The node's next sync raises it."""
        with self._mutex:
            self._open(**first_time)
        open_files.add(self)

    def __enter__(self) -> SystemFile:
        if self._disk.has_lost_files:
            self._disk.check()  # always raises then
        with self._mutex:
            file = self.system_file or self._open()
            self._users += 1
            return file

    def __exit__(self, *error: object) -> None:
        with self._mutex:
            self._users -= 1

    def read_at(self, byte_position: int, size_bytes: int) -> bytes:
        if avoids_locks():
            return self._read_unlocked([(byte_position, size_bytes)])[0]
        if not (may_block() or self._disk.has_lost_files):
            # This read waits for nothing, so it may keep the mutex, which is faster than `with`.
            with self._mutex:
                return (self.system_file or self._open()).read_at(byte_position, size_bytes)
        with self as file:
            return file.read_at(byte_position, size_bytes)

    def read_each(self, places: Sequence[tuple[int, int]]) -> list[bytes]:
        if avoids_locks():
            return self._read_unlocked(places)
        with self as file:
            return file.read_each(places)

    def _read_unlocked(self, places: Sequence[tuple[int, int]]) -> list[bytes]:
        """Read without a lock. ``system_file`` changes before its descriptor is closed, so the
        bytes are those of this file if it is the same afterwards."""
        file = self.system_file
        if file is not None and not self._disk.has_lost_files:
            try:
                data = file.read_unless_cold(places)
                if file is self.system_file:
                    return data
            except OSError as error:
                reraise_interruption(error)
        raise WouldBlock

    def size_bytes(self) -> int:
        with self as file:
            return file.size_bytes()

    def write_at(self, byte_position: int, buffers: Sequence[Buffer]) -> None:
        with self as file:
            self._changes += 1
            file.write_at(byte_position, buffers)

    def allocate(self, size_bytes: int) -> None:
        with self as file:
            self._changes += 1
            file.allocate(size_bytes)

    def truncate(self, size_bytes: int) -> None:
        with self as file:
            self._changes += 1
            file.truncate(size_bytes)

    def sync(self) -> None:
        with self as file:
            if self._sync_error is not None:
                raise self._sync_error
            # A change is counted before it is made. So if another thread uses the file, this sync
            # may miss a counted change, and none is marked as covered.
            covered = self._changes if self._users == 1 else self._synced_changes
            file.sync()
            self._synced_changes = covered

    def close(self) -> None:
        with self._mutex:
            self._is_closed = True
            self._open_files.discard(self)
            self._close_descriptor()

    def give_back(self) -> None:
        """Close the descriptor, unless it is in use or could not be opened again."""
        # The caller may hold the mutex of the file that it is opening. Two such threads would
        # deadlock if each waited for the other's file.
        if not self._mutex.acquire(blocking=False):
            return
        try:
            file = self.system_file
            if file is None or self._users or not self.has_name:
                return
            if self._changes != self._synced_changes and self._sync_error is None:
                # Sync now, because the kernel may forget a failed write of a file that no process
                # has open. A later sync would then succeed although data is lost.
                try:
                    file.sync()
                except OSError as error:
                    self._sync_error = error
                self._synced_changes = self._changes
            with suppress(OSError):  # the descriptor is closed all the same
                self._close_descriptor()
        finally:
            self._mutex.release()

    def _open(self, **first_time: bool) -> SystemFile:
        if self._is_closed:
            raise _ClosedFile(errno.EBADF, os.strerror(errno.EBADF), self.path)
        _process.make_room(self)
        try:
            self._disk.check()
            self.system_file = self._open_file(self.path, **first_time)
        except BaseException:
            _process.forget(self)
            raise
        return self.system_file

    def _close_descriptor(self) -> None:
        file, self.system_file = self.system_file, None
        _process.forget(self)
        if file is not None:
            file.close()
