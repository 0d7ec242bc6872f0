"""The producer: appends each record exactly once and in order.

A record takes this way::

    Producer          the public calls: applies the codec, and begins a span
    ProducerEngine    encodes it, reserves space in the buffer, and chooses its partition
    PartitionSender   collects it in a batch, finds the leader, and retries
    ProduceLink       carries the batches of all partitions to one node, in send windows
    Outcomes          frees its space, and tells its future or callback, handlers and commits

A sender does not know its engine. It reports batches to ``Outcomes``, and the topic's partitions to
``Placement``, which the engine reads. A link takes batches from senders and returns their answers,
through the protocol ``Sender``.

With tracing, each call has a span, which ends with the outcome of its records. Its context is
*stamped* into their headers, so that consumers can continue the trace.
"""

import asyncio
import itertools
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from threading import get_ident
from types import TracebackType
from typing import Final, Generic

from quorumlog._base.runtime.affinity import forks
from quorumlog._base.runtime.checks import many_records, time_limit
from quorumlog._base.runtime.pacer import Pacer
from quorumlog._base.runtime.program_end import is_failure
from quorumlog._shared.handlers.outputs import current_outputs
from quorumlog.client.models import RecordMetadata, RunMetadata, SendSummary
from quorumlog.client.output_barrier import DeliveryFuture, as_delivery
from quorumlog.client.producing.accumulator import Receiver
from quorumlog.client.producing.callbacks import (
    OnDelivery,
    TracedCallback,
    end_span,
    no_callback,
    not_a_callback,
)
from quorumlog.client.producing.encoding import ValueItem, encoded_items, iterate
from quorumlog.client.producing.engine import ProducerEngine
from quorumlog.client.producing.options import ProducerOptions
from quorumlog.client.producing.partition_sender import SenderServices
from quorumlog.codec import encoded
from quorumlog.errors import OutcomeUnknown, QuorumlogError
from quorumlog.tracing import hooks
from quorumlog.types import RecordLike, V

SUBMIT_RECORDS: Final = 10_000
"""Number of records that ``send_many`` reads from its iterable at a time."""

TURN_BYTES: Final = 128 * 1024
"""``produce`` lets the event loop run after records of this size. Otherwise a program that awaits
nothing else would send nothing until the buffer is full."""


@dataclass(frozen=True, slots=True)
class AsyncSubmittedRun:
    """A chunk of records that are acknowledged or fail together. ``producer.submit_many`` returns a
    list of them.

    ``positions`` are their positions in the call. ``acknowledged`` ends with their offsets, or with
    the error.
    """

    positions: Sequence[int]
    acknowledged: "asyncio.Future[RunMetadata]"


class AsyncProducer(Generic[V]):
    """A producer for one topic, for asyncio. ``AsyncClient.producer`` returns it. Use it in one
    event loop.

    - ``send`` waits for one record. Begin with it.
    - ``send_many`` waits for the records of an iterable, and is the fastest.
    - ``produce`` buffers one record, for a high rate of single records.
    - ``submit`` and ``submit_many`` buffer records, and return futures with their offsets.

    The records of one partition are appended in the order of the calls, each exactly once, even if
    the leader changes or a response is lost. By default, a record with a key goes to partition
    ``crc32c(key) modulo partitions``. Records without a key go to one partition for a batch, then
    to the next one. The producer uses new partitions after its next acknowledgement. After a pause,
    it asks for the number of partitions before it sends a record.

    If the topic is deleted and created again, the producer continues in the new topic. Records that
    the deleted topic may have received fail with ``OutcomeUnknown``. Records for a partition that
    the new topic does not have fail with ``PartitionOutOfRange``. A producer with a fencing token
    or a topic id does not continue: every record fails with ``TopicRecreated``.

    A record that is not acknowledged within ``delivery_timeout_s`` fails with ``Unavailable`` if it
    is certainly not in the log, and with ``OutcomeUnknown`` if it may be.

    Closing the producer or its client waits for the buffered records, and raises an error if some
    are missing. If an exception leaves the ``with`` block, they get 5 s, and a ``RuntimeWarning``
    says how many were not delivered. With asyncio, close the producer or its client before the
    event loop ends.
    """

    def __init__(
        self,
        topic: str,
        services: SenderServices,
        options: ProducerOptions[V],
        on_closed: Callable[[ProducerEngine], object],
    ) -> None:
        self.topic = topic
        self._engine = ProducerEngine(topic, services, options, on_closed)
        self._codec = options.codec
        self._tracer = self._engine.tracer
        self._pacer = Pacer()
        self._turn_thread = self._turn_forks = 0
        """The caller that was checked in this turn of the event loop, see ``_begin_turn``."""
        self._turn_end_bytes = 0
        """At this size of the buffer, ``produce`` lets the event loop run."""

    async def __aenter__(self) -> "AsyncProducer[V]":
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if not is_failure(error):
            await self.close()
        elif not self._engine.services.affinity.is_unusable:
            self._engine.refuse()
            # A coroutine that is being closed must not wait. The records are still sent.
            if not isinstance(error, GeneratorExit):
                await self._engine.close_after_error()
                self._engine.services.outputs.report_losses(has_failed=True)

    async def send(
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
        if timeout_s is not None:
            timeout = asyncio.timeout(time_limit(timeout_s))
            try:
                async with timeout:
                    return await self.send(
                        value, key=key, headers=headers, partition=partition, timestamp=timestamp
                    )
            except TimeoutError:
                if not timeout.expired():
                    raise
                raise OutcomeUnknown(
                    f"the record for topic {self.topic!r} is not acknowledged after {timeout_s} s; "
                    "it may still be appended"
                ) from None
        future = await self.submit(
            value, key=key, headers=headers, partition=partition, timestamp=timestamp
        )
        as_delivery(future).is_watched = True
        try:
            return await future
        except QuorumlogError:
            with self._engine.outcomes.waiting():
                raise

    async def submit(
        self,
        value: V | None,
        *,
        key: bytes | str | None = None,
        headers: Mapping[str, bytes | str] | None = None,
        partition: int | None = None,
        timestamp: datetime | int | None = None,
    ) -> "asyncio.Future[RecordMetadata]":
        """Queue one record. Returns a future with its acknowledgement, or with an error as
        :meth:`send` raises it.

        Choose it to continue now, and await the offset of this record later. If you need no future,
        prefer ``produce``, which is faster.

        This waits for space in the buffer, and the first time for the topic's metadata.
        :meth:`flush` and :meth:`close` raise the first error, even if the program does not await
        the future.
        """
        span = None
        if self._tracer is not None:
            span = self._tracer.send(self.topic)
            headers = span.stamp(headers)
        try:
            engine, codec = self._engine, self._codec
            content = value if codec is None else encoded(codec, value)
            record = engine.ready_record(content, key, headers, partition, timestamp, 0)
            if self._turn_thread != get_ident() or self._turn_forks != forks():
                self._begin_turn()
            future: DeliveryFuture[RecordMetadata] = DeliveryFuture(loop=engine.loop)
            if record is None:
                await engine.add_waiting(content, key, headers, partition, timestamp, future)
            else:
                if (outputs := current_outputs.get()) is not None or not engine.has_shared:
                    engine.attribute(future, outputs)
                engine.add(record, key, partition, future)
        except BaseException as error:
            if span is not None:
                span.end(error)
            raise
        if span is not None:
            future.add_done_callback(partial(_end_span_of, span))
        return future

    async def produce(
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

        This waits as :meth:`submit` does, and at times lets the event loop run. If the call is
        cancelled, the record may be queued. ``on_delivery`` runs in the event loop, so it must be a
        plain function that does not block.

        The callbacks of a partition run in the order of its records, before :meth:`flush` returns.
        An exception of a callback is logged. :meth:`flush` and :meth:`close` raise the first error
        of a record, with or without a callback.

        Raises:
            RecordTooLarge, InvalidArgument, UnknownTopic, PartitionOutOfRange, Closed: nothing was
                queued, and ``on_delivery`` is not called.
        """
        if on_delivery is None:
            on_delivery = no_callback
        elif not callable(on_delivery):
            raise not_a_callback(on_delivery)
        engine, codec = self._engine, self._codec
        if self._tracer is not None:
            span = self._tracer.send(self.topic)
            traced = TracedCallback(span, on_delivery)
            try:
                content = value if codec is None else encoded(codec, value)
                headers = span.stamp(headers)
                await engine.add_waiting(content, key, headers, partition, timestamp, traced)
            except BaseException as error:
                traced.end_span(error)
                raise
            await self._pacer.pace()  # with spans, `TURN_BYTES` would take too long
            return
        content = value if codec is None else encoded(codec, value)
        is_checked = self._turn_thread == get_ident() and self._turn_forks == forks()
        if not (
            engine.placement.usual_batch is not None
            and is_checked
            and partition is None
            and timestamp is None
            and engine.add_to_usual_batch(content, key, headers, on_delivery)
        ):
            record = engine.ready_record(content, key, headers, partition, timestamp, 0)
            if record is None:
                await engine.add_waiting(content, key, headers, partition, timestamp, on_delivery)
                return
            if not is_checked:
                self._begin_turn()
            receiver: Receiver = on_delivery
            if (outputs := current_outputs.get()) is not None or not engine.has_shared:
                receiver = engine.attribute(on_delivery, outputs)
            engine.add(record, key, partition, receiver)
        if engine.buffer.size_bytes >= self._turn_end_bytes:
            await asyncio.sleep(0)  # the senders take the batches

    async def submit_many(
        self, records: Sequence[RecordLike | ValueItem[V]], *, partition: int | None = None
    ) -> list[AsyncSubmittedRun]:
        """Queue many records (values, ``(key, value)`` or ``RecordData``). Returns one future for
        each chunk of them.

        Prefer ``send_many``, unless you need the offset or the error of each record, or must
        continue before they are committed.

        This waits for space in the buffer, but not for acknowledgements. If a record is invalid,
        for example too large, none is queued. All of ``records`` is encoded at once, so pass at
        most some MiB per call.
        """
        records = many_records(records)
        return [run async for run in self._submit_runs(records, partition=partition)]

    async def _submit_runs(
        self, records: Sequence[RecordLike | ValueItem[V]], *, partition: int | None = None
    ) -> AsyncIterator[AsyncSubmittedRun]:
        """Like :meth:`submit_many`, but yield each chunk when it is queued. So a caller that is
        interrupted knows which records are queued."""
        span = hooks.NO_SPAN if self._tracer is None else self._tracer.send(self.topic)
        parts = _SpanParts(span)
        failure = None
        try:
            items = span.stamp_all(encoded_items(self._codec, records))
            async for chunk in self._engine.add_many(items, partition):
                if self._tracer is not None:
                    parts.add(chunk.future)
                yield AsyncSubmittedRun(chunk.positions, chunk.future)
        except (Exception, asyncio.CancelledError) as error:
            failure = error
            raise
        finally:
            parts.end_one(failure)

    async def send_many(
        self, records: Iterable[RecordLike | ValueItem[V]], *, partition: int | None = None
    ) -> SendSummary:
        """Append many records and wait until all are committed.

        Choose it whenever you have a list or a generator: it is the fastest way. Each item is a
        value, ``(key, value)`` or a ``RecordData``. The call is not atomic. For the offset of each
        record, use ``submit_many``.

        ``records`` is read in steps of 10,000, as fast as they can be sent. After an error, no
        further records are read, and the error is raised when every record that was sent is
        acknowledged or has failed. Records of concurrent calls can come between two steps.
        """
        bulk = BulkSend(self, partition)
        remaining = iterate(many_records(records))
        while not bulk.failed and (some := list(itertools.islice(remaining, SUBMIT_RECORDS))):
            await bulk.add(some)
        return await bulk.finish()

    async def flush(self, *, timeout_s: float | None = None) -> None:
        """Wait until the records of all earlier calls are acknowledged or have failed.

        Raises:
            TimedOut: ``timeout_s`` has passed. The records are still being sent.
            QuorumlogError: the first failure since the last flush that no ``send`` has raised.
        """
        await self._engine.settle(time_limit(timeout_s))
        try:
            self._engine.outcomes.raise_unreported()
        except QuorumlogError:
            self._engine.outcomes.note_flush_raised()
            raise

    async def close(self) -> None:
        """Flush, and accept no further records. Takes at most the delivery timeout. Can be called
        again. If the call is interrupted, the records are still being sent.

        After the ``stop`` of a consumer or queue, the closes of its client share 25 s. This then
        raises ``OutcomeUnknown``, and the records are sent until the client is closed.
        """
        await self._engine.close()

    def abort(self) -> None:
        """Fail all unacknowledged records without waiting, and accept no further ones."""
        self._engine.abort()

    @property
    def buffered_bytes(self) -> int:
        """The size of the records that are not acknowledged yet."""
        return self._engine.buffer.size_bytes

    def _begin_turn(self) -> None:
        """Raise WrongContext unless the caller runs in the producer's event loop. Until that loop
        runs something else, so do the thread's next calls. They skip this check, because
        ``get_running_loop`` makes a system call in Python 3.11."""
        engine = self._engine
        engine.check_loop()
        self._turn_thread = get_ident()
        self._turn_forks = forks()
        self._turn_end_bytes = engine.buffer.size_bytes + TURN_BYTES
        engine.loop.call_soon(self._end_turn)

    def _end_turn(self) -> None:
        self._turn_thread = 0


class BulkSend(Generic[V]):
    """One ``send_many`` call: :meth:`add` its records in several parts, then :meth:`finish`."""

    def __init__(self, producer: AsyncProducer[V], partition: int | None) -> None:
        self._producer = producer
        self._partition = partition
        self._pending: deque[asyncio.Future[RunMetadata]] = deque()
        self._record_count = 0
        self._last_offsets: dict[int, int | None] = {}
        self._error: QuorumlogError | None = None

    @property
    def failed(self) -> bool:
        """Whether a record has failed. The caller then adds no further ones."""
        return self._error is not None

    async def add(self, records: Sequence[RecordLike | ValueItem[V]]) -> None:
        """Queue ``records``, waiting for space in the buffer. Raises what ``submit_many`` does."""
        async for chunk in self._producer._submit_runs(records, partition=self._partition):
            as_delivery(chunk.acknowledged).is_watched = True
            self._pending.append(chunk.acknowledged)
        while self._pending and self._pending[0].done():
            self._take(self._pending.popleft())
        # submit_many may return without waiting, but responses must be read in between.
        await asyncio.sleep(0)

    async def finish(self) -> SendSummary:
        """Wait for the acknowledgements of all added records. Raises the first error."""
        with self._producer._engine.outcomes.waiting():
            if self._pending:
                await asyncio.wait(self._pending)
            for future in self._pending:
                self._take(future)
            self._pending.clear()
            if self._error is not None:
                raise self._error
        return SendSummary(self._record_count, self._last_offsets)

    def _take(self, future: "asyncio.Future[RunMetadata]") -> None:
        error = future.exception()
        if error is None:
            chunk = future.result()
            self._record_count += chunk.record_count
            self._last_offsets[chunk.partition] = chunk.last_offset
        elif isinstance(error, QuorumlogError):
            self._error = self._error or error
        else:
            raise error


class _SpanParts:
    """Ends a span with the first error, when its call and each of its chunks have ended."""

    def __init__(self, span: hooks.Span) -> None:
        self._span = span
        self._unfinished = 1
        self._error: BaseException | None = None

    def add(self, future: DeliveryFuture[RunMetadata]) -> None:
        self._unfinished += 1
        future.add_done_callback(lambda done: self.end_one(done.peek_error()))

    def end_one(self, error: BaseException | None) -> None:
        self._unfinished -= 1
        self._error = self._error or error
        if not self._unfinished:
            self._span.end(self._error)


def _end_span_of(span: hooks.Span, future: DeliveryFuture[RecordMetadata]) -> None:
    end_span(span, future.peek_error() or future.result())
