"""The nodes that a client knows, and unary calls that any node can serve."""

import asyncio
import contextlib
import random
from collections.abc import Sequence
from copy import copy
from time import perf_counter
from typing import TYPE_CHECKING, Final

from google.protobuf.message import Message

from quorumlog._base.runtime.affinity import Affinity
from quorumlog._base.runtime.backoff import Backoff
from quorumlog._base.runtime.calling_thread import enter_loop
from quorumlog._shared.net.addresses import parse_address
from quorumlog.client.metrics import Recorder
from quorumlog.client.routing.call_windows import FOR_NODE, FOR_PARTITION, CallWindows, Slot
from quorumlog.client.routing.loop_clock import LoopClock
from quorumlog.client.routing.node_release import check_listed_nodes
from quorumlog.client.routing.retry import Outages, Patience, can_retry, gave_up, naming
from quorumlog.client.transport import (
    AddressedConnector,
    Connection,
    Connector,
    MessageT,
    RelayingConnector,
    is_connected,
    reconnect,
)
from quorumlog.errors import (
    Closed,
    InvalidArgument,
    NodeTooOld,
    NotLeader,
    OutcomeUnknown,
    QuorumlogError,
    Unavailable,
)
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.advice import Error, advise_locally
from quorumlog.protocol.doubt import Doubt
from quorumlog.protocol.leader_search import BACKOFF_S
from quorumlog.protocol.leader_watch import LeaderWatch, Partition, Wait

if TYPE_CHECKING:
    from quorumlog.client.routing.kept_streams import KeptStreams
    from quorumlog.client.routing.one_cluster import OneCluster

FIRST_ATTEMPT_TIMEOUT_S: Final = 2.5
"""Time limit of the first attempt. If the node hangs, another one usually responds."""

LONGEST_ATTEMPT_TIMEOUT_S: Final = 10.0
"""Time limit of any attempt: a node that hangs must not use up the time of the whole call."""


def server_address(server: str) -> str:
    """Return ``server``, without surrounding spaces, if a client can connect to it.

    Raises:
        InvalidArgument: it is not HOST:PORT, or has port 0.
    """
    if not isinstance(server, str):
        raise InvalidArgument(f"a server must be a str, HOST:PORT, not {type(server).__name__}")
    address = server.strip()
    scheme, colon, rest = address.partition(":")
    if colon and scheme in ("file", "memory", "quorumlog") and not rest.isdigit():
        raise InvalidArgument(
            f"a server must be HOST:PORT: pass an address with {scheme}: to quorumlog.connect or "
            "quorumlog.connect_async, as the only one"
        )
    host, port = parse_address("a server", address, InvalidArgument)
    if ":" in host and not address.startswith("["):
        raise InvalidArgument(
            "a server must be HOST:PORT, with an IPv6 address in brackets, for example "
            f"[::1]:7400, not {address!r}"
        )
    if port == 0:
        raise InvalidArgument(f"the port of a server must be 1 to 65535, not {address!r}")
    return address


class Nodes:
    """The connections of a client, one per address: of the servers that the user named, and of the
    nodes that the cluster lists.

    So there are at most as many connections as the cluster has had addresses since this client was
    created.
    """

    def __init__(
        self,
        servers: Sequence[str],
        connector: Connector,
        rng: random.Random,
        connect_timeout_s: float,
        metrics: Recorder | None = None,
    ) -> None:
        self.metrics = metrics
        self.affinity = Affinity("this client")
        """That of the client, and of its producers and consumers."""
        self.clock = LoopClock()
        self.outages = Outages()
        self.patience = Patience()
        self.call_windows = CallWindows(FOR_PARTITION, self.clock.time)
        self.node_windows = CallWindows(FOR_NODE, self.clock.time)
        self.watch: LeaderWatch | None = None
        """``Routes`` sets this once there is a second node to turn to."""
        self.advises_in_python = True
        """False if the errors go to a user of the command line or of another protocol."""
        self.read_key_now = (
            connector.read_key_now if isinstance(connector, AddressedConnector) else None
        )
        self._servers = tuple(servers)
        self._connector = connector
        self._rng = rng
        self._connect_timeout_s = connect_timeout_s
        self._connections: dict[str, Connection] = {}
        self._streams: dict[str, KeptStreams] = {}
        """Empty without gRPC, where a call costs less than a message on a stream."""
        self._addresses: dict[str, str] = {}
        self._preferred: str | None = None
        """The node that has responded last."""
        self._answered = False
        """Whether any node has ever responded. Until then, the address may be wrong."""
        self._cluster: OneCluster | None = None
        """None: the connector knows its directory, and makes sure that it stays the same."""
        if not isinstance(connector, AddressedConnector):
            from quorumlog.client.routing import one_cluster

            self._cluster = one_cluster.OneCluster(self.connection, self.patience)
        self._tls_cause = ""
        self._closed = False

    @property
    def servers(self) -> Sequence[str]:
        """The servers that the user named."""
        return self._servers

    @property
    def addresses(self) -> list[str]:
        """Those of the nodes that the cluster lists, or else of the user's servers."""
        return list(self._addresses.values() or self._servers)

    def address_of(self, node_id: str) -> str | None:
        return self._addresses.get(node_id)

    def is_node(self, address: str) -> bool:
        """Whether the cluster lists a node with this address."""
        return address in self._addresses.values()

    def learn(self, addresses: dict[str, str]) -> None:
        """Replace the list of nodes: ``host:port`` by node id. An empty one is ignored."""
        if addresses:
            self._addresses = dict(addresses)

    def candidates(self) -> list[str]:
        """Return the addresses to try: first the node that responded last, then other nodes in
        random order, then the user's servers. Silent nodes come last."""
        others = sorted(set(self._addresses.values()))
        self._rng.shuffle(others)
        preferred = [self._preferred] if self._preferred else []
        return sorted(dict.fromkeys([*preferred, *others, *self._servers]), key=self.is_silent)

    def seeds(self) -> list[str]:
        """Return the servers for a further client on this machine."""
        needs_relay = any(map(self.is_relayed, self._connections))
        return list(self._servers) if needs_relay else self.candidates()

    def is_relayed(self, address: str) -> bool:
        return getattr(self._connections.get(address), "is_relayed", False)

    def is_silent(self, address: str) -> bool:
        return self.watch is not None and self.watch.is_silent(address)

    def attempt_limit_s(self, failures: int, remaining_s: float, held_s: float = 0.0) -> float:
        """Return the time limit of an attempt after ``failures`` failed ones. A node may wait up to
        ``held_s`` before it responds."""
        # Not exponential: that would overflow after some hundred failures.
        usual_s = min(FIRST_ATTEMPT_TIMEOUT_S * (1 + failures), LONGEST_ATTEMPT_TIMEOUT_S)
        return max(min(remaining_s, held_s + self.patience.limit_s(usual_s)), 0.001)

    def at_leader(self, address: str, partition: Partition, held_s: float = 0.0) -> Wait:
        """Return a wait that is moved when another node leads ``partition``. The node may hold its
        response for ``held_s``."""
        return Wait(self.watch, address, partition, held_s)

    def at_any(self, address: str, *, stays: bool = False) -> Wait:
        """Return a wait that is moved when the node is silent, unless it ``stays``."""
        return Wait(None if stays else self.watch, address, None, 0.0)

    def connection(self, address: str) -> Connection:
        if self._closed:
            raise Closed("this client is closed")
        connection = self._connections.get(address)
        if connection is None:
            connection = self._connections[address] = self._connect(address)
            if not isinstance(self._connector, AddressedConnector):
                from quorumlog.client.routing.kept_streams import KeptStreams

                self._streams[address] = KeptStreams(connection)
        return connection

    def _connect(self, address: str) -> Connection:
        connector, cluster = self._connector, self._cluster
        if cluster and address not in self._servers and isinstance(connector, RelayingConnector):
            from quorumlog.client.routing.node_path import NodePath

            return NodePath(address, self._servers, connector, cluster)
        return connector.connect(address)

    async def choose_cluster(self, timeout_s: float) -> None:
        """Call this before an address is chosen. Raises WrongCluster if the user's servers belong
        to several clusters."""
        cluster = self._cluster
        if cluster is None or cluster.id or len(set(self._servers)) < 2:
            return
        servers = list(dict.fromkeys(self._servers))
        first = await cluster.choose(servers, timeout_s)
        if first is not None:
            self._preferred, self._answered = first, True

    async def check_cluster(self, address: str, metadata: pb.Metadata) -> None:
        """Call this before ``metadata`` is used. Raises as :meth:`OneCluster.check`, and
        NodeTooOld."""
        limit_s = self.patience.limit_s()
        await check_listed_nodes(address, self.connection(address), metadata, limit_s)
        if self._cluster is None:
            return
        if self._cluster.id not in ("", metadata.cluster_id):
            self._preferred = None
        await self._cluster.check(address, metadata, self._all_addresses())

    async def _confirm_cluster(self, address: str, timeout_s: float) -> None:
        """Make sure that a call reaches this client's cluster. That costs a request only at another
        node than the last one, or on a new connection."""
        if self._cluster is None or not self._cluster.id:
            return
        if address != self._preferred or not is_connected(self.connection(address)):
            if address == self._preferred:
                self._preferred = None
            await self._cluster.confirm(address, self._all_addresses(), timeout_s)

    def _all_addresses(self) -> list[str]:
        return list(dict.fromkeys([*self._addresses.values(), *self._servers]))

    async def call_once(
        self,
        address: str,
        method: str,
        request: Message,
        response_type: type[MessageT],
        timeout_s: float,
    ) -> MessageT:
        """Make one attempt at one node, and remember whether it responds."""
        began_s = perf_counter()
        try:
            connection = self.connection(address)
            streams = self._streams.get(address)
            call = connection.unary if streams is None else streams.call
            response = await call(method, request, response_type, timeout_s)
        except QuorumlogError as error:
            self.advised(error, getattr(request, "topic", ""))
            if isinstance(error, Unavailable) and error.is_tls_failure:
                self._tls_cause = str(error)
            if self.metrics is not None:
                self.metrics.request_ended(method, perf_counter() - began_s, error.reason)
            if type(error) in (Unavailable, OutcomeUnknown):
                if self._preferred == address:
                    self._preferred = None
                self._answered |= error.is_answer or self._is_busy(address, error)
                if self._cluster is not None:
                    self._cluster.note_failure(address, error)
            else:
                self._answered = True
            raise
        if self.metrics is not None:
            self.metrics.request_ended(method, perf_counter() - began_s)
        self._answered = True
        self._preferred = address
        return response

    def _is_busy(self, address: str, error: QuorumlogError) -> bool:
        """Whether the address is right, although a call has got no response. gRPC completes the
        handshake of a connection outside of its queues, but not in a stopped process."""
        connection = self._connections.get(address)
        return isinstance(error, OutcomeUnknown) and getattr(connection, "is_connected", False)

    async def call(
        self,
        method: str,
        request: Message,
        response_type: type[MessageT],
        timeout_s: float,
        doubt: Doubt | None = None,
        held_s: float = 0.0,
    ) -> MessageT:
        """Send an idempotent request to one node after the other until one responds.

        The time limit is ``timeout_s``, or the connect timeout while no node has ever responded to
        this client: then the address is probably wrong.

        Args:
            doubt: that of a write. It gets the error of each attempt.
            held_s: a node may wait for this time before it responds.
        """
        await enter_loop()
        self.affinity.check_loop(asyncio.get_running_loop())
        with self.clock as clock, self.outages.waiting(held_s):
            start_s = clock.time()
            async with Slot(self.call_windows, method, timeout_s) as slot:
                return await self._call(
                    slot, start_s, method, request, response_type, timeout_s, doubt, held_s
                )

    async def write(
        self,
        method: str,
        request: Message,
        response_type: type[MessageT],
        timeout_s: float,
        held_s: float = 0.0,
    ) -> MessageT:
        """As :meth:`call`, but raises OutcomeUnknown if a failed attempt may take effect."""
        with Doubt() as doubt:
            return await self.call(method, request, response_type, timeout_s, doubt, held_s)

    async def _call(
        self,
        slot: Slot,
        start_s: float,
        method: str,
        request: Message,
        response_type: type[MessageT],
        timeout_s: float,
        doubt: Doubt | None,
        held_s: float,
    ) -> MessageT:
        clock = self.clock
        deadline_s = start_s + timeout_s
        backoff = Backoff(*BACKOFF_S, self._rng)
        rounds = 0
        too_old: NodeTooOld | None = None
        refusal: Unavailable | None = None
        while True:
            await self.choose_cluster(self.attempt_limit_s(0, deadline_s - clock.time()))
            for address in self.candidates():
                # A silent node is the last resort. Leaving a slow one would put a write in doubt.
                stays = doubt is not None or self.is_silent(address)
                limit_s = self.attempt_limit_s(rounds, deadline_s - clock.time())
                try:
                    async with self.at_any(address, stays=stays):
                        await self._confirm_cluster(address, limit_s)
                        limit_s = self.attempt_limit_s(rounds, deadline_s - clock.time(), held_s)
                        return await self.call_once(
                            address, method, request, response_type, limit_s
                        )
                except NodeTooOld as error:
                    too_old = error  # another node may be upgraded already
                except QuorumlogError as error:
                    if doubt is not None:
                        doubt.note(error)
                    if not can_retry(error):
                        raise
                    last_error = error
                    self._leave_if_proxy(address, error)
                    if isinstance(error, Unavailable) and error.is_answer:
                        refusal = error
                if clock.time() >= deadline_s:
                    if refusal and doubt is None and limit_s < FIRST_ATTEMPT_TIMEOUT_S / 2:
                        last_error = refusal  # the last attempt had no time to learn the cause
                    break
            if too_old is not None:
                raise too_old
            slot.note_failure(last_error)
            delay_s = backoff.next_s()
            if clock.time() + delay_s >= start_s + self.retry_budget_s(timeout_s):
                raise self.exhausted(last_error, timeout_s) from last_error
            await asyncio.sleep(delay_s)
            rounds += 1

    def _leave_if_proxy(self, address: str, error: QuorumlogError) -> None:
        """An address that the cluster does not list may lead to a node that is better off."""
        connection = self._connections.get(address)
        if connection is not None and not self.is_node(address) and not error._signals_overload:
            reconnect(connection)

    def retry_budget_s(self, timeout_s: float) -> float:
        """Return how long to retry: ``timeout_s``, or at most the connect timeout while no node has
        ever responded."""
        return timeout_s if self._answered else min(timeout_s, self._connect_timeout_s)

    def advised(self, error: Error, topic: str = "") -> Error:
        """Return ``error`` with a remedy that fits the user of this client. ``topic`` is the topic
        of the request, if it has one."""
        if self.advises_in_python:
            from quorumlog.client.routing.advice import advise_in_python

            advise_in_python(error, topic)
        return error

    def worded(self, error: Error) -> Error:
        """Return ``error`` in words that fit the address of this client. Its transport does that
        for the errors of calls, but not for those within responses."""
        self.advised(error)
        return advise_locally(error) if isinstance(self._connector, AddressedConnector) else error

    def unserved(
        self, topic: str, partition: int, last_error: QuorumlogError, timeout_s: float
    ) -> QuorumlogError:
        """As :meth:`exhausted`, with a message that names the partition."""
        where = f"partition {partition} of topic {topic!r}"
        if isinstance(self._connector, AddressedConnector) and isinstance(last_error, NotLeader):
            return self.exhausted(_not_open(where, self._connector), timeout_s)
        return self.exhausted(naming(where, last_error), timeout_s)

    def exhausted(self, last_error: QuorumlogError, timeout_s: float = 0.0) -> QuorumlogError:
        """Return the error for a call whose attempts have all failed, within ``timeout_s``."""
        if isinstance(self._connector, AddressedConnector):
            last_error = self.worded(last_error)
            if isinstance(last_error, NotLeader) and timeout_s:
                last_error = _not_open("the partition", self._connector)
        stranger = self._cluster.stranger if self._cluster is not None else ""
        if stranger not in str(last_error):
            last_error = copy(last_error)
            last_error.args = (f"{last_error}; {stranger}",)
        if self._answered or isinstance(self._connector, AddressedConnector):
            return gave_up(last_error, timeout_s) if timeout_s else last_error
        if self._tls_cause:
            from quorumlog._shared.net.tls.diagnosis import tls_failure

            # The last attempt may have been at a node that is down.
            return tls_failure(self._tls_cause)
        advice = "check that one runs there (`quorumlog serve`) and that the address is right"
        if advice in str(last_error):  # from the search for a leader
            return last_error
        tried = ", ".join(self._servers)
        return Unavailable(f"no quorumlog node answers at {tried} ({last_error}): {advice}")

    def abandon(self) -> None:
        """Refuse further calls without closing the connections."""
        self._closed = True
        self._connections.clear()

    async def close(self) -> None:
        self._closed = True
        self.clock.stop_if_unused()
        if self.watch is not None:
            self.watch.stop()
            self.watch = None
        connections = list(self._connections.values())
        self._connections.clear()
        while self._streams:
            self._streams.popitem()[1].close()
        # The stack closes the other connections even if the wait for one is cancelled.
        async with contextlib.AsyncExitStack() as stack:
            for connection in connections:
                stack.push_async_callback(connection.close)
            await self.patience.close()


def _not_open(partition: str, connector: AddressedConnector) -> Unavailable:
    """The error for a lasting NotLeader at ``file:`` or ``memory:``. No other node could lead, so
    the partition has failed to open."""
    error = Unavailable(f"{partition} is not open: see {connector.messages} for the cause")
    error.is_definite = True
    return error
