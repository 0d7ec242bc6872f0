"""Reads batches that are not in memory for followers, the committed ones at a limited rate."""

import asyncio
from functools import partial
from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer
from quorumlog._base.runtime.tasks import start_task
from quorumlog.errors import Closed, Corrupt, IndexOutOfRange, LogFenced, Unavailable
from quorumlog.log.format.batch import Batch, size_of
from quorumlog.log.log import Log
from quorumlog.replication.catch_up.owner import Owner
from quorumlog.replication.catch_up.pacing import CatchUpPacer
from quorumlog.replication.core.leadership import ColdRead, Leadership
from quorumlog.types import NodeId, Term

MAX_READ_BYTES: Final = 64 * 1024
"""The limit of one read. It is small so that followers and groups take turns, and so that producers
do not wait long behind it in an event loop, on a connection or for a disk."""

_RETRY_S: Final = 0.01
_DAMAGED_RETRY_S: Final = 0.25


class Feeder:
    """One read per follower at a time. Called in the event loop.

    The core itself sends batches that are in memory, so the rate does not affect a follower that
    keeps up. A leader truncates nothing, and a read that ends in a later term is discarded.
    """

    def __init__(self, replica: Owner, pacer: CatchUpPacer) -> None:
        self._replica = replica
        self._pacer = pacer
        self._reads: dict[NodeId, asyncio.Task[list[Batch]]] = {}
        self._closing = asyncio.Event()

    def poll(self, leadership: Leadership) -> None:
        """Start the reads that the leader asks for."""
        for peer, request in leadership.cold_reads.items():
            if peer not in self._reads and not self._closing.is_set():
                self._reads[peer] = task = start_task(self._read(request))
                task.add_done_callback(partial(self._ended, peer, self._replica.core.term))

    async def close(self) -> None:
        """Wait for the reads in progress. No further ones are started."""
        self._closing.set()
        if self._reads:
            await asyncio.wait(tuple(self._reads.values()))

    def _ended(self, peer: NodeId, term: Term, done: "asyncio.Task[list[Batch]]") -> None:
        del self._reads[peer]
        if done.cancelled():
            return
        error = done.exception()
        if self._replica.core.term != term:
            return  # a truncation may have changed the batches, or caused the error
        if error is None:
            self._replica.feed(peer, done.result())
        elif isinstance(error, Exception):
            self._replica.fail(error)

    async def _read(self, request: ColdRead) -> list[Batch]:
        """The requested batches, or the first of them. Nothing if they are not available any more.

        Raises:
            StorageError: no repair helps, and no other replica has taken over.
        """
        replica = self._replica
        max_bytes = request.max_bytes
        # Producers wait for uncommitted batches.
        is_paced = request.first_index <= replica.core.commit_index
        if is_paced:
            max_bytes = min(max_bytes, MAX_READ_BYTES)
            await self._wait(self._pacer.reserve(max_bytes))
            await defer(Work.CATCH_UP)
        if self._closing.is_set():
            return []
        read = partial(_read_with_terms, replica.log, request.first_index, max_bytes)
        try:
            batches = await replica.reads.run(read, Work.CATCH_UP)
        except (Closed, LogFenced, IndexOutOfRange):
            # The core asks again at once, until it notices that the batches are gone.
            await self._wait(_RETRY_S)
            return []
        except (Corrupt, Unavailable):
            await self._wait(_DAMAGED_RETRY_S)  # for the repair, or for another leader
            return []
        if is_paced:
            # A batch is always read as a whole, even if it is larger. Then later reads wait longer.
            self._pacer.reserve(max(0, size_of(batches) - max_bytes))
        return batches

    async def _wait(self, delay_s: float) -> None:
        if delay_s > 0:
            try:
                async with asyncio.timeout(delay_s):
                    await self._closing.wait()
            except TimeoutError:
                return


def _read_with_terms(log: Log, first_index: int, max_bytes: int) -> list[Batch]:
    """Also loads the terms that the request with these batches names, and the next request."""
    batches = log.slice(first_index, max_bytes)
    if batches:
        log.term_at(batches[0].header.index - 1)
        log.term_at(batches[-1].header.last_index)
    return batches
