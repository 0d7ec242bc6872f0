"""Where a subscriber gets its records, and what ack, nack and reject do there.

A *source* hands out *deliveries*, each with one record. There are two kinds:

==============  =========================  ====================================================
outcome         ``QueueSource``            ``LogSource``: a consumer, with or without a group
==============  =========================  ====================================================
ack (accept)    the job is accepted        the position moves on
nack (release)  it is delivered again      the consumer waits, and goes back to the record
reject          it becomes a dead letter   the position moves on
==============  =========================  ====================================================
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Final

from quorumlog import AssignmentLost, ConfigError, ConsumedRecord, InvalidArgument
from quorumlog._base.runtime.backoff import delay_after
from quorumlog._shared.handlers.outputs import current_outputs
from quorumlog.client.consuming.consumer import AsyncConsumer
from quorumlog.client.groups.jobs import AsyncJob, postponed
from quorumlog.client.groups.queue import AsyncQueue
from quorumlog.client.groups.session import GIVEN_BACK

MAX_RETRY_DELAY_S: Final = 300.0
_GRACE_S: Final = 86_400.0
"""A rebalance waits for the handler. At a stop, the subscriber applies ``graceful_timeout``."""


class Delivery(ABC):
    """One record for one handler. It is the ``raw_message`` of FastStream.

    Attributes:
        attempt: how often the record was delivered, including this time.
        is_settled: whether it was accepted, released or rejected.
        refusal: why its handler cannot run at all.
    """

    def __init__(self, record: ConsumedRecord, attempt: int, retry_delay_s: float) -> None:
        self.record = record
        self.attempt = attempt
        self.is_settled = False
        self.refusal: ConfigError | None = None
        longest_s = max(retry_delay_s, MAX_RETRY_DELAY_S)
        self.retry_delay_s = delay_after(attempt, retry_delay_s, longest_s)

    def handling(self) -> AbstractContextManager[None]:
        """Surrounds the handler, which has a task of its own. What that produces concerns no other
        subscriber."""
        if (outputs := current_outputs.get()) is not None:
            outputs.task_id = id(asyncio.current_task())
        return nullcontext()

    @abstractmethod
    async def accept(self) -> None: ...

    @abstractmethod
    async def release(self, delay_s: float, reason: str) -> None: ...

    @abstractmethod
    async def reject(self, reason: str) -> None: ...

    @abstractmethod
    def postpone(self, delay_s: float) -> None:
        """As :meth:`release`, but this attempt does not count."""

    @abstractmethod
    async def skip(self) -> None:
        """The handler has ended without an outcome, as after ``SkipMessage``."""

    @abstractmethod
    def give_back(self) -> None:
        """The subscriber stops. The record is delivered again, and this attempt does not count."""


Handle = Callable[[Delivery], Awaitable[None]]


class Source(ABC):
    """The queue or consumer from which one subscriber reads."""

    @abstractmethod
    async def open(self) -> None: ...

    @abstractmethod
    async def get(self) -> Delivery:
        """Wait for the next record. A cancelled call loses none."""

    async def serve(self, handle: Handle, stop: asyncio.Event) -> None:
        """Pass one record after the other to ``handle``, until ``stop`` is set."""
        while not stop.is_set():
            await handle(await self.get())

    @abstractmethod
    async def close(self) -> None:
        """Leave the group. Records that are not finished are delivered again."""


class QueueSource(Source):
    """A work queue. Any number of tasks can get records."""

    def __init__(self, queue: AsyncQueue, retry_delay_s: float) -> None:
        self._queue = queue
        self._retry_delay_s = retry_delay_s

    async def open(self) -> None:
        await self._queue.open()

    async def get(self) -> Delivery:
        return _JobDelivery(await self._queue._take_for_work(AsyncJob), self._retry_delay_s)

    async def close(self) -> None:
        await self._queue.close()


class _JobDelivery(Delivery):
    """A job of a queue. The cluster stores its outcome, and counts its attempts."""

    def __init__(self, job: AsyncJob, retry_delay_s: float) -> None:
        super().__init__(job.record, job.attempt, retry_delay_s)
        self._job = job

    def handling(self) -> AbstractContextManager[None]:
        return self._job._collecting_outputs()

    async def accept(self) -> None:
        await self._job.accept()

    async def release(self, delay_s: float, reason: str) -> None:
        await self._job.release(delay_s, reason)

    async def reject(self, reason: str) -> None:
        await self._job.reject(reason)

    def postpone(self, delay_s: float) -> None:
        self._job._settle_soon(postponed(delay_s))

    async def skip(self) -> None:
        await self._job.release(self.retry_delay_s, "the handler has not acknowledged the message")

    def give_back(self) -> None:
        if not self._job.is_settled:
            self._job._settle_soon(GIVEN_BACK)


class LogSource(Source):
    """A consumer, with or without a group. Getting a record finishes the one before it, unless that
    was released: then the consumer goes back to it."""

    def __init__(
        self,
        consumer: AsyncConsumer,
        retry_delay_s: float,
        commits_each: bool,
    ) -> None:
        self._consumer = consumer
        self._retry_delay_s = retry_delay_s
        self._commits_each = commits_each
        self._last: _LogDelivery | None = None
        self._released: dict[int, tuple[int, int]] = {}
        """By partition: the offset of the record that was released, and its attempt."""

    async def open(self) -> None:
        await self._consumer.open()

    async def get(self) -> Delivery:
        last = self._last
        if last is not None and last.again_at_s is not None:
            await self._wait_for_retry(last)
            record = last.record
            # The next owner of a lost partition begins at or before this record.
            with suppress(AssignmentLost, InvalidArgument):
                await self._consumer.seek(record.topic, record.partition, record.offset)
        self._last = None
        self._last = self._delivery_of(await anext(self._consumer))
        return self._last

    def _delivery_of(self, record: ConsumedRecord) -> "_LogDelivery":
        offset, attempts = self._released.pop(record.partition, (None, 0))
        attempt = attempts + 1 if offset == record.offset else 1
        return _LogDelivery(self, record, attempt, self._retry_delay_s)

    async def _wait_for_retry(self, delivery: "_LogDelivery") -> None:
        if delivery.again_at_s is not None:
            await asyncio.sleep(delivery.again_at_s - asyncio.get_running_loop().time())
            self._released[delivery.record.partition] = delivery.record.offset, delivery.failures

    async def commit(self, delivery: "_LogDelivery") -> None:
        # A commit covers all records that were returned, so a late one would cover a later record.
        if self._commits_each and delivery is self._last:
            await self._consumer.commit()

    async def close(self) -> None:
        # As after an exception, so that closing does not count the last record as processed.
        await self._consumer.__aexit__(asyncio.CancelledError, None, None)


class GroupSource(LogSource):
    """A member of a group whose records are finished when their handlers end. It uses ``work``."""

    def __init__(self, consumer: AsyncConsumer, retry_delay_s: float) -> None:
        super().__init__(consumer, retry_delay_s, commits_each=False)

    async def serve(self, handle: Handle, stop: asyncio.Event) -> None:
        async def finish(record: ConsumedRecord) -> None:
            delivery = self._delivery_of(record)
            await handle(delivery)
            if not delivery.is_finished:
                raise _Unfinished(delivery)

        while not stop.is_set():
            try:
                await self._consumer.work(finish, stop=stop, grace_s=_GRACE_S)
            except _Unfinished as unfinished:
                if not stop.is_set():
                    await self._wait_for_retry(*unfinished.args)


class _Unfinished(Exception):
    """Ends ``work`` before the present record."""


class _LogDelivery(Delivery):
    """A record of a consumer. Its outcome is only noted here, and its source acts on it.

    Attributes:
        is_finished: the position may pass the record.
        again_at_s: it was released, and is delivered again at this time of the event loop.
        failures: the attempts that it has used by then.
    """

    def __init__(
        self, source: LogSource, record: ConsumedRecord, attempt: int, retry_delay_s: float
    ) -> None:
        super().__init__(record, attempt, retry_delay_s)
        self.is_finished = False
        self.failures = attempt
        self.again_at_s: float | None = None
        self._source = source

    async def accept(self) -> None:
        self.is_finished = True
        await self._source.commit(self)

    async def release(self, delay_s: float, reason: str) -> None:
        self.again_at_s = asyncio.get_running_loop().time() + delay_s

    async def reject(self, reason: str) -> None:
        await self.accept()

    def postpone(self, delay_s: float) -> None:
        self.failures -= 1
        self.again_at_s = asyncio.get_running_loop().time() + delay_s

    async def skip(self) -> None:
        self.is_finished = True

    def give_back(self) -> None:
        """Closing the source commits no record that is not finished."""
