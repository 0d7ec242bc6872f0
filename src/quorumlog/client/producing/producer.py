"""The producer: appends each record exactly once and in order.

A record takes this way::

    Producer          encodes it, reserves space in the buffer, and chooses its partition
    PartitionSender   collects it in a batch, finds the leader, and retries
    ProduceLink       carries the batches of all partitions to one node, in send windows

The *layout* is the id of the topic and its number of partitions. A single record has a fast path
without any ``await`` (``_ready_record``, ``_add``), which ``produce`` shortens to
``_add_to_usual_batch`` in a loop. If the layout is unknown or stale, or the buffer is full, a
record takes ``_add_waiting``, and so do all records after it (``buffer.py``). Many records at once
are encoded in *chunks*, which share one future.

With tracing, each call has a span, which ends with the outcome of its records. Its context is
*stamped* into their headers, so that consumers can continue the trace.
"""

import asyncio
import itertools
import sys
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from threading import get_ident
from types import TracebackType
from typing import Any, Final, Generic, Protocol

from quorumlog._base.runtime.affinity import forks
from quorumlog._base.runtime.checks import many_records, time_limit, whole_number
from quorumlog._base.runtime.pacer import Pacer
from quorumlog._base.scalars import argument, as_bytes
from quorumlog._released.former_names import KeepsFormerNames
from quorumlog._shared.handlers.outputs import HandlerOutputs, Output, current_outputs
from quorumlog._shared.handlers.strays import Target
from quorumlog.client.client_state import checked_token
from quorumlog.client.defaults import (
    DEFAULT_BATCH_BYTES,
    DEFAULT_BUFFER_BYTES,
    DEFAULT_DELIVERY_TIMEOUT_S,
    LAST_DELIVERY_S,
)
from quorumlog.client.models import RecordMetadata, RunMetadata, SendSummary
from quorumlog.client.output_barrier import DeliveryFuture, Failure, Losses, as_delivery
from quorumlog.client.producing.accumulator import ProducerBatch, Receiver
from quorumlog.client.producing.buffer import Buffer
from quorumlog.client.producing.callbacks import (
    CallbackOutput,
    DueCallbacks,
    OnDelivery,
    TracedCallback,
    end_span,
    is_unwatched,
    no_callback,
    not_a_callback,
)
from quorumlog.client.producing.encoding import (
    Chunk,
    ValueItem,
    encode_within_limit,
    encoded_items,
    has_event_times,
    iterate,
    key_of,
    split_chunks,
)
from quorumlog.client.producing.identities import Identities
from quorumlog.client.producing.partition_sender import PartitionSender, SenderServices
from quorumlog.client.producing.partitioner import PARTITIONERS, StickyPartitioner
from quorumlog.client.producing.unclosed import warn_of_dropped, watch
from quorumlog.client.routing.routes import LAYOUT_AGE_S, TopicLayout
from quorumlog.codec import Codec, encoded
from quorumlog.errors import (
    Closed,
    InvalidArgument,
    OutcomeUnknown,
    PartitionOutOfRange,
    QuorumlogError,
    RecordTooLarge,
    TimedOut,
)
from quorumlog.log.format.compression import CODECS, DEFAULT_LEVEL, check_level, require_codec
from quorumlog.log.format.records import encode_fields
from quorumlog.protocol.topic_id import TopicId, is_newer, parse_topic_id
from quorumlog.tracing import hooks
from quorumlog.types import MAX_BATCH_BYTES, MAX_RECORD_BYTES, RecordLike, V, subclassable

LAYOUT_WAIT_S: Final = 1.0
"""A record waits at most this long for the number of partitions, if no node responds."""

SUBMIT_RECORDS: Final = 10_000
"""Number of records that ``send_many`` reads from its iterable at a time."""

TURN_BYTES: Final = 128 * 1024
"""``produce`` lets the event loop run after records of this size. Otherwise a program that awaits
nothing else would send nothing until the buffer is full."""

_THROTTLED_BATCH_BYTES: Final = 64 * 1024
_THROTTLED_S: Final = 10.0
"""For this time after a quota has held a batch, new ones are small. The quota limits throughput
anyway, and each large batch would delay the requests of other clients for milliseconds."""


@dataclass(frozen=True, slots=True)
class ProducerOptions(Generic[V]):
    """The options of ``AsyncClient.producer``.

    Attributes:
        batch_bytes: maximum size of a batch, 1 byte to 4 MiB. Larger batches increase throughput
            and memory.
        buffer_bytes: maximum size of all encoded records that are not acknowledged. Sending waits
            when the buffer is full.
        delivery_timeout_s: time after which an unacknowledged record fails, without the time for
            which a quota holds it.
        compression: ``zstd`` or None. A batch that would not get smaller is sent uncompressed. The
            nodes and all consumers need the library too.
        compression_level: 1 (fastest) to 22 (smallest). Compression blocks the event loop: for a
            batch of 1 MiB, 3 to 7 ms at level 3, about 50 ms at 9, nearly a second at 19.
        fencing_token: token of the lock under which this producer writes, 1 to 2^63 - 1. Once a
            partition has a newer token, every record fails with ``StaleFencingToken``. Records that
            were sent before and have no response fail with ``OutcomeUnknown``, which has that error
            as its cause. The token is valid only in the topic that accepts the producer's first
            record.
        topic_id: write only to the topic with this id.
        codec: encodes values. None: values are bytes.
        partitioner: the hash of keys, ``crc32c`` or ``murmur2``.
    """

    batch_bytes: int = DEFAULT_BATCH_BYTES
    buffer_bytes: int = DEFAULT_BUFFER_BYTES
    delivery_timeout_s: float = DEFAULT_DELIVERY_TIMEOUT_S
    compression: str | None = None
    compression_level: int = DEFAULT_LEVEL
    fencing_token: int | None = None
    topic_id: str | None = None
    codec: Codec[V] | None = None
    partitioner: str = "crc32c"

    def __post_init__(self) -> None:
        if not 1 <= self.batch_bytes <= MAX_BATCH_BYTES:
            raise InvalidArgument(
                f"batch_bytes must be 1 to {MAX_BATCH_BYTES}, not {self.batch_bytes}"
            )
        if self.buffer_bytes < self.batch_bytes:
            raise InvalidArgument(
                f"buffer_bytes must be at least batch_bytes ({self.batch_bytes}), not "
                f"{self.buffer_bytes}"
            )
        if not self.delivery_timeout_s > 0:
            raise InvalidArgument(
                f"delivery_timeout_s must be greater than 0, not {self.delivery_timeout_s}"
            )
        if self.fencing_token is not None:
            checked_token(self.fencing_token)
        if not isinstance(self.partitioner, str) or self.partitioner not in PARTITIONERS:
            raise InvalidArgument(
                f"partitioner must be {' or '.join(PARTITIONERS)}, not {self.partitioner!r}"
            )
        check_level(self.compression_level)
        if self.compression is not None:
            if self.compression not in CODECS:
                raise InvalidArgument(
                    f"compression must be {', '.join(CODECS)} or None, not {self.compression!r}"
                )
            require_codec(CODECS[self.compression])


@subclassable
@dataclass(frozen=True, slots=True)
class SubmittedRun:
    """A chunk of records that are acknowledged or fail together. ``producer.submit_many`` returns a
    list of them.

    ``positions`` are their positions in the call. ``acknowledged`` ends with their offsets, or with
    the error.
    """

    positions: Sequence[int]
    acknowledged: "asyncio.Future[RunMetadata]"


class Inbox(Protocol):
    """Records that threads have left for the event loop."""

    @property
    def record_count(self) -> int: ...

    def empty(self) -> None:
        """Add them to the batches of the producer."""
        ...


class Producer(KeepsFormerNames, Generic[V]):
    """A producer for one topic, for asyncio. ``AsyncClient.producer`` returns it. Use it in one
    event loop. In annotations, prefer the name ``AsyncProducer`` to ``Producer``.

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

    If an exception leaves the producer's ``with`` block, or the client is closed first, the
    buffered records get 5 s. A ``RuntimeWarning`` says how many were not delivered. With asyncio,
    close the producer or its client before the event loop ends.
    """

    _former_names = (
        "submit_runs",
        "bound_to",
        "update_layout",
        "acknowledged",
        "released",
        "sealed",
        "failed",
        "waiting",
        "unacknowledged_records",
    )

    def __init__(
        self,
        topic: str,
        services: SenderServices,
        options: ProducerOptions[V],
        on_closed: "Callable[[Producer[V]], None]",
    ) -> None:
        self.topic = topic
        self._on_closed = on_closed
        self._services = services
        self._options = options
        self._batch_bytes = options.batch_bytes
        self._limit_bytes: int | None = None
        """Of a dead letter, to which the limit of the nodes does not apply."""
        self._throttle_timer: asyncio.TimerHandle | None = None
        self._layout: TopicLayout | None = None
        self._partition_count = 1
        self._usual_batch: ProducerBatch | None = None
        """A batch for the records that need no choice of a partition: those without a key, and all
        in a topic with one partition. It may be sealed by now."""
        self._is_confirmed = False
        """Whether a node has confirmed the number of partitions since the timer was set."""
        self._is_stale = False
        """Whether the number of partitions is too old to choose the partition of a key."""
        self._layout_timer: asyncio.TimerHandle | None = None
        self._bound_to = parse_topic_id(options.topic_id)
        self._senders: dict[int, PartitionSender] = {}
        self._partition_of_key = PARTITIONERS[options.partitioner]
        self._sticky = StickyPartitioner(services.rng)
        self._buffer = Buffer(options.buffer_bytes)
        self._losses = Losses()
        """Since the last flush."""
        self._unreported: QuorumlogError | None = None
        """The first failure that no call has raised yet. ``flush`` raises it."""
        self._closed = False
        self._callbacks = DueCallbacks()
        self._identities = Identities(services.new_identity, services.tasks)
        self._loop: asyncio.AbstractEventLoop
        self._turn_thread = self._turn_forks = 0
        """The caller that was checked in this turn of the event loop, see ``_begin_turn``."""
        self._turn_end_bytes = 0
        """At this size of the buffer, ``produce`` lets the event loop run."""
        self._inbox: Inbox | None = None
        self._tracer = None if hooks.tracer is hooks.NO_TRACER else hooks.tracer
        """None without tracing, which spares each record the calls of an empty span."""
        self._pacer = Pacer()
        self._handler_outputs: dict[asyncio.Future[Any], _FutureOutput] = {}
        """The unacknowledged records with futures that handlers have produced."""
        self._target = Target(topic, options.fencing_token)
        self._has_strays = False

    def __del__(self) -> None:
        # A running event loop refers to a producer that has records, so this one's has ended.
        if sys.is_finalizing() or not getattr(self, "_senders", None):
            return
        if self._buffer.size_bytes and not self._services.affinity.was_forked:
            warn_of_dropped(self)

    async def __aenter__(self) -> "Producer[V]":
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if error is None:
            await self.close()
        elif not self._services.affinity.is_unusable:
            self._refuse()
            # A coroutine that is being closed must not wait. The records are still sent.
            if not isinstance(error, GeneratorExit):
                await self._close_after_error()
                self._services.outputs.warn_of_losses(may_raise=False)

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
            with self._waiting():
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
            codec = self._options.codec
            content = value if codec is None else encoded(codec, value)
            record = self._ready_record(content, key, headers, partition, timestamp, 0)
            if self._turn_thread != get_ident() or self._turn_forks != forks():
                self._begin_turn()
            future: DeliveryFuture[RecordMetadata] = DeliveryFuture(loop=self._loop)
            if record is None:
                await self._add_waiting(content, key, headers, partition, timestamp, future)
            else:
                self._buffer.size_bytes += len(record)
                if (outputs := current_outputs.get()) is not None:
                    self._attribute(future, outputs)
                else:
                    self._has_strays = True
                self._add(record, key, partition, future)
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
        codec = self._options.codec
        if self._tracer is not None:
            span = self._tracer.send(self.topic)
            traced = TracedCallback(span, on_delivery)
            try:
                content = value if codec is None else encoded(codec, value)
                headers = span.stamp(headers)
                await self._add_waiting(content, key, headers, partition, timestamp, traced)
            except BaseException as error:
                traced.end_span(error)
                raise
            await self._pacer.pace()  # with spans, `TURN_BYTES` would take too long
            return
        content = value if codec is None else encoded(codec, value)
        may_follow = self._usual_batch is not None and partition is None and timestamp is None
        if not (may_follow and self._add_to_usual_batch(content, key, headers, on_delivery)):
            record = self._ready_record(content, key, headers, partition, timestamp, 0)
            if record is None:
                await self._add_waiting(content, key, headers, partition, timestamp, on_delivery)
                return
            if self._turn_thread != get_ident() or self._turn_forks != forks():
                self._begin_turn()
            self._buffer.size_bytes += len(record)
            if (outputs := current_outputs.get()) is not None:
                self._add(record, key, partition, self._attribute(on_delivery, outputs))
            else:
                self._has_strays = True
                self._add(record, key, partition, on_delivery)
        if self._buffer.size_bytes >= self._turn_end_bytes:
            await asyncio.sleep(0)  # the senders take the batches

    async def submit_many(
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
        records = many_records(records, self._options.codec)
        return [run async for run in self._submit_runs(records, partition=partition)]

    async def _submit_runs(
        self, records: Sequence[RecordLike | ValueItem[V]], *, partition: int | None = None
    ) -> AsyncIterator[SubmittedRun]:
        """Like :meth:`submit_many`, but yield each chunk when it is queued. So a caller that is
        interrupted knows which records are queued."""
        span = hooks.NO_SPAN if self._tracer is None else self._tracer.send(self.topic)
        parts = _SpanParts(span)
        failure = None
        try:
            items = span.stamp_all(encoded_items(self._options.codec, records))
            async for run in self._submit_encoded(items, partition):
                if self._tracer is not None:
                    parts.add(as_delivery(run.acknowledged))
                yield run
        except (Exception, asyncio.CancelledError) as error:
            failure = error
            raise
        finally:
            parts.end_one(failure)

    async def _submit_encoded(
        self, items: Sequence[RecordLike], partition: int | None
    ) -> AsyncIterator[SubmittedRun]:
        self._services.affinity.check_loop(asyncio.get_running_loop())
        queued: list[SubmittedRun] = []
        outputs = current_outputs.get()

        def add(chosen: int | None, chunk: Chunk) -> None:
            # The partition for records without a key moves on as batches fill up.
            target = self._sticky.current(self._partition_count) if chosen is None else chosen
            future = self._sender(target).add_chunk(chunk.body, len(chunk.positions))
            self._attribute(future, outputs)
            queued.append(SubmittedRun(chunk.positions, future))

        with self._buffer.place() as place:
            chunks = await self._chunks(items, partition)
            for number, (chosen, chunk) in enumerate(chunks, 1):
                try:
                    await self._buffer.admit(
                        place,
                        len(chunk.body),
                        partial(add, chosen, chunk),
                        is_last=number == len(chunks),
                    )
                except asyncio.CancelledError:
                    if queued:
                        yield queued.pop()
                    raise
                yield queued.pop()

    async def _chunks(
        self, items: Sequence[RecordLike], partition: int | None
    ) -> list[tuple[int | None, Chunk]]:
        """Encode ``items``. Returns each chunk with its partition; None means any."""
        await self._prepare(partition)
        if not self._services.routes.keeps_event_times and has_event_times(items):
            self._services.routes.warn_of_event_times(self.topic)
        groups = self._grouped(items, partition)

        def encode(max_record_bytes: int) -> list[tuple[int | None, Chunk]]:
            return [
                (chosen, chunk)
                for chosen, some, positions in groups
                for chunk in split_chunks(some, positions, self._batch_bytes, max_record_bytes)
            ]

        return await encode_within_limit(self._services.routes, self.topic, encode)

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
        remaining = iterate(many_records(records, self._options.codec))
        while not bulk.failed and (some := list(itertools.islice(remaining, SUBMIT_RECORDS))):
            await bulk.add(some)
        return await bulk.finish()

    async def flush(self, *, timeout_s: float | None = None) -> None:
        """Wait until the records of all earlier calls are acknowledged or have failed.

        Raises:
            TimedOut: ``timeout_s`` has passed. The records are still being sent.
            QuorumlogError: the first failure since the last flush that no ``send`` has raised.
        """
        timeout_s = time_limit(timeout_s)
        await self._settle(timeout_s)
        try:
            self._raise_unreported()
        except QuorumlogError:
            self._services.outputs.note_flushed(self)
            if (outputs := current_outputs.get()) is not None:
                outputs.note_raised(self)
                if outputs.watch is not None:
                    self._services.outputs.strays.note_raised(self, outputs.watch)
            raise

    async def close(self) -> None:
        """Flush, and accept no further records. Takes at most the delivery timeout. Can be called
        again. If the call is interrupted, the records are still being sent.

        After the ``stop`` of a consumer or queue, the closes of its client share 25 s. This then
        raises ``OutcomeUnknown``, and the records are sent until the client is closed.
        """
        self._services.affinity.check_loop(asyncio.get_running_loop())
        self._refuse()
        try:
            async with self._services.outputs.shutdown.limit():
                await self._settle(None)
        except TimeoutError:
            if report := self._take_loss_report("the time after the stop ran out"):
                raise OutcomeUnknown(report) from None
        try:
            self._raise_unreported()
        finally:
            self.abort()

    def abort(self) -> None:
        """Fail all unacknowledged records without waiting, and accept no further ones."""
        if self._services.affinity.is_unusable:
            # Its timers and futures belong to another process, or to a closed event loop.
            return
        self._refuse()
        for timer in (self._layout_timer, self._throttle_timer):
            if timer is not None:
                timer.cancel()
        for sender in self._senders.values():
            sender.abort()
        self._senders.clear()
        self._losses.reset()
        self._on_closed(self)

    # -------------------------------------------------------------- for other parts of the client

    @contextmanager
    def _waiting(self) -> Iterator[None]:
        # Surrounds a call of the program that waits for acknowledgements. If the call raises an
        # error, `flush` does not raise it again.
        try:
            yield
        except QuorumlogError as error:
            if error is self._unreported:
                self._unreported = None
            raise

    @property
    def buffered_bytes(self) -> int:
        """The size of the records that are not acknowledged yet."""
        return self._buffer.size_bytes

    def _send_now(self) -> "list[asyncio.Future[None]]":
        """Send the accepted records. Returns futures that end when all of them have an outcome."""
        if self._inbox is not None and not self._closed:
            self._inbox.empty()
        if not self._buffer.size_bytes:
            return []
        return [sender.send_now() for sender in self._senders.values() if not sender.empty]

    def _has_unawaited(self) -> bool:
        """Whether an unacknowledged record has no call, such as ``send``, that waits for it."""
        return any(
            batch.callbacks or not all(future.is_watched for future in batch.futures())
            for sender in self._senders.values()
            for batch in sender.queue.batches
        )

    async def _settle(self, timeout_s: float | None) -> None:
        """Wait for the outcomes of the records of all earlier calls. Raises TimedOut."""
        self._services.affinity.check_loop(asyncio.get_running_loop())
        try:
            async with asyncio.timeout(timeout_s):
                await self._buffer.wait_for_line()
                if pending := self._send_now():
                    await asyncio.wait(pending)
        except TimeoutError:
            raise TimedOut(
                f"records for topic {self.topic!r} are not acknowledged after {timeout_s:g} s; "
                "they are still being sent"
            ) from None
        self._callbacks.run()

    async def _deliver(self) -> None:
        """Give the records their last chance."""
        with suppress(TimedOut, TimeoutError):
            async with self._services.outputs.shutdown.limit():
                await self._settle(LAST_DELIVERY_S)

    async def _close_dropped(self) -> None:
        """Deliver the records, and close. After a loss, stay for the client to report it."""
        await self._settle(None)
        if not self._is_unfinished:
            self.abort()

    async def _close_after_error(self) -> None:
        """Close without raising the error of a record, which would hide the program's error."""
        self._refuse()
        await self._deliver()
        self._give_up("the producer was closed")

    def _give_up(self, moment: str) -> None:
        """Abort, and leave a report of the losses for the thread of the program."""
        if report := self._take_loss_report(moment):
            self._services.outputs.reports.append(report)
        self.abort()

    @property
    def _is_unfinished(self) -> bool:
        """Whether there may be records to deliver or to report. Any thread may read this."""
        in_inbox = self._inbox is not None and self._inbox.record_count > 0
        return in_inbox or self._buffer.size_bytes > 0 or not self._losses.is_empty

    def _take_loss_report(self, moment: str) -> str | None:
        """Describe the records that are not delivered, unless the program knows of them."""
        unacknowledged, failed = self._unacknowledged_records(), self._losses.lost_count
        causes = []
        if unacknowledged:
            causes.append(f"{unacknowledged} had no acknowledgement when {moment}")
        if failed:
            error = self._losses.last_error
            causes.append(f"{failed} failed with {type(error).__name__}: {error}")
        self._losses.reset()
        if not causes:
            return None
        count = unacknowledged + failed
        records = "1 record" if count == 1 else f"{count} records"
        return f"{records} for topic {self.topic!r} may be lost: {', and '.join(causes)}"

    def _unacknowledged_records(self) -> int:
        """Return their number, without those whose `send` waits or has raised an exception."""
        count = 0 if self._inbox is None or self._closed else self._inbox.record_count
        for sender in list(self._senders.values()):
            for batch in sender.queue.batches:
                count += batch.record_count
                for future, record_count in batch.futures().items():
                    if future.is_watched:
                        count -= record_count
        return count

    # ------------------------------------------------------------------------------ SenderOwner

    def _throttled(self) -> None:
        self._batch_bytes = min(self._options.batch_bytes, _THROTTLED_BATCH_BYTES)
        if self._throttle_timer is not None:
            self._throttle_timer.cancel()
        self._throttle_timer = self._loop.call_later(_THROTTLED_S, self._end_throttle)

    def _end_throttle(self) -> None:
        self._batch_bytes = self._options.batch_bytes

    def _update_layout(self, topic_id: TopicId, partitions: int) -> None:
        self._is_confirmed = True
        known = self._layout
        if known is not None and known.id == topic_id:
            # Partitions are only ever added: a node that knows fewer is behind.
            is_news = partitions > known.partitions
        else:
            is_news = known is None or not is_newer(known.id, topic_id)
        if is_news:
            self._layout = TopicLayout(topic_id, partitions)
            self._partition_count = partitions
            self._usual_batch = None

    def _acknowledged(self, topic_id: TopicId) -> None:
        if self._options.fencing_token is not None and not self._bound_to:
            self._bound_to = topic_id

    def _released(self, size_bytes: int) -> None:
        buffer = self._buffer
        buffer.size_bytes -= size_bytes
        self._usual_batch = None  # which would keep the memory of a finished batch
        if buffer.line:
            buffer.note_space()
        if self._closed and not buffer.size_bytes:
            self._loop.call_soon(self._end_if_finished)

    def _sealed(self, partition: int) -> None:
        if partition == self._sticky.partition:
            self._sticky.move_on(self._partition_count)

    def _failed(self, error: QuorumlogError) -> None:
        if self._unreported is None:
            self._unreported = error

    def _batch_stored(self, partition: int, batch: ProducerBatch) -> None:
        self._services.outputs.strays.note_stored(self, partition)
        if self._handler_outputs:
            for future in batch.futures():
                if (output := self._handler_outputs.pop(future, None)) is not None:
                    output.end(None)

    def _batch_failed(self, partition: int, batch: ProducerBatch, error: QuorumlogError) -> None:
        self._failed(error)
        outputs = self._services.outputs
        if without_callback := sum(map(is_unwatched, batch.callbacks.values())):
            self._losses.note_lost(without_callback, error)
            outputs.note_lost(without_callback, error, self)
        if with_callback := len(batch.callbacks) - without_callback:
            outputs.called_back.note_lost(with_callback, error, self)
        strays: list[Output] = []
        if any(is_unwatched(it) and not isinstance(it, Output) for it in batch.callbacks.values()):
            strays.append(Output(self))
            strays[0].end(error)
        for future, record_count in batch.futures().items():
            failure = None
            if not future.is_watched:
                failure = Failure(future, record_count, error, self)
                self._losses.note_failed(failure)
                outputs.note_failed(failure)
            else:
                future.peek_error()  # asyncio would log it after an interrupted `send_many`
            if (output := self._handler_outputs.pop(future, None)) is None:
                output = _FutureOutput(self)
                strays.append(output)
            output.failure = failure
            output.end(error)
        outputs.strays.note_failed(self, partition, strays)

    # ------------------------------------------------------------------------------ inside

    def _refuse(self) -> None:
        """Accept no further records, and fail the calls that wait for space."""
        was_closed, self._closed = self._closed, True
        if self._inbox is not None and not was_closed:
            self._inbox.empty()
        self._buffer.close()

    def _end_if_finished(self) -> None:
        """Complete a close that was interrupted. With losses, that is left to the client."""
        if not self._is_unfinished:
            self.abort()

    def _raise_unreported(self) -> None:
        error, self._unreported = self._unreported, None
        # A `send` may have taken the first error, while other records have failed unnoticed.
        error = error or self._losses.last_error
        self._losses.reset()
        if error is not None:
            raise error

    def _begin_turn(self) -> None:
        """Raise WrongContext unless the caller runs in the producer's event loop. Until that loop
        runs something else, so do the thread's next calls. They skip this check, because
        ``get_running_loop`` makes a system call in Python 3.11."""
        loop = asyncio.get_running_loop()
        self._services.affinity.check_loop(loop)
        self._loop = loop
        self._turn_thread = get_ident()
        self._turn_forks = forks()
        self._turn_end_bytes = self._buffer.size_bytes + TURN_BYTES
        loop.call_soon(self._end_turn)

    def _end_turn(self) -> None:
        self._turn_thread = 0

    def _add_to_usual_batch(
        self,
        content: object,
        key: bytes | str | None,
        headers: Mapping[str, bytes | str] | None,
        on_delivery: OnDelivery,
    ) -> bool:
        """Add a record to the batch of the previous one, if nothing has to be decided. Returns
        whether it did. :meth:`_ready_record` and :meth:`_add` would do the same, but slower."""
        batch, buffer = self._usual_batch, self._buffer
        if batch is None or buffer.line or self._closed or self._is_stale:
            return False
        if self._turn_thread != get_ident() or self._turn_forks != forks():
            return False
        if (key is not None and self._partition_count > 1) or current_outputs.get() is not None:
            return False
        try:
            record = encode_fields(content, key, headers)
        except RecordTooLarge:
            return False
        size_bytes = len(record)
        if batch.body or buffer.size_bytes + size_bytes > buffer.limit_bytes:
            return False
        # Counted first: if a signal handler raises, `flush` must not take the buffer for empty.
        buffer.size_bytes += size_bytes
        self._has_strays = True
        if batch.add_record(record, on_delivery):
            return True
        buffer.size_bytes -= size_bytes
        return False

    def _ready_record(
        self,
        content: object,
        key: bytes | str | None,
        headers: Mapping[str, bytes | str] | None,
        partition: int | None,
        timestamp: datetime | int | None,
        other_bytes: int,
    ) -> bytes | None:
        """Return the encoded record if it can be added without waiting, after ``other_bytes`` that
        the buffer does not count yet. Otherwise use :meth:`_add_waiting`. Any thread may call this.
        """
        layout = self._layout
        buffer = self._buffer
        if layout is None or self._closed or buffer.line:
            return None
        if partition is None:
            if self._is_stale:
                return None
        elif type(partition) is not int or not 0 <= partition < layout.partitions:
            return None
        try:
            record = encode_fields(content, key, headers, MAX_RECORD_BYTES, timestamp)
        except RecordTooLarge:
            return None
        if buffer.size_bytes + other_bytes + len(record) > buffer.limit_bytes:
            return None
        if timestamp is not None:
            self._services.routes.warn_of_event_times(self.topic)
        return record

    async def _add_waiting(
        self,
        content: object,
        key: bytes | str | None,
        headers: Mapping[str, bytes | str] | None,
        partition: int | None,
        timestamp: datetime | int | None,
        receiver: Receiver,
    ) -> None:
        """Add a record after waiting for the limit of its size, the layout and the buffer."""
        routes = self._services.routes
        loop = asyncio.get_running_loop()
        self._services.affinity.check_loop(loop)
        self._loop = loop
        key = None if key is None else as_bytes("a key", key)
        partition = argument(partition)
        encode = partial(encode_fields, content, key, headers, timestamp=timestamp)
        with self._buffer.place() as place:
            if self._limit_bytes is None:
                record = await encode_within_limit(routes, self.topic, encode)
            else:
                record = encode(self._limit_bytes)
            await self._prepare(partition, has_key=key is not None)
            if timestamp is not None:
                routes.warn_of_event_times(self.topic)
            outputs = current_outputs.get()  # the buffer calls `add` in any context

            def add() -> None:
                self._add(record, key, partition, self._attribute(receiver, outputs))

            await self._buffer.admit(place, len(record), add)

    def _attribute(
        self, receiver: DeliveryFuture[Any] | OnDelivery, outputs: HandlerOutputs | None
    ) -> Receiver:
        """Make accepted records outputs of their handler, if any. Returns the receiver to use."""
        if outputs is None or not outputs.is_open:
            self._has_strays = True
            return receiver
        if callable(receiver):
            callback = CallbackOutput(self, receiver)
            outputs.add(callback)
            return callback
        output = _FutureOutput(self)
        self._handler_outputs[receiver] = output
        outputs.add(output)
        return receiver

    def _add(
        self, record: bytes, key: bytes | str | None, partition: int | None, receiver: Receiver
    ) -> None:
        """Add a record that the buffer counts already."""
        is_usual = False
        if partition is None:
            count = self._partition_count
            is_usual = key is None or count == 1
            if key is None:
                partition = self._sticky.current(count)
            else:
                partition = 0 if count == 1 else self._partition_of_key(key, count)
        try:
            sender = self._senders[partition]
        except KeyError:
            sender = self._sender(partition)
        batch = sender.queue.open
        if batch is None or not batch.add_record(record, receiver):
            sender.begin_batch().add_record(record, receiver)
        elif is_usual:
            self._usual_batch = batch

    async def _prepare(self, partition: int | None, has_key: bool = True) -> None:
        """Check that the producer is open and that ``partition`` exists; get the topic's layout."""
        if partition is not None:
            partition = whole_number("partition", partition)
        if self._closed:
            raise Closed("this producer is closed")
        if self._layout is None:
            layout = self._services.routes.recent_layout(self.topic, LAYOUT_AGE_S)
            self._confirm(
                layout
                or await self._services.leader_calls.identify(
                    self.topic, self._options.delivery_timeout_s
                )
            )
        elif self._is_stale and partition is None:
            if has_key:
                await self._refresh_layout()
            else:
                # Any partition is right for this record, so it does not wait.
                self._is_stale = False
                self._services.tasks.start(self._refresh_layout(), f"layout-{self.topic}")
        if partition is not None and not 0 <= partition < self._partition_count:
            self._use_layout(await self._services.routes.layout_with(self.topic, partition))
            if not 0 <= partition < self._partition_count:
                raise PartitionOutOfRange(self.topic, partition, self._partition_count)

    def _use_layout(self, layout: TopicLayout) -> None:
        self._update_layout(layout.id, layout.partitions)

    async def _refresh_layout(self) -> None:
        """Ask the cluster for the number of partitions."""
        routes = self._services.routes
        layout = self._layout
        try:
            async with asyncio.timeout(LAYOUT_WAIT_S):
                await routes.refresh(self.topic)
                layout = await routes.identify(self.topic)
        except (QuorumlogError, TimeoutError):
            # Sending the record will show the problem.
            pass
        self._confirm(layout)

    def _confirm(self, layout: TopicLayout | None) -> None:
        """Count the layout as fresh, and begin the period in which a node has to confirm
        it again."""
        if layout is not None:
            self._use_layout(layout)
        self._is_confirmed = self._is_stale = False
        if self._layout_timer is None and not self._closed:
            loop = asyncio.get_running_loop()
            self._layout_timer = loop.call_later(LAYOUT_AGE_S, self._layout_aged)

    def _layout_aged(self) -> None:
        """Runs every ``LAYOUT_AGE_S`` while acknowledgements arrive, and once afterwards."""
        self._layout_timer = None
        if self._is_confirmed:
            self._confirm(None)
        else:
            self._is_stale = True

    def _sender(self, partition: int) -> PartitionSender:
        sender = self._senders.get(partition)
        if sender is None:
            self._loop = asyncio.get_running_loop()
            watch(self)
            if self._services.metrics is not None:
                self._services.metrics.producer_began(self, self.topic)
            sender = self._senders[partition] = PartitionSender(
                self.topic,
                partition,
                self._services,
                self,
                self._options.delivery_timeout_s,
                self._options.compression_level if self._options.compression else None,
                self._options.fencing_token or 0,
            )
        return sender

    def _grouped(
        self, records: Sequence[RecordLike], partition: int | None
    ) -> list[tuple[int | None, Sequence[RecordLike], Sequence[int]]]:
        """Group ``records`` by partition. Returns the partition, records and positions of each
        group. Partition None means any, for records without a key."""
        if partition is not None or set(map(type, records)) <= {bytes}:
            return [(partition, records, range(len(records)))]
        count = self._partition_count
        keyless = self._sticky.current(count)
        if count == 1:
            return [(0, records, list(range(len(records))))]
        groups: dict[int, tuple[list[RecordLike], list[int]]] = defaultdict(lambda: ([], []))
        for position, item in enumerate(records):
            key = key_of(item)
            chosen = keyless if key is None else self._partition_of_key(key, count)
            items, positions = groups[chosen]
            items.append(item)
            positions.append(position)
        return [(chosen, items, positions) for chosen, (items, positions) in groups.items()]


class BulkSend(Generic[V]):
    """One ``send_many`` call: :meth:`add` its records in several parts, then :meth:`finish`."""

    def __init__(self, producer: Producer[V], partition: int | None) -> None:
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
        with self._producer._waiting():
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


class _FutureOutput(Output):
    """A handler's record or chunk with a future. The program may cancel that while the records are
    still sent, so their batch ends this output."""

    failure: Failure | None = None
    """None if the program was waiting for the future when it failed."""

    @property
    def is_lost(self) -> bool:
        return not (self.failure is None or self.was_raised or self.failure.is_noticed)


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
