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
from typing import Any, Self

from quorumlog._base import lazy
from quorumlog._base.runtime import callables, checks
from quorumlog._base.runtime.background_loop import BackgroundLoop
from quorumlog.client.blocking.consumer import RecordSource, _seconds
from quorumlog.client.consuming.consumed import ConsumedBatch, Finished
from quorumlog.client.consuming.rotation import FILL_RECORDS
from quorumlog.client.groups.consumer import (
    DEFAULT_MAX_RECORDS,
    AsyncGroupConsumer,
    failure_as_warning,
    no_batch,
)
from quorumlog.client.groups.member import Member, Rebalance
from quorumlog.client.groups.models import TopicPartition
from quorumlog.client.groups.outputs import Outputs
from quorumlog.client.models import ConsumedRecord
from quorumlog.errors import Closed, InvalidArgument, QuorumlogError
from quorumlog.types import V


class GroupTransaction(Outputs):
    """Outputs that are committed together with the positions of a consumer, or not at all.
    ``transaction`` of a member of a group returns it. Choose it to process each record exactly
    once.

    ``with`` commits at the end of the block. ``AsyncGroupTransaction`` describes the failures.
    """

    def __init__(
        self, member: Member[Any], records: Finished | None, background: BackgroundLoop
    ) -> None:
        """Use ``consumer.transaction``."""
        super().__init__(member, records)
        self._background = background

    def __enter__(self) -> Self:
        self._note_open()
        return self

    def __exit__(self, kind: type[BaseException] | None, *error: Any) -> None:
        self._background.run(self._end(kind, error[0] if error else None))

    def commit(self) -> dict[TopicPartition, int]:
        """Write the outputs, and the positions after the records that this is for.

        After any error, the consumer continues at the positions that the group has. So the program
        can just continue to read, and each output is written once.

        Raises:
            AssignmentLost, UnknownTopic, InvalidArgument: nothing was written.
            OutcomeUnknown: no answer within the time limit. All or nothing was written.
        """
        self._note_open()
        return self._background.run(self._commit())

    def abort(self) -> None:
        """Write nothing. A loop continues at the positions that the group has. In ``work``, the
        call of the handler fails.
        """
        self._note_open()
        self._background.run(self._abort())

    def _note_open(self) -> None:
        if not self._is_done:
            self._member.note_transaction_opened()


class GroupConsumer(RecordSource[V]):
    """A member of a consumer group, as :class:`AsyncGroupConsumer` describes it.

    Choose it for a service: its processes share the partitions, and continue at the committed
    offsets. ``client.consumer(topic, group=...)`` creates it. It has all methods of
    ``Consumer``. Only one thread can iterate at a time. Any thread can close it.
    """

    group: str

    def __init__(self, consumer: AsyncGroupConsumer[V], background: BackgroundLoop) -> None:
        """Use ``client.group_consumer``."""
        if any(map(callables.is_async, consumer._callbacks)):
            raise InvalidArgument(
                "a callback must be a function without `async`: use `AsyncClient`"
            )
        super().__init__(consumer, background)
        self._consumer = consumer
        self._member = consumer._member
        self._callbacks = consumer._callbacks
        self._closing = threading.RLock()
        """A second close must not end the membership during the callback of the first."""

    def __enter__(self) -> Self:
        self.open()  # which a program may wrap
        return self

    def __exit__(self, kind: type[BaseException] | None, *error: object) -> None:
        if kind is None:
            self.close()
        elif self._consumer._ends_between_records(kind):
            with failure_as_warning():  # the program keeps its own exception
                self.close()
        else:
            with suppress(QuorumlogError):  # the program keeps its own exception
                self._close(has_revoked=False)

    def close(self) -> None:
        """Call ``on_revoked``, commit if commits are automatic, and leave the group. Can be called
        again.

        If ``auto_commit_s`` is a number, this commits the records after which the program has asked
        for more. It never counts the last records that were returned, and neither does a
        ``commit()`` in ``on_revoked``: pass them to :meth:`commit` if they are finished.

        A consumer with ``on_revoked`` commits here only after that has returned.
        """
        thread = threading.current_thread()
        has_revoked = False
        with self._closing:
            try:
                if self._consumer._last_reader is thread:
                    has_revoked = self._revoke(thread)
                elif self._member.needs_on_revoked:
                    # The callback may need the reader's thread, as an SQLite connection does.
                    with failure_as_warning():
                        has_revoked = self._revoke(thread)
            finally:
                self._close(has_revoked=has_revoked)

    def _revoke(self, thread: threading.Thread) -> bool:
        """Call the last callback if that is safe. Returns whether it was called."""
        last = None
        if self._consumer._may_call_back(thread):
            with suppress(Closed):
                last = self._background.call(self._member.last_rebalance)
        if last is not None:
            self._call(last)
        return last is not None

    def _close(self, *, has_revoked: bool) -> None:
        with suppress(Closed):
            self._background.run(self._member.close(has_revoked=has_revoked))

    def _prepare_work(self, concurrency: int) -> None:
        # Handlers that compute would delay the renewals, so a second process must be ready.
        if (renewer := self._member.services.tables.renewer) is not None:
            self._background.run(renewer.prepare(concurrency))
        self._consumer._last_reader = threading.current_thread()  # `close` calls back in it

    @property
    def partitions(self) -> Any:
        """The partitions that are assigned now, in the same form as without a group.

        Before its first read, a member waits here for them. One that has rebalance callbacks raises
        InvalidArgument instead.
        """
        self._await_assignment()
        return self._consumer.partitions

    def _await_assignment(self) -> None:
        if self._member.awaits_assignment:
            self._background.run(self._consumer._find_partitions())

    def _position(self, position: Callable[[], int]) -> int:
        self._await_assignment()
        return self._background.call(position)

    def _pause(self, pause: Callable[[], None]) -> None:
        self._background.call(pause)

    def _wait(self, timeout_s: float | None, max_records: int | None = None) -> bool | None:
        """Wait until the cursor has records. Returns False at the end, and None at the timeout."""
        member, run = self._member, self._background.run
        if max_records is None:
            max_records = self._fill_factor.next(self._cursor.filled_count) * FILL_RECORDS
        self._note_read(threading.current_thread())
        # If this call is interrupted, its step may run later. It must not find a new record that
        # it would count as processed.
        self._cursor.clear()
        while isinstance(ready := run(member.step(timeout_s, max_records)), Rebalance):
            self._call(ready)
            run(member.finish(ready))
        return ready

    def _call(self, rebalance: Rebalance) -> None:
        callables.ran(f"on_{rebalance.kind}", self._callbacks.call(rebalance))

    def transaction(self, records: Finished | None = None) -> GroupTransaction:
        """Begin outputs that are committed together with ``records``. Outside of ``work``, it
        needs ``auto_commit_s=None``. Choose this if each output must be written exactly once.

        Args:
            records: a record, a batch, or a list of them. The commit raises InvalidArgument if it
                would pass an earlier record that is not committed. None: the records of the
                calling handler, or in a loop the only record that is not committed.
        """
        return GroupTransaction(self._member, records, self._background)

    # tools/blocking.py writes the rest of this class: run `make pages`.

    def __iter__(self) -> Iterator[ConsumedRecord[V]]:
        self._member.require_step()  # which notes who reads now
        return self

    def __next__(self) -> ConsumedRecord[V]:
        # As in the base class, which is spared this check for each record.
        member = self._member
        now_s = member.now_s  # Python 3.11 calls an attribute faster from a variable
        if now_s() >= member.step_at_s:
            self._cursor.clear()
        while (record := self._cursor.take()) is None:
            if not self._wait(None):
                raise StopIteration
        return record

    def next_batch(self, timeout_s: float | None = None) -> ConsumedBatch[V]:
        """Return the next batch. An interrupted call loses no records.

        Choose this over :meth:`batches` if the wait needs a timeout. Unlike a consumer without a
        group, a member raises at its end.

        Raises:
            TimedOut: no batch arrived within ``timeout_s``, or :meth:`stop` was called.
            Closed: a consumer without ``follow`` has reached its end.
        """
        timeout_s = None if timeout_s is None else _seconds(timeout_s)
        batch = self._next_batch(timeout_s)
        if batch is None:
            raise no_batch(self._cursor.is_stopped)
        return batch

    def getmany(
        self, timeout_s: float = 0.0, max_records: int | None = None
    ) -> list[ConsumedRecord[V]]:
        """Return the records that have arrived from all partitions, up to about ``max_bytes``. The
        list is empty if there is none within ``timeout_s``. It ends before an undecodable record,
        for which the next call raises. Choose this for a polling loop that has other work between
        its reads. ``max_records`` is 5,000 by default."""
        timeout_s = _seconds(timeout_s)
        if max_records is None:
            max_records = DEFAULT_MAX_RECORDS
        max_records = checks.number("max_records", max_records)
        if not self._wait(timeout_s, max_records):
            return []
        return self._cursor.take_many(max_records)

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
    def assignment(self) -> "list[lazy.TopicPartition]":
        """The partitions that this consumer reads now, sorted. Choose this over ``partitions`` in
        code that serves consumers of one topic and of several.
        """
        return self._consumer.assignment

    def seek_to_beginning(self) -> None:
        """Continue from the first record of each of this consumer's partitions. Choose this to read
        everything again in spite of committed offsets, which take precedence over ``start``.

        A new member of a group first waits for its share of the partitions. Those that it gets
        later continue at their committed offsets: to replay each one, seek in ``on_assigned``.

        Raises:
            InvalidArgument: a member has no partition.
        """
        self._background.run(self._consumer.seek_to_beginning())

    def end_offsets(self, *, topic: str | None = None) -> dict[int, int]:
        """Return the current end of every partition: the offset that its next record will get.

        Choose this to show progress. To stop at the end, create the consumer with ``follow=False``.
        A consumer of several topics needs ``topic``. In a group, the result includes the partitions
        of the other members.
        """
        return self._background.run(self._consumer.end_offsets(topic=topic))

    @property
    def topic_id(self) -> str:
        """The id of the topic. Empty before :meth:`open`, and for a list of topics or a prefix."""
        return self._consumer.topic_id

    @property
    def paused(self) -> list[TopicPartition]:
        """The partitions that are paused, sorted."""
        return self._consumer.paused

    def commit(
        self, records: Finished | None = None, *, rewind: bool = False
    ) -> dict[TopicPartition, int]:
        """Store the positions after ``records``, or after all records that were returned. Returns
        those that changed.

        Call this in a loop of your own: :meth:`work` commits by itself.
        After a failed commit, the consumer continues at the positions that the group has.

        Args:
            records: a record, a batch, or a list of them. Each also stands for the earlier records
                of its partition. Those that are committed, or whose partition was revoked, are
                ignored. From then on, this consumer makes no automatic commits.
            rewind: let ``records`` move a committed offset back. Without ``records``, a member
                always stores its positions, also after a backward ``seek``.

        Raises:
            AssignmentLost: other members may have the partitions. Nothing was stored.
            OutcomeUnknown: no answer within the time limit.
        """
        return self._background.run(self._consumer.commit(records, rewind=rewind))
