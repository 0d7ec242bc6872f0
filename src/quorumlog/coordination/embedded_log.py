"""An embedded log as the log of a table.

``quorumlog.open_tables`` runs the same table server as a node, but without Raft. This adapter gives
it what it expects of a replicated log. A batch is *committed* when it is flushed. The *term* is 1
at first, and grows when writes are rolled back, as on a full disk: the server then undoes its
uncommitted rows, as after a change of the leader. Term 0 means that the log has failed or is
closed.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Any

from quorumlog._base.ports import Executor
from quorumlog._base.runtime.disk_reads import DiskReads
from quorumlog._base.runtime.scheduler import Work
from quorumlog._base.runtime.tasks import start_task, unexpected
from quorumlog._shared.tables.rows import committed_batches
from quorumlog.embedded.commit import Ticket
from quorumlog.embedded.log import EmbeddedLog
from quorumlog.errors import (
    Closed,
    OutcomeUnknown,
    QuorumlogError,
    Unavailable,
    WrongExpectedOffset,
)
from quorumlog.log.cleaning.compaction_plan import clean_point_of
from quorumlog.log.format.batch import Batch, Draft
from quorumlog.replication.watermark import Watermark


class EmbeddedTableLog:
    """The :class:`~quorumlog._shared.tables.ports.TableLog` on an embedded log.

    Concurrent appends share one flush.
    """

    is_alone = True
    tombstones_before = 0
    """A table is loaded once, in much less than the day for which tombstones are kept."""

    def __init__(self, log: EmbeddedLog, executor: Executor) -> None:
        self.term = 1
        self._log = log
        self._executor = executor
        self._reads = DiskReads(executor)
        self._committed = Watermark(log.end_offset)
        self.appended_end = log.end_offset
        self._waiting: deque[tuple[Ticket, asyncio.Future[None]]] = deque()
        """The appends that are not flushed yet, oldest first, each with the future of its
        caller."""
        self._flushing: asyncio.Task[None] | None = None
        self._failure: QuorumlogError = Closed("these tables are closed")

    @property
    def end(self) -> int:
        return self._committed.value

    @property
    def compacted_to(self) -> int:
        return clean_point_of(self._log._source.segments())

    async def read(self, offset: int, max_bytes: int, work: Work) -> tuple[Sequence[Batch], int]:
        read = partial(committed_batches, self._log._source, offset, max_bytes, self.end)
        return await self._reads.run(read, work)

    def append(self, draft: Draft, *, uses_reserve: bool = False) -> "asyncio.Future[Any]":
        try:
            ticket = self._log._commits.submit(draft, self.appended_end)
        except WrongExpectedOffset:
            raise Unavailable("the disk is full, and earlier writes are rolled back") from None
        self.appended_end = ticket.end_offset
        outcome = asyncio.get_running_loop().create_future()
        self._waiting.append((ticket, outcome))
        if self._flushing is None:
            self._flushing = start_task(self._flush())
        return outcome

    async def _flush(self) -> None:
        """Flush until no append waits. Those that arrive during one flush share the next."""
        try:
            while self._waiting:
                await self._executor.run(self._log._commits.flush)
                self._report_flushed()
        except Exception as error:
            self.term = 0
            self._failure = (
                error
                if isinstance(error, QuorumlogError)
                else unexpected(error, "a flush of the table")
            )
            self._committed.close(self._failure)
            self._fail(OutcomeUnknown(f"the change may or may not be on the disk: {error}"))
        finally:
            self._flushing = None

    def _report_flushed(self) -> None:
        while self._waiting:
            ticket, outcome = self._waiting[0]
            if not ticket.is_done:
                if ticket.error is not None:
                    # It was rolled back. The later appends were decided on its rows, and fail too.
                    self.term += 1
                    self._fail(ticket.error)
                return
            self._waiting.popleft()
            self._committed.advance(ticket.end_offset)
            outcome.set_result(None)

    def _fail(self, error: Exception) -> None:
        self.appended_end = self._committed.value
        while self._waiting:
            _, outcome = self._waiting.popleft()
            outcome.set_exception(error)
            outcome.exception()  # no task may be waiting for it

    async def sync(self) -> None:
        """Make what is committed durable, whatever the setting ``fsync`` is."""
        await self._executor.run(self._log.flush)

    async def confirm(self) -> None:
        if not self.term:
            raise self.not_leader()

    def not_leader(self) -> QuorumlogError:
        return self._failure if not self.term else Unavailable("a write was rolled back")

    async def wait_above(self, offset: int, timeout_s: float) -> object:
        return await self._committed.wait_above(offset, timeout_s)

    async def close(self) -> None:
        """Complete the appends that were made, and close the log."""
        while self._flushing is not None:
            await asyncio.wait([self._flushing])
        self.term = 0
        self._committed.close(self._failure)
        await self._executor.run(self._log.close)
