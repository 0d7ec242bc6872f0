"""Linearizable reads that wait for their confirmation and for batches to be applied."""

import asyncio
from collections import deque

from quorumlog.replication.core.raft import RaftCore
from quorumlog.types import Index


class Barriers:
    """A read first waits for the confirmation by the core, and then until its index is applied."""

    def __init__(self) -> None:
        self._unconfirmed: dict[int, asyncio.Future[Index]] = {}
        self._confirmed: deque[tuple[Index, asyncio.Future[Index]]] = deque()

    def add(self, core: RaftCore, applied_index: Index, now: float) -> "asyncio.Future[Index]":
        """Add a read. With a valid lease it may be done at once. The future may be ignored, even if
        it fails.

        Raises:
            NotLeader, Overloaded.
        """
        barrier: asyncio.Future[Index] = asyncio.get_running_loop().create_future()
        index = core.lease_index(now)
        if index is None:
            self._unconfirmed[core.read(now)] = barrier
        elif index > applied_index:
            self._confirmed.append((index, barrier))
        else:
            barrier.set_result(applied_index)
            return barrier  # a callback would cost a turn of the event loop
        barrier.add_done_callback(_note)
        return barrier

    def confirmed(self, number: int, index: Index) -> None:
        """The core has confirmed read ``number``. Its ``index`` may still have to be applied."""
        barrier = self._unconfirmed.pop(number, None)
        if barrier is not None:
            self._confirmed.append((index, barrier))

    def applied(self, index: Index) -> None:
        """Everything through ``index`` was applied."""
        waiting = self._confirmed
        # A read behind one with a later index waits slightly longer than necessary.
        while waiting and waiting[0][0] <= index:
            _, barrier = waiting.popleft()
            if not barrier.done():
                barrier.set_result(index)

    def deposed(self, error: Exception) -> None:
        """The core will not confirm the waiting reads. Those that it has confirmed remain valid."""
        unconfirmed, self._unconfirmed = self._unconfirmed, {}
        for barrier in unconfirmed.values():
            if not barrier.done():
                barrier.set_exception(error)

    def fail(self, error: Exception) -> None:
        """Nothing more will be applied here."""
        self.deposed(error)
        for _, barrier in self._confirmed:
            if not barrier.done():
                barrier.set_exception(error)
        self._confirmed.clear()


def _note(barrier: "asyncio.Future[Index]") -> None:
    """Retrieve the exception. Otherwise asyncio would log it if the caller no longer waits."""
    if not barrier.cancelled():
        barrier.exception()
