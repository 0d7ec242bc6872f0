"""Applies the rates of quotas to one connection, as Kafka does (KIP-219).

A request is carried out at once. Its response has the time that pays for it in
``throttle_time_ms``, and the connection is not read for that time.

To *book* a request is to charge its bytes to the quotas of its principal and its topics. The result
is a ``Turn``: the time at which the quotas allow it. For each request, the session calls ``begin``,
the handler, ``end`` and ``pause``, unless no quota is set.
"""

import math
from typing import Any, Final

from quorumlog._shared.permissions.rules import DESCRIBE, READ, WRITE
from quorumlog.server.access.call_rules import charged
from quorumlog.server.access.costs import HOLD_S, Cost
from quorumlog.server.access.quotas.rates import Rates, Turn
from quorumlog.server.kafka.call import Call
from quorumlog.server.kafka.closing import Closing
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.fetch_session import TopicKey, is_full, topic_key
from quorumlog.server.kafka.topic_ids import topic_with_uuid
from quorumlog.server.kafka.wire.messages.fetch import (
    FetchableTopicResponse,
    FetchRequest,
    FetchResponse,
)
from quorumlog.server.kafka.wire.messages.list_offsets import ListOffsetsRequest
from quorumlog.server.kafka.wire.messages.produce import ProduceRequest

_MAX_THROTTLE_MS: Final = (1 << 31) - 1


class Pacing:
    """The pause that one connection owes for its last request.

    Attributes:
        owed: the turn at which that request is paid for. None: it was not booked.
    """

    def __init__(self, rates: Rates, closing: Closing) -> None:
        self._rates = rates
        self._closing = closing
        self._kinds: set[type] = set()
        """The types of the requests that the connection has sent so far."""
        self.owed: Turn | None = None

    async def begin(self, call: Call, request: Any, *, is_large: bool) -> None:
        """Book a request. The first of its kind waits for its turn, or a client could escape each
        pause with a new connection.

        Raises:
            Overloaded: it is the first of its kind, would wait longer than ``HOLD_S``, and
                ``is_large``, so that other connections would wait for its memory.
            Unavailable: the connection had to close during the wait.
        """
        principal = call.checked.principal
        cost = _cost_of(call, request, call.size_bytes)
        turn = self._rates.book(principal, cost)
        if type(request) not in self._kinds:
            self._kinds.add(type(request))
            async with self._closing.interrupts():
                await turn.wait_or_refuse(HOLD_S if is_large else math.inf)
        # A turn waits only for earlier requests. The next turn also waits for this one's cost.
        self.owed = turn.next()
        # A Fetch gets at most the bytes of one second, so that the pause after it is short.
        if isinstance(request, FetchRequest):
            for name, _ in cost.parts:
                request.max_bytes = self._rates.read_size(principal, name, request.max_bytes)

    def end(self, call: Call, outcome: object) -> int:
        """Book the records of a response, and return ``throttle_time_ms``."""
        if self.owed is None:
            return 0
        if isinstance(outcome, FetchResponse):
            sizes = [
                (topic.topic or _name_of(call, topic.topic_id), _record_bytes(topic))
                for topic in outcome.responses
            ]
            read = self._rates.book_read(call.checked.principal, sizes).next()
            self.owed = max(self.owed.next(), read, key=lambda turn: turn.wait_s)
        return min(math.ceil(1000 * self.owed.wait_s), _MAX_THROTTLE_MS)

    async def pause(self) -> None:
        """Wait until the last request is paid for. Call this before the next request is read.
        Raises Unavailable if the connection has to close."""
        pause = self.owed
        if pause is not None:
            self.owed = None
            if pause.wait_s:
                async with self._closing.interrupts():
                    await pause.wait()


def _record_bytes(topic: FetchableTopicResponse) -> int:
    """The results that are already encoded belong to quiet partitions, and have no records."""
    results = [each for each in topic.partitions if not isinstance(each, bytes)]
    return sum(len(part) for each in results for part in each.records or ())


def _name_of(call: Call, topic: TopicKey) -> str:
    """Return the name of a topic of a Fetch. It is empty for an unknown id."""
    if isinstance(topic, str):
        return topic
    try:
        return topic_with_uuid(call.node.broker.known_metadata, topic).name
    except Refusal:
        return ""


def _cost_of(call: Call, request: Any, size_bytes: int) -> Cost:
    """Return what a request is charged, by topic. With the name "", only the quota of the
    principal applies. ``charged`` returns it for a topic that the caller may not use, so that
    the caller cannot use up the quota of another tenant. A *vital* request, such as a heartbeat of
    a group, has a rate of its own, and does not wait behind records.

    The records of a Fetch are charged when they are known. Requests that change topics become calls
    of gRPC's methods, which have their own costs.
    """
    allows = call.checked.allows
    if isinstance(request, ProduceRequest):
        return Cost(
            [
                (charged(allows, WRITE, topic.name), len(partition.records or b""))
                for topic in request.topic_data
                for partition in topic.partition_data
            ]
            or [("", size_bytes)]
        )
    if isinstance(request, FetchRequest):
        topics = [topic_key(topic, call.version) for topic in request.topics]
        if not is_full(request):
            topics += call.peer.fetches.topics
        names = [charged(allows, READ, _name_of(call, topic)) for topic in dict.fromkeys(topics)]
    elif isinstance(request, ListOffsetsRequest):
        names = [charged(allows, DESCRIBE, topic.name) for topic in request.topics]
    else:
        return Cost([("", size_bytes)], is_vital=True)
    return Cost([(name, 0) for name in names or [""]], reads=isinstance(request, FetchRequest))
