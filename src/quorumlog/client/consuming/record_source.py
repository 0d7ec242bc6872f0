"""The base class of consumers: returns single records or batches."""

import asyncio
from abc import abstractmethod
from collections.abc import AsyncIterator
from typing import ClassVar, Generic

from quorumlog.client.arguments import checks_arguments
from quorumlog.client.consuming.consumed import BatchCursor, ConsumedBatch
from quorumlog.client.consuming.head_start import HeadStart
from quorumlog.client.models import ConsumedRecord
from quorumlog.errors import TimedOut, UndecodableValue, WrongContext
from quorumlog.runtime.former_names import KeepsFormerNames
from quorumlog.types import V


@checks_arguments
class RecordSource(KeepsFormerNames, Generic[V]):
    """Iterate over it for single records, or over :meth:`batches`, which is faster. Both can be
    mixed."""

    _former_names: ClassVar[tuple[str, ...]] = ("confirm", "take_batch")

    def __init__(self) -> None:
        self._current: BatchCursor[V] | None = None

    @abstractmethod
    async def _take_batch(self) -> ConsumedBatch[V] | None:
        """Like :meth:`next_batch`, but without moving the position."""

    @abstractmethod
    def _confirm(self, batch: ConsumedBatch[V]) -> None:
        """Move the position to the end of ``batch``, which :meth:`_take_batch` returned."""

    def __aiter__(self) -> AsyncIterator[ConsumedRecord[V]]:
        return self

    async def __anext__(self) -> ConsumedRecord[V]:
        while True:
            current = self._current
            if current is not None:
                rest = current.rest
                if rest is None:
                    rest = current.rest = iter(current.batch)
                try:
                    for record in rest:
                        current.position = record.offset + 1
                        return record
                except UndecodableValue as error:
                    current.position = error.record.offset + 1
                    raise
                self._current = None
                self._confirm(current.batch)
            batch = await self._take_batch()
            if batch is None:
                raise StopAsyncIteration
            self._current = BatchCursor(batch)

    async def batches(self) -> AsyncIterator[ConsumedBatch[V]]:
        """Iterate over the records batch by batch. The position moves when a batch is returned."""
        while (batch := await self.next_batch()) is not None:
            yield batch

    async def next_batch(self, timeout_s: float | None = None) -> ConsumedBatch[V] | None:
        """Return the next batch, or None at the end. A cancelled call loses no records.

        Raises:
            TimedOut: no batch arrived within ``timeout_s``. The next call continues to wait.
        """
        current, self._current = self._current, None
        if current is not None:
            self._confirm(current.batch)
            if not current.is_finished:
                return current.take_rest()
        try:
            async with asyncio.timeout(timeout_s):
                batch = await self._take_batch()
        except TimeoutError:
            raise TimedOut(f"no record arrived within {timeout_s} s") from None
        if batch is not None:
            self._confirm(batch)
        return batch

    async def getmany(self, timeout_s: float = 0.0) -> list[ConsumedRecord[V]]:
        """Return the records of the next batch; an empty list if there is none in time."""
        try:
            batch = await self.next_batch(timeout_s)
        except TimeoutError:
            return []
        return [] if batch is None else batch.records()


class Wakeup:
    """Lets one task wait until a reader has a batch, an error or its end.

    Attributes:
        head_start: among all readers that this task waits for.
    """

    def __init__(self) -> None:
        self.head_start = HeadStart(self.notify)
        self._waiting: asyncio.Future[None] | None = None

    async def wait(self) -> None:
        if self._waiting is not None:
            raise WrongContext(
                "another task waits for the next record of this consumer: iterate a consumer in "
                "one task, and pass records on to other tasks through an asyncio.Queue"
            )
        self._waiting = asyncio.get_running_loop().create_future()
        try:
            await self._waiting
        finally:
            self._waiting = None

    def notify(self) -> None:
        if self._waiting is not None and not self._waiting.done():
            self._waiting.set_result(None)
