"""Receives the state of the leader, on a follower."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from quorumlog._base.ports import Disk, Executor
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import start_task
from quorumlog.errors import QuorumlogError, StorageError
from quorumlog.log.log import Log
from quorumlog.log.opening.install import DRAFT_NAME
from quorumlog.log.state_snapshot import LogOrigin, StateSnapshot, read_snapshot
from quorumlog.replication.catch_up.messages import ChunkAnswer, StateChunk, StateId
from quorumlog.replication.preloading import load_term
from quorumlog.types import NodeId, RaftGroupId

_log = get_logger(__name__)


def is_needed(log: Log, start: LogOrigin) -> bool:
    """Whether ``log`` has to be emptied for a state whose log begins at ``start``.

    Everything before ``start`` is committed. A log that ends before ``start`` has nothing else. If
    a log has another batch in that place, none of its batches from there on was ever committed. So
    every batch that is deleted is either in the state, or was never committed. If the log reaches
    ``start`` with the right batch, it only needs the batches after it, and must keep those that it
    has acknowledged. That also refuses a late copy of a state.
    """
    index = start.start_index - 1
    if index > log.last_index:
        return True
    return index >= log.start_index and log.term_at(index) != start.prev_term


class StateReceiver:
    """Writes the chunks of one state to its draft, one write at a time. Called in the event loop.

    Nothing is synced before the draft is complete, because after a crash the transfer starts again.
    """

    def __init__(
        self,
        *,
        group: RaftGroupId,
        log: Log,
        disk: Disk,
        directory: str,
        executor: Executor,
        send: Callable[[NodeId, ChunkAnswer], None],
        complete: Callable[[StateSnapshot], None],
    ) -> None:
        """``complete`` is called with a state that is complete in the draft. It decides about the
        installation."""
        self._group = group
        self._log = log
        self._disk = disk
        self._draft = f"{directory}/{DRAFT_NAME}"
        self._executor = executor
        self._send = send
        self._complete = complete
        self._state: StateId | None = None
        self._received_bytes = 0
        self._busy: asyncio.Task[None] | None = None
        self._closed = False

    def take(self, leader: NodeId, chunk: StateChunk) -> None:
        """Handle a chunk from the leader. A chunk that arrives during a write is ignored, and sent
        again later."""
        if self._busy is not None or self._closed:
            return
        if chunk.state != self._state:
            self._state, self._received_bytes = chunk.state, 0
        if chunk.byte_position != self._received_bytes:
            self._answer(leader, chunk)
            return
        self._busy = start_task(self._write(leader, chunk))
        self._busy.add_done_callback(self._idle)

    async def close(self) -> None:
        """Wait for the write in progress. No further ones are started."""
        self._closed = True
        if self._busy is not None:
            await asyncio.wait([self._busy])

    def _idle(self, done: "asyncio.Task[None]") -> None:
        self._busy = None

    def _answer(self, leader: NodeId, chunk: StateChunk) -> None:
        self._send(leader, ChunkAnswer(chunk.term, chunk.state, self._received_bytes))

    async def _write(self, leader: NodeId, chunk: StateChunk) -> None:
        data = bytes(chunk.data)
        try:
            await self._executor.run(partial(self._write_draft, chunk.byte_position, data))
            self._received_bytes = chunk.byte_position + len(data)
            snapshot = None
            if self._received_bytes == chunk.state.size_bytes:
                snapshot = await self._executor.run(self._read_draft)
        except (StorageError, OSError) as error:
            # The disk is probably full. The leader sends the chunk again, and the transfer starts
            # from the beginning.
            self._state = None
            _log.warning("state_not_received", group=self._group, error=str(error))
            return
        if self._closed:
            return
        self._answer(leader, chunk)
        if snapshot is not None:
            self._state = None
            self._complete(snapshot)

    def _read_draft(self) -> StateSnapshot:
        snapshot = read_snapshot(self._disk, self._draft)
        if snapshot.origin is not None:
            # For `is_needed`, which meets the error again unless a change of the log caused it.
            with suppress(QuorumlogError):
                load_term(self._log, snapshot.origin.start_index - 1)
        return snapshot

    def _write_draft(self, byte_position: int, data: bytes) -> None:
        file = self._disk.open(self._draft, create=True)
        try:
            if byte_position == 0:
                file.truncate(0)
            file.write_at(byte_position, [data])
        finally:
            file.close()
