"""A disk in memory, for logs that tests of programs open. It loses everything with the process."""

import errno
import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from threading import Lock

from quorumlog.ports import Space
from quorumlog.types import Buffer


@dataclass(slots=True)
class _Content:
    """The bytes of a file. Several names and handles can have the same."""

    data: bytearray = field(default_factory=bytearray)
    changes: int = 0
    lock: Lock = field(default_factory=Lock)
    """A bytearray cannot be resized while another thread reads from it."""


class MemoryFile:
    """Any thread may use it."""

    def __init__(self, content: _Content, *, is_writable: bool) -> None:
        self._content = content
        self._is_writable = is_writable
        self._is_closed = False

    def read_at(self, position: int, size_bytes: int) -> bytes:
        content = self._opened()
        with content.lock, memoryview(content.data) as view:
            return bytes(view[position : position + size_bytes])

    def write_at(self, position: int, buffers: Sequence[Buffer]) -> None:
        content = self._opened(writes=True)
        with content.lock:
            content.changes += 1
            _resize(content.data, max(position, len(content.data)))
            for buffer in buffers:
                end = position + len(buffer)
                content.data[position:end] = buffer
                position = end

    def allocate(self, size_bytes: int) -> None:
        self.truncate(max(size_bytes, self.size_bytes()))

    def truncate(self, size_bytes: int) -> None:
        content = self._opened(writes=True)
        with content.lock:
            content.changes += 1
            _resize(content.data, size_bytes)

    def size_bytes(self) -> int:
        return len(self._opened().data)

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
        return [number for each in found for number in (len(each.data), each.changes)]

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


def _resize(data: bytearray, size_bytes: int) -> None:
    if size_bytes > len(data):
        data.extend(bytes(size_bytes - len(data)))
    else:
        del data[size_bytes:]


def _error(code: int, name: str) -> OSError:
    return OSError(code, os.strerror(code), name)
