"""The producer of a process with tracing. It is a subclass, so that others check nothing for each
record."""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from datetime import datetime
from functools import partial
from typing import Any

from quorumlog.client.models import RecordMetadata
from quorumlog.client.producing.callbacks import OnDelivery, default_callback
from quorumlog.client.producing.encoding import ValueItem, encoded_items
from quorumlog.client.producing.partition_sender import SenderServices
from quorumlog.client.producing.producer import Producer, ProducerOptions, SubmittedRun
from quorumlog.codec import encoded
from quorumlog.errors import QuorumlogError
from quorumlog.runtime.pacer import Pacer
from quorumlog.tracing import hooks
from quorumlog.types import RecordLike, V


class TracedProducer(Producer[V]):
    """A producer whose calls each have a span of OpenTelemetry.

    The span's context is *stamped* into the headers of the records, so that consumers can continue
    the trace. The span ends when the records are acknowledged or have failed.
    """

    def __init__(
        self,
        topic: str,
        services: SenderServices,
        options: ProducerOptions[V],
        on_closed: Callable[[Producer[V]], None],
    ) -> None:
        super().__init__(topic, services, options, on_closed)
        self._tracer = hooks.tracer
        self._pacer = Pacer()
        self._shares_futures = True

    async def submit(
        self,
        value: V | None,
        *,
        key: bytes | str | None = None,
        headers: Mapping[str, bytes | str] | None = None,
        partition: int | None = None,
        timestamp: datetime | int | None = None,
    ) -> "asyncio.Future[RecordMetadata]":
        span = self._tracer.send(self.topic)
        try:
            future = await super().submit(
                value,
                key=key,
                headers=span.stamp(headers),
                partition=partition,
                timestamp=timestamp,
            )
        except BaseException as error:
            span.end(error)
            raise
        future.add_done_callback(partial(_end, span))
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
        if not callable(on_delivery):
            on_delivery = default_callback(on_delivery)
        span = self._tracer.send(self.topic)
        deliver = _Delivery(span, on_delivery)
        try:
            codec = self._options.codec
            content = value if codec is None else encoded(codec, value)
            await self._add_waiting(
                content, key, span.stamp(headers), partition, timestamp, deliver
            )
        except BaseException as error:
            deliver.end_span(error)
            raise
        await self._pacer.pace()

    async def _submit_runs(
        self, records: Sequence[RecordLike | ValueItem[V]], *, partition: int | None = None
    ) -> AsyncIterator[SubmittedRun]:
        span = self._tracer.send(self.topic)
        parts = _Parts(span)
        failure = None
        try:
            items = span.stamp_all(encoded_items(self._options.codec, records))
            async for run in self._submit_encoded(items, partition):
                parts.add(run.acknowledged)
                yield run
        except (Exception, asyncio.CancelledError) as error:
            failure = error
            raise
        finally:
            parts.end_one(failure)


class _Delivery:
    """A callback that first ends the span of its record."""

    def __init__(self, span: hooks.Span, on_delivery: OnDelivery) -> None:
        self._span: hooks.Span | None = span
        self.__wrapped__ = on_delivery

    def __call__(self, outcome: RecordMetadata | QuorumlogError) -> None:
        self.end_span(outcome)
        self.__wrapped__(outcome)

    def end_span(self, outcome: RecordMetadata | BaseException) -> None:
        """Only once: the record of a cancelled call may be queued."""
        span, self._span = self._span, None
        if span is not None:
            _end_with(span, outcome)


class _Parts:
    """A count of what one span still waits for: the call itself, and each of its chunks.

    When all have ended, the span ends with the first error.
    """

    def __init__(self, span: hooks.Span) -> None:
        self._span = span
        self._unfinished = 1
        self._error: BaseException | None = None

    def add(self, future: "asyncio.Future[Any]") -> None:
        self._unfinished += 1
        future.add_done_callback(lambda done: self.end_one(_error_of(done)))

    def end_one(self, error: BaseException | None) -> None:
        self._unfinished -= 1
        self._error = self._error or error
        if not self._unfinished:
            self._span.end(self._error)


def _end(span: hooks.Span, future: "asyncio.Future[RecordMetadata]") -> None:
    _end_with(span, _error_of(future) or future.result())


def _end_with(span: hooks.Span, outcome: RecordMetadata | BaseException) -> None:
    if isinstance(outcome, RecordMetadata):
        span.set_position(outcome.partition, outcome.offset)
        span.end()
    else:
        span.end(outcome)


def _error_of(future: "asyncio.Future[Any]") -> BaseException | None:
    return asyncio.CancelledError() if future.cancelled() else future.exception()
