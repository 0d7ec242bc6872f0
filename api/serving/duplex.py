"""A call with a stream in each direction, as its handler sees it.

A handler can iterate over the requests, and yield its responses. Each message then passes a task,
which takes an iteration of the event loop. On the stream port (``net/tcp_streams/``), a busy
handler saves both: :meth:`Duplex.deliver` calls it as a request arrives, and
:meth:`Duplex.send_now` writes a response at once. It still yields the responses that have to wait.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any, Final, Generic, Protocol, TypeAlias, TypeVar

Request = TypeVar("Request")

Receive = Callable[[], Awaitable[bytes | None]]
"""Returns the next request, or None after the last one."""
Send = Callable[[bytes], Awaitable[object]]
"""Sends a response, and waits for flow control."""

Pause: TypeAlias = Callable[[], Awaitable["Pause | None"]]
"""What a handler has to wait for before its next request. It may result in a further pause."""

_DELIVERED_BYTES: Final = 1024 * 1024
_REQUEST_COST_BYTES: Final = 16 * 1024
"""A delivery is interrupted after ``_DELIVERED_BYTES``, where each request counts this much more.
uvloop would otherwise read up to 8 MiB of one connection before it serves any other."""


class Messages(Protocol):
    """The encoded messages of a call. ``SwitchingStream`` explains the methods."""

    async def receive(self) -> bytes | None: ...

    async def deliver(self, handler: Callable[[bytes], bool]) -> bool: ...

    async def send(self, message: bytes) -> None: ...

    def send_now(self, message: bytes) -> bool: ...


class AwaitedMessages:
    """The :class:`Messages` of a connection on which only tasks can send and receive."""

    def __init__(self, receive: Receive, send: Send) -> None:
        self._receive = receive
        self._send = send

    async def receive(self) -> bytes | None:
        return await self._receive()

    async def deliver(self, handler: Callable[[bytes], bool]) -> bool:
        while (message := await self._receive()) is not None:
            if handler(message):
                return True
        return False

    async def send(self, message: bytes) -> None:
        await self._send(message)

    def send_now(self, message: bytes) -> bool:
        return False


class Duplex(Generic[Request]):
    """The checked requests of a call, which the handler either iterates over or has delivered."""

    def __init__(
        self,
        messages: Messages,
        decode: Callable[[bytes], Request],
        take_turn: Callable[[Request, int], Awaitable[None]] | None = None,
    ) -> None:
        """``decode`` also checks a request. ``take_turn`` gets it with its size, and waits for
        quotas."""
        self._messages = messages
        self._decode = decode
        self._take_turn = take_turn

    async def __aiter__(self) -> AsyncIterator[Request]:
        while (encoded := await self._messages.receive()) is not None:
            request = self._decode(encoded)
            if self._take_turn is not None:
                await self._take_turn(request, len(encoded))
            del encoded
            yield request
            del request  # the stream may stay idle

    async def deliver(self, handler: Callable[[Request], Pause | None]) -> None:
        """Call ``handler`` with each request, perhaps outside of any task, and return after the
        last one. Raises what the iteration and ``handler`` raise."""
        pause: Pause | None = None
        delivered_bytes = 0

        def received(encoded: bytes) -> bool:
            nonlocal pause, delivered_bytes
            delivered_bytes += len(encoded) + _REQUEST_COST_BYTES
            try:
                request = self._decode(encoded)
                if self._take_turn is None:
                    pause = handler(request)
                else:
                    pause = partial(in_turn, self._take_turn, request, len(encoded))
            except Exception as error:
                # Raised here, it would close the connection before earlier responses are sent.
                pause = partial(_raise, error)
            return pause is not None or delivered_bytes >= _DELIVERED_BYTES

        async def in_turn(
            take_turn: Callable[[Request, int], Awaitable[None]], request: Request, size_bytes: int
        ) -> Pause | None:
            await take_turn(request, size_bytes)
            return handler(request)

        while await self._messages.deliver(received):
            delivered_bytes = 0
            while pause is not None:
                pause = await pause()

    def send_now(self, response: Any) -> bool:
        """Send ``response`` if that needs no waiting. After False, the handler yields it, and does
        not call this until it is resumed. The response does not count against a read quota."""
        return self._messages.send_now(response.SerializeToString())


async def _raise(error: Exception) -> None:
    raise error
