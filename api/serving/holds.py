"""Chooses the owner under which a call holds memory (``broker/response_memory.py``).

A client reads the responses that it has *requested*: by a unary call, or within an allowance. So
they share an owner, and wait for each other only while the whole client stalls. A stream without an
allowance *pushes* its responses, and a paused consumer may leave one in gRPC for ever. The client's
other consumers must not wait for it.
"""

from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from typing import Final

from quorumlog._base.runtime.scheduler import CLIENT
from quorumlog.errors import Overloaded
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.access.callers import Caller
from quorumlog.server.access.gate import Gate
from quorumlog.server.broker.response_memory import CallHold, Hold, Purpose, ResponseMemory

MAX_WAIT_S: Final = 20.0
"""A unary call, which has no heartbeats, waits at most this long for memory."""


class StreamHolds:
    """The holds for the requested responses of one stream."""

    def __init__(self, memory: ResponseMemory, scope: Hashable = None) -> None:
        """A client's streams with different ``scope`` do not wait for each other."""
        self._memory = memory
        self._scope = scope

    def next_hold(self, topic: str | None) -> Hold:
        """With ``topic``, it does not delay the client's other topics."""
        return CallHold(self._memory, (CLIENT.get(), self._scope, topic))

    def hand_over(self, hold: Hold) -> None:
        """The response of ``hold`` is about to be sent."""


class SubscriptionHolds(StreamHolds):
    """For a Tail call, which takes over each response at once. Only a quota makes these holds wait
    for a client. So beyond the pool, all calls share one read at a time."""

    def next_hold(self, topic: str | None) -> Hold:
        if topic is None and self._memory.is_pool_full:
            return CallHold(self._memory, "subscriptions", kind="tail")
        return super().next_hold(topic)

    def hand_over(self, hold: Hold) -> None:
        hold.release()  # the call counts its queue itself


class _KeptOpen(StreamHolds):
    """Pushes to a caller that may read its streams in any order, and may not retry."""

    def next_hold(self, topic: str | None) -> Hold:
        return CallHold(self._memory, kind="pushed")


class _UnaryHold(CallHold):
    __slots__ = ()

    async def reserve(self, max_bytes: int, timeout_s: float | None = None) -> int:
        granted_bytes = await super().reserve(max_bytes, timeout_s or MAX_WAIT_S)
        if not granted_bytes:
            raise Overloaded("too many responses are unread: send the same request again")
        return granted_bytes


def purpose_of(caller: Caller, gate: Gate) -> Purpose:
    is_forwarded = caller.is_forwarded(gate.principal_of(caller), gate.node_tokens)
    return "nested" if is_forwarded else "read"


def for_consume(memory: ResponseMemory, request: pb.ConsumeRequest) -> StreamHolds:
    if request.allowance_bytes:
        return StreamHolds(memory)
    return _KeptOpen(memory)


@contextmanager
def until_sent(memory: ResponseMemory, caller: Caller, purpose: Purpose = "read") -> Iterator[Hold]:
    """The hold of a unary call, which lasts beyond the block until the response is sent."""
    scope = None if purpose == "read" else purpose
    hold = _UnaryHold(memory, (CLIENT.get(), scope, None), purpose=purpose)
    try:
        yield hold
    except BaseException:
        hold.release()
        raise
    if hold.size_bytes:
        caller.after_response(hold.release)
