"""Records as messages of FastStream, with its ``ack``, ``nack`` and ``reject``.

A message wraps a ``Delivery`` (``sources.py``), which carries these outcomes out in its queue or
consumer. :func:`parse` and :func:`decode` are the default parser and decoder of a subscriber.
"""

import sys
from typing import Any, Final

from faststream.exceptions import HandlerException
from faststream.message import StreamMessage, decode_message

from quorumlog import ConsumedRecord
from quorumlog._base.runtime.logger import text_of
from quorumlog._base.scalars import argument
from quorumlog.protocol.job_headers import delay_ms
from quorumlog_faststream.sources import Delivery

CONTENT_TYPE: Final = "content-type"
CORRELATION_ID: Final = "correlation_id"
REPLY_TO: Final = "reply_to"
"""The names of these headers are those that FastStream uses with Kafka."""


class QuorumlogMessage(StreamMessage[Delivery]):
    """A record for a handler. Only the first ``ack``, ``nack`` or ``reject`` has an effect."""

    @property
    def record(self) -> ConsumedRecord:
        """The record with its topic, partition, offset, key, time, and headers as bytes."""
        return self.raw_message.record

    @property
    def attempt(self) -> int:
        """How often the record was delivered. Only a queue counts the attempts of all processes."""
        return self.raw_message.attempt

    async def ack(self) -> None:
        """The record is processed."""
        if self._settles():
            await super().ack()
            await self.raw_message.accept()

    async def nack(self, delay_s: float | None = None, reason: str | None = None) -> None:
        """Deliver the record again.

        Args:
            delay_s: None: the subscriber's ``retry_delay_s``, doubled for each further attempt.
            reason: for a dead letter, if this was the last attempt. None: the present exception.
        """
        delay_s = self.raw_message.retry_delay_s if delay_s is None else argument(delay_s)
        delay_ms("delay_s", delay_s)
        if self._settles():
            await super().nack()
            await self.raw_message.release(delay_s, _reason(reason))

    async def reject(self, reason: str | None = None) -> None:
        """Give the record up: a queue makes it a dead letter, and a consumer skips it."""
        if self._settles():
            await super().reject()
            await self.raw_message.reject(_reason(reason))

    def _settles(self) -> bool:
        """Mark the record as settled, and return whether this call was the first to do so."""
        # The mark is in the delivery, because each parser of a subscriber makes its own message.
        was_settled, self.raw_message.is_settled = self.raw_message.is_settled, True
        return not was_settled


def _reason(given: str | None) -> str:
    if given is not None:
        return str(given)
    # FastStream does not pass the exception of the handler, but calls this while it is handled.
    error = sys.exception()
    if error is None or isinstance(error, HandlerException):
        return "refused by the handler"
    return f"{type(error).__name__}: {text_of(error)}"


async def parse(delivery: Delivery) -> QuorumlogMessage:
    record = delivery.record
    headers = {name: value.decode(errors="replace") for name, value in record.headers.items()}
    return QuorumlogMessage(
        delivery,
        record.value or b"",
        headers=headers,
        reply_to=headers.get(REPLY_TO, ""),
        content_type=headers.get(CONTENT_TYPE),
        correlation_id=headers.get(CORRELATION_ID),
        message_id=f"{record.partition}-{record.offset}",
    )


async def decode(message: StreamMessage[Any]) -> Any:
    return decode_message(message)
