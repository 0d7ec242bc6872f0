"""The base class of consumers without a group, ``AsyncConsumer`` and ``AsyncMultiTopicConsumer``.

They know their partitions once they are open, and commit to a checkpoint.
"""

import asyncio
from abc import abstractmethod
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager, suppress
from types import TracebackType
from typing import TYPE_CHECKING, Any, ClassVar, Literal

from quorumlog._base.runtime.tasks import Tasks, after_failure
from quorumlog.client.consuming.consumed import ConsumedBatch, Finished
from quorumlog.client.consuming.record_pages import PagePart, RecordPage
from quorumlog.client.consuming.record_source import AsyncRecordSource, in_time
from quorumlog.client.consuming.wakeup import Wakeup
from quorumlog.client.models import ConsumedRecord
from quorumlog.client.output_barrier import ConsumerOutputs
from quorumlog.client.routing.retry import can_retry
from quorumlog.errors import OffsetOutOfRange, QuorumlogError
from quorumlog.types import V

if TYPE_CHECKING:
    from quorumlog._shared.handlers.source import Source


class AsyncStandaloneSource(AsyncRecordSource[V]):
    """Opens and closes a consumer without a group, and waits for its pages."""

    _former_names: ClassVar[tuple[str, ...]] = ("confirm", "take_batch")

    def __init__(
        self,
        topic: str,
        wakeup: Wakeup,
        *,
        is_bounded: bool,
        checkpoint: str | None,
        auto_commit_s: float | Literal["default"] | None,
    ) -> None:
        self._checkpoint = checkpoint
        may_loop = checkpoint is None or auto_commit_s != "default"
        super().__init__(topic, wakeup, is_bounded=is_bounded, may_loop=may_loop)
        self._tasks = Tasks()
        self._opening: asyncio.Task[QuorumlogError | None] | None = None
        self._error: QuorumlogError | None = None
        self._is_open = False
        self._auto_commit_s = None if isinstance(auto_commit_s, str) else auto_commit_s
        """The interval of automatic commits, until they end."""
        self._loop_outputs: ConsumerOutputs | None = None
        """What automatic commits depend on, from the first read on. Unlike ``commit``, they cannot
        tell the program of a lost output and continue, so they never pass one."""
        self._committing = asyncio.Lock()
        self._unconfirmed: ConsumedBatch[V] | None = None
        self._fill_factor = 1
        """A synchronous consumer sets it (``FillFactor``)."""

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if kind is None:
            await self.close()
        else:
            with suppress(QuorumlogError):  # the program keeps its own exception
                await self._end()

    def __aiter__(self) -> AsyncIterator[ConsumedRecord[V]]:
        return self

    async def close(self) -> None:
        """Stop reading. Can be called again.

        If ``auto_commit_s`` is a number, this first commits the records after which the program has
        asked for more. It never counts the last records that were returned.
        """
        await self._end()

    @abstractmethod
    async def _try_to_begin(self) -> QuorumlogError | None:
        """Do the work of :meth:`open`, and reset ``_opening``. Returns the error if it fails."""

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
    def _mark_processed(self) -> None:
        """Count all records that were returned as processed."""

    @abstractmethod
    async def _close(self) -> None:
        """Stop reading, without a commit."""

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

    async def _require_partitions(self) -> None:
        while True:
            try:
                return await self.open()
            except OffsetOutOfRange as error:
                if error.topic is None or error.partition is None:
                    raise
                await self._seek(error.topic, error.partition, "earliest")

    def _start_task(self, work: Coroutine[Any, Any, None], name: str) -> "asyncio.Task[None]":
        """Start a task without which the consumer would miss records."""
        task = self._tasks.start(work, name)
        after_failure(task, self._fail)
        return task

    def _fail(self, error: QuorumlogError) -> None:
        self._error = error
        self._wakeup.notify()

    async def _commit_at_intervals(self) -> None:
        while self._auto_commit_s is not None:
            await asyncio.sleep(self._auto_commit_s)
            try:
                await self._commit_automatically()
            except QuorumlogError as error:
                if not can_retry(error) or await self._lost_output() is not None:
                    return self._fail(error)

    async def _commit_automatically(self) -> None:
        async with self._committing:
            if (loss := await self._lost_output()) is not None:
                raise loss
            if self._is_automatic:
                await self._commit_processed(has_finished=False)

    @property
    def _is_automatic(self) -> bool:
        return self._auto_commit_s is not None and self._wakeup.work is None

    async def _lost_output(self) -> QuorumlogError | None:
        if self._loop_outputs is None or not self._is_automatic:
            return None
        return await self._loop_outputs.first_loss()

    @asynccontextmanager
    async def _explicit_commit(self, records: Finished | None) -> AsyncIterator[None]:
        """A program that names its finished records may have buffered the later ones."""
        if records is not None:
            self._auto_commit_s = None
        await self.open()
        async with self._committing:  # an automatic commit on its way could undo a rewind
            if self._loop_outputs is not None:
                self._loop_outputs.skip_flushed()
            yield

    def _begin_stream(self) -> object:
        stream = super()._begin_stream()
        self._auto_commit_s = None  # a stream reads ahead of the program
        return stream

    async def _end(self) -> None:
        try:
            if self._is_automatic and not self._services.nodes.affinity.is_unusable:
                async with self._services.outputs.shutdown.limit_commit():
                    await self._commit_automatically()
        finally:
            self._auto_commit_s = None
            await self._close()

    async def _fill(self, timeout_s: float | None) -> bool | None:
        """Wait until the cursor has pages. Returns False at the end, and None at the timeout."""
        cursor = self._cursor
        deadline_s = None if timeout_s is None else asyncio.get_running_loop().time() + timeout_s
        if not self._is_open:
            await cursor.wait(self.open, timeout_s)
        is_late = False
        while self._is_open and not cursor.is_stopped:
            self._check_open()
            if self._auto_commit_s is not None and self._loop_outputs is None:
                self._loop_outputs = ConsumerOutputs(self._services.outputs)
                self._loop_outputs.skip_all()
                self._start_task(self._commit_at_intervals(), f"commit-{self._checkpoint}")
            if (pages := self._next_pages()) is not None:
                cursor.fill(pages)
                return bool(pages)
            if is_late:
                break
            is_late = not await cursor.wait_for(self._wakeup.next(), deadline_s)
        if not cursor.is_stopped:
            return None
        self._mark_processed()
        return False

    async def _take_part(self, timeout_s: float | None, max_records: int | None) -> PagePart | None:
        """Like :meth:`next_batch`, but return the rest of a page, which costs less per record."""
        await self._pace()
        while (part := self._cursor.take_page(max_records)) is None:
            if not in_time(await self._wait(timeout_s), timeout_s):
                return None
        return part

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

    def _work_source(self, dead_letter_topic: str | None, grace_s: float) -> "Source":
        from quorumlog.client.consuming.work import CheckpointSource

        return CheckpointSource(self, dead_letter_topic)

    def _end_work(self) -> None:
        self._wakeup.end_work()
        if self._loop_outputs is not None:
            self._loop_outputs.skip_all()  # the work has dealt with the outputs of each record
