"""Lets concurrent requests for one partition share a call: of a client, or of a node to a table.

A node accepts one gRPC call per turn of its event loop. So requests in calls of their own hardly
share writes and messages between nodes, however many of them wait.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Sequence
from contextlib import suppress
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
    """Calls to one target that are sent together, in one request."""

    calls: list[_Call[Q, R]]
    size_bytes: int
    is_sent: bool = False
    done: asyncio.Event = field(default_factory=asyncio.Event)


class CallGroups(Generic[K, Q, R]):
    """A request is sent at once if no other one is in flight to its target. Otherwise it opens or
    joins a group. The task that opened a group sends it, so nothing runs in the background."""

    def __init__(
        self,
        send: Callable[[K, Sequence[Q]], Awaitable[Sequence[R | None]]],
        max_requests: int,
        max_wait_s: float = _MAX_WAIT_S,
    ) -> None:
        """``send`` returns a response for each request. None: send that request alone."""
        self._send = send
        self._max_requests = max_requests
        self._max_wait_s = max_wait_s
        self._newest: dict[tuple[asyncio.AbstractEventLoop, K], _Group[Q, R]] = {}
        """A call from another event loop must not wait for this one. It fails in ``send``."""

    async def send(self, target: K, request: Q, size_bytes: int) -> R:
        """Send a request that may be repeated whenever another one of its group has to be."""
        if not is_in_loop():
            return await self.send_alone(target, request)
        key = asyncio.get_running_loop(), target
        call: _Call[Q, R] = _Call(request)
        newest = self._newest.get(key)
        if newest is not None and self._accepts(newest, size_bytes):
            await self._join(newest, call, size_bytes)
        else:
            await self._lead(key, _Group([call], size_bytes), newest)
        if call.error is not None:
            raise call.error
        return await self.send_alone(target, request) if call.response is None else call.response

    async def send_alone(self, target: K, request: Q) -> R:
        responses = await self._send(target, [request])
        if not responses or responses[0] is None:
            raise ProtocolError("the node's response has no result for the request")
        return responses[0]

    def _accepts(self, group: _Group[Q, R], size_bytes: int) -> bool:
        has_room = group.size_bytes + size_bytes <= MAX_GROUP_BYTES
        return has_room and not group.is_sent and len(group.calls) < self._max_requests

    async def _join(self, group: _Group[Q, R], call: _Call[Q, R], size_bytes: int) -> None:
        group.calls.append(call)
        group.size_bytes += size_bytes
        try:
            await group.done.wait()
        finally:
            if not group.is_sent:
                # This task was cancelled, or the one that was to send the group.
                group.calls.remove(call)

    async def _lead(
        self,
        key: tuple[asyncio.AbstractEventLoop, K],
        group: _Group[Q, R],
        previous: _Group[Q, R] | None,
    ) -> None:
        self._newest[key] = group
        try:
            if previous is not None and previous.done.is_set():
                await asyncio.sleep(0)  # the other tasks of that group may have requests too
            elif previous is not None:
                with suppress(TimeoutError):
                    async with asyncio.timeout(self._max_wait_s):
                        await previous.done.wait()
            group.is_sent = True
            responses = await self._send(key[1], [call.request for call in group.calls])
            for call, response in zip(group.calls, responses, strict=False):
                call.response = response
        except QuorumlogError as error:
            for call in group.calls:
                call.error = error
        finally:
            group.done.set()
            if group.is_sent and len(group.calls) > 1:
                # The tasks of the group continue first. Otherwise the first of them would send its
                # next request alone, and all others would wait for it.
                key[0].call_soon(self._forget, key, group)
            else:
                self._forget(key, group)

    def _forget(self, key: tuple[asyncio.AbstractEventLoop, K], group: _Group[Q, R]) -> None:
        if self._newest.get(key) is group:
            del self._newest[key]
