"""Chooses the owner under which a call holds memory (``broker/response_memory.py``).

A client reads a response that it has *requested*: that of a unary call, the first one of a stream,
or one within an allowance. So these wait for each other only while the whole client stalls. Later
responses of a stream are *pushed*, and one paused consumer may keep them in gRPC for ever. They
have another owner, so that the client's other consumers continue.

A generated stub may leave any response unread, and may not retry. So each of its streams is a
*separate* owner while the node has memory to spare.
"""

from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from typing import Final

from quorumlog.broker.access.callers import Caller
from quorumlog.broker.response_memory import MAX_BYTES, POOL_BYTES, Hold, ResponseMemory
from quorumlog.errors import Overloaded
from quorumlog.runtime.scheduler import CLIENT

_PUSH_WAIT_S: Final = 1.0
"""A pushed response waits at most this long for memory. Then its stream ends."""
_MAX_PUSHED_BYTES: Final = POOL_BYTES + 8 * 1024 * 1024
"""With this much in use, the node pushes no records to a consumer that is behind."""
_MAX_SEPARATE_BYTES: Final = 96 * 1024 * 1024
"""With this much in use, no stream is separate. Otherwise one client could stop all replays."""


class RequestAgain(Overloaded):
    """Ends a stream for which the node has no memory. The client opens it again when it has room
    for records. This is flow control, and is not counted as an error."""

    def __init__(self, offset: int) -> None:
        super().__init__(f"too many responses are unread: call again from offset {offset}")


def requested(memory: ResponseMemory, scope: Hashable = None) -> Hold:
    """A client's responses with different ``scope`` do not wait for each other."""
    return Hold(memory, (CLIENT.get(), scope))


def separate(memory: ResponseMemory) -> Hold | None:
    """None: the stream has to share the memory of its client."""
    if memory.used_bytes >= _MAX_SEPARATE_BYTES:
        return None
    # The use may rise while the stream waits for records.
    return Hold(memory, ceiling_bytes=_MAX_SEPARATE_BYTES + POOL_BYTES)


def pushed(memory: ResponseMemory, scope: Hashable, *, ends_early: bool) -> Hold:
    ceiling_bytes = _MAX_PUSHED_BYTES if ends_early else MAX_BYTES
    return Hold(
        memory,
        (CLIENT.get(), scope, ends_early),
        ceiling_bytes=ceiling_bytes,
        patience_s=_PUSH_WAIT_S,
    )


@contextmanager
def until_sent(memory: ResponseMemory, caller: Caller) -> Iterator[Hold]:
    """The hold of a unary call, which lasts beyond the block until the response is sent."""
    hold = requested(memory)
    try:
        yield hold
    except BaseException:
        hold.release()
        raise
    if hold.size_bytes:
        caller.after_response(hold.release)
