"""The files of one key index: the directory of its runs, or the SQLite file of earlier releases."""

from collections.abc import Callable
from contextlib import closing, suppress
from typing import Final

from quorumlog.log.key_index.store import Conversion, KeyStore
from quorumlog.log.segments.disk_errors import IgnoredOSErrors
from quorumlog.log.segments.paths import KEY_RUNS_SUFFIX, SQLITE_SUFFIX
from quorumlog.ports import Disk

_STAMP_NAME: Final = "converted-from"
"""In the directory of an unfinished conversion: the size and the time of the closed SQLite file."""


def open_sqlite(path: str) -> KeyStore:
    # Imported here, because only a conversion needs SQLite.
    from quorumlog.log.key_index.sqlite_store import SqliteKeyStore

    return SqliteKeyStore(path)


class IndexFiles:
    """The index with the path ``name``, without a suffix, in the data directory ``root``. All
    methods block, and raise OSError."""

    def __init__(self, disk: Disk, root: str, name: str) -> None:
        self._disk = disk
        self._root = root
        self.runs = f"{root}/{name}{KEY_RUNS_SUFFIX}"
        self.sqlite = f"{root}/{name}{SQLITE_SUFFIX}"
        self._stamp_path = f"{self.runs}/{_STAMP_NAME}"

    def exists(self) -> bool:
        return self._disk.exists(self.runs) or self._disk.exists(self.sqlite)

    def open(self, open_old: Callable[[str], KeyStore] = open_sqlite) -> KeyStore | Conversion:
        """Also raises DamagedIndex and StorageError."""
        # Imported here, because most nodes have no key index.
        from quorumlog.log.key_index.runs.store import RunKeyStore

        store = RunKeyStore(self._disk, self._root, self.runs)
        if not self._disk.exists(self.sqlite):
            return store
        if not self._take_stamp():
            # An earlier release may have compacted the log since, without telling the runs.
            store.clear()
        return Conversion(open_old(self.sqlite), store, self._remove_sqlite, self._leave_stamp)

    def _stamp(self) -> bytes:
        is_whole = not self._disk.exists(f"{self.sqlite}-wal")
        return b"%d %d\n" % tuple(self._disk.file_stamps([self.sqlite])) if is_whole else b""

    def _leave_stamp(self) -> None:
        with IgnoredOSErrors(), closing(self._disk.open(self._stamp_path, create=True)) as file:
            file.write_at(0, [self._stamp()])

    def _take_stamp(self) -> bool:
        """Whether nothing has written the SQLite file since a conversion has closed it."""
        if not self._disk.exists(self._stamp_path):
            return False
        stamp = self._stamp()
        with closing(self._disk.open_readonly(self._stamp_path)) as file:
            stored = file.read_at(0, len(stamp))
        self._disk.remove(self._stamp_path)
        return bool(stamp) and stored == stamp

    def _remove_sqlite(self) -> None:
        for suffix in ("", "-wal", "-shm"):
            with suppress(FileNotFoundError):
                self._disk.remove(self.sqlite + suffix)

    def remove(self) -> None:
        self._remove_sqlite()
        if self._disk.exists(self.runs):
            self._disk.remove_directory(self.runs)

    def size_bytes(self) -> int:
        paths, size_bytes = [self.sqlite], 0
        with suppress(FileNotFoundError):
            paths += [f"{self.runs}/{name}" for name in self._disk.list_directory(self.runs)]
        for path in paths:
            with suppress(FileNotFoundError):
                size_bytes += self._disk.file_stamps([path])[0]
        return size_bytes

    def copy_to(self, target: "IndexFiles") -> None:
        """Copy what serves queries. Both must be closed, and on the real disk."""
        # Not at the top: it loads the libraries for compression.
        import shutil

        if self._disk.exists(self.sqlite):
            target._disk.make_directory(target.sqlite.rpartition("/")[0])
            for suffix in ("", "-wal"):
                with suppress(FileNotFoundError):
                    shutil.copyfile(self.sqlite + suffix, target.sqlite + suffix)
        elif self._disk.exists(self.runs):
            target._disk.make_directory(target.runs)
            for name in self._disk.list_directory(self.runs):
                shutil.copyfile(f"{self.runs}/{name}", f"{target.runs}/{name}")
