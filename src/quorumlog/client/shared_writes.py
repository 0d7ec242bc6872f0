"""Lets concurrent writes to one target share a call, without losing track of their outcomes.

Appends by key and writes to tables use this. Each write has a doubt (``protocol/doubt.py``),
which exists once an attempt may have taken effect without a response. A shared call has one doubt
of its own. If that exists at the end, it is passed on to every write of the call.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Sequence
from typing import Generic, TypeVar

from quorumlog._base.runtime.call_groups import CallGroups, Resuming
from quorumlog._base.runtime.calling_thread import enter_loop, is_in_loop
from quorumlog.protocol.doubt import Doubt

K = TypeVar("K", bound=Hashable)
Q = TypeVar("Q")
R = TypeVar("R")


class SharedWrites(Generic[K, Q, R]):
    """A sender that collects writes in :class:`CallGroups`. A write in doubt is always sent alone.

    ``K`` is the target, such as a partition, ``Q`` is a request, and ``R`` is its response.
    """

    def __init__(
        self,
        send: Callable[[K, Sequence[Q], Doubt], Awaitable[Sequence[R | None]]],
        max_requests: int,
        resuming: Resuming | None = None,
    ) -> None:
        """``send`` makes all attempts of one call, and updates the doubt. It returns a response for
        each request. After None for a request, ``CallGroups`` sends that request again, alone."""
        self._send = send
        self._groups = CallGroups(self._send_all, max_requests, resuming)
        self._in_flight: dict[int, asyncio.Event] = {}
        """By the ``id`` of a doubt: the end of the shared call that has its write."""

    def is_alone(self, doubt: Doubt) -> bool:
        """Whether the caller can send its write itself. That is so for a synchronous call that has
        begun outside of the event loop (``runtime/calling_thread.py``), unless it has to wait for
        an earlier call."""
        return not (is_in_loop() or doubt.exists or self._in_flight)

    async def send(self, target: K, request: Q, doubt: Doubt, size_bytes: int | None) -> R:
        """Send a write. Without ``size_bytes``, it shares no call."""
        if self.is_alone(doubt):
            return await self._groups.send_alone(target, (request, doubt))
        await enter_loop()
        done = self._in_flight.get(id(doubt)) if self._in_flight else None
        if done is not None:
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
        common = Doubt()
        done = asyncio.Event()
        self._in_flight.update(dict.fromkeys(map(id, doubts), done))
        try:
            return await self._send(target, requests, common)
        finally:
            for doubt in doubts:
                self._in_flight.pop(id(doubt), None)
                if common.exists:
                    doubt.share(common)
            done.set()
