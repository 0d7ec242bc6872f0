"""The broker: a client of one cluster, with its subscribers and publishers."""

import asyncio
import logging
from collections.abc import Iterable, Sequence
from datetime import datetime
from os import PathLike
from types import TracebackType
from typing import Any, cast

from fast_depends.dependencies import Dependant
from fast_depends.library.serializer import SerializerProto
from faststream import AckPolicy
from faststream._internal.basic_types import LoggerProto, SendableMessage
from faststream._internal.broker import BrokerUsecase
from faststream._internal.constants import EMPTY
from faststream._internal.context.repository import ContextRepo
from faststream._internal.di import FastDependsConfig
from faststream._internal.logger import DefaultLoggerStorage, make_logger_state
from faststream._internal.logger.logging import get_broker_logger
from faststream._internal.parser import CodecProto
from faststream._internal.types import BrokerMiddleware, CustomCallable
from faststream.specification.schema import BrokerSpec
from faststream.specification.schema.extra import Tag, TagDict

from quorumlog import AsyncClient, QuorumlogError, Tls, connect_async
from quorumlog.client.client import DEFAULT_SERVER
from quorumlog.client.defaults import DEFAULT_REQUEST_TIMEOUT_S
from quorumlog.client.models import RecordMetadata
from quorumlog_faststream.config import Connection, QuorumlogConfig
from quorumlog_faststream.producer import (
    QuorumlogCommand,
    QuorumlogProducer,
    QuorumlogResponse,
    no_requests,
)
from quorumlog_faststream.router import QuorumlogRegistrator
from quorumlog_faststream.sources import Delivery


class QuorumlogBroker(QuorumlogRegistrator, BrokerUsecase[Delivery, AsyncClient, QuorumlogConfig]):
    """A FastStream broker for a quorumlog cluster. The other arguments are FastStream's.

    Args:
        servers: ``host:port`` of one or more nodes, or an address of ``quorumlog.connect``.
        tls, token, request_timeout_s: as in ``AsyncClient``.
        graceful_timeout: at the end, wait this number of seconds for the handlers.
    """

    def __init__(
        self,
        *servers: str,
        tls: Tls | None = None,
        token: str | PathLike[str] | None = None,
        request_timeout_s: float = DEFAULT_REQUEST_TIMEOUT_S,
        graceful_timeout: float | None = 15.0,
        ack_policy: AckPolicy = EMPTY,
        parser: CustomCallable | None = None,
        decoder: CustomCallable | None = None,
        codec: CodecProto | None = None,
        dependencies: Sequence[Dependant] = (),
        middlewares: Sequence[BrokerMiddleware[Any, Any]] = (),
        routers: Iterable[QuorumlogRegistrator] = (),
        description: str | None = None,
        tags: Iterable[Tag | TagDict] = (),
        logger: LoggerProto | None = EMPTY,
        log_level: int = logging.INFO,
        apply_types: bool = True,
        serializer: SerializerProto | None = EMPTY,
        context: ContextRepo | None = None,
    ) -> None:
        self.connection = Connection(servers or (DEFAULT_SERVER,), tls, token)
        self._request_timeout_s = request_timeout_s
        config = QuorumlogConfig(
            connection=self.connection,
            graceful_timeout=graceful_timeout,
            ack_policy=ack_policy,
            broker_parser=parser,
            broker_decoder=decoder,
            broker_codec=codec,
            broker_dependencies=dependencies,
            broker_middlewares=middlewares,
            logger=make_logger_state(logger, log_level, _LoggerStorage),
            fd_config=FastDependsConfig(
                use_fastdepends=apply_types, serializer=serializer, context=context or ContextRepo()
            ),
            extra_context={"broker": self},
        )
        config.producer = self._records = QuorumlogProducer(config)
        specification = BrokerSpec(
            url=list(self.connection.servers),
            protocol="quorumlog",
            protocol_version="1",
            description=description,
            tags=tags,
            security=None,
        )
        super().__init__(config=config, specification=specification, routers=routers)

    @property
    def client(self) -> AsyncClient:
        """The client of a connected broker, for topics, tables, locks and dead letters."""
        return self.connection.client

    async def _connect(self) -> AsyncClient:
        client = connect_async(
            ",".join(self.connection.servers),
            tls=self.connection.tls,
            token=self.connection.token,
            request_timeout_s=self._request_timeout_s,
        )
        try:
            await client.list_topics()
        except BaseException:
            await client.close()
            raise
        self.connection.opened = client
        return client

    async def start(self) -> None:
        """Connect, and start all subscribers. If one of them fails, the broker is stopped."""
        await self.connect()
        try:
            await super().start()
        except BaseException:
            await self.stop()
            raise

    async def stop(
        self,
        exc_type: type[BaseException] | None = None,
        exc_val: BaseException | None = None,
        exc_tb: TracebackType | None = None,
    ) -> None:
        """Stop all subscribers at once, and close the client. Can be called again."""
        try:
            await super().stop(exc_type, exc_val, exc_tb)
            await self._records.close()
        finally:
            client, self._connection, self.connection.opened = self._connection, None, None
            if client is not None:
                await client.close()

    async def ping(self, timeout: float | None = None) -> bool:  # noqa: ASYNC109  # FastStream's name
        """Return whether a node answers within ``timeout`` seconds."""
        if self._connection is None:
            return False
        try:
            async with asyncio.timeout(timeout):
                await self._connection.list_topics()
        except (TimeoutError, QuorumlogError):
            return False
        return True

    async def publish(
        self,
        message: SendableMessage,
        topic: str,
        *,
        key: bytes | str | None = None,
        partition: int | None = None,
        headers: dict[str, Any] | None = None,
        correlation_id: str | None = None,
        reply_to: str = "",
        delay_s: float | None = None,
        timestamp: datetime | int | None = None,
    ) -> RecordMetadata:
        """Append a message, and return its position when it is committed.

        Args:
            key: messages with the same key go to the same partition.
            headers: values that are not bytes are stored as text.
            reply_to: the topic for the result of the handler.
            delay_s: queues deliver the message after this time. Other subscribers do not wait.
            timestamp: the time of the event, as in ``Producer.send``.

        Raises:
            QuorumlogError: as ``Producer.send``.
        """
        command = QuorumlogCommand(
            message,
            topic=topic,
            key=key,
            partition=partition,
            headers=headers,
            correlation_id=correlation_id or self.config.id_generator(),
            reply_to=reply_to,
            delay_s=delay_s,
            timestamp=timestamp,
        )
        return cast(RecordMetadata, await self._basic_publish(command, producer=self._records))

    async def publish_batch(  # type: ignore[override]  # each broker has its own arguments
        self,
        *messages: SendableMessage | QuorumlogResponse,
        topic: str,
        key: bytes | str | None = None,
        partition: int | None = None,
        headers: dict[str, Any] | None = None,
        correlation_id: str | None = None,
        reply_to: str = "",
        timestamp: datetime | int | None = None,
    ) -> list[RecordMetadata]:
        """As :meth:`publish`, for several messages. After an error, some may be appended."""
        command = QuorumlogCommand(
            *messages,
            topic=topic,
            key=key,
            partition=partition,
            headers=headers,
            correlation_id=correlation_id or self.config.id_generator(),
            reply_to=reply_to,
            timestamp=timestamp,
        )
        sent = await self._basic_publish_batch(command, producer=self._records)
        return cast(list[RecordMetadata], sent)

    async def request(
        self,
        message: SendableMessage,
        topic: str,
        /,
        timeout: float = 0.5,  # noqa: ASYNC109  # FastStream's name
    ) -> Any:
        """Raises FeatureNotSupportedException."""
        raise no_requests()


class _LoggerStorage(DefaultLoggerStorage):
    """Creates the logger of a broker that was given none."""

    def register_subscriber(self, params: dict[str, Any]) -> None:
        """Do nothing, because the columns of the log have no fixed width."""

    def get_logger(self, *, context: ContextRepo) -> LoggerProto:
        logger = self._get_logger_ref() or get_broker_logger(
            name="quorumlog",
            default_context={"topic": "", "group": ""},
            message_id_ln=24,
            fmt="%(asctime)s %(levelname)-8s %(topic)s | %(group)s | %(message_id)s - %(message)s",
            context=context,
            log_level=self.logger_log_level,
        )
        self._logger_ref.add(logger)
        return logger
