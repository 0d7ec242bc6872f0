"""Frames of the replication stream. One gRPC message contains messages of many Raft groups.

The messages follow one another to the end of the frame. Integers are little-endian:

======  ====  =======  ==========================================
offset  size  field    meaning
======  ====  =======  ==========================================
0       8     group    the Raft group
8       4     length   bytes of the payload that follows
12      n     payload  a message of replication/wire.py
======  ====  =======  ==========================================
"""

import struct
from collections.abc import Iterable

from quorumlog.errors import ProtocolError
from quorumlog.types import Buffer, RaftGroupId

FORMAT = 2
"""Version of the frames and of the messages in them. Nodes exchange it in the hello."""

_HEAD = struct.Struct("<QI")
HEAD_SIZE = _HEAD.size


def join_frame(messages: Iterable[tuple[RaftGroupId, Buffer]]) -> bytes:
    """Return the frame with these messages."""
    parts: list[Buffer] = []
    for group, payload in messages:
        parts += _HEAD.pack(group, len(payload)), payload
    return b"".join(parts)


def split_frame(frame: bytes) -> list[tuple[RaftGroupId, memoryview]]:
    """Return the messages of a frame.

    A message can stay in memory for long, and a view of the frame keeps the whole frame in memory.
    So only a message that takes at least half of the frame is a view, and smaller ones are copies.
    This limits the memory to twice the size of the messages.

    Raises:
        ProtocolError: a length goes beyond the frame.
    """
    messages = []
    at, size_bytes = 0, len(frame)
    while at < size_bytes:
        if size_bytes - at < HEAD_SIZE:
            raise ProtocolError(f"a frame ends within a message head, {size_bytes - at} bytes left")
        group, length = _HEAD.unpack_from(frame, at)
        begin = at + HEAD_SIZE
        at = begin + length
        if at > size_bytes:
            raise ProtocolError(
                f"a message of {length} bytes in a frame with {size_bytes - begin} left"
            )
        is_small = 2 * length < size_bytes
        payload = memoryview(frame[begin:at]) if is_small else memoryview(frame)[begin:at]
        messages.append((group, payload))
    return messages
