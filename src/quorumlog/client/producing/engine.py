"""Accepts the records of one producer, hands them to the senders of their partitions, and closes.

A single record has a fast path without any ``await`` (``ready_record``, ``add``), which a loop of
``produce`` shortens to ``add_to_usual_batch``. If the layout is unknown or stale, or the buffer is
full, a record takes ``add_waiting``, and so do all records after it (``buffer.py``). Many records
at once are encoded in *chunks*, which share one future.
"""

import asyncio
import sys
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any, NamedTuple, Protocol

from quorumlog._base.runtime.checks import whole_number
from quorumlog._base.scalars import argument, as_bytes
from quorumlog._shared.handlers.outputs import HandlerOutputs, Output, current_outputs
from quorumlog.client.defaults import LAST_DELIVERY_S
from quorumlog.client.models import RunMetadata
from quorumlog.client.output_barrier import DeliveryFuture
from quorumlog.client.producing.accumulator import Receiver
from quorumlog.client.producing.batch_limit import BatchLimit
from quorumlog.client.producing.buffer import Buffer
from quorumlog.client.producing.callbacks import CallbackOutput, OnDelivery
from quorumlog.client.producing.encoding import (
    Chunk,
    encode_within_limit,
    split_chunks,
)
from quorumlog.client.producing.identities import Identities
from quorumlog.client.producing.options import ProducerOptions
from quorumlog.client.producing.outcomes import Outcomes
from quorumlog.client.producing.partition_sender import PartitionSender, SenderServices
from quorumlog.client.producing.placement import Placement
from quorumlog.client.producing.unclosed import report_at_exit, watch
from quorumlog.errors import Closed, OutcomeUnknown, RecordTooLarge, TimedOut
from quorumlog.log.format.records import encode_fields
from quorumlog.tracing import hooks
from quorumlog.types import MAX_RECORD_BYTES, RecordLike


class Inbox(Protocol):
    """Records that threads have left for the event loop."""

    @property
    def record_count(self) -> int: ...

    def empty(self) -> None:
        """Add them to the batches of the producer."""
        ...


class AddedChunk(NamedTuple):
    """``positions`` says where each of its records is in the call."""

    positions: Sequence[int]
    future: DeliveryFuture[RunMetadata]


class ProducerEngine:
    """The state of one producer. ``AsyncProducer``, ``Producer`` and the client call it, in the
    event loop unless a method says otherwise.

    Attributes:
        loop: set with the first record.
        tracer: None without tracing, which spares each record the calls of an empty span.
        has_shared: a record from outside a handler was accepted since :meth:`clear_shared`.
    """

    loop: asyncio.AbstractEventLoop

    def __init__(
        self,
        topic: str,
        services: SenderServices,
        options: ProducerOptions[Any],
        on_closed: "Callable[[ProducerEngine], object]",
    ) -> None:
        self.topic = topic
        self.services = services
        self.options = options
        self.tracer = None if hooks.tracer is hooks.NO_TRACER else hooks.tracer
        self.is_closed = self.has_shared = False
        self.buffer = Buffer(options.buffer_bytes)
        self.placement = Placement(
            topic, options, services.routes, services.leader_calls, services.tasks, services.rng
        )
        self.outcomes = Outcomes(self, self.buffer, services.outputs)
        self._batch_limit = BatchLimit(options.batch_bytes)
        self._identities = Identities(services.new_identity, services.tasks)
        self._senders: dict[int, PartitionSender] = {}
        self._on_closed = on_closed
        self._record_limit_bytes: int | None = None
        self._inbox: Inbox | None = None

    def __del__(self) -> None:
        # A running event loop refers to a producer that has records, so this one's has ended.
        if sys.is_finalizing() or not getattr(self, "_senders", None):
            return
        if self.buffer.size_bytes and not self.services.affinity.was_forked:
            report_at_exit(self.take_loss_report("the event loop ended with an open producer"))

    @property
    def buffered_bytes(self) -> int:
        return self.buffer.size_bytes

    def attach_inbox(self, inbox: Inbox) -> None:
        """From now on, a flush and a close include the records in ``inbox``."""
        self._inbox = inbox

    def allow_records_of(self, limit_bytes: int) -> None:
        """For dead letters, to which the limit of the nodes does not apply."""
        self._record_limit_bytes = limit_bytes

    def check_loop(self) -> None:
        """Raise WrongContext unless the caller runs in the event loop of the client."""
        loop = asyncio.get_running_loop()
        self.services.affinity.check_loop(loop)
        self.loop = loop

    # ------------------------------------------------------------------------------ records

    def add_to_usual_batch(
        self,
        content: object,
        key: bytes | str | None,
        headers: Mapping[str, bytes | str] | None,
        on_delivery: OnDelivery,
    ) -> bool:
        """Add a record to the batch of the previous one, if nothing has to be decided. Returns
        whether it did. :meth:`ready_record` and :meth:`add` would do the same, but slower."""
        placement, buffer = self.placement, self.buffer
        batch = placement.usual_batch
        if batch is None or buffer.line or self.is_closed or placement.is_stale:
            return False
        if (key is not None and placement.partition_count > 1) or current_outputs.get() is not None:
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
        self.has_shared = True
        if batch.add_record(record, on_delivery):
            return True
        buffer.size_bytes -= size_bytes
        return False

    def ready_record(
        self,
        content: object,
        key: bytes | str | None,
        headers: Mapping[str, bytes | str] | None,
        partition: int | None,
        timestamp: datetime | int | None,
        other_bytes: int,
    ) -> bytes | None:
        """Return the encoded record if it can be added without waiting, after ``other_bytes`` that
        the buffer does not count yet. Otherwise use :meth:`add_waiting`. Any thread may call this.
        """
        layout = self.placement.layout
        buffer = self.buffer
        if layout is None or self.is_closed or buffer.line:
            return None
        if partition is None:
            if self.placement.is_stale:
                return None
        elif type(partition) is not int or not 0 <= partition < layout.partitions:
            return None
        try:
            record = encode_fields(content, key, headers, MAX_RECORD_BYTES, timestamp)
        except RecordTooLarge:
            return None
        if buffer.size_bytes + other_bytes + len(record) > buffer.limit_bytes:
            return None
        return record

    def attribute(
        self,
        receiver: DeliveryFuture[Any] | OnDelivery,
        outputs: HandlerOutputs | None,
        task: object = None,
    ) -> Receiver:
        """Make accepted records outputs of their handler, or else shared ones. Returns the
        receiver to use. Any thread may call this with a callback. ``task`` has produced the
        records, if that is not the current one.

        If ``outputs`` is None and ``has_shared`` is set, this does nothing, and can be skipped.
        """
        if outputs is None or not outputs.is_open:
            self.has_shared = True
            return receiver
        output: Output
        if callable(receiver):
            output = receiver = CallbackOutput(self, receiver)
        else:
            output = self.outcomes.output_for(receiver)
        outputs.add(output)
        may_be_shared = outputs.task_id and self.services.outputs.shared.has_concurrent_calls
        if may_be_shared and outputs.task_id != id(task or asyncio.current_task(self.loop)):
            output.is_shared = self.has_shared = True
        return receiver

    def clear_shared(self) -> None:
        """Any thread may call this."""
        self.has_shared = False

    def add(
        self, record: bytes, key: bytes | str | None, partition: int | None, receiver: Receiver
    ) -> None:
        """Add a record for which the buffer has space, after :meth:`attribute`."""
        self.buffer.size_bytes += len(record)
        placement = self.placement
        is_usual = False
        if partition is None:
            count = placement.partition_count
            is_usual = key is None or count == 1
            if key is None:
                partition = placement.sticky.current(count)
            else:
                partition = 0 if count == 1 else placement.partition_of_key(key, count)
        try:
            sender = self._senders[partition]
        except KeyError:
            sender = self._sender(partition)
        batch = sender.queue.open
        if batch is None or not batch.add_record(record, receiver):
            sender.begin_batch().add_record(record, receiver)
        elif is_usual and batch is not placement.usual_batch:
            placement.set_usual_batch(batch)

    async def add_waiting(
        self,
        content: object,
        key: bytes | str | None,
        headers: Mapping[str, bytes | str] | None,
        partition: int | None,
        timestamp: datetime | int | None,
        receiver: Receiver,
    ) -> None:
        """Add a record after waiting for the limit of its size, the layout and the buffer."""
        self.check_loop()
        routes = self.services.routes
        key = None if key is None else as_bytes("a key", key)
        partition = argument(partition)
        encode = partial(encode_fields, content, key, headers, timestamp=timestamp)
        with self.buffer.place() as place:
            if self._record_limit_bytes is None:
                record = await encode_within_limit(routes, self.topic, encode)
            else:
                record = encode(self._record_limit_bytes)
            await self._prepare(partition, has_key=key is not None)
            # The buffer calls `add` in any context.
            outputs, task = current_outputs.get(), asyncio.current_task()

            def add() -> None:
                self.add(record, key, partition, self.attribute(receiver, outputs, task))

            await self.buffer.admit(place, len(record), add)

    async def add_many(
        self, items: Sequence[RecordLike], partition: int | None
    ) -> AsyncIterator[AddedChunk]:
        """Encode ``items``, and yield each chunk when the buffer has taken it."""
        self.check_loop()
        added: list[AddedChunk] = []
        outputs, task = current_outputs.get(), asyncio.current_task()

        def add(chosen: int | None, chunk: Chunk) -> None:
            self.buffer.size_bytes += len(chunk.body)
            if chosen is None:
                # The partition for records without a key moves on as batches fill up.
                chosen = self.placement.sticky.current(self.placement.partition_count)
            future = self._sender(chosen).add_chunk(chunk.body, len(chunk.positions))
            self.attribute(future, outputs, task)
            added.append(AddedChunk(chunk.positions, future))

        with self.buffer.place() as place:
            chunks = await self._chunks(items, partition)
            for number, (chosen, chunk) in enumerate(chunks, 1):
                try:
                    await self.buffer.admit(
                        place,
                        len(chunk.body),
                        partial(add, chosen, chunk),
                        is_last=number == len(chunks),
                    )
                except asyncio.CancelledError:
                    if added:
                        yield added.pop()
                    raise
                yield added.pop()

    async def _chunks(
        self, items: Sequence[RecordLike], partition: int | None
    ) -> list[tuple[int | None, Chunk]]:
        """Encode ``items``. Returns each chunk with its partition; None means any."""
        await self._prepare(partition, has_key=True)
        groups = self.placement.grouped(items, partition)
        batch_limit = self._batch_limit

        def encode(max_record_bytes: int) -> list[tuple[int | None, Chunk]]:
            return [
                (chosen, chunk)
                for chosen, some, positions in groups
                for chunk in split_chunks(some, positions, batch_limit.size_bytes, max_record_bytes)
            ]

        return await encode_within_limit(self.services.routes, self.topic, encode)

    async def _prepare(self, partition: int | None, *, has_key: bool) -> None:
        """Check that the producer is open and that ``partition`` exists; get the topic's layout."""
        if partition is not None:
            partition = whole_number("partition", partition)
        if self.is_closed:
            raise Closed("this producer is closed")
        await self.placement.prepare(partition, has_key=has_key)

    def _sender(self, partition: int) -> PartitionSender:
        sender = self._senders.get(partition)
        if sender is None:
            self.loop = asyncio.get_running_loop()
            watch(self)
            if self.services.metrics is not None:
                self.services.metrics.producer_began(self, self.topic)
            sender = self._senders[partition] = PartitionSender(
                self.topic,
                partition,
                self.services,
                self.options,
                self.placement,
                self._batch_limit,
                self._identities,
                self.outcomes,
            )
        return sender

    # ------------------------------------------------------------------------------ flush

    def send_now(self) -> "list[asyncio.Future[None]]":
        """Send the accepted records. Returns futures that end when all of them have an outcome."""
        if self._inbox is not None and not self.is_closed:
            self._inbox.empty()
        if not self.buffer.size_bytes:
            return []
        return [sender.send_now() for sender in self._senders.values() if not sender.empty]

    def has_unawaited(self) -> bool:
        """Whether an unacknowledged record has no call, such as ``send``, that waits for it."""
        return any(
            batch.callbacks or not all(future.is_watched for future in batch.futures())
            for sender in self._senders.values()
            for batch in sender.queue.batches
        )

    async def settle(self, timeout_s: float | None) -> None:
        """Wait for the outcomes of the records of all earlier calls. Raises TimedOut."""
        self.services.affinity.check_loop(asyncio.get_running_loop())
        try:
            async with asyncio.timeout(timeout_s):
                await self.buffer.wait_for_line()
                if pending := self.send_now():
                    await asyncio.wait(pending)
        except TimeoutError:
            raise TimedOut(
                f"records for topic {self.topic!r} are not acknowledged after {timeout_s:g} s; "
                "they are still being sent"
            ) from None
        self.outcomes.run_callbacks()

    @property
    def is_unfinished(self) -> bool:
        """Whether there may be records to deliver or to report. Any thread may read this."""
        in_inbox = self._inbox is not None and self._inbox.record_count > 0
        return in_inbox or self.buffer.size_bytes > 0 or self.outcomes.has_losses

    def take_loss_report(self, moment: str) -> str | None:
        """Describe the records that are not delivered, unless the program knows of them."""
        return self.outcomes.take_loss_report(self.unacknowledged_records(), moment)

    def unacknowledged_records(self) -> int:
        """Return their number, without those whose `send` waits or has raised an exception."""
        count = 0 if self._inbox is None or self.is_closed else self._inbox.record_count
        for sender in list(self._senders.values()):
            for batch in sender.queue.batches:
                count += batch.record_count
                for future, record_count in batch.futures().items():
                    if future.is_watched:
                        count -= record_count
        return count

    # ------------------------------------------------------------------------------ close

    def refuse(self) -> None:
        """Accept no further records, and fail the calls that wait for space."""
        was_closed, self.is_closed = self.is_closed, True
        if self._inbox is not None and not was_closed:
            self._inbox.empty()
        self.placement.close()
        self.buffer.close(on_empty=lambda: self.loop.call_soon(self._end_if_finished))

    async def close(self) -> None:
        """Deliver the records, and raise the first error that the program does not know."""
        self.check_loop()
        self.refuse()
        try:
            async with self.services.outputs.shutdown.limit():
                await self.settle(None)
        except TimeoutError:
            if report := self.take_loss_report("the time after the stop ran out"):
                raise OutcomeUnknown(report) from None
        try:
            self.outcomes.raise_unreported()
        finally:
            self.abort()

    async def close_dropped(self) -> None:
        """Deliver the records, and close. After a loss, stay for the client to report it."""
        await self.settle(None)
        self._end_if_finished()

    async def close_after_error(self) -> None:
        """Close without raising the error of a record, which would hide the program's error."""
        self.refuse()
        await self.deliver_last()
        self.give_up("the producer was closed")

    @property
    def delivery_timeout_s(self) -> float:
        return self.options.delivery_timeout_s

    async def deliver_last(self, *, is_patient: bool = False) -> None:
        """Give the records their last chance: ``LAST_DELIVERY_S``, or their delivery timeout."""
        with suppress(TimedOut, TimeoutError):
            async with self.services.outputs.shutdown.limit():
                with suppress(TimedOut):
                    await self.settle(LAST_DELIVERY_S)
                if is_patient and self.has_unawaited():
                    await self.settle(self.delivery_timeout_s)

    def give_up(self, moment: str) -> None:
        """Abort, and leave a report of the losses for the thread of the program."""
        if report := self.take_loss_report(moment):
            self.services.outputs.reports.append(report)
        self.abort()

    def abort(self) -> None:
        """Fail all unacknowledged records without waiting, and accept no further ones."""
        if self.services.affinity.is_unusable:
            # Its timers and futures belong to another process, or to a closed event loop.
            return
        self.refuse()
        self._batch_limit.close()
        for sender in self._senders.values():
            sender.abort()
        self._senders.clear()
        self.outcomes.forget_losses()
        self._on_closed(self)

    def _end_if_finished(self) -> None:
        """Complete a close that no call waits for. With losses, that is left to the client."""
        if not self.is_unfinished:
            self.abort()
