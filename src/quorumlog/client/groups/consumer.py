"""The consumer of a consumer group, for asyncio.

``Member`` has the state of the membership. This module adds the iteration, and calls the program's
callbacks for each *rebalance*: a change of the partitions that are assigned to this member.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from math import inf
from typing import Any, Final, Generic, Self

from quorumlog.client.arguments import checks_arguments
from quorumlog.client.consuming.consumed import ConsumedBatch, Finished, offsets_after
from quorumlog.client.consuming.handling import Ending, Handling
from quorumlog.client.consuming.record_source import AsyncBatches, in_time
from quorumlog.client.consuming.rotation import FILL_RECORDS
from quorumlog.client.groups.member import Callback as Callback
from quorumlog.client.groups.member import Callbacks as Callbacks
from quorumlog.client.groups.member import Member, Rebalance
from quorumlog.client.groups.models import TopicPartition
from quorumlog.client.groups.outputs import Outputs
from quorumlog.client.models import ConsumedRecord
from quorumlog.errors import Closed, QuorumlogError, TimedOut
from quorumlog.handlers.defaults import (
    DEFAULT_BATCH_WAIT_S,
    DEFAULT_MAX_RETRY_DELAY_S,
    DEFAULT_RECORD_GRACE_S,
    DEFAULT_RETRY_DELAY_S,
)
from quorumlog.program_warnings import warn_of_loss
from quorumlog.runtime import callables, checks
from quorumlog.runtime.former_names import KeepsFormerNames
from quorumlog.runtime.pacer import Pacer
from quorumlog.signal_handlers import reraise_interruption
from quorumlog.types import Start, V

DEFAULT_MAX_RECORDS: Final = 5000


class GroupTransaction(Outputs):
    """Outputs that are committed together with the positions of a consumer, or not at all.
    ``transaction`` of a member of a group returns it. Choose it to process each record exactly
    once.

    ``async with`` commits at the end of the block. If the block raises an exception, or the
    partitions were lost, nothing is written, and the inputs are delivered again. ``is_committed``
    tells which happened.
    """

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *error: object) -> None:
        await self._end(kind)

    async def commit(self) -> dict[TopicPartition, int]:
        """Write the outputs, and the positions after all records that the consumer has returned.

        After any error, the consumer continues at the positions that the group has. So the program
        can just continue to read, and each output is written once.

        Raises:
            AssignmentLost, UnknownTopic, InvalidArgument: nothing was written.
            OutcomeUnknown: no answer within the time limit. All or nothing was written.
        """
        return await self._commit()

    async def abort(self) -> None:
        """Write nothing. The consumer continues at the positions that the group has."""
        await self._abort()


@checks_arguments
class GroupConsumer(KeepsFormerNames, Generic[V]):
    """A member of a consumer group, which reads the partitions that the cluster assigns to it.

    Asking for the next record tells the consumer that the earlier ones are processed. Only then
    does it call the callbacks, hand partitions over, and count records for automatic commits. Only
    one task can iterate at a time. The errors are those of ``Consumer``.
    """

    _former_names = ("member", "callbacks")

    def __init__(self, member: Member[V], callbacks: Callbacks) -> None:
        """Use ``client.group_consumer``."""
        self.group = member.group
        self._member = member
        member.close_with(self)
        self._callbacks = callbacks
        self._cursor = member.cursor
        self._handling = Handling(
            may_commit=self._member.commits_automatically or self._member.options.has_on_revoked
        )
        self._pacer = Pacer()
        self._closing = asyncio.Lock()
        self._closer: object = None
        for name, callback in callbacks._asdict().items():
            if callback is not None:
                callables.check_function(f"on_{name}", callback)

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *error: object) -> None:
        if kind is None:
            self._handling.note_block_end(is_stopped=self._cursor.is_stopped)
            await self.close()
        elif self._ends_between_records(kind):
            with failure_as_warning():  # the program keeps its own exception
                await self.close()
        else:
            with suppress(QuorumlogError):  # the program keeps its own exception
                await self._member.close()

    async def open(self) -> None:
        """Join the group. Partitions are assigned while the program iterates. Can be called again.

        Raises:
            UnknownTopic, InvalidArgument.
        """
        await self._member.open()

    async def close(self) -> None:
        """Call ``on_revoked``, commit if commits are automatic, and leave the group. Can be called
        again.

        The last records that were returned count as processed, unless that is in doubt: in a
        signal handler, while an exception is raised or handled, after one has ended a ``for`` loop
        over the records, after a loop has left a list or batch early, or in another task than the
        one that iterates. Then the group gets these records again. This guess is deprecated: pass
        the finished records to :meth:`commit`.

        A batch can also be in doubt if no loop has read its ``values()``. A warning then says so.

        A consumer with ``on_revoked`` commits here only after that has returned.
        """
        member = self._member
        task = asyncio.current_task()
        if self._closer is task:
            return  # from its own callback
        ending = self._ending(task)
        has_revoked = False
        async with self._closing:
            self._closer = task
            try:
                if self._may_call_back(task, ending):
                    last = member.last_rebalance(ending.has_finished)
                    if last is not None:
                        await self._call(last)
                        has_revoked = True
            finally:
                self._closer = None
                await member.close(has_finished=ending.has_finished, has_revoked=has_revoked)
        ending.warn_of_guess()

    def _ending(self, caller: object) -> Ending:
        """Call this in the thread or task that closes the consumer."""
        is_due = self._member.commits_automatically and self._member.is_processing
        return self._handling.ending(
            caller, is_stopped=self._cursor.is_stopped, is_commit_due=is_due
        )

    def _ends_between_records(self, kind: type[BaseException]) -> bool:
        """Whether an exception that ends the ``with`` block is no failure, as when a job reads
        until a timeout. Without ``on_revoked``, that job would never commit."""
        is_orderly = issubclass(
            kind, TimedOut | Closed | SystemExit | KeyboardInterrupt | asyncio.CancelledError
        )
        return is_orderly and self._member.needs_on_revoked and not self._member.is_processing

    def _may_call_back(self, caller: object, ending: Ending) -> bool:
        if not self._member.is_processing:
            return True
        # Automatic commits may have passed records that only the callback stores. Without them,
        # it is safer to skip a callback that would commit after a failure.
        is_reader = self._handling.is_reader(caller)
        if self._member.commits_automatically:
            return is_reader or self._handling.has_reader_ended
        return is_reader and not ending.is_interrupted

    @property
    def assignment(self) -> list[TopicPartition]:
        """The partitions that this consumer reads now, sorted."""
        return self._member.assignment

    def __aiter__(self) -> AsyncIterator[ConsumedRecord[V]]:
        self._member.step_at_s = -inf  # the step forgets how an earlier loop has ended
        return self._handling.watched(self, self.__anext__)

    async def __anext__(self) -> ConsumedRecord[V]:
        pacer = self._pacer
        pacer.unchecked -= 1
        if pacer.unchecked < 0:
            await self._pace()
        member = self._member
        now_s = member.now_s  # Python 3.11 calls an attribute faster from a variable
        if now_s() >= member.step_at_s:
            self._cursor.clear()
        while (record := self._cursor.take()) is None:
            if not await self._step(None):
                raise StopAsyncIteration
        return record

    def batches(self) -> AsyncIterator[ConsumedBatch[V]]:
        """Iterate over the records batch by batch. The position moves when a batch is returned."""
        return AsyncBatches(self._next_batch, self._handling)

    async def next_batch(self, timeout_s: float | None = None) -> ConsumedBatch[V]:
        """Return the next batch. An interrupted call loses no records.

        Raises:
            TimedOut: no batch arrived within ``timeout_s``, or :meth:`stop` was called.
            Closed: a consumer without ``follow`` has reached its end.
        """
        batch = await self._next_batch(timeout_s)
        if batch is None:
            raise no_batch(self._cursor.is_stopped)
        return batch

    async def _next_batch(self, timeout_s: float | None = None) -> ConsumedBatch[V] | None:
        pacer = self._pacer
        pacer.unchecked -= 1
        if pacer.unchecked < 0:
            await self._pace()
        if self._member.now_s() >= self._member.step_at_s:
            self._cursor.clear()
        while (batch := self._cursor.take_batch(self._handling)) is None:
            if not in_time(await self._step(timeout_s), timeout_s):
                return None
        return batch

    async def getmany(
        self, timeout_s: float = 0.0, max_records: int = DEFAULT_MAX_RECORDS
    ) -> list[ConsumedRecord[V]]:
        """Return the records that have arrived from all partitions, up to about ``max_bytes``. The
        list is empty if there is none within ``timeout_s``. It ends before an undecodable record,
        for which the next call raises."""
        max_records = checks.number("max_records", max_records)
        await self._pace_lists()
        if not await self._step(timeout_s, max_records):
            return []
        return self._cursor.take_many(self._handling.new_list(), max_records)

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
        """Call ``handler`` for each record, and commit those that are finished. Return after
        :meth:`stop`, when the event ``stop`` is set, or at the end without ``follow``.

        A record is finished when its handler has returned, and what that has produced is
        acknowledged. By default, an exception ends the work and is raised here. The consumer then
        continues at the first unfinished record of each partition, and so does the next run.
        Raise ``RetryLater`` if the record is not at fault, which costs no attempt.

        Args:
            concurrency: the number of handlers that run at once. Records with the same key in a
                partition keep their order.
            batch_size: call the handler with a list of up to this many records.
            batch_wait_s: how long a batch waits for more records.
            max_attempts: the number of calls for a record. Failures of the cluster do not count.
            retry_delay_s: the delay after the first failed attempt. It doubles with each attempt,
                up to ``max_retry_delay_s``.
            dead_letter_topic: append a record here and continue, after its last attempt, after
                ``Reject``, or if it cannot be decoded. The topic is created unless it exists.
            timeout_s: cancel a handler after this time, which is a failed attempt.
            grace_s: how long a stop or a rebalance waits for handlers. Then they are cancelled.
            follow: if given, it must agree with the ``follow`` of the consumer, which decides.
            log_messages: log the messages of all exceptions, although they may quote records.
        """
        from quorumlog.client.consuming.work import check_follow
        from quorumlog.client.groups.work import GroupSource
        from quorumlog.handlers.drivers import work_in_tasks
        from quorumlog.handlers.options import RecordOptions

        check_follow(follow, is_following=self._member.options.follow)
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
        source = GroupSource(self._member, self._callbacks, dead_letter_topic, options.grace_s)
        await work_in_tasks(source, handler, options, stop)

    def stop(self) -> None:
        """End the iteration after the current record, also while it waits.

        The end of the ``with`` block then waits for the records of the client's producers,
        commits if commits are automatic, and leaves the group.

        This returns at once, and is safe in a signal handler and in any thread.
        """
        self._member.stop()

    @property
    def is_stopped(self) -> bool:
        """Whether :meth:`stop` was called, or a consumer without ``follow`` has reached its end.
        A loop around ``getmany`` checks it."""
        return self._cursor.is_stopped or self._member.is_at_end

    def _pace(self) -> Awaitable[None]:
        self._cursor.first_page()  # a commit during the pause covers the last record
        return self._pacer.pace()

    def _pace_lists(self) -> Awaitable[None]:
        self._member.mark_processed()  # a commit during the pause covers the last list
        return self._pacer.pace()

    async def _step(self, timeout_s: float | None, max_records: int = FILL_RECORDS) -> bool | None:
        """Wait until the cursor has records. Returns False at the end, and None at the timeout."""
        member = self._member
        self._handling.note_read(asyncio.current_task())
        while isinstance(ready := await member.step(timeout_s, max_records), Rebalance):
            await self._call(ready)
            await member.finish(ready)
        return ready

    async def _call(self, rebalance: Rebalance) -> None:
        await callables.completed(f"on_{rebalance.kind}", self._callbacks.call(rebalance))

    def position(self, topic: str, partition: int) -> int:
        """Return the offset from which this consumer continues in one of its partitions."""
        return self._member.position(TopicPartition(topic, partition))

    async def seek(self, topic: str, partition: int, start: Start) -> None:
        """Continue from ``start`` in one of this consumer's partitions."""
        await self._member.seek(TopicPartition(topic, partition), start)

    def pause(self, topic: str | None = None, partition: int | None = None) -> None:
        """Return no records of a partition, of a topic, or of all partitions, until :meth:`resume`.

        It applies only to partitions that are assigned now, and ends when they are revoked or lost.
        Their positions stay after the last record that was returned. Continue to ask for records:
        partitions move to other members only then.
        """
        self._member.set_paused(topic, partition, True)

    def resume(self, topic: str | None = None, partition: int | None = None) -> None:
        """Continue at the position in a paused partition, in all of a topic, or in all."""
        self._member.set_paused(topic, partition, False)

    @property
    def paused(self) -> list[TopicPartition]:
        """The partitions that are paused, sorted."""
        return self._member.paused

    async def commit(self, records: Finished | None = None) -> dict[TopicPartition, int]:
        """Store the positions after ``records``, or after all records that were returned. Returns
        those that changed.

        After a failed commit, the consumer continues at the positions that the group has.

        Args:
            records: a record, a batch, or a list of them. Each also stands for the earlier records
                of its partition. Those that are committed, or whose partition was revoked, are
                ignored. From then on, this consumer makes no automatic commits.

        Raises:
            AssignmentLost: other members may have the partitions. Nothing was stored.
            OutcomeUnknown: no answer within the time limit.
        """
        if records is None:
            return await self._member.commit()
        return await self._member.commit_offsets(offsets_after(records))

    def transaction(self) -> GroupTransaction:
        """Begin outputs that are committed together with the positions. Outside of ``work``, it
        needs ``auto_commit_s=None``."""
        return GroupTransaction(self._member)


@contextmanager
def failure_as_warning() -> Iterator[None]:
    """For a close that calls ``on_revoked`` where the program expects no exception from it."""
    try:
        yield
    except Exception as error:
        reraise_interruption(error)
        message = f"on_revoked or the commit after it has failed, so records may repeat: {error!r}"
        warn_of_loss(message, may_raise=False)


def no_batch(is_stopped: bool) -> QuorumlogError:
    """The error of ``next_batch`` at the end. A polling loop expects TimedOut."""
    if is_stopped:
        return TimedOut("this consumer was stopped")
    return Closed("this consumer has reached its end: iterate over `batches()`, which ends there")
