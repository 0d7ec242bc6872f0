"""Registers subscribers and publishers, in a broker or in a router."""

from collections.abc import Iterable, Sequence
from typing import Any, cast

from fast_depends.dependencies import Dependant
from faststream import AckPolicy
from faststream._internal.broker.registrator import Registrator
from faststream._internal.configs import BrokerConfig, PublisherUsecaseConfig
from faststream._internal.constants import EMPTY
from faststream._internal.endpoint.subscriber.call_item import CallsCollection
from faststream._internal.parser import CodecProto
from faststream._internal.types import BrokerMiddleware, CustomCallable
from faststream.exceptions import SetupError

from quorumlog_faststream.config import QuorumlogConfig
from quorumlog_faststream.publisher import QuorumlogPublisher
from quorumlog_faststream.sources import Delivery
from quorumlog_faststream.specification import (
    PublisherChannel,
    PublisherDocument,
    SubscriberChannel,
    SubscriberDocument,
)
from quorumlog_faststream.subscriber import QuorumlogSubscriber, Start, SubscriberOptions


class QuorumlogRegistrator(Registrator[Delivery, QuorumlogConfig]):
    """What brokers and routers have in common."""

    def subscriber(  # type: ignore[override]  # each broker has its own arguments
        self,
        topic: str,
        *,
        group: str | None = None,
        queue: str | None = None,
        start: Start | None = None,
        ack_policy: AckPolicy = EMPTY,
        retry_delay_s: float = 1.0,
        max_workers: int = 1,
        max_attempts: int | None = None,
        ordered: bool = False,
        auto_commit_s: float = 5.0,
        ttl_s: float = 10.0,
        no_reply: bool = False,
        dependencies: Sequence[Dependant] = (),
        parser: CustomCallable | None = None,
        decoder: CustomCallable | None = None,
        codec: CodecProto | None = None,
        title: str | None = None,
        description: str | None = None,
        include_in_schema: bool = True,
        persistent: bool = True,
    ) -> QuorumlogSubscriber:
        """Return a subscriber of ``topic``. The arguments from ``no_reply`` on are FastStream's.

        Args:
            group: share the partitions with the other members of this consumer group.
            queue: share the records with the other consumers of this queue. Without a group or a
                queue, each process gets all records, and stores no position.
            start: where a new group or queue begins. None: ``earliest``, or without either
                ``latest``.
            ack_policy: default: ``NACK_ON_ERROR``, so a record whose handler fails comes again.
            retry_delay_s: the delay after the first nack. It doubles each time, up to 300 s.
            max_workers: in a queue, the number of handlers that run at once.
            max_attempts: in a queue, a record becomes a dead letter after this number of
                deliveries. None: 5.
            ordered: in a queue, deliver a record only when the earlier ones with its key are
                finished.
            auto_commit_s: in a group, commit at this interval.
            ttl_s: other members get the records this long after this process has died.
        """
        config = cast(BrokerConfig, self.config)
        options = SubscriberOptions(
            _outer_config=config,
            _ack_policy=ack_policy,
            no_reply=no_reply,
            group=group,
            queue=queue,
            start=start,
            max_workers=max_workers,
            max_attempts=max_attempts,
            ordered=ordered,
            retry_delay_s=retry_delay_s,
            auto_commit_s=auto_commit_s,
            ttl_s=ttl_s,
        )
        channel = SubscriberChannel(
            topic=topic, title_=title, description_=description, include_in_schema=include_in_schema
        )
        calls = CallsCollection[Delivery]()
        subscriber = QuorumlogSubscriber(options, SubscriberDocument(config, channel, calls), calls)
        super().subscriber(subscriber, persistent)
        return subscriber.add_call(
            parser_=parser, decoder_=decoder, dependencies_=dependencies, codec_=codec
        )

    def publisher(  # type: ignore[override]  # each broker has its own arguments
        self,
        topic: str,
        *,
        key: bytes | str | None = None,
        headers: dict[str, Any] | None = None,
        reply_to: str = "",
        batch: bool = False,
        title: str | None = None,
        description: str | None = None,
        schema: Any | None = None,
        include_in_schema: bool = True,
        persistent: bool = True,
    ) -> QuorumlogPublisher:
        """Return a publisher to ``topic``. The arguments from ``title`` on are FastStream's.

        Args:
            key, headers, reply_to: for all its messages, unless a message has its own.
            batch: publish each item of a handler's result as a message.
        """
        config = cast(BrokerConfig, self.config)
        channel = PublisherChannel(
            topic=topic,
            title_=title,
            description_=description,
            schema_=schema,
            include_in_schema=include_in_schema,
        )
        publisher = QuorumlogPublisher(
            PublisherUsecaseConfig(_outer_config=config),
            PublisherDocument(config, channel),
            key=key,
            headers=dict(headers or {}),
            reply_to=reply_to,
            batch=batch,
        )
        super().publisher(publisher, persistent)
        return publisher

    def include_router(self, router: Registrator[Delivery, Any], **options: Any) -> None:
        """Add the subscribers and publishers of a router. The options are FastStream's."""
        if not isinstance(router, QuorumlogRegistrator):
            raise SetupError(f"router must be a QuorumlogRouter, not {type(router).__name__}")
        super().include_router(router, **options)


class QuorumlogRouter(QuorumlogRegistrator):
    """Subscribers and publishers that a broker includes later.

    Args:
        prefix: is put before the names of their topics, but not of their groups.
    """

    def __init__(
        self,
        prefix: str = "",
        *,
        ack_policy: AckPolicy = EMPTY,
        dependencies: Sequence[Dependant] = (),
        middlewares: Sequence[BrokerMiddleware[Any, Any]] = (),
        routers: Iterable[QuorumlogRegistrator] = (),
        parser: CustomCallable | None = None,
        decoder: CustomCallable | None = None,
        include_in_schema: bool | None = None,
    ) -> None:
        config = QuorumlogConfig(
            prefix=prefix,
            ack_policy=ack_policy,
            broker_dependencies=dependencies,
            broker_middlewares=middlewares,
            broker_parser=parser,
            broker_decoder=decoder,
            include_in_schema=include_in_schema,
        )
        super().__init__(config=config, routers=routers)
