"""Disk space that a node reserves for the writes that are necessary on a full disk.

Retention frees space by a command in the log, a new leader begins with a batch of its own, and both
follow the batches that producers sent before. So a file reserves some space, and is shrunk when a
write finds the disk full. From then on producers are refused, until the file has its full size
again.

Replicas write through :meth:`SpaceReserve.covering`, and refuse producers while ``is_low`` is true.
``space_monitor.py`` owns the reserve, and calls :meth:`SpaceReserve.restore` until it succeeds.

The reserve of a node without a network grows with its data, so that a small directory is small.
It grows before a batch is accepted. So half of it always covers what is unwritten.

etcd refuses writes but accepts deletions when its database reaches a quota; Redpanda does the same
below a number of free bytes. A file also works if other programs fill the disk, and with quotas
that ``statvfs`` does not show.
"""

from collections.abc import Callable
from contextlib import closing, suppress
from enum import Enum
from threading import Lock
from typing import Final, TypeVar

from quorumlog._base.ports import Disk
from quorumlog.errors import DiskFull
from quorumlog.log.segments.disk_errors import is_full

T = TypeVar("T")

_LARGEST_PART: Final = 16
"""On a small disk, the reserve is the size of the disk divided by this number."""

_QUARTERS: Final = 4
"""The reserve is given up and restored in quarters, see :class:`Purpose`."""

_BYTES_PER_GROUP: Final = 128 * 1024
"""A growing reserve has this much for each Raft group: for elections, new segments and saved
states."""
_BYTES_PER_DATA_BYTE: Final = 2
"""Records may use only half of the reserve."""
_STEP: Final = 4
"""A reserve grows to the needed size plus that size divided by this number, so it rarely grows."""


class Purpose(Enum):
    """The purpose of a write. The value is the number of quarters of the reserve that it must not
    use."""

    RECORDS = 2
    """Records that were accepted before the disk was full."""
    RECORDS_BEFORE_COMMANDS = 1
    """Such records if a command that frees space follows them in the log."""
    URGENT = 0
    """Term and vote, the first batch of a term, metadata, and commands that free space."""


def _urgent() -> Purpose:
    return Purpose.URGENT


class SpaceReserve:
    """The file that holds the reserved space of one node. Any thread may call it.

    ``is_low`` is True from the time when the disk is full, or nearly full, until it has enough
    space again.
    """

    def __init__(
        self,
        disk: Disk,
        path: str,
        size_bytes: int,
        on_low: Callable[[], object] = lambda: None,
        *,
        grows: bool = False,
    ) -> None:
        """Nothing is on disk before :meth:`restore`. ``on_low`` is called whenever ``is_low``
        becomes true, on the thread that noticed it. If the reserve ``grows``, ``size_bytes`` is
        its limit."""
        self.is_low = False
        self._disk = disk
        self._path = path
        self._directory = path.rpartition("/")[0] or "."
        self._limit_bytes = size_bytes
        self._size_bytes = min(size_bytes, _BYTES_PER_GROUP) if grows else size_bytes
        """The size that the file should have at present. 0: there is no reserve."""
        self._needed_bytes = 0
        """What the Raft groups and data so far need of a growing reserve."""
        self.is_growing = self._size_bytes < self._limit_bytes
        """Whether the calls of :meth:`add_group` and :meth:`add_data` are needed."""
        self._on_low = on_low
        self._lock = Lock()

    def covering(self, function: Callable[[], T], purpose: Callable[[], Purpose] = _urgent) -> T:
        """Call ``function``. While the disk is full, release a part of the reserve and call it
        again. Its error is raised if nothing is left of the part that ``purpose`` may use.

        Args:
            function: may be called again after such an error.
            purpose: determines how much of the reserve it may use.
        """
        while True:
            try:
                return function()
            except (DiskFull, OSError) as error:
                if isinstance(error, OSError) and not is_full(error):
                    raise
                kept_bytes = self._size_now() * purpose().value // _QUARTERS
                if not self._give_up(to_bytes=kept_bytes):
                    raise

    def add_group(self, stored_bytes: int) -> None:
        """Grow for a Raft group that has been opened. If the disk has no space for that, ``is_low``
        is true until it has. Blocks."""
        self._needed_bytes += _BYTES_PER_GROUP + _BYTES_PER_DATA_BYTE * stored_bytes
        if self._needed_bytes > self._size_bytes:
            self._grow_for(self._needed_bytes)
        elif self.is_low:
            self.restore()  # the opening may have released the file, and needed little of it

    def add_data(self, size_bytes: int) -> None:
        """Grow for a batch, before it is accepted. If the disk has no space for that, ``is_low``
        is true afterwards. Blocks only when the file grows, about 20 times in all."""
        before_bytes = self._size_bytes
        needed_bytes = self._needed_bytes + _BYTES_PER_DATA_BYTE * size_bytes
        if needed_bytes <= before_bytes or self._grow_for(needed_bytes):
            self._needed_bytes = needed_bytes
        else:
            # The batch is refused. Smaller ones must not have to wait for its space.
            self._give_up(to_bytes=before_bytes)
            self._set_size(before_bytes)

    def _grow_for(self, needed_bytes: int) -> bool:
        self._set_size(needed_bytes + needed_bytes // _STEP)
        return self.restore()

    def _set_size(self, size_bytes: int) -> None:
        self._size_bytes = min(size_bytes, self._limit_bytes)
        self.is_growing = self._size_bytes < self._limit_bytes

    def note_low(self) -> None:
        """The disk is nearly full."""
        if self._size_bytes and not self.is_low:
            self.is_low = True
            self._on_low()

    def _size_now(self) -> int:
        """The size of the reserve on this disk."""
        space = self._disk.space(self._directory) if self._size_bytes else None
        return 0 if space is None else min(self._size_bytes, space.total_bytes // _LARGEST_PART)

    def _give_up(self, to_bytes: int) -> bool:
        """Set ``is_low``, and shrink the file to ``to_bytes``. Returns whether that freed space."""
        if not self._size_bytes:
            return False
        with self._lock:
            self.note_low()
            try:
                file = self._disk.open(self._path)
                try:
                    if file.size_bytes() <= to_bytes:
                        return False
                    file.truncate(to_bytes)
                finally:
                    file.close()
            except OSError:
                return False
            return True

    def restore(self) -> bool:
        """Reserve the space again. Returns whether producers may continue: the reserve has its full
        size, and the same amount is free.

        Blocks. Does not raise errors of the disk. The next call tries again.
        """
        with self._lock:
            if self.is_growing:
                # An earlier run has grown the file for groups that this one may not have opened.
                with suppress(OSError):
                    self._set_size(max(self._size_bytes, self._file_bytes()))
            is_complete = self._is_restored(self._size_now())
            if is_complete:
                self.is_low = False
            else:
                self.note_low()
            return is_complete

    def missing_bytes(self) -> int:
        """At least this much has to be freed before :meth:`restore` succeeds. Blocks. Raises
        OSError."""
        size_bytes = self._size_now()
        space = self._disk.space(self._directory)
        if space is None:
            return 0
        lacking_bytes = max(size_bytes - self._file_bytes(), 0)
        return max(lacking_bytes + size_bytes - space.free_bytes, 0)

    def _file_bytes(self) -> int:
        try:
            with closing(self._disk.open(self._path)) as file:
                return file.size_bytes()
        except FileNotFoundError:
            return 0

    def _is_restored(self, size_bytes: int) -> bool:
        """Extend the file to ``size_bytes``. Return whether that worked, and as much is still
        free."""
        if not size_bytes:
            return True
        try:
            # The most important part first.
            for quarters in range(1, _QUARTERS + 1):
                if not self._fill(size_bytes * quarters // _QUARTERS):
                    return False
            space = self._disk.space(self._directory)
        except OSError:
            return False
        return space is None or space.free_bytes >= size_bytes

    def _fill(self, size_bytes: int) -> bool:
        """Extend the file to at least this size. Returns False if there is no space; then it is
        unchanged."""
        file = self._disk.open(self._path, create=True)
        try:
            has_bytes = file.size_bytes()
            try:
                file.allocate(size_bytes)
            except OSError:
                with suppress(OSError):
                    file.truncate(has_bytes)
                return False
            return True
        finally:
            file.close()
