"""Lets concurrent writes share a call, and tells each of them what is unknown about that call."""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Sequence
from typing import Generic, TypeVar

from quorumlog.protocol.doubt import Doubt
from quorumlog.runtime.call_groups import CallGroups
from quorumlog.runtime.calling_thread import enter_loop, is_in_loop

K = TypeVar("K", bound=Hashable)
Q = TypeVar("Q")
R = TypeVar("R")


class SharedWrites(Generic[K, Q, R]):
    """As :class:`CallGroups`. A write that is in doubt is always sent alone."""

    def __init__(
        self,
        send: Callable[[K, Sequence[Q], Doubt], Awaitable[Sequence[R | None]]],
        max_requests: int,
    ) -> None:
        """``send`` makes all attempts of one call, and updates the doubt."""
        self._send = send
        self._groups = CallGroups(self._send_all, max_requests)
        self._in_flight: dict[int, asyncio.Event] = {}
        """By the ``id`` of a doubt: the end of the shared call that has its write."""

    async def send(self, target: K, request: Q, doubt: Doubt, size_bytes: int | None) -> R:
        """Send a write. Without ``size_bytes``, it shares no call."""
        if not is_in_loop():
            if not (doubt.exists or self._in_flight):
                return await self._groups.send_alone(target, (request, doubt))
            await enter_loop()
        if self._in_flight and (done := self._in_flight.get(id(doubt))) is not None:
            # The task that has sent this write before was cancelled, but its call continues.
            await done.wait()
        if size_bytes is None or doubt.exists:
            return await self._groups.send_alone(target, (request, doubt))
        return await self._groups.send(target, (request, doubt), size_bytes)

    def _send_all(
        self, target: K, writes: Sequence[tuple[Q, Doubt]]
    ) -> Awaitable[Sequence[R | None]]:
        requests, doubts = zip(*writes, strict=True)
        if len(writes) == 1:
            return self._send(target, requests, doubts[0])
        return self._send_shared(target, requests, doubts)

    async def _send_shared(
        self, target: K, requests: Sequence[Q], doubts: Sequence[Doubt]
    ) -> Sequence[R | None]:
        common, done = Doubt(), asyncio.Event()
        self._in_flight.update(dict.fromkeys(map(id, doubts), done))
        try:
            return await self._send(target, requests, common)
        finally:
            for doubt in doubts:
                self._in_flight.pop(id(doubt), None)
                if common.exists:
                    doubt.share(common)
            done.set()
