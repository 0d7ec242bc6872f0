"""The base class of consumers without a group, ``Consumer`` and ``MultiTopicConsumer``.

They know their partitions once they are open, and commit to a checkpoint.
"""

import asyncio
from abc import abstractmethod
from collections.abc import AsyncIterator, Coroutine
from types import TracebackType
from typing import TYPE_CHECKING, Any, ClassVar

from quorumlog._base.program_warnings import warn_of_loss
from quorumlog._base.runtime.tasks import Tasks, after_failure
from quorumlog._released.loop_guess import UNFINISHED, Ending, Handling
from quorumlog.client.consuming.consumed import ConsumedBatch
from quorumlog.client.consuming.record_pages import PagePart, RecordPage
from quorumlog.client.consuming.record_source import RecordSource, in_time
from quorumlog.client.consuming.wakeup import Wakeup
from quorumlog.client.models import ConsumedRecord
from quorumlog.errors import OffsetOutOfRange, QuorumlogError
from quorumlog.types import V

if TYPE_CHECKING:
    from quorumlog._shared.handlers.source import Source


class StandaloneSource(RecordSource[V]):
    """Opens and closes a consumer without a group, and waits for its pages."""

    _former_names: ClassVar[tuple[str, ...]] = ("confirm", "take_batch")

    def __init__(
        self,
        topic: str,
        wakeup: Wakeup,
        *,
        is_bounded: bool,
        checkpoint: str | None,
        commits_at_stop: bool,
    ) -> None:
        self._checkpoint = checkpoint
        self._has_checkpoint = has_checkpoint = checkpoint is not None
        handling = Handling(may_commit=commits_at_stop)
        super().__init__(topic, wakeup, handling, is_bounded=is_bounded, can_commit=has_checkpoint)
        self._tasks = Tasks()
        self._opening: asyncio.Task[QuorumlogError | None] | None = None
        self._error: QuorumlogError | None = None
        self._is_open = False
        self._commits_at_stop = has_checkpoint and commits_at_stop
        """The first ``commit`` ends this: such a program may have buffered the later records."""
        self._warns_of_rest = self._commits_at_stop
        """Until the program names what it has finished, it may still expect that commit."""
        self._has_read_after_stop = False
        self._unconfirmed: ConsumedBatch[V] | None = None
        self._fill_factor = 1
        """A synchronous consumer sets it (``FillFactor``)."""

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await (self.close() if kind is None else self._close())

    def __aiter__(self) -> AsyncIterator[ConsumedRecord[V]]:
        if not self._has_checkpoint:
            return self
        self._cursor.clear()  # the next wait forgets how an earlier loop has ended
        return self._handling.watched(self, self.__anext__)

    async def close(self) -> None:
        """Stop reading. After :meth:`stop`, first commit as it describes. Can be called again."""
        ending = self._ending(asyncio.current_task())
        await self._end(ending)
        ending.warn_of_guess()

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
    def _has_uncommitted(self) -> bool:
        """Whether records were returned since the last commit. Any thread may call this."""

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

    @property
    def _is_commit_due(self) -> bool:
        is_streaming = self._wakeup.streams.unfinished is not None
        return self._cursor.is_stopped and self._commits_at_stop and not is_streaming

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

    def _begin_work(self, work: "Source") -> None:
        self._wakeup.begin_work(work)
        self._commits_at_stop = self._warns_of_rest = False
