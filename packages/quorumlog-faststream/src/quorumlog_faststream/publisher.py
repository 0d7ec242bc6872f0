"""Publishers: the objects that send messages to one topic, or to the reply topic of a message.

They only fill in a command with their topic and defaults. FastStream passes it through the
middlewares to the broker's producer (``producer.py``).
"""

from collections.abc import Iterable
from datetime import datetime
from typing import Any, cast

from faststream._internal.basic_types import SendableMessage
from faststream._internal.configs import PublisherUsecaseConfig
from faststream._internal.endpoint.publisher import PublisherUsecase
from faststream._internal.endpoint.publisher.fake import FakePublisher
from faststream._internal.producer import ProducerProto
from faststream._internal.types import PublisherMiddleware
from faststream.response import PublishCommand

from quorumlog.client.models import RecordMetadata
from quorumlog_faststream.producer import QuorumlogCommand, QuorumlogResponse, no_requests
from quorumlog_faststream.specification import PublisherDocument


class QuorumlogPublisher(PublisherUsecase):
    """A publisher for one topic. As a decorator, it publishes the results of a handler."""

    def __init__(
        self,
        config: PublisherUsecaseConfig,
        document: PublisherDocument,
        *,
        key: bytes | str | None,
        headers: dict[str, Any],
        reply_to: str,
        batch: bool,
    ) -> None:
        """Use ``broker.publisher``."""
        super().__init__(config, cast(Any, document))
        self._document = document
        self._key = key
        self._headers = headers
        self._reply_to = reply_to
        self._is_batch = batch

    @property
    def topic(self) -> str:
        return self._document.topic

    async def publish(
        self,
        message: SendableMessage,
        /,
        *,
        key: bytes | str | None = None,
        partition: int | None = None,
        headers: dict[str, Any] | None = None,
        correlation_id: str | None = None,
        delay_s: float | None = None,
        timestamp: datetime | int | None = None,
    ) -> RecordMetadata:
        """As ``QuorumlogBroker.publish``, with the topic and the defaults of this publisher."""
        command = QuorumlogCommand(
            message,
            key=key,
            partition=partition,
            headers=headers,
            correlation_id=correlation_id,
            delay_s=delay_s,
            timestamp=timestamp,
        )
        return cast(RecordMetadata, await self._send(command, is_batch=False, middlewares=()))

    async def publish_batch(
        self,
        *messages: SendableMessage | QuorumlogResponse,
        key: bytes | str | None = None,
        partition: int | None = None,
        headers: dict[str, Any] | None = None,
        correlation_id: str | None = None,
        timestamp: datetime | int | None = None,
    ) -> list[RecordMetadata]:
        """As ``QuorumlogBroker.publish_batch``, with the topic and defaults of this publisher."""
        command = QuorumlogCommand(
            *messages,
            key=key,
            partition=partition,
            headers=headers,
            correlation_id=correlation_id,
            timestamp=timestamp,
        )
        return cast(list[RecordMetadata], await self._send(command, is_batch=True, middlewares=()))

    async def _publish(
        self, cmd: PublishCommand, *, _extra_middlewares: Iterable[PublisherMiddleware]
    ) -> None:
        """Publish the result of a handler that this publisher decorates. FastStream calls this."""
        command = QuorumlogCommand.from_cmd(cmd, batch=self._is_batch)
        await self._send(command, self._is_batch, _extra_middlewares)

    async def _send(
        self, command: QuorumlogCommand, is_batch: bool, middlewares: Iterable[PublisherMiddleware]
    ) -> Any:
        config = self._outer_config
        command.destination = self.topic
        command.reply_to = self._reply_to
        command.key = self._key if command.key is None else command.key
        command.correlation_id = command.correlation_id or config.id_generator()
        command.add_headers(self._headers, override=False)
        send = self._basic_publish_batch if is_batch else self._basic_publish
        return await send(command, producer=config.producer, _extra_middlewares=middlewares)

    async def request(
        self, message: SendableMessage, /, *, correlation_id: str | None = None
    ) -> Any:
        """Raises FeatureNotSupportedException."""
        raise no_requests()


class ReplyPublisher(FakePublisher):
    """The publisher that sends the result of a handler to the ``reply_to`` of its message."""

    def __init__(self, producer: ProducerProto[Any], topic: str) -> None:
        super().__init__(producer=producer)
        self._topic = topic

    def patch_command(self, cmd: PublishCommand) -> PublishCommand:
        command = QuorumlogCommand.from_cmd(cmd)
        command.destination = self._topic
        return super().patch_command(command)
