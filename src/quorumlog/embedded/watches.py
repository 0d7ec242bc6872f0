"""Lets readers sleep until a record is appended that they select."""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from threading import RLock

from quorumlog.log.format.batch import Batch
from quorumlog.log.key_index.selectors import Selector, SelectorIndex
from quorumlog.log.log import Log


class Watch:
    """Knows that the log has no selected record from its start up to the first that is due.

    That record may not be durable yet, and may be rolled back.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        self.start = 0
        self._due: int | None = None
        self._wake = wake

    def note(self, offset: int) -> None:
        if self._due is None or offset < self._due:
            self._due = offset
            self._wake()

    def skip(self, offset: int, limit: int) -> int:
        """Where a reader at ``offset`` has to continue. It has read ``limit``, the end of the log,
        before this call."""
        due = self._due
        if offset < self.start:
            return offset
        return max(offset, limit if due is None else min(limit, due))

    def is_idle(self, offset: int) -> bool:
        """Whether a reader at ``offset`` has nothing to do until it is woken."""
        return offset >= self.start and self._due is None


class Watches:
    """The watches of one log. Any thread may call any method, and none waits for the disk."""

    def __init__(self, log: Log) -> None:
        self.active: dict[Watch, None] = {}
        self._log = log
        self._selectors: SelectorIndex[Watch] = SelectorIndex()
        # Reentrant, because the garbage collector can end the watch of an abandoned task.
        self._changing = RLock()
        self._has_ended = False

    @contextmanager
    def watch(self, selectors: Collection[Selector], wake: Callable[[], None]) -> Iterator[Watch]:
        """Any thread may call ``wake``."""
        watch = Watch(wake)
        try:
            with self._changing:
                self.active[watch] = None
                for selector in selectors:
                    self._selectors.add(selector, watch)
            # Only now: `appended` finds the watch for each batch that the log does not have yet.
            watch.start = self._log.end_offset
            if self._has_ended:
                watch.note(watch.start)
            yield watch
        finally:
            with self._changing:
                self.active.pop(watch, None)
                for selector in selectors:
                    self._selectors.discard(selector, watch)

    def appended(self, batch: Batch) -> None:
        """Call this when the log has the batch, before readers can see it."""
        for watch in self._selectors.owners_in(batch):
            watch.note(batch.header.base_offset)

    def wake_all(self, offset: int) -> None:
        """Let all readers look at each record from ``offset`` on."""
        for watch in [*self.active]:
            watch.note(offset)

    def end(self) -> None:
        """Let no reader sleep any more, so that each notices that the log is closed or fenced."""
        self._has_ended = True
        self.wake_all(self._log.end_offset)
