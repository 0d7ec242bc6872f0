"""The clients with which a node acts for its callers of HTTP and Kafka.

These two ports translate requests into calls of an ordinary ``AsyncClient``, which finds the
leaders and repeats calls. Many of its calls are for this very node. They need no socket::

    AsyncClient ── _Shortcut ── this node's address ──> OwnConnection ──> the node's methods
                       └─────── any other address ────> gRPC

Both ways check the permissions of the original caller, and raise the same errors.
"""

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from contextvars import Context
from typing import Any, Generic

from google.protobuf.message import Message

from quorumlog._base.runtime.logger import error_text, get_logger
from quorumlog._base.runtime.scheduler import CLIENT
from quorumlog._base.runtime.tasks import start_task
from quorumlog._shared.net.local_calls import decode_error, encode_error
from quorumlog.api.serving.methods import Method
from quorumlog.client.client import AsyncClient
from quorumlog.client.transport import Connection, Connector, MessageT, Stream
from quorumlog.errors import OutcomeUnknown, QuorumlogError, Unavailable
from quorumlog.server.access.callers import Caller, Credentials, NodeTokens

_log = get_logger(__name__)


class OwnClients:
    """A factory of clients. Calling it returns one that has the permissions of ``credentials``."""

    def __init__(
        self,
        address: str,
        methods: Mapping[str, Method],
        connector_for: Callable[[Credentials], Connector],
    ) -> None:
        """This node advertises ``address``. ``connector_for`` leads to the other nodes."""
        self._address = address
        self._methods = methods
        self._connector_for = connector_for

    def __call__(self, credentials: Credentials, timeout_s: float) -> AsyncClient:
        connector = _Shortcut(
            self._connector_for(credentials),
            self._address,
            lambda: OwnConnection(self._methods, _OnBehalf(credentials)),
        )
        client = AsyncClient(self._address, connector=connector, request_timeout_s=timeout_s)
        client._nodes.advises_in_python = False
        return client


class _OnBehalf(Caller):
    """This node, when it calls itself for a client of HTTP or Kafka.

    A ``Caller`` tells a method who calls it. This one has the credentials of the original caller.
    Its calls count as *forwarded*, like those that one node makes to another for a client.
    """

    def is_forwarded(self, principal: str, node_tokens: NodeTokens) -> bool:
        return True


class _Shortcut:
    """A ``Connector`` that calls ``own`` for ``address``, and leaves all other addresses to
    ``others``."""

    def __init__(self, others: Connector, address: str, own: Callable[[], Connection]) -> None:
        self._others = others
        self._address = address
        self._own = own

    def connect(self, address: str) -> Connection:
        return self._own() if address == self._address else self._others.connect(address)


class OwnConnection:
    """A ``Connection`` that runs each call in a task, with the permissions of ``caller``."""

    def __init__(self, methods: Mapping[str, Method], caller: Caller) -> None:
        self._methods = methods
        self._caller = caller
        self._tasks: set[asyncio.Task[Any]] = set()
        self._is_closed = False

    async def unary(
        self, method: str, request: Message, response_type: type[MessageT], timeout_s: float
    ) -> MessageT:
        task = self._start(self._methods[method].unary(request.SerializeToString(), self._caller))
        try:
            await asyncio.wait([task], timeout=timeout_s)
        finally:
            is_late = task.cancel()  # False if the task has ended
        if is_late:
            raise OutcomeUnknown(f"this node has not responded within {timeout_s:g} s")
        return response_type.FromString(_result_of(task))

    def stream(
        self, method: str, response_type: type[MessageT], request: Message | None = None
    ) -> Stream[MessageT]:
        requests = _Slot(None if request is None else request.SerializeToString())
        responses = _Slot()
        task = self._start(self._methods[method].stream(requests.take, responses.put, self._caller))
        task.add_done_callback(requests.end)
        task.add_done_callback(responses.end)
        return _Stream(task, requests, responses, response_type)

    async def close(self) -> None:
        self._is_closed = True
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def _start(self, serving: Coroutine[Any, Any, Any]) -> "asyncio.Task[Any]":
        # The services must not see the context of the client, such as its span.
        context = Context()
        context.run(CLIENT.set, CLIENT.get())
        task = start_task(serving, context=context)
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        if self._is_closed:
            task.cancel()
        return task

    def _ended(self, task: "asyncio.Task[Any]") -> None:
        """Forget the task of a call. An error that is not a QuorumlogError is a bug, and is
        logged."""
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, QuorumlogError):
            _log.error("call_failed", error=error_text(error), exc_info=error)


def _result_of(task: "asyncio.Task[Any]") -> Any:
    """Return the result of a call that has ended, or raise the error that the client would get from
    another node."""
    if task.cancelled():
        raise Unavailable("the call was cancelled")
    error = task.exception()
    if isinstance(error, QuorumlogError):
        # Encoded and decoded, so that the client sees only what a network would carry.
        raise decode_error(encode_error(error))
    if error is not None:
        raise OutcomeUnknown(f"the call failed with {error_text(error)}")
    return task.result()


class _Slot:
    """One direction of a stream. It holds one message, so a sender waits for its receiver."""

    def __init__(self, message: bytes | None = None) -> None:
        self._message = message
        self._changed = asyncio.Event()
        self._has_ended = False

    async def put(self, message: bytes) -> None:
        while self._message is not None and not self._has_ended:
            await self._changed.wait()
        self._message = message
        self._notify()

    async def take(self) -> bytes | None:
        """Wait for a message, and return it. None: the call has ended, and no message is left."""
        while self._message is None and not self._has_ended:
            await self._changed.wait()
        message, self._message = self._message, None
        self._notify()
        return message

    def end(self, task: object) -> None:
        self._has_ended = True
        self._notify()

    def _notify(self) -> None:
        """Wake all tasks that wait now. They stay woken, although the event is cleared at once."""
        self._changed.set()
        self._changed.clear()


class _Stream(Generic[MessageT]):
    """The client's end of a stream whose server runs in ``task``."""

    def __init__(
        self, task: "asyncio.Task[None]", requests: _Slot, responses: _Slot, kind: type[MessageT]
    ) -> None:
        self._task = task
        self._requests = requests
        self._responses = responses
        self._kind = kind

    @property
    def has_ended(self) -> bool:
        return self._task.done()

    async def send(self, request: Message) -> None:
        await self._requests.put(request.SerializeToString())
        if self._task.done():
            _result_of(self._task)
            raise Unavailable("the stream has ended")

    async def receive(self) -> MessageT | None:
        if (encoded := await self._responses.take()) is not None:
            return self._kind.FromString(encoded)
        _result_of(self._task)
        return None

    def cancel(self) -> None:
        self._task.cancel()
