"""Lets a ``file:`` client notice that the data in its directory was moved, deleted or replaced.

The *store* is that data. A client reconnects by path. Without a check, it could continue on other
data or on an older copy, where its offsets, versions and locks mean something else. So it remembers
three things at its first connection, and compares them before each later one:

- the id of the store, which tells it from other data;
- the inode of its folder of logs, which tells it from a copy;
- its newest *run*, the record of one start of a node (``protocol/runs.py``), which tells it from
  older files that were copied back into the same folder. A run counts the requests that may change
  data, so an older copy lacks the run or has a lower count.

The callers are ``directory/connector.py`` and, for a node in this process (``exclusive=1``),
``local/in_process/exclusive.py``. The *renewer process* is a helper that renews the client's
leases. It has its own connection, and gets what the client has seen as JSON.

The client reads the files itself, so this works with the node of any release.
"""

import json
import os
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple, Protocol, Self

from quorumlog._base.runtime import unpatched
from quorumlog.errors import DirectoryChanged, UnusableDirectory
from quorumlog.log.segments.paths import is_key_index_name
from quorumlog.protocol.directory_address import DirectoryAddress, Mode
from quorumlog.protocol.runs import Run, includes, read_runs
from quorumlog.protocol.shared_directory import GROUPS_NAME, IDENTITY_NAME

_ONLY_HOLD: Final = getattr(os, "O_PATH", os.O_RDONLY)


class _Seen(NamedTuple):
    """What a client has seen of its store.

    Attributes:
        store_id: the id in ``node.json``, which copies have too.
        inode: the device and the inode of the folder of the logs, which no copy has.
        run: the newest run. None: only nodes that keep no runs have had the directory.
    """

    store_id: str | None
    inode: tuple[int, int] | None
    run: Run | None


class _HasRun(Protocol):
    """A part of a node in this process that knows the node's present run."""

    run: Run | None


class KnownStore:
    """The store in the directory of one client, of its forks and of its renewer process.

    Attributes:
        own_run: has the newest state of the node's run, if that node is in this process.
    """

    def __init__(self, address: DirectoryAddress) -> None:
        self.address = address
        self.own_run: _HasRun | None = None
        self._seen: _Seen | None = None
        self._release: Callable[[], object] = lambda: None

    @classmethod
    def from_json(cls, tree: dict[str, Any]) -> Self:
        """Return the store of which another process has called :meth:`to_json`."""
        store = cls(DirectoryAddress(tree["path"], "rw"))
        if tree["seen"] is not None:
            store_id, inode, run = tree["seen"]
            store._seen = _Seen(store_id, inode and tuple(inode), run and Run(*run))
        return store

    def to_json(self) -> dict[str, Any]:
        self.note_progress()
        return {"path": self.address.path, "seen": self._seen}

    @property
    def mode(self) -> Mode:
        """That of the address, but a client that has seen a store creates no other one."""
        if self.address.mode == "rwc" and self._seen is not None:
            return "rw"
        return self.address.mode

    def check(self) -> None:
        """Call this before anything is created or started in the directory.

        Raises:
            DirectoryChanged: the client has seen a store there, and the path does not lead to it.
            UnusableDirectory: the path is that of a file, or has no data although it must.
            OSError: it is not known what is there.
        """
        path = self.address.path
        if self._seen is not None:
            if not self._is_in_place(self._seen, read_runs(path)):
                raise what_happened(path, self._seen.store_id)
        elif os.path.isfile(path):
            # It is not opened: closing it would drop the locks that SQLite has in this process.
            raise UnusableDirectory(
                f"{path} must be a directory, and is a file. quorumlog does not open SQLite "
                "databases or other files: choose another path"
            )
        elif self.mode != "rwc" and not _has_store(path):
            if os.access(path, os.R_OK) and any(map(is_key_index_name, os.listdir(path))):
                raise UnusableDirectory(
                    f"{path} is a log of quorumlog.open or open_event_store, and has no topics: "
                    "`quorumlog log dump` prints it, and `quorumlog import` makes a topic of it"
                )
            what = "has no data" if os.path.exists(path) else "does not exist"
            raise UnusableDirectory(
                f"{path} {what}: check the path. A program creates the data if it connects without "
                "mode=ro and mode=rw, and so does `quorumlog topic create`"
            )

    def connected(self) -> None:
        """Call this when a node is ready, before it gets a request. Raises as :meth:`check`."""
        if self._seen is None:
            self._seen = self._first_sight()
        self.check()
        self.note_progress()

    def note_progress(self) -> None:
        """Remember how far the store has come. Call this when a connection has ended."""
        seen = self._seen
        if seen is None:
            return
        runs = read_runs(self.address.path)
        with suppress(OSError):
            if runs and self._is_in_place(seen, runs):
                self._seen = seen._replace(run=runs[-1])

    def close(self) -> None:
        self._release()

    def _first_sight(self) -> _Seen:
        path = self.address.path
        # A program may have hundreds of exclusive directories, and too few descriptors to hold
        # them. Their nodes tell `own_run` instead.
        inode = None if self.address.exclusive else self._hold(f"{path}/{GROUPS_NAME}")
        return _Seen(store_id_in(path), inode, run=None)

    def _hold(self, folder: str) -> tuple[int, int]:
        """Keep ``folder`` open. Otherwise a copy could get its inode after it is deleted."""
        try:
            descriptor = os.open(folder, _ONLY_HOLD)
        except (FileNotFoundError, NotADirectoryError) as error:
            raise what_happened(self.address.path, None) from error
        self._release = release = weakref.finalize(self, unpatched.close, descriptor)
        release.atexit = False  # other functions of atexit may still use the client
        return inode_of(os.fstat(descriptor))

    def _is_in_place(self, seen: _Seen, runs: list[Run] | None) -> bool:
        """Whether the directory, which lists these ``runs``, still has the store that was seen."""
        path = self.address.path
        try:
            logs = os.stat(f"{path}/{GROUPS_NAME}")
        except (FileNotFoundError, NotADirectoryError):
            return False
        if not _has_store(path) or seen.inode not in (None, inode_of(logs)):
            return False
        # A file that is damaged or lost says nothing about the data. The node reports damage.
        store_id = store_id_in(path)
        if store_id and seen.store_id and store_id != seen.store_id:
            return False
        if runs is None:
            return True
        known = seen.run if self.own_run is None else self.own_run.run
        return known is None or includes(runs, known)


def what_happened(path: str, store_id: str | None) -> DirectoryChanged:
    """Return the error for a ``path`` that no longer leads to the store with this id."""
    if not _has_store(path):
        return DirectoryChanged(
            f"the data in {path} was moved or deleted while this client used it: move it back, or "
            "restart the program with the right path"
        )
    other = "a copy, which may be missing writes" if store_id_in(path) == store_id else "other data"
    return DirectoryChanged(
        f"the data in {path} was replaced by {other}. Versions, offsets and locks of this client "
        "are not valid there: restart the program, and let it continue from that data"
    )


def store_id_in(path: str) -> str | None:
    """Return the id of the store in directory ``path``, or None if it cannot be read."""
    try:
        with open(f"{path}/{IDENTITY_NAME}", "rb") as file:
            return str(json.load(file)["node_id"])
    except (OSError, ValueError, LookupError, TypeError, RecursionError):
        return None


def inode_of(status: os.stat_result) -> tuple[int, int]:
    return status.st_dev, status.st_ino


def _has_store(path: str) -> bool:
    """Unlike ``os.path.exists``, this does not take a lack of permission for a missing file."""
    try:
        os.stat(f"{path}/{IDENTITY_NAME}")
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True
