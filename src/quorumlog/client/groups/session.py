"""One membership of a queue consumer: the records that it has received, and their outcomes.

A session lasts as long as its lease, and ``AsyncQueue`` starts a new one after that. It has two
tasks. One asks the queue's leader for records. Each such request has a *sequence* number, so that
it can be repeated. The other task *settles* records: it sends their outcomes (accept, release,
reject or give back), as many in one call as have gathered during the previous call.

A call that accepts jobs first waits for their outputs: the records that their handlers may have
produced, or without a handler those of the whole client. If one was lost, the job runs again.

A session ends in steps, which continue if the caller of ``close`` is interrupted: it stops
receiving, sends the remaining outcomes, and revokes its lease.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import after_failure, gather
from quorumlog._shared.handlers.outputs import HandlerOutputs
from quorumlog._shared.handlers.policy import is_unserved
from quorumlog.client.groups.joining import RETRY_S, GroupServices
from quorumlog.client.output_barrier import OutputsSince
from quorumlog.client.routing.retry import can_retry
from quorumlog.client.tables import ClusterTable
from quorumlog.client.transport import MessageT
from quorumlog.coordination.leases import AsyncLease
from quorumlog.coordination.watches import HOLD_S
from quorumlog.errors import AssignmentLost, OutcomeUnknown, QuorumlogError
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.doubt import Doubt
from quorumlog.protocol.group_keys import MAX_REASON_BYTES
from quorumlog.protocol.table_limits import MAX_OPERATIONS

_log = get_logger(__name__)

_RATE_S: Final = 0.2
"""A member asks in advance for half as many records as it has settled in this time. So slow
handlers leave the records to other processes, and fast ones do not wait for the network."""
_UNUSED_S: Final = 1.0
"""Records that no handler has begun after this time are given back."""
_LOST_OUTPUT_DELAYS_MS: Final = (1000, 5000)
"""Jobs that were released for one lost output come back at random times in this range, so that the
job that has caused the loss does not use up the attempts of the others."""

JobOutputs = HandlerOutputs | OutputsSince


class Outcome(NamedTuple):
    """What becomes of a job, with the fields of the message ``Settlement``."""

    outcome: "pb.Settlement.Outcome"
    delay_ms: int = 0
    reason: str = ""


ACCEPTED: Final = Outcome(pb.Settlement.ACCEPT)
GIVEN_BACK: Final = Outcome(pb.Settlement.GIVE_BACK)


class Settlements:
    """The outcomes of one call. ``error`` is valid when ``done`` is set."""

    def __init__(self, abandoned_sequence: int = 0) -> None:
        self.abandoned_sequence = abandoned_sequence
        """If not 0, the call has no outcomes, and gives back the records of this request."""
        self.offsets: dict[tuple[int, bool, int, Outcome, JobOutputs | None], list[int]] = {}
        """The offsets by partition, ``is_redriven``, sequence of their request, outcome, and the
        outputs to wait for."""
        self.losses: dict[JobOutputs | None, BaseException] = {}
        self.count = 0
        self.doubt = Doubt()
        self.error: QuorumlogError | None = None
        self.done = asyncio.Event()


class ReadAheadBudget(Protocol):
    """Limits the memory of the responses whose records wait in a session."""

    def has_room(self) -> bool: ...

    def further_count(self) -> int:
        """How many more records a waiting handler takes along with its first."""

    def add(self, sequence: int, size_bytes: int) -> None: ...

    def release_before(self, sequence: int) -> None: ...


class Session:
    """The exchange of one queue consumer with the queue's leader, under one lease.

    When the lease is lost, the session ends, and the cluster delivers its records again.

    Attributes:
        received: the records that no handler has begun, each with the sequence of its request.
        has_lost_outcomes: the session has ended before the cluster had confirmed all outcomes.
    """

    def __init__(
        self,
        port: ClusterTable,
        group: str,
        topic: str,
        lease: AsyncLease,
        reads_ahead: bool,
        waiting: Callable[[], int],
        on_records: Callable[[], None],
        on_end: Callable[[QuorumlogError], None],
        services: GroupServices,
    ) -> None:
        """``waiting`` returns the number of handlers that wait for a record."""
        self.lease = lease
        self.loop = asyncio.get_running_loop()
        self._reads_ahead = reads_ahead
        self.received: deque[tuple[pb.Job, int]] = deque()
        self.error: QuorumlogError | None = None
        self._budget: ReadAheadBudget | None = None
        self._hold_s = HOLD_S
        self._port = port
        self.group = group
        self._topic = topic
        self._waiting = waiting
        self._on_records = on_records
        self._on_end = on_end
        self._metrics = services.metrics
        self._rng = services.tables.rng
        self.outputs = services.readers.outputs
        self._sequence = 1
        self._unsent: deque[Settlements] = deque()
        self._sending: Settlements | None = None
        self.has_lost_outcomes = False
        self._is_receiving = True
        self._is_leaving = self._was_cancelled = False
        self._has_ended = asyncio.Event()
        self._revoking: asyncio.Task[None] | None = None
        self._settled: deque[tuple[float, int]] = deque()
        """When the recent calls were sent, and the number of their outcomes."""
        self._ahead = 0
        """The number of records to ask for in advance."""
        self._wants = asyncio.Event()
        self._has_unsent = asyncio.Event()
        self._receiving = port.start(self._receive())
        after_failure(self._receiving, self._end)
        self._start_settling()
        lease.on_loss(self._on_lease_lost)

    def begin_relaying(self, budget: ReadAheadBudget, hold_s: float) -> None:
        """A node runs this member for a caller: read ahead within ``budget``, in long polls of
        ``hold_s``."""
        self._budget = budget
        self._hold_s = hold_s

    def want(self) -> None:
        """Call this when a handler begins to wait, or has taken a record."""
        self._release_taken()
        if self._was_cancelled:
            self._leave()  # the program continues, and needs a new session
        elif len(self.received) <= self._ahead // 2:
            self._wants.set()

    def stop_receiving(self) -> None:
        """Give back what no handler has begun, and ask for no more. Can be called again."""
        if self._is_receiving and self.error is None:
            self._is_receiving = False
            self._receiving.cancel()
            self.give_back_all()
            # Otherwise the records of a request in flight would count as failed attempts.
            self._unsent.append(Settlements(abandoned_sequence=self._sequence))
            self._has_unsent.set()

    async def _receive(self) -> None:
        while True:
            count = self._wanted_count()
            if count <= 0:
                self._wants.clear()
                await self._wants.wait()
                continue
            request = pb.ReceiveRequest(
                topic=self._topic,
                lease=self.lease.id,
                sequence=self._sequence,
                max_records=min(count, MAX_OPERATIONS),
                wait_ms=int(self._hold_s * 1000),
            )
            try:
                response = await self._call("Receive", request, pb.ReceiveResponse)
            except QuorumlogError as error:
                return self._end(error)
            if response.is_delivered:
                sequence = self._sequence
                self._sequence += 1
                self.received.extend([(job, sequence) for job in response.jobs[:]])
                if self._budget is not None:
                    self._budget.add(sequence, response.ByteSize())
                asyncio.get_running_loop().call_later(_UNUSED_S, self._give_back, sequence)
                self._on_records()
                await asyncio.sleep(0)  # the handlers take their records first
            del response  # the next request may be far away

    def _wanted_count(self) -> int:
        waiting, ahead = self._waiting(), self._recently_settled()
        if self._budget is not None:
            if not self._budget.has_room():
                ahead = 0
            elif waiting:
                ahead = max(ahead, self._budget.further_count())
        return waiting + ahead - len(self.received)

    def _recently_settled(self) -> int:
        """Update ``_ahead`` from the recent outcomes, and return it."""
        settled = self._settled
        since_s = self._port.now_s() - _RATE_S
        while settled and settled[0][0] < since_s:
            settled.popleft()
        if self._reads_ahead:
            self._ahead = min(sum(count for _, count in settled) // 2, 2 * MAX_OPERATIONS)
        return self._ahead

    def give_back_all(self) -> None:
        self._give_back(self._sequence)

    def _give_back(self, through_sequence: int) -> None:
        """Give back the records of the requests up to this one that no handler has begun."""
        while self.received and self.received[0][1] <= through_sequence:
            self.settle(*self.received.popleft(), GIVEN_BACK)
        self._release_taken()

    def _release_taken(self) -> None:
        if self._budget is not None:
            self._budget.release_before(self.received[0][1] if self.received else self._sequence)

    def settle(
        self, job: pb.Job, sequence: int, outcome: Outcome, outputs: JobOutputs | None = None
    ) -> Settlements:
        """Send the outcome soon. Returns the call that it is a part of."""
        call = self._unsent[-1] if self._unsent else None
        if call is None or call.count >= MAX_OPERATIONS or call.abandoned_sequence:
            call = Settlements()
            if self.error is not None:
                call.error = AssignmentLost(self.group)
                call.done.set()
                return call
            self._unsent.append(call)
            self._has_unsent.set()
        if isinstance(outputs, HandlerOutputs):
            outputs.end_sharing()  # the handler may wait for this call
        if outcome is not ACCEPTED or (isinstance(outputs, HandlerOutputs) and outputs.is_empty):
            outputs = None
        key = job.partition, job.is_redriven, sequence, outcome, outputs
        call.offsets.setdefault(key, []).append(job.offset)
        call.count += 1
        return call

    def _start_settling(self) -> None:
        self._settling = self._port.start(self._send_outcomes())
        self._settling.add_done_callback(self._on_settling_ended)

    async def _send_outcomes(self) -> None:
        while True:
            if self._sending is None:
                while not self._unsent:
                    if self._is_leaving:
                        return self._end(AssignmentLost(self.group))
                    self._has_unsent.clear()
                    await self._has_unsent.wait()
                self._sending = self._unsent.popleft()
            try:
                await self._send(self._sending)
            except QuorumlogError as error:
                # The outcomes were certainly not stored, so `_end` must not call them unknown.
                if not self._sending.doubt.exists:
                    self._unsent.appendleft(self._sending)
                    self._sending = None
                return self._end(error)
            self._sending.done.set()
            self._sending = None

    async def _wait_for_outputs(self, call: Settlements) -> None:
        waiting = dict.fromkeys(outputs for *_, outputs in call.offsets if outputs is not None)
        # Concurrently, or each would wait for the newest records of a busy producer.
        sharing = [each for each in waiting if isinstance(each, HandlerOutputs) and each.shared]
        losses: dict[JobOutputs, BaseException | None] = {}
        losses.update(zip(sharing, await gather(*(it.first_loss() for it in sharing)), strict=True))
        for outputs in waiting:
            loss = losses[outputs] if outputs in losses else await outputs.first_loss()
            if loss is not None:
                call.losses[outputs] = loss

    async def _send(self, call: Settlements) -> None:
        await self._wait_for_outputs(call)
        request = pb.SettleRequest(
            topic=self._topic, lease=self.lease.id, abandoned_sequence=call.abandoned_sequence
        )
        settled = 0
        for key, offsets in call.offsets.items():
            partition, is_redriven, sequence, outcome, outputs = key
            add = partial(
                request.settlements.add,
                partition=partition,
                is_redriven=is_redriven,
                sequence=sequence,
            )
            if outputs in call.losses:
                for offset in offsets:
                    instead = self._after_lost_output(partition, offset, call.losses[outputs])
                    add(offsets=[offset], **instead._asdict())
            else:
                add(offsets=offsets, **outcome._asdict())
            settled += 0 if outcome is GIVEN_BACK else len(offsets)
        self._settled.append((self._port.now_s(), settled))
        await self._call("Settle", request, pb.SettleResponse, call.doubt)
        if self._metrics is not None:
            for each in request.settlements:
                name = pb.Settlement.Outcome.Name(each.outcome).lower()
                self._metrics.settled(self.group, name, len(each.offsets))

    def _after_lost_output(self, partition: int, offset: int, loss: BaseException) -> Outcome:
        reason = f"a produced record was not stored: {loss}"
        _log.warning("job_failed", job=f"<job {self._topic}/{partition}@{offset}>", error=reason)
        if is_unserved(loss):
            return GIVEN_BACK
        delay_ms = self._rng.randint(*_LOST_OUTPUT_DELAYS_MS)
        return Outcome(pb.Settlement.RELEASE, delay_ms, reason[:MAX_REASON_BYTES])

    async def _call(
        self, method: str, request: Any, kind: type[MessageT], doubt: Doubt | None = None
    ) -> MessageT:
        """Repeat a call until it succeeds or fails for good. The leader recognizes repetitions, so
        only the lease decides when the records are lost.
        """
        while True:
            try:
                return await self._port.call(method, request, kind, doubt)
            except QuorumlogError as error:
                if not can_retry(error):
                    raise
            await asyncio.sleep(RETRY_S)

    def _on_lease_lost(self) -> None:
        if not (self._was_cancelled or self._settling.cancelling()):
            self._end(AssignmentLost(self.group))

    def _on_settling_ended(self, task: "asyncio.Task[None]") -> None:
        """Continue once if a shutdown has cancelled all tasks. The lease is not renewed any more,
        but the cluster takes outcomes until it expires."""
        if self.error is not None or self._was_cancelled or not task.cancelled():
            return self._end(AssignmentLost(self.group))
        self._was_cancelled = True
        self.loop.call_later(self.lease.remaining_s, self._end, AssignmentLost(self.group))
        self.stop_receiving()
        self._start_settling()
        if self._waiting():
            self._leave()

    def _leave(self) -> None:
        """End the session when all outcomes are sent."""
        self.stop_receiving()
        self._is_leaving = True
        self._has_unsent.set()

    def _end(self, error: QuorumlogError) -> None:
        if self.error is not None:
            return
        self.error = error
        self._revoking = self.lease._abandon()
        self.received.clear()
        self._release_taken()
        self._receiving.cancel()
        self._settling.cancel()
        for call in (*self._unsent, self._sending):
            if call is not None:
                self.has_lost_outcomes |= call.count > 0
                call.error = AssignmentLost(self.group)
                if call is self._sending:
                    call.error.__cause__ = OutcomeUnknown(
                        "the outcome of the job may have been stored before its lease ended"
                    )
                call.done.set()
        self._unsent.clear()
        self._has_ended.set()
        self._on_end(error)

    async def raise_at_end(self) -> None:
        """Wait until the session has ended, and raise the cause."""
        await self._has_ended.wait()
        raise self.error or AssignmentLost(self.group)

    async def close(self) -> None:
        """Give back what no handler has begun, send all outcomes, and leave the group."""
        self._leave()
        try:
            async with self.outputs.shutdown.limit():
                await self._until_left()
        except TimeoutError:
            self._end(AssignmentLost(self.group))

    async def _until_left(self) -> None:
        await self._has_ended.wait()
        await asyncio.wait([self._receiving, self._settling])
        # If the last call got no response, the revocation would wait in vain too.
        if self._revoking is not None and self._sending is None:
            await asyncio.wait([self._revoking])
