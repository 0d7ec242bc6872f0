"""Jobs: the records that a queue has delivered to this consumer.

The program *settles* each job once, with an outcome: accept, release (deliver it again) or reject.
The job of a redriven dead letter shows the original record.
"""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import datetime
from typing import Any, Generic, TypeVar, cast

from quorumlog._base.runtime import checks
from quorumlog._shared.handlers.defaults import DEFAULT_RETRY_DELAY_S
from quorumlog._shared.handlers.failures import Rejection
from quorumlog._shared.handlers.outputs import HandlerOutputs, current_outputs
from quorumlog.client.consuming.consumed import decoded_value
from quorumlog.client.groups.session import ACCEPTED, Outcome, Session, Settlements
from quorumlog.client.models import ConsumedRecord, as_redriven
from quorumlog.client.output_barrier import OutputsSince
from quorumlog.codec import Codec
from quorumlog.errors import AssignmentLost, InvalidArgument
from quorumlog.protocol import job_headers as headers
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.group_keys import MAX_REASON_BYTES, number_of
from quorumlog.types import NO_HEADERS, Offset, V, with_event_time


class Reject(Rejection):
    """The exception with which a handler makes its record a dead letter, without another attempt.
    Raise it for a record that can never succeed, and ``RetryLater`` if the record is not at fault.

    The message is the reason.
    """


def original(record: ConsumedRecord) -> ConsumedRecord:
    """A dead letter as it was in its first topic."""
    rest = dict(record.headers)
    topic = rest.pop(headers.ORIGIN_TOPIC, None)
    partition, offset, timestamp_ms = (
        number_of(rest.pop(name, None))
        for name in (headers.ORIGIN_PARTITION, headers.ORIGIN_OFFSET, headers.ORIGIN_TIMESTAMP_MS)
    )
    if topic is None or partition is None or offset is None or timestamp_ms is None:
        return record  # a program has appended it
    rest.pop(headers.ORIGIN_VERSION, None)
    rest.pop(headers.GROUP, None)
    rest.pop(headers.COMMIT, None)
    rest.pop(headers.ATTEMPTS, None)
    rest.pop(headers.REASON, None)
    name = topic.decode(errors="replace")
    return record._replace(
        offset=Offset(offset),
        headers=rest,
        timestamp_ms=timestamp_ms,
        topic=name,
        partition=partition,
    )


def _version_of(job: pb.Job) -> int:
    """The version of the record in its first topic, or -1."""
    if job.is_redriven:
        version = number_of(job.headers.get(headers.ORIGIN_VERSION))
        return -1 if version is None else version
    return job.version if job.HasField("version") else -1


class Delivery(Generic[V]):
    """The fields of a job, for asyncio and for threads."""

    __slots__ = (
        "_call",
        "_codec",
        "_message",
        "_outcome",
        "_outputs",
        "_record",
        "_sequence",
        "_session",
        "_topic",
        "_was_interrupted",
        "is_settled",
    )

    def __init__(
        self, message: pb.Job, sequence: int, session: Session, topic: str, codec: Codec[V] | None
    ) -> None:
        """Use ``queue.get``."""
        self.is_settled = False
        self._was_interrupted = False
        """The program cannot know whether its last call has settled the job."""
        self._message = message
        self._sequence = sequence
        self._session = session
        self._outputs: HandlerOutputs | OutputsSince = OutputsSince(
            session.outputs, session.outputs.lost_count
        )
        self._topic = topic
        self._codec = codec
        self._record: ConsumedRecord | None = None

    def __repr__(self) -> str:
        return f"<job {self.topic}/{self.partition}@{self.offset}, attempt {self.attempt}>"

    @property
    def record(self) -> ConsumedRecord:
        """The record, with its value as bytes. After a redrive, it has its first offset."""
        if self._record is None:
            job = self._message
            record = ConsumedRecord(
                Offset(job.offset),
                job.value if job.HasField("value") else None,
                job.key if job.HasField("key") else None,
                dict(job.headers) if job.headers else NO_HEADERS,
                job.timestamp_ms,
                self._topic,
                job.partition,
            )
            if job.HasField("event_time_ms"):
                record = with_event_time(record, job.event_time_ms)
            self._record = as_redriven(original(record)) if job.is_redriven else record
        return self._record

    @property
    def value(self) -> V:
        """Raises UndecodableValue if the queue's codec cannot decode it."""
        if self._codec is None:
            job = self._message
            return cast(V, job.value or (b"" if job.HasField("value") else None))
        return decoded_value(self._codec, self.record, _version_of(self._message))

    @property
    def key(self) -> bytes | None:
        return self.record.key

    @property
    def headers(self) -> Mapping[str, bytes]:
        return self.record.headers

    @property
    def topic(self) -> str:
        return self._topic

    @property
    def group(self) -> str:
        return self._session.group

    @property
    def partition(self) -> int:
        return self.record.partition

    @property
    def offset(self) -> int:
        return self.record.offset

    @property
    def is_redriven(self) -> bool:
        """Whether the record was a dead letter, and a redrive has delivered it again."""
        return self._message.is_redriven

    @property
    def timestamp_ms(self) -> int:
        return self.record.timestamp_ms

    @property
    def event_time_ms(self) -> int:
        """The ``timestamp`` that the producer gave, or else ``timestamp_ms``."""
        return self.record.event_time_ms

    @property
    def event_time(self) -> datetime:
        """``event_time_ms`` as a datetime in UTC."""
        return self.record.event_time

    @property
    def attempt(self) -> int:
        """How often the record was delivered, including this time. A redrive begins at 1 again."""
        return self._message.attempt

    @property
    def is_held(self) -> bool:
        """False when the job is settled, or its lease is lost and another consumer may get it."""
        return not self.is_settled and self._session.lease.is_valid

    @contextmanager
    def _collecting_outputs(self) -> Iterator[None]:
        """Surrounds a handler that ``work`` does not call, as in FastStream. Only what it may have
        produced then decides about this job."""
        outputs = self._outputs = HandlerOutputs(self._session.outputs.shared)
        outputs.task_id = id(asyncio.current_task())
        outputs.begin_sharing()
        token = current_outputs.set(outputs)
        try:
            yield
        finally:
            outputs.is_open = False
            outputs.end_sharing()
            if current_outputs.get() is outputs:  # not if the garbage collector closes the handler
                current_outputs.reset(token)

    def _settle_soon(self, outcome: Outcome) -> Settlements:
        """Send the outcome without waiting. Only in the event loop of the client."""
        if self.is_settled:
            raise InvalidArgument("this job is settled already: accept, release or reject it once")
        self._call = self._session.settle(self._message, self._sequence, outcome, self._outputs)
        self._outcome = outcome
        self.is_settled = True
        return self._call

    async def _settle(self, outcome: Outcome) -> None:
        if (loop := self._session.loop) is not asyncio.get_running_loop():
            # A decorator runs the handler with `asyncio.run`, in a thread.
            settling = asyncio.run_coroutine_threadsafe(self._settle(outcome), loop)
            return await asyncio.wrap_future(settling)
        if not (self.is_settled and self._was_interrupted):
            self._settle_soon(outcome)
        try:
            await self._call.done.wait()
        except BaseException:
            self._was_interrupted = True
            raise
        if self._call.error is not None:
            raise self._call.error
        if self._outcome is ACCEPTED and self._outputs in self._call.losses:
            raise AssignmentLost(self.group) from self._call.losses[self._outputs]


J = TypeVar("J", bound=Delivery[Any])


def released(delay_s: float, reason: str) -> Outcome:
    return Outcome(pb.Settlement.RELEASE, headers.delay_ms("delay_s", delay_s), _reason(reason))


def postponed(delay_s: float, reason: str = "") -> Outcome:
    """Deliver the job again after ``delay_s``, without counting this attempt."""
    return Outcome(pb.Settlement.GIVE_BACK, headers.delay_ms("delay_s", delay_s), _reason(reason))


def rejected(reason: str) -> Outcome:
    return Outcome(pb.Settlement.REJECT, 0, _reason(reason))


def _reason(reason: str) -> str:
    if isinstance(reason, str):
        # The message of an exception may have a file name that is not Unicode.
        return reason[:MAX_REASON_BYTES].encode(errors="replace").decode()
    return checks.text("reason", reason)


class AsyncJob(Delivery[V]):
    """A record that only this queue consumer has, while its queue is open. An ``AsyncQueue``
    returns it, or passes it to the handler of ``work``.

    ``work`` settles it for you. Otherwise accept, release or reject it once.

    These calls return when the outcome is replicated. They raise ``AssignmentLost`` if the queue's
    lease was lost first: the record may then be delivered again. After a call was interrupted or
    cancelled, you can make another one. The first outcome that was sent applies.
    """

    __slots__ = ()

    async def accept(self) -> None:
        """The record is processed, and is not delivered again.

        This first waits for the records that the client's producers have taken; in ``work``, only
        for those that its handler may have produced. If one of them has failed unnoticed, the job
        is delivered again instead, and this raises ``AssignmentLost``.
        """
        await self._settle(ACCEPTED)

    async def release(self, delay_s: float = 0.0, reason: str = "") -> None:
        """Deliver the record again after ``delay_s``. After its last attempt, it becomes a dead
        letter with ``reason``."""
        await self._settle(released(delay_s, reason))

    async def retry_later(self, delay_s: float = DEFAULT_RETRY_DELAY_S) -> None:
        """Deliver the record again after ``delay_s``. This attempt does not count."""
        await self._settle(postponed(delay_s))

    async def reject(self, reason: str) -> None:
        """Make the record a dead letter now. It keeps 500 bytes of ``reason``."""
        await self._settle(rejected(reason))
