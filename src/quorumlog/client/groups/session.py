"""One membership of a queue consumer: the records that it has received, and their outcomes.

A session lasts as long as its lease, and ``Queue`` starts a new one after that. It has two tasks.
One asks the queue's leader for records. Each such request has a *sequence* number, so that it can
be repeated. The other task *settles* records: it sends their outcomes (accept, release, reject or
give back), as many in one call as have gathered during the previous call.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from quorumlog.client.groups.joining import RETRY_S
from quorumlog.client.metrics import Recorder
from quorumlog.client.routing.retry import can_retry
from quorumlog.client.tables import ClusterTable
from quorumlog.client.transport import MessageT
from quorumlog.coordination.leases import AsyncLease
from quorumlog.coordination.watches import HOLD_S
from quorumlog.errors import AssignmentLost, OutcomeUnknown, QuorumlogError
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.doubt import Doubt
from quorumlog.protocol.table_limits import MAX_OPERATIONS
from quorumlog.runtime.tasks import Tasks

_RATE_S: Final = 0.2
"""A member asks in advance for half as many records as it has settled in this time. So slow
handlers leave the records to other processes, and fast ones do not wait for the network."""
_UNUSED_S: Final = 1.0
"""Records that no handler has begun after this time are given back."""


class Outcome(NamedTuple):
    """What becomes of a job, with the fields of the message ``Settlement``."""

    outcome: "pb.Settlement.Outcome"
    delay_ms: int = 0
    reason: str = ""


ACCEPTED: Final = Outcome(pb.Settlement.ACCEPT)
GIVEN_BACK: Final = Outcome(pb.Settlement.GIVE_BACK)


class Settlements:
    """The outcomes of one call. ``error`` is valid when ``done`` is set."""

    def __init__(self) -> None:
        self.offsets: dict[tuple[int, bool, int, Outcome], list[int]] = {}
        """The offsets by partition, ``is_redriven``, sequence of their request, and outcome."""
        self.count = 0
        self.error: QuorumlogError | None = None
        self.done = asyncio.Event()


class Session:
    """The exchange of one queue consumer with the queue's leader, under one lease.

    When the lease is lost, the session ends, and the cluster delivers its records again.

    Attributes:
        received: the records that no handler has begun, each with the sequence of its request.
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
        metrics: Recorder | None,
    ) -> None:
        """``waiting`` returns the number of handlers that wait for a record."""
        self.lease = lease
        self.loop = asyncio.get_running_loop()
        self._reads_ahead = reads_ahead
        self.received: deque[tuple[pb.Job, int]] = deque()
        self.error: QuorumlogError | None = None
        self._port = port
        self.group = group
        self._topic = topic
        self._waiting = waiting
        self._on_records = on_records
        self._on_end = on_end
        self._metrics = metrics
        self._sequence = 1
        self._unsent: deque[Settlements] = deque()
        self._sending: Settlements | None = None
        self._settled: deque[tuple[float, int]] = deque()
        """When the recent calls were sent, and the number of their outcomes."""
        self._ahead = 0
        """The number of records to ask for in advance."""
        self._wants = asyncio.Event()
        self._has_unsent = asyncio.Event()
        self._tasks = Tasks()
        self._receiving = self._tasks.start(self._receive(), f"receive-{topic}")
        self._settling = self._tasks.start(self._send_outcomes(), f"settle-{topic}")
        lease.on_loss(lambda: self._end(AssignmentLost(group)))

    def want(self) -> None:
        """Call this when a handler begins to wait, or has taken a record."""
        if len(self.received) <= self._ahead // 2:
            self._wants.set()

    async def _receive(self) -> None:
        while True:
            count = self._waiting() + self._recently_settled() - len(self.received)
            if count <= 0:
                self._wants.clear()
                await self._wants.wait()
                continue
            request = pb.ReceiveRequest(
                topic=self._topic,
                lease=self.lease.id,
                sequence=self._sequence,
                max_records=min(count, MAX_OPERATIONS),
                wait_ms=int(HOLD_S * 1000),
            )
            try:
                response = await self._call("Receive", request, pb.ReceiveResponse)
            except QuorumlogError as error:
                return self._end(error)
            if response.is_delivered:
                sequence = self._sequence
                self._sequence += 1
                self.received.extend([(job, sequence) for job in response.jobs[:]])
                asyncio.get_running_loop().call_later(_UNUSED_S, self._give_back, sequence)
                self._on_records()
                await asyncio.sleep(0)  # the handlers take their records first

    def _recently_settled(self) -> int:
        """Update ``_ahead`` from the recent outcomes, and return it."""
        settled = self._settled
        since_s = self._port.now_s() - _RATE_S
        while settled and settled[0][0] < since_s:
            settled.popleft()
        if self._reads_ahead:
            self._ahead = min(sum(count for _, count in settled) // 2, 2 * MAX_OPERATIONS)
        return self._ahead

    def _give_back(self, through_sequence: int) -> None:
        """Give back the records of the requests up to this one that no handler has begun."""
        while self.received and self.received[0][1] <= through_sequence:
            self.settle(*self.received.popleft(), GIVEN_BACK)

    def settle(self, job: pb.Job, sequence: int, outcome: Outcome) -> Settlements:
        """Send the outcome soon. Returns the call that it is a part of."""
        if self._unsent and self._unsent[-1].count < MAX_OPERATIONS:
            call = self._unsent[-1]
        else:
            call = Settlements()
            if self.error is not None:
                call.error = AssignmentLost(self.group)
                call.done.set()
                return call
            self._unsent.append(call)
            self._has_unsent.set()
        key = job.partition, job.is_redriven, sequence, outcome
        call.offsets.setdefault(key, []).append(job.offset)
        call.count += 1
        return call

    async def _send_outcomes(self) -> None:
        while True:
            while not self._unsent:
                self._has_unsent.clear()
                await self._has_unsent.wait()
            call = self._sending = self._unsent.popleft()
            request = pb.SettleRequest(topic=self._topic, lease=self.lease.id)
            settled = 0
            for (partition, is_redriven, sequence, outcome), offsets in call.offsets.items():
                request.settlements.add(
                    partition=partition,
                    is_redriven=is_redriven,
                    sequence=sequence,
                    offsets=offsets,
                    **outcome._asdict(),
                )
                settled += 0 if outcome is GIVEN_BACK else len(offsets)
            self._settled.append((self._port.now_s(), settled))
            doubt = Doubt()
            try:
                await self._call("Settle", request, pb.SettleResponse, doubt)
            except QuorumlogError as error:
                # The outcomes were certainly not stored, so `_end` must not call them unknown.
                if not doubt.exists:
                    self._unsent.appendleft(call)
                    self._sending = None
                return self._end(error)
            if self._metrics is not None:
                for each in request.settlements:
                    name = pb.Settlement.Outcome.Name(each.outcome).lower()
                    self._metrics.settled(self.group, name, len(each.offsets))
            self._sending = None
            call.done.set()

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

    def _end(self, error: QuorumlogError) -> None:
        if self.error is not None:
            return
        self.error = error
        self.lease._abandon()
        self.received.clear()
        self._receiving.cancel()
        self._settling.cancel()
        for call in (*self._unsent, self._sending):
            if call is not None:
                call.error = AssignmentLost(self.group)
                if call is self._sending:
                    call.error.__cause__ = OutcomeUnknown(
                        "the outcome of the job may have been stored before its lease ended"
                    )
                call.done.set()
        self._unsent.clear()
        self._on_end(error)

    async def close(self) -> None:
        """Give back what no handler has begun, send all outcomes, and leave the group."""
        self._on_end = lambda error: None
        self._receiving.cancel()
        try:
            self._give_back(self._sequence)
            last = self._unsent[-1] if self._unsent else self._sending
            if last is not None:
                await last.done.wait()
            if self.error is None:
                # Otherwise the records of a request in flight would count as failed attempts.
                request = pb.SettleRequest(
                    topic=self._topic, lease=self.lease.id, abandoned_sequence=self._sequence
                )
                with suppress(QuorumlogError, TimeoutError):
                    async with asyncio.timeout(self.lease.remaining_s):
                        await self._port.call("Settle", request, pb.SettleResponse)
        finally:
            revoking = self.lease._abandon()
            self._end(AssignmentLost(self.group))
            await self._tasks.close()
            if revoking is not None:
                await asyncio.wait([revoking])
