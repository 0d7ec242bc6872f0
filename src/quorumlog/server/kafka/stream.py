"""The bytes of one connection, in both directions.

asyncio's ``StreamReader`` copies each byte three times, and has to be awaited for each read. A
:class:`Stream` keeps the chunks as they have arrived. So the session can take all requests that are
there without a wait, and copies each once.

A transport reads up to 256 KiB at a time. While the connections of a node have much unread,
:class:`MeteredReads` lets it read little more than the session waits for.
"""

import asyncio
import math
import sys
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Final, cast

from quorumlog._base.runtime.budgets import Account
from quorumlog._base.runtime.scheduler import Work, defer
from quorumlog.server.kafka.alarm import Alarm
from quorumlog.types import Buffer

TRANSFER_S: Final = 60.0
"""The time for sending the rest of a request, and for taking a response."""
DELIVERY_S: Final = 2.0
"""After its last response, a connection that closes waits this long for the client to close too."""

READ_BYTES: Final = 256 * 1024
"""The most that one read of a socket returns."""

_BUFFER_BYTES: Final = 128 * 1024
"""With this much unread, the socket is read only as far as the session waits for it."""
_SMALL_BUFFER_BYTES: Final = 8 * 1024
"""The same, while all connections together have more unread than their budget."""
_LARGE_PART_BYTES: Final = 4096
"""Smaller parts are joined, when they arrive and before a write: a copy costs less than a buffer of
their own."""
_STEP_BYTES: Final = 512 * 1024
"""To encrypt this much and copy it to the kernel takes about a millisecond."""


class Stream(asyncio.Protocol):
    """The protocol of a connection's transport. One task reads it.

    Attributes:
        unread_bytes: what :meth:`take` can return now.
        written_s: when the transport last took a response, by the clock of the event loop.
        must_drain: :meth:`drain` may wait, or raise an error.
        on_end: called as soon as the client has closed the connection, also with bytes unread.
    """

    def __init__(self, of_node: Account | None = None) -> None:
        """``of_node`` counts the unread bytes of all connections, until :meth:`close`."""
        self.unread_bytes = 0
        self.written_s = -math.inf
        self.must_drain = False
        self.on_end: Callable[[], None] = lambda: None
        self._loop = asyncio.get_running_loop()
        self._now = self._loop.time
        self._transport: asyncio.Transport
        self._chunks: deque[bytes] = deque()
        self._of_node = of_node or Account(sys.maxsize)
        self._position = 0
        """The bytes of the first chunk that were taken."""
        self._wanted_bytes = 0
        """What the task waits for in :meth:`fill`."""
        self._is_paused = False
        self._is_blocked = False
        """Whether the transport has more to send than it wants to keep."""
        self._has_ended = False
        """Whether the client has closed its side."""
        self._is_discarding = False
        self._has_shut_down = False
        self._is_lost = False
        self._failure: BaseException | None = None
        self._waiter: asyncio.Future[None] | None = None
        self._send_limit = Alarm(lambda: self.fail(TimeoutError()))

    @property
    def has_written(self) -> bool:
        return self.written_s > -math.inf

    @property
    def missing_bytes(self) -> int:
        """What :meth:`fill` still waits for."""
        return max(self._wanted_bytes - self.unread_bytes, 0)

    async def fill(self, size_bytes: int) -> None:
        """Wait until ``size_bytes`` are unread. Raises EOFError, or the error of the connection."""
        self._wanted_bytes = size_bytes
        try:
            while True:
                self.check()
                if self.unread_bytes >= size_bytes:
                    return
                if self._has_ended or self._is_discarding:
                    raise EOFError
                if self._is_paused:
                    self._resume_reading()
                await self._changed()
        finally:
            self._wanted_bytes = 0

    def peek(self, size_bytes: int) -> bytes:
        """As :meth:`take`, but the bytes stay unread."""
        chunks, start = self._chunks, self._position
        while len(chunks[0]) < start + size_bytes:
            first = chunks.popleft()[start:]
            chunks[0] = first + chunks[0]
            start = self._position = 0
        return chunks[0][start : start + size_bytes]

    def take(self, size_bytes: int) -> bytes:
        """Return the next bytes, of which there must be enough."""
        self.unread_bytes -= size_bytes
        self._of_node.used_bytes -= size_bytes
        chunks, start = self._chunks, self._position
        end = start + size_bytes
        if chunks and end <= len(chunks[0]):
            chunk = chunks[0]
            self._position = end
            if end == len(chunk):
                chunks.popleft()
                self._position = 0
            return chunk[start:end]
        parts = []
        while chunks and end >= len(chunks[0]):
            chunk = chunks.popleft()
            parts.append(memoryview(chunk)[start:])
            start, end = 0, end - len(chunk)
        if end:
            parts.append(memoryview(chunks[0])[:end])
        self._position = end
        return b"".join(parts)

    def write(self, parts: Sequence[Buffer]) -> None:
        """Send ``parts`` with one write, without a wait. Raises ConnectionResetError."""
        self.written_s = self._now()
        if self._transport.is_closing():
            raise ConnectionResetError  # uvloop would raise RuntimeError
        if sum(map(len, parts)) < len(parts) * _LARGE_PART_BYTES:
            self._transport.write(b"".join(parts))
        else:
            self._transport.writelines(parts)
            # This keeps the default limits, and calls pause_writing if necessary. writelines does
            # not in Python 3.12.0 to 3.12.8 and 3.13.0 to 3.13.1 (CVE-2024-12254).
            self._transport.set_write_buffer_limits()

    async def send(self, parts: Sequence[Buffer]) -> None:
        """As :meth:`write`, but a large response leaves in steps, as the client takes it. Nothing
        else may be written meanwhile. Also raises as :meth:`drain`."""
        if sum(map(len, parts)) <= _STEP_BYTES:
            self.write(parts)
            return
        for step in _steps_of(parts):
            await self.drain()
            await defer(Work.READ)
            self.write(step)

    async def drain(self) -> None:
        """Wait until the client has taken most of what was written. Raises the error of the
        connection, which is TimeoutError after ``TRANSFER_S``."""
        self.check()
        while self._is_blocked:
            await self._changed()
            self.check()
        self.must_drain = False

    def check(self) -> None:
        """Raise the error of the connection, if it has one."""
        if self._failure is not None:
            raise self._failure

    def fail(self, error: BaseException) -> None:
        """Make the present wait raise ``error``, and all later ones."""
        if self._failure is None:
            self._failure = error
        self.must_drain = True
        self._wake()

    def abort(self) -> None:
        """Close the connection, and drop what is unsent."""
        self.fail(ConnectionAbortedError())
        self._transport.abort()

    def discard_input(self) -> None:
        """Drop what is unread, and all that arrives from now on. :meth:`fill` raises EOFError."""
        self._is_discarding = True
        self._chunks.clear()
        self._of_node.count(-self.unread_bytes)
        self.unread_bytes = self._position = 0
        self._resume_reading()
        self._wake()

    async def linger(self, until_s: float) -> None:
        """Wait until this time of the event loop, or until the client has closed its side."""
        await self._wait_until(lambda: self._has_ended, until_s)

    async def shut_down(self) -> None:
        """Tell the client that no response follows, and give it time to read the last ones.

        A socket that is closed while requests arrive resets the connection. The client may then
        lose the responses that it has not read yet."""
        until_s = self.written_s + DELIVERY_S
        if self._now() >= until_s or self._transport.is_closing():
            return
        self._has_shut_down = True
        with suppress(OSError):  # the client has reset the connection
            if self._has_ended or not self._transport.can_write_eof():
                self._transport.close()
            else:
                self._transport.write_eof()
            await self._wait_until(lambda: self._is_lost, until_s)

    def close(self) -> None:
        """Drop what is unread, and the error, whose traceback has the last request. The stream is
        part of reference cycles, so it would keep both until a full garbage collection."""
        self.discard_input()
        self._failure = None

    def _resume_reading(self) -> None:
        if self._is_paused and not self._transport.is_closing():
            self._is_paused = False
            self._transport.resume_reading()

    async def _wait_until(self, is_done: Callable[[], bool], until_s: float) -> None:
        if self._now() < until_s:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(until_s):
                    while not is_done():
                        await self._changed()

    def _changed(self) -> "asyncio.Future[None]":
        self._waiter = self._loop.create_future()
        return self._waiter

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    # -- called by the transport ---------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        if self._is_discarding:
            return
        chunks = self._chunks
        # A chunk of a few bytes would take many times its size, and the limits count only bytes.
        if chunks and len(chunks[-1]) + len(data) < _LARGE_PART_BYTES:
            chunks[-1] += data
        else:
            chunks.append(data)
        size_bytes, of_node = len(data), self._of_node
        self.unread_bytes += size_bytes
        of_node.used_bytes += size_bytes
        if self.unread_bytes < self._wanted_bytes:
            return
        self._wake()
        has_room = of_node.used_bytes < of_node.limit_bytes
        buffer_bytes = _BUFFER_BYTES if has_room else _SMALL_BUFFER_BYTES
        if self.unread_bytes > self._wanted_bytes + buffer_bytes and not self._is_paused:
            self._is_paused = True
            self._transport.pause_reading()

    def eof_received(self) -> bool:
        """Returns whether responses can still be sent, which TLS does not allow."""
        self._end()
        return not self._has_shut_down and self._transport.get_extra_info("sslcontext") is None

    def connection_lost(self, exc: Exception | None) -> None:
        self._send_limit.close()
        self._is_blocked, self._is_lost = False, True
        if exc is not None:
            self.fail(exc)
        self._end()

    def pause_writing(self) -> None:
        self._is_blocked = self.must_drain = True
        self._send_limit.set(self._now() + TRANSFER_S)

    def resume_writing(self) -> None:
        self._is_blocked = False
        self.written_s = self._now()
        self._send_limit.clear()
        self._wake()

    def _end(self) -> None:
        self._has_ended = True
        self.on_end()
        self._wake()


class MeteredReads(asyncio.BufferedProtocol):
    """The protocol of a transport without TLS, which passes everything on to ``stream``.

    With TLS it would gain nothing, because that transport has a buffer of its own.
    """

    def __init__(self, stream: Stream, unread: Account, buffer: memoryview) -> None:
        """``buffer`` has ``READ_BYTES``. Connections share it, as each read is copied at once."""
        self._stream = stream
        self._unread = unread
        self._buffer = buffer

    def get_buffer(self, sizehint: int) -> memoryview:
        if self._unread.used_bytes < self._unread.limit_bytes:
            return self._buffer
        return self._buffer[: self._stream.missing_bytes + _SMALL_BUFFER_BYTES + 1]

    def buffer_updated(self, nbytes: int) -> None:
        self._stream.data_received(self._buffer[:nbytes].tobytes())

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._stream.connection_made(transport)

    def eof_received(self) -> bool:
        return self._stream.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        self._stream.connection_lost(exc)

    def pause_writing(self) -> None:
        self._stream.pause_writing()

    def resume_writing(self) -> None:
        self._stream.resume_writing()


def _steps_of(parts: Sequence[Buffer]) -> Iterator[list[Buffer]]:
    step: list[Buffer] = []
    room_bytes = _STEP_BYTES
    for part in parts:
        rest = part
        while len(rest) >= room_bytes:
            view = memoryview(rest)
            yield [*step, view[:room_bytes]]
            step, rest, room_bytes = [], view[room_bytes:], _STEP_BYTES
        if rest:
            step.append(rest)
            room_bytes -= len(rest)
    if step:
        yield step
