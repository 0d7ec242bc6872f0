"""One call of ``JoinGroup``: its window, its acknowledgements, its heartbeats and its end.

What differs between consumer groups and queues is in a ``Membership``.

Only an announced stop spares the attempts of the jobs that were sent. A closed stream proves
nothing, because a failing program closes it too. ``stop`` and ``retry_later`` are hints, because an
older node's refusal would end the call, at the cost of an attempt for every job.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import suppress
from itertools import chain, takewhile
from typing import Any, Final, NamedTuple, Protocol

from quorumlog._base.runtime import checks
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._base.runtime.tasks import Tasks
from quorumlog._shared.handlers.defaults import DEFAULT_RETRY_DELAY_S
from quorumlog.api.reading.topic_reader import ReadServices
from quorumlog.errors import (
    AssignmentLost,
    Closed,
    InvalidArgument,
    LeaseEnded,
    Unavailable,
)
from quorumlog.protocol._pb import plain_pb2 as pb
from quorumlog.protocol.job_headers import delay_ms
from quorumlog.server.broker.response_memory import CallHold

MAX_MEMBERS: Final = 1000
MAX_WINDOW: Final = 10_000
_GROUP_WINDOW: Final = 1000
_TIMEOUT_MS: Final = 30_000
_MIN_TIMEOUT_MS: Final = 1000
_MAX_TIMEOUT_MS: Final = 3_600_000
_ACKS_PER_STEP: Final = 500


class Membership(Protocol):
    """The node's side of a member. A *receipt* is what it keeps of a record that it has sent."""

    async def serve(self) -> None:
        """Join the group, call ``MemberStream.begin``, and stay until this is cancelled."""

    def accept(self, receipts: Sequence[Any]) -> None: ...

    def fail(self, receipt: Any, failure: pb.JoinGroupRequest.Failure) -> None: ...

    async def leave(self) -> None:
        """Commit what was acknowledged, and leave the group."""


class EncodedResponse(NamedTuple):
    """A ``JoinGroupResponse`` whose records are encoded already."""

    records: bytes
    others: pb.JoinGroupResponse

    def SerializeToString(self) -> bytes:
        return self.records + self.others.SerializeToString()


async def first_request(requests: AsyncIterator[pb.JoinGroupRequest]) -> pb.JoinGroupRequest.Join:
    with suppress(TimeoutError, StopAsyncIteration):
        async with asyncio.timeout(_TIMEOUT_MS / 1000):
            request = await anext(requests)
        if [field.name for field, _ in request.ListFields()] == ["join"]:
            return request.join
    raise InvalidArgument("the call must begin with a request that has only `join`")


def postponement_s(failure: pb.JoinGroupRequest.Failure) -> float:
    """The delay of a failure with ``retry_later``. Without any, an outage would be a busy loop."""
    return delay_ms("the delay", failure.delay_ms / 1000) / 1000 or DEFAULT_RETRY_DELAY_S


class MemberStream:
    """What the task of the call and the tasks of its membership share.

    Attributes:
        unacknowledged: the receipts, in the order of their ids.
        next_id: that of the next record.
    """

    def __init__(
        self,
        join: pb.JoinGroupRequest.Join,
        requests: AsyncIterator[pb.JoinGroupRequest],
        services: ReadServices,
    ) -> None:
        if join.topic.endswith("*"):
            raise InvalidArgument("a member reads one topic, and no prefix: make a call for each")
        if join.partition_window and join.HasField("queue"):
            raise InvalidArgument("only a consumer group takes `partition_window`: omit it")
        window = join.window or (1 if join.HasField("queue") else _GROUP_WINDOW)
        timeout_ms = join.timeout_ms or _TIMEOUT_MS
        self.join = join
        self.unacknowledged: dict[int, Any] = {}
        self.next_id = 1
        self._window = checks.number("window", window, 1, MAX_WINDOW)
        self._timeout_s = (
            checks.number("timeout_ms", timeout_ms, _MIN_TIMEOUT_MS, _MAX_TIMEOUT_MS) / 1000
        )
        self._heartbeat_s = services.limits.heartbeat_s
        self.memory = services.partitions.response_memory
        self.kept_bytes = self.memory.limit_bytes // 4 // MAX_MEMBERS
        """What a slow member may keep while others need the memory."""
        self._hold = CallHold(self.memory)
        self._requests = requests
        self._unsent: deque[EncodedResponse] = deque()
        self._has_joined = self._is_sending = self._is_ending = self._has_left = False
        self._first_unsent_id = 1
        self._delivering: asyncio.Task[None] | None = None
        self._is_stopped = self._is_failing = False
        self._error: Exception | None = None
        self._changed = asyncio.Event()
        self._tasks = Tasks()

    # -- for the task of the call --------------------------------------------------------------

    async def wait_for_response(self) -> bool:
        """Call this when the last response is sent. Returns False after the member has left."""
        self._is_sending = False
        self._hold.keep(sum(len(each.records) for each in self._unsent))
        self._notify()
        timeout_s = self._heartbeat_s if self._has_joined else None
        await self.until(lambda: bool(self._unsent) or self._has_left, timeout_s)
        if self._has_left and self._error is not None:
            raise self._error
        return not self._has_left

    def take_response(self) -> EncodedResponse:
        self._is_sending = self._has_joined = True
        if not self._unsent:
            return EncodedResponse(b"", self._response())
        response = self._unsent.popleft()
        self._first_unsent_id = self._unsent[0].others.first_id if self._unsent else self.next_id
        return response

    def close(self) -> None:
        self.end()
        self._unsent.clear()
        self._hold.release()

    # -- for a node that stops -----------------------------------------------------------------

    async def drain(self, grace_s: float) -> None:
        """Stop deliveries, wait up to ``grace_s`` for the acknowledgements, and end the member."""
        self._stop_deliveries()
        await self.until(lambda: self._is_ending or not self.unacknowledged, grace_s)
        if not self._is_ending:
            self.end(Closed("the gateway is closed"))

    # -- for the membership --------------------------------------------------------------------

    async def run(self, membership: Membership) -> None:
        """Serve until :meth:`end`, and leave the group."""
        try:
            if not self._is_ending:
                self.start(membership.serve())
                self.start(self._receive(membership))
            await self.until(lambda: self._is_ending)
        finally:
            await self._tasks.close()
            await membership.leave()

    def begin(self, deliveries: Coroutine[Any, Any, None]) -> None:
        """Confirm the membership, and run ``deliveries`` until the member or the node stops."""
        self.send()
        self._delivering = self.start(deliveries)

    def start(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Run a task until the member ends. Its error ends the member."""

        async def guarded() -> None:
            try:
                await work
            except Exception as error:
                self.end(error)

        task = self._tasks.start(guarded(), "member")
        task.add_done_callback(lambda _: work.close())  # it may be cancelled before it begins
        return task

    def end(self, error: Exception | None = None) -> None:
        if isinstance(error, AssignmentLost | LeaseEnded):
            error = Unavailable(f"the membership in group {self.join.group!r} is lost: join again")
        self._error = self._error or error
        self._is_ending = True
        self._tasks.cancel()
        self._notify()

    def note_left(self) -> None:
        self._has_left = True
        self._notify()

    def forget(self, is_void: Callable[[Any], bool]) -> None:
        """Take these receipts out of the window. Their acknowledgements are then ignored."""
        for id in [id for id, receipt in self.unacknowledged.items() if is_void(receipt)]:
            del self.unacknowledged[id]
        self._notify()

    def withdraw(self) -> list[Any]:
        """At the end, return the receipts of the records that cannot have caused it: those that
        were never sent, or after a stop all."""
        self._unsent = deque(each for each in self._unsent if not each.records)
        first_id = 1 if self._is_stopped else self._first_unsent_id
        return [receipt for id, receipt in self.unacknowledged.items() if id >= first_id]

    @property
    def free_count(self) -> int:
        """The free part of the window."""
        return self._window - len(self.unacknowledged)

    async def room(self) -> int:
        """Wait until records can be sent, and return how many."""

        def has_room() -> bool:
            is_busy = self._is_sending or self._unsent or self._is_failing
            return not is_busy and self.free_count > 0

        await self.until(has_room)
        return self.free_count

    def send(self, records: bytes = b"", receipts: Sequence[object] = (), **fields: Any) -> None:
        """Queue a response with a receipt for each of the encoded ``records``."""
        others = self._response(**fields)
        self.unacknowledged.update(enumerate(receipts, self.next_id))
        self.next_id += len(receipts)
        if (
            "assignment" in fields
            and self._unsent
            and self._unsent[-1].others.HasField("assignment")
        ):
            self._unsent.pop()  # so they do not pile up for a caller that does not read
        self._unsent.append(EncodedResponse(records, others))
        self._hold.keep(self._hold.size_bytes + len(records))
        self._notify()

    async def until(self, condition: Callable[[], bool], timeout_s: float | None = None) -> None:
        """Wait for a condition on the state of this object, or until the timeout."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not condition():
                    await self._changed.wait()

    def _response(self, **fields: Any) -> pb.JoinGroupResponse:
        return pb.JoinGroupResponse(first_id=self.next_id, is_stopped=self._is_stopped, **fields)

    def _stop_deliveries(self) -> None:
        if self._delivering is not None and not (self._is_stopped or self._is_ending):
            self._is_stopped = True
            self._delivering.cancel()
            self.send()

    def _notify(self) -> None:
        self._changed.set()
        self._changed.clear()

    async def _receive(self, membership: Membership) -> None:
        await self.until(lambda: self._has_joined)
        while (request := await self._next_request()) is not None:
            if request.ListFields():  # otherwise it is only a heartbeat
                self._check(request)
                if request.stop:
                    self._stop_deliveries()
                await self._acknowledge(request, membership)
                self._notify()
        self.end()

    async def _next_request(self) -> pb.JoinGroupRequest | None:
        try:
            async with asyncio.timeout(self._timeout_s):
                return await anext(self._requests, None)
        except TimeoutError:
            raise Unavailable(
                f"the member has sent no request for {self._timeout_s:g} s: join again, and send "
                "empty requests as heartbeats"
            ) from None

    def _check(self, request: pb.JoinGroupRequest) -> None:
        if request.HasField("join"):
            raise InvalidArgument("only the first request may have `join`")
        if len(request.ack_ids) + len(request.failures) > MAX_WINDOW:
            raise InvalidArgument(f"a request may name {MAX_WINDOW} records")
        if any(failure.reject and failure.retry_later for failure in request.failures):
            raise InvalidArgument("a failure must have `reject` or `retry_later`, not both")
        failed = [failure.id for failure in request.failures]
        highest = max(chain([request.ack_through], request.ack_ids[:], failed))
        if highest >= self.next_id:
            raise InvalidArgument(
                f"this call has delivered no record with id {highest}: ids begin at 1 in each call"
            )

    async def _acknowledge(self, request: pb.JoinGroupRequest, membership: Membership) -> None:
        pending = self.unacknowledged
        # A record that is sent between these steps could overtake one that a later step postpones.
        self._is_failing = True
        for failure in request.failures:
            if failure.id in pending:
                membership.fail(pending[failure.id], failure)
                del pending[failure.id]
                await defer_if_long(Work.REQUEST)
        self._is_failing = False
        ids = [*takewhile(request.ack_through.__ge__, pending), *request.ack_ids[:]]
        for first in range(0, len(ids), _ACKS_PER_STEP):
            await defer_if_long(Work.REQUEST)
            some = ids[first : first + _ACKS_PER_STEP]
            membership.accept([pending.pop(id) for id in some if id in pending])
