"""A queue consumer for asyncio, which ``AsyncClient.queue`` returns.

The members of a queue share the records of a topic one by one, and not by partitions. Each record
is delivered as a *job* until a consumer accepts it. This class joins the group, hands the received
records to the tasks that wait, and joins again after a lost lease. A ``Session`` talks to the
cluster, and a ``JobScheduler`` passes the jobs to the handlers of ``work``.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Generic, Self

from quorumlog._base.runtime import checks
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.pacer import Pacer
from quorumlog._base.runtime.tasks import Tasks, after_failure
from quorumlog._shared.handlers.defaults import (
    DEFAULT_GRACE_S,
    DEFAULT_MAX_RETRY_DELAY_S,
    DEFAULT_RETRY_DELAY_S,
)
from quorumlog._shared.handlers.drivers import run_in_tasks
from quorumlog._shared.handlers.options import WorkOptions, check_for_tasks
from quorumlog.client.consuming.consumed import prepare_codec
from quorumlog.client.defaults import DEFAULT_RETRY_TIMEOUT_S
from quorumlog.client.groups import joining
from quorumlog.client.groups.job_work import JobScheduler, KeyOrder
from quorumlog.client.groups.jobs import AsyncJob, J
from quorumlog.client.groups.joining import GroupServices
from quorumlog.client.groups.letters.keeping import take_over_queue_progress
from quorumlog.client.groups.session import Session
from quorumlog.client.groups.shared import find_shared
from quorumlog.client.routing.routes import TopicLayout
from quorumlog.codec import Codec
from quorumlog.coordination.table import AsyncTable
from quorumlog.errors import (
    Closed,
    ComparisonFailed,
    InvalidArgument,
    PermissionDenied,
    QuorumlogError,
    TimedOut,
    Unavailable,
)
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import QueueSettings
from quorumlog.protocol.names import (
    GROUP_TABLE,
    MAX_GROUP_CHARACTERS,
    MAX_NAME_CHARACTERS,
    QUEUE_TABLE,
    dead_letter_topic,
)
from quorumlog.protocol.topic_config import COMPACT
from quorumlog.types import Start, V

_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class QueueOptions(Generic[V]):
    """The arguments of ``AsyncClient.queue``, which describes them."""

    start: Start
    settings: QueueSettings
    ttl_s: float
    codec: Codec[V] | None


class AsyncQueue(Generic[V]):
    """A queue consumer for asyncio, which gets records of a topic that no other consumer of its
    group has. ``AsyncClient.queue`` returns it.

    Prefer ``work``, which settles each job by the outcome of your handler. Iterate or call ``get``
    only to settle jobs yourself.

    Use it in an ``async with`` statement. Any number of tasks can get jobs from it.

    While the cluster cannot be reached, the queue tries to join the group again. A read raises
    ``Unavailable`` after each 120 s of that, and ``work`` keeps waiting.
    """

    def __init__(
        self, services: GroupServices, topic: str, group: str, options: QueueOptions[V]
    ) -> None:
        """Use ``client.queue``."""
        self.topic = topic
        self.group = group
        self._job_durations = services.metrics.job_durations(group) if services.metrics else None
        self._services = services
        self._shutdown = services.readers.outputs.shutdown
        self._options = options
        self._port = services.port(QUEUE_TABLE + group)
        self._table: AsyncTable[bytes] = AsyncTable(self._port, None)
        self._layouts: dict[str, TopicLayout] = {}
        self._session: Session | None = None
        self._waiters: deque[asyncio.Future[None]] = deque()
        self._waiting = 0
        self._pacer = Pacer()
        self._schedulers: dict[JobScheduler, None] = {}
        """One for each ``work`` that runs."""
        self._key_order = KeyOrder() if options.settings.ordered else None
        self._error: QuorumlogError | None = None
        self._outage: Unavailable | None = None
        """It is raised once, and the queue continues to try to join."""
        self._tasks = Tasks()
        self._opening = asyncio.Lock()
        self._is_open = self._is_closed = self._is_stopped = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._open_timeout: asyncio.Timeout | None = None

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    async def open(self) -> None:
        """Join the group, and create its dead-letter topic unless it exists. Can be called again.

        Raises:
            UnknownTopic, InvalidArgument.
        """
        self._services.readers.nodes.affinity.check_loop(asyncio.get_running_loop())
        self._loop = asyncio.get_running_loop()
        async with self._opening:
            if not (self._is_open or self._is_closed or self._is_stopped):
                timeout = asyncio.timeout(None)  # it expires at `stop`
                try:
                    async with timeout as self._open_timeout:
                        await self._open()
                except TimeoutError:
                    if not timeout.expired():
                        raise
                finally:
                    self._open_timeout = None
        if self._is_closed:
            await self.close()
            raise Closed("this queue is closed")

    async def _open(self) -> None:
        services, topic = self._services, self.topic
        await joining.check_kind(services, self.group, QUEUE_TABLE, GROUP_TABLE, "a consumer group")
        await self._check_not_shared()
        await prepare_codec(self._options.codec)
        self._layouts = {topic: await services.layout(topic)}
        is_compacted = services.tables.routes.is_compacted(topic)
        if is_compacted and not await _works_on(services, topic, self.group):
            raise InvalidArgument(
                f"topic {topic!r} is compacted, so a later record of the same key would delete an "
                "unfinished job: use another topic, or a consumer group if only the last "
                "record of each key matters"
            )
        dead_letters = dead_letter_topic(topic, self.group)
        if len(dead_letters) > MAX_NAME_CHARACTERS:
            raise InvalidArgument(
                f"the name of the dead-letter topic must have at most {MAX_NAME_CHARACTERS}"
                f" characters, not {len(dead_letters)}: use a shorter topic or group"
            )
        if (earlier := await services.find(dead_letters)) is None:
            await services.create_topic(dead_letters)
        elif not await _works_on(services, topic, self.group):
            await _check_not_compacted(services, dead_letters)
            if "." in topic + self.group:
                await _check_no_namesake(services, topic, self.group)
        await self._join(earlier)
        self._is_open = True
        services.members[self] = None

    async def _check_not_shared(self) -> None:
        """Raise InvalidArgument if a new queue would take the name of a group of Kafka's clients.
        The nodes refuse that too, but only after the dead-letter topic is created. A queue that
        exists does not depend on the shared table."""
        services = self._services
        is_new = await services.find(QUEUE_TABLE + self.group) is None
        if is_new and await find_shared(services, self.group) is not None:
            raise InvalidArgument(f"group {self.group!r} is a consumer group: use another name")

    async def _join(self, dead_letters: TopicLayout | None = None) -> None:
        """``dead_letters``: their topic, if an earlier queue of this name may have used it."""
        table, options = self._table, self._options
        lease, _, _ = await joining.join(
            self._services, table, self._layouts, options.start, options.ttl_s
        )
        try:
            key = f"{keys.SETTINGS}{self.topic}"
            if dead_letters is not None and await table.get(key) is None:
                await take_over_queue_progress(
                    self._services, table, self.group, self.topic, dead_letters
                )
            # A consumer that joins again stores its settings only if the topic was dropped since.
            with suppress(ComparisonFailed):
                await table.put(key, keys.encode(options.settings), if_absent=self._is_open)
        except BaseException:
            lease._abandon()
            raise
        self._session = Session(
            self._port,
            self.group,
            self.topic,
            lease,
            # A crash would use up the only attempt of the records that no handler has begun.
            self._options.settings.max_attempts > 1,
            self._wanted_count,
            self._wake,
            self._ended,
            self._services,
        )

    def _ended(self, error: QuorumlogError) -> None:
        """Join again after the end of a session, or pass a lasting error on to the program."""
        session, self._session = self._session, None
        if self._is_closed or self._is_stopped:
            if session is not None and session.has_lost_outcomes:
                reason = "the last outcomes were not confirmed, so their jobs may run again"
                self._services.membership_lost(self.group, reason)
        elif joining.can_join_again(error):
            self._services.membership_lost(self.group, str(error))
            after_failure(self._tasks.start(self._join_again(), self.group), self._ended)
        else:
            self._error = error
            self._wake()

    async def _join_again(self) -> None:
        try:
            await joining.join_again(
                self._services, self.group, self._join, DEFAULT_RETRY_TIMEOUT_S, self._note_outage
            )
        except QuorumlogError as error:
            self._ended(error)
        finally:
            self._outage = None

    def _note_outage(self, error: Unavailable) -> None:
        self._outage = error
        self._wake()

    def stop(self) -> None:
        """End iteration and ``work`` after the current jobs, and give back the prefetched ones.

        This never waits or raises, so a signal handler or any thread can call it at any time. The
        jobs that the program has can be settled until the queue is closed.

        After it, ``get`` raises ``TimedOut`` at once, so poll ``while not queue.is_stopped``.
        """
        self._shutdown.begin()
        self._is_stopped = True
        if self._loop is not None:
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._on_stop)

    @property
    def is_stopped(self) -> bool:
        """Whether ``stop`` was called."""
        return self._is_stopped

    def _on_stop(self) -> None:
        self._tasks.cancel()
        if self._open_timeout is not None and not self._open_timeout.expired():
            self._open_timeout.reschedule(0)
        if self._session is not None:
            self._session.stop_receiving()
        self._wake()

    async def close(self) -> None:
        """Send all outcomes, and leave the group. Jobs that are not settled are delivered again,
        and this attempt counts. Can be called again."""
        if self._services.readers.nodes.affinity.is_unusable:
            return
        self._is_closed = True
        self._error = Closed("this queue is closed")
        self._tasks.cancel()
        self._wake()
        if self._session is not None:
            await self._session.close()
        await self._tasks.close()
        # Only now, so that the client completes a close that was interrupted.
        self._services.members.pop(self, None)

    def __aiter__(self) -> AsyncIterator[AsyncJob[V]]:
        return self

    async def __anext__(self) -> AsyncJob[V]:
        return await self.take(AsyncJob)

    async def get(self, timeout_s: float | None = None) -> AsyncJob[V]:
        """Return the next job. A cancelled call loses none.

        Raises:
            TimedOut: there was none within ``timeout_s``, or the queue is stopped.
            Unavailable: the queue could not rejoin its group for 120 s. It keeps trying.
            UnknownTopic: the topic or the group was deleted.
        """
        return await self._get(AsyncJob, timeout_s)

    async def _get(self, kind: Callable[..., J], timeout_s: float | None) -> J:
        limit_s = checks.time_limit(timeout_s)
        await self.open()
        try:
            async with asyncio.timeout(limit_s):
                return await self.take(kind)
        except TimeoutError:
            raise TimedOut(f"no job arrived within {timeout_s} s") from None
        except StopAsyncIteration:
            raise TimedOut(
                "this queue is stopped: end the loop when `is_stopped` is true"
            ) from None

    async def take(self, kind: Callable[..., J]) -> J:
        """Return the next job, for both clients. Raises StopAsyncIteration after ``stop``."""
        if not self._is_open:
            await self.open()
        await self._pacer.pace()
        while not self._is_stopped:
            if (job := self._take_received(kind)) is not None:
                return job
            await self._wait(self._session)
        raise StopAsyncIteration

    async def _take_for_work(self, kind: Callable[..., J]) -> J:
        """As :meth:`take` for an open queue, but only log an outage."""
        while True:
            try:
                return await self.take(kind)
            except Unavailable as error:
                self._outlast(error)

    def _poll(self, kind: Callable[..., J]) -> J | None:
        """As :meth:`_take_for_work`, without waiting. After None, the schedulers get woken."""
        try:
            if (job := self._take_received(kind)) is not None:
                return job
        except Unavailable as error:
            self._outlast(error)
        if self._session is not None:
            self._session.want()
        return None

    def _take_received(self, kind: Callable[..., J]) -> J | None:
        session = self._session
        if session is not None and session.received and session.lease.is_valid:
            message, sequence = session.received.popleft()
            session.want()
            return kind(message, sequence, session, self.topic, self._options.codec)
        if self._error is not None:
            raise self._error
        if self._outage is not None:
            outage, self._outage = self._outage, None
            raise outage
        return None

    def _outlast(self, error: Unavailable) -> None:
        if error is self._error:
            raise error
        _log.warning("group_left", group=self.group, reason=str(error))

    def _wanted_count(self) -> int:
        return self._waiting + sum(each.wanted_count for each in self._schedulers)

    async def _wait(self, session: Session | None) -> None:
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        self._waiting += 1
        if session is not None:
            session.want()
        try:
            await waiter
        except asyncio.CancelledError:
            if waiter in self._waiters:
                self._waiters.remove(waiter)
            self._wake()  # its record may have arrived
            raise
        finally:
            self._waiting -= 1

    def _wake(self) -> None:
        """Wake one waiting task for each received record, or all after an error or a stop. Then
        each ``work`` takes what is left."""
        count = 0 if self._session is None else len(self._session.received)
        wakes_all = self._error is not None or self._outage is not None or self._is_stopped
        while self._waiters and (count or wakes_all):
            waiter = self._waiters.popleft()
            if not waiter.done():
                waiter.set_result(None)
                count = max(count - 1, 0)
        for scheduler in self._schedulers:
            scheduler.wake()

    async def work(
        self,
        handler: Callable[[AsyncJob[V]], object],
        *,
        concurrency: int = 1,
        retry_delay_s: float = DEFAULT_RETRY_DELAY_S,
        max_retry_delay_s: float = DEFAULT_MAX_RETRY_DELAY_S,
        timeout_s: float | None = None,
        stop: asyncio.Event | None = None,
        grace_s: float = DEFAULT_GRACE_S,
        log_messages: bool = False,
    ) -> None:
        """Call ``handler`` for each job, until :meth:`stop` is called or the event ``stop`` is set.

        A job is accepted when its handler returns, rejected when it raises ``Reject`` or the value
        cannot be decoded, and released when it raises another exception. A handler can also settle
        its job itself. ``sys.exit`` in a handler, or another error that is no ``Exception``, stops
        the work, and is then raised here. Each call gets a copy of the present context variables.
        ``RetryLater`` and an outage of the cluster cost no attempt.

        Args:
            concurrency: the number of handlers that run at once.
            retry_delay_s: the delay after the first failed attempt. It doubles with each attempt,
                up to ``max_retry_delay_s``.
            timeout_s: cancel a handler after this time, which is a failed attempt.
            grace_s: after ``stop``, wait this long for the handlers, and then cancel them. That
                attempt does not count.
            log_messages: log the messages of all exceptions, although they may quote records.

        Raises:
            InvalidArgument: ``handler`` is not an ``async def`` function, or is a generator.
        """
        options = WorkOptions(
            concurrency, retry_delay_s, max_retry_delay_s, timeout_s, grace_s, log_messages
        )
        await work_in_tasks(self, handler, options, stop)


async def work_in_tasks(
    queue: AsyncQueue[V],
    handler: Callable[[AsyncJob[V]], object],
    options: WorkOptions,
    stop: asyncio.Event | None,
) -> None:
    """As ``AsyncQueue.work``, with the options that only ``quorumlog work`` has."""
    check_for_tasks(handler, stop)
    await queue.open()
    await run_in_tasks(JobScheduler(queue, AsyncJob, options), handler, stop)


async def _works_on(services: GroupServices, topic: str, group: str) -> bool:
    """Whether the queue ``group`` exists, and has had a consumer for ``topic``."""
    if await services.find(QUEUE_TABLE + group) is None:
        return False
    table: AsyncTable[bytes] = AsyncTable(services.port(QUEUE_TABLE + group), None)
    return await table.get(f"{keys.SETTINGS}{topic}") is not None


async def _check_not_compacted(services: GroupServices, dead_letters: str) -> None:
    with suppress(PermissionDenied):  # a consumer needs no access to its dead letters
        if (await services.topic_config(dead_letters)).cleanup == COMPACT:
            raise InvalidArgument(
                f"topic {dead_letters!r} is compacted, so it would keep only the last dead letter "
                "of each key: delete it, and let the queue create it"
            )


async def _check_no_namesake(services: GroupServices, topic: str, group: str) -> None:
    """Raise InvalidArgument if another queue has the same dead-letter topic, as topic ``a.b`` with
    group ``c`` has for topic ``a`` with group ``b.c``."""
    words = f"{topic}.{group}".split(".")
    for count in range(1, len(words)):
        other_topic, other_group = ".".join(words[:count]), ".".join(words[count:])
        if other_topic == topic or len(other_group) > MAX_GROUP_CHARACTERS:
            continue
        # A caller that may not see the other queue was allowed this topic by a rule.
        with suppress(PermissionDenied):
            if await _works_on(services, other_topic, other_group):
                raise InvalidArgument(
                    f"queue {other_group!r} keeps the dead letters of topic {other_topic!r} in "
                    f"{dead_letter_topic(topic, group)!r}, which queue {group!r} would use too: "
                    "choose another name for the group"
                )
