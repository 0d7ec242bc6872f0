"""What the handler of a Kafka request gets, and how a handler is declared.

Each module of ``requests/`` declares an :class:`Api`. The session calls its handler with a
:class:`Call`, which leads to three kinds of state::

    Call          one request: its version, and the permissions of its caller
      Peer        one connection: its credentials, its producers' batches, its fetch session
      KafkaNode   all connections: the broker, the cluster, the consumer groups

The *session* (``session.py``) serves one connection. The native client is quorumlog's own
``AsyncClient``, as opposed to a client of Kafka.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import InitVar, dataclass, field
from functools import cached_property
from time import perf_counter
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar

from quorumlog._base.runtime.intake import Intake
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.metrics import RequestMetrics
from quorumlog._base.runtime.rate_limit import RateLimit
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog.client.client import AsyncClient
from quorumlog.errors import CodecUnavailable, QuorumlogError, Unauthenticated, UnknownTopic
from quorumlog.server.access.call_rules import STORED, Callers, CallRule, Need
from quorumlog.server.access.callers import Credentials
from quorumlog.server.access.checked_call import CheckedCall
from quorumlog.server.access.gate import Gate
from quorumlog.server.access.quotas.tenants import Tenants
from quorumlog.server.broker.broker import Broker
from quorumlog.server.broker.limits import Limits
from quorumlog.server.broker.roles.cluster import StatusBroker
from quorumlog.server.broker.roles.reads import ReadBroker
from quorumlog.server.broker.roles.writes import WriteBroker
from quorumlog.server.broker.tables import NodeTables
from quorumlog.server.kafka.appending import Appender
from quorumlog.server.kafka.batches.incoming import TopicRules
from quorumlog.server.kafka.closing import Closing
from quorumlog.server.kafka.cluster import Cluster
from quorumlog.server.kafka.errors import Refusal, code_of, lost_login_in
from quorumlog.server.kafka.fetch_session import FetchSession, FetchSessions
from quorumlog.server.kafka.groups.coordinator import Coordinator
from quorumlog.server.kafka.key_placement import KeyPlacement
from quorumlog.server.kafka.largest_time import LargestTimes
from quorumlog.server.kafka.request_memory import Hold, RequestMemory
from quorumlog.server.kafka.scram import Login
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.frames import response_frame
from quorumlog.server.kafka.wire.primitives import Request, Response
from quorumlog.server.metadata.model import Topic
from quorumlog.server.partition.leader import LedPartition
from quorumlog.server.transactions.node import NodeTransactions
from quorumlog.types import Buffer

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
"""The time limit for each call of a native client."""
_CODEC_WARNING_INTERVAL_S: Final = 60.0

_log = get_logger(__name__)


@dataclass(slots=True)
class KafkaNode:
    """What all connections of a node share.

    Attributes:
        clients: returns a client with the permissions of a caller, and a time limit for its calls.
        gate: authenticates callers, and knows their permissions.
        auto_partitions: the partitions of a topic that a Metadata request creates. 0: it creates
            none.
        segment_bytes: the size of the segments of a topic without a size of its own.
        tenants: the quotas of rates and connections.
        directory: the data directory, which tools show.
        broker, reads, writes: the roles of the broker. Most requests need only the first.
        request_memory: limits the bytes of the requests that connections keep.
        fetch_sessions: limits the partitions that connections remember.
        largest_times: searches partitions for their records with the largest time.
        codec_warnings: limits the log lines about a missing compression library.
        transactions: the way to the coordinator of transactions, which may be at this node.
        intake: limits the bytes of the requests that arrive at a time, with the stream port.
        groups: the coordinator of the consumer groups whose tables this node leads.
        topic_rules: how each topic checks and stores batches.
        key_placement: keeps the records of a key in one partition.
    """

    whole_broker: InitVar[Broker]
    gate: Gate
    limits: Limits
    cluster: Cluster
    clients: Callable[[Credentials, float], AsyncClient]
    requests: RequestMetrics
    auto_partitions: int = 1
    segment_bytes: int = 64 * 1024 * 1024
    tenants: Tenants = field(default_factory=lambda: Tenants(Gate()))
    directory: str = ""
    fetch_sessions: FetchSessions = field(default_factory=FetchSessions)
    largest_times: LargestTimes = field(default_factory=LargestTimes)
    codec_warnings: RateLimit = field(default_factory=lambda: RateLimit(_CODEC_WARNING_INTERVAL_S))
    transactions: NodeTransactions = field(kw_only=True)
    intake: Intake = field(default_factory=Intake, kw_only=True)
    broker: StatusBroker = field(init=False)
    reads: ReadBroker = field(init=False)
    writes: WriteBroker = field(init=False)
    tables: NodeTables = field(init=False)
    request_memory: RequestMemory = field(init=False)
    groups: Coordinator = field(init=False)
    topic_rules: TopicRules = field(init=False)
    key_placement: KeyPlacement = field(init=False)

    def __post_init__(self, whole_broker: Broker) -> None:
        self.broker = self.reads = self.writes = whole_broker
        self.tables = whole_broker.tables
        self.request_memory = RequestMemory(whole_broker.budgets.kafka_request_bytes)
        own = Credentials(is_node=True)
        self.groups = Coordinator(
            self.broker, self.tables, lambda: self.clients(own, CALL_TIMEOUT_S)
        )
        self.topic_rules = TopicRules(self.broker)
        self.key_placement = KeyPlacement(
            self.broker.known_metadata, lambda: self.clients(own, CALL_TIMEOUT_S)
        )

    async def in_steps(self, steps: "Generator[None, None, T]", work: Work) -> T:
        """Return the result of ``steps``, and let urgent work run where it yields."""
        while True:
            try:
                next(steps)
            except StopIteration as end:
                result: T = end.value
                return result
            await defer_if_long(work)


@dataclass(frozen=True, slots=True)
class SignIn:
    """A completed SASL login.

    Attributes:
        principal: empty if permissions were off.
        expires_ms: when its token expires, or None.
        password_id: that of ``Policy.password_ids``, after a login with SCRAM.
    """

    mechanism: str
    principal: str
    expires_ms: int | None
    password_id: str | None

    def is_expired(self, now_ms: int) -> bool:
        return self.expires_ms is not None and now_ms >= self.expires_ms


@dataclass(slots=True)
class Peer:
    """The other end of a connection.

    Attributes:
        appender: appends its batches.
        fetches: the partitions that it reads.
        closing: whether the connection has to close.
        now: the clock of the event loop.
        mechanism: the SASL mechanism that it has chosen, from the handshake to the login.
        sign_in: its last login.
        login: its SCRAM login, between the two messages.
        sends_bare_token: its next frame is a SASL message without a header.
        is_refused: the connection ends after the present response.
        client: the native client that acts for it, once a request has needed one.
        has_left: it has closed the connection, and may have sent later requests on another one.
        hold: the memory of its present request.
    """

    credentials: Credentials
    appender: Appender
    fetches: FetchSession
    closing: Closing
    now: Callable[[], float]
    mechanism: str = ""
    sign_in: SignIn | None = None
    login: Login | None = None
    sends_bare_token: bool = False
    is_refused: bool = False
    client: AsyncClient | None = None
    has_left: bool = False
    hold: Hold = field(default_factory=Hold)


@dataclass(slots=True)
class Call:
    """One request of a caller that its rule has admitted.

    Attributes:
        api: the declaration of the request.
        version: the version of the request, which the response has too.
        client_id: the ``client.id`` of the caller, which proves nothing.
        correlation_id: the number by which the client recognises the response.
        size_bytes: the size of the request.
        arrived_s: by ``perf_counter``.
        checked: the principal of the caller, and what it may do.
        throttle_ms: the pause that the response announces.
        has_lost_login: the credentials were refused during the request.
    """

    node: KafkaNode
    peer: Peer
    api: "AnyApi"
    version: int
    client_id: str
    correlation_id: int
    size_bytes: int
    arrived_s: float
    checked: CheckedCall
    throttle_ms: int = 0
    has_lost_login: bool = False

    @property
    def path(self) -> str:
        return self.api.path

    @property
    def client(self) -> AsyncClient:
        """The native client that acts for the caller. Its calls are checked, audited and led to the
        right node."""
        if self.peer.client is None:
            self.peer.client = self.node.clients(self.peer.credentials, CALL_TIMEOUT_S)
        return self.peer.client

    def check(self, *needs: Need) -> None:
        """Raise PermissionDenied, and write that to the audit log, unless the rules allow this."""
        try:
            self.checked.check(needs)
        except Unauthenticated as error:
            self._note_lost_login(error)
            raise

    def topic(self, operation: str, name: str) -> Topic:
        """Return a topic on which the caller may do ``operation``. Tables count as unknown."""
        # STORED means the topic or the table that has this name now.
        self.check((operation, STORED, name))
        topic = self.node.broker.metadata.topic(name)
        if topic.config.table:
            raise UnknownTopic(name)
        return topic

    def check_leader(self, topic: str, partition: int, leader_epoch: int) -> LedPartition:
        """Return a partition if this node leads it, in the term that the client knows.

        Args:
            leader_epoch: Kafka's name for the term. -1 if the client knows none. librdkafka then
                sends 0, which is the term of no leader.

        Raises:
            NotLeader: another node leads the partition.
            Refusal: the client or this node knows only an older term.
        """
        led = self.node.reads.led(topic, partition)
        term = led.replica.core.term
        if leader_epoch > 0 and leader_epoch != term:
            code = Code.FENCED_LEADER_EPOCH if leader_epoch < term else Code.UNKNOWN_LEADER_EPOCH
            raise Refusal(code, f"the leader epoch is {term}, not {leader_epoch}")
        return led

    def frame_of(self, response: Response) -> list[Buffer]:
        """Return the parts of the frame with ``response``, and record the request's duration."""
        if self.throttle_ms and hasattr(response, "throttle_time_ms"):
            response.throttle_time_ms = self.throttle_ms
        self.node.requests.durations[self.api.path].observe(perf_counter() - self.arrived_s)
        return response_frame(self.api.request, self.version, self.correlation_id, response)

    def failed(self, error: QuorumlogError) -> Code:
        """Count the error of a part of the request, and return its code for a topic."""
        self.node.requests.count_error(self.path, error.reason)
        self._note_lost_login(error)
        if isinstance(error, CodecUnavailable):
            self._warn_of_codec(error)
        return code_of(error)

    def _note_lost_login(self, error: QuorumlogError) -> None:
        """Another node may refuse a forwarded call before this one knows of the revocation."""
        refusal = lost_login_in(error)
        if refusal is not None:
            self.has_lost_login = True
            self.peer.closing.begin(refusal)

    def _warn_of_codec(self, error: CodecUnavailable) -> None:
        """Most clients show only the code, which names neither the node nor the library."""
        if self.node.codec_warnings.allows(asyncio.get_running_loop().time()):
            advice = f"{error} on this node, and restart it"
            _log.warning("kafka_codec_unavailable", request=self.path, error=advice)


class Later:
    """A response that is not ready yet, and for which the next request need not wait.

    Attributes:
        commits: what the response waits for. The connection removes those that are done.
        deadline_s: by the clock of the event loop. The response does not wait longer.
        batches: the number of batches in the request, and at least 1.
    """

    __slots__ = ("batches", "call", "commits", "deadline_s")

    call: Call
    commits: "list[asyncio.Future[Any]]"
    deadline_s: float
    batches: int

    def response(self) -> Response | None:
        """Return it after the wait, or None if the request gets no response."""
        raise NotImplementedError


@dataclass(frozen=True)
class Api(Generic[RequestT]):
    """The declaration of one request: its type, who may send it, and its handler.

    Attributes:
        handle: the next request of the connection begins when this has returned.
        refuse: the response if ``handle`` raises a QuorumlogError. None: the connection ends, as it
            does if the caller is not admitted.
        advertised_from: the lowest version that ApiVersions lists, if that is below the first one
            that works. Some clients conclude from the list what else a broker can do.
    """

    request: type[RequestT]
    rule: CallRule
    handle: Callable[[Call, RequestT], Awaitable[Response | Later]]
    refuse: Callable[[RequestT, QuorumlogError], Response | None] | None = None
    advertised_from: int | None = None

    @cached_property
    def path(self) -> str:
        """Its name in metrics and in the audit log."""
        return f"/kafka/{self.request.NAME}"


AnyApi = Api[Any]
