"""Makes calls on streams that stay open, one call at a time on each.

A new gRPC call costs both sides about three times as much as a message on an open stream. So
``nodes.py`` has a :class:`KeptStreams` for each node, and makes the calls of ``STREAMS`` through it
if it uses gRPC. A call is *in doubt* if the client cannot tell whether the node has carried it out.
"""

import asyncio
from typing import Any, Final

from google.protobuf.message import Message

from quorumlog.client.routing.call_windows import is_overload
from quorumlog.client.transport import (
    LOG_SERVICE,
    TABLES_SERVICE,
    Connection,
    MessageT,
    Stream,
    wait_open,
)
from quorumlog.errors import OutcomeUnknown, Unavailable
from quorumlog.protocol.doubt import not_sent

_WRITE: Final = TABLES_SERVICE + "Write"
_KEYED: Final = [LOG_SERVICE + name for name in ("AppendKeyed", "AppendKeyedGroup", "ReadKey")]

STREAMS: Final = {method: f"{method}Stream" for method in (TABLES_SERVICE + "Get", _WRITE, *_KEYED)}
"""The unary methods that also exist as a stream of requests with one response each."""

_MAX_IDLE: Final = 8
"""The number of unused streams that stay open, for each method."""
_RENEWALS: Final = "renewals"
"""Renewals keep their streams apart, because a new one waits for all calls that an overloaded node
has not accepted yet."""


class KeptStreams:
    """The streams to one node. A call that fails or is cancelled ends its stream, so the node
    cancels it as it would a unary call."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._idle: dict[str, list[Stream[Any]]] = {use: [] for use in (*STREAMS, _RENEWALS)}

    async def call(
        self, method: str, request: Message, response_type: type[MessageT], timeout_s: float
    ) -> MessageT:
        """As :meth:`Connection.unary`, which serves the methods without a stream."""
        if method not in STREAMS:
            return await self._connection.unary(method, request, response_type, timeout_s)
        is_renewal = method == _WRITE and _renews(request)
        kept = self._idle[_RENEWALS if is_renewal else method]
        idle = kept or self._idle[method]
        if idle and idle[-1].has_ended:
            self.close()  # a request on that stream would be in doubt, although no node gets it
        is_open = bool(idle)
        stream = idle.pop() if idle else self._connection.stream(STREAMS[method], response_type)
        try:
            async with asyncio.timeout(timeout_s):
                if not is_open:
                    await wait_open(stream)
                    is_open = True
                await stream.send(request)
                response: MessageT | None = await stream.receive()
            if response is None:
                raise Unavailable("the node has ended the call without a response")
        except BaseException as error:
            stream.cancel()
            if isinstance(error, Unavailable | TimeoutError) and not is_overload(error):
                self.close()  # the others are probably broken too
            if isinstance(error, TimeoutError):
                if not is_open:
                    raise not_sent("the node has not accepted a connection") from None
                raise OutcomeUnknown("the node has not responded") from None
            raise
        if len(kept) < _MAX_IDLE and not stream.has_ended:
            kept.append(stream)
        else:
            stream.cancel()
        return response

    def close(self) -> None:
        """End the streams that are not in use. Later calls still work."""
        for idle in self._idle.values():
            while idle:
                idle.pop().cancel()


def _renews(write: Any) -> bool:
    """Renewals share a call only with each other."""
    return any(command.renew for command in write.commands[:1])
