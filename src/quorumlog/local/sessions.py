"""Serves the calls of one client of a node without a network.

The client and the node exchange the frames of ``net/local_calls.py``: over a Unix socket for a
shared directory, and within the process for ``memory:`` and an exclusive directory. Each frame has
a kind, the number of its call, and a payload. A call is *unary*, with one request and one response,
or a *stream*, with any number in both directions.

A session runs in the node's event loop. Two subclasses override its methods:

- For a shared directory, ``_Client`` in ``directory.py`` first sends a greeting. It also handles
  the frames with which another process takes the directory over, and refuses new calls meanwhile.
- Within the process, ``_CheckedSession`` in ``in_process/hosting.py`` checks that the node may
  still serve its data, before it takes a request or sends a response.
"""

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from quorumlog._base.runtime.logger import error_text, get_logger
from quorumlog._base.runtime.scheduler import CLIENT
from quorumlog._base.runtime.tasks import start_task
from quorumlog._shared.net import local_calls as calls
from quorumlog._shared.net.local_calls import Link, Messages
from quorumlog.api.serving.methods import Method
from quorumlog.errors import (
    NodeTooOld,
    OutcomeUnknown,
    Overloaded,
    ProtocolError,
    QuorumlogError,
)
from quorumlog.local.files.watch import DirectoryWatch
from quorumlog.protocol.advice import read_only_refusal
from quorumlog.server.access.call_rules import rule_of
from quorumlog.server.access.callers import LOCAL_CALLER, Caller
from quorumlog.server.broker.response_memory import (
    UNCOUNTED_BYTES,
)

_log = get_logger(__name__)

MAX_CALLS: Final = 100_000
"""The greatest number of calls that one client may have open."""
_MAX_PATH_BYTES: Final = 200
"""The path of a method is cut to this length, because errors quote it."""


class Session(Link):
    """The node's side of the connection to one client. It runs a task for each call.

    Args:
        methods: the methods of the node's services, by their paths.
        may_write: False: calls that change data are refused.
        on_leave: called when the client says that it leaves, and when its connection ends. It has
            to close the connection.

    Attributes:
        watch: notices if the node's directory is moved or overwritten. No request is begun after
            that.
    """

    def __init__(
        self,
        methods: Mapping[str, Method],
        on_leave: Callable[["Session"], None] = Link.close,
        *,
        may_write: bool = True,
    ) -> None:
        super().__init__()
        self._methods = methods
        self._on_leave = on_leave
        self._may_write = may_write
        self.watch: DirectoryWatch | None = None
        self._tasks: dict[int, asyncio.Task[None]] = {}
        """The tasks of all open calls, by the number of the call."""
        self._streams: dict[int, Messages] = {}
        """The messages of those open calls that are streams."""
        self._on_drained: list[Callable[[], None]] = []

    @property
    def has_unary_calls(self) -> bool:
        return len(self._tasks) > len(self._streams)

    def connection_lost(self, error: Exception | None) -> None:
        super().connection_lost(error)
        self._note_drained()
        self._leave()

    def pause_writing(self) -> None:
        """Stop reading requests while the buffer for responses is full. Otherwise a client that
        reads no responses could fill the memory of the node."""
        super().pause_writing()
        self.set_reading(False)

    def resume_writing(self) -> None:
        super().resume_writing()
        self._note_drained()
        self.set_reading(True)

    def when_drained(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` when the client has taken most responses, or has gone."""
        if self.is_writable:
            callback()
        else:
            self._on_drained.append(callback)

    def arrived(self, kind: int, call: int, payload: bytes) -> None:
        """Handle one frame from the client."""
        # `UNARY` and `OPEN` begin a unary call and a stream. `LEAVE` ends the whole session.
        if self.ended.is_set() or self._is_refused(kind, call):
            return
        if kind in (calls.UNARY, calls.OPEN):
            if call in self._tasks:
                raise ProtocolError(f"call {call} is open already")
            if kind == calls.OPEN:
                self._streams[call] = Messages(self, call)
            self._tasks[call] = start_task(self._serve(call, payload))
        elif kind == calls.CANCEL:
            task = self._tasks.get(call)
            if task is not None:
                # A task that is cancelled before it has begun never runs its `finally`.
                task.add_done_callback(lambda _: self._forget(call))
                task.cancel()
        elif kind == calls.LEAVE:
            self._leave()
        elif (stream := self._streams.get(call)) is not None:
            stream.arrived(kind, payload)

    async def end_calls(self) -> None:
        """Cancel all calls, and accept no others."""
        self._leave()
        if self._tasks:
            await asyncio.wait(self._tasks.values())

    def _note_drained(self) -> None:
        for callback in self._on_drained:
            asyncio.get_running_loop().call_soon(callback)
        self._on_drained.clear()

    async def _send_on(self, stream: Messages, message: bytes) -> None:
        """Return only when a large message has left, because the credits of all streams together
        are no limit for the buffer."""
        await stream.send(message)
        if not self.is_writable and len(message) > UNCOUNTED_BYTES:
            await self.drain()

    def _is_refused(self, kind: int, call: int) -> bool:
        """Refuse a frame with a request if the directory is no longer in its place, and return
        whether it was refused."""
        if self.watch is None or kind not in (calls.UNARY, calls.OPEN, calls.MESSAGE):
            return False
        refusal = self.watch.refusal(may_write=self._may_write)
        if refusal is None:
            return False
        if kind == calls.MESSAGE:
            self.close()  # an error would deny the earlier requests of the stream too
        else:
            self.send(calls.ERROR, call, calls.encode_error(refusal))
        return True

    def _leave(self) -> None:
        if not self.ended.is_set():
            self.ended.set()
            for task in self._tasks.values():
                task.cancel()
            self._on_leave(self)

    async def _serve(self, call: int, payload: bytes) -> None:
        """Run one call, and send its response or its error."""
        CLIENT.set(id(self))
        # The first frame has the path of the method, a zero byte, and the request of a unary call.
        name, _, request = payload.partition(b"\0")
        path = name[:_MAX_PATH_BYTES].decode(errors="replace")
        stream = self._streams.get(call)
        try:
            method = self._method(path, is_stream=stream is not None)
            if stream is None:
                self.send(calls.MESSAGE, call, await method.unary(request, _SessionCaller(self)))
            else:
                await method.stream(stream.receive, partial(self._send_on, stream), LOCAL_CALLER)
                self.send(calls.END, call)
        except QuorumlogError as error:
            self.send(calls.ERROR, call, calls.encode_error(error))
        except Exception as error:
            _log.error("call_failed", method=path, error=error_text(error), exc_info=error)
            unknown = OutcomeUnknown(f"{path} failed with {error_text(error)}")
            self.send(calls.ERROR, call, calls.encode_error(unknown))
        finally:
            self._forget(call)

    def _forget(self, call: int) -> None:
        self._tasks.pop(call, None)
        self._streams.pop(call, None)

    def _method(self, path: str, *, is_stream: bool) -> Method:
        """Return the method at ``path``, or raise the reason why this client cannot call it now."""
        method = self._methods.get(path)
        if method is None or method.is_stream != is_stream:
            raise NodeTooOld(
                f"the process that serves this directory does not support the call {path}: stop "
                "it with `kill`, and the next one runs the installed release"
            )
        if not (self._may_write or rule_of(path).only_reads):
            raise read_only_refusal(path)
        if len(self._tasks) > MAX_CALLS:
            raise Overloaded(f"a client may have {MAX_CALLS} open calls")
        return method


class _SessionCaller(Caller):
    """As ``LOCAL_CALLER``, for a response that may wait in the buffer of ``session``."""

    __slots__ = ("_session",)

    def __init__(self, session: Session) -> None:
        super().__init__(LOCAL_CALLER._credentials)
        self._session = session

    def after_response(self, callback: Callable[[], None]) -> None:
        # The task of the call writes the response before it waits again.
        asyncio.get_running_loop().call_soon(self._session.when_drained, callback)
