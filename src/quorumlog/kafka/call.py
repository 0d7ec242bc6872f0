"""What the handler of a request gets, and how it is declared."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar

from quorumlog.broker.access.call_rules import STORED, Callers, CallRule, Need
from quorumlog.broker.access.callers import Credentials
from quorumlog.broker.access.checked_call import CheckedCall
from quorumlog.broker.access.gate import Gate
from quorumlog.broker.broker import Broker
from quorumlog.broker.limits import Limits
from quorumlog.broker.metadata.model import Topic
from quorumlog.broker.quotas.tenants import Tenants
from quorumlog.client.client import AsyncClient
from quorumlog.errors import QuorumlogError, UnknownTopic
from quorumlog.kafka.appending import Appender
from quorumlog.kafka.cluster import Cluster
from quorumlog.kafka.errors import Refusal, code_of
from quorumlog.kafka.groups.coordinator import Coordinator
from quorumlog.kafka.wire.codes import Code
from quorumlog.kafka.wire.primitives import Request, Response
from quorumlog.protocol.topic_id import ANY_TOPIC
from quorumlog.runtime.metrics import RequestMetrics
from quorumlog.runtime.time_slices import SharedTimeSlices

if TYPE_CHECKING:
    from collections.abc import Generator

RequestT = TypeVar("RequestT", bound=Request)
T = TypeVar("T")

CHECKED: Final = CallRule(lambda needs: needs)
"""Admits the callers that gRPC admits. The handler checks each topic and group by itself, because
Kafka refuses them one by one."""
OPEN: Final = CallRule(callers=Callers.ALL)
"""For the requests before authentication."""

CALL_TIMEOUT_S: Final = 30.0
_LARGE_REQUESTS: Final = 8


@dataclass(slots=True)
class KafkaNode:
    """What all connections of a node share.

    Attributes:
        clients: returns a client with the permissions of a caller, and a time limit for its calls.
        auto_partitions: of a topic that a Metadata request creates. 0: it creates none.
        segment_bytes: of a topic without a size of its own.
    """

    broker: Broker
    gate: Gate
    limits: Limits
    cluster: Cluster
    clients: Callable[[Credentials, float], AsyncClient]
    requests: RequestMetrics
    auto_partitions: int = 1
    segment_bytes: int = 64 * 1024 * 1024
    tenants: Tenants = field(default_factory=lambda: Tenants(Gate()))
    large_requests: asyncio.Semaphore = field(
        default_factory=lambda: asyncio.Semaphore(_LARGE_REQUESTS)
    )
    slices: SharedTimeSlices = field(default_factory=SharedTimeSlices)
    groups: Coordinator = field(init=False)

    def __post_init__(self) -> None:
        own = Credentials(is_node=True)
        self.groups = Coordinator(self.broker, lambda: self.clients(own, CALL_TIMEOUT_S))

    async def in_slices(self, work: "Generator[None, None, T]") -> T:
        """Return the result of ``work``, and let heartbeats run where it yields."""
        while True:
            await self.slices.pause_if_due()
            try:
                next(work)
            except StopIteration as end:
                result: T = end.value
                return result


@dataclass(slots=True)
class Peer:
    """The other end of a connection.

    Attributes:
        appender: appends its batches.
        mechanism: that of its SASL handshake.
        sends_bare_token: its next frame is a SASL message without a header.
        is_refused: the connection ends after the present response.
        has_left: it has closed the connection, and may have sent later requests on another one.
    """

    credentials: Credentials
    appender: Appender
    mechanism: str = ""
    sends_bare_token: bool = False
    is_refused: bool = False
    client: AsyncClient | None = None
    has_left: bool = False


@dataclass(slots=True)
class Call:
    """One request of a caller that its rule has admitted."""

    node: KafkaNode
    peer: Peer
    path: str
    version: int
    client_id: str
    checked: CheckedCall

    @property
    def client(self) -> AsyncClient:
        """Acts for the caller. So its calls are checked, audited and led to the right node."""
        if self.peer.client is None:
            self.peer.client = self.node.clients(self.peer.credentials, CALL_TIMEOUT_S)
        return self.peer.client

    def check(self, *needs: Need) -> None:
        """Raise PermissionDenied, and write that to the audit log, unless the rules allow this."""
        self.checked.check(needs)

    def topic(self, operation: str, name: str) -> Topic:
        """Return a topic on which the caller may do ``operation``. Tables count as unknown."""
        self.check((operation, STORED, name))
        topic = self.node.broker.metadata.topic(name)
        if topic.config.table:
            raise UnknownTopic(name)
        return topic

    def check_leader(self, topic: str, partition: int, leader_epoch: int) -> None:
        """Raise NotLeader, or Refusal if the client knows another term. -1: it knows none."""
        term = self.node.broker.leader_epochs(topic, partition, ANY_TOPIC)[1]
        if 0 <= leader_epoch != term:
            code = Code.FENCED_LEADER_EPOCH if leader_epoch < term else Code.UNKNOWN_LEADER_EPOCH
            raise Refusal(code, f"the leader epoch is {term}, not {leader_epoch}")

    def failed(self, error: QuorumlogError) -> Code:
        """Count the error of a part of the request, and return its code for a topic."""
        self.node.requests.errors[self.path, error.reason].value += 1
        return code_of(error)


@dataclass(frozen=True, slots=True)
class Later:
    """A response that need not be awaited before the next request begins. None: there is none."""

    response: Callable[[], Awaitable[Response | None]]


@dataclass(frozen=True, slots=True)
class Api(Generic[RequestT]):
    """
    Attributes:
        handle: the next request of the connection begins when this has returned.
        refuse: the response if ``handle`` raises a QuorumlogError. None: the connection ends, as it
            does if the caller is not admitted.
        advertised_from: a lower version than the first one that works.
    """

    request: type[RequestT]
    rule: CallRule
    handle: Callable[[Call, RequestT], Awaitable[Response | Later]]
    refuse: Callable[[RequestT, QuorumlogError], Response | None] | None = None
    advertised_from: int | None = None

    @property
    def path(self) -> str:
        """Its name in metrics and in the audit log."""
        return f"/kafka/{self.request.NAME}"


AnyApi = Api[Any]
