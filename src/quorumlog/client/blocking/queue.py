"""A queue consumer for programs without asyncio, which ``Client.queue`` returns.

The ``AsyncQueue`` itself runs in the client's background event loop, which also renews its lease.
These classes pass the calls of threads to it. In ``work``, the runner runs in that loop too,
and calls the handlers in threads.
"""

import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from typing import Any, Generic, Self

from quorumlog._base.runtime.background_loop import BackgroundLoop, Handle
from quorumlog._shared.handlers.defaults import (
    DEFAULT_GRACE_S,
    DEFAULT_MAX_RETRY_DELAY_S,
    DEFAULT_RETRY_DELAY_S,
)
from quorumlog._shared.handlers.drivers import run_in_threads
from quorumlog._shared.handlers.options import WorkOptions, check_for_threads
from quorumlog.client.groups.job_work import JobScheduler
from quorumlog.client.groups.jobs import Delivery, postponed, rejected, released
from quorumlog.client.groups.queue import AsyncQueue
from quorumlog.client.groups.session import ACCEPTED, GIVEN_BACK, Outcome
from quorumlog.errors import Closed, QuorumlogError
from quorumlog.types import V


class Job(Delivery[V]):
    """A record that only this queue consumer has, while its queue is open. A ``Queue`` returns
    it, or passes it to the handler of ``work``.

    ``work`` settles it for you. Otherwise accept, release or reject it once, in any thread.
    ``AsyncJob`` describes the errors.
    """

    __slots__ = ("_background", "_queue")

    _queue: "Queue[V]"
    """A queue that the program has dropped stays open for its jobs."""

    def __init__(self, background: BackgroundLoop, *delivery: Any) -> None:
        """Use ``queue.get``."""
        super().__init__(*delivery)
        self._background = background

    def accept(self) -> None:
        """The record is processed, and is not delivered again.

        This first waits for the records that the client's producers have taken; in ``work``, only
        for those that its handler may have produced. If one of them has failed unnoticed, the job
        is delivered again instead, and this raises ``AssignmentLost``.
        """
        self._settle_and_wait(ACCEPTED)

    def release(self, delay_s: float = 0.0, reason: str = "") -> None:
        """Deliver the record again after ``delay_s``. After its last attempt, it becomes a dead
        letter with ``reason``.
        """
        self._settle_and_wait(released(delay_s, reason))

    def retry_later(self, delay_s: float = DEFAULT_RETRY_DELAY_S) -> None:
        """Deliver the record again after ``delay_s``. This attempt does not count."""
        self._settle_and_wait(postponed(delay_s))

    def reject(self, reason: str) -> None:
        """Make the record a dead letter now. It keeps 500 bytes of ``reason``."""
        self._settle_and_wait(rejected(reason))

    def _settle_and_wait(self, outcome: Outcome) -> None:
        try:
            self._background.run(self._settle(outcome))
        except QuorumlogError:
            raise
        except BaseException:
            self._was_interrupted = True
            raise


class Queue(Handle, Generic[V]):
    """A queue consumer, which gets records of a topic that no other consumer of its group has.
    ``Client.queue`` returns it.

    Prefer ``work``, which settles each job by the outcome of your handler. Iterate or call ``get``
    only to settle jobs yourself.

    Use it in a ``with`` statement. Any number of threads can get jobs from it. ``AsyncQueue``
    describes what happens during an outage.
    """

    def __init__(self, queue: AsyncQueue[V], background: BackgroundLoop) -> None:
        """Use ``client.queue``."""
        self.topic = queue.topic
        self.group = queue.group
        self._queue = queue
        self._background = background
        self._on_drop = background.on_drop(self, queue.close)

    def _reopen(self, fresh: Self) -> None:
        if self.is_stopped:
            fresh.stop()
        if not self._queue._is_closed:
            fresh._on_drop.detach()
            super()._reopen(fresh)
            self._on_drop = self._background.on_drop(self, self._queue.close)

    def _job(self, *delivery: Any) -> Job[V]:
        job: Job[V] = Job(self._background, *delivery)
        job._queue = self
        return job

    def __enter__(self) -> Self:
        self.open()
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def stop(self) -> None:
        """End iteration and ``work`` after the current jobs, and give back the prefetched ones.

        This never waits or raises, so a signal handler or any thread can call it at any time. The
        jobs that the program has can be settled until the queue is closed.

        After it, ``get`` raises ``TimedOut`` at once, so poll ``while not queue.is_stopped``.
        """
        self._queue.stop()

    def close(self) -> None:
        """Send all outcomes, and leave the group. Jobs that are not settled are delivered again,
        and this attempt counts. Can be called again.
        """
        with suppress(Closed):
            self._background.run(self._queue.close())
        self._on_drop.detach()

    def __iter__(self) -> Iterator[Job[V]]:
        return self

    def __next__(self) -> Job[V]:
        try:
            return self._hand_over(lambda: self._queue.take(self._job))
        except StopAsyncIteration:
            raise StopIteration from None

    def get(self, timeout_s: float | None = None) -> Job[V]:
        """Return the next job.

        Raises:
            TimedOut: there was none within ``timeout_s``, or the queue is stopped.
            Unavailable: the queue could not rejoin its group for 120 s. It keeps trying.
            UnknownTopic: the topic or the group was deleted.
        """
        return self._hand_over(lambda: self._queue._get(self._job, timeout_s))

    def _hand_over(self, get: Callable[[], Awaitable[Job[V]]]) -> Job[V]:
        """Return the job of ``get``, or give it back if this thread is interrupted."""
        taken: list[Job[V]] = []

        async def take() -> Job[V]:
            taken.append(await get())
            return taken[0]

        async def give_back() -> None:
            for job in taken:
                job._settle_soon(GIVEN_BACK)

        try:
            return self._background.run(take())
        except (QuorumlogError, StopAsyncIteration):
            raise
        except BaseException:
            # Ctrl-C may arrive after the job was taken.
            with suppress(Closed):
                self._background.start(give_back())
            raise

    def work(
        self,
        handler: Callable[[Job[V]], object],
        *,
        concurrency: int = 1,
        retry_delay_s: float = DEFAULT_RETRY_DELAY_S,
        max_retry_delay_s: float = DEFAULT_MAX_RETRY_DELAY_S,
        stop: threading.Event | None = None,
        grace_s: float = DEFAULT_GRACE_S,
        log_messages: bool = False,
    ) -> None:
        """Call ``handler`` for each job, in threads, until :meth:`stop` is called, the event
        ``stop`` is set, or Ctrl-C is pressed.

        A job is accepted when its handler returns, rejected when it raises ``Reject`` or the value
        cannot be decoded, and released when it raises another exception. A handler can also settle
        its job itself. ``sys.exit`` in a handler, or another error that is no ``Exception``, stops
        the work, and is then raised here. Each call gets a copy of the present context variables.
        ``RetryLater`` and an outage of the cluster cost no attempt.

        Args:
            concurrency: the number of threads.
            retry_delay_s: the delay after the first failed attempt. It doubles with each attempt,
                up to ``max_retry_delay_s``.
            grace_s: after ``stop``, wait this long for the handlers, and then give their jobs back.
                That attempt does not count. A thread cannot be cancelled, so it may still run.
            log_messages: log the messages of all exceptions, although they may quote records.

        Raises:
            InvalidArgument: ``handler`` is an ``async def`` function or a generator, or has
                returned a coroutine.
        """
        options = WorkOptions(
            concurrency, retry_delay_s, max_retry_delay_s, None, grace_s, log_messages
        )
        work_in_threads(self, handler, options, stop)

    # tools/blocking.py writes the rest of this class: run `make pages`.

    def open(self) -> None:
        """Join the group, and create its dead-letter topic unless it exists. Can be called again.

        Raises:
            UnknownTopic, InvalidArgument.
        """
        self._background.run(self._queue.open())

    @property
    def is_stopped(self) -> bool:
        """Whether ``stop`` was called."""
        return self._queue.is_stopped


def work_in_threads(
    queue: Queue[V],
    handler: Callable[[Job[V]], object],
    options: WorkOptions,
    stop: threading.Event | None,
) -> None:
    """As ``Queue.work``, with the options that only ``quorumlog work`` has."""
    check_for_threads(handler, stop)
    queue.open()
    background = queue._background
    # Handlers that compute would delay the renewals, so a second process must be ready for them.
    if (renewer := queue._queue._services.tables.renewer) is not None:
        background.run(renewer.prepare(options.concurrency))
    run_in_threads(JobScheduler(queue._queue, queue._job, options), handler, stop, background)
