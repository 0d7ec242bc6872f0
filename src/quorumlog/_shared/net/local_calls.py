"""Many calls on one connection within a machine, without gRPC, which does not survive a fork.

The messages are those of gRPC. A frame is one message of a framed stream (``framed_stream.py``). It
has a kind (u8), the number of its call (u64), and a payload:

    kind     sent by  payload
    HELLO    node     ``PROTOCOL``. It is the first frame, or an ERROR is
    UNARY    client   the method, a zero byte, the request. One MESSAGE or ERROR follows
    OPEN     client   the method of a stream
    MESSAGE  both     a request or a response
    END      both     none: this side has sent all messages of a stream
    ERROR    node     JSON: reason, message, details, whether it is retryable
    CANCEL   client   none
    CREDIT   both     u32: this many bytes of a stream were read
    LEAVE    client   none. The node closes the connection when it has released what it can

With these, a node hands its directory over (docs/design/embedded.md).

    kind       sent by  payload
    TERMS      node     ``Terms``, in one write with the HELLO
    PREFER     client   none: this client would rather be served by a node that it starts itself
    HAND_OVER  client   none: a successor is waiting, so the node is to end

Clients of a ``file:`` address and the node of that directory use this on a Unix socket. Each side
of a stream may send ``WINDOW_BYTES`` that the other has not read. That is its *credit*, which the
reader gives back as it reads. A message needs only some credit, so it may exceed the window.

``Terms`` (``protocol/surroundings.py``) are the release, limits and priority of the node, and the
modules and files that it needs. From them, a client sees whether it could start a better node.
"""

import asyncio
import json
import struct
from collections import deque
from collections.abc import Callable
from copy import copy
from typing import Final

from quorumlog._shared.net.framed_stream import FramedStream, MessageDecoder, length_prefix
from quorumlog.errors import InvalidArgument, ProtocolError, QuorumlogError, Unavailable
from quorumlog.protocol.advice import advise_locally
from quorumlog.protocol.wire_errors import clip, error_from, metadata_of, on_wire
from quorumlog.types import MAX_MESSAGE_BYTES

PROTOCOL: Final = b"quorumlog 1"
HELLO, UNARY, OPEN, MESSAGE, END, ERROR, CANCEL, CREDIT, LEAVE = range(9)
TERMS, PREFER, HAND_OVER = range(9, 12)

WINDOW_BYTES: Final = 1024 * 1024
"""A stream sends no further message while this much is unread. So a stream that is not read holds
up no other call."""

_HEAD: Final = struct.Struct("<BQ")
_BUFFERED_BYTES: Final = 64 * 1024
_MESSAGE_COST: Final = 64
"""Counts in the window for each message, so that empty ones are limited too."""

Frame = tuple[int, int, bytes]
"""The kind, the number of the call, and the payload."""


def check_size(payload: bytes) -> None:
    if len(payload) > MAX_MESSAGE_BYTES:
        raise InvalidArgument(
            f"a message must have at most {MAX_MESSAGE_BYTES} bytes, not {len(payload)}"
        )


def frame(kind: int, call: int = 0, payload: bytes = b"") -> bytes:
    """Encode a frame for a socket that has no :class:`Link`."""
    check_size(payload)
    return length_prefix(_HEAD.size + len(payload)) + _HEAD.pack(kind, call) + payload


def _decoder() -> MessageDecoder:
    return MessageDecoder(_HEAD.size + MAX_MESSAGE_BYTES, min_message_bytes=_HEAD.size)


class FrameDecoder:
    """Cuts the bytes of a socket that has no :class:`Link` into frames."""

    def __init__(self) -> None:
        self._messages = _decoder()

    def feed(self, data: bytes) -> list[Frame]:
        """Return the frames that ``data`` completes. Raises ProtocolError."""
        return [
            (*_HEAD.unpack_from(message), message[_HEAD.size :])
            for message in self._messages.feed(data)
        ]


def encode_error(error: QuorumlogError) -> bytes:
    error = on_wire(error)
    fields = error.reason, clip(str(error)), metadata_of(error), error.retryable
    return json.dumps(fields).encode()


def decode_error(payload: bytes) -> QuorumlogError:
    """Raises ProtocolError."""
    try:
        return advise_locally(error_from(*json.loads(payload)))
    except (ValueError, TypeError, AttributeError, RecursionError) as error:
        raise ProtocolError("an error of the node cannot be decoded") from error


class Messages:
    """One side of a stream. One task can send while another one receives."""

    def __init__(self, link: "Link", call: int) -> None:
        self._link = link
        self._call = call
        self._received: deque[bytes] = deque()
        self._has_ended = False
        self._error: QuorumlogError | None = None
        self._own_credit = self._peer_credit = WINDOW_BYTES
        self._read_bytes = 0
        self._readable, self._writable = asyncio.Event(), asyncio.Event()

    async def send(self, message: bytes) -> None:
        while self._own_credit <= 0 and self._error is None:
            self._writable.clear()
            await self._writable.wait()
        if self._error is not None:
            raise copy(self._error)
        self._link.send(MESSAGE, self._call, message)
        self._own_credit -= len(message) + _MESSAGE_COST

    async def receive(self) -> bytes | None:
        """Return the next message, or None after the last one."""
        while not self._received:
            if self._has_ended:
                return None
            if self._error is not None:
                raise copy(self._error)
            self._readable.clear()
            await self._readable.wait()
        message = self._received.popleft()
        self._read_bytes += len(message) + _MESSAGE_COST
        # In large steps, because a frame of credit for each message would double the frames.
        if self._read_bytes >= WINDOW_BYTES // 4:
            self._link.send(CREDIT, self._call, self._read_bytes.to_bytes(4, "little"))
            self._peer_credit += self._read_bytes
            self._read_bytes = 0
        return message

    def arrived(self, kind: int, payload: bytes) -> None:
        """Take a frame of this stream. Raises ProtocolError, also for a message without credit."""
        if kind == MESSAGE and self._peer_credit > 0:
            self._peer_credit -= len(payload) + _MESSAGE_COST
            self._received.append(payload)
            self._readable.set()
        elif kind == CREDIT:
            self._own_credit = min(
                self._own_credit + int.from_bytes(payload, "little"), WINDOW_BYTES
            )
            self._writable.set()
        elif kind == END:
            self._has_ended = True
            self._readable.set()
        else:
            raise ProtocolError(f"a stream did not expect a frame of kind {kind}")

    def fail(self, error: QuorumlogError) -> None:
        """Raise ``error`` from now on, after the messages that have arrived."""
        self._error = self._error or error
        self._readable.set()
        self._writable.set()

    def cancel(self) -> None:
        self._received.clear()
        self.fail(Unavailable("the stream is cancelled"))


class Link(FramedStream):
    """One side of a connection, which all calls of a client share.

    The subclasses are ``ClientLink`` (``client/local_transport.py``) and the node's ``Session``
    (``local/sessions.py``). They implement :meth:`arrived`, and set the event ``ended``.
    """

    def __init__(self) -> None:
        super().__init__(_decoder(), buffered_bytes=_BUFFERED_BYTES)
        self.ended = asyncio.Event()
        self.pass_frame: Callable[[int, int, bytes], None] | None = None
        """Takes the frames without encoding, if the other side is in this process."""

    def messages_received(self, messages: list[bytes]) -> None:
        for message in messages:
            kind, call = _HEAD.unpack_from(message)
            self.arrived(kind, call, message[_HEAD.size :])

    def arrived(self, kind: int, call: int, payload: bytes) -> None:
        """Handle a frame. ProtocolError ends the connection."""

    def send(self, kind: int, call: int = 0, payload: bytes = b"") -> None:
        check_size(payload)
        if self.pass_frame is None:
            self.write(payload, _HEAD.pack(kind, call))
        else:
            self.pass_frame(kind, call, payload)
