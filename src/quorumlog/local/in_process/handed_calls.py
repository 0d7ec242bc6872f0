"""Direct calls to a node in this process.

As for a shared directory (``client/direct_calls.py``), the code of a blocking client runs in the
calling thread. That thread hands only the encoded request to the event loop of the node, and waits
for the response on a lock. The call needs no task of the client, and the node never runs where a
signal handler could interrupt it.
"""

import asyncio
import threading
from collections.abc import Callable
from typing import Final

from quorumlog.client.local_transport import ClientLink
from quorumlog.errors import QuorumlogError
from quorumlog.net import local_calls as calls
from quorumlog.runtime.calling_thread import Interruption
from quorumlog.runtime.log_relay import guard_handlers

_STEP_S: Final = 0.5
"""The thread waits in steps, because a signal that arrives just before a wait does not end it."""


class HandedCalls:
    """Implements ``DirectCaller`` (``client/local_transport.py``) on the link of the client."""

    def __init__(self) -> None:
        self._target: tuple[asyncio.AbstractEventLoop, ClientLink] | None = None

    def call(self, number: int, payload: bytes, timeout_s: float) -> bytes | QuorumlogError | None:
        target = self._target
        if target is None:
            return None
        calls.check_size(payload)
        call = _HandedCall(*target, number, payload)
        try:
            return call.run(timeout_s)
        except QuorumlogError as error:
            # The errors of the node are returned, so a signal handler has raised this one.
            raise Interruption(error) from None
        finally:
            if not call.is_done:
                call.cancel()

    def prepare(self, link: ClientLink) -> None:
        self._target = asyncio.get_running_loop(), link

    async def leave(self) -> None:
        """The calls have no connection of their own."""

    def abort(self) -> None:
        self._target = None


class _HandedCall:
    """One call. For the link, it takes the place of the future that gets the response."""

    __slots__ = ("_link", "_loop", "_number", "_outcome", "_payload", "_running", "is_done")

    def __init__(
        self, loop: asyncio.AbstractEventLoop, link: ClientLink, number: int, payload: bytes
    ) -> None:
        self._loop = loop
        self._link = link
        self._number = number
        self._payload = payload
        self.is_done = False
        self._outcome: bytes | QuorumlogError | None = None
        self._running = threading.Lock()
        """Held until the call has its outcome."""
        self._running.acquire()

    # -- in the calling thread ------------------------------------------------------------------

    def run(self, timeout_s: float) -> bytes | QuorumlogError | None:
        guard_handlers()
        self._call_soon(self._send)
        first_s = min(timeout_s / 2, _STEP_S)
        if not self._wait(first_s):
            # Only a slow call gets a timer. It is one of the event loop, so that a callback of the
            # program which blocks that loop does not put a request in doubt before it is sent.
            self._call_soon(self._expire_after, timeout_s - first_s)
            # The link ends before its event loop, so a call that outlasts both was never sent.
            while not self._wait(_STEP_S) and not self._loop.is_closed():
                pass
        return self._outcome

    def cancel(self) -> None:
        self._call_soon(self._link.cancel, self._number)

    def _wait(self, timeout_s: float) -> bool:
        return self._running.acquire(timeout=timeout_s)

    def _call_soon(self, function: Callable[..., None], *arguments: object) -> None:
        try:
            self._loop.call_soon_threadsafe(function, *arguments)
        except RuntimeError:
            if not self._loop.is_closed():
                raise  # such as RecursionError. Nothing would end the wait for this call.

    # -- in the event loop ----------------------------------------------------------------------

    def _send(self) -> None:
        link = self._link
        if link.is_leaving or link.ended.is_set():
            self.set_result(None)
        else:
            link.responses[self._number] = self
            link.send(calls.UNARY, self._number, self._payload)

    def _expire_after(self, delay_s: float) -> None:
        if not self.is_done:
            self._loop.call_later(delay_s, self._link.expire, self._number)

    def done(self) -> bool:
        return self.is_done

    def set_result(self, outcome: bytes | QuorumlogError | None, /) -> None:
        self._outcome = outcome
        self.is_done = True
        self._running.release()
