"""Processes a produce stream: many requests at a time, with responses in order for each partition.

The broker gets requests as they arrive, without waiting for earlier ones. A response is sent as
soon as all earlier requests of its partition have one, together with all others that can be sent by
then. Both happen in callbacks. The tasks of a stream run only when it has to wait.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from itertools import groupby
from operator import itemgetter
from time import perf_counter
from typing import Final, Generic, TypeVar

from quorumlog._base.runtime.metrics import Histogram
from quorumlog._base.runtime.tasks import Wakeup
from quorumlog.api.serving.duplex import Duplex, Pause
from quorumlog.api.serving.request_reader import RequestReader
from quorumlog.errors import OutcomeUnknown, QuorumlogError
from quorumlog.replication.batch_memory import SMALL_BYTES
from quorumlog.server.broker.limits import Limits
from quorumlog.server.partition.values import ProduceAck
from quorumlog.types import MAX_MESSAGE_BYTES

Request = TypeVar("Request")
Response = TypeVar("Response")

Outcome = asyncio.Future[ProduceAck]

Submission = tuple[Outcome, tuple[str, int], int, int, float]
"""A request that the broker has: its outcome, its topic and partition, its id, its size in bytes,
and when it arrived by ``perf_counter``. It is a plain tuple, because each batch makes one."""

_SIZE_BYTES: Final = itemgetter(3)
_ARRIVED_S: Final = itemgetter(4)


class ProducePipeline(Generic[Request, Response]):
    """Serves one stream.

    It stops reading at ``max_unanswered_requests``, or when the largest possible message could
    exceed ``max_unanswered_bytes``. Then flow control stops the client. The requests of the last
    message may exceed the first limit. A request counts until its response is sent, so a client
    that does not read responses is stopped as well. While the node ``is_crowded`` with uncommitted
    batches, a stream has only one large message at a time.
    """

    def __init__(
        self,
        duplex: Duplex[Request],
        respond: Callable[[list[Submission]], Iterable[Response]],
        limits: Limits,
        durations: Histogram,
        is_crowded: Callable[[], bool],
    ) -> None:
        """``respond`` returns the messages for requests whose outcomes are done. If it raises an
        error, the stream ends after the messages that it has yielded."""
        self._is_crowded = is_crowded
        self._duplex = duplex
        self._respond = respond
        self._durations = durations
        self._max_requests = limits.max_unanswered_requests
        self._max_bytes = limits.max_unanswered_bytes - MAX_MESSAGE_BYTES
        self._waiting: list[Submission] = []
        """The requests that wait for their outcome or an earlier one, in the order of arrival."""
        self._running: set[Outcome] = set()
        """The outcomes that were not done when they were last looked at."""
        self._ready: list[Submission] = []
        self._sending: list[Submission] | None = None
        """The requests whose responses :meth:`responses` has to yield. None: it is idle."""
        self._unsent: deque[Response] = deque()
        self._error: Exception | None = None
        self._unanswered_requests = 0
        self._unanswered_bytes = 0
        self._wakeup = Wakeup()
        self._released = Wakeup()

    async def responses(
        self, accept: Callable[[Request], Pause | None]
    ) -> AsyncGenerator[Response]:
        """Serve the stream until its last request has a response, and iterate over the responses
        that could not be sent at once. ``accept`` submits the requests of a message, and passes
        them to :meth:`add`.

        To stop reading, close the iterator (``contextlib.aclosing``). This does not cancel requests
        that were submitted. Raises what reading, ``accept`` and ``respond`` raise.
        """
        async with RequestReader(self._read(accept), self._wakeup, self._close) as reader:
            while self._sending is not None or not reader.done():
                if self._sending is None:
                    await self._wakeup.wait()
                    continue
                while self._unsent:
                    yield self._unsent.popleft()
                if self._error is not None:
                    raise self._error
                self._release(self._sending)
                self._sending = None
                self.flush()

    def _close(self) -> None:
        self._sending = []  # so that late outcomes send nothing

    def add(self, submissions: Sequence[Submission]) -> Pause | None:
        """Wait for the outcomes of ``submissions``. Returns a pause if the stream is full."""
        self._waiting += submissions
        self._unanswered_requests += len(submissions)
        running, settle = self._running, self._settle
        for outcome, _, _, size_bytes, _ in submissions:
            self._unanswered_bytes += size_bytes
            running.add(outcome)
            # This runs in a later turn of the event loop, even if the future is already done.
            outcome.add_done_callback(settle)
        return self._wait_for_room if self._is_full() else None

    def flush(self) -> None:
        """Call ``respond`` with the requests that are ready, even if there are none. While earlier
        responses wait for the client, this happens after they are sent."""
        if self._sending is not None:
            return
        ready, self._ready = self._ready, []
        observe_durations(self._durations, ready)
        unsent = self._unsent
        try:
            unsent.extend(self._respond(ready))
            while unsent and self._duplex.send_now(unsent[0]):
                unsent.popleft()
        except Exception as error:  # `responses` raises it
            self._error = error
        if unsent or self._error is not None:
            self._sending = ready
            self._wakeup.notify()
        else:
            self._release(ready)

    async def _read(self, accept: Callable[[Request], Pause | None]) -> None:
        await self._duplex.deliver(accept)
        while self._unanswered_requests:
            await self._released.wait()

    async def _wait_for_room(self) -> None:
        while self._is_full():
            await self._released.wait()

    def _is_full(self) -> bool:
        return (
            self._unanswered_requests >= self._max_requests
            or self._unanswered_bytes > self._max_bytes
            or (self._unanswered_bytes > SMALL_BYTES and self._is_crowded())
        )

    def _release(self, answered: Sequence[Submission]) -> None:
        self._unanswered_requests -= len(answered)
        self._unanswered_bytes -= sum(map(_SIZE_BYTES, answered))
        self._released.notify()

    def _settle(self, done: Outcome) -> None:
        """Answer all requests that can be answered. The batches of many partitions commit in one
        turn of the event loop, so the first of their callbacks does the work for all."""
        if done not in self._running:
            return
        waiting, running, blocked = [], set(), set()
        for submission in self._waiting:
            outcome, partition, _, _, _ = submission
            if not outcome.done():
                running.add(outcome)
                blocked.add(partition)
            if partition in blocked:
                waiting.append(submission)
            else:
                self._ready.append(submission)
        self._waiting, self._running = waiting, running
        if self._ready:
            self.flush()


def observe_durations(durations: Histogram, answered: Iterable[Submission]) -> None:
    now_s = perf_counter()
    for arrived_s, of_one_message in groupby(answered, _ARRIVED_S):
        durations.observe(now_s - arrived_s, len(list(of_one_message)))


def refused(error: QuorumlogError) -> Outcome:
    """The outcome of a request that has failed at once."""
    outcome: Outcome = asyncio.get_running_loop().create_future()
    # A traceback leads to the frame that has this outcome. That cycle would keep the whole message
    # in memory until a garbage collection.
    error.__traceback__ = error.__cause__ = error.__context__ = None
    outcome.set_exception(error)
    outcome.exception()  # retrieved, so that asyncio does not log it if the stream ends first
    return outcome


def error_of(outcome: Outcome) -> QuorumlogError:
    """The error of a request that has failed. Any error that is not of ``quorumlog.errors`` is a
    bug: it is raised and ends the stream, and the client treats the outcomes as unknown."""
    error = None if outcome.cancelled() else outcome.exception()
    if error is None:
        return OutcomeUnknown("the request was cancelled before it was committed")
    if isinstance(error, QuorumlogError):
        return error
    raise error
