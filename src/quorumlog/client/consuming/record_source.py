"""The base class of consumers without a group: turns their batches into what programs ask for.

That can be single records, batches or Arrow record batches. A subclass provides the batches in two
steps: *taking* a batch does not move the consumer's position, and *confirming* it does. So a call
that is cancelled between the two loses no record.

The subclasses are ``Consumer`` and ``MultiTopicConsumer``. A blocking consumer wraps one of them,
and creates its own :class:`ArrowStream`. While a program iterates over single records, the batch is
taken but not confirmed, and the cursor ``_current`` has the position within it.
"""

import asyncio
from abc import abstractmethod
from collections.abc import AsyncIterator, Callable
from typing import TYPE_CHECKING, Any, ClassVar, Final, Generic

from quorumlog.client.arguments import checks_arguments
from quorumlog.client.consuming.consumed import BatchCursor, ConsumedBatch
from quorumlog.client.consuming.head_start import HeadStart
from quorumlog.client.models import ConsumedRecord
from quorumlog.errors import InvalidArgument, TimedOut, UndecodableValue, WrongContext
from quorumlog.runtime.former_names import KeepsFormerNames
from quorumlog.types import V

if TYPE_CHECKING:
    import pyarrow

_TAKE_BYTES: Final = 2 * 1024 * 1024
_TAKE_BATCHES: Final = 1000
"""An Arrow stream takes up to this much for one change of threads."""


@checks_arguments
class RecordSource(KeepsFormerNames, Generic[V]):
    """A source of records. Iterate over it for single records, or over :meth:`batches`, which is
    faster. Both can be mixed.
    """

    _former_names: ClassVar[tuple[str, ...]] = ("confirm", "take_batch")
    _places: ClassVar[tuple[str, ...]]
    """The Arrow columns that say where a record is from."""

    def __init__(self, *, is_bounded: bool) -> None:
        self._current: BatchCursor[V] | None = None
        self._is_bounded = is_bounded
        self._stream: object = None
        """The Arrow stream that has begun, until the program has got all its records."""
        self._streaming = asyncio.Lock()

    @abstractmethod
    async def open(self) -> None:
        """Find the first offset of every partition and begin to read."""

    @abstractmethod
    def _rewind(self) -> None:
        """Return to the positions at which the last Arrow stream began, and begin another one."""

    @abstractmethod
    def _is_paused(self, batch: ConsumedBatch[V]) -> bool:
        """Whether the partition of ``batch`` is paused."""

    @abstractmethod
    def _put_back(self, cursor: BatchCursor[V]) -> None:
        """Return the remaining records of an unconfirmed batch again, in its partition's turn."""

    def _put_back_current(self, *, if_paused: bool = False) -> None:
        current = self._current
        if current is not None and (not if_paused or self._is_paused(current.batch)):
            self._current = None
            self._put_back(current)

    def _check_no_stream(self) -> None:
        """Refuse a ``commit`` during an Arrow stream, which confirms batches before it returns
        their records."""
        if self._stream is not None:
            raise InvalidArgument(
                "the position is ahead of the records that the Arrow stream has returned: read a "
                "stream to its end before `commit`"
            )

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

    def to_arrow(
        self, *, json: bool = False, schema: Any = None
    ) -> "AsyncIterator[pyarrow.RecordBatch]":
        """Iterate over the records as Arrow record batches of one schema. There is at least one.

        The read needs an end: ``follow=False``, or ``end``. The columns are ``partition``,
        ``offset``, ``append_time``, ``event_time``, ``key``, ``headers`` and ``value``, and with
        several topics also ``topic``. The codec is not used. Needs ``quorumlog[arrow]``.

        The stream moves the position, so ``commit`` can follow its end. Until a ``commit`` or
        ``seek``, each further stream begins where the first one began.

        Args:
            json: replace ``value`` with ``tombstone`` and a column for each field of the JSON
                objects. The first 32 MiB of records decide their names and types.
            schema: the types of fields, as a ``pyarrow.Schema`` or a dict. Without ``json``, only
                these fields become columns.

        Raises:
            InvalidArgument: the read has no end, or a partition is paused.
            UndecodableValue: a value is no JSON object, or does not fit the columns.
        """
        return ArrowStream(self, json, schema, self._put_back_current).record_batches()


class ArrowStream:
    """One pass of a consumer over its records, for ``to_arrow``.

    Any thread may create it. It begins with its first :meth:`take`, which ends the stream before
    it and returns to the positions at which that one began.
    """

    def __init__(
        self, source: RecordSource[Any], json: bool, schema: Any, on_begin: Callable[[], None]
    ) -> None:
        """``on_begin`` gives the batches back that the program has not finished."""
        from quorumlog.arrow.frames import Frames

        if not source._is_bounded:
            raise InvalidArgument(
                "an Arrow stream needs an end, and this consumer waits for new records: create it "
                "with follow=False, or with `end`"
            )
        self.frames = Frames(source._places, json, schema)
        self._source = source
        self._on_begin = on_begin
        self._has_begun = False

    async def take(self) -> list[ConsumedBatch[Any]]:
        """The next batches. The list is empty at the end."""
        source = self._source
        async with source._streaming:
            if not self._has_begun:
                await source.open()
                self._on_begin()
                await asyncio.sleep(0)  # a wait for a batch that was cancelled has to end first
                source._rewind()
                source._stream = self
                self._has_begun = True
            if source._stream is not self:
                raise WrongContext(
                    "a newer Arrow stream reads this consumer: create a consumer for each stream"
                )
            batches: list[ConsumedBatch[Any]] = []
            size_bytes = 0
            while size_bytes < _TAKE_BYTES and len(batches) < _TAKE_BATCHES:
                if (batch := await source._take_batch()) is None:
                    break
                source._confirm(batch)
                batches.append(batch)
                size_bytes += batch.batch.size_bytes
            return batches

    def finish(self) -> None:
        """The program has got all records, so it may commit."""
        if self._source._stream is self:
            self._source._stream = None

    async def record_batches(self) -> "AsyncIterator[pyarrow.RecordBatch]":
        async for batch in self.frames.convert(self._lists()):
            yield batch
        self.finish()

    async def _lists(self) -> AsyncIterator[list[ConsumedBatch[Any]]]:
        while batches := await self.take():
            yield batches


class Wakeup:
    """Lets one task wait until a reader has a batch, an error or its end.

    Attributes:
        head_start: decides which partition gets the first turn, among all readers that this task
            waits for. A *reader* fetches one partition.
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
