"""Delays single requests of a client, or loses their responses."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from copy import deepcopy
from functools import partial
from typing import Any

from quorumlog import AsyncClient, QuorumlogError, Unavailable

Step = Callable[[], Awaitable[object]]


class LossyCalls:
    """Breaks the connection during the next call of a method. ``meanwhile`` runs before the client
    notices that.

    Attributes:
        methods: of all attempts so far.
    """

    def __init__(self, client: AsyncClient) -> None:
        self.methods: list[str] = []
        self.is_down = False
        """Whether each further attempt of the broken method gets no connection."""
        self._call_once = client._nodes.call_once
        client._nodes.call_once = self._call
        self._next: tuple[str, bool, Step | None] | None = None
        self._broken = ""
        self._delayed: list[Step] = []

    def delay_request(self, method: str, meanwhile: Step | None = None) -> None:
        self._next, self._broken = (method, False, meanwhile), ""

    def lose_response(self, method: str, meanwhile: Step | None = None) -> None:
        self._next, self._broken = (method, True, meanwhile), ""

    async def deliver(self) -> None:
        """Let the delayed requests arrive."""
        assert self._delayed
        while self._delayed:
            with suppress(QuorumlogError):
                await self._delayed.pop(0)()

    async def _call(self, address: str, method: str, request: Any, *rest: Any) -> Any:
        name = method.rpartition("/")[2]
        self.methods.append(name)
        if self.is_down and name == self._broken:
            refused = Unavailable("no connection")
            refused.is_definite = True
            raise refused
        if self._next is None or self._next[0] != name:
            return await self._call_once(address, method, request, *rest)
        (self._broken, arrives, meanwhile), self._next = self._next, None
        send = partial(self._call_once, address, method, deepcopy(request), *rest)
        if arrives:
            await send()
        else:
            self._delayed.append(send)
        if meanwhile is not None:
            await meanwhile()
        raise Unavailable("the connection broke")
