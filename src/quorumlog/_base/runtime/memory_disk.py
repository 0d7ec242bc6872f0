"""A disk in memory. It loses everything with the process.

Nodes use it in place of the file system: for ``memory:``, in ``quorumlog.testing``, and for reading
a directory without changing it. For the last purpose, a file can be a *copy* of a real one
(:meth:`MemoryDisk.add_copy`): reads go to the original, and writes stay in memory.

It raises the same ``OSError`` as a real disk for a missing file or a wrong kind of entry. A sync
does nothing.
"""

import errno
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from threading import Lock
from typing import Final

from quorumlog._base.ports import Space
from quorumlog.types import Buffer

_PAGE_BYTES: Final = 32 * 1024

Read = Callable[[int, int], bytes]
"""Returns the bytes at a byte position, up to a size."""


@dataclass(slots=True)
class _Content:
    """The bytes of a file. Several names and handles can have the same.

    Only pages that were written take memory. The others have the first ``original_bytes`` of
    ``original``, and then zeros. So a log can preallocate a large segment at no cost.

    Attributes:
        pages: the written pages, each by the byte position at which it begins.
        changes: counts the writes. It takes the place of a time of modification.
    """

    size_bytes: int = 0
    original_bytes: int = 0
    original: Read | None = None
    pages: dict[int, bytearray] = field(default_factory=dict)
    changes: int = 0
    lock: Lock = field(default_factory=Lock)

    def read(self, byte_position: int, end: int) -> bytes:
        if not self.pages:
            return self._unwritten(byte_position, end)
        return b"".join(
            self.pages[page][at - page : until - page]
            if page in self.pages
            else self._unwritten(at, until)
            for page, at, until in _pieces(byte_position, end)
        )

    def write(self, byte_position: int, data: bytes) -> None:
        for page, at, until in _pieces(byte_position, byte_position + len(data)):
            if page not in self.pages:
                self.pages[page] = bytearray(self._unwritten(page, page + _PAGE_BYTES))
            piece = data[at - byte_position : until - byte_position]
            self.pages[page][at - page : until - page] = piece
        self.size_bytes = max(self.size_bytes, byte_position + len(data))

    def resize(self, size_bytes: int) -> None:
        """Change the size. What is cut off reads as zeros if the file grows again."""
        for page, at, _ in _pieces(size_bytes, self.size_bytes):
            cut = self.pages.pop(page, None)
            if cut and at > page:  # the new end is inside this page
                self.pages[page] = cut[: at - page].ljust(_PAGE_BYTES, b"\0")
        self.size_bytes = size_bytes
        self.original_bytes = min(self.original_bytes, size_bytes)

    def _unwritten(self, byte_position: int, end: int) -> bytes:
        """Return a range that no write has changed: the bytes of the original, and then zeros."""
        size_bytes = min(end, self.original_bytes) - byte_position
        data = self.original(byte_position, size_bytes) if self.original and size_bytes > 0 else b""
        return data.ljust(end - byte_position, b"\0")


def _pieces(byte_position: int, end: int) -> Iterator[tuple[int, int, int]]:
    """Split the range from ``byte_position`` to ``end`` by pages. For each page, yield the byte
    positions of its beginning, and of the beginning and the end of its part of the range."""
    while byte_position < end:
        page = byte_position - byte_position % _PAGE_BYTES
        yield page, byte_position, min(end, page + _PAGE_BYTES)
        byte_position = page + _PAGE_BYTES


class MemoryFile:
    """An open file of a :class:`MemoryDisk`. Any thread may use it."""

    def __init__(self, content: _Content, *, is_writable: bool) -> None:
        self._content = content
        self._is_writable = is_writable
        self._is_closed = False

    def read_at(self, byte_position: int, size_bytes: int) -> bytes:
        content = self._opened()
        with content.lock:
            return content.read(byte_position, min(byte_position + size_bytes, content.size_bytes))

    def write_at(self, byte_position: int, buffers: Sequence[Buffer]) -> None:
        content = self._opened(writes=True)
        with content.lock:
            content.changes += 1
            content.write(byte_position, b"".join(buffers))

    def allocate(self, size_bytes: int) -> None:
        self.truncate(max(size_bytes, self.size_bytes()))

    def truncate(self, size_bytes: int) -> None:
        content = self._opened(writes=True)
        with content.lock:
            content.changes += 1
            content.resize(size_bytes)

    def size_bytes(self) -> int:
        return self._opened().size_bytes

    def sync(self) -> None:
        self._opened()

    def close(self) -> None:
        self._is_closed = True

    def _opened(self, *, writes: bool = False) -> _Content:
        if self._is_closed or (writes and not self._is_writable):
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        return self._content


@dataclass(slots=True)
class _Directory:
    """A directory. ``changes`` counts the entries that were added or removed. The entries
    themselves are found by their paths."""

    changes: int = 0


class MemoryLock:
    """The lock of one path, which is in the disk's set ``locked`` until it is released."""

    def __init__(self, locked: set[str], path: str) -> None:
        self._locked = locked
        self._path: str | None = path

    def release(self) -> None:
        if self._path is not None:
            self._locked.discard(self._path)
            self._path = None


class MemoryDisk:
    """A file system in memory that implements :class:`quorumlog._base.ports.Disk`. Any thread may
    use it."""

    def __init__(self) -> None:
        self._entries: dict[str, _Content | _Directory] = {"": _Directory()}
        """All files and directories by their paths, without slashes at the beginning and end."""
        self._lock = Lock()
        self._locked: set[str] = set()

    def open(self, path: str, *, create: bool = False) -> MemoryFile:
        name = _normal(path)
        with self._lock:
            if create and name not in self._entries:
                self._add(name, _Content())
            return MemoryFile(self._file(name), is_writable=True)

    def add_copy(self, path: str, size_bytes: int, read: Read) -> None:
        """Add a copy of a file that does not change. It is read only when the copy is read."""
        with self._lock:
            self._add(_normal(path), _Content(size_bytes, size_bytes, read))

    def open_readonly(self, path: str) -> MemoryFile:
        return MemoryFile(self._file(_normal(path)), is_writable=False)

    def has_spare_handles(self) -> bool:
        return True

    def space(self, path: str) -> Space | None:
        return None

    def exists(self, path: str) -> bool:
        return _normal(path) in self._entries

    def list_directory(self, path: str) -> list[str]:
        name = _normal(path)
        self._directory(name)
        with self._lock:
            return sorted(
                other.rpartition("/")[2] for other in self._entries if _is_in(other, name)
            )

    def directory_stamp(self, path: str) -> int | None:
        return self._directory(_normal(path)).changes

    def file_stamps(self, paths: Sequence[str]) -> list[int]:
        files = [self._file(_normal(path)) for path in paths]
        return [number for file in files for number in (file.size_bytes, file.changes)]

    def identity_of(self, path: str) -> object:
        return id(self._entry(_normal(path)))

    def make_directory(self, path: str) -> None:
        name = _normal(path)
        if name not in self._entries:
            self.make_directory(_parent(name))
            with self._lock:
                if name not in self._entries:
                    self._add(name, _Directory())
        self._directory(name)

    def restrict_access(self, directory: str, models: Sequence[str]) -> None:
        """This disk has no other users."""

    def rename(self, source: str, target: str) -> None:
        old, new = _normal(source), _normal(target)
        with self._lock:
            moved = self._entry(old)
            replaced = self._entries.get(new)
            if isinstance(replaced, _Directory):
                if any(_is_in(other, new) for other in self._entries):
                    raise _error(errno.ENOTEMPTY, new)
                if isinstance(moved, _Content):
                    raise _error(errno.EISDIR, new)
            for name in [other for other in self._entries if other.startswith(f"{old}/")]:
                self._entries[new + name[len(old) :]] = self._entries.pop(name)
            self._remove(old)
            self._add(new, moved)

    def link(self, source: str, target: str) -> None:
        name = _normal(target)
        with self._lock:
            if name in self._entries:
                raise _error(errno.EEXIST, name)
            self._add(name, self._file(_normal(source)))

    def remove(self, path: str) -> None:
        name = _normal(path)
        with self._lock:
            self._file(name)
            self._remove(name)

    def remove_directory(self, path: str) -> None:
        name = _normal(path)
        with self._lock:
            self._directory(name)
            for other in [other for other in self._entries if other.startswith(f"{name}/")]:
                del self._entries[other]
            self._remove(name)

    def remove_empty_directory(self, path: str) -> None:
        name = _normal(path)
        with self._lock:
            self._directory(name)
            if any(other.startswith(f"{name}/") for other in self._entries):
                raise _error(errno.ENOTEMPTY, name)
            self._remove(name)

    def sync_directory(self, path: str) -> None:
        self._directory(_normal(path))

    def lock(self, path: str) -> MemoryLock:
        name = _normal(path)
        if name not in self._entries:
            self.open(path, create=True)
        with self._lock:
            if name in self._locked:
                raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN), path)
            self._locked.add(name)
        return MemoryLock(self._locked, name)

    def is_locked(self, path: str) -> bool:
        return _normal(path) in self._locked

    # -- entries. The caller holds the lock if it changes them ------------------------------------

    def _entry(self, name: str) -> _Content | _Directory:
        entry = self._entries.get(name)
        if entry is None:
            raise _error(errno.ENOENT, name)
        return entry

    def _file(self, name: str) -> _Content:
        entry = self._entry(name)
        if isinstance(entry, _Directory):
            raise _error(errno.EISDIR, name)
        return entry

    def _directory(self, name: str) -> _Directory:
        entry = self._entry(name)
        if isinstance(entry, _Content):
            raise _error(errno.ENOTDIR, name)
        return entry

    def _add(self, name: str, entry: _Content | _Directory) -> None:
        self._directory(_parent(name)).changes += 1
        self._entries[name] = entry

    def _remove(self, name: str) -> None:
        self._directory(_parent(name)).changes += 1
        del self._entries[name]


def _normal(path: str) -> str:
    """Return the name of the entry at ``path``: without empty parts, dots and outer slashes."""
    return "/".join(part for part in path.split("/") if part not in ("", "."))


def _parent(name: str) -> str:
    return name.rpartition("/")[0]


def _is_in(name: str, directory: str) -> bool:
    return name != "" and _parent(name) == directory


def _error(code: int, name: str) -> OSError:
    return OSError(code, os.strerror(code), name)
