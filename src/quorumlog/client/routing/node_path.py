"""Reaches a node directly if possible, and otherwise through one of the user's servers, which
relays the calls (docs/design/client.md#one-address).

The first call starts a *search*: a probe of the node's own address and, if that fails or is slow, a
probe through each server. No request is sent before a probe has succeeded, so a failed search
leaves no write in doubt. A direct path is final. A relayed one lasts until its connection fails, or
the node's own address responds.

Relaying after each failed direct call would add an attempt to every failover.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from copy import copy
from functools import partial
from typing import Any, Final, Generic
from weakref import WeakSet

from google.protobuf.message import Message

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import Tasks
from quorumlog.client.routing.one_cluster import GET_METADATA, OneCluster, ask_cluster
from quorumlog.client.routing.retry import PROBE_S, can_retry
from quorumlog.client.transport import (
    Connection,
    MessageT,
    RelayingConnector,
    Stream,
    allow_opening,
    deliver_responses,
    is_connected,
    wait_open,
)
from quorumlog.errors import Closed, OutcomeUnknown, QuorumlogError, Unavailable
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.doubt import not_sent

HEAD_START_S: Final = 0.25
"""The node's own address is tried alone for this time. A firewall may drop its packets."""

_FIRST_PAUSE_S: Final = 1.0
_LONGEST_PAUSE_S: Final = 60.0
"""The pauses between direct probes while calls are relayed."""

_log = get_logger(__name__)


class NodePath:
    """The ``Connection`` to a node whose address the client has from the cluster."""

    def __init__(
        self,
        address: str,
        servers: Sequence[str],
        connector: RelayingConnector,
        cluster: OneCluster,
    ) -> None:
        self._address = address
        self._servers = tuple(dict.fromkeys(servers))
        self._connector = connector
        self._cluster = cluster
        self._direct: Connection | None = None
        self._stranger: Connection | None = None
        """To the node's address, if another cluster has responded there."""
        self._relays: dict[str, Connection] = {}
        """By server. They stay open, because a connection that a proxy drains still has streams."""
        self._server = ""
        """The server that has relayed last."""
        self._relayed_streams: WeakSet[Stream[Any]] = WeakSet()
        self._tasks = Tasks()
        self._search: asyncio.Task[Connection | QuorumlogError] | None = None
        self._direct_probe: asyncio.Task[QuorumlogError | None] | None = None

    @property
    def is_relayed(self) -> bool:
        return self._direct is None and bool(self._server)

    @property
    def is_connected(self) -> bool:
        connection = self._known()
        return connection is not None and is_connected(connection)

    async def unary(
        self, method: str, request: Message, response_type: type[MessageT], timeout_s: float
    ) -> MessageT:
        connection = self._known()
        if connection is None:
            now = asyncio.get_running_loop().time
            deadline_s = now() + timeout_s
            search = self._start_search()
            await asyncio.wait([search], timeout=timeout_s)
            connection = self._found_by(search)
            timeout_s = max(deadline_s - now(), 0.001)
        try:
            return await connection.unary(method, request, response_type, timeout_s)
        except OutcomeUnknown:
            # Nodes answer this call at once, so the relaying one may be silent. A load balancer
            # can give a new connection to another node.
            is_silent = method == GET_METADATA and timeout_s >= PROBE_S
            if is_silent and connection is self._relays.get(self._server):
                await self._close_relay(self._server)
            raise
        except Closed as error:
            if self._tasks.was_closed:
                raise
            raise Unavailable(f"the relay to {self._address} does not respond") from error

    def stream(
        self, method: str, response_type: type[MessageT], request: Message | None = None
    ) -> Stream[MessageT]:
        def open_on(connection: Connection) -> Stream[MessageT]:
            stream = connection.stream(method, response_type, request)
            if connection is not self._direct:
                self._relayed_streams.add(stream)
                allow_opening(stream, self._cluster.patience.limit_s())
            return stream

        connection = self._known()
        if connection is not None:
            return open_on(connection)
        search = self._start_search()
        return _PendingStream(search, lambda: open_on(self._found_by(search)))

    async def close(self) -> None:
        async with AsyncExitStack() as stack:
            for connection in filter(None, (self._direct, self._stranger, *self._relays.values())):
                stack.push_async_callback(connection.close)
            await self._tasks.close()

    def _known(self) -> Connection | None:
        """Return the connection for the next call, or None if that needs a search."""
        if self._direct is not None:
            return self._direct
        relay = self._relays.get(self._server)
        return relay if relay is not None and is_connected(relay) else None

    def _start_search(self) -> "asyncio.Task[Connection | QuorumlogError]":
        if self._tasks.was_closed:
            raise not_sent("this connection is closed")
        if self._search is None or self._search.done():
            self._search = self._tasks.start(self._find(), f"search-{self._address}")
        return self._search

    def _found_by(self, search: "asyncio.Task[Connection | QuorumlogError]") -> Connection:
        if self._tasks.was_closed:
            raise Closed("this client is closed")
        if not search.done() or search.cancelled():
            raise not_sent(f"{self._address} does not respond")
        outcome = self._direct or search.result()
        if isinstance(outcome, QuorumlogError):
            raise copy(outcome)
        return outcome

    async def _find(self) -> Connection | QuorumlogError:
        """An error is returned, not raised, because several calls wait for this task."""
        direct = self._start_direct_probe()
        pending = set()
        if not self._server:
            pending.add(direct)
            await asyncio.wait(pending, timeout=HEAD_START_S)
        if self._direct is not None:
            return self._direct
        relayed = [
            self._tasks.start(self._probe_through(server), f"probe-through-{server}")
            for server in self._servers
        ]
        pending.update(relayed)
        while pending:
            _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            if (connection := self._known()) is not None:
                return connection
        own_error = None if self._server else direct.result()
        if own_error is not None and own_error.is_answer:
            if self._stranger is not None:
                return self._stranger  # not final, because a relay may work again
            # A node runs there, and the call itself will get its refusal.
            self._direct = self._connector.connect(self._address)
            return self._direct
        return self._failure([own_error, *(probe.result() for probe in relayed)])

    def _failure(self, outcomes: Sequence[QuorumlogError | None]) -> QuorumlogError:
        errors = [each for each in outcomes if each is not None]
        for error in errors:
            if not can_retry(error) or (isinstance(error, Unavailable) and error.is_tls_failure):
                return error
        return not_sent("; ".join(map(str, errors[:2])) or f"{self._address} does not respond")

    def _start_direct_probe(self) -> "asyncio.Task[QuorumlogError | None]":
        if self._direct_probe is None or self._direct_probe.done():
            self._direct_probe = self._tasks.start(self._probe_directly(), f"probe-{self._address}")
        return self._direct_probe

    async def _probe_directly(self) -> QuorumlogError | None:
        connection = self._connector.connect(self._address)
        try:
            metadata = await self._ask(connection, "")
            # A container may advertise 127.0.0.1:7400, where its host runs another node.
            if self._cluster.id not in ("", metadata.cluster_id):
                self._stranger = self._stranger or connection
                stranger = not_sent(f"{self._address} belongs to another cluster")
                stranger.is_answer = True
                return stranger
            self._direct = connection
        except QuorumlogError as error:
            return copy(error)  # without its traceback, which would keep gRPC in use
        finally:
            if connection not in (self._direct, self._stranger):
                await connection.close()
        for stream in list(self._relayed_streams):
            stream.cancel()  # its owner opens it again
        return None

    async def _probe_through(self, server: str) -> QuorumlogError | None:
        if server not in self._relays:
            self._relays[server] = self._connector.connect_through(server, self._address)
        try:
            await self._ask(self._relays[server], server)
        except (OutcomeUnknown, Closed):
            await self._close_relay(server)
            return not_sent(f"{self._address} does not respond through {server}")
        except QuorumlogError as error:
            return copy(error)
        if self._known() is None:
            if not self._server:
                _log.debug("calls_relayed", address=self._address, server=server)
                self._tasks.start(self._keep_probing(), f"keep-probing-{self._address}")
            self._server = server
        return None

    async def _ask(self, connection: Connection, server: str) -> pb.Metadata:
        """``server`` is empty if ``connection`` is direct."""
        patience = self._cluster.patience
        try:
            return await ask_cluster(connection, patience.limit_s())
        except QuorumlogError as error:
            patience.note_failure(error, (self._address, server), partial(self._measure, server))
            raise

    async def _measure(self, server: str, timeout_s: float) -> None:
        """On a connection of its own, because a search closes those that time out."""
        if server:
            connection = self._connector.connect_through(server, self._address)
        else:
            connection = self._connector.connect(self._address)
        try:
            await ask_cluster(connection, timeout_s)
        finally:
            await connection.close()

    async def _keep_probing(self) -> None:
        pause_s = _FIRST_PAUSE_S
        await asyncio.sleep(pause_s)
        while self._direct is None:
            self._start_direct_probe()
            pause_s = min(4 * pause_s, _LONGEST_PAUSE_S)
            await asyncio.sleep(pause_s)

    async def _close_relay(self, server: str) -> None:
        relay = self._relays.pop(server, None)
        if relay is not None:
            await relay.close()


class _PendingStream(Generic[MessageT]):
    """A stream that is opened when a search has ended."""

    def __init__(
        self, search: "asyncio.Task[Any]", open_stream: Callable[[], Stream[MessageT]]
    ) -> None:
        self._open_stream = open_stream
        self._stream: Stream[MessageT] | None = None
        self._is_cancelled = False
        decided = self._decided = asyncio.Event()
        search.add_done_callback(lambda _: decided.set())

    @property
    def has_ended(self) -> bool:
        return self._is_cancelled if self._stream is None else self._stream.has_ended

    async def wait_open(self) -> None:
        await wait_open(await self._opened())

    async def send(self, request: Message) -> None:
        await (self._stream or await self._opened()).send(request)

    async def receive(self) -> MessageT | None:
        return await (self._stream or await self._opened()).receive()

    async def deliver_responses(self, handler: Callable[[MessageT], None]) -> None:
        await deliver_responses(await self._opened(), handler)

    def cancel(self) -> None:
        self._is_cancelled = True
        self._decided.set()
        if self._stream is not None:
            self._stream.cancel()

    async def _opened(self) -> Stream[MessageT]:
        await self._decided.wait()
        if self._stream is None:
            if self._is_cancelled:
                raise not_sent("the stream is cancelled")
            self._stream = self._open_stream()
        return self._stream
