"""Notices that the open segment of a log is no longer at its path.

Writes and syncs of a deleted file succeed, and its contents end with its last descriptor. So the
flusher checks the path before it writes, at most once in ``CHECK_INTERVAL_S``, and always before it
changes to another file.

If only that file was deleted, it is *put back*: copied from the descriptor to its path. Nothing is
lost then. In all other cases the log is fenced. It never writes over a file that it has not
created, and never into a directory that has taken the place of its own.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from quorumlog._base.ports import Disk
from quorumlog._base.runtime.cached_reads import WouldBlock, cached
from quorumlog.errors import IncompleteLog
from quorumlog.log.memory.state import LogState
from quorumlog.log.segments.disk_errors import IgnoredOSErrors
from quorumlog.log.segments.paths import LOCK_NAME
from quorumlog.log.segments.segment_files import SegmentFiles
from quorumlog.log.writing.writer import SegmentWriter

CHECK_INTERVAL_S: Final = 1.0
SEALED_INTERVAL_S: Final = 30.0
"""A check of the sealed segments may have to list thousands of files."""


class Presence:
    """The check of one log. Only the flusher calls it, with its lock.

    Attributes:
        due_s: the monotonic time from which a write has to call :meth:`check` first.
        put_back_count: how often the segment was put back.
    """

    def __init__(
        self, disk: Disk, state: LogState, writer: SegmentWriter, files: SegmentFiles
    ) -> None:
        self.due_s = state.clock.monotonic_s() + CHECK_INTERVAL_S
        self.put_back_count = 0
        self._check_sealed: Callable[[], None] = lambda: None
        self._sealed_due_s = self.due_s + SEALED_INTERVAL_S
        self._disk = disk
        self._state = state
        self._writer = writer
        self._files = files
        self._home = self._find_home()
        self._checked_index = writer.next_index

    def watch_sealed(self, check_sealed: Callable[[], None]) -> None:
        """Let :meth:`check` call ``check_sealed``, at most once in ``SEALED_INTERVAL_S``."""
        self._check_sealed = check_sealed

    def check(self) -> None:
        """Put the segment back if it was deleted.

        Raises:
            IncompleteLog: it is lost.
            OSError, SyncFailed: it could not be copied.
        """
        found = self._find_loss()
        if found is not None:
            raise IncompleteLog(self._writer.path, 0, "the segment that is being written", found)
        now_s = self._state.clock.monotonic_s()
        self.due_s = now_s + CHECK_INTERVAL_S
        if now_s >= self._sealed_due_s:
            self._sealed_due_s = now_s + SEALED_INTERVAL_S
            self._check_sealed()

    def check_from_cache(self) -> bool:
        """Whether the page cache shows that the segment is in place. That counts as a check."""
        writer = self._writer
        with suppress(WouldBlock), IgnoredOSErrors():
            is_same_file = self._disk.identity_of(writer.path) == writer.identity
            if is_same_file and not cached(self._is_emptied):
                self.due_s = self._state.clock.monotonic_s() + CHECK_INTERVAL_S
                return True
        return False

    def before_close(self) -> None:
        """Put the segment back if it was deleted. Another loss is no error here, because programs
        delete temporary directories before they close the logs in them."""
        self._find_loss()

    def _find_loss(self) -> str | None:
        """What is at the path in place of the segment, or None if it is there now."""
        writer = self._writer
        if writer.identity is None:
            return None  # the writer itself is removing or replacing the file
        is_deleted = False
        # Any other error says nothing about the file.
        with IgnoredOSErrors():
            try:
                if self._disk.identity_of(writer.path) != writer.identity:
                    return "another file: it was replaced"
                if self._is_emptied() and not self._put_header_back():
                    return "a file without its batches: it was emptied or overwritten"
            except (FileNotFoundError, NotADirectoryError):
                is_deleted = True
        if is_deleted and not self._put_back():
            return "no file: it was deleted, or its directory was moved"
        return None

    def _is_emptied(self) -> bool:
        writer = self._writer
        if self._disk.file_stamps([writer.path])[0] < writer.written_bytes:
            return True
        # A write into an emptied file gives it its size back, with zeros before the write.
        if self._checked_index != writer.next_index and not writer.has_header():
            return True
        self._checked_index = writer.next_index
        return False

    def _put_header_back(self) -> bool:
        """A page of zeros in the place of the header loses nothing, if the batches follow it."""
        if not self._writer.put_header_back():
            return False
        self.put_back_count += 1
        return True

    def _put_back(self) -> bool:
        if self._home is None or self._find_home() != self._home:
            return False
        try:
            self._writer.put_back()
        except FileNotFoundError:
            return False  # the directory has gone too, or the disk has closed an idle descriptor
        # Readers may have the deleted file open, which gets no further batches.
        self._files.forget(self._writer.path)
        self.put_back_count += 1
        # Not at the top, because an embedded log starts faster without `logging`.
        from quorumlog._base.runtime.logger import get_logger

        get_logger(__name__).error("deleted_segment_put_back", file=self._writer.path)
        return True

    def _find_home(self) -> tuple[object, object] | None:
        """The identities of the directory and of its lock. None: one of them is missing. With
        another lock, another process may have begun a log there."""
        directory = self._state.directory
        with IgnoredOSErrors():
            lock = self._disk.identity_of(f"{directory}/{LOCK_NAME}")
            return self._disk.identity_of(directory), lock
        return None
