"""The subscriber: gets records from its source, and passes them to the handlers.

The *source* is a queue or a consumer (``sources.py``). A subscriber with handlers has three levels
of tasks::

    _run            one: opens the source again after an error
      _work         the *loops*, `max_workers` of them: each takes one record after the other
        _handle     one for each record: FastStream parses it, and calls the handler

``stop`` cancels the idle loops at once, and the busy ones after FastStream's ``graceful_timeout``.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, Literal, cast

from faststream import AckPolicy, Response
from faststream._internal.configs import SubscriberUsecaseConfig
from faststream._internal.constants import EMPTY
from faststream._internal.endpoint.subscriber import SubscriberUsecase
from faststream._internal.endpoint.subscriber.call_item import CallsCollection
from faststream._internal.endpoint.utils import process_msg
from faststream._internal.types import BrokerMiddleware
from faststream.exceptions import IncorrectState, SetupError
from faststream.message import StreamMessage

from quorumlog import QuorumlogError
from quorumlog._base.runtime.logger import text_of
from quorumlog._base.runtime.tasks import gather, start_task
from quorumlog._base.scalars import argument
from quorumlog._shared.handlers.failures import postponement
from quorumlog.client.routing.retry import can_retry
from quorumlog.protocol.job_headers import delay_ms
from quorumlog_faststream import handlers, message
from quorumlog_faststream.config import Connection, QuorumlogConfig
from quorumlog_faststream.message import QuorumlogMessage
from quorumlog_faststream.postponing import Postponing
from quorumlog_faststream.publisher import ReplyPublisher
from quorumlog_faststream.sources import Delivery, GroupSource, LogSource, QueueSource, Source
from quorumlog_faststream.specification import SubscriberDocument

Start = Literal["earliest", "latest"] | datetime

_REOPEN_S: Final = 1.0
_DEFAULT_MAX_ATTEMPTS: Final = 5


@dataclass(kw_only=True)
class SubscriberOptions(SubscriberUsecaseConfig):
    """The arguments of ``broker.subscriber``, which describes them."""

    group: str | None
    queue: str | None
    start: Start | None
    max_workers: int
    max_attempts: int | None
    ordered: bool
    retry_delay_s: float
    auto_commit_s: float
    ttl_s: float

    def __post_init__(self) -> None:
        self.parser, self.decoder = message.parse, message.decode
        self.max_workers = argument(self.max_workers)
        self.retry_delay_s = argument(self.retry_delay_s)
        if self.group is not None and self.queue is not None:
            raise SetupError("a subscriber must have a group or a queue, not both")
        if self.queue is None and (
            self.max_workers != 1 or self.max_attempts is not None or self.ordered
        ):
            raise SetupError("max_workers, max_attempts and ordered need a queue: pass `queue=`")
        if self.max_workers < 1:
            raise SetupError(f"max_workers must be at least 1, not {self.max_workers}")
        delay_ms("retry_delay_s", self.retry_delay_s)

    @property
    def ack_policy(self) -> AckPolicy:
        for policy in (self._ack_policy, self._outer_config.ack_policy):
            if policy is not EMPTY:
                return policy
        return AckPolicy.NACK_ON_ERROR


class QuorumlogSubscriber(SubscriberUsecase[Delivery]):
    """A subscriber of one topic. Without a handler, use ``get_one`` or ``async for``."""

    def __init__(
        self,
        options: SubscriberOptions,
        document: SubscriberDocument,
        calls: CallsCollection[Delivery],
    ) -> None:
        """Use ``broker.subscriber``."""
        super().__init__(options, cast(Any, document), calls)
        self._options = options
        self._document = document
        self._source: Source | None = None
        self._task: asyncio.Task[None] | None = None
        self._loops: list[asyncio.Task[None]] = []
        self._busy: set[asyncio.Task[None]] = set()
        """The loops that have a record."""
        self._handling: set[asyncio.Task[None]] = set()
        """The tasks in which handlers run."""
        self._stopping = asyncio.Event()
        self._call_decorators = (handlers.checked,)

    @property
    def topic(self) -> str:
        return self._document.topic

    @property
    def reader(self) -> object:
        """The same for subscribers that share the records of their topic."""
        return self._options.group or self._options.queue or self

    @property
    def is_handling(self) -> bool:
        """Whether it passes records to handlers now."""
        return self._task is not None and not self._stopping.is_set()

    @property
    def _connection(self) -> Connection:
        return cast(QuorumlogConfig, self._outer_config).connection

    @property
    def _broker_middlewares(self) -> Sequence[BrokerMiddleware[Delivery]]:
        # On both sides, because the program's middlewares may raise RetryLater, or suppress it.
        own = super()._broker_middlewares
        return (Postponing, *own, Postponing) if own else (Postponing,)

    async def start(self) -> None:
        """Join the group. Raises UnknownTopic, and the other errors of the client."""
        if self._task is not None and self._stopping.is_set():
            await self.stop()
        if self._source is not None or self._task is not None:
            return
        # The base class has read the policy before a router was included in its broker.
        self.ack_policy = self._options.ack_policy
        self._SubscriberUsecase__auto_ack_disabled = self._options.auto_ack_disabled
        await super().start()
        await self._open()
        self._stopping = asyncio.Event()
        self._post_start()
        if self.calls:
            self._task = start_task(self._run(), name=f"subscriber of {self.topic}")

    async def stop(self) -> None:
        """Wait for the handlers up to ``graceful_timeout``, cancel the rest, and leave."""
        self.running = False
        self._stopping.set()
        for loop in self._loops:
            if loop not in self._busy:
                loop.cancel()
        if asyncio.current_task() in self._handling:
            return  # after StopConsume, the loop cannot wait for itself
        if (task := self._task) is not None:
            await asyncio.wait([task], timeout=self._outer_config.graceful_timeout or 0)
            for loop in self._loops:
                loop.cancel()
            await asyncio.wait([task])
            self._task = None
        await self._close()

    async def _open(self) -> Source:
        connection = self._connection
        await connection.hooks.before_use(connection.client, self.topic)
        source = self._new_source()
        try:
            await source.open()
        except BaseException:
            await source.close()
            raise
        self._source = source
        return source

    def _new_source(self) -> Source:
        client = self._connection.client
        options = self._options
        if options.queue is not None:
            max_attempts = options.max_attempts
            queue = client.queue(
                self.topic,
                options.queue,
                max_attempts=_DEFAULT_MAX_ATTEMPTS if max_attempts is None else max_attempts,
                ordered=options.ordered,
                start=options.start or "earliest",
                ttl_s=options.ttl_s,
            )
            return QueueSource(queue, options.retry_delay_s)
        if options.group is None:
            consumer = client.consumer([self.topic], start=options.start or "latest")
            return LogSource(consumer, options.retry_delay_s, commits_each=False)
        # An automatic commit would cover each record once the next is taken. That is wrong if the
        # program acknowledges by itself, and too late if the ack must come before the handler.
        commits_each = not self.calls or self.ack_policy in (AckPolicy.MANUAL, AckPolicy.ACK_FIRST)
        member = client.consumer(
            self.topic,
            group=options.group,
            start=options.start or "earliest",
            auto_commit_s=None if commits_each else options.auto_commit_s,
            ttl_s=options.ttl_s,
        )
        if commits_each:
            return LogSource(member, options.retry_delay_s, commits_each=True)
        return GroupSource(member, options.retry_delay_s)

    async def _close(self) -> None:
        source, self._source = self._source, None
        if source is not None:
            try:
                await source.close()
            except QuorumlogError as error:
                self._report("The last outcomes may not be stored", error)

    async def _run(self) -> None:
        """Run the loops, and open the source again after an error."""
        while not self._stopping.is_set():
            try:
                if (source := self._source) is None:
                    # As a loop, so that `stop` does not wait for a cluster that is down.
                    await self._run_loops([start_task(self._reopen())])
                else:
                    count = self._options.max_workers
                    await self._run_loops([start_task(self._work(source)) for _ in range(count)])
            except Exception as error:
                self._report("Reading has failed, and is tried again", error)
                # Without a group or a queue, only the open source knows where to continue.
                has_position = self._options.group is None and self._options.queue is None
                if not (has_position and isinstance(error, QuorumlogError) and can_retry(error)):
                    await self._close()
        await self._close()

    async def _reopen(self) -> None:
        await asyncio.sleep(_REOPEN_S)
        await self._open()

    async def _run_loops(self, loops: list[asyncio.Task[None]]) -> None:
        """Wait for all ``loops``, and raise the first error. An error of the source reaches each
        loop when its handler has ended.
        """
        self._loops = loops
        outcomes = await gather(*loops, return_exceptions=True)
        self._loops = []
        for outcome in outcomes:
            if isinstance(outcome, Exception):
                raise outcome

    async def _work(self, source: Source) -> None:
        task = cast("asyncio.Task[None]", asyncio.current_task())

        async def handle(delivery: Delivery) -> None:
            caller = cast("asyncio.Task[None]", asyncio.current_task())
            self._busy.add(task)
            # In a task of its own, so that its context variables do not reach the next record.
            handling = start_task(self._handle(delivery))
            self._handling.add(handling)
            try:
                await handling
            except asyncio.CancelledError:
                if caller.cancelling():
                    delivery.give_back()
                    raise
                await self._release(delivery, "CancelledError")  # the handler has caused it
            finally:
                self._busy.discard(task)
                self._handling.discard(handling)
                self._connection.hooks.handled(self.reader, delivery.record)

        await source.serve(handle, self._stopping)

    async def _handle(self, delivery: Delivery) -> None:
        """Let FastStream handle one record, and give the record an outcome if FastStream
        has not."""
        if not self.running:
            return delivery.give_back()
        handlers.DELIVERY.set(delivery)
        try:
            with delivery.handling():
                await self.consume(delivery)
        except (asyncio.CancelledError, KeyboardInterrupt):
            raise
        except BaseException as error:  # FastStream has caught all others
            self._report("The handler has failed", error)
            await self._release(delivery, type(error).__name__)
        if delivery.refusal is not None:
            self._report("The subscriber stops", delivery.refusal)
            delivery.give_back()
            await self.stop()
        elif not delivery.is_settled and self.ack_policy is not AckPolicy.MANUAL:
            delivery.is_settled = True
            with suppress(QuorumlogError):  # the record is delivered again then, too
                await delivery.skip()

    async def process_message(self, msg: Delivery) -> Response:
        """Also report a handler's error to the hooks, so that the test client can raise it, as
        FastStream's own test clients do. And repeat a failed record that has no outcome, or the
        next ack of a group would pass it. That happens with ``MANUAL``, and if a parser fails.
        """
        try:
            return await super().process_message(msg)
        except Exception as error:
            if msg.attempt == 1 and postponement(error) is None:
                self._connection.hooks.failed(msg.record, error)
            if self.ack_policy in (AckPolicy.NACK_ON_ERROR, AckPolicy.MANUAL):
                await self._release(msg, None)
            raise

    async def _release(self, delivery: Delivery, reason: str | None) -> None:
        with suppress(QuorumlogError):  # the record is delivered again then, too
            await (await message.parse(delivery)).nack(reason=reason)

    def _report(self, what: str, error: BaseException) -> None:
        context = self.get_log_context(None)
        self._log(logging.ERROR, f"{what}: {text_of(error)}", context, cast(Exception, error))

    async def get_one(
        self,
        *,
        timeout: float = 5,  # noqa: ASYNC109  # FastStream's name
    ) -> QuorumlogMessage | None:
        """Return the next message, for the caller to acknowledge, or None after ``timeout``."""
        try:
            async with asyncio.timeout(timeout):
                delivery = await self._source_without_handlers().get()
        except TimeoutError:
            return None
        return await self._message_of(delivery)

    async def __aiter__(self) -> AsyncIterator[QuorumlogMessage]:
        while True:
            try:
                delivery = await self._source_without_handlers().get()
            except (QuorumlogError, IncorrectState):
                if self._stopping.is_set():
                    return
                raise
            yield await self._message_of(delivery)

    def _source_without_handlers(self) -> Source:
        if self.calls:
            raise SetupError("this subscriber passes its messages to handlers: use another one")
        if self._source is None:
            raise IncorrectState("this subscriber is not running: call `start` first")
        return self._source

    async def _message_of(self, delivery: Delivery) -> QuorumlogMessage:
        parser, decoder = self._get_parser_and_decoder()
        context = self._outer_config.context
        middlewares = (each(delivery, context=context) for each in self._broker_middlewares)
        parsed = await process_msg(
            delivery, middlewares=middlewares, parser=parser, decoder=decoder
        )
        return cast(QuorumlogMessage, parsed)

    def _make_response_publisher(self, message: StreamMessage[Any]) -> Sequence[ReplyPublisher]:
        return [ReplyPublisher(self._outer_config.producer, message.reply_to)]

    def get_log_context(self, message: StreamMessage[Any] | None) -> dict[str, str]:
        group = self._options.group or self._options.queue or ""
        return super().get_log_context(message) | {"topic": self.topic, "group": group}
