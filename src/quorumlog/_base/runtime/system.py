"""Implements the interfaces for clock, disk and executor with the operating system.

The disk needs Linux or macOS. All else works on Windows too, because clients use it.
"""

import atexit
import contextlib
import errno
import os
import re
import sys
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import IO, TYPE_CHECKING, Any, TypeVar

from quorumlog._base.ports import Space
from quorumlog._base.runtime import unpatched
from quorumlog._base.runtime.cached_reads import (
    CacheUnknown,
    WouldBlock,
    may_block,
    read_each_cached,
    read_page_cache,
)
from quorumlog._base.signal_handlers import reraise_interruption
from quorumlog.errors import ConfigError
from quorumlog.types import Buffer

if TYPE_CHECKING:
    from asyncio import Future
if sys.platform == "win32":
    import msvcrt
else:
    import fcntl
    import resource

T = TypeVar("T")
_Job = tuple[Callable[[], object], "Future[Any]", "_Waiter | None"]
_Inbox = unpatched.SimpleQueue[_Job | None]
"""The next job of one thread. None tells it to end."""
PathArgument = str | os.PathLike[str]

NO_EXTENSIONS = "QUORUMLOG_NO_EXTENSIONS"
"""This variable turns the compiled loops off. It is no setting, so child processes inherit it."""

_MAX_BUFFERS = 1024
"""IOV_MAX of Linux and macOS."""
_ZEROS = bytes(1024 * 1024)
_FILE_MODE = 0o644
_CONNECTION_STRING = r"""
    :// | ^(postgres(ql)?|mysql|mariadb|sqlite)(\+\w+)?:/   # a URL, also after `Path` has read it
    | (password|passwd|pwd)\s*=
    | (^|[\s;])(host|hostaddr|port|dbname|user|service|server|database|data\ source|dsn)\s*=
    | ^[^/:@]*:.*@                                          # user:password@host
"""
"""Matches the address of a database server, in the forms of the usual drivers."""
_SWITCH_INTERVAL_S = 0.0003
_LOCK_ATTEMPTS = 1000
_COARSEST_TIME_NS = 3_000_000_000
"""Longer than the resolution of timestamps in any file system: 4 ms in ext4, 2 s in FAT."""

_CLOCK: int | None = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
"""A clock that advances while the machine is suspended. CLOCK_MONOTONIC does so on macOS, but not
on Linux. Windows has no such names, and its ``time.monotonic`` does so."""

_UNSUPPORTED = (errno.EOPNOTSUPP, errno.ENOTSUP, errno.EINVAL, errno.ENOSYS, errno.ENOTTY)
"""The errors of a file system that does not have a call."""
_FULL_SYNC: int | None = None if sys.platform == "win32" else getattr(fcntl, "F_FULLFSYNC", None)
"""Only macOS has it. There, fsync leaves the data in the cache of the drive."""
_OPEN_MAX_OF_MACOS = 10_240


class SystemClock:
    """The clocks of the operating system: ``monotonic_s`` for durations, and ``wall_ms`` for the
    time since 1970."""

    def __init__(self) -> None:
        # Not a method, which takes longer: members of groups read the clock for each record.
        self.monotonic_s: Callable[[], float] = (
            time.monotonic if _CLOCK is None else partial(time.clock_gettime, _CLOCK)
        )

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000


class SystemFile:
    """A file descriptor. All calls name a byte position, so several threads can use it."""

    __slots__ = ("_descriptor",)

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def read_at(self, byte_position: int, size_bytes: int) -> bytes:
        if not may_block():
            return read_page_cache(self._descriptor, byte_position, size_bytes)
        data = os.pread(self._descriptor, size_bytes, byte_position)
        if len(data) == size_bytes or not data:
            return data
        # The kernel may return fewer bytes than were asked for, also before the end of the file.
        parts = [data]
        got = len(data)
        while got < size_bytes:
            data = os.pread(self._descriptor, size_bytes - got, byte_position + got)
            if not data:
                break
            parts.append(data)
            got += len(data)
        return b"".join(parts)

    def read_each(self, places: Sequence[tuple[int, int]]) -> list[bytes]:
        if not may_block():
            return read_each_cached(self._descriptor, places)
        parts = []
        for byte_position, size_bytes in places:
            data = os.pread(self._descriptor, size_bytes, byte_position)
            if len(data) < size_bytes:
                data += self.read_at(byte_position + len(data), size_bytes - len(data))
            parts.append(data)
        return parts

    def read_unless_cold(self, places: Sequence[tuple[int, int]]) -> list[bytes]:
        """As ``read_each``, but raise WouldBlock if the page cache is known to lack the bytes."""
        try:
            return read_each_cached(self._descriptor, places)
        except CacheUnknown:
            return self.read_each(places)

    def write_at(self, byte_position: int, buffers: Sequence[Buffer]) -> None:
        if len(buffers) > _MAX_BUFFERS:
            for begin in range(0, len(buffers), _MAX_BUFFERS):
                some = buffers[begin : begin + _MAX_BUFFERS]
                self.write_at(byte_position, some)
                byte_position += sum(map(len, some))
            return
        end = byte_position + sum(map(len, buffers))
        byte_position += os.pwritev(self._descriptor, buffers, byte_position)
        if byte_position == end:
            return
        # The kernel has written only a part. The index is negative, and counts from the end.
        rest = memoryview(b"".join(buffers))[byte_position - end :]
        while rest:
            written = os.pwrite(self._descriptor, rest, byte_position)
            byte_position += written
            rest = rest[written:]

    def allocate(self, size_bytes: int) -> None:
        current = os.fstat(self._descriptor).st_size
        if size_bytes <= current:
            return
        if hasattr(os, "posix_fallocate"):
            try:
                os.posix_fallocate(self._descriptor, current, size_bytes - current)
            except OSError as error:
                if error.errno not in _UNSUPPORTED:
                    raise
            else:
                return
        for byte_position in range(current, size_bytes, len(_ZEROS)):
            self.write_at(byte_position, [_ZEROS[: size_bytes - byte_position]])

    def truncate(self, size_bytes: int) -> None:
        os.ftruncate(self._descriptor, size_bytes)

    def size_bytes(self) -> int:
        return os.fstat(self._descriptor).st_size

    def sync(self) -> None:
        if _FULL_SYNC is None and hasattr(os, "fdatasync"):
            os.fdatasync(self._descriptor)
        else:
            sync_descriptor(self._descriptor)

    def close(self) -> None:
        """Close the descriptor. Can be called again."""
        if self._descriptor >= 0:
            descriptor, self._descriptor = self._descriptor, -1
            unpatched.close(descriptor)


class SystemLock:
    """An ``flock``. The kernel releases it when the process ends."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def status(self) -> os.stat_result:
        """Return the status of the file that is locked, wherever that file is now."""
        return os.fstat(self._descriptor)

    def unlock(self) -> None:
        """End the lock also for the children that have a copy of the descriptor."""
        fcntl.flock(self._descriptor, fcntl.LOCK_UN)

    def release(self) -> None:
        # Looked up first, so that no signal handler can run between forgetting and closing.
        close = unpatched.original(os, "close")
        if self._descriptor >= 0:
            descriptor, self._descriptor = self._descriptor, -1
            close(descriptor)


class SystemDisk:
    """The file system of this machine (POSIX; tested on ext4)."""

    def __init__(self) -> None:
        require_posix("a log or node on disk")

    def open(self, path: str, *, create: bool = False) -> SystemFile:
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if create else 0)
        return SystemFile(os.open(path, flags, _FILE_MODE))

    def open_readonly(self, path: str) -> SystemFile:
        if not may_block():
            raise WouldBlock  # the kernel may have to read the directory and the inode
        return SystemFile(os.open(path, os.O_RDONLY | os.O_CLOEXEC))

    def has_spare_handles(self) -> bool:
        """Return whether less than half of the allowed file descriptors are in use."""
        return _count_descriptors() < descriptor_limit() // 2

    def space(self, path: str) -> Space | None:
        found = os.statvfs(path)
        return Space(found.f_frsize * found.f_blocks, found.f_frsize * found.f_bavail)

    def exists(self, path: str) -> bool:
        return os.path.exists(path)

    def list_directory(self, path: str) -> list[str]:
        """Leaves out the file that Finder adds to any directory that it shows."""
        return sorted(name for name in os.listdir(path) if name != ".DS_Store")

    def directory_stamp(self, path: str) -> int | None:
        """Return the time of the last change, or None if it is too recent: timestamps of the file
        system are coarse, so two changes may have the same one."""
        changed_ns = os.stat(path).st_mtime_ns
        return changed_ns if time.time_ns() - changed_ns > _COARSEST_TIME_NS else None

    def file_stamps(self, paths: Sequence[str]) -> list[int]:
        found = map(os.stat, paths)
        return [number for each in found for number in (each.st_size, each.st_mtime_ns)]

    def identity_of(self, path: str) -> object:
        found = os.stat(path)
        return found.st_dev, found.st_ino

    def make_directory(self, path: str) -> None:
        if os.path.isdir(path):
            return
        parent = os.path.dirname(path) or "."
        if parent != path:
            self.make_directory(parent)
        try:
            os.mkdir(path)
        except FileExistsError:
            if not os.path.isdir(path):
                raise
        self.sync_directory(parent)

    def restrict_access(self, directory: str, models: Sequence[str]) -> None:
        # Not at the top: only backups need it.
        from quorumlog._base.runtime.file_access import restrict_access

        restrict_access(directory, models)

    def rename(self, source: str, target: str) -> None:
        os.replace(source, target)

    def link(self, source: str, target: str) -> None:
        os.link(source, target)

    def remove(self, path: str) -> None:
        os.unlink(path)

    def remove_directory(self, path: str) -> None:
        # Not at the top: shutil loads the libraries for compression.
        import shutil

        shutil.rmtree(path)

    def remove_empty_directory(self, path: str) -> None:
        os.rmdir(path)

    def sync_directory(self, path: str) -> None:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            sync_descriptor(descriptor)
        finally:
            unpatched.close(descriptor)

    def lock(self, path: str) -> SystemLock:
        return lock_file(path)

    def is_locked(self, path: str) -> bool:
        try:
            descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return False
        try:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        finally:
            unpatched.close(descriptor)
        return False


def lock_file(path: str) -> SystemLock:
    """Lock a file, which is created if necessary. Raises BlockingIOError if it is locked."""
    try:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT, _FILE_MODE)
    except IsADirectoryError:
        descriptor = os.open(path, os.O_RDONLY)
    try:
        _lock_exclusively(descriptor)
    except BaseException:
        unpatched.close(descriptor)
        raise
    return SystemLock(descriptor)


def sync_descriptor(descriptor: int) -> None:
    """Return when a file or directory is on stable storage, with all of its metadata."""
    if _FULL_SYNC is not None:
        try:
            fcntl.fcntl(descriptor, _FULL_SYNC)
        except OSError as error:
            # After any other error, a second call could succeed although the data is lost.
            if error.errno not in _UNSUPPORTED:
                raise
        else:
            return
    os.fsync(descriptor)


def file_in_memory(name: str) -> IO[bytes]:
    """Return a new file without a path. Without ``memfd_create`` and /dev/shm, it is on disk."""
    if hasattr(os, "memfd_create"):  # builds of Python for old C libraries, as conda's, lack it
        return open(os.memfd_create(name), "r+b")
    # Not at the top: it imports shutil.
    import tempfile

    return tempfile.TemporaryFile(dir="/dev/shm" if os.access("/dev/shm", os.W_OK) else None)


def require_posix(what: str) -> None:
    """Raise ConfigError on Windows."""
    if sys.platform == "win32":
        raise ConfigError(
            f"{what} needs Linux or macOS: on Windows, run it in WSL. Only clients work on "
            "Windows itself"
        )


def absolute_path(name: str, path: PathArgument) -> str:
    """Return ``path`` as an absolute path, with ``~`` expanded.

    Call this once for each path that a program passes, because a relative path means another file
    after ``os.chdir``. Symbolic links and ``..`` are kept: the kernel resolves them at each use.

    Args:
        name: of the argument or setting, for the error.

    Raises:
        ConfigError: ``path`` is not a path, or is relative and the working directory was deleted.
    """
    expanded = expand_home(name, path)
    try:
        joined = expanded if os.path.isabs(expanded) else os.path.join(os.getcwd(), expanded)
    except FileNotFoundError as error:
        raise ConfigError(
            f"{name} is {expanded!r}, and the working directory does not exist any more: "
            "give an absolute path"
        ) from error
    if os.sep != "/":
        return os.path.abspath(joined)  # Windows resolves ".." before it follows links
    # As pathlib does, which takes long to import. `os.path.abspath` would also remove "..".
    return "/" + "/".join(part for part in joined.split("/") if part not in ("", "."))


def real_path(name: str, path: PathArgument) -> str:
    """Like :func:`absolute_path`, with symbolic links resolved.

    Use this for directories that are locked, renamed or compared. Otherwise, data could be split if
    a link is changed later, and a link would not equal its target.
    """
    return os.path.realpath(absolute_path(name, path))


def refuse_address(name: str, path: PathArgument) -> None:
    """Raise ConfigError if ``path``, which should name a directory, is an address of ``connect`` or
    of SQLite. Earlier releases have created directories with such names, and these still open."""
    text = expand_home(name, path)
    match = re.match(r":memory:$|(file|memory|quorumlog|sqlite3?(\+\w+)?):", text, re.IGNORECASE)
    if match and not os.path.exists(text.partition("/")[0]):
        raise ConfigError(
            f"{name} must be the path of a directory, and {match[0]} begins an address: give the "
            "path alone, or pass the address as a str to quorumlog.connect. For a directory with "
            "such a name, give its absolute path"
        )


def refuse_connection_string(name: str, path: PathArgument, instead: str) -> None:
    """Raise ConfigError if ``path``, which should name an SQLite file, names a database server.

    The error does not quote it, because any part of it may be a password.
    """
    if re.search(_CONNECTION_STRING, expand_home(name, path), re.IGNORECASE | re.VERBOSE):
        raise ConfigError(
            f"{name} must be the path of an SQLite file, not a URL or connection string: pass "
            f"{instead}"
        )


def expand_home(name: str, path: PathArgument) -> str:
    """Return ``path`` with ``~`` expanded. Arguments and errors are those of :func:`absolute_path`.

    Use this for commands that print the path as the user has typed it.
    """
    try:
        text = os.fsdecode(path)
    except TypeError:
        raise ConfigError(f"{name} must be a str or a pathlib.Path, not {path!r}") from None
    if not text or "\0" in text:
        raise ConfigError(f"{name} must be the path of a file or directory, not {text!r}")
    expanded = os.path.expanduser(text)
    if expanded != text and os.path.lexists(text) and not os.path.lexists(expanded):
        # Release 0.1 did not expand "~", and may have stored data in a directory of that name.
        expanded = text
    return expanded


def open_standard_streams() -> None:
    """Open /dev/null for each of stdin, stdout and stderr that the parent process has closed.

    Otherwise the next files that the process opens, such as logs, would get these descriptors, and
    the output of libraries would be written into them. Programs call this at their start.
    """
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        try:
            os.fstat(number)
        except OSError:
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)  # the lowest free number
        if getattr(sys, name) is None:
            mode = "w" if number else "r"
            stream = open(number, mode, encoding="utf-8", closefd=False)  # noqa: SIM115
            setattr(sys, name, stream)


def environment_without_settings() -> dict[str, str]:
    """Return the environment for a process that gets its settings in another way: that of this
    process without the settings of quorumlog."""
    return {
        name: text
        for name, text in os.environ.items()
        if name == NO_EXTENSIONS or not name.startswith("QUORUMLOG_")
    }


def descriptor_limit() -> int:
    """Return the maximum number of file descriptors of this process."""
    if sys.platform == "win32":
        return sys.maxsize
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if limit == resource.RLIM_INFINITY else limit


def has_free_descriptor() -> bool:
    """Return whether this process can open a file or accept a connection now."""
    return _count_descriptors() < sys.maxsize


def _count_descriptors() -> int:
    """Return the approximate number of descriptors in use, including sockets. It is the lowest free
    number, which the kernel assigns next. ``sys.maxsize``: there is none left."""
    try:
        lowest_free = os.open(os.devnull, os.O_RDONLY)
    except OSError as error:
        reraise_interruption(error)
        return sys.maxsize if error.errno in (errno.EMFILE, errno.ENFILE) else 0
    unpatched.close(lowest_free)
    return lowest_free


def raise_descriptor_limit() -> None:
    """Raise the limit of file descriptors to the allowed maximum. The usual 1,024 are enough for
    only a few hundred partitions. Only programs call this, because code that uses ``select`` does
    not work with more."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    # macOS begins with 256, and refuses the unlimited number that it names as the maximum.
    for limit in (hard, max(soft, _OPEN_MAX_OF_MACOS)):
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
            return


def shorten_switch_interval() -> None:
    """Let a computing thread release the GIL sooner. By default, the event loop waits 5 ms for it
    after each system call, and a write needs several. Only a node's own process calls this."""
    sys.setswitchinterval(_SWITCH_INTERVAL_S)


def _lock_exclusively(descriptor: int) -> None:
    """Acquire the lock, or raise BlockingIOError if it is held.

    ``is_locked`` of another process acquires a shared lock for a moment. So if a shared lock is
    possible, this tries again.
    """
    if sys.platform == "win32":
        try:
            return msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
        except PermissionError as error:
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN)) from error
    for _ in range(_LOCK_ATTEMPTS):
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
            fcntl.flock(descriptor, fcntl.LOCK_UN)
            time.sleep(0.0002)  # that process may be waiting for a processor
        else:
            return
    raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))


class _Waiter:
    """An event loop that blocks for a function. The lock of the executor guards the fields."""

    __slots__ = ("ended", "has_given_up", "outcome")

    def __init__(self) -> None:
        self.ended = threading.Lock()  # an Event takes several times as long
        self.ended.acquire()
        self.has_given_up = False
        self.outcome: tuple[object, BaseException | None] | None = None


class ThreadExecutor:
    """Runs blocking functions in its own threads: as many as are needed, up to ``threads``.

    With ``ThreadPoolExecutor``, the second future and its locks cost as much as a small flush.

    Each thread has an inbox. A queue that they share would wake two of them for each function, and
    use them in rotation, so that none finds its memory in the processor's cache.

    Args:
        closes_at_exit: a program that ends without closing this executor waits for its functions.
    """

    def __init__(self, threads: int, *, closes_at_exit: bool = True) -> None:
        # Imported here, because an embedded log for threads does not need it.
        from asyncio import get_running_loop

        self._running_loop = get_running_loop
        self._max_threads = threads
        self._closes_at_exit = closes_at_exit
        self._threads: list[threading.Thread] = []
        self._idle: list[_Inbox] = []
        """Of the threads without a job. The one that has worked last is at the end."""
        self._backlog: deque[_Job] = deque()
        """The jobs that wait because all threads are busy."""
        self._lock = threading.Lock()
        self._is_closed = False

    def run(self, function: Callable[[], T]) -> Awaitable[T]:
        """Start ``function`` in a thread. Cancelling the await does not stop it once it runs."""
        return self._submit(function, None)

    def run_and_wait(self, function: Callable[[], T], timeout_s: float) -> "Future[T]":
        """As :meth:`run`, but block the event loop until the future is done, or for
        ``timeout_s``."""
        waiter = _Waiter()
        future = self._submit(function, waiter)
        if not waiter.ended.acquire(timeout=min(timeout_s, threading.TIMEOUT_MAX)):
            with self._lock:
                waiter.has_given_up = True
        if waiter.outcome is not None:
            _complete(future, *waiter.outcome)
        return future

    def _submit(self, function: Callable[[], T], waiter: _Waiter | None) -> "Future[T]":
        future: Future[T] = self._running_loop().create_future()
        with self._lock:
            if self._is_closed:
                raise RuntimeError("this executor is closed")
            if not self._idle and len(self._threads) < self._max_threads:
                self._start_thread()
            if self._idle:
                # Not `pop`: a signal handler could raise after that call, and lose the thread.
                inbox = self._idle[-1]
                del self._idle[-1]
                inbox.put((function, future, waiter))
            else:
                self._backlog.append((function, future, waiter))
        return future

    def close(self) -> None:
        """Wait for the functions that were started, and end the threads. After this, ``run`` raises
        RuntimeError."""
        self.abandon()
        for thread in self._threads:
            thread.join()

    def abandon(self) -> None:
        """As :meth:`close`, without waiting. For functions that may hang, and may be lost."""
        with self._lock:
            self._is_closed = True
            for inbox in self._idle:
                inbox.put(None)
        atexit.unregister(self._close_at_exit)

    def _close_at_exit(self, process_id: int) -> None:
        # A forked process has none of the threads, and one of them may have held the lock.
        if os.getpid() == process_id:
            self.close()

    def _start_thread(self) -> None:
        name = f"quorumlog-disk_{len(self._threads)}"
        inbox = _Inbox()
        thread = threading.Thread(target=self._work, args=[inbox], name=name, daemon=True)
        try:
            thread.start()
        except RuntimeError:  # at a limit of threads, or within `atexit` of Python 3.12
            if not self._threads:
                raise
            return  # the function waits for one of the others
        except BaseException:
            inbox.put(None)  # a signal handler has raised, perhaps after the thread had begun
            raise
        if not self._threads and self._closes_at_exit:
            atexit.register(self._close_at_exit, os.getpid())
        self._idle.append(inbox)
        self._threads.append(thread)

    def _work(self, inbox: _Inbox) -> None:
        while (job := inbox.get()) is not None:
            self._perform(job, inbox)
            del job  # it may hold large buffers

    def _perform(self, job: _Job, inbox: _Inbox) -> None:
        function, future, waiter = job
        result, error = None, None
        try:
            if not future.cancelled():
                result = function()
        except BaseException as caught:
            error = caught
        with self._lock:
            if self._backlog:
                inbox.put(self._backlog.popleft())
            elif self._is_closed:
                inbox.put(None)
            else:
                self._idle.append(inbox)
            if waiter is not None and not waiter.has_given_up:
                waiter.outcome = result, error
                waiter.ended.release()
                return
        with contextlib.suppress(RuntimeError):  # the event loop is closed
            future.get_loop().call_soon_threadsafe(_complete, future, result, error)


def _complete(future: "Future[Any]", result: object, error: BaseException | None) -> None:
    if future.cancelled():
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)
