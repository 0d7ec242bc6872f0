"""Lets a commit wait for the *outputs*: the records that the producers of its client have accepted.

An offset that is committed before the outputs of its record are acknowledged loses them in a crash.
So a commit takes its offsets, awaits :meth:`OutputBarrier.settled`, and then checks that
``lost_count`` has not grown. ``work`` knows the outputs of each record, and waits only for these
(``handlers/outputs.py``).
"""

import asyncio
from collections import deque
from collections.abc import Callable, Generator
from contextlib import suppress
from contextvars import ContextVar
from functools import cached_property
from typing import Any, Final, NamedTuple, Protocol, TypeVar, cast

from quorumlog._base.program_warnings import warn_of_loss
from quorumlog._shared.handlers.outputs import SharedOutputs
from quorumlog.client.defaults import LAST_DELIVERY_S
from quorumlog.client.shutdown import Shutdown
from quorumlog.errors import OutcomeUnknown, QuorumlogError

T = TypeVar("T")

MAX_UNCOUNTED: Final = 10_000
"""With more failed futures than this, the oldest is counted without waiting for the program."""


class OpenProducer(Protocol):
    """The part of a producer that its client needs."""

    @property
    def is_unfinished(self) -> bool: ...

    def send_now(self) -> "list[asyncio.Future[None]]": ...

    @property
    def delivery_timeout_s(self) -> float: ...

    def has_unawaited(self) -> bool: ...

    def refuse(self) -> None: ...

    def take_loss_report(self, moment: str) -> str | None: ...

    def give_up(self, moment: str) -> None: ...


class Feed(Protocol):
    """A ``send_many`` that reads its records from an iterator, which may read a consumer."""

    def note_input(self) -> None:
        """The iterator reads a consumer, whose commits must wait for this call's records."""

    async def settle(self) -> None:
        """Send the records that were read, wait for them, and count a failure as a loss."""


current_feed: Final[ContextVar[Feed | None]] = ContextVar("quorumlog_feed", default=None)


class DeliveryFuture(asyncio.Future[T]):
    """The outcome of a record or a chunk. It notes whether the program takes its error.

    Attributes:
        was_retrieved: ``await``, ``result`` or ``exception`` has passed the error on.
        is_watched: a call that will raise the error, such as ``send``, waits or has waited for it.
            Any thread may set this.
    """

    was_retrieved = is_watched = False

    def __await__(self) -> Generator[Any, None, T]:
        try:
            return (yield from super().__await__())
        except QuorumlogError:
            self.was_retrieved = True
            raise

    def result(self) -> T:
        try:
            return super().result()
        except QuorumlogError:
            self.was_retrieved = True
            raise

    def exception(self) -> BaseException | None:
        error = super().exception()
        self.was_retrieved = True
        return error

    def peek_error(self) -> BaseException | None:
        """The error or cancellation, for the library's own use. asyncio then does not log it."""
        return asyncio.CancelledError() if self.cancelled() else super().exception()


def as_delivery(future: "asyncio.Future[T]") -> DeliveryFuture[T]:
    """For a future of a producer, whose public signatures name only the base class."""
    return cast("DeliveryFuture[T]", future)


class Failure:
    """A future that has failed, whose error the program may still take."""

    def __init__(
        self,
        future: DeliveryFuture[Any],
        record_count: int,
        error: QuorumlogError,
        producer: OpenProducer,
    ) -> None:
        self._future = future
        self.producer = producer
        self.record_count = record_count
        self.error = error

    @property
    def is_noticed(self) -> bool:
        return self._was_retrieved or self._future.is_watched

    @cached_property
    def _was_retrieved(self) -> bool:
        """The first answer stays, so that the producer, the barrier and a handler agree."""
        self._future.peek_error()  # the caller reports it
        return self._future.was_retrieved


class Losses:
    """Counts the records that have failed without the program noticing."""

    def __init__(self) -> None:
        self._uncounted: deque[Failure] = deque()
        self._lost_count = 0
        self._last_error: QuorumlogError | None = None

    @property
    def lost_count(self) -> int:
        """The number of accepted records that have failed unnoticed.

        The program has noticed an error that ``send`` or ``send_many`` raises, or that it has taken
        from the future before this is read. An error that a callback gets is noticed for its
        producer, but not for the commits of the client.
        """
        self._count_down_to(0)
        return self._lost_count

    @property
    def last_error(self) -> QuorumlogError | None:
        """The error of the last record in ``lost_count``."""
        self._count_down_to(0)
        return self._last_error

    @property
    def is_empty(self) -> bool:
        """Whether nothing is lost, or waits to be counted. Any thread may read this."""
        return not (self._lost_count or self._uncounted)

    def note_lost(
        self, record_count: int, error: QuorumlogError, producer: OpenProducer | None = None
    ) -> None:
        self._lost_count += record_count
        self._last_error = error

    def note_failed(self, failure: Failure) -> None:
        """The records are lost, unless the program has the error when they are counted."""
        self._uncounted.append(failure)
        self._count_down_to(MAX_UNCOUNTED)

    def reset(self) -> None:
        self._count_down_to(0)
        self._lost_count, self._last_error = 0, None

    def _count_down_to(self, remaining: int) -> None:
        while len(self._uncounted) > remaining:
            failure = self._uncounted.popleft()
            if not failure.is_noticed:
                self.note_lost(failure.record_count, failure.error, failure.producer)


class ClientLosses(Losses):
    """The losses of all producers of a client, and which of them a ``flush`` has raised."""

    def __init__(self, producers: dict[OpenProducer, None]) -> None:
        super().__init__()
        self.producers = producers
        """Each stays here until its close has ended. Any thread may add one."""
        self._unflushed: dict[OpenProducer | None, int] = {}
        """``lost_count`` after each producer's last loss, unless ``flush`` has raised since. None
        stands for those that cannot flush any more."""

    def note_lost(
        self, record_count: int, error: QuorumlogError, producer: OpenProducer | None = None
    ) -> None:
        super().note_lost(record_count, error)
        self._unflushed[producer] = self._lost_count
        for closed in self._unflushed.keys() - self.producers.keys() - {None}:
            self._unflushed[None] = max(self._unflushed.pop(closed), self._unflushed.get(None, 0))

    def note_flushed(self, producer: OpenProducer) -> None:
        """``flush`` tells the program of the losses of ``producer``."""
        self._count_down_to(0)
        self._unflushed.pop(producer, None)

    def skip_flushed(self, known_count: int) -> int:
        """Return ``lost_count`` if ``flush`` has raised all losses since it was ``known_count``,
        and otherwise ``known_count``.

        This is for commits that the program asks for. An automatic one cannot know whether the
        program has caught the error, or is ending because of it.
        """
        has_others = max(self._unflushed.values(), default=0) > known_count
        return known_count if has_others else self._lost_count


class OutputBarrier(ClientLosses):
    """The open producers of one client, and all that they have lost, which is never reset. Use it
    in the event loop."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        super().__init__({})
        self.shutdown = Shutdown(now_s)
        self.shared = SharedOutputs(self.producers)
        self.feeds: dict[Feed, None] = {}
        """Those that read a consumer. Any thread may add one."""
        self.reports: deque[str] = deque()
        """What closed producers have not delivered, until it is raised or warned of."""
        self._close_deadline_s: float | None = None

    async def settled(self) -> None:
        """Send all accepted records now, and wait until each is acknowledged or has failed.

        Later records do not prolong the wait. If nothing is pending, this does not suspend. It
        raises no error of a record, and leaves them for ``flush``.
        """
        for feed in list(self.feeds):
            await feed.settle()
        pending = [each for producer in list(self.producers) for each in producer.send_now()]
        if pending:
            await asyncio.wait(pending)  # which, if it is cancelled, leaves them to other callers

    async def deliver_last(self) -> None:
        """Refuse further records, and wait for the accepted ones. All calls together take at most
        ``LAST_DELIVERY_S``."""
        if self._close_deadline_s is None:
            self._close_deadline_s = asyncio.get_running_loop().time() + LAST_DELIVERY_S
        for producer in list(self.producers):
            producer.refuse()
        with suppress(TimeoutError):
            async with asyncio.timeout_at(self._close_deadline_s), self.shutdown.limit():
                await self.settled()

    async def deliver_all(self) -> None:
        """As :meth:`deliver_last`, and then wait until the delivery timeouts of the records. A call
        such as ``send`` reports its own record, so that alone does not prolong the wait."""
        await self.deliver_last()
        unawaited = [each for each in list(self.producers) if each.has_unawaited()]
        if pending := [each for producer in unawaited for each in producer.send_now()]:
            with suppress(TimeoutError):
                async with self.shutdown.limit():
                    await asyncio.wait(pending)

    def report_losses(self, *, has_failed: bool) -> None:
        """Raise OutcomeUnknown for missing records. If the program ``has_failed``, warn instead, so
        that its exception stays. Call this in its thread, so that a warning points at its line."""
        reports = []
        with suppress(IndexError):
            while True:
                reports.append(self.reports.popleft())
        if report := "; ".join(reports):
            if not has_failed:
                raise OutcomeUnknown(report)
            warn_of_loss(report, may_raise=False)


class ConsumerOutputs:
    """The outputs that the commits of one consumer depend on, outside of ``work``."""

    def __init__(self, barrier: OutputBarrier) -> None:
        self._barrier = barrier
        self._known_count = 0

    def skip_all(self) -> None:
        """The losses so far fail no commit."""
        self._known_count = self._barrier.lost_count

    def skip_flushed(self) -> None:
        """The losses that ``flush`` has raised fail no commit."""
        self._known_count = self._barrier.skip_flushed(self._known_count)

    async def first_loss(self) -> QuorumlogError | None:
        """Wait for the outputs, and return an error if one is lost."""
        barrier = self._barrier
        await barrier.settled()
        return barrier.last_error if barrier.lost_count > self._known_count else None


class OutputsSince(NamedTuple):
    """The outputs of a whole client, since its ``lost_count`` was ``known_count``."""

    barrier: OutputBarrier
    known_count: int

    async def first_loss(self) -> QuorumlogError | None:
        """Wait for them, and return an error if one has failed unnoticed."""
        barrier = self.barrier
        await barrier.settled()
        has_lost = barrier.lost_count > barrier.skip_flushed(self.known_count)
        return barrier.last_error if has_lost else None
