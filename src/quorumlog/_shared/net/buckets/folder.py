"""A folder as object storage, such as a network mount. The name of an object is its relative path.

Nodes delete records from their disks as soon as ``put`` has returned. So an object is written under
a temporary name, synced, and then renamed: it is durable, and never visible in part. The local
store of obstore is not used, because it does not call fsync.

A mount can hang. So each operation runs in the executor, and has a time limit.

A process that is killed leaves its temporary file, a *draft*, which may have records. So ``list``
returns drafts too, as ``NAME.RANDOM.partial``. Retention, purges, erasure and the ``--keep`` of
backups then remove them as they remove other objects that were never committed.
"""

import asyncio
import os
import posixpath
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from typing import Final, TypeVar

from quorumlog._base.ports import Bucket, Disk, Executor, File, StoredObject, transfer_limit_s
from quorumlog._base.runtime.durable_files import replace_file
from quorumlog.errors import Unavailable

T = TypeVar("T")

_PARTIAL: Final = ".partial"
"""The suffix of a *draft*, the file of an object that is still being written."""
_CREATE_ATTEMPTS: Final = 3
_LIST_S: Final = 1800.0
"""The time limit for a listing."""


class FolderBucket:
    """The :class:`~quorumlog._base.ports.Bucket` in the folder ``root``.

    The folder must exist: a mount that is missing is a failure, and not an empty bucket.
    """

    def __init__(self, root: str, disk: Disk, executor: Executor) -> None:
        self._root = root
        self._disk = disk
        self._executor = executor

    async def put(self, name: str, data: bytes) -> None:
        def write() -> None:
            path = self._path(name)
            # Several machines may write the same object, so each needs a name of its own.
            partial = f"{path}.{os.urandom(6).hex()}{_PARTIAL}"
            replace_file(self._disk, path, data, draft=partial, create=self._create)

        await self._run("write", name, write, transfer_limit_s(len(data)))

    async def get(self, name: str, position: int = 0, size_bytes: int | None = None) -> bytes:
        def measure() -> int:
            try:
                return self._disk.file_stamps([self._path(name)])[0]
            except FileNotFoundError:
                return 0

        def read() -> bytes | None:
            """Return None for a missing file, because `_run` turns each OSError
            into Unavailable."""
            try:
                file = self._disk.open_readonly(self._path(name))
            except FileNotFoundError:
                return None
            with closing(file):
                rest = max(0, file.size_bytes() - position)
                return file.read_at(position, rest if size_bytes is None else min(rest, size_bytes))

        # The time limit of the read depends on its size.
        expected_bytes = size_bytes
        if expected_bytes is None:
            expected_bytes = await self._run("read", name, measure, transfer_limit_s(0))
        data = await self._run("read", name, read, transfer_limit_s(expected_bytes))
        if data is None:
            raise FileNotFoundError(self._path(name))
        return data

    async def copy_from(self, source: Bucket, source_name: str, name: str) -> bool:
        if not isinstance(source, FolderBucket):
            return False
        # This makes a real copy. With a hard link, damage to the original would reach it too.
        try:
            data = await source.get(source_name)
        except (FileNotFoundError, Unavailable):
            return False  # this machine may not have that folder, or may not read it
        await self.put(name, data)
        return True

    async def list(self, folder: str) -> Sequence[StoredObject]:
        return await self._run("list", folder, lambda: sorted(self._walk(folder)), _LIST_S)

    async def delete(self, name: str) -> None:
        def remove() -> None:
            with suppress(FileNotFoundError):
                self._disk.remove(self._path(name))
            # Remove the folders that have become empty, because each listing would walk them. The
            # first folder with contents raises OSError, which ends the loop.
            with suppress(OSError):
                folder = posixpath.dirname(name)
                while folder:
                    self._disk.remove_empty_directory(self._path(folder))
                    folder = posixpath.dirname(folder)

        await self._run("delete", name, remove, transfer_limit_s(0))

    def _create(self, path: str) -> File:
        """Create a file with its folders. A deletion may remove them while they are empty."""

        def attempt() -> File:
            self._disk.make_directory(posixpath.dirname(path))
            return self._disk.open(path, create=True)

        for _ in range(_CREATE_ATTEMPTS - 1):
            with suppress(FileNotFoundError):
                return attempt()
        return attempt()

    def _walk(self, name: str) -> Iterator[StoredObject]:
        """Yield the objects in the folder ``name`` and below it, or the object ``name`` itself. One
        that is deleted meanwhile is left out.
        """
        path = self._path(name)
        with suppress(FileNotFoundError):
            try:
                children = self._disk.list_directory(path)
            except NotADirectoryError:
                yield StoredObject(name, self._disk.file_stamps([path])[0])
                return
            for child in children:
                yield from self._walk(posixpath.join(name, child))

    def _path(self, name: str) -> str:
        return posixpath.join(self._root, name) if name else self._root

    async def _run(self, verb: str, name: str, function: Callable[[], T], limit_s: float) -> T:
        """Run a blocking ``function`` in the executor. Raises Unavailable if the folder is missing,
        the disk fails, or ``limit_s`` passes. ``verb`` and ``name`` are for that message.
        """

        def in_folder() -> T:
            if not self._disk.exists(self._root):
                raise Unavailable(f"the folder {self._root} does not exist: create or mount it")
            return function()

        try:
            async with asyncio.timeout(limit_s):
                return await self._executor.run(in_folder)
        except OSError as error:
            cause = error.strerror or str(error) or f"no answer in {limit_s:g} s"
            raise Unavailable(f"cannot {verb} {self._path(name)}: {cause}") from error
