"""What a process inherits from the program that starts it: files, limits, priority and user.

With a ``file:`` address, the first program starts the node that serves all programs of that
directory. If that program has an old release, runs under ``nice``, or may open few files, all
others would suffer from it. So the node tells each client its *surroundings*, as a part of its
``Terms``. A client whose own surroundings outrank them can start a better node, and the old one
*hands over* the directory.

The client decides that in ``client/directory/connector.py``, when it connects. The surroundings
of the node may lack something that the client has, although the client's own do not outrank them.
The client then uses the node, and tells it that it would prefer a node of its own.
"""

import os
import resource
import sys
from contextlib import suppress
from typing import Final, NamedTuple, Self
from zipimport import zipimporter
from zlib import crc32

from quorumlog._base.runtime.interpreter import is_installed
from quorumlog.errors import ProtocolError
from quorumlog.protocol.releases import release_of

_PACKAGE: Final = sys.modules["quorumlog"]
"""Not by an import, because this layer must not import the top-level package."""

_ENOUGH: Final = {
    resource.RLIMIT_FSIZE: 1 << 40,
    resource.RLIMIT_AS: 1 << 36,
    resource.RLIMIT_DATA: 1 << 36,
    resource.RLIMIT_CPU: 1 << 30,
    resource.RLIMIT_NPROC: 1024,
    resource.RLIMIT_NOFILE: 65_536,
}
"""A higher limit than these is not worth the pause of a hand-over."""
_ENOUGH_PROCESSORS: Final = 2
_CREDENTIALS: Final = ("AWS_", "AZURE_", "GOOGLE_")
"""The beginnings of the variables that object storage reads."""
_CREDENTIALS_ASPECT: Final = 3
"""The index in a rank that tells whether there are credentials."""
_PACKAGE_DIRECTORIES: Final = ("site-packages", "dist-packages")
_IOPRIO_GET: Final = {"x86_64": 252, "aarch64": 31, "riscv64": 31}
"""The number of this system call of Linux, for which Python has no function."""
_IO_CLASS_SHIFT: Final = 13
_IO_LEVEL_MASK: Final = 7
_BEST_EFFORT: Final = 2
_IDLE: Final = 3
"""Two of Linux's classes of priority for disks."""
_USUAL_IO_LEVEL: Final = 4

CLOUD_LIBRARY: Final = "obstore"
"""Only a node that needs this module uses credentials."""

Stamp = list[object]
"""The result of :func:`stamp_of_files`. It is only compared."""


class Surroundings(NamedTuple):
    """The conditions under which one program would run a node. Two programs can compare theirs.

    Attributes:
        rank: how well a node works in them, the most important aspect first: the release (two
            numbers), whether zstd is installed, whether there are credentials, the limits on
            resources, and the priorities. Greater is better. Because the release decides first,
            other releases may add aspects.
        origin: a checksum of what is neither better nor worse: the installed files, the user, the
            container and the control group.
        credentials: a checksum of the credentials for object storage, or 0 if there are none.
    """

    rank: tuple[int, ...]
    origin: int
    credentials: int = 0

    @classmethod
    def here(cls) -> Self:
        """Return the surroundings that a process would get if this thread started it now."""
        credentials = sorted(
            (name, value) for name, value in os.environ.items() if name.startswith(_CREDENTIALS)
        )
        release = release_of(_PACKAGE.__version__)
        rank = (*release, int(_has_zstd()), int(bool(credentials)), *_limits(), *_priorities())
        origin = (stamp_of_files(), os.geteuid(), _container())
        return cls(rank, _checksum(origin), _checksum(credentials) if credentials else 0)

    def without_credentials(self) -> "Surroundings":
        rank = (
            0 if index == _CREDENTIALS_ASPECT else aspect for index, aspect in enumerate(self.rank)
        )
        return Surroundings(tuple(rank), self.origin)

    def outranks(self, other: "Surroundings") -> bool:
        """This order is total, so no two programs take a directory from each other in turns."""
        return self.rank > other.rank

    def can_stand_in_for(self, other: "Surroundings") -> bool:
        """Whether a node in these surroundings is in every aspect as good as one in ``other``. If
        so, the client with ``other`` just uses the node."""
        aspects = zip(self.rank, other.rank, strict=False)
        is_alike = self.origin == other.origin and self.credentials == other.credentials
        return is_alike and all(own >= others for own, others in aspects)

    def encode(self) -> str:
        return " ".join(map(str, (self.origin, self.credentials, *self.rank)))

    @classmethod
    def decode(cls, text: str) -> Self:
        """Raises ProtocolError."""
        try:
            origin, credentials, *rank = map(int, text.split())
        except ValueError as error:
            raise ProtocolError(f"the surroundings {text[:50]!r} are not numbers") from error
        return cls(tuple(rank), origin, credentials)


WORST: Final = Surroundings((), 0)
"""All others outrank these."""


class Terms(NamedTuple):
    """What a node tells a client that might start a better one.

    Attributes:
        modules: the Python modules that the settings of the directory need.
        files: the files that the settings name, and that a node has to read.
    """

    surroundings: Surroundings
    modules: tuple[str, ...] = ()
    files: tuple[str, ...] = ()

    def relevant(self, surroundings: Surroundings) -> Surroundings:
        """Return what matters of ``surroundings`` in this directory. Many programs have variables
        such as ``GOOGLE_API_KEY`` for purposes of their own."""
        return surroundings if CLOUD_LIBRARY in self.modules else surroundings.without_credentials()

    def are_met(self) -> bool:
        """Whether a node of this program would have the modules and the files."""
        can_read = all(os.access(path, os.R_OK) for path in self.files)
        return can_read and all(map(is_installed, self.modules))

    def encode(self) -> bytes:
        fields = self.surroundings.encode(), " ".join(self.modules), *self.files
        return b"\0".join(map(os.fsencode, fields))

    @classmethod
    def decode(cls, payload: bytes) -> Self:
        """Raises ProtocolError."""
        surroundings, _, rest = os.fsdecode(payload).partition("\0")
        names, *files = rest.split("\0")
        modules = tuple(names.split())
        # To find a module with a dot in its name, Python would import the package.
        if not all(name.isidentifier() for name in modules):
            raise ProtocolError(f"a node needs {names[:50]!r}, which are not names of modules")
        return cls(Surroundings.decode(surroundings), modules, tuple(files))


def has_own_files() -> bool:
    """Whether quorumlog is still installed where this process has imported it."""
    directory = _PACKAGE.__path__[0]
    is_archive = _PACKAGE.__spec__ is not None and isinstance(_PACKAGE.__spec__.loader, zipimporter)
    return is_archive or os.path.exists(f"{directory}/local")


def stamp_of_files() -> Stamp:
    """Return a value that changes when a package is installed, upgraded or removed."""
    packages = [path for path in sys.path if os.path.basename(path) in _PACKAGE_DIRECTORIES]
    stamp: Stamp = []
    for path in (f"{_PACKAGE.__path__[0]}/__init__.py", *packages):
        try:
            status = os.stat(path)
        except OSError:
            stamp.append(None)
        else:
            stamp.append((status.st_ino, status.st_mtime_ns))
    return stamp


def raise_limits() -> None:
    """Raise each limit of this process, except that of open files, to its allowed maximum."""
    for kind in _ENOUGH.keys() - {resource.RLIMIT_NOFILE}:
        _, hard = resource.getrlimit(kind)
        with suppress(OSError, ValueError):
            resource.setrlimit(kind, (hard, hard))


def _checksum(value: object) -> int:
    return crc32(ascii(value).encode())


def _has_zstd() -> bool:
    return is_installed("_zstd" if sys.version_info >= (3, 14) else "backports.zstd")


def _limits() -> list[int]:
    """The hard limit of each resource, but no more than is enough."""
    limits = []
    for kind, enough in _ENOUGH.items():
        _, hard = resource.getrlimit(kind)
        limits.append(enough if hard == resource.RLIM_INFINITY else min(hard, enough))
    return limits


def _priorities() -> list[int]:
    """Each is 0 unless it was lowered, as by ``chrt``, ``nice``, ``ionice`` and ``taskset``."""
    is_idle = False
    missing_processors = 0
    with suppress(AttributeError, OSError):  # only Linux has these
        is_idle = os.sched_getscheduler(0) == os.SCHED_IDLE
        missing_processors = max(_ENOUGH_PROCESSORS - len(os.sched_getaffinity(0)), 0)
    niceness = max(os.getpriority(os.PRIO_PROCESS, 0), 0)
    return [-is_idle, -niceness, -_io_niceness(), -missing_processors]


def _io_niceness() -> int:
    """Return the number of levels by which the priority for disks is below the usual one."""
    number = _IOPRIO_GET.get(os.uname().machine)
    if sys.platform != "linux" or number is None or sys.maxsize < 1 << 32:
        return 0
    try:
        import ctypes
    except ImportError:
        return 0
    of_thread, this_one = 1, 0
    priority: int = ctypes.CDLL(None).syscall(number, of_thread, this_one)
    io_class = priority >> _IO_CLASS_SHIFT
    level = priority & _IO_LEVEL_MASK
    if io_class == _IDLE:
        return _USUAL_IO_LEVEL  # one more than the lowest level of the usual class
    return max(level - _USUAL_IO_LEVEL, 0) if io_class == _BEST_EFFORT else 0


def _container() -> list[bytes]:
    """Return the namespace of process ids and the control groups, whose limits a process shares."""
    with suppress(OSError), open("/proc/self/cgroup", "rb") as groups:
        return [os.readlink(b"/proc/self/ns/pid"), groups.read()]
    return []
