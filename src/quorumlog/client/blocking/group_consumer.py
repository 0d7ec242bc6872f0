"""The consumer of a consumer group, for programs without asyncio.

Its ``Member`` runs in the client's background event loop. The program's thread takes records from
the member's cursor by itself, and goes to the loop for a *step*: when the cursor is empty, and at
short intervals. A step can return a *rebalance*, a change of the assigned partitions. The callback
for it then runs in the program's thread.

The methods that return records check their arguments themselves: after a wrapper's call, a signal
handler could run (``runtime/cursor.py``).
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, Generic, Self

from quorumlog.client.arguments import seconds
from quorumlog.client.blocking.consumer import Batches
from quorumlog.client.consuming.consumed import ConsumedBatch, Finished
from quorumlog.client.consuming.handling import Ending
from quorumlog.client.consuming.record_source import in_time
from quorumlog.client.consuming.rotation import FILL_RECORDS, FillFactor
from quorumlog.client.groups.consumer import (
    DEFAULT_MAX_RECORDS,
    GroupConsumer,
    failure_as_warning,
    no_batch,
)
from quorumlog.client.groups.member import Member, Rebalance
from quorumlog.client.groups.models import TopicPartition
from quorumlog.client.groups.outputs import Outputs
from quorumlog.client.models import ConsumedRecord
from quorumlog.errors import Closed, InvalidArgument, QuorumlogError
from quorumlog.handlers.defaults import (
    DEFAULT_BATCH_WAIT_S,
    DEFAULT_MAX_RETRY_DELAY_S,
    DEFAULT_RECORD_GRACE_S,
    DEFAULT_RETRY_DELAY_S,
)
from quorumlog.runtime import callables, checks
from quorumlog.runtime.background_loop import BackgroundLoop
from quorumlog.types import Start, V


class SyncGroupTransaction(Outputs):
    """Outputs that are committed together with the positions of a consumer, or not at all.
    ``transaction`` of a member of a group returns it. Choose it to process each record exactly
    once.

    ``with`` commits at the end of the block. ``AsyncGroupTransaction`` describes the failures.
    """

    def __init__(self, member: Member[Any], background: BackgroundLoop) -> None:
        """Use ``consumer.transaction``."""
        super().__init__(member)
        self._background = background

    def __enter__(self) -> Self:
        self._member.has_open_transaction |= not self._is_done
        return self

    def __exit__(self, kind: type[BaseException] | None, *error: object) -> None:
        self._background.run(self._end(kind))

    def commit(self) -> dict[TopicPartition, int]:
        """Write the outputs, and the positions after all records that the consumer has returned.

        After any error, the consumer continues at the positions that the group has. So the program
        can just continue to read, and each output is written once.

        Raises:
            AssignmentLost, UnknownTopic, InvalidArgument: nothing was written.
            OutcomeUnknown: no answer within the time limit. All or nothing was written.
        """
        self._member.has_open_transaction |= not self._is_done
        return self._background.run(self._commit())

    def abort(self) -> None:
        """Write nothing. The consumer continues at the positions that the group has."""
        self._member.has_open_transaction |= not self._is_done
        self._background.run(self._abort())


def _seconds(timeout_s: float) -> Any:
    return seconds("timeout_s", timeout_s)


class SyncGroupConsumer(Generic[V]):
    """A member of a consumer group, as :class:`GroupConsumer` describes it.

    Only one thread can iterate at a time. Any thread can close it.
    """

    def __init__(self, consumer: GroupConsumer[V], background: BackgroundLoop) -> None:
        """Use ``client.group_consumer``."""
        if any(map(callables.is_async, consumer._callbacks)):
            raise InvalidArgument(
                "a callback must be a function without `async`: use `AsyncClient`"
            )
        self.group = consumer.group
        self._consumer = consumer
        self._member = consumer._member
        self._callbacks = consumer._callbacks
        self._background = background
        self._cursor = consumer._cursor
        self._handling = consumer._handling
        self._fill_factor = FillFactor()
        self._closing = threading.RLock()
        """A second close must not end the membership during the callback of the first."""

    def __enter__(self) -> Self:
        self.open()
        return self

    def __exit__(self, kind: type[BaseException] | None, *error: object) -> None:
        if kind is None:
            self._handling.note_block_end(is_stopped=self._cursor.is_stopped)
            self.close()
        elif self._consumer._ends_between_records(kind):
            with failure_as_warning():  # the program keeps its own exception
                self.close()
        else:
            with suppress(QuorumlogError):  # the program keeps its own exception
                self._close(has_finished=False, has_revoked=False)

    def close(self) -> None:
        """Call ``on_revoked``, commit if commits are automatic, and leave the group. Can be called
        again.

        The last records that were returned count as processed, unless that is in doubt: in a
        signal handler, while an exception is raised or handled, after one has ended a ``for`` loop
        over the records, after a loop has left a list or batch early, or in another thread than the
        one that iterates. Then the group gets these records again. This guess is deprecated: pass
        the finished records to :meth:`commit`.

        A batch can also be in doubt if no loop has read its ``values()``. A warning then says so.

        A consumer with ``on_revoked`` commits here only after that has returned.
        """
        thread = threading.current_thread()
        ending = self._consumer._ending(thread)
        has_revoked = False
        with self._closing:
            try:
                if self._handling.is_reader(thread):
                    has_revoked = self._revoke(thread, ending)
                elif self._member.needs_on_revoked:
                    # The callback may need the reader's thread, as an SQLite connection does.
                    with failure_as_warning():
                        has_revoked = self._revoke(thread, ending)
            finally:
                self._close(has_finished=ending.has_finished, has_revoked=has_revoked)
        ending.warn_of_guess()

    def _revoke(self, thread: threading.Thread, ending: Ending) -> bool:
        """Call the last callback if that is safe. Returns whether it was called."""
        last = None
        if self._consumer._may_call_back(thread, ending):
            with suppress(Closed):
                last = self._background.call(
                    partial(self._member.last_rebalance, ending.has_finished)
                )
        if last is not None:
            self._call(last)
        return last is not None

    def _close(self, *, has_finished: bool, has_revoked: bool) -> None:
        with suppress(Closed):
            self._background.run(
                self._member.close(has_finished=has_finished, has_revoked=has_revoked)
            )

    def work(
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
        stop: threading.Event | None = None,
        grace_s: float = DEFAULT_RECORD_GRACE_S,
        follow: bool | None = None,
        log_messages: bool = False,
    ) -> None:
        """Call ``handler`` for each record, and commit those that are finished. Return after
        :meth:`stop`, when the event ``stop`` is set, or at the end without ``follow``.

        A record is finished when its handler has returned, and what that has produced is
        acknowledged. By default, an exception ends the work and is raised here. The consumer then
        continues at the first unfinished record of each partition, and so does the next run.

        Args:
            concurrency: the number of handlers that run at once. Records with the same key in a
                partition keep their order. With 1, the handler runs in the calling thread.
            batch_size: call the handler with a list of up to this many records.
            batch_wait_s: how long a batch waits for more records.
            max_attempts: the number of calls for a record. Failures of the cluster do not count.
            retry_delay_s: the delay after the first failed attempt. It doubles with each attempt,
                up to ``max_retry_delay_s``.
            dead_letter_topic: append a record here and continue, after its last attempt, after
                ``Reject``, or if it cannot be decoded. The topic is created unless it exists.
            grace_s: how long a stop or a rebalance waits for handlers. A thread cannot be
                cancelled, so it may still run afterwards.
            follow: if given, it must agree with the ``follow`` of the consumer, which decides.
            log_messages: log the messages of all exceptions, although they may quote records.
        """
        from quorumlog.client.consuming.work import check_follow
        from quorumlog.client.groups.work import GroupSource
        from quorumlog.handlers.drivers import work_in_threads
        from quorumlog.handlers.options import RecordOptions

        check_follow(follow, is_following=self._member.options.follow)
        options = RecordOptions(
            concurrency,
            retry_delay_s,
            max_retry_delay_s,
            None,
            grace_s,
            log_messages,
            batch_size=batch_size,
            batch_wait_s=batch_wait_s,
            max_attempts=max_attempts,
        )
        # Handlers that compute would delay the renewals, so a second process must be ready.
        if (renewer := self._member._services.tables.renewer) is not None:
            self._background.run(renewer.prepare(options.concurrency))
        source = GroupSource(self._member, self._callbacks, dead_letter_topic, options.grace_s)
        self._handling.note_read(threading.current_thread())  # `close` calls back in this thread
        work_in_threads(source, handler, options, stop, self._background)

    def stop(self) -> None:
        """End the iteration after the current record, also while it waits.

        The end of the ``with`` block then waits for the records of the client's producers,
        commits if commits are automatic, and leaves the group.

        This returns at once, and is safe in a signal handler and in any thread.
        """
        self._member.stop()

    def _step(self, timeout_s: float | None, max_records: int | None = None) -> bool | None:
        """Wait until the cursor has records. Returns False at the end, and None at the timeout."""
        member, run = self._member, self._background.run
        if max_records is None:
            max_records = self._fill_factor.next(self._cursor.filled_count) * FILL_RECORDS
        self._handling.note_read(threading.current_thread())
        # If this call is interrupted, its step may run later. It must not find a new record that
        # it would count as processed.
        self._cursor.clear()
        while isinstance(ready := run(member.step(timeout_s, max_records)), Rebalance):
            self._call(ready)
            run(member.finish(ready))
        return ready

    def _call(self, rebalance: Rebalance) -> None:
        callables.ran(f"on_{rebalance.kind}", self._callbacks.call(rebalance))

    def transaction(self) -> SyncGroupTransaction:
        """Begin outputs that are committed together with the positions. Outside of ``work``, it
        needs ``auto_commit_s=None``.
        """
        return SyncGroupTransaction(self._member, self._background)

    # tools/blocking.py writes the rest of this class: run `make pages`.

    def __iter__(self) -> Iterator[ConsumedRecord[V]]:
        self._member.step_at_s = -inf  # the step forgets how an earlier loop has ended
        return self._handling.watched(self, self.__next__)

    def __next__(self) -> ConsumedRecord[V]:
        member = self._member
        now_s = member.now_s  # Python 3.11 calls an attribute faster from a variable
        if now_s() >= member.step_at_s:
            self._cursor.clear()
        while (record := self._cursor.take()) is None:
            if not self._step(None):
                raise StopIteration
        return record

    def batches(self) -> Iterator[ConsumedBatch[V]]:
        """Iterate over the records batch by batch. The position moves when a batch is returned."""
        return Batches(self._next_batch, self._handling)

    def next_batch(self, timeout_s: float | None = None) -> ConsumedBatch[V]:
        """Return the next batch. An interrupted call loses no records.

        Raises:
            TimedOut: no batch arrived within ``timeout_s``, or :meth:`stop` was called.
            Closed: a consumer without ``follow`` has reached its end.
        """
        timeout_s = None if timeout_s is None else _seconds(timeout_s)
        batch = self._next_batch(timeout_s)
        if batch is None:
            raise no_batch(self._cursor.is_stopped)
        return batch

    def _next_batch(self, timeout_s: float | None = None) -> ConsumedBatch[V] | None:
        if self._member.now_s() >= self._member.step_at_s:
            self._cursor.clear()
        while (batch := self._cursor.take_batch(self._handling)) is None:
            if not in_time(self._step(timeout_s), timeout_s):
                return None
        return batch

    def getmany(
        self, timeout_s: float = 0.0, max_records: int = DEFAULT_MAX_RECORDS
    ) -> list[ConsumedRecord[V]]:
        """Return the records that have arrived from all partitions, up to about ``max_bytes``. The
        list is empty if there is none within ``timeout_s``. It ends before an undecodable record,
        for which the next call raises."""
        timeout_s = _seconds(timeout_s)
        max_records = checks.number("max_records", max_records)
        if not self._step(timeout_s, max_records):
            return []
        return self._cursor.take_many(self._handling.new_list(), max_records)

    @property
    def is_stopped(self) -> bool:
        """Whether :meth:`stop` was called, or a consumer without ``follow`` has reached its end.
        A loop around ``getmany`` checks it."""
        return self._cursor.is_stopped or self._member.is_at_end

    def open(self) -> None:
        """Join the group. Partitions are assigned while the program iterates. Can be called again.

        Raises:
            UnknownTopic, InvalidArgument.
        """
        self._background.run(self._consumer.open())

    @property
    def assignment(self) -> list[TopicPartition]:
        """The partitions that this consumer reads now, sorted."""
        return self._consumer.assignment

    def position(self, topic: str, partition: int) -> int:
        """Return the offset from which this consumer continues in one of its partitions."""
        return self._background.call(partial(self._consumer.position, topic, partition))

    def seek(self, topic: str, partition: int, start: Start) -> None:
        """Continue from ``start`` in one of this consumer's partitions."""
        self._background.run(self._consumer.seek(topic, partition, start))

    def pause(self, topic: str | None = None, partition: int | None = None) -> None:
        """Return no records of a partition, of a topic, or of all partitions, until :meth:`resume`.

        It applies only to partitions that are assigned now, and ends when they are revoked or lost.
        Their positions stay after the last record that was returned. Continue to ask for records:
        partitions move to other members only then.
        """
        self._background.call(partial(self._consumer.pause, topic, partition))

    def resume(self, topic: str | None = None, partition: int | None = None) -> None:
        """Continue at the position in a paused partition, in all of a topic, or in all."""
        self._background.call(partial(self._consumer.resume, topic, partition))

    @property
    def paused(self) -> list[TopicPartition]:
        """The partitions that are paused, sorted."""
        return self._consumer.paused

    def commit(self, records: Finished | None = None) -> dict[TopicPartition, int]:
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
        return self._background.run(self._consumer.commit(records))
