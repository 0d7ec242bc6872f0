"""Processes a produce stream: many requests at a time, with responses in order for each partition.

The broker gets requests as they arrive, without waiting for earlier ones. A response is sent as
soon as all earlier requests of its partition have one, together with all others that can be sent by
then. One task per stream reads; a request costs callbacks only.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterable, Callable, Iterable, Sequence
from functools import partial
from time import perf_counter
from typing import Generic, TypeVar

from quorumlog.broker.limits import Limits
from quorumlog.broker.values import ProduceAck
from quorumlog.errors import OutcomeUnknown, QuorumlogError
from quorumlog.log.format.fast_dataclass import fast_dataclass
from quorumlog.runtime.metrics import Histogram
from quorumlog.runtime.tasks import Wakeup
from quorumlog.types import MAX_MESSAGE_BYTES

Message = TypeVar("Message")

TopicPartition = tuple[str, int]
"""Topic and partition. Requests for one partition get their responses in order."""


@fast_dataclass(frozen=True, slots=True)
class Submission:
    """A request that the broker has: its partition, its size and its outcome.

    ``arrived_s`` is a time of ``perf_counter``. After one that ``took_long``, other tasks run
    before the next request of the same message.
    """

    partition: TopicPartition
    request_id: int
    size_bytes: int
    outcome: "asyncio.Future[ProduceAck] | QuorumlogError"
    arrived_s: float
    took_long: bool = False


@fast_dataclass(frozen=True, slots=True)
class Answer:
    """The final outcome of a request, ready to be sent."""

    partition: TopicPartition
    request_id: int
    outcome: ProduceAck | QuorumlogError


class ProducePipeline(Generic[Message]):
    """Serves one stream.

    It stops reading at ``max_unanswered_requests``, or when the largest possible message could
    exceed ``max_unanswered_bytes``. Then gRPC's flow control stops the client. The requests of the
    last message may exceed the first limit. A request counts until its response is sent, so a
    client that does not read responses is stopped as well.
    """

    def __init__(
        self,
        accept: Callable[[Message], Iterable[Submission]],
        limits: Limits,
        durations: Histogram,
    ) -> None:
        """``accept`` returns an iterator that submits the requests of one message one by one.

        An error as the outcome of a request is its response. If ``accept`` raises an error, the
        stream ends.
        """
        self._accept = accept
        self._durations = durations
        self._max_requests = limits.max_unanswered_requests
        self._max_bytes = limits.max_unanswered_bytes - MAX_MESSAGE_BYTES
        self._unanswered: dict[TopicPartition, deque[Submission]] = {}
        self._ready: list[Submission] = []
        self._unanswered_requests = 0
        self._unanswered_bytes = 0
        self._is_interrupted = False
        self._wakeup = Wakeup()
        self._space_freed = Wakeup()

    async def answers(self, messages: AsyncIterable[Message]) -> AsyncGenerator[list[Answer]]:
        """Iterate over the responses, all that are ready at a time, until the last request in
        ``messages`` has one.

        To stop reading, close the iterator (``contextlib.aclosing``). This does not cancel requests
        that were submitted. Raises what reading ``messages`` and ``accept`` raise.
        """
        reader = asyncio.create_task(self._read(messages))
        reader.add_done_callback(lambda done: self._wakeup.notify())
        try:
            while True:
                while self._ready:
                    ready, self._ready = self._ready, []
                    observe_durations(self._durations, ready)
                    yield [
                        Answer(each.partition, each.request_id, _outcome(each)) for each in ready
                    ]
                    self._release(ready)
                if self._is_interrupted:
                    self._is_interrupted = False
                    yield []
                    continue
                if reader.done():
                    reader.result()
                    if not self._unanswered_requests:
                        return
                await self._wakeup.wait()
        finally:
            reader.cancel()
            await asyncio.wait([reader])

    def interrupt(self) -> None:
        """Let :meth:`answers` return an empty list, so that its caller can send something else."""
        self._is_interrupted = True
        self._wakeup.notify()

    async def _read(self, messages: AsyncIterable[Message]) -> None:
        async for message in messages:
            for submission in self._accept(message):
                self._take(submission)
                if submission.took_long:
                    await asyncio.sleep(0)
            while self._full():
                await self._space_freed.wait()

    def _take(self, submission: Submission) -> None:
        self._unanswered_requests += 1
        self._unanswered_bytes += submission.size_bytes
        self._unanswered.setdefault(submission.partition, deque()).append(submission)
        if isinstance(submission.outcome, QuorumlogError):
            self._settle(submission.partition)
        else:
            # This runs in a later turn of the event loop, even if the future is already done.
            submission.outcome.add_done_callback(partial(self._settle, submission.partition))

    def _full(self) -> bool:
        return (
            self._unanswered_requests >= self._max_requests
            or self._unanswered_bytes > self._max_bytes
        )

    def _release(self, submissions: Sequence[Submission]) -> None:
        self._unanswered_requests -= len(submissions)
        for each in submissions:
            self._unanswered_bytes -= each.size_bytes
        self._space_freed.notify()

    def _settle(self, partition: TopicPartition, done: object = None) -> None:
        """Move the settled requests at the head of the partition's queue to the answers."""
        queue = self._unanswered.get(partition)
        if queue is None:
            return
        while queue and (isinstance(head := queue[0].outcome, QuorumlogError) or head.done()):
            self._ready.append(queue.popleft())
        if not queue:
            del self._unanswered[partition]
        self._wakeup.notify()


def observe_durations(durations: Histogram, answered: Iterable[Submission]) -> None:
    now_s, observe = perf_counter(), durations.observe
    for submission in answered:
        observe(now_s - submission.arrived_s)


def _outcome(submission: Submission) -> ProduceAck | QuorumlogError:
    """Return the outcome of a request. Any error that is not of ``quorumlog.errors`` is a bug: it
    is raised and ends the stream, and the client treats the outcomes as unknown."""
    if isinstance(submission.outcome, QuorumlogError):
        return submission.outcome
    if submission.outcome.cancelled():
        return OutcomeUnknown("the request was cancelled before it was committed")
    error = submission.outcome.exception()
    if error is None:
        return submission.outcome.result()
    if isinstance(error, QuorumlogError):
        return error
    raise error
