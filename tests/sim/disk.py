"""A ``quorumlog._base.ports.Disk`` in memory that simulates power cuts and disk errors.

- After ``crash()``, each sector of 512 bytes with unsynced data is kept, lost or garbled. The
  length of the file is that of the last sync or the latest one.
- Creates, renames and removes that were not followed by a sync of their directory are lost from a
  random one on.
- A failed sync drops its data. A later sync does not write it either, but it can be read until the
  crash. Linux does the same with dirty pages.
- Directories are durable when ``make_directory`` returns. Locks end with the process.

All random decisions come from ``rng``, so the same calls have the same result.
"""

import errno
import hashlib
import os
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import lru_cache
from random import Random

from quorumlog._base.ports import Space
from quorumlog.types import Buffer
from sim.disk_model import Directory, Inode

PAGE_BYTES = 4096


class SimulatedCrash(BaseException):
    """The machine lost power before this call. A BaseException, so that no code handles it."""


class SimFile:
    """A file handle. After a crash, every call raises SimulatedCrash."""

    __slots__ = ("_disk", "_epoch", "_inode", "_is_closed", "_is_writable", "_path")

    def __init__(self, disk: "SimDisk", inode: Inode, path: str, *, is_writable: bool) -> None:
        self._disk = disk
        self._inode = inode
        self._path = path
        self._is_writable = is_writable
        self._is_closed = False
        self._epoch = disk.epoch

    def read_at(self, position: int, size_bytes: int) -> bytes:
        self._before("read")
        self._disk.before_read(self._path)
        if self._inode.bad_pages and self._bad_pages_in(position, size_bytes):
            raise _error(errno.EIO, self._path)
        data = bytes(memoryview(self._inode.data)[position : position + size_bytes])
        self._disk.read_bytes += len(data)
        return data

    def write_at(self, position: int, buffers: Sequence[Buffer]) -> None:
        data = b"".join(buffers)
        try:
            self._before("write")
        except OSError:
            self._write_prefix(position, data, self._disk.rng.randrange(len(data) + 1))
            raise
        grown = position + len(data) - len(self._inode.data)
        free = self._disk.free_bytes()
        if free is not None and grown > free:
            self._write_prefix(position, data, max(len(data) - grown + free, 0))
            raise _error(errno.ENOSPC, self._path)
        for page in self._bad_pages_in(position, len(data)):
            # The kernel has to read a page of which only a part is written.
            if not position <= page * PAGE_BYTES <= position + len(data) - PAGE_BYTES:
                raise _error(errno.EIO, self._path)
            self._inode.bad_pages.remove(page)
        self._inode.write(position, data)

    def _bad_pages_in(self, position: int, size_bytes: int) -> list[int]:
        pages = range(position // PAGE_BYTES, -(-(position + size_bytes) // PAGE_BYTES))
        return [page for page in self._inode.bad_pages if page in pages]

    def allocate(self, size_bytes: int) -> None:
        self._before("allocate")
        free = self._disk.free_bytes()
        grown = size_bytes - len(self._inode.data)
        if free is not None and grown > free:
            raise _error(errno.ENOSPC, self._path)
        if grown > 0:
            self._inode.resize(size_bytes)

    def truncate(self, size_bytes: int) -> None:
        self._before("truncate")
        self._inode.resize(size_bytes)

    def size_bytes(self) -> int:
        self._check_open()
        return len(self._inode.data)

    def sync(self) -> None:
        try:
            self._before("sync")
        except OSError:
            self._inode.drop_sync()
            raise
        self._inode.sync()

    def close(self) -> None:
        self._is_closed = True

    def _write_prefix(self, position: int, data: bytes, size_bytes: int) -> None:
        if size_bytes and self._is_writable and not self._is_closed:
            self._inode.write(position, data[:size_bytes])

    def _before(self, kind: str) -> None:
        self._check_open()
        if kind != "read" and not self._is_writable:
            raise _error(errno.EBADF, self._path)
        self._disk.count(kind, self._path)

    def _check_open(self) -> None:
        if self._epoch != self._disk.epoch:
            raise SimulatedCrash(f"{self._path} was open when the power was cut")
        if self._is_closed:
            raise _error(errno.EBADF, self._path)


class SimLock:
    def __init__(self, disk: "SimDisk", path: str) -> None:
        self._disk = disk
        self._path = path
        self._epoch = disk.epoch

    def release(self) -> None:
        if self._epoch == self._disk.epoch:
            self._disk.locked.discard(self._path)


class SimDisk:
    """The disk that the module describes.

    ``capacity_bytes`` limits the sum of all file lengths. None: no limit.

    ``calls`` has the number of calls of each kind: open, read, write, allocate, truncate, sync,
    create, rename, remove, sync_directory. ``changes`` has the number of calls that *change* the
    disk, which are all except open and read. ``crash_before`` and ``fail_at`` refer to these.
    """

    def __init__(self, rng: Random, capacity_bytes: int | None = None) -> None:
        self.rng = rng
        self.capacity_bytes = capacity_bytes
        self.epoch = 0
        self.power_cuts = 0
        self.calls: Counter[str] = Counter()
        self.changes = 0
        self.read_bytes = 0
        """The number of bytes that all reads have returned."""
        self.before_read: Callable[[str], None] = lambda path: None
        """Called before a file is read, or opened only for reading."""
        self.locked: set[str] = set()
        self.spare_handles = True
        """The result of ``has_spare_handles``."""
        self.is_settled = True
        """Whether ``directory_stamp`` returns a value."""
        self._root = Directory()
        self._crash_before: int | None = None
        self._failures: dict[int, OSError] = {}
        self._is_down = False

    # For tests.

    def crash(self) -> None:
        """Cut the power and restart. All handles and locks end, and all hooks are cleared."""
        self.power_cuts += 1
        self.epoch += 1
        self._is_down = False
        self.clear_hooks()
        self.locked.clear()
        self._root.crash(self.rng)

    def crash_before(self, change: int) -> None:
        """Raise SimulatedCrash at a future changing call, and then at every call until ``crash()``.

        ``change`` is the number of this call. 1 is the next one.
        """
        self._crash_before = self.changes + change

    def fail_at(self, change: int, code: int = errno.EIO) -> None:
        """Let a future changing call fail with ``code``.

        A failed write has written a part of its data, and a failed sync has dropped its data.
        ``change`` is the number of the call. 1 is the next one.
        """
        self._failures[self.changes + change] = OSError(code, os.strerror(code))

    def clear_hooks(self) -> None:
        """Cancel the crashes and errors that were set but have not occurred."""
        self._crash_before = None
        self._failures.clear()

    def flip_bit(self, path: str, position: int, bit: int) -> None:
        """Flip a bit of the durable and of the present content."""
        inode = self._inode(path)
        inode.data[position] ^= 1 << bit

    def zero(self, path: str, position: int, size_bytes: int) -> None:
        """Replace bytes of the durable and of the present content by zeros."""
        data = self._inode(path).data
        data[position : position + size_bytes] = bytes(len(data[position : position + size_bytes]))

    def spoil_page(self, path: str, position: int) -> None:
        """Let reads of the page with this byte fail from now on."""
        self._inode(path).bad_pages.add(position // PAGE_BYTES)

    def kill(self) -> None:
        """End the process, but not the machine. All handles and locks end, and no data is lost."""
        self.epoch += 1
        self._is_down = False
        self.clear_hooks()
        self.locked.clear()

    def copy(self) -> "SimDisk":
        """Return another disk with the same content, all durable, and without locks and hooks."""
        twin = SimDisk(Random(self.rng.getrandbits(64)), self.capacity_bytes)
        twin._root = self._root.copy()
        return twin

    def mount(self, other: "SimDisk", name: str) -> None:
        """Show the top directory ``name`` of ``other`` here too, as another process sees it."""
        self._root.names[name] = other._directory(name)

    def inode(self, path: str) -> Inode:
        """Return the present inode of ``path``."""
        return self._inode(path)

    def content(self, path: str) -> bytes:
        """Return the present content of a file."""
        return bytes(self._inode(path).data)

    def image(self, path: str) -> bytes:
        """Return a hash of the names and contents of everything in ``path``."""
        image = hashlib.blake2b(digest_size=16)
        for name, entry in sorted(self._directory(path).names.items()):
            raw = entry.data if isinstance(entry, Inode) else self.image(f"{path}/{name}")
            image.update(b"%s %d " % (name.encode(), len(raw)))
            image.update(raw)
        return image.digest()

    # The interface of ``quorumlog._base.ports.Disk``.

    def open(self, path: str, *, create: bool = False) -> SimFile:
        parent, name = self._parent_of(path)
        if create and name not in parent.names:
            self.count("create", path)
            parent.change({name: Inode(parent.version + 1)})
        else:
            self.count("open", path)
        return SimFile(self, self._inode(path), path, is_writable=True)

    def open_readonly(self, path: str) -> SimFile:
        self.count("open", path)
        self.before_read(path)
        return SimFile(self, self._inode(path), path, is_writable=False)

    def has_spare_handles(self) -> bool:
        return self.spare_handles

    def space(self, path: str) -> Space | None:
        self._check_up()
        free = self.free_bytes()
        return None if free is None else Space(self.capacity_bytes or 0, free)

    def exists(self, path: str) -> bool:
        self._check_up()
        try:
            parent, name = self._parent_of(path)
        except OSError:
            return False
        return name == "" or name in parent.names

    def list_directory(self, path: str) -> list[str]:
        self._check_up()
        return sorted(self._directory(path).names)

    def directory_stamp(self, path: str) -> int | None:
        self._check_up()
        return self._directory(path).version if self.is_settled else None

    def file_stamps(self, paths: Sequence[str]) -> list[int]:
        self._check_up()
        found = map(self._inode, paths)
        return [number for each in found for number in (len(each.data), each.changed)]

    def identity_of(self, path: str) -> object:
        self._check_up()
        parent, name = self._parent_of(path)
        entry = parent.names.get(name) if name else parent
        if entry is None:
            raise _error(errno.ENOENT, path)
        # With the entry itself, so that no later one can get its id.
        return id(entry), entry

    def make_directory(self, path: str) -> None:
        self._check_up()
        directory = self._root
        for name in _parts(path):
            entry = directory.names.get(name)
            if entry is None:
                entry = Directory()
                directory.names[name] = entry
                directory.durable[name] = entry
                directory.version += 1
            if not isinstance(entry, Directory):
                raise _error(errno.ENOTDIR, path)
            directory = entry

    def restrict_access(self, directory: str, models: Sequence[str]) -> None:
        """This disk has no other users."""

    def rename(self, source: str, target: str) -> None:
        self.count("rename", target)
        from_directory, from_name = self._parent_of(source)
        to_directory, to_name = self._parent_of(target)
        moved = from_directory.names.get(from_name)
        if moved is None:
            raise _error(errno.ENOENT, source)
        replaced = to_directory.names.get(to_name)
        if isinstance(replaced, Directory) and (replaced.names or not isinstance(moved, Directory)):
            raise _error(errno.ENOTEMPTY if replaced.names else errno.EISDIR, target)
        if from_directory is to_directory:
            from_directory.change({from_name: None, to_name: moved})
        else:
            to_directory.change({to_name: moved})
            from_directory.change({from_name: None})

    def link(self, source: str, target: str) -> None:
        self.count("link", target)
        inode = self._inode(source)
        parent, name = self._parent_of(target)
        if name in parent.names:
            raise _error(errno.EEXIST, target)
        parent.change({name: inode})

    def remove(self, path: str) -> None:
        parent, name = self._parent_of(path)
        self._inode(path)
        self.count("remove", path)
        parent.change({name: None})

    def remove_directory(self, path: str) -> None:
        self._directory(path)
        self.count("remove", path)
        parent, name = self._parent_of(path)
        parent.change({name: None})

    def remove_empty_directory(self, path: str) -> None:
        if self.list_directory(path):
            raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), path)
        self.remove_directory(path)

    def sync_directory(self, path: str) -> None:
        directory = self._directory(path)
        self.count("sync_directory", path)
        directory.sync()

    def lock(self, path: str) -> SimLock:
        if path in self.locked:
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN), path)
        with suppress(IsADirectoryError):
            self.open(path, create=True).close()
        self.locked.add(path)
        return SimLock(self, path)

    def is_locked(self, path: str) -> bool:
        return path in self.locked

    # Internal.

    def count(self, kind: str, path: str) -> None:
        """Count a call, and raise the error that was set for it."""
        self._check_up()
        self.calls[kind] += 1
        if kind in ("read", "open"):
            return
        self.changes += 1
        if self._crash_before is not None and self.changes >= self._crash_before:
            self._is_down = True
            raise SimulatedCrash(f"power cut before {kind} of {path}")
        failure = self._failures.pop(self.changes, None)
        if failure is not None:
            raise failure

    def free_bytes(self) -> int | None:
        if self.capacity_bytes is None:
            return None
        return max(self.capacity_bytes - _used_bytes(self._root), 0)

    def _check_up(self) -> None:
        if self._is_down:
            raise SimulatedCrash("the power is off")

    def _parent_of(self, path: str) -> tuple[Directory, str]:
        parts = _parts(path)
        if not parts:
            return self._root, ""
        directory = self._root
        for name in parts[:-1]:
            entry = directory.names.get(name)
            if entry is None:
                raise _error(errno.ENOENT, path)
            if not isinstance(entry, Directory):
                raise _error(errno.ENOTDIR, path)
            directory = entry
        return directory, parts[-1]

    def _directory(self, path: str) -> Directory:
        parent, name = self._parent_of(path)
        entry = parent.names.get(name) if name else parent
        if entry is None:
            raise _error(errno.ENOENT, path)
        if not isinstance(entry, Directory):
            raise _error(errno.ENOTDIR, path)
        return entry

    def _inode(self, path: str) -> Inode:
        parent, name = self._parent_of(path)
        entry = parent.names.get(name)
        if entry is None:
            raise _error(errno.ENOENT, path)
        if not isinstance(entry, Inode):
            raise _error(errno.EISDIR, path)
        return entry


@lru_cache(maxsize=1024)
def _parts(path: str) -> tuple[str, ...]:
    return tuple(part for part in path.split("/") if part not in ("", "."))


def _used_bytes(directory: Directory) -> int:
    return sum(
        len(entry.data) if isinstance(entry, Inode) else _used_bytes(entry)
        for entry in directory.names.values()
    )


def _error(code: int, path: str) -> OSError:
    return OSError(code, os.strerror(code), path)
