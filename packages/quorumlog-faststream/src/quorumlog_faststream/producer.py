"""Encodes the messages of FastStream, and appends them as records.

FastStream passes each publication through its middlewares as a *command*, and then gives it to the
``QuorumlogProducer`` of the broker. That encodes the bodies, puts FastStream's content type,
correlation id and reply topic into headers, and waits until the records are committed.
"""

from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any, Final, Self

from faststream._internal.parser import BatchCodecProto, CodecProto, DefaultCodec
from faststream._internal.types import AsyncCallable
from faststream.exceptions import FeatureNotSupportedException
from faststream.response import PublishCommand, PublishType, Response
from faststream.response.response import BatchPublishCommand

from quorumlog import AsyncProducer, NotFound, QuorumlogError, RecordData
from quorumlog._base.runtime.tasks import gather
from quorumlog._base.scalars import event_time_in_ms
from quorumlog.client.models import RecordMetadata
from quorumlog.protocol.job_headers import DELAY_MS, DELIVER_AT_MS, deliver_after
from quorumlog_faststream import message
from quorumlog_faststream.config import QuorumlogConfig
from quorumlog_faststream.losses import check_nothing_is_lost

_MAX_PRODUCERS: Final = 1000
"""Replies can go to any number of topics, so the producer that was unused longest is closed."""


class QuorumlogCommand(BatchPublishCommand):
    """One or several messages for a topic, as middlewares see them."""

    def __init__(
        self,
        *bodies: Any,
        topic: str = "",
        key: bytes | str | None = None,
        partition: int | None = None,
        headers: dict[str, Any] | None = None,
        correlation_id: str | None = None,
        reply_to: str = "",
        delay_s: float | None = None,
        timestamp: datetime | int | None = None,
    ) -> None:
        first, *others = bodies or (None,)
        super().__init__(
            # The base class would drop a first None from a batch. Both are encoded alike.
            b"" if first is None and others else first,
            *others,
            _publish_type=PublishType.PUBLISH,
            destination=topic,
            headers=dict(headers or {}),
            correlation_id=correlation_id,
            reply_to=reply_to,
        )
        self.key = key
        self.partition = partition
        self.timestamp = None if timestamp is None else event_time_in_ms(timestamp)
        if delay_s is not None:
            self.headers |= deliver_after(delay_s)

    @classmethod
    def from_cmd(cls, cmd: PublishCommand, *, batch: bool = False) -> Self:
        """Return a copy, because all publishers of a handler may get the same command."""
        body = cmd.body
        is_many = batch and isinstance(body, Sequence) and not isinstance(body, str | bytes)
        return cls(
            *(body if is_many else [body]),
            key=getattr(cmd, "key", None),
            partition=getattr(cmd, "partition", None),
            headers=cmd.headers,
            correlation_id=cmd.correlation_id,
            timestamp=getattr(cmd, "timestamp", None),
        )


class QuorumlogResponse(Response):
    """A message with its own key, headers and event time: the result of a handler, or an item of a
    batch."""

    def __init__(
        self,
        body: Any,
        *,
        key: bytes | str | None = None,
        headers: dict[str, Any] | None = None,
        correlation_id: str | None = None,
        timestamp: datetime | int | None = None,
    ) -> None:
        super().__init__(body, headers=headers, correlation_id=correlation_id)
        self.key = key
        self.timestamp = None if timestamp is None else event_time_in_ms(timestamp)

    def get_publish_key(self) -> bytes | str | None:
        return self.key

    def as_publish_command(self) -> QuorumlogCommand:
        return QuorumlogCommand(
            self.body,
            key=self.key,
            headers=self.headers,
            correlation_id=self.correlation_id,
            timestamp=self.timestamp,
        )


class QuorumlogProducer:
    """FastStream's ``ProducerProto`` for quorumlog. It keeps one producer for each recent topic."""

    def __init__(self, config: QuorumlogConfig) -> None:
        self.codec: CodecProto = config.broker_codec or DefaultCodec()
        self._parser: AsyncCallable = message.parse
        self._decoder: AsyncCallable = message.decode
        self._config = config
        self._producers: dict[str, AsyncProducer] = {}

    async def publish(self, cmd: QuorumlogCommand) -> RecordMetadata:
        item = _response(cmd.body)
        encoded = await self.codec.encode(item.body, self._config.fd_config._serializer)
        self._check(item, *encoded)
        return (await self._send(cmd, [_record(cmd, item, *encoded)]))[0]

    async def publish_batch(self, cmd: QuorumlogCommand) -> list[RecordMetadata]:
        items = [_response(body) for body in cmd.batch_bodies]
        serializer = self._config.fd_config._serializer
        if isinstance(self.codec, BatchCodecProto):
            encoded = await self.codec.encode_batch([item.body for item in items], serializer)
        else:
            encoded = [await self.codec.encode(item.body, serializer) for item in items]
        for item, each in zip(items, encoded, strict=True):
            self._check(item, *each)
        records = [_record(cmd, item, *each) for item, each in zip(items, encoded, strict=True)]
        return await self._send(cmd, records)

    async def request(self, cmd: QuorumlogCommand) -> Any:
        raise no_requests()

    async def close(self) -> None:
        """Wait for the records of calls that were cancelled."""
        while self._producers:
            await self._close(next(iter(self._producers)))

    def _check(self, item: Response, value: bytes, content_type: str | None) -> None:
        # What a codec of the program writes is its own decision.
        if self._config.broker_codec is None:
            check_nothing_is_lost(item.body, value, content_type)

    async def _send(
        self, cmd: QuorumlogCommand, records: Sequence[RecordData]
    ) -> list[RecordMetadata]:
        producer = await self._producer_of(cmd.destination)
        futures = []
        try:
            for each in records:
                futures.append(
                    await producer.submit(
                        each.value,
                        key=each.key,
                        headers=each.headers,
                        partition=cmd.partition,
                        timestamp=each.timestamp,
                    )
                )
            sent = await gather(*futures)
        except NotFound:
            # A producer does not continue with a topic that was created again.
            if self._producers.get(cmd.destination) is producer:
                await self._close(cmd.destination)
            raise
        # The test client waits for the handlers of these records, so delayed ones are left out.
        await self._config.connection.hooks.published(
            [
                metadata
                for metadata, each in zip(sent, records, strict=True)
                if {DELAY_MS, DELIVER_AT_MS}.isdisjoint(each.headers or ())
            ]
        )
        return sent

    async def _producer_of(self, topic: str) -> AsyncProducer:
        connection = self._config.connection
        if topic not in self._producers:
            await connection.hooks.before_use(connection.client, topic)
            if len(self._producers) >= _MAX_PRODUCERS:
                await self._close(next(iter(self._producers)))
        # The last one that was used is the last in the dict.
        producer = self._producers.pop(topic, None) or connection.client.producer(topic)
        self._producers[topic] = producer
        return producer

    async def _close(self, topic: str) -> None:
        with suppress(QuorumlogError):  # the calls that have sent the records raise it
            await self._producers.pop(topic).close()


def no_requests() -> FeatureNotSupportedException:
    return FeatureNotSupportedException(
        "quorumlog has no requests: publish with `reply_to`, and subscribe to that topic"
    )


def _response(body: Any) -> Response:
    return body if isinstance(body, Response) else Response(body)


def _record(
    cmd: QuorumlogCommand, item: Response, value: bytes, content_type: str | None
) -> RecordData:
    """Return the record for one message. What ``item`` sets overrides what the command sets."""
    standard = {
        message.CONTENT_TYPE: content_type,
        message.CORRELATION_ID: item.correlation_id or cmd.correlation_id,
        message.REPLY_TO: cmd.reply_to,
    }
    headers = {name: each for name, each in standard.items() if each} | cmd.headers | item.headers
    key = item.get_publish_key()
    key = cmd.key if key is None else key
    timestamp = item.timestamp if isinstance(item, QuorumlogResponse) else None
    return RecordData(
        value,
        key.encode() if isinstance(key, str) else key,
        {
            name: each if isinstance(each, bytes) else str(each).encode()
            for name, each in headers.items()
        },
        timestamp=cmd.timestamp if timestamp is None else timestamp,
    )
