"""The files of one key index: its runs, or the SQLite file of earlier releases."""

from collections.abc import Callable
from contextlib import closing, suppress

from quorumlog._base.ports import Disk
from quorumlog.log.key_index.index import KeyIndex, OlderRecords
from quorumlog.log.key_index.store import Conversion, KeyStore, RowBudget
from quorumlog.log.reading.readable import ReadableLog
from quorumlog.log.segments.disk_errors import IgnoredOSErrors
from quorumlog.log.segments.paths import CONVERSION_NAME, KEY_INDEX_NAME, is_run_name, parent_of


def open_sqlite(path: str) -> KeyStore:
    # Imported here, because only a conversion needs SQLite.
    from quorumlog._released.sqlite_store import SqliteKeyStore

    return SqliteKeyStore(path)


def new_index(
    log: ReadableLog, store: KeyStore | Conversion, older: OlderRecords | None = None
) -> KeyIndex:
    """The index for a result of :meth:`IndexFiles.open`. It is not open yet."""
    if not isinstance(store, Conversion):
        return KeyIndex(log, store, older)
    from quorumlog._released.index_conversion import ConvertingIndex

    return ConvertingIndex(log, store, older)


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
        return self._disk.exists(self.sqlite) or bool(self._run_names())

    def _run_names(self) -> list[str]:
        try:
            return list(filter(is_run_name, self._disk.list_directory(self.runs)))
        except FileNotFoundError:
            return []

    def open(self, open_old: Callable[[str], KeyStore] = open_sqlite) -> KeyStore | Conversion:
        """Also raises DamagedIndex and StorageError."""
        # Imported here, because most nodes have no key index.
        from quorumlog.log.key_index.runs.store import RunKeyStore

        store = RunKeyStore(self._disk, self._root, self.runs, self._budget)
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
        """Copy what serves queries. Both must be closed, and on the real disk."""
        # Not at the top: it loads the libraries for compression.
        import shutil

        if self._disk.exists(self.sqlite):
            target._disk.make_directory(target.sqlite.rpartition("/")[0])
            for suffix in ("", "-wal"):
                with suppress(FileNotFoundError):
                    shutil.copyfile(self.sqlite + suffix, target.sqlite + suffix)
        elif names := self._run_names():
            target._disk.make_directory(target.runs)
            for name in names:
                shutil.copyfile(f"{self.runs}/{name}", f"{target.runs}/{name}")
