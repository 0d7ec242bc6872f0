"""Passes batches from the event loop of a consumer to the thread that reads them."""

import asyncio
from typing import Generic

from quorumlog.client.consuming.consumed import BatchCursor, ConsumedBatch
from quorumlog.client.consuming.record_source import RecordSource
from quorumlog.errors import TimedOut, WrongContext
from quorumlog.types import V


class Handover(Generic[V]):
    """The event loop's side of a blocking consumer: it returns one batch after the other.

    An exception of a signal handler can end the thread's call at any time, even after the event
    loop has returned the batch. So the thread passes the last batch that it has received, and gets
    the next one again until it passes that one. Only then does the consumer's position move.
    """

    def __init__(self, source: RecordSource[V]) -> None:
        self._source = source
        self._last: BatchCursor[V] | None = None
        """The newest batch that was returned. The thread may not have got it."""
        self._received: BatchCursor[V] | None = None
        """The batch that the thread passed in its last call."""
        self._coming: asyncio.Task[ConsumedBatch[V] | None] | None = None
        """The wait for the next batch, which outlasts a call that is interrupted."""
        self._thread: int | None = None

    async def after(
        self, received: BatchCursor[V] | None, thread: int, timeout_s: float | None = None
    ) -> BatchCursor[V] | None:
        """Return the batch after ``received``, or None at the end.

        Raises:
            TimedOut: no batch arrived within ``timeout_s``.
            WrongContext: another thread waits for the next batch.
        """
        if self._thread not in (None, thread):
            raise WrongContext(
                "another thread waits for the next record of this consumer: use a consumer from "
                "one thread at a time, and pass records on to other threads through a queue.Queue"
            )
        self._thread = thread
        try:
            self._received = received
            self._confirm(received)
            now_s = asyncio.get_running_loop().time()
            until_s = None if timeout_s is None else now_s + timeout_s
            while self._last is None or self._last is received or self._last.is_discarded:
                if not await self._receive(until_s):
                    return None
            return self._last
        finally:
            self._thread = None

    def moved(self, topic: str, partition: int) -> None:
        """Drop the batches of a partition that were read before a ``seek``.

        Call this in the same turn of the event loop as the end of ``seek``, so that no such batch
        is returned after it.
        """
        for cursor in (self._received, self._last):
            if cursor is not None and cursor.is_of(topic, partition):
                cursor.is_discarded = True
        coming = self._coming
        if coming is not None and coming.done() and not coming.cancelled():
            batch = coming.result() if coming.exception() is None else None
            if batch is None or (batch.topic, batch.partition) == (topic, partition):
                self._coming = None

    def put_back(self, *, if_paused: bool = False) -> None:
        """Give the consumer the records back that the thread has not got: all, or those of paused
        partitions."""
        source, last, coming = self._source, self._last, self._coming
        if last and not last.is_discarded and (not if_paused or source._is_paused(last.batch)):
            source._put_back(last)
        if coming is None:
            return
        has_result = coming.done() and not coming.cancelled() and coming.exception() is None
        batch = coming.result() if has_result else None
        if not if_paused or (batch is not None and source._is_paused(batch)):
            self._coming = None
            coming.cancel()
            if batch is not None:
                source._put_back(BatchCursor(batch))

    async def _receive(self, until_s: float | None) -> bool:
        """Wait for the next batch, continuing the wait of an earlier call.

        Returns False at the end of the log. Raises TimedOut.
        """
        if self._coming is None:
            self._coming = asyncio.ensure_future(self._source._take_batch())
            self._coming.add_done_callback(_retrieve_exception)
        coming = self._coming
        left_s = None
        if until_s is not None:
            left_s = max(until_s - asyncio.get_running_loop().time(), 0.0)
        # If this call is cancelled, the next one continues to wait for the same task.
        done, _ = await asyncio.wait([coming], timeout=left_s)
        if not done:
            raise TimedOut("no record arrived in time")
        if self._coming is not coming:
            return True
        self._coming = None
        batch = coming.result()
        if batch is None:
            return False
        self._last = BatchCursor(batch)
        return True

    def _confirm(self, received: BatchCursor[V] | None) -> None:
        if received is not None and received is self._last and not received.is_discarded:
            self._source._confirm(received.batch)
            # It must not count again: the position may go back, or another topic may get the name.
            received.is_discarded = True


def _retrieve_exception(coming: "asyncio.Task[ConsumedBatch[V] | None]") -> None:
    """Retrieve the exception. Otherwise asyncio would log it if there is no further call."""
    if not coming.cancelled():
        coming.exception()
