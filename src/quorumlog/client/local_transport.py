"""The client's transport for ``memory:`` and ``file:``, where the node is on this machine.

It replaces gRPC, and carries the same messages in frames (``net/local_calls.py``). A *link* is one
connection to the node. All calls share it, and each frame has the number of its call. The connector
opens a link at the first call, and a new one after the old one has ended. How a link reaches its
node is up to the function ``attach``: through a Unix socket, or inside this process.

An error with ``is_definite`` or ``_prevents_connection`` tells the caller that the request has had
no effect (``protocol/doubt.py``). This module sets them for requests that it has not sent.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from copy import copy
from itertools import count
from typing import TYPE_CHECKING, Final, Generic, Protocol
from weakref import finalize

from google.protobuf.message import Message

from quorumlog._base.runtime.affinity import forks
from quorumlog._base.runtime.calling_thread import (
    SIGNAL_CHECK_S,
    Interruption,
    Latch,
    call_soon_if_open,
    enter_loop,
    is_in_loop,
)
from quorumlog._base.runtime.tasks import start_task
from quorumlog._shared.net import local_calls as calls
from quorumlog._shared.net.local_calls import Link, Messages
from quorumlog.client.transport import AddressedConnector, MessageT, ReadKeyNow, Stream
from quorumlog.errors import Closed, OutcomeUnknown, Overloaded, QuorumlogError, Unavailable
from quorumlog.protocol.advice import advise_locally

if TYPE_CHECKING:
    from quorumlog.client.direct_calls import DirectSocket, Outcome
    from quorumlog.log.key_index.paging import KeyRead, RecordPage
    from quorumlog.log.key_index.queries import QueryRead
    from quorumlog.protocol.topic_id import TopicId

_MAX_UNSENT_BYTES: Final = 128 * 1024 * 1024
"""New calls are refused beyond this, so that a node that hangs cannot fill the client's memory."""
_LEAVE_S: Final = 4.0
"""How long ``close`` waits for the node to end the connection."""


class _Response(Protocol):
    """What waits for the outcome of a unary call, usually a future."""

    def done(self) -> bool: ...

    def set_result(self, outcome: bytes | QuorumlogError, /) -> None: ...


class ClientLink(Link):
    """The client's end of one connection. Until that is made, the frames of calls wait here.

    Attributes:
        responses: the unary calls that wait, by their numbers. An error is set as a result.
        streams: the open streams, by their numbers.
        is_leaving: the client is closing, and waits for the node to end the connection.
        has_sent: set by each frame. ``directory/connector.py`` then starts the timer that resumes
            the node's process if that is suspended.
        read_key_now: set by a node in this process, for ``LocalConnector.read_key_now``.
    """

    def __init__(self) -> None:
        super().__init__()
        self.loop = asyncio.get_running_loop()
        self.responses: dict[int, _Response] = {}
        self.streams: dict[int, Messages] = {}
        self.describe_node: Callable[[], str] = lambda: "the store"
        self.is_leaving = False
        self.read_key_now: ReadKeyNow | None = None
        self.has_sent = asyncio.Event()
        self._unsent: dict[int, list[calls.Frame]] = {}
        """The frames that wait for the connection, by call. A call that is cancelled before then
        is never sent."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        unsent, self._unsent = self._unsent, {}
        for frames in unsent.values():
            for frame in frames:
                self.send(*frame)

    def connection_lost(self, error: Exception | None) -> None:
        super().connection_lost(error)
        self.end(Unavailable("the connection to the store has ended"))

    def send(self, kind: int, call: int = 0, payload: bytes = b"") -> None:
        self.has_sent.set()
        if self.transport is not None:
            super().send(kind, call, payload)
        elif kind == calls.CANCEL:
            self._unsent.pop(call, None)
        else:
            calls.check_size(payload)
            self._unsent.setdefault(call, []).append((kind, call, payload))

    def arrived(self, kind: int, call: int, payload: bytes) -> None:
        """Pass a frame of the node to its call. A frame for a call that has ended is dropped."""
        if kind == calls.ERROR:
            self._fail(call, calls.decode_error(payload))
        elif (response := self.responses.pop(call, None)) is not None:
            if not response.done():
                response.set_result(payload)
        elif (stream := self.streams.get(call)) is not None:
            stream.arrived(kind, payload)
            if kind == calls.END:
                self._fail(call, Unavailable("the stream has ended"))

    def expire(self, call: int) -> None:
        """Fail a call whose time is over. If it was never sent, it certainly had no effect."""
        error: QuorumlogError = OutcomeUnknown(f"{self.describe_node()} has not responded")
        if self.transport is None:
            error = Unavailable(f"{self.describe_node()} is not ready")
            error.is_definite = True
        self.send(calls.CANCEL, call)
        self._fail(call, error)

    def cancel(self, call: int) -> None:
        if self.responses.pop(call, None) or self.streams.pop(call, None):
            self.send(calls.CANCEL, call)

    def end(self, error: QuorumlogError) -> None:
        self.fail_calls(error)
        self.ended.set()

    def fail_calls(self, error: QuorumlogError) -> None:
        for call in [*self.responses, *self.streams]:
            self._fail(call, copy(error))

    def _fail(self, call: int, error: QuorumlogError) -> None:
        response = self.responses.pop(call, None)
        if response is not None and not response.done():
            response.set_result(error)
        if (stream := self.streams.pop(call, None)) is not None:
            stream.fail(error)


_Attach = Callable[[ClientLink], Awaitable[None]]


class HandedCall:
    """One call on a connected link. There it takes the place of the future for the response."""

    __slots__ = ("_ended", "_link", "_number", "_outcome", "_payload")

    def __init__(self, link: ClientLink, number: int, payload: bytes) -> None:
        self._link = link
        self._number = number
        self._payload = payload
        self._outcome: Outcome = None
        self._ended = Latch()

    def run(self, timeout_s: float) -> "Outcome":
        """Runs in the calling thread. The other methods run in the event loop."""
        loop = self._link.loop
        first_s = min(timeout_s / 2, SIGNAL_CHECK_S)
        try:
            call_soon_if_open(loop, self._send)
            if not self._ended.wait(first_s):
                # Only a slow call gets a timer. The loop starts it, so that a callback which blocks
                # the loop does not put a request in doubt before it is sent.
                call_soon_if_open(loop, self._expire_after, timeout_s - first_s)
                # The link ends before its event loop, so a call that outlasts both was never sent.
                while not self._ended.wait(SIGNAL_CHECK_S) and not loop.is_closed():
                    pass
            return self._outcome
        finally:
            if not self._ended.is_set:
                call_soon_if_open(loop, self._link.cancel, self._number)

    def _send(self) -> None:
        link = self._link
        if link.is_leaving or link.ended.is_set():
            self.set_result(None)
        else:
            link.responses[self._number] = self
            link.send(calls.UNARY, self._number, self._payload)

    def _expire_after(self, delay_s: float) -> None:
        if not self._ended.is_set:
            self._link.loop.call_later(delay_s, self._link.expire, self._number)

    def done(self) -> bool:
        return self._ended.is_set

    def set_result(self, outcome: "Outcome", /) -> None:
        self._outcome = outcome
        self._ended.set()


class LocalConnector(AddressedConnector):
    """A ``Connector`` and its only ``Connection``, because all addresses lead to the same node.

    Args:
        address: as ``quorumlog.connect`` takes it.
        attach: connects a link to the node, and returns when that connection has ended. It is
            called at the first call, and at the first one after each end. It must not refer to
            the connector, or a dropped client would stay connected.
        socket: carries the direct calls to a node in another process.
    """

    has_direct_calls = True

    def __init__(self, address: str, attach: _Attach, socket: "DirectSocket | None" = None) -> None:
        self.address = address
        self._socket = socket
        self._attach: _Attach | None = attach
        """None after ``close``, because it may refer to the data of a node in memory."""
        self._link: ClientLink | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._numbers = count(1)

    def connect(self, address: str) -> "LocalConnector":
        return self

    async def unary(
        self, method: str, request: Message, response_type: type[MessageT], timeout_s: float
    ) -> MessageT:
        call = next(self._numbers)
        payload = b"\0".join((method.encode(), request.SerializeToString()))
        calls.check_size(payload)
        outcome = None
        if not is_in_loop():
            outcome = self._call_directly(call, payload, timeout_s)
            if isinstance(outcome, bytes):
                return response_type.FromString(outcome)
            # The call has failed, or was not sent. Both continue in the event loop, where no signal
            # can interrupt them.
            await enter_loop()
            if outcome is None and self._socket and self._current().transport is not None:
                self._socket.prepare()
        if outcome is None:
            outcome = await self._call_on_link(call, payload, timeout_s)
        if isinstance(outcome, QuorumlogError):
            raise outcome
        return response_type.FromString(outcome)

    def read_key_now(
        self,
        topic: str,
        partition: int,
        topic_id: "TopicId",
        read: "KeyRead | QueryRead",
        seen: Sequence[int],
    ) -> "RecordPage | None":
        link = self._link
        if link is None or link.read_key_now is None:
            return None
        return link.read_key_now(topic, partition, topic_id, read, seen)

    def _call_directly(self, call: int, payload: bytes, timeout_s: float) -> "Outcome":
        link = self._link
        try:
            if self._socket is not None:
                return self._socket.call(call, payload, timeout_s)
            if link is None or link.transport is None:
                return None
            return HandedCall(link, call, payload).run(timeout_s)
        except QuorumlogError as error:
            # The errors of the node are returned, so a signal handler has raised this one. It must
            # not be taken for the outcome of the call.
            raise Interruption(error) from None

    async def _call_on_link(
        self, call: int, payload: bytes, timeout_s: float
    ) -> bytes | QuorumlogError:
        link = self._current()
        # Before the request, because a node in this event loop may refuse it at once.
        response: asyncio.Future[bytes | QuorumlogError] = link.loop.create_future()
        link.responses[call] = response
        link.send(calls.UNARY, call, payload)
        timer = link.loop.call_later(timeout_s, link.expire, call)
        try:
            return await response
        except asyncio.CancelledError:
            link.cancel(call)
            raise
        finally:
            timer.cancel()

    def stream(
        self, method: str, response_type: type[MessageT], request: Message | None = None
    ) -> Stream[MessageT]:
        link = self._current()
        call = next(self._numbers)
        encoded = None if request is None else request.SerializeToString()
        if encoded is not None:
            calls.check_size(encoded)
        stream = _Stream(link, call, response_type)
        link.send(calls.OPEN, call, method.encode())
        if encoded is not None:
            link.send(calls.MESSAGE, call, encoded)
            link.send(calls.END, call)
        return stream

    async def close(self) -> None:
        """If this was the last client of its node, the node has stopped on return."""
        self._attach = None
        if self.store is not None:
            self.store.close()
        link, self._link = self._link, None
        try:
            if link is not None and self._tasks:
                link.fail_calls(Closed("this client is closed"))
                with suppress(TimeoutError):
                    async with asyncio.timeout(_LEAVE_S):
                        await self._leave(link)
        finally:
            if self._socket is not None:
                self._socket.abort()
            for task in self._tasks:
                task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def _leave(self, link: ClientLink) -> None:
        """Tell the node that this client leaves, and wait until the node ends the connection."""
        if link.transport is None:
            return
        link.is_leaving = True
        if self._socket is not None:
            await self._socket.leave()  # the node stops only for its last connection
        link.send(calls.LEAVE)
        if self._tasks:
            await asyncio.wait(self._tasks)

    def _current(self) -> ClientLink:
        """Return the link for a new call. Begin to connect a new one if there is none."""
        if self._attach is None:
            raise Unavailable("this connection is closed")
        link = self._link
        if link is None or link.ended.is_set():
            link = self._link = ClientLink()
            self._start(self._attach, link)
        elif link.transport and link.transport.get_write_buffer_size() > _MAX_UNSENT_BYTES:
            refusal = Overloaded(f"{link.describe_node()} does not read its requests")
            refusal.is_definite = True
            raise refusal
        return link

    def _start(self, attach: _Attach, link: ClientLink) -> None:
        """Connect ``link``. It also ends if the program drops the client without ``close``, so its
        task must not refer to this connector."""
        task = start_task(_run(attach, link), name=f"connection to {self.address}")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        on_drop = finalize(self, _cancel_soon, task, forks())
        on_drop.atexit = False
        task.add_done_callback(lambda _: on_drop.detach())


async def _run(attach: _Attach, link: ClientLink) -> None:
    """Run ``attach`` for the life of ``link``. If it cannot connect, the calls get its error."""
    try:
        await attach(link)
    except QuorumlogError as error:
        if link.transport is None:
            if isinstance(error, Unavailable):
                error.is_definite = True
            else:
                error._prevents_connection = True
            link.end(advise_locally(error))
    finally:
        link.close()
        link.connection_lost(None)


def _cancel_soon(task: "asyncio.Task[None]", forks_at_start: int) -> None:
    """Cancel the task of a link whose client was dropped.

    The garbage collector calls this in any thread, also in the child of a fork, which must leave
    the parent's event loop alone.
    """
    if forks() == forks_at_start:
        call_soon_if_open(task.get_loop(), task.cancel)


class _Stream(Generic[MessageT]):
    """One streaming call on a link. It implements ``Stream`` (``transport.py``)."""

    def __init__(self, link: ClientLink, call: int, response_type: type[MessageT]) -> None:
        self._link = link
        self._call = call
        self._decode = response_type.FromString
        self._messages = link.streams[call] = Messages(link, call)

    @property
    def has_ended(self) -> bool:
        return self._call not in self._link.streams

    async def send(self, request: Message) -> None:
        await self._messages.send(request.SerializeToString())

    async def receive(self) -> MessageT | None:
        encoded = await self._messages.receive()
        return None if encoded is None else self._decode(encoded)

    def cancel(self) -> None:
        self._link.cancel(self._call)
        self._messages.cancel()
