"""Reads batches for followers that are far behind, on the executor and at a limited rate."""

import asyncio
from functools import partial
from typing import Final

from quorumlog.errors import Closed, IndexOutOfRange, LogFenced
from quorumlog.log.format.batch import Batch, size_of
from quorumlog.ports import Executor
from quorumlog.replication.catch_up.owner import Owner
from quorumlog.replication.catch_up.pacing import CatchUpPacer
from quorumlog.replication.core.leadership import ColdRead, Leadership
from quorumlog.types import NodeId, Term

MAX_READ_BYTES: Final = 64 * 1024
"""The limit of one read. It is small so that followers and groups take turns, and so that producers
do not wait long behind it in an event loop, on a connection or for a disk."""


class Feeder:
    """One read per follower at a time. Called in the event loop.

    Only committed batches are read. They are never truncated, so the executor needs no lock. The
    core itself sends batches that are in memory, without this limit, so it does not affect a
    follower that keeps up.
    """

    def __init__(self, replica: Owner, executor: Executor, pacer: CatchUpPacer) -> None:
        self._replica = replica
        self._executor = executor
        self._pacer = pacer
        self._reads: dict[NodeId, asyncio.Task[list[Batch]]] = {}
        self._closing = asyncio.Event()

    def poll(self, leadership: Leadership) -> None:
        """Start the reads that the leader asks for."""
        for peer, request in leadership.cold_reads.items():
            if peer not in self._reads and not self._closing.is_set():
                self._reads[peer] = task = asyncio.create_task(self._read(request))
                task.add_done_callback(partial(self._ended, peer, self._replica.core.term))

    async def close(self) -> None:
        """Wait for the reads in progress. No further ones are started."""
        self._closing.set()
        if self._reads:
            await asyncio.wait(tuple(self._reads.values()))

    def _ended(self, peer: NodeId, term: Term, done: "asyncio.Task[list[Batch]]") -> None:
        del self._reads[peer]
        if done.cancelled() or self._replica.core.term != term:
            return
        error = done.exception()
        if error is None:
            self._replica.feed(peer, done.result())
        elif isinstance(error, Exception):
            self._replica.fail(error)

    async def _read(self, request: ColdRead) -> list[Batch]:
        """The requested batches, or the first of them. Nothing if they are not available any more.

        Raises:
            Corrupt, StorageError.
        """
        log = self._replica.log
        max_bytes = min(request.max_bytes, MAX_READ_BYTES)
        await self._wait(self._pacer.reserve(max_bytes))
        if self._closing.is_set():
            return []
        floor = log.commit_floor
        try:
            batches = await self._executor.run(partial(log.slice, request.first_index, max_bytes))
        except (Closed, LogFenced, IndexOutOfRange):
            return []  # deleted meanwhile: the core will ask for other batches if it needs any
        # A batch is always read as a whole, even if it is larger. Then the next reads wait longer.
        self._pacer.reserve(max(0, size_of(batches) - max_bytes))
        return [batch for batch in batches if batch.header.index <= floor]

    async def _wait(self, delay_s: float) -> None:
        if delay_s > 0:
            try:
                async with asyncio.timeout(delay_s):
                    await self._closing.wait()
            except TimeoutError:
                return
