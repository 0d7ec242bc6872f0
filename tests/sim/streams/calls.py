"""The two ends of a simulated duplex call, with the interface and the errors of ``grpc.aio``."""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NoReturn

import grpc
from grpc.aio import EOF, AioRpcError, Metadata

from sim.pipe import WINDOW
from sim.process import Process
from sim.streams.route import End, Medium
from support.handler_calls import Aborted

Status = tuple[grpc.StatusCode, str, Any]

_OK: Final[Status] = (grpc.StatusCode.OK, "", ())
_BROKEN: Final[Status] = (grpc.StatusCode.UNAVAILABLE, "the connection has failed", ())
_CANCELLED: Final[Status] = (grpc.StatusCode.CANCELLED, "cancelled by the caller", ())


class _CallEnd(End):
    def __init__(self, medium: Medium, process: Process) -> None:
        super().__init__(medium, process)
        self._unread: deque[bytes] = deque()
        self._room = WINDOW
        self._status: Status | None = None
        self._changed = asyncio.Event()

    async def _send(self, message: bytes) -> None:
        self._room -= 1
        if self._medium.breaks(0.1):
            self._carry(self.sever)
        self._carry(self.other._on_message, message)
        await asyncio.sleep(0)
        await self._until(lambda: self._room > 0)

    def _take(self) -> bytes:
        self.other._room += 1
        self.other._changed.set()
        return self._unread.popleft()

    async def _until(self, condition: Callable[[], object]) -> None:
        """Wait for ``condition``, or for the end of the call."""
        while self._status is None and not condition():
            self._changed.clear()
            await self._changed.wait()

    def _on_message(self, message: bytes) -> None:
        self._unread.append(message)
        self._changed.set()

    def _finish(self, status: Status) -> None:
        self._status = status
        self._changed.set()
        self._medium.ends.pop(self, None)


class SimCall(_CallEnd):
    """The caller's end. An error overtakes the messages that it has not read."""

    def __init__(self, medium: Medium, process: Process) -> None:
        super().__init__(medium, process)
        self._metadata: dict[str, str] = {}
        self._callbacks: list[Callable[[Any], None]] = []
        self._has_all = False

    def start(self, handler: Any, metadata: Any) -> None:
        self._carry(self.other.serve, handler, metadata)

    async def write(self, message: bytes) -> None:
        if self.done():
            raise asyncio.InvalidStateError("the call has ended")
        try:
            await self._send(message)
        except asyncio.CancelledError:
            self.cancel()
            raise

    async def read(self) -> Any:
        try:
            await self._until(lambda: self._unread or self._has_all)
        except asyncio.CancelledError:
            self.cancel()
            raise
        if self._status is None and self._unread:
            return self._take()
        self._end(_OK)
        assert self._status is not None
        if self._status is _CANCELLED:
            raise asyncio.CancelledError
        if self._status is not _OK:
            code, details, metadata = self._status
            raise AioRpcError(code, Metadata(), Metadata(*metadata), details)
        return EOF

    def cancel(self) -> None:
        if not self.done():
            self._carry(self.other.on_reset)
            self._end(_CANCELLED)

    def done(self) -> bool:
        return self._status is not None

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        self._callbacks.append(callback)

    async def wait_for_connection(self) -> None:
        """The simulated channel is always connected."""

    async def initial_metadata(self) -> dict[str, str]:
        return self._metadata

    async def code(self) -> Any:
        return self._status and self._status[0]

    async def details(self) -> Any:
        return self._status and self._status[1]

    def on_reset(self) -> None:
        self._on_status(_BROKEN)

    def _on_status(self, status: Status) -> None:
        if status is _OK and self._unread:
            self._has_all = True
        else:
            self._in_process(self._end, status)

    def _end(self, status: Status) -> None:
        if not self.done():
            self._finish(status)
            for callback in self._callbacks:
                callback(self)


class SimContext(_CallEnd):
    """The handler's end. The handler is cancelled when the caller is gone."""

    def __init__(self, medium: Medium, process: Process) -> None:
        super().__init__(medium, process)
        self.task: asyncio.Task[None] | None = None
        self._metadata: Any = ()

    def serve(self, handler: Any, metadata: Any) -> None:
        self._metadata = metadata
        if self._status is None:
            self.task = self._loop.spawn(self.process, self._run(handler), "handler")

    async def _run(self, handler: Any) -> None:
        with suppress(Aborted):
            await handler.stream_stream(None, self)
        self._end(_OK)

    async def read(self) -> Any:
        await self._until(lambda: self._unread)
        return self._take() if self._status is None else EOF

    async def write(self, message: bytes) -> None:
        if self._status is None:
            await self._send(message)

    def auth_context(self) -> dict[str, list[bytes]]:
        return {}

    def invocation_metadata(self) -> Any:
        return self._metadata

    async def send_initial_metadata(self, metadata: Any) -> None:
        self._carry(self.other._metadata.update, metadata)

    async def abort(self, code: grpc.StatusCode, details: str, metadata: Any) -> NoReturn:
        self._end((code, details, metadata))
        raise Aborted(code, details, metadata)

    def peer(self) -> str:
        return str(self.other.process.name)

    def on_reset(self) -> None:
        if self._status is None and self.task is not None:
            self._in_process(self.task.cancel)
        self._end(_BROKEN)

    def _end(self, status: Status) -> None:
        if self._status is None:
            self._finish(status)
            self._carry(self.other._on_status, status)
