"""The consumer of a consumer group, for programs without asyncio.

Its ``Member`` runs in the client's background event loop. The program's thread takes the records of
the member's current batch by itself, and goes to the loop for a *step*: at the end of a batch, and
at short intervals. A step can return a *rebalance*, a change of the assigned partitions. The
callback for it then runs in the program's thread.
"""

import threading
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Generic, Self

from quorumlog.client.arguments import checks_arguments
from quorumlog.client.consuming.consumed import ConsumedBatch
from quorumlog.client.groups.consumer import DEFAULT_MAX_RECORDS, GroupConsumer
from quorumlog.client.groups.member import Member, Rebalance
from quorumlog.client.groups.models import TopicPartition
from quorumlog.client.groups.outputs import Outputs
from quorumlog.client.models import ConsumedRecord
from quorumlog.errors import Closed, InvalidArgument, QuorumlogError, TimedOut, UndecodableValue
from quorumlog.runtime import callables, checks
from quorumlog.runtime.background_loop import BackgroundLoop
from quorumlog.types import Start, V


class SyncGroupTransaction(Outputs):
    """As :class:`GroupTransaction`, for a ``with`` statement."""

    def __init__(self, member: Member[Any], background: BackgroundLoop) -> None:
        """Use ``consumer.transaction``."""
        super().__init__(member)
        self._background = background

    def __enter__(self) -> Self:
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
        return self._background.run(self._commit())

    def abort(self) -> None:
        """Write nothing. The consumer continues at the positions that the group has."""
        self._background.run(self._abort())


@checks_arguments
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
        self._thread: int | None = None
        """The thread that has iterated last."""

    def __enter__(self) -> Self:
        self.open()
        return self

    def __exit__(self, kind: type[BaseException] | None, *error: object) -> None:
        if kind is None:
            self.close()
        else:
            self._close(has_finished=False)

    def close(self) -> None:
        """Call ``on_revoked``, commit if commits are automatic, and leave the group. Can be called
        again. The last record that was returned counts as processed.

        From another thread than the one that iterates, that record does not count, and no callback
        is called.
        """
        is_reader = self._thread == threading.get_ident()
        last = None
        try:
            if is_reader:
                with suppress(Closed):
                    last = self._background.call(self._member.last_rebalance)
            if last is not None:
                self._call(last)
        finally:
            self._close(has_finished=is_reader)

    def _close(self, *, has_finished: bool) -> None:
        with suppress(Closed):
            self._background.run(self._member.close(has_finished=has_finished))

    def __iter__(self) -> Iterator[ConsumedRecord[V]]:
        return self

    def __next__(self) -> ConsumedRecord[V]:
        member = self._member
        now_s = member.now_s  # Python 3.11 calls an attribute faster from a variable
        if now_s() >= member.step_at_s:
            self._step(None)
        while True:
            if (current := member.current) is not None:
                if current.rest is None:
                    current.rest = iter(current.batch)
                try:
                    # No call between taking a record and returning it: a signal handler, which may
                    # raise, runs only in calls.
                    for record in current.rest:
                        current.position = record.offset + 1
                        return record
                except UndecodableValue as error:
                    current.position = error.record.offset + 1
                    raise
            self._step(None)

    def batches(self) -> Iterator[ConsumedBatch[V]]:
        """Iterate over the records batch by batch. The position moves when a batch is returned."""
        while True:
            yield self.next_batch()

    def next_batch(self, timeout_s: float | None = None) -> ConsumedBatch[V]:
        """Return the next batch. A cancelled call loses no records.

        Raises:
            TimedOut: no batch arrived within ``timeout_s``.
        """
        while True:
            if not self._step(timeout_s):
                raise TimedOut(f"no record arrived within {timeout_s} s")
            if (current := self._member.current) is not None:
                return current.take_rest()

    def getmany(
        self, timeout_s: float = 0.0, max_records: int = DEFAULT_MAX_RECORDS
    ) -> list[ConsumedRecord[V]]:
        """Return the records that have arrived from all partitions, up to about ``max_bytes``. The
        list is empty if there is none within ``timeout_s``.
        """
        checks.number("max_records", max_records)
        member = self._member
        background = self._background
        if not self._step(timeout_s):
            return []
        try:
            return background.call(member.take_many, max_records)
        except BaseException as error:
            if not isinstance(error, QuorumlogError):
                # The position may have passed records that the program will not get.
                background.call(member.leave, "a read was interrupted")
            raise

    def _step(self, timeout_s: float | None) -> bool:
        """Return whether a record has arrived in time. A time-out in a callback is raised."""
        member = self._member
        self._thread = threading.get_ident()
        while True:
            try:
                rebalance = self._background.run(member.step(timeout_s))
            except TimedOut:
                return False
            if rebalance is None:
                return True
            self._call(rebalance)
            self._background.run(member.finish(rebalance))

    def _call(self, rebalance: Rebalance) -> None:
        callables.ran(f"on_{rebalance.kind}", self._callbacks.call(rebalance))

    def transaction(self) -> SyncGroupTransaction:
        """Begin outputs that are committed together with the positions. Needs
        ``auto_commit_s=None``.
        """
        return SyncGroupTransaction(self._member, self._background)

    # tools/blocking.py writes the rest of this class: run `make pages`.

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

    def commit(self) -> dict[TopicPartition, int]:
        """Store the positions after the records that were returned. Returns those that changed.

        After an error, the consumer continues at the positions that the group has.

        Raises:
            AssignmentLost: other members may have the partitions. Nothing was stored.
            OutcomeUnknown: no answer within the time limit.
        """
        return self._background.run(self._consumer.commit())
