"""The bytes of a file or a pipe, decompressed, as the input of ``quorumlog produce``.

The command reads a file several times, for example to hash it, to check its rows and to send them.
Each reading from the start is a *pass*. A source is *stored* if it allows several passes: a regular
file is, and a pipe is after it was copied to a temporary file. Compressed input is stored at once.

Another program may write to the file between two passes, which the ``check_`` methods detect. For a
file that only grows, ``importing/growth.py`` fixes the end of all passes with ``end_at``.
"""

import errno
import hashlib
import io
import os
import re
import stat
import tempfile
import zipfile
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from importlib import import_module
from pathlib import PurePath
from typing import IO, Final, NamedTuple, cast

from quorumlog.errors import InvalidArgument, QuorumlogError
from quorumlog.log.format.libraries import zstd_library

READ_BYTES: Final = 256 * 1024

_MAGIC_BYTES: Final = 10
"""Enough to recognize each compression by the start of the file."""
_COMPRESSION: Final = re.compile(
    rb"(?P<gzip>\x1f\x8b\x08)|(?P<bz2>BZh[1-9](?:1AY&SY|\x17rE8P\x90))|(?P<xz>\xfd7zXZ\x00)"
    rb"|(?P<zstd>\x28\xb5\x2f\xfd|\x50\x2a\x4d\x18)|(?P<zip>PK\x03\x04|PK\x05\x06)"
)
_SUFFIX: Final = re.compile(r"\.(gz|gzip|bz2|xz|zst|zstd)$")


class _Version(NamedTuple):
    """What changes when a regular file is written."""

    size_bytes: int
    changed_ns: int


class Source:
    """The input of a command. A pipe can be read once, or any number of times after :meth:`store`.

    Attributes:
        path: the absolute path of a regular file that was given by name.
        suffix: the extension of the name in lower case, without that of the compression.
        head: the first decompressed bytes.
        fraction: how much of the file the present pass has read. None for a pipe.
        compression: ``gzip``, ``bz2``, ``xz``, ``zstd``, ``zip`` or None.
        is_pipe: it can be read only once. That includes a file of which a script has read a part.
            False after :meth:`store`.
        was_pipe: what ``is_pipe`` was at first.
    """

    def __init__(self, stream: IO[bytes], cleanup: ExitStack) -> None:
        """Waits for the first bytes. ``cleanup`` gets the temporary files."""
        self._stream = stream
        self._cleanup = cleanup
        self._version = _version_of(stream)
        self._end: int | None = None
        self.is_pipe = self.was_pipe = self._version is None or stream.tell() > 0
        self.fraction: float | None = None
        name = getattr(stream, "name", None)
        self._name = name if isinstance(name, str) and name != "<stdin>" else ""
        self.path = os.path.realpath(self._name) if self._name and not self.is_pipe else None
        self.head = b""
        self._has_ended = False
        while len(self.head) < _MAGIC_BYTES and b"\n" not in self.head and not self._has_ended:
            self.head += self._read()
        magic = _COMPRESSION.match(self.head)
        self.compression = magic.lastgroup if magic else None
        if self.compression:
            self.store()
            with self._opened() as file:
                self.head = file.read(READ_BYTES)
        self.suffix = PurePath(_SUFFIX.sub("", self._name.lower())).suffix

    def store(self) -> None:
        """Copy a pipe to a temporary file."""
        if self.is_pipe:
            self._stream = self._temporary_file(self.chunks())
            self._version = _version_of(self._stream)
            self.is_pipe = False

    def chunks(self) -> Iterator[bytes]:
        """Yield the decompressed bytes from the start."""
        if self.is_pipe:
            yield self.head
            yield from iter(self._read, b"")
            return
        size_bytes = os.fstat(self._stream.fileno()).st_size
        with self._opened() as file:
            while data := file.read(self._next_read_bytes()):
                self.fraction = min(self._stream.tell() / max(size_bytes, 1), 1)
                yield data

    @contextmanager
    def extra_pass(self) -> Iterator[None]:
        """Allow a whole pass through a stored source in the middle of another one."""
        position = self._stream.tell()
        try:
            yield
        finally:
            self._stream.seek(position)

    def _next_read_bytes(self) -> int:
        if self._end is None:
            return READ_BYTES
        return min(READ_BYTES, self._end - self._stream.tell())

    def end_at(self, size_bytes: int) -> None:
        """Let each pass read only this many bytes of an uncompressed file, which may then grow."""
        self._end = size_bytes

    def bytes_before(self, end: int, count: int) -> bytes:
        """Return up to ``count`` bytes of a stored, uncompressed file, up to position ``end``."""
        start = self._stream.seek(max(end - count, 0))
        return self._stream.read(end - start)

    def status(self) -> os.stat_result:
        return os.fstat(self._stream.fileno())

    def seekable(self) -> IO[bytes]:
        """Return the decompressed bytes as a file."""
        self.store()
        return self._temporary_file(self.chunks()) if self.compression else self._stream

    def digest(self) -> str:
        """Return a hash of the decompressed bytes. This finds damage to a compressed file too."""
        self.store()
        digest = hashlib.sha256()
        for data in self.chunks():
            digest.update(data)
        self.fraction = 0
        return digest.hexdigest()

    def check_unchanged(self) -> None:
        """Raise InvalidArgument if the file was written, unless it has grown after ``end_at``."""
        if self.is_pipe or _version_of(self._stream) == self._version:
            return
        if self._end is None or self.status().st_size < self._end:
            raise _changed()

    def check_digest(self, digest: str) -> None:
        """Raise InvalidArgument unless the bytes that were read still have this hash.

        Only this tells a file that has grown from one that was written again.
        """
        if _version_of(self._stream) != self._version and self.digest() != digest:
            raise _changed()

    def _read(self) -> bytes:
        if self._has_ended:
            return b""
        if not self.is_pipe:
            data = self._stream.read(READ_BYTES)
        else:
            try:
                # A thread that waits in a buffered read would keep the program from ending.
                data = os.read(self._stream.fileno(), READ_BYTES)
            except io.UnsupportedOperation:
                data = self._stream.read(READ_BYTES)
        self._has_ended = not data
        return data

    def _temporary_file(self, chunks: Iterable[bytes]) -> IO[bytes]:
        file = self._cleanup.enter_context(tempfile.TemporaryFile())  # noqa: SIM115  # in a stack
        file.writelines(chunks)
        file.flush()
        return file

    @contextmanager
    def _opened(self) -> Iterator[IO[bytes]]:
        self._stream.seek(0)
        if self.compression is None:
            yield self._stream
            return
        try:
            with self._decompressed(self.compression) as file:
                yield file
        except QuorumlogError:
            raise
        except Exception as error:  # the five libraries have no common type of error
            if is_failure_of_the_machine(error):
                raise
            raise InvalidArgument(
                f"the {self.compression} file cannot be unpacked ({error}): check that it is "
                "complete, or unpack it first"
            ) from error

    def _decompressed(self, compression: str) -> IO[bytes]:
        if compression == "zip":
            archive = zipfile.ZipFile(self._stream)
            self._name = _only_file(archive.namelist())
            return archive.open(self._name)
        # Python can be built without each of these.
        module = "lzma" if compression == "xz" else compression
        library = zstd_library() if module == "zstd" else import_module(module)
        return cast(IO[bytes], library.open(self._stream, "rb"))


def _changed() -> InvalidArgument:
    return InvalidArgument(
        "the file has changed while it was read: run the command again when it is complete"
    )


def is_failure_of_the_machine(error: Exception) -> bool:
    """Whether a library has raised ``error`` because of the disk or the memory, not the content.

    Libraries also raise OSError for damage: without a number, or after a seek to a wrong position.
    """
    if isinstance(error, OSError):
        return error.errno not in (None, errno.EINVAL)
    return isinstance(error, MemoryError)


def _version_of(stream: IO[bytes]) -> _Version | None:
    """Return None if this is no regular file."""
    try:
        status = os.fstat(stream.fileno())
    except io.UnsupportedOperation:
        return None
    return _Version(status.st_size, status.st_mtime_ns) if stat.S_ISREG(status.st_mode) else None


def _only_file(names: list[str]) -> str:
    """Return the one file among the entries of a zip file, apart from those that macOS adds."""
    if "xl/workbook.xml" in names or {"mimetype", "content.xml"} <= set(names):
        raise InvalidArgument("the file is a workbook: save its sheet as CSV")
    files = [
        name
        for name in names
        if not name.endswith(("/", ".DS_Store")) and not name.startswith("__MACOSX/")
    ]
    if len(files) != 1:
        raise InvalidArgument(
            f"a zip file must contain one file, not {len(files)}: unpack it, and pass each file"
        )
    return files[0]
