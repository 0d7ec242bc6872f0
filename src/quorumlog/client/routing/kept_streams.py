"""Makes calls on streams that stay open, one call at a time on each.

A new gRPC call costs both sides about three times as much as a message on an open stream.
"""

import asyncio
from typing import Any, Final

from google.protobuf.message import Message

from quorumlog.client.transport import TABLES_SERVICE, Connection, MessageT, Stream
from quorumlog.errors import OutcomeUnknown, Unavailable

STREAMS: Final = {
    TABLES_SERVICE + name: f"{TABLES_SERVICE}{name}Stream" for name in ("Get", "Write")
}
"""The unary methods that also exist as a stream of requests with one response each."""

_MAX_IDLE: Final = 4


class KeptStreams:
    """The streams to one node. A call that fails or is cancelled ends its stream, so the node
    cancels it as it would a unary call."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._idle: dict[str, list[Stream[Any]]] = {}

    async def call(
        self, method: str, request: Message, response_type: type[MessageT], timeout_s: float
    ) -> MessageT:
        """As :meth:`Connection.unary`, for one of ``STREAMS``."""
        idle = self._idle.setdefault(method, [])
        stream = idle.pop() if idle else self._connection.stream(STREAMS[method], response_type)
        try:
            async with asyncio.timeout(timeout_s):
                await stream.send(request)
                response: MessageT | None = await stream.receive()
            if response is None:
                raise Unavailable("the node has ended the call without a response")
        except BaseException as error:
            stream.cancel()
            if isinstance(error, Unavailable | TimeoutError):
                self.close()  # the others are probably broken too
            if isinstance(error, TimeoutError):
                raise OutcomeUnknown("the node has not responded") from None
            raise
        if len(idle) < _MAX_IDLE:
            idle.append(stream)
        else:
            stream.cancel()
        return response

    def close(self) -> None:
        """End the streams that are not in use."""
        for idle in self._idle.values():
            while idle:
                idle.pop().cancel()
