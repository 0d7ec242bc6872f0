"""Lets concurrent requests for one partition share a call: of a client, or of a node to a table.

A node accepts one gRPC call per turn of its event loop. So requests in calls of their own hardly
share writes and messages between nodes, however many of them wait.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, Generic, TypeVar

from quorumlog._base.runtime.calling_thread import is_in_loop
from quorumlog._base.runtime.tasks import start_task
from quorumlog.errors import ProtocolError, QuorumlogError

K = TypeVar("K", bound=Hashable)
Q = TypeVar("Q")
R = TypeVar("R")

_MAX_WAIT_S: Final = 0.02
"""A request waits for the previous call at most this long, so a slow call holds up no others."""

_CROWD: Final = 4
_CROWDED_WAIT_S: Final = 0.25
"""A target with this many unanswered calls is *crowded*. A further one would only queue, so its
group grows until it is full or one of them ends, for up to this time."""

_MAX_SHARERS: Final = 1000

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
        start: wakes the task that sends this group.
        successor: wakes the task that sends the next group.
        joiners: wake the tasks of all calls, but for one that sends the group.
        sender: sends the group to a crowded target, for as long as any of its callers waits.
    """

    calls: list[_Call[Q, R]]
    size_bytes: int
    max_requests: int
    is_sent: bool = False
    waiting: int = 0
    sender: "asyncio.Task[None] | None" = None
    start: "asyncio.Future[None] | None" = None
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
    joins a group. The task that opened a group usually sends it. Nothing outlasts its callers."""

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
        self._groups: dict[tuple[asyncio.AbstractEventLoop, K], dict[_Group[Q, R], None]] = {}
        """The unanswered groups of each target, the oldest first."""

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
                group = self._newest[key] = _Group([], 0, limit)
                groups = self._groups.setdefault(key, {})
                groups[group] = None
                if len(groups) > _CROWD:
                    self._queue(key, group, newest)
                    await _join(loop, group, call, size_bytes)
                else:
                    group.calls, group.size_bytes = [call], size_bytes
                    await self._lead(key, group, newest)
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
        """Send ``group`` in the task of its first call."""
        loop, _ = key
        if previous is not None:
            group.start = previous.successor = loop.create_future()
        try:
            await self._send_group(key, group, self._max_wait_s)
        finally:
            self._end(key, group)

    def _queue(
        self,
        key: tuple[asyncio.AbstractEventLoop, K],
        group: _Group[Q, R],
        previous: _Group[Q, R] | None,
    ) -> None:
        """Send ``group`` in a task of its own. Callers time out in a crowd, and the first one
        would otherwise leave all others to a call each."""
        loop, _ = key
        # Those that still wait are full, and must not be overtaken.
        for ahead in reversed([*islice(reversed(self._groups[key]), 1, 1 + _CROWD)]):
            _wake(ahead.start)
        if previous is not None:
            group.start = loop.create_future()

        async def send() -> None:
            # The calls are then sent alone, and raise such an error in their own tasks.
            with suppress(Exception):
                await self._send_group(key, group, _CROWDED_WAIT_S)

        group.sender = start_task(send(), loop)
        group.sender.add_done_callback(lambda _: self._end(key, group))

    async def _send_group(
        self, key: tuple[asyncio.AbstractEventLoop, K], group: _Group[Q, R], max_wait_s: float
    ) -> None:
        loop, target = key
        if group.start is not None:
            timer = loop.call_later(max_wait_s, _wake, group.start)
            try:
                await group.start
            finally:
                timer.cancel()
        if self._resuming.calls and len(group.calls) < group.max_requests:
            await asyncio.sleep(0)
        group.is_sent = True
        try:
            responses = await self._send(target, [call.request for call in group.calls])
        except QuorumlogError as error:
            for call in group.calls:
                call.error = error
        else:
            for call, response in zip(group.calls, responses, strict=False):
                call.response = response

    def _end(self, key: tuple[asyncio.AbstractEventLoop, K], group: _Group[Q, R]) -> None:
        loop, _ = key
        del self._groups[key][group]
        if not self._groups[key]:
            del self._groups[key]
        # First, so that a full group leaves before the tasks of this one use the processor.
        _wake(group.successor)
        newest = self._newest.get(key)
        if newest is group:
            del self._newest[key]
        elif newest is not None and newest.sender is not None:
            _wake(newest.start)
        for joiner in group.joiners:
            _wake(joiner)
        if group.joiners:
            self._resuming.add(loop)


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
    group.waiting += 1
    try:
        await woken
    finally:
        group.waiting -= 1
        if not group.is_sent:
            # This task was cancelled, or the one that was to send the group.
            group.calls.remove(call)
        if woken.cancelled() and group.sender is not None and not group.waiting:
            group.is_sent = True  # so that no call joins it
            group.sender.cancel()
            await asyncio.wait([group.sender])  # a write learns there whether it is in doubt


def _wake(waiter: "asyncio.Future[None] | None") -> None:
    if waiter is not None and not waiter.done():
        waiter.set_result(None)


class SharedLookups(Generic[K, R]):
    """Gives concurrent callers with one key the result of one call, which began after they had
    asked. So thousands of tasks can each open the same store or table."""

    def __init__(self) -> None:
        self._groups = CallGroups[K, Callable[[], Awaitable[R]], R](_run_first, _MAX_SHARERS)

    def run(self, key: K, call: Callable[[], Awaitable[R]]) -> Awaitable[R]:
        return self._groups.send(key, call, 0)


async def _run_first(key: object, calls: Sequence[Callable[[], Awaitable[R]]]) -> list[R]:
    return [await calls[0]()] * len(calls)
