"""Lets the requests of one connection wait while the node is overloaded.

Nothing is refused. The connection begins no later request meanwhile, so the order stays, and TCP
slows the client down (docs/design/overload.md).
"""

from typing import Final

from quorumlog._base.runtime.admission import AdmissionControl, Ticket
from quorumlog.server.kafka.call import OPEN, AnyApi, Peer
from quorumlog.server.kafka.wire.messages.consumer_group_heartbeat import (
    ConsumerGroupHeartbeatRequest,
)
from quorumlog.server.kafka.wire.messages.fetch import FetchRequest
from quorumlog.server.kafka.wire.messages.heartbeat import HeartbeatRequest
from quorumlog.server.kafka.wire.messages.join_group import JoinGroupRequest
from quorumlog.server.kafka.wire.messages.leave_group import LeaveGroupRequest
from quorumlog.server.kafka.wire.messages.produce import ProduceRequest
from quorumlog.server.kafka.wire.messages.sync_group import SyncGroupRequest

_VITAL: Final = frozenset(
    {
        ConsumerGroupHeartbeatRequest,
        HeartbeatRequest,
        JoinGroupRequest,
        LeaveGroupRequest,
        SyncGroupRequest,
    }
)
"""A delay of these costs a membership, or stalls a group."""
_WITHOUT_PLACE: Final = frozenset({FetchRequest, ProduceRequest})
"""A Fetch waits for records, and unanswered batches have their own limits."""


class Turns:
    """The way of one connection through the node's admission control.

    Attributes:
        follows_produce: the next request has arrived together with a Produce before it.
        is_abandoned: the client has left while a request waited. No later one is answered.
    """

    def __init__(self, admission: AdmissionControl, peer: Peer) -> None:
        self.follows_produce = False
        self.is_abandoned = False
        self._admission = admission
        self._peer = peer
        self._ticket: Ticket | None = None

    async def begin(self, api: AnyApi, size_bytes: int) -> None:
        """Wait until a request may begin. Raises Unavailable if the connection has to close."""
        admission = self._admission
        is_produce = api.request is ProduceRequest
        # Such batches share a flush. The scheduler divides a long row of them.
        if is_produce and self.follows_produce and not admission.waiting:
            return
        self.follows_produce = is_produce
        # A connection has only a few seconds for its login.
        if api.rule is OPEN or api.request in _VITAL:
            return
        # Batches are never refused, so their bytes would fill the line for all other ports.
        counted_bytes = 0 if is_produce else size_bytes
        self._ticket = Ticket(counted_bytes, needs_place=api.request not in _WITHOUT_PLACE)
        if not admission.try_begin(self._ticket):
            async with self._peer.closing.interrupts():
                await admission.wait(self._ticket, None)
            self.is_abandoned = self._peer.has_left

    def end(self) -> None:
        """Call this when the handler has returned, or the request has failed."""
        if self._ticket is not None:
            self._admission.end(self._ticket)
            self._ticket = None


def outlives_client(request: object) -> bool:
    """Whether a client may send ``request``, close its connection, and rely on the effect."""
    if isinstance(request, ProduceRequest):
        return request.acks == 0
    return isinstance(request, LeaveGroupRequest)
