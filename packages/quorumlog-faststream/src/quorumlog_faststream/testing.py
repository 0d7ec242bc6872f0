"""The test client: the real subscribers and publishers, on a node in memory."""

import asyncio
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from typing import Any, Final, cast

from faststream._internal.testing.broker import TestBroker
from faststream.exceptions import SetupError

from quorumlog import AsyncClient, ConsumedRecord
from quorumlog._base.scalars import argument
from quorumlog.client.models import RecordMetadata
from quorumlog_faststream.broker import QuorumlogBroker
from quorumlog_faststream.config import Hooks
from quorumlog_faststream.handlers import DELIVERY
from quorumlog_faststream.publisher import QuorumlogPublisher
from quorumlog_faststream.subscriber import QuorumlogSubscriber

_POLL_S: Final = 0.1

_Due = tuple[object, str, int, int | None]
"""A reader, and the topic, partition and offset of a record."""
_Place = tuple[str, int, int | None]
"""The topic, partition and offset of a record."""


class TestQuorumlogBroker(TestBroker[QuorumlogBroker, QuorumlogBroker], broker=QuorumlogBroker):
    """Runs a broker on a node in memory, for ``async with``. Topics are created when they are used.

    A ``publish`` of the test returns when each subscriber or group has handled the message once,
    and also the messages that those handlers have published. It raises the first exception of
    these handlers.

    Args:
        with_real: use the broker's servers. No topic is created, and ``publish`` does not wait.
        connect_only: do not start the broker. None: only if ``TestApp`` is in the same statement.
        partitions: of the topics that are created.
        wait_s: ``publish`` raises TimeoutError if the handlers take longer. None: it does not wait.
        raise_errors: False leaves the exceptions of handlers to the ``ack_policy`` alone.
    """

    def __init__(
        self,
        broker: QuorumlogBroker,
        /,
        *,
        with_real: bool = False,
        connect_only: bool | None = None,
        partitions: int = 1,
        wait_s: float | None = 10.0,
        raise_errors: bool = True,
    ) -> None:
        # To the base class, the node in memory is a real cluster.
        super().__init__(broker, with_real=True, connect_only=connect_only)
        self._broker = broker
        self._is_in_memory = not with_real
        self._partitions = partitions
        self._wait_s = wait_s
        self._raise_errors = raise_errors

    @asynccontextmanager
    async def _create_ctx(self) -> AsyncGenerator[list[QuorumlogBroker], None]:
        async with AsyncExitStack() as stack:
            if self._is_in_memory:
                # Imported here, because a program without tests needs no node.
                from quorumlog.testing import MemoryNode

                if self._broker.connection.opened is not None:
                    raise SetupError("the broker is connected to its cluster: stop it first")
                node = await stack.enter_async_context(MemoryNode())
                stack.enter_context(self._redirected(node.address))
            yield await stack.enter_async_context(super()._create_ctx())

    @contextmanager
    def _redirected(self, address: str) -> Iterator[None]:
        connection = self._broker.connection
        before = connection.servers, connection.tls, connection.hooks
        connection.servers, connection.tls = [address], None
        connection.hooks = _TestHooks(
            self._broker, self._partitions, self._wait_s, self._raise_errors
        )
        try:
            yield
        finally:
            connection.servers, connection.tls, connection.hooks = before

    @asynccontextmanager
    async def _do_start(self, broker: QuorumlogBroker) -> AsyncGenerator[QuorumlogBroker, None]:
        async with super()._do_start(broker):
            try:
                yield broker
            finally:
                # First, because the base class resets the handlers while they could still run.
                await broker.stop()

    def create_publisher_fake_subscriber(
        self, broker: QuorumlogBroker, publisher: QuorumlogPublisher
    ) -> tuple[QuorumlogSubscriber, bool]:
        """Return a subscriber that fills the mock of ``publisher``."""
        recorder = broker.subscriber(
            publisher.topic, no_reply=True, include_in_schema=False, persistent=False
        )
        return recorder, False

    async def _fake_connect(self, broker: QuorumlogBroker, *args: Any, **kwargs: Any) -> None:
        """Do nothing. The base class calls this only for brokers without a connection."""


class _TestHooks(Hooks):
    """The hooks that create topics, and make a test's ``publish`` wait for the handlers.

    Each published record is *due* for every reader of its topic, until that reader has handled it.
    An error of a handler is raised by the ``publish`` that has caused it, also through the records
    that other handlers have published in between.
    """

    def __init__(
        self, broker: QuorumlogBroker, partitions: int, wait_s: float | None, raise_errors: bool
    ) -> None:
        self._broker = broker
        self._partitions = partitions
        self._wait_s = wait_s
        self._raise_errors = raise_errors
        self._errors: dict[_Place, Exception] = {}
        self._causes: dict[_Place, _Place] = {}
        """For each record that a handler has published, the record that it was handling."""
        self._due: set[_Due] = set()
        self._handled: set[_Due] = set()
        """A handler can end before the acknowledgement of its record arrives."""
        self._changed = asyncio.Event()

    async def before_use(self, client: AsyncClient, topic: str) -> None:
        await client.create_topic(topic, self._partitions, exist_ok=True)

    async def published(self, records: Sequence[RecordMetadata]) -> None:
        self._due.update(
            (reader, topic, each.partition, each.offset)
            for reader, topic in self._readers()
            for each in records
            if each.topic == topic
        )
        places = set(map(_place_of, records))
        if (delivery := DELIVERY.get(None)) is not None:
            self._causes |= dict.fromkeys(places, _place_of(delivery.record))
        elif self._wait_s is not None:
            try:
                await self._wait(self._wait_s)
            except TimeoutError:
                self._raise_error_of(places)  # a group that repeats a record holds up the others
                raise
            self._raise_error_of(places)

    def failed(self, record: ConsumedRecord, error: Exception) -> None:
        if self._raise_errors:
            self._errors.setdefault(_place_of(record), error)

    def _raise_error_of(self, places: set[_Place]) -> None:
        for place, error in self._errors.items():
            while place in self._causes:
                place = self._causes[place]
            if place in places:
                raise error

    async def _wait(self, wait_s: float) -> None:
        try:
            async with asyncio.timeout(argument(wait_s)):
                while self._remaining():
                    self._changed.clear()
                    with suppress(TimeoutError):  # a subscriber may have stopped
                        await asyncio.wait_for(self._changed.wait(), _POLL_S)
        except TimeoutError:
            topics = sorted({topic for _, topic, _, _ in self._due})
            raise TimeoutError(
                f"messages of {topics} were not handled within {wait_s:g} s: if that is "
                "intended, pass `wait_s=None` to TestQuorumlogBroker"
            ) from None

    def handled(self, reader: object, record: ConsumedRecord) -> None:
        self._handled.add((reader, record.topic, record.partition, record.offset))
        self._changed.set()

    def _readers(self) -> set[tuple[object, str]]:
        subscribers = cast(list[QuorumlogSubscriber], self._broker.subscribers)
        return {(each.reader, each.topic) for each in subscribers if each.is_handling}

    def _remaining(self) -> bool:
        """Whether a record is still due. Subscribers that have stopped are not waited for."""
        readers = self._readers()
        self._due = {each for each in self._due - self._handled if each[:2] in readers}
        return bool(self._due)


def _place_of(record: ConsumedRecord | RecordMetadata) -> _Place:
    return record.topic, record.partition, record.offset
