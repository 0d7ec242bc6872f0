"""The files of one key index: its runs, and the SQLite file of releases 0.2 to 0.6."""

from contextlib import closing, suppress

from quorumlog._base.ports import Disk
from quorumlog.log.key_index.store import KeyStore, RowBudget
from quorumlog.log.segments.disk_errors import IgnoredOSErrors
from quorumlog.log.segments.paths import CONVERSION_NAME, KEY_INDEX_NAME, is_run_name, parent_of


class IndexFiles:
    """The index of the embedded log in ``root``. With a ``stem``, the one of that path in the data
    directory ``root``. All methods block, and raise OSError.

    Attributes:
        runs: their directory. An embedded log has none for them, so it can be copied file by file.
    """

    def __init__(
        self, disk: Disk, root: str, stem: str = "", budget: RowBudget | None = None
    ) -> None:
        self._budget = budget
        self._disk = disk
        self._root = root
        self.runs = f"{root}/{stem}.runs" if stem else root
        self.sqlite = f"{root}/{stem}.sqlite" if stem else f"{root}/{KEY_INDEX_NAME}"
        self._stamp_path = f"{self.runs}/{CONVERSION_NAME}"

    def exists(self) -> bool:
        return self.has_sqlite() or bool(self._run_names())

    def has_sqlite(self) -> bool:
        return self._disk.exists(self.sqlite)

    def _run_names(self) -> list[str]:
        try:
            return list(filter(is_run_name, self._disk.list_directory(self.runs)))
        except FileNotFoundError:
            return []

    def open(self) -> KeyStore:
        """Also raises DamagedIndex and StorageError."""
        # Imported here, because most nodes have no key index.
        from quorumlog.log.key_index.runs.store import RunKeyStore

        store = RunKeyStore(self._disk, self._root, self.runs, self._budget)
        if self.has_sqlite():
            from quorumlog.log.key_index.sqlite_index import SqliteIndex

            self._clear_unless_stamped(store)
            store.predecessor = SqliteIndex(self.sqlite, self._remove_sqlite)
        return store

    def _clear_unless_stamped(self, store: KeyStore) -> None:
        """A build continues with its runs only if the SQLite file is unchanged since it began. The
        release that writes that file may have compacted the log, without telling the runs."""
        disk = self._disk
        paths = filter(disk.exists, (f"{self.sqlite}-wal", self.sqlite))
        stamp = b" ".join(b"%d" % number for number in disk.file_stamps([*paths])) + b"\n"
        if disk.exists(self._stamp_path):
            with closing(disk.open_readonly(self._stamp_path)) as file:
                if file.size_bytes() == len(stamp) and file.read_at(0, len(stamp)) == stamp:
                    return
            disk.remove(self._stamp_path)
        store.clear()
        with IgnoredOSErrors():  # without a stamp, the next opening begins again
            disk.make_directory(self.runs)
            disk.sync_directory(self.runs)
            with closing(disk.open(self._stamp_path, create=True)) as file:
                file.write_at(0, [stamp])

    def _remove_sqlite(self) -> None:
        for path in (self.sqlite, f"{self.sqlite}-wal", f"{self.sqlite}-shm", self._stamp_path):
            with suppress(FileNotFoundError):
                self._disk.remove(path)

    def remove(self) -> None:
        """Durable on return, because the caller may change the log next."""
        self._remove_sqlite()
        for name in self._run_names():
            self._disk.remove(f"{self.runs}/{name}")
        if self.runs != self._root and self._disk.exists(self.runs):
            self._disk.remove_directory(self.runs)
        if self._disk.exists(parent := parent_of(self.sqlite)):
            self._disk.sync_directory(parent)

    def size_bytes(self) -> int:
        size_bytes = 0
        for path in (self.sqlite, *(f"{self.runs}/{name}" for name in self._run_names())):
            with suppress(FileNotFoundError):
                size_bytes += self._disk.file_stamps([path])[0]
        return size_bytes

    def copy_to(self, target: "IndexFiles") -> None:
        """Copy the index. Both must be closed, and on the real disk."""
        # Not at the top: it loads the libraries for compression.
        import shutil

        if self.has_sqlite():
            target._disk.make_directory(target.sqlite.rpartition("/")[0])
            for suffix in ("", "-wal"):
                with suppress(FileNotFoundError):
                    shutil.copyfile(self.sqlite + suffix, target.sqlite + suffix)
        elif names := self._run_names():
            target._disk.make_directory(target.runs)
            for name in names:
                shutil.copyfile(f"{self.runs}/{name}", f"{target.runs}/{name}")
