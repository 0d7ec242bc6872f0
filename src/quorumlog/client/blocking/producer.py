"""The producer of ``Client``, for programs without asyncio.

The ``AsyncProducer`` itself runs in the client's background event loop. Each call goes there and
waits, except ``produce``, which leaves its record in a ``RecordInbox``.
"""

import asyncio
import concurrent.futures
import contextlib
import itertools
import threading
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from types import TracebackType
from typing import Generic, Self, TypeVar

from quorumlog._base.runtime.background_loop import BackgroundLoop, Handle
from quorumlog._base.runtime.checks import many_records
from quorumlog._base.runtime.program_end import is_failure
from quorumlog.client.blocking.record_inbox import RecordInbox
from quorumlog.client.models import RecordMetadata, RunMetadata, SendSummary
from quorumlog.client.output_barrier import DeliveryFuture, OutputBarrier, as_delivery, current_feed
from quorumlog.client.producing.callbacks import OnDelivery
from quorumlog.client.producing.encoding import ValueItem, iterate
from quorumlog.client.producing.producer import SUBMIT_RECORDS, AsyncProducer, BulkSend
from quorumlog.errors import Closed, OutcomeUnknown, WrongContext
from quorumlog.types import RecordLike, V

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class SubmittedRun:
    """A chunk of records that are acknowledged or fail together. ``producer.submit_many`` returns a
    list of them.

    ``positions`` are their positions in the call. ``acknowledged`` ends with their offsets, or with
    the error.
    """

    positions: Sequence[int]
    acknowledged: "concurrent.futures.Future[RunMetadata]"


class Producer(Handle, Generic[V]):
    """A producer for one topic. ``Client.producer`` creates it. ``AsyncProducer`` describes its
    behaviour and errors.

    - ``send`` waits for one record. Begin with it.
    - ``send_many`` waits for the records of an iterable, and is the fastest.
    - ``produce`` buffers one record, for a high rate of single records.
    - ``submit`` and ``submit_many`` buffer records, and return futures with their offsets.

    Several threads can share it. The records of each thread keep their order.
    """

    def __init__(self, producer: AsyncProducer[V], background: BackgroundLoop) -> None:
        self._producer = producer
        self._background = background
        self._engine = producer._engine
        self._inbox = RecordInbox(producer, self._engine, background)
        self._outputs = self._engine.services.outputs
        self._on_drop = background.on_drop(self, self._engine.close_dropped)

    def _reopen(self, fresh: Self) -> None:
        if not self._engine.is_closed:
            fresh._on_drop.detach()
            super()._reopen(fresh)
            self._on_drop = self._background.on_drop(self, self._engine.close_dropped)

    @property
    def topic(self) -> str:
        return self._producer.topic

    def __enter__(self) -> "Producer[V]":
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._on_drop.detach()
        if not is_failure(error):
            self.close()
        else:
            # A closed client has delivered the records, and after a fork they are the parent's.
            with contextlib.suppress(Closed, WrongContext):
                self._background.run(self._engine.close_after_error())
                self._outputs.report_losses(has_failed=True)

    def send(
        self,
        value: V | None,
        *,
        key: bytes | str | None = None,
        headers: Mapping[str, bytes | str] | None = None,
        partition: int | None = None,
        timestamp: datetime | int | None = None,
        timeout_s: float | None = None,
    ) -> RecordMetadata:
        """Append one record and wait until it is committed. Begin with this method.

        In a loop, each call waits for a round trip and a disk flush. For many records, prefer
        ``send_many`` if you have an iterable, or ``produce`` if they arise one by one.

        ``timestamp`` is the time of the event: a datetime with a time zone, or milliseconds since
        1970. Readers get it as ``event_time``. If the call is cancelled, the record is still sent.

        Raises:
            RecordTooLarge, InvalidArgument, UnknownTopic, PartitionOutOfRange: nothing was sent.
            Unavailable: not delivered in time. The record is not in the log.
            OutcomeUnknown: not acknowledged in time. The record may be in the log. After
                ``timeout_s``, it may still be sent, until the producer's ``delivery_timeout_s``.
        """
        return self._background.run(
            self._producer.send(
                value,
                key=key,
                headers=headers,
                partition=partition,
                timestamp=timestamp,
                timeout_s=timeout_s,
            )
        )

    def submit(
        self,
        value: V | None,
        *,
        key: bytes | str | None = None,
        headers: Mapping[str, bytes | str] | None = None,
        partition: int | None = None,
        timestamp: datetime | int | None = None,
    ) -> "concurrent.futures.Future[RecordMetadata]":
        """Queue one record, waiting for space in the buffer. Returns a future with its
        acknowledgement.

        Choose it to continue now, and get the offset of this record later. If you need no future,
        prefer ``produce`` or ``send_many``, which are much faster.
        """

        async def queue() -> "concurrent.futures.Future[RecordMetadata]":
            submitting = self._producer.submit(
                value, key=key, headers=headers, partition=partition, timestamp=timestamp
            )
            return _ThreadFuture(await submitting)

        return self._background.run(queue())

    def produce(
        self,
        value: V | None,
        on_delivery: OnDelivery | None = None,
        *,
        key: bytes | str | None = None,
        headers: Mapping[str, bytes | str] | None = None,
        partition: int | None = None,
        timestamp: datetime | int | None = None,
    ) -> None:
        """Queue one record, without waiting until it is committed.

        Choose it for many records that arise one by one: it is the fastest call for those. If the
        next step relies on the record, use ``send``. The optional ``on_delivery`` is called once
        with the outcome: a ``RecordMetadata``, or an error as ``send`` raises it.

        This waits for space in the buffer, and the first time for the topic's metadata.
        ``on_delivery`` runs in the thread of the client, so it must not block or use the client.

        The callbacks of a partition run in the order of its records, before :meth:`flush` returns.
        An exception of a callback is logged. :meth:`flush` and :meth:`close` raise the first error
        of a record, with or without a callback.

        Raises:
            RecordTooLarge, InvalidArgument, UnknownTopic, PartitionOutOfRange, Closed: nothing was
                queued, and ``on_delivery`` is not called.
        """
        self._inbox.produce(value, on_delivery, key, headers, partition, timestamp)

    def submit_many(
        self, records: Sequence[RecordLike | ValueItem[V]], *, partition: int | None = None
    ) -> list[SubmittedRun]:
        """Queue many records (values, ``(key, value)`` or ``RecordData``). Returns one future for
        each chunk of them.

        Prefer ``send_many``, unless you need the offset or the error of each record, or must
        continue before they are committed.

        This waits for space in the buffer, but not for acknowledgements. If a record is invalid,
        for example too large, none is queued. All of ``records`` is encoded at once, so pass at
        most some MiB per call.
        """

        async def queue() -> list[SubmittedRun]:
            runs = await self._producer.submit_many(records, partition=partition)
            return [SubmittedRun(run.positions, _ThreadFuture(run.acknowledged)) for run in runs]

        return self._background.run(queue())

    def send_many(
        self, records: Iterable[RecordLike | ValueItem[V]], *, partition: int | None = None
    ) -> SendSummary:
        """Append many records and wait until all are committed.

        Choose it whenever you have a list or a generator: it is the fastest way. Each item is a
        value, ``(key, value)`` or a ``RecordData``. The call is not atomic. For the offset of each
        record, use ``submit_many``.

        ``records`` is read in the calling thread, as fast as its records can be sent. After an
        error, no further records are read, and the error is raised when every record that was sent
        is acknowledged or has failed.
        """
        remaining = iterate(many_records(records))
        feed, outer = _Feed(self._producer, self._outputs, partition), current_feed.get()
        try:
            current_feed.set(feed)
            has_more = True
            while has_more:
                feed.unsent.extend(itertools.islice(remaining, SUBMIT_RECORDS))
                has_more = self._background.run(feed.end_step())
            return self._background.run(feed.finish())
        except BaseException:
            feed.has_raised = True
            if feed in self._outputs.feeds:
                # Count the loss now, or it would fail the commit of a later consumer.
                with contextlib.suppress(Closed):
                    self._background.start(feed.settle())
            raise
        finally:
            current_feed.set(outer)

    def abort(self) -> None:
        """Fail all unacknowledged records without waiting, and accept no further ones. Does nothing
        if the client is closed."""

        async def give_up() -> None:
            self._producer.abort()

        with contextlib.suppress(Closed):
            self._background.run(give_up())

    # tools/blocking.py writes the rest of this class: run `make pages`.

    def flush(self, *, timeout_s: float | None = None) -> None:
        """Wait until the records of all earlier calls are acknowledged or have failed.

        Raises:
            TimedOut: ``timeout_s`` has passed. The records are still being sent.
            QuorumlogError: the first failure since the last flush that no ``send`` has raised.
        """
        self._background.run(self._producer.flush(timeout_s=timeout_s))

    def close(self) -> None:
        """Flush, and accept no further records. Takes at most the delivery timeout. Can be called
        again. If the call is interrupted, the records are still being sent.

        After the ``stop`` of a consumer or queue, the closes of its client share 25 s. This then
        raises ``OutcomeUnknown``, and the records are sent until the client is closed.
        """
        self._background.run(self._producer.close())


class _Feed(Generic[V]):
    """One ``send_many`` of a thread, with the records that it has read and not sent yet.

    In ``send_many(f(record) for record in consumer)``, the consumer counts their inputs as
    processed. So a commit sends them first, and fails if the call has failed.
    """

    def __init__(
        self, producer: AsyncProducer[V], outputs: OutputBarrier, partition: int | None
    ) -> None:
        self.unsent: deque[RecordLike | ValueItem[V]] = deque()
        self.has_raised = False
        self._topic = producer.topic
        self._outputs = outputs
        self._bulk = BulkSend(producer, partition)
        self._step_count = 0
        self._sending = asyncio.Lock()
        self._error: Exception | None = None
        """What has failed during a commit, for the thread to raise."""

    def note_input(self) -> None:
        self._outputs.feeds[self] = None

    async def end_step(self) -> bool:
        """Send what the thread has read. Returns whether it should read more."""
        async with self._sending:
            await self._send()
        count, self._step_count = self._step_count, 0
        return count == SUBMIT_RECORDS and not self._bulk.failed

    async def finish(self) -> SendSummary:
        async with self._sending:
            summary = await self._bulk.finish()
        self._outputs.feeds.pop(self, None)
        return summary

    async def settle(self) -> None:
        async with self._sending:
            with contextlib.suppress(Exception):  # the thread raises it
                if not self.has_raised:
                    await self._send()
                    await self._bulk.finish()
                    return
        # Unless the call reads on, this is the last commit that must not pass its records.
        if self.has_raised:
            self._outputs.feeds.pop(self, None)
        self._outputs.note_lost(1, self._incomplete())

    async def _send(self) -> None:
        if self._error is not None:
            raise self._error
        if records := [self.unsent.popleft() for _ in range(len(self.unsent))]:
            self._step_count += len(records)
            try:
                await self._bulk.add(records)
            except BaseException as error:
                self._error = error if isinstance(error, Exception) else self._incomplete()
                raise

    def _incomplete(self) -> OutcomeUnknown:
        return OutcomeUnknown(
            f"send_many to {self._topic!r} has not delivered all that it has read from a consumer"
        )


class _ThreadFuture(concurrent.futures.Future[T]):
    """The outcome of ``source`` for threads. It tells the barrier if the program takes an error.

    ``result`` and ``exception`` avoid the ``Condition`` of the base class. The exception of a
    signal handler can leave that locked, which would stop the event loop for ever.
    """

    def __init__(self, source: "asyncio.Future[T]") -> None:
        super().__init__()
        self._source = as_delivery(source)
        self._sleepers: list[threading.Lock] = []
        self._has_ended = self._was_cancelled = False
        self.add_done_callback(_ThreadFuture._wake)  # type: ignore[arg-type]  # it gets `self`
        self._source.add_done_callback(self._copy)

    def result(self, timeout: float | None = None) -> T:
        error = self.exception(timeout)
        if error is not None:
            raise error
        return self._source.result()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        try:
            # Before the wait, because a commit may count the failure before this thread wakes.
            self._source.is_watched = True
            if not self._has_ended:
                self._wait(timeout)
            if self._was_cancelled:
                raise concurrent.futures.CancelledError
        except BaseException:
            self._source.is_watched = False
            raise
        return self._source.exception()

    def _wait(self, timeout_s: float | None) -> None:
        waiter = threading.Lock()
        waiter.acquire()
        self._sleepers.append(waiter)
        if not self._has_ended:
            waiter.acquire(timeout=-1 if timeout_s is None else max(float(timeout_s), 0))
        self._sleepers.remove(waiter)
        # `done()` is True a moment before `_wake` runs.
        if not self._has_ended and not self._source.done():
            raise TimeoutError

    def _wake(self) -> None:
        self._was_cancelled = self.cancelled()
        self._has_ended = True
        for waiter in self._sleepers.copy():
            waiter.release()

    def _copy(self, source: DeliveryFuture[T]) -> None:
        if not self.set_running_or_notify_cancel():
            return
        error = source.peek_error()
        if error is not None:
            self.set_exception(error)
        else:
            self.set_result(source.result())
