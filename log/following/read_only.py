"""A disk that cannot be written to."""

import errno
import os
from collections.abc import Sequence
from typing import NoReturn

from quorumlog._base.ports import Disk, File, Lock, Space


class ReadOnlyDisk:
    """Passes the reading calls to another disk. All other calls raise EROFS."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk

    def open(self, path: str, *, create: bool = False) -> File:
        _refuse(path)

    def open_readonly(self, path: str) -> File:
        return self._disk.open_readonly(path)

    def has_spare_handles(self) -> bool:
        return self._disk.has_spare_handles()

    def space(self, path: str) -> Space | None:
        return self._disk.space(path)

    def exists(self, path: str) -> bool:
        return self._disk.exists(path)

    def list_directory(self, path: str) -> list[str]:
        return self._disk.list_directory(path)

    def directory_stamp(self, path: str) -> int | None:
        return self._disk.directory_stamp(path)

    def file_stamps(self, paths: Sequence[str]) -> list[int]:
        return self._disk.file_stamps(paths)

    def identity_of(self, path: str) -> object:
        return self._disk.identity_of(path)

    def make_directory(self, path: str) -> None:
        _refuse(path)

    def restrict_access(self, directory: str, models: Sequence[str]) -> None:
        _refuse(directory)

    def rename(self, source: str, target: str) -> None:
        _refuse(target)

    def link(self, source: str, target: str) -> None:
        _refuse(target)

    def remove(self, path: str) -> None:
        _refuse(path)

    def remove_directory(self, path: str) -> None:
        _refuse(path)

    def remove_empty_directory(self, path: str) -> None:
        _refuse(path)

    def sync_directory(self, path: str) -> None:
        _refuse(path)

    def lock(self, path: str) -> Lock:
        _refuse(path)

    def is_locked(self, path: str) -> bool:
        return self._disk.is_locked(path)


def _refuse(path: str) -> NoReturn:
    raise OSError(errno.EROFS, os.strerror(errno.EROFS), path)
