"""A disk in memory. It loses everything with the process."""

import errno
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import field
from threading import Lock
from typing import Final

from quorumlog._dataclasses import dataclass
from quorumlog.ports import Space
from quorumlog.types import Buffer

_PAGE_BYTES: Final = 32 * 1024

Read = Callable[[int, int], bytes]
"""Returns the bytes at a position, up to a size."""


@dataclass(slots=True)
class _Content:
    """The bytes of a file. Several names and handles can have the same.

    Only pages that were written take memory. The others have the first ``original_bytes`` of
    ``original``, and then zeros.
    """

    size_bytes: int = 0
    original_bytes: int = 0
    original: Read | None = None
    pages: dict[int, bytearray] = field(default_factory=dict)
    changes: int = 0
    lock: Lock = field(default_factory=Lock)

    def read(self, position: int, end: int) -> bytes:
        if not self.pages:
            return self._unwritten(position, end)
        return b"".join(
            self.pages[page][at - page : until - page]
            if page in self.pages
            else self._unwritten(at, until)
            for page, at, until in _pieces(position, end)
        )

    def write(self, position: int, data: bytes) -> None:
        for page, at, until in _pieces(position, position + len(data)):
            if page not in self.pages:
                self.pages[page] = bytearray(self._unwritten(page, page + _PAGE_BYTES))
            self.pages[page][at - page : until - page] = data[at - position : until - position]
        self.size_bytes = max(self.size_bytes, position + len(data))

    def resize(self, size_bytes: int) -> None:
        for page, at, _ in _pieces(size_bytes, self.size_bytes):
            if (cut := self.pages.pop(page, None)) and at > page:
                self.pages[page] = cut[: at - page].ljust(_PAGE_BYTES, b"\0")
        self.size_bytes, self.original_bytes = size_bytes, min(self.original_bytes, size_bytes)

    def _unwritten(self, position: int, end: int) -> bytes:
        size_bytes = min(end, self.original_bytes) - position
        data = self.original(position, size_bytes) if self.original and size_bytes > 0 else b""
        return data.ljust(end - position, b"\0")


def _pieces(position: int, end: int) -> Iterator[tuple[int, int, int]]:
    """Split a range by pages: the position of each page, and its part of the range."""
    while position < end:
        page = position - position % _PAGE_BYTES
        yield page, position, min(end, page + _PAGE_BYTES)
        position = page + _PAGE_BYTES


class MemoryFile:
    """Any thread may use it."""

    def __init__(self, content: _Content, *, is_writable: bool) -> None:
        self._content = content
        self._is_writable = is_writable
        self._is_closed = False

    def read_at(self, position: int, size_bytes: int) -> bytes:
        content = self._opened()
        with content.lock:
            return content.read(position, min(position + size_bytes, content.size_bytes))

    def write_at(self, position: int, buffers: Sequence[Buffer]) -> None:
        content = self._opened(writes=True)
        with content.lock:
            content.changes += 1
            content.write(position, b"".join(buffers))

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
    changes: int = 0


class MemoryLock:
    def __init__(self, locked: set[str], path: str) -> None:
        self._locked = locked
        self._path: str | None = path

    def release(self) -> None:
        if self._path is not None:
            self._locked.discard(self._path)
            self._path = None


class MemoryDisk:
    """Implements :class:`quorumlog.ports.Disk`. Any thread may use it."""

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
            return sorted(each.rpartition("/")[2] for each in self._entries if _is_in(each, name))

    def directory_stamp(self, path: str) -> int | None:
        return self._directory(_normal(path)).changes

    def file_stamps(self, paths: Sequence[str]) -> list[int]:
        found = [self._file(_normal(path)) for path in paths]
        return [number for each in found for number in (each.size_bytes, each.changes)]

    def make_directory(self, path: str) -> None:
        name = _normal(path)
        if name not in self._entries:
            self.make_directory(_parent(name))
            with self._lock:
                if name not in self._entries:
                    self._add(name, _Directory())
        self._directory(name)

    def rename(self, source: str, target: str) -> None:
        old, new = _normal(source), _normal(target)
        with self._lock:
            moved = self._entry(old)
            replaced = self._entries.get(new)
            if isinstance(replaced, _Directory):
                if any(_is_in(each, new) for each in self._entries):
                    raise _error(errno.ENOTEMPTY, new)
                if isinstance(moved, _Content):
                    raise _error(errno.EISDIR, new)
            for name in [each for each in self._entries if each.startswith(f"{old}/")]:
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
            for each in [each for each in self._entries if each.startswith(f"{name}/")]:
                del self._entries[each]
            self._remove(name)

    def remove_empty_directory(self, path: str) -> None:
        name = _normal(path)
        with self._lock:
            self._directory(name)
            if any(each.startswith(f"{name}/") for each in self._entries):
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
        found = self._entries.get(name)
        if found is None:
            raise _error(errno.ENOENT, name)
        return found

    def _file(self, name: str) -> _Content:
        found = self._entry(name)
        if isinstance(found, _Directory):
            raise _error(errno.EISDIR, name)
        return found

    def _directory(self, name: str) -> _Directory:
        found = self._entry(name)
        if isinstance(found, _Content):
            raise _error(errno.ENOTDIR, name)
        return found

    def _add(self, name: str, entry: _Content | _Directory) -> None:
        self._directory(_parent(name)).changes += 1
        self._entries[name] = entry

    def _remove(self, name: str) -> None:
        self._directory(_parent(name)).changes += 1
        del self._entries[name]


def _normal(path: str) -> str:
    return "/".join(part for part in path.split("/") if part not in ("", "."))


def _parent(name: str) -> str:
    return name.rpartition("/")[0]


def _is_in(name: str, directory: str) -> bool:
    return name != "" and _parent(name) == directory


def _error(code: int, name: str) -> OSError:
    return OSError(code, os.strerror(code), name)
