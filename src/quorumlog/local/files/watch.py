"""Notices that the path of a running node no longer leads to its data (docs/design/embedded.md).

A user may move or delete a ``file:`` directory, or copy a backup over it, while programs use it.
The node would then write to files that no new client sees, or damage the copy. So it asks its watch
before each request.

A *run* lasts from the start of a node to its end. Each run has a slot in the file
``quorumlog.runs`` (``protocol/runs.py``), in which the node counts the requests that may write. A
copy that was made earlier has a lower count there.
"""

import os
from contextlib import suppress
from typing import Final

from quorumlog._base.ports import Disk
from quorumlog._base.runtime import unpatched
from quorumlog.client.known_store import inode_of, store_id_in, what_happened
from quorumlog.errors import DirectoryChanged
from quorumlog.log.segments.disk_errors import is_interruption
from quorumlog.protocol.runs import RUNS_NAME, SLOT_BYTES, Run, next_run, read_runs
from quorumlog.protocol.shared_directory import NODE_LOCK_NAME

_RUNS_FLAGS: Final = os.O_RDWR | getattr(os, "O_NOFOLLOW", 0)  # `memory:` imports this on Windows


class DirectoryWatch:
    """The check that the directory ``path`` is still that of the node which has its lock. Use it
    only in the event loop of that node, except for :meth:`is_in_place`.

    After a move or a deletion, the path leads to a ``node.lock`` with another inode, or to none.
    After a copy over the files, the slot of this run has another content than the node has written.

    Attributes:
        run: what the slot of this run must contain. None: the slot cannot be written, as on a full
            disk. That must not keep the node from running.
        is_lost: the path has once not led to the data. The node must write nothing more.
    """

    def __init__(self, path: str, disk: Disk) -> None:
        self.is_lost = False
        self._path = path
        self._lock_path = f"{path}/{NODE_LOCK_NAME}"
        self._runs_path = f"{path}/{RUNS_NAME}"
        self._lock = inode_of(os.stat(self._lock_path))
        self._store_id = store_id_in(path)
        self.run: Run | None = None
        with suppress(OSError):
            disk.open(self._runs_path, create=True).close()
            self._begin_run()

    def refusal(self, *, may_write: bool = False) -> DirectoryChanged | None:
        """Return the error for all further requests, or None if the data is in its place. The
        caller sends that error to the client instead of serving the request.

        Args:
            may_write: the requests that follow may change the data, so they are counted.
        """
        if not self.is_lost:
            self.is_lost = not (self._has_its_lock() and self._has_its_run(may_write))
        return what_happened(self._path, self._store_id) if self.is_lost else None

    def is_in_place(self) -> bool:
        """Whether the data is certainly in its place. Any thread may ask, because this changes
        nothing. After False, :meth:`refusal` decides: the node may just have counted a request."""
        run = self.run
        if self.is_lost or run is None:
            return False
        close = unpatched.original(os, "close")
        descriptors: list[int] = []
        try:
            if inode_of(os.stat(self._lock_path)) != self._lock:
                return False
            # One call opens and stores it, so a signal handler's exception cannot leak it.
            descriptors.extend(map(os.open, [self._runs_path], [_RUNS_FLAGS]))
            return os.pread(descriptors[0], SLOT_BYTES, run.byte_position) == run.encode()
        except OSError as error:
            if is_interruption(error):
                raise
            return False
        finally:
            if descriptors:
                close(descriptors[0])

    def _begin_run(self) -> None:
        run = next_run(read_runs(self._path) or [])
        descriptor = self._open_runs()
        try:
            if os.pwrite(descriptor, run.encode(), run.byte_position) == SLOT_BYTES:
                self.run = run
        finally:
            unpatched.close(descriptor)

    def _has_its_lock(self) -> bool:
        try:
            return inode_of(os.stat(self._lock_path)) == self._lock
        except (FileNotFoundError, NotADirectoryError):
            return False
        except OSError:
            return True  # a failure of the surroundings says nothing about the data

    def _has_its_run(self, counts: bool) -> bool:
        """Return whether the slot has what this node has last written. With ``counts``, also count
        one more request in it."""
        run = self.run
        if run is None:
            return True
        try:
            descriptor = self._open_runs()
        except OSError:
            return True  # such as a lack of descriptors, which says nothing about the data
        is_own = True
        try:
            is_own = os.pread(descriptor, SLOT_BYTES, run.byte_position) == run.encode()
            if not is_own:
                # Clients in other processes do not know how far this run has come, and would accept
                # a copy that was made during it. With another id, they refuse it.
                os.pwrite(descriptor, run._replace(id=0).encode(), run.byte_position)
            elif counts:
                counted = Run(run.number, run.id, run.requests + 1)
                os.pwrite(descriptor, counted.encode(), run.byte_position)
                self.run = counted
        except OSError:
            pass  # a disk error says nothing about whose data this is
        finally:
            unpatched.close(descriptor)
        return is_own

    def _open_runs(self) -> int:
        """Open the file of runs. It is opened by its path each time, because a program such as
        rsync replaces the file."""
        return os.open(self._runs_path, _RUNS_FLAGS)
