"""A disk that changes nothing in a directory that has taken the place of its own.

A node that has started without its volume may get it mounted while it runs. Its paths then lead to
the files of another node, whose snapshots it would replace at the latest when it stops.
"""

import errno

from quorumlog._base.runtime.system import SystemDisk, SystemFile


class PinnedDisk(SystemDisk):
    """Each change by path costs one ``stat``. Open files are not affected."""

    _directory = ""
    _identity: object = None

    def pin(self, directory: str) -> None:
        """From now on, changes in ``directory`` raise OSError while it is another one than now."""
        self._identity = self.identity_of(directory)
        self._directory = directory

    def open(self, path: str, *, create: bool = False) -> SystemFile:
        self._check(path)
        return super().open(path, create=create)

    def make_directory(self, path: str) -> None:
        self._check(path)
        super().make_directory(path)

    def rename(self, source: str, target: str) -> None:
        self._check(target)
        super().rename(source, target)

    def link(self, source: str, target: str) -> None:
        self._check(target)
        super().link(source, target)

    def remove(self, path: str) -> None:
        self._check(path)
        super().remove(path)

    def remove_directory(self, path: str) -> None:
        self._check(path)
        super().remove_directory(path)

    def remove_empty_directory(self, path: str) -> None:
        self._check(path)
        super().remove_empty_directory(path)

    def _check(self, path: str) -> None:
        directory = self._directory
        if not directory or not path.startswith(f"{directory}/"):
            return
        try:
            is_same = self.identity_of(directory) == self._identity
        except FileNotFoundError:
            return  # there are no files to protect
        if not is_same:
            raise OSError(errno.ESTALE, f"{directory} was replaced while it was in use", path)
