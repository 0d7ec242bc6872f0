"""Lets readers sleep until a record is appended that they select.

A subscription to one stream need not wake for the appends to all others, nor read them. While it
waits, it has a :class:`Watch` for its selectors (keys, prefixes or values of a header). The
writer of the log tells :class:`Watches` of each new batch, which marks the first batch with a
selected record as *due*, and wakes the reader:

    offsets   ... | start ............... | due ...
    the reader    | nothing is selected:  | the reader
    has to read   | the reader skips this | has to read

A watch may wake its reader for nothing, but never lets it skip a selected record.

The writer is ``commit.py``, and the readers are ``record_reader.py`` and ``aio_record_reader.py``.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from threading import RLock

from quorumlog.log.format.batch import Batch
from quorumlog.log.key_index.selectors import AnySelector, SelectorIndex
from quorumlog.log.log import Log


class Watch:
    """What one waiting reader knows: the log has no selected record from ``start`` up to the first
    batch that is due. That batch may not be durable yet, and may be rolled back.

    Attributes:
        start: the end of the log when the watch began. It knows nothing of earlier records.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        self.start = 0
        self._due: int | None = None
        """The first offset that the reader has to look at. None: there is none yet."""
        self._wake = wake

    def note(self, offset: int) -> None:
        """Wake the reader, because it has to look at the records from ``offset`` on."""
        if self._due is None or offset < self._due:
            self._due = offset
            self._wake()

    def skip(self, offset: int, limit: int) -> int:
        """The offset at which a reader at ``offset`` has to continue.

        The caller has taken ``limit``, the end of the log, before this call. So each selected batch
        before ``limit`` was noted already.
        """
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
        """The present watches, as a set. While it is empty, the writer need not call
        ``appended``."""
        self._log = log
        self._selectors: SelectorIndex[Watch] = SelectorIndex()
        # Reentrant, because the garbage collector can end the watch of an abandoned task.
        self._changing = RLock()
        self._has_ended = False

    @contextmanager
    def watch(
        self, selectors: Collection[AnySelector], wake: Callable[[], None]
    ) -> Iterator[Watch]:
        """A watch for ``selectors`` that lasts until the end of the block. Any thread may call
        ``wake``."""
        watch = Watch(wake)
        try:
            with self._changing:
                self.active[watch] = None
                for selector in selectors:
                    self._selectors.add(selector, watch)
            # Only after the selectors were added. Otherwise a batch could be appended after `start`
            # without being noted.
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
        """Let all readers look at each record from ``offset`` on. The writer calls this after an
        append has raised an error, because its batch may be in the log without being noted."""
        # A copy, because other threads add and remove watches.
        for watch in [*self.active]:
            watch.note(offset)

    def end(self) -> None:
        """Let no reader sleep any more, so that each notices that the log is closed or fenced."""
        self._has_ended = True
        self.wake_all(self._log.end_offset)
