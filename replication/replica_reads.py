"""The one way by which a node reads the stored batches of a replica."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, Protocol, TypeVar

from quorumlog._base.runtime.cached_reads import WouldBlock, cached
from quorumlog._base.runtime.disk_reads import DiskReads
from quorumlog._base.runtime.scheduler import Work
from quorumlog.errors import Corrupt, KeyMissing, StorageError, WrongKey
from quorumlog.log.format.batch import Batch
from quorumlog.log.segments.disk_errors import Unreadable
from quorumlog.log.segments.paths import first_index_of, name_of, parent_of

T = TypeVar("T")

MAX_WAIT_S: Final = 2.0
"""How long a read waits for repairs."""


class Mending(Protocol):
    """What repairs one replica. :class:`~quorumlog.replication.repair.mender.Mender` explains
    it."""

    def report(self, error: StorageError) -> None: ...

    async def wait(self, error: StorageError, deadline_s: float, *, is_repeated: bool) -> None: ...

    def stand_in(self, index: int) -> Batch | None: ...


class ReplicaReads:
    """Runs reads as :class:`DiskReads` does. If one fails because of a segment of the replica, it
    reports that, waits for the repair, and reads again. Called in the event loop.

    Instead of such an error, the reads raise:
        Corrupt: no copy is left. It names the offsets.
        Unavailable: the repair takes longer.
        NotLeader: the replica was closed, or has passed its leadership to one that may do better.

    Without another replica to take over, a segment that the node cannot open or decrypt raises its
    own error.
    """

    def __init__(self, reads: DiskReads, directory: str, mending: Callable[[], Mending]) -> None:
        """``mending`` is called only after an error."""
        self._reads = reads
        self._directory = directory
        self._mending = mending

    async def run(self, read: Callable[[], T], work: Work = Work.READ) -> T:
        """See :meth:`DiskReads.run`."""
        try:
            return cached(read)
        except WouldBlock:
            pass
        except StorageError as error:
            return await self._after(error, partial(self._reads.run, read, work))
        return await self.in_thread(read, work)

    async def in_thread(self, read: Callable[[], T], work: Work = Work.READ) -> T:
        """See :meth:`DiskReads.in_thread`."""
        return await self.retrying(partial(self._reads.in_thread, read, work))

    async def retrying(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """The same for any work that reads the log, and can be repeated after an error."""
        try:
            return await attempt()
        except StorageError as error:
            return await self._after(error, attempt)

    def report(self, error: StorageError) -> None:
        """For work that tries again by itself. Errors of other files are ignored."""
        if self.is_of_log(error):
            self._mending().report(error)

    def stand_in(self, index: int) -> Batch | None:
        """What a state machine may apply in the place of the unreadable batch ``index``."""
        return self._mending().stand_in(index)

    def is_of_log(self, error: BaseException) -> bool:
        """Whether ``error`` says that the replica cannot read one of its segments."""
        if isinstance(error, Corrupt | Unreadable):
            is_segment = first_index_of(name_of(error.file)) is not None
            return is_segment and parent_of(error.file) == self._directory
        # Their messages begin with the file.
        return isinstance(error, KeyMissing | WrongKey) and str(error).startswith(self._directory)

    async def _after(self, error: StorageError, attempt: Callable[[], Awaitable[T]]) -> T:
        deadline_s = asyncio.get_running_loop().time() + MAX_WAIT_S
        before = ""
        while self.is_of_log(error):
            await self._mending().wait(error, deadline_s, is_repeated=str(error) == before)
            try:
                return await attempt()
            except StorageError as again:
                before, error = str(error), again
        raise error
