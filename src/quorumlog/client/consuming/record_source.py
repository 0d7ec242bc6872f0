"""The base class of consumers without a group: turns their pages into what programs ask for.

That can be single records, batches or Arrow record batches. They all come from one cursor
(``runtime/cursor.py``), which a subclass fills when it is empty. The subclasses are ``Consumer``
and ``MultiTopicConsumer``. A synchronous consumer wraps one of them, and reads the same cursor from
the program's thread.
"""

import asyncio
import sys
from abc import abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable
from types import TracebackType
from typing import TYPE_CHECKING, Any, ClassVar, Final, Generic, Self

from quorumlog import lazy
from quorumlog.client.arguments import checks_arguments
from quorumlog.client.consuming.budget import Budget
from quorumlog.client.consuming.consumed import ConsumedBatch
from quorumlog.client.consuming.handling import UNFINISHED, Ending, Handling
from quorumlog.client.consuming.head_start import HeadStart
from quorumlog.client.consuming.record_pages import PagePart, RecordCursor, RecordPage
from quorumlog.client.models import ConsumedRecord
from quorumlog.errors import InvalidArgument, QuorumlogError, TimedOut, WrongContext
from quorumlog.handlers.defaults import (
    DEFAULT_BATCH_WAIT_S,
    DEFAULT_MAX_RETRY_DELAY_S,
    DEFAULT_RECORD_GRACE_S,
    DEFAULT_RETRY_DELAY_S,
)
from quorumlog.program_warnings import warn_of_loss
from quorumlog.runtime import checks
from quorumlog.runtime.complete_reads import complete_read
from quorumlog.runtime.former_names import KeepsFormerNames
from quorumlog.runtime.pacer import Pacer
from quorumlog.runtime.tasks import Tasks
from quorumlog.types import V

if TYPE_CHECKING:
    from quorumlog.handlers.source import Source

_TAKE_BYTES: Final = 2 * 1024 * 1024
"""An Arrow stream takes up to this much for one change of threads."""


@checks_arguments
class RecordSource(KeepsFormerNames, Generic[V]):
    """A source of records. Iterate over it for single records, or over :meth:`batches` for the
    batches as they were written. Both can be mixed.
    """

    _former_names: ClassVar[tuple[str, ...]] = ("confirm", "take_batch")
    _services: "lazy.ReaderServices"
    _places: ClassVar[tuple[str, ...]]
    """The Arrow columns that say where a record is from."""

    def __init__(
        self, wakeup: "Wakeup", *, is_bounded: bool, checkpoint: str | None, commits_at_stop: bool
    ) -> None:
        self._cursor: RecordCursor[V] = RecordCursor()
        self._wakeup = wakeup
        self._pacer = Pacer()
        self._tasks = Tasks()
        self._opening: asyncio.Task[QuorumlogError | None] | None = None
        self._error: QuorumlogError | None = None
        self._is_open = False
        self._handling = Handling(may_commit=commits_at_stop)
        self._checkpoint = checkpoint
        self._has_checkpoint = has_checkpoint = checkpoint is not None
        self._commits_at_stop = has_checkpoint and commits_at_stop
        """The first ``commit`` ends this: such a program may have buffered the later records."""
        self._warns_of_rest = self._commits_at_stop
        """Until the program names what it has finished, it may still expect that commit."""
        self._has_read_after_stop = False
        self._watcher = self._handling if has_checkpoint else None
        self._unconfirmed: ConsumedBatch[V] | None = None
        self._is_bounded = is_bounded
        self._fill_factor = 1
        """A synchronous consumer sets it (``FillFactor``)."""
        self._stream: object = None
        """The Arrow stream that has begun, until the program has got all its records."""
        self._streaming = asyncio.Lock()

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await (self.close() if kind is None else self._close())

    @abstractmethod
    async def open(self) -> None:
        """Find the first offset of every partition and begin to read."""

    @abstractmethod
    async def _try_to_begin(self) -> QuorumlogError | None:
        """Do the work of :meth:`open`, and reset ``_opening``. Returns the error if it fails."""

    @abstractmethod
    def _rewind(self) -> None:
        """Return to the positions at which the last Arrow stream began, and begin another one."""

    @abstractmethod
    def _reads(self, topic: str) -> bool:
        """Whether it reads ``topic``, or would if that existed."""

    @abstractmethod
    def _return_to_unfinished(self, topic: str, partition: int) -> None:
        """Continue at the first record that ``work`` has not finished."""

    @abstractmethod
    def _set_stalled(self, topic: str, partition: int, is_stalled: bool) -> None:
        """As ``Source.set_stalled``."""

    @abstractmethod
    def _check_open(self) -> None:
        """Raise Closed or WrongContext if the consumer cannot be used."""

    @abstractmethod
    def _next_pages(self) -> list[RecordPage[V]] | None:
        """The pages at the positions. The list is empty at the end. None: wait for ``_wakeup``."""

    @abstractmethod
    async def _commit_processed(self, *, has_finished: bool) -> None:
        """Commit the processed records. With ``has_finished``, that is all that were returned."""

    @abstractmethod
    def _has_uncommitted(self) -> bool:
        """Whether records were returned since the last commit. Any thread may call this."""

    @abstractmethod
    async def _close(self) -> None:
        """Stop reading, without a commit."""

    async def work(
        self,
        handler: Callable[[Any], object],
        *,
        concurrency: int = 1,
        batch_size: int | None = None,
        batch_wait_s: float = DEFAULT_BATCH_WAIT_S,
        max_attempts: int = 1,
        retry_delay_s: float = DEFAULT_RETRY_DELAY_S,
        max_retry_delay_s: float = DEFAULT_MAX_RETRY_DELAY_S,
        dead_letter_topic: str | None = None,
        timeout_s: float | None = None,
        stop: asyncio.Event | None = None,
        grace_s: float = DEFAULT_RECORD_GRACE_S,
        follow: bool | None = None,
        log_messages: bool = False,
    ) -> None:
        """Call ``handler`` for each record, and move the checkpoint past those that are finished.

        ``GroupConsumer.work`` describes the arguments. After the call, the position of each
        partition is its first unfinished record, also without a checkpoint.
        """
        from quorumlog.client.consuming.work import CheckpointSource, check_follow
        from quorumlog.handlers.drivers import work_in_tasks
        from quorumlog.handlers.options import RecordOptions

        check_follow(follow, is_following=not self._is_bounded)
        options = RecordOptions(
            concurrency,
            retry_delay_s,
            max_retry_delay_s,
            timeout_s,
            grace_s,
            log_messages,
            batch_size=batch_size,
            batch_wait_s=batch_wait_s,
            max_attempts=max_attempts,
        )
        source = CheckpointSource(self, dead_letter_topic)
        await work_in_tasks(source, handler, options, stop)

    def stop(self) -> None:
        """End the iteration after the current record, also while it waits.

        If the ``with`` block then ends without an exception, a consumer with a checkpoint waits
        for the records of the client's producers, and commits. It does not with
        ``auto_commit_s=None``, or if the program has ever called ``commit``.

        This returns at once, and is safe in a signal handler and in any thread.
        """
        self._services.outputs.shutdown.begin()
        self._cursor.stop()

    @property
    def is_stopped(self) -> bool:
        """Whether :meth:`stop` was called. A loop around ``getmany`` checks it."""
        return self._cursor.is_stopped

    async def close(self) -> None:
        """Stop reading. After :meth:`stop`, first commit as it describes. Can be called again."""
        ending = self._ending(asyncio.current_task())
        await self._end(ending)
        ending.warn_of_guess()

    async def _open_in_task(self, task_name: str) -> None:
        """Open the consumer in a task that all callers share. It continues if the first caller is
        cancelled, for example by a short timeout of ``getmany``."""
        self._check_open()
        if self._is_open:
            return
        if self._opening is None:
            self._opening = self._tasks.start(self._try_to_begin(), task_name)
        opening = self._opening
        await asyncio.wait([opening])
        self._check_open()
        error = opening.result()
        if error is not None:
            raise error

    def _fail(self, error: QuorumlogError) -> None:
        self._error = error
        self._wakeup.notify()

    @property
    def _is_commit_due(self) -> bool:
        return self._cursor.is_stopped and self._commits_at_stop and self._stream is None

    def _ending(self, caller: object) -> Ending:
        """Call this in the thread or task that closes the consumer."""
        if not self._is_commit_due:
            if self._cursor.is_stopped and self._warns_of_rest and self._has_uncommitted():
                warn_of_loss(
                    "the records since the last `commit` will repeat, because the program may have "
                    "buffered them: commit after the loop too, or pass `auto_commit_s=None`",
                    may_raise=False,
                )
            return UNFINISHED
        is_due = not self._has_read_after_stop and self._has_uncommitted()
        return self._handling.ending(caller, is_stopped=True, is_commit_due=is_due)

    async def _end(self, ending: Ending) -> None:
        try:
            if self._is_commit_due and not ending.is_interrupted:
                has_finished = ending.has_finished or self._has_read_after_stop
                async with self._services.outputs.shutdown.limit_commit():
                    await self._commit_processed(has_finished=has_finished)
        finally:
            self._commits_at_stop = self._warns_of_rest = False
            await self._close()

    def _check_no_stream(self) -> None:
        """Refuse a ``commit`` during an Arrow stream, which moves the position before it returns
        the records."""
        if self._stream is not None:
            raise InvalidArgument(
                "the position is ahead of the records that the Arrow stream has returned: read a "
                "stream to its end before `commit`"
            )

    async def _fill(self, timeout_s: float | None) -> bool | None:
        """Wait until the cursor has pages. Returns False at the end, and None at the timeout."""
        cursor = self._cursor
        deadline_s = None if timeout_s is None else asyncio.get_running_loop().time() + timeout_s
        if not self._is_open:
            await cursor.wait(self.open, timeout_s)
        is_late = False
        while self._is_open and not cursor.is_stopped:
            self._check_open()
            if (pages := self._next_pages()) is not None:
                cursor.fill(pages)
                return bool(pages)
            if is_late:
                break
            is_late = not await cursor.wait_for(self._wakeup.next(), deadline_s)
        if not cursor.is_stopped:
            return None
        self._has_read_after_stop = True
        return False

    def _wait(self, timeout_s: float | None) -> Awaitable[bool | None]:
        self._handling.note_read(asyncio.current_task())
        return self._fill(timeout_s)

    def _pace(self) -> Awaitable[None]:
        self._cursor.first_page()  # another task may close the consumer, and commit, meanwhile
        return self._pacer.pace()

    def __aiter__(self) -> AsyncIterator[ConsumedRecord[V]]:
        if not self._has_checkpoint:
            return self
        self._cursor.clear()  # the next wait forgets how an earlier loop has ended
        return self._handling.watched(self, self.__anext__)

    async def __anext__(self) -> ConsumedRecord[V]:
        pacer = self._pacer
        pacer.unchecked -= 1
        if pacer.unchecked < 0:
            await self._pace()
        while (record := self._cursor.take()) is None:
            if not await self._wait(None):
                raise StopAsyncIteration
        return record

    def batches(self) -> AsyncIterator[ConsumedBatch[V]]:
        """Iterate over the records batch by batch. The position moves when a batch is returned."""
        return AsyncBatches(self.next_batch, self._handling)

    async def next_batch(self, timeout_s: float | None = None) -> ConsumedBatch[V] | None:
        """Return the next batch, or None at the end. An interrupted call loses no records.

        Raises:
            TimedOut: no batch arrived within ``timeout_s``. The next call continues to wait.
        """
        pacer = self._pacer
        pacer.unchecked -= 1
        if pacer.unchecked < 0:
            await self._pace()
        while (batch := self._cursor.take_batch(self._watcher)) is None:
            if not in_time(await self._wait(timeout_s), timeout_s):
                return None
        return batch

    async def _take_part(self, timeout_s: float | None, max_records: int | None) -> PagePart | None:
        """Like :meth:`next_batch`, but return the rest of a page, which costs less per record."""
        await self._pace()
        while (part := self._cursor.take_page(max_records)) is None:
            if not in_time(await self._wait(timeout_s), timeout_s):
                return None
        return part

    async def getmany(
        self, timeout_s: float = 0.0, *, max_records: int | None = None
    ) -> list[ConsumedRecord[V]]:
        """Return up to ``max_records`` records of one partition that have arrived; an empty list if
        there is none in time. The list ends before an undecodable record, for which the next call
        raises."""
        limit = record_limit(max_records)
        self._handling.note_read(asyncio.current_task())
        await self._pace()
        records = [] if self._watcher is None else self._watcher.new_list()
        while not self._cursor.take_many(records, limit, max_pages=1):
            if not await self._wait(timeout_s):
                return []
        return records

    async def _take_batch(self) -> ConsumedBatch[V] | None:
        """For programs of earlier releases: like :meth:`next_batch`, but the position moves only
        with :meth:`_confirm`, or with the next call."""
        self._confirm(self._unconfirmed)
        await self._wait(None)
        return self._peek_batch()

    def _peek_batch(self) -> ConsumedBatch[V] | None:
        page = self._cursor.first_page()
        self._unconfirmed = None if page is None else next(page.batches())
        return self._unconfirmed

    def _confirm(self, batch: ConsumedBatch[V] | None) -> None:
        if batch is not None and batch == self._peek_batch():
            self._cursor.take_batch()
        self._unconfirmed = None

    def to_arrow(
        self, *, json: bool = False, schema: Any = None
    ) -> "AsyncIterator[lazy.RecordBatch]":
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
        return ArrowStream(self, json, schema).record_batches()


def record_limit(max_records: int | None) -> int:
    return sys.maxsize if max_records is None else checks.number("max_records", max_records)


def in_time(has_records: bool | None, timeout_s: float | None) -> bool:
    """Return the result of a wait. Raises TimedOut for None."""
    if has_records is None:
        raise TimedOut(f"no record arrived within {timeout_s} s")
    return has_records


class AsyncBatches(Generic[V]):
    """The result of ``batches``. A generator would end silently after its first exception."""

    def __init__(
        self, next_batch: Callable[[], Awaitable[ConsumedBatch[V] | None]], handling: Handling
    ) -> None:
        self._next_batch = next_batch
        self._handling = handling
        self._is_closed = False

    def __aiter__(self) -> Self:
        return self._handling.watched(self, self.__anext__)

    async def __anext__(self) -> ConsumedBatch[V]:
        batch = None if self._is_closed else await self._next_batch()
        if batch is None:
            raise StopAsyncIteration
        return batch

    async def aclose(self) -> None:
        self._is_closed = True


class ArrowStream:
    """One pass of a consumer over its records, for ``to_arrow``.

    Any thread may create it. It begins with its first :meth:`take`, which ends the stream before
    it and returns to the positions at which that one began.
    """

    def __init__(self, source: RecordSource[Any], json: bool, schema: Any) -> None:
        from quorumlog.arrow.frames import Frames

        if not source._is_bounded:
            raise InvalidArgument(
                "an Arrow stream needs an end, and this consumer waits for new records: create it "
                "with follow=False, or with `end`"
            )
        self.frames = Frames(source._places, json, schema)
        self._source = source
        self._has_begun = False

    async def take(self) -> list[PagePart]:
        """The next pages. The list is empty at the end."""
        source = self._source
        async with source._streaming:
            if not self._has_begun:
                await source.open()
                source._rewind()
                source._stream = self
                self._has_begun = True
            if source._stream is not self:
                raise WrongContext(
                    "a newer Arrow stream reads this consumer: create a consumer for each stream"
                )
            parts: list[PagePart] = []
            size_bytes = 0
            while size_bytes < _TAKE_BYTES:
                if (part := source._cursor.take_page()) is not None:
                    parts.append(part)
                    size_bytes += part.page.size_bytes
                elif not await source._fill(None):
                    break
            return parts

    def finish(self) -> None:
        """The program has got all records, so it may commit."""
        if self._source._stream is self:
            self._source._stream = None

    @complete_read
    async def record_batches(self) -> "AsyncIterator[lazy.RecordBatch]":
        async for batch in self.frames.convert(self._lists()):
            yield batch
        self.finish()

    async def _lists(self) -> AsyncIterator[list[PagePart]]:
        while parts := await self.take():
            yield parts


class Wakeup:
    """Lets one task wait until a reader has a page, an error or its end.

    Attributes:
        head_start: decides which partition gets the first turn, among all readers that this task
            waits for. A *reader* fetches one partition.
        budget: the memory of these readers.
        work: while ``work`` runs. Its window limits every commit.
    """

    def __init__(self, max_bytes: int, prefetch_bytes: int) -> None:
        self.budget = Budget(max_bytes, prefetch_bytes, self.notify)
        self.work: Source | None = None
        self.head_start = HeadStart(self.notify)
        self._waiting: asyncio.Future[bool] | None = None

    def next(self) -> "asyncio.Future[bool]":
        """Return a future that the next :meth:`notify` sets to True."""
        if self._waiting is not None and not self._waiting.done():
            raise WrongContext(
                "another task waits for the next record of this consumer: iterate a consumer in "
                "one task, and pass records on to other tasks through an asyncio.Queue"
            )
        waiting = self._waiting = asyncio.get_running_loop().create_future()
        return waiting

    def notify(self) -> None:
        waiting = self._waiting
        if waiting is not None and not waiting.done():
            waiting.set_result(True)
