"""Moves batches from the journal to their segments in the background, and so keeps it small.

An open group with batches that only the journal has on disk *holds* the writes from its first such
batch on. Any flush of its own log releases them. A *checkpoint* is such a flush that is made for
this purpose. Checkpoints run one at a time with pauses, the oldest hold first, so a thousand groups
take few of the disk's operations. If they cannot keep up, the journal reaches its limit, and the
groups flush their own logs.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from quorumlog._base.ports import Clock, Executor
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import start_task
from quorumlog.errors import InvariantViolation, StorageError
from quorumlog.replication.journal.files import JournalFiles
from quorumlog.replication.space_reserve import SpaceReserve
from quorumlog.types import Index, RaftGroupId

_PAUSE_S: Final = 0.005
"""The time between two checkpoints. A checkpoint takes about three operations of the disk, so
together they take at most 600 a second."""
_HURRIED_PAUSE_S: Final = 0.001
"""The same while the journal is more than half full, or has to be removed."""
_CHECKS_PER_CHECKPOINT: Final = 40
"""While no checkpoint is due, the journal is checked this many times in ``checkpoint_s``."""
_CHECKPOINTS_BEFORE_WRITE_BACK: Final = 6
"""Groups that are not opened within this many times ``checkpoint_s`` after the start get their
batches all the same."""

_log = get_logger(__name__)


class _Hold(NamedTuple):
    """A group needs the writes from ``first_index`` on. ``checkpoint`` flushes its log."""

    first_index: Index
    since_s: float
    checkpoint: Callable[[], Awaitable[None]]


class Checkpointer:
    """Knows which groups need the journal, asks them for checkpoints, and deletes the rest of it.
    Called in the event loop. Its task runs only while a journal exists.

    Attributes:
        holds: the open groups that need the journal, oldest first.
        is_retired: the journal takes no more writes, because it had an error.
        is_draining: it takes none until it is removed, because it has deleted records.
    """

    def __init__(
        self,
        *,
        files: JournalFiles,
        clock: Clock,
        executor: Executor,
        reserve: SpaceReserve,
        remove: Callable[[], Awaitable[bool]],
        rewrite: Callable[[], None],
        write_back: Callable[[RaftGroupId], Awaitable[None]],
    ) -> None:
        """
        Args:
            remove: removes the journal unless a write is in progress, and returns whether it did.
            rewrite: has :meth:`JournalFiles.rewrite` called before the next write.
            write_back: calls :meth:`JournalFiles.write_back` unless the group is open.
        """
        self.holds: dict[RaftGroupId, _Hold] = {}
        self._last_write_s = 0.0
        self.is_retired = self.is_draining = False
        self._files = files
        self._clock = clock
        self._executor = executor
        self._reserve = reserve
        self._remove = remove
        self._rewrite = rewrite
        self._write_back = write_back
        self._checkpoint_s = files.config.checkpoint_s
        self._unasked: dict[RaftGroupId, _Hold] = {}
        """The holds for which no checkpoint was requested yet."""
        self._found: list[RaftGroupId] | None = None
        """The groups with batches in the journal of an earlier process."""
        self._write_back_at_s = 0.0
        self._task: asyncio.Task[None] | None = None
        self._closing = asyncio.Event()

    def note_write(self, now_s: float) -> None:
        """A journal write begins, or the journal is created for one."""
        self._last_write_s = now_s

    def hold(
        self, group: RaftGroupId, first_index: Index, checkpoint: Callable[[], Awaitable[None]]
    ) -> None:
        """``group``, which holds nothing yet, has batches in the write ``first_index``."""
        if group in self.holds:
            raise InvariantViolation(f"group {group} holds the journal already")
        self.holds[group] = self._unasked[group] = _Hold(
            first_index, self._last_write_s, checkpoint
        )
        self._files.note_entries(group)

    def release(self, group: RaftGroupId) -> Index | None:
        """End the hold of ``group``. Returns its first write, or None if it had none."""
        self._unasked.pop(group, None)
        hold = self.holds.pop(group, None)
        return None if hold is None else hold.first_index

    def start(self) -> None:
        """Look after the journal until it is removed. Does nothing if that is under way."""
        if self._closing.is_set() or (self._task is not None and not self._task.done()):
            return
        if self._found is None:
            self._found = self._files.kept_groups()
            delay_s = _CHECKPOINTS_BEFORE_WRITE_BACK * self._checkpoint_s
            self._write_back_at_s = self._clock.monotonic_s() + delay_s
        self._task = start_task(self._run())

    def retire(self, error: Exception) -> None:
        """The journal had an error. Its file is never written or synced again: the groups write
        their batches from memory to their own logs, and then it is removed."""
        if not self.is_retired:
            _log.error("journal_failed", error=str(error), effect="each partition flushes alone")
        self.is_retired = True
        self.start()

    def drain(self) -> None:
        """Remove the journal soon. The groups flush their own logs until then."""
        if self._files.log is not None and self._files.first_kept_index() is None:
            self.is_draining = True
            self.start()

    async def stop(self) -> None:
        """Start no further work, and wait for the present one."""
        self._closing.set()
        if self._task is not None:
            await asyncio.wait([self._task])

    async def finish(self) -> None:
        """Remove the journal, unless a group still needs it. All groups are closed."""
        await self._write_back_found()
        if (self._files.log is not None or self.is_retired) and self._is_unneeded():
            await self._remove()

    async def _run(self) -> None:
        while not self._closing.is_set():
            now_s = self._clock.monotonic_s()
            if self._files.first_kept_index() is not None:
                self.is_draining = False  # a closed group may need the journal for a long time
            must_go = self.is_retired or self.is_draining or self._reserve.is_low
            is_unused = now_s - self._last_write_s >= self._checkpoint_s
            if (must_go or is_unused) and self._is_unneeded() and await self._try_to_remove():
                return
            if self._found and now_s >= self._write_back_at_s:
                await self._write_back_found()
            if not self.is_retired:
                await self._trim()
            # The groups of an earlier process are usually opened soon.
            if not (self.is_retired or self._found) and self._files.needs_rewrite():
                self._rewrite()

            is_hurried = must_go or self._files.size_bytes > self._files.limit_bytes // 2
            if await self._checkpoint_oldest(0.0 if is_hurried else self._checkpoint_s):
                await asyncio.sleep(_HURRIED_PAUSE_S if is_hurried else _PAUSE_S)
            else:
                await self._pause(self._checkpoint_s / _CHECKS_PER_CHECKPOINT)

    def _is_unneeded(self) -> bool:
        return not self.holds and self._files.first_kept_index() is None

    async def _checkpoint_oldest(self, min_age_s: float) -> bool:
        """Request a checkpoint for the oldest hold if it has this age. Returns whether it has."""
        group = next(iter(self._unasked), None)
        if group is None or self._clock.monotonic_s() - self._unasked[group].since_s < min_age_s:
            return False
        await self._unasked.pop(group).checkpoint()
        return True

    async def _trim(self) -> None:
        """Delete the segments that no group needs."""
        log = self._files.log
        if log is None or not self._files.is_ready:
            return
        oldest = next(iter(self.holds.values()), None)
        first_needed = Index(log.durable_index + 1) if oldest is None else oldest.first_index
        first_needed = min(first_needed, self._files.first_kept_index() or first_needed)
        if not log.maintenance.has_segment_before(first_needed):
            return
        try:
            await self._executor.run(partial(self._files.trim, first_needed))
        except (StorageError, OSError) as error:
            self.retire(error)
        else:
            self._files.update_size()

    async def _try_to_remove(self) -> bool:
        is_removed = await self._remove()
        if is_removed:
            self.is_draining = False
        if self.is_retired:
            # A disk that fails or is full is not tried again at once.
            await self._pause(self._checkpoint_s)
            self.is_retired = not is_removed
        return is_removed

    async def _write_back_found(self) -> None:
        groups, self._found = self._found or [], []
        for group in groups:
            try:
                await self._write_back(group)
            except (StorageError, OSError) as error:
                _log.warning("journal_not_replayed", group=group, error=str(error))

    async def _pause(self, delay_s: float) -> None:
        """Wait, but not if this object is stopping."""
        with suppress(TimeoutError):
            async with asyncio.timeout(delay_s):
                await self._closing.wait()
