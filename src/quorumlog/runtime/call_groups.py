"""Lets concurrent requests for one partition share a call: of a client, or of a node to a table.

A node accepts one gRPC call per turn of its event loop. So requests in calls of their own hardly
share writes and messages between nodes, however many of them wait.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Sequence
from dataclasses import dataclass, field
from typing import Final, Generic, TypeVar

from quorumlog.errors import ProtocolError, QuorumlogError
from quorumlog.runtime.calling_thread import is_in_loop

K = TypeVar("K", bound=Hashable)
Q = TypeVar("Q")
R = TypeVar("R")

_MAX_WAIT_S: Final = 0.02
"""A request waits for the previous call at most this long, so a slow call holds up no others."""

MAX_GROUP_BYTES: Final = 1024 * 1024


@dataclass(slots=True, eq=False)
class _Call(Generic[Q, R]):
    """When its group is done, it has ``response`` or ``error``, or has to be sent alone."""

    request: Q
    response: R | None = None
    error: QuorumlogError | None = None


@dataclass(slots=True, eq=False)
class _Group(Generic[Q, R]):
    """Calls to one target that are sent together, in one request.

    Attributes:
        successor: wakes the task that sends the next group.
        joiners: wake the tasks of all calls but the first.
    """

    calls: list[_Call[Q, R]]
    size_bytes: int
    max_requests: int
    is_sent: bool = False
    successor: "asyncio.Future[None] | None" = None
    joiners: "list[asyncio.Future[None]]" = field(default_factory=list)


class Resuming:
    """Counts the shared calls that have ended, and whose tasks have not all continued yet. A
    request waits for these tasks. Otherwise the first would send its next request alone, and all
    others would wait for it."""

    calls = 0

    def add(self, loop: asyncio.AbstractEventLoop) -> None:
        self.calls += 1
        loop.call_soon(self._remove)

    def _remove(self) -> None:
        self.calls -= 1


class CallGroups(Generic[K, Q, R]):
    """A request is sent at once if no other one is in flight to its target. Otherwise it opens or
    joins a group. The task that opened a group sends it, so nothing runs in the background."""

    def __init__(
        self,
        send: Callable[[K, Sequence[Q]], Awaitable[Sequence[R | None]]],
        max_requests: int,
        resuming: Resuming | None = None,
        *,
        max_wait_s: float = _MAX_WAIT_S,
        first_requests: int | None = None,
    ) -> None:
        """
        Args:
            send: returns a response for each request. None: send that request alone.
            resuming: shared with other kinds of calls that the same tasks make.
            first_requests: a group has at most this number of requests, or as many as are ahead of
                it. The node then works on one group while the client works on another.
        """
        self._resuming = resuming or Resuming()
        self._first_requests = first_requests or max_requests
        self._unanswered = 0
        self._send = send
        self._max_requests = max_requests
        self._max_wait_s = max_wait_s
        self._newest: dict[tuple[asyncio.AbstractEventLoop, K], _Group[Q, R]] = {}
        """A call from another event loop must not wait for this one. It fails in ``send``."""

    async def send(self, target: K, request: Q, size_bytes: int) -> R:
        """Send a request that may be repeated whenever another one of its group has to be."""
        if not is_in_loop():
            return await self.send_alone(target, request)
        loop = asyncio.get_running_loop()
        key = loop, target
        call: _Call[Q, R] = _Call(request)
        newest = self._newest.get(key)
        ahead = self._unanswered
        self._unanswered += 1
        try:
            if newest is not None and _accepts(newest, size_bytes):
                await _join(loop, newest, call, size_bytes)
            else:
                limit = min(max(self._first_requests, ahead), self._max_requests)
                await self._lead(key, _Group([call], size_bytes, limit), newest)
        finally:
            self._unanswered -= 1
        if call.error is not None:
            raise call.error
        return await self.send_alone(target, request) if call.response is None else call.response

    async def send_alone(self, target: K, request: Q) -> R:
        responses = await self._send(target, [request])
        if not responses or responses[0] is None:
            raise ProtocolError("the node's response has no result for the request")
        return responses[0]

    async def _lead(
        self,
        key: tuple[asyncio.AbstractEventLoop, K],
        group: _Group[Q, R],
        previous: _Group[Q, R] | None,
    ) -> None:
        loop, target = key
        self._newest[key] = group
        try:
            if previous is not None:
                await self._wait_for(loop, previous)
            if self._resuming.calls and len(group.calls) < group.max_requests:
                await asyncio.sleep(0)
            group.is_sent = True
            responses = await self._send(target, [call.request for call in group.calls])
            for call, response in zip(group.calls, responses, strict=False):
                call.response = response
        except QuorumlogError as error:
            for call in group.calls:
                call.error = error
        finally:
            if self._newest.get(key) is group:
                del self._newest[key]
            # First, so that a full group leaves before the tasks of this one use the processor.
            if group.successor is not None:
                _wake(group.successor)
            for joiner in group.joiners:
                _wake(joiner)
            if group.joiners:
                self._resuming.add(loop)

    async def _wait_for(self, loop: asyncio.AbstractEventLoop, previous: _Group[Q, R]) -> None:
        woken = previous.successor = loop.create_future()
        timer = loop.call_later(self._max_wait_s, _wake, woken)
        try:
            await woken
        finally:
            timer.cancel()


def _accepts(group: _Group[Q, R], size_bytes: int) -> bool:
    has_room = group.size_bytes + size_bytes <= MAX_GROUP_BYTES
    return has_room and not group.is_sent and len(group.calls) < group.max_requests


async def _join(
    loop: asyncio.AbstractEventLoop, group: _Group[Q, R], call: _Call[Q, R], size_bytes: int
) -> None:
    woken = loop.create_future()
    group.joiners.append(woken)
    group.calls.append(call)
    group.size_bytes += size_bytes
    try:
        await woken
    finally:
        if not group.is_sent:
            # This task was cancelled, or the one that was to send the group.
            group.calls.remove(call)


def _wake(waiter: "asyncio.Future[None]") -> None:
    if not waiter.done():
        waiter.set_result(None)
