"""Passes records from threads to the event loop of their producer, without waiting for it.

``Producer.produce`` uses it. A switch to the event loop's thread for each record would cost far
more than the record itself. So a thread encodes its record and leaves it in an *inbox*, and the
event loop takes all that have gathered in one *visit*.
"""

import asyncio
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from threading import get_ident
from typing import Any, Final, Generic
from weakref import proxy

from quorumlog._base.runtime.background_loop import BackgroundLoop
from quorumlog._base.scalars import as_bytes
from quorumlog._shared.handlers.outputs import current_outputs
from quorumlog.client.producing.accumulator import Receiver
from quorumlog.client.producing.callbacks import (
    CallbackOutput,
    OnDelivery,
    no_callback,
    not_a_callback,
)
from quorumlog.client.producing.engine import ProducerEngine
from quorumlog.client.producing.producer import AsyncProducer
from quorumlog.codec import encoded
from quorumlog.types import V

MAX_WAITING_RECORDS: Final = 2048
MAX_WAITING_BYTES: Final = 1024 * 1024
"""With this much in the inbox, a thread waits for the event loop. So the loop gets the GIL. Lower
limits make small batches, and each batch costs as much as hundreds of records."""

_CALLBACK: Final = 3
"""The index of the callback in an entry of the inbox."""


@dataclass(slots=True)
class _Visit:
    """A scheduled call of :meth:`RecordInbox.empty`."""

    is_due: bool


class RecordInbox(Generic[V]):
    """The encoded records that threads have left for one producer.

    If a record has to wait for anything, such as space in the buffer, its thread takes the general
    path through the event loop instead, which also raises the errors.

    There is no lock: a signal handler that flushes the producer would hold it against the loop.
    """

    def __init__(
        self, producer: AsyncProducer[V], engine: ProducerEngine, background: BackgroundLoop
    ) -> None:
        self._producer = producer
        self._engine = engine
        # The event loop refers to the inbox, which must not keep a dropped client alive.
        self._background: BackgroundLoop = proxy(background)
        self._check_process = engine.services.affinity.check_process
        self._records: deque[list[Any]] = deque()
        """Entries of record, key, partition and callback. During a close, a thread and the event
        loop can both want an entry. ``pop`` is atomic, so the one that pops the callback has it."""
        self._waiting_bytes = 0
        self._visit = _Visit(is_due=False)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._loop_thread = 0
        engine.attach_inbox(self)

    @property
    def record_count(self) -> int:
        return len(self._records)

    def produce(
        self,
        value: V | None,
        on_delivery: OnDelivery | None,
        key: bytes | str | None,
        headers: Mapping[str, bytes | str] | None,
        partition: int | None,
        timestamp: datetime | int | None,
    ) -> None:
        """Implement ``Producer.produce``."""
        engine = self._engine
        loop = self._loop
        if loop is None or get_ident() == self._loop_thread:
            producing = self._produce(value, on_delivery, key, headers, partition, timestamp)
            return self._background.run(producing)
        self._check_process()
        if on_delivery is None:
            on_delivery = no_callback
        elif not callable(on_delivery):
            raise not_a_callback(on_delivery)
        codec = engine.options.codec
        content = value if codec is None else encoded(codec, value)
        if key is not None and type(key) is not bytes:
            key = as_bytes("a key", key)  # the program may change a bytearray after the call
        waiting_bytes = self._waiting_bytes
        record = engine.ready_record(content, key, headers, partition, timestamp, waiting_bytes)
        has_room = waiting_bytes < MAX_WAITING_BYTES and len(self._records) < MAX_WAITING_RECORDS
        if record is not None and has_room:
            receiver: Receiver = on_delivery
            if (outputs := current_outputs.get()) is not None or not engine.has_shared:
                receiver = engine.attribute(on_delivery, outputs)
            entry = [record, key, partition, receiver]
            self._waiting_bytes += len(record)
            try:
                self._records.append(entry)
                if not self._visit.is_due:
                    self._schedule_visit(loop)
            except BaseException:
                # From a signal handler. Without a visit, later calls would overtake the record.
                self._schedule_visit(loop)
                raise
            if not engine.is_closed:
                return None
            # The producer may have emptied the inbox for the last time before the record arrived.
            try:
                entry.pop(_CALLBACK)
            except IndexError:
                return None  # the event loop has taken the record
            if isinstance(receiver, CallbackOutput):
                receiver.end(None)  # the call below raises instead
        return self._background.run(
            engine.add_waiting(content, key, headers, partition, timestamp, on_delivery)
        )

    def empty(self) -> None:
        """In the event loop: add the records to the batches of the producer."""
        self._waiting_bytes = 0
        take = self._records.popleft
        add = self._engine.add
        # Only those that are here now, because threads may add records as fast as this takes them.
        for _ in range(len(self._records)):
            entry = take()
            try:
                on_delivery = entry.pop(_CALLBACK)
            except IndexError:
                continue  # its thread has taken it back
            record, key, partition = entry
            add(record, key, partition, on_delivery)

    async def _produce(
        self,
        value: V | None,
        on_delivery: OnDelivery | None,
        key: bytes | str | None,
        headers: Mapping[str, bytes | str] | None,
        partition: int | None,
        timestamp: datetime | int | None,
    ) -> None:
        """The general path. After its first record, the loop is known, and the inbox can
        be used."""
        await self._producer.produce(
            value, on_delivery, key=key, headers=headers, partition=partition, timestamp=timestamp
        )
        if self._engine.tracer is None:  # otherwise each record needs its span
            self._loop_thread = get_ident()
            self._loop = asyncio.get_running_loop()

    def _schedule_visit(self, loop: asyncio.AbstractEventLoop) -> None:
        visit = _Visit(is_due=True)
        try:
            loop.call_soon_threadsafe(self._on_visit, visit)
        except RuntimeError:
            if not loop.is_closed():  # otherwise the producer is closed too
                raise
        # Only now may other threads rely on it: their next calls must come after it in the loop.
        self._visit = visit

    def _on_visit(self, visit: _Visit) -> None:
        visit.is_due = False
        if not self._engine.is_closed:
            self.empty()
