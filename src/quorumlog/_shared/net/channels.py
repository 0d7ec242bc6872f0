"""Opens all gRPC servers and channels of the project, so that they have the same options."""

import asyncio
import errno
import socket
import time
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, field
from typing import Any, Final

import grpc
import grpc.aio

from quorumlog._base.runtime.tasks import start_task
from quorumlog._shared.net.addresses import is_ip_address, listening_socket, parse_address
from quorumlog._shared.net.grpc_use import check_grpc, registered
from quorumlog._shared.net.tls.certificates import Certificates, NodeCertificates
from quorumlog._shared.net.tls.diagnosis import Diagnosis
from quorumlog._shared.net.tls.settings import Tls
from quorumlog._shared.net.tls.shared_port import INNER_HOST, SharedPort
from quorumlog.errors import AddressInUse
from quorumlog.types import MAX_MESSAGE_BYTES

Options = tuple[tuple[str, int], ...]
Metadata = tuple[tuple[str, str], ...]

CONNECT_TIMEOUT_S: Final = 2.0
"""Time limit of one attempt to connect, which takes three round trips. The kernel repeats a lost
SYN after one second, so a machine that becomes reachable again is found after about this time."""

RELOAD_WAIT_S: Final = CONNECT_TIMEOUT_S / 2
"""A new connection waits up to this time for the check of changed certificates."""

routes: Final[dict[str, str]] = {}
"""Addresses that this process connects to instead of others. Only nodes of ``quorumlog.testing``
have some: their connections pass through a process that can cut them."""

RESOLVE_AGAIN_S: Final = 1.0
"""If a connection fails, its host name is resolved again after this time."""

_DRAIN_S: Final = 5.0
"""Time limit for the calls of a replaced channel: a stopping node still responds to them."""

RECONNECT_S: Final = 1.0
"""The least interval at which a client gives up working connections to one address."""

_LONGEST_CALL_S: Final = 120.0
"""Time limit for the calls that still run on such a connection."""

_PING_AFTER_MS: Final = 5_000
_PING_TIMEOUT_MS: Final = 9_000
"""A silent connection ends after the sum of both, within 15 s. A pause of the other process or of
the network that is shorter than this time limit never ends one."""

MAX_PENDING_CALLS: Final = 2000
"""A queue of gRPC keeps this many new calls that the event loop has not accepted yet, in 13 KiB
each. It ends further ones with the status CANCELLED, which costs the loop nothing. That is a few
seconds of work: in a longer queue, most calls would reach the node just before their deadlines."""

_MESSAGES: Final[Options] = (
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
)
_KEEPALIVE: Final[Options] = (
    ("grpc.keepalive_time_ms", _PING_AFTER_MS),
    ("grpc.http2.ping_timeout_ms", _PING_TIMEOUT_MS),
    # Despite its name, this does not limit the wait for the response to a ping.
    ("grpc.keepalive_timeout_ms", _PING_TIMEOUT_MS),
    ("grpc.keepalive_permit_without_calls", 1),
    # By default, the pings of a side that only receives stop after the second one.
    ("grpc.http2.max_pings_without_data", 0),
)

SERVER_OPTIONS: Final[Options] = (
    *_MESSAGES,
    *_KEEPALIVE,
    # Without this a server answers the pings of an idle client with GOAWAY.
    ("grpc.http2.min_ping_interval_without_data_ms", _PING_AFTER_MS // 2),
    # Pings begin only after the handshakes.
    ("grpc.server_handshake_timeout_ms", _PING_AFTER_MS + _PING_TIMEOUT_MS),
    # Otherwise two processes could use the same port, and each would get some of the connections.
    ("grpc.so_reuseport", 0),
    # Between two different limits, gRPC would end calls at random.
    ("grpc.server.max_pending_requests", MAX_PENDING_CALLS),
    ("grpc.server.max_pending_requests_hard_limit", MAX_PENDING_CALLS),
)

PEER_OPTIONS: Final[Options] = (
    *_MESSAGES,
    *_KEEPALIVE,
    # By default, gRPC uses http_proxy even for 127.0.0.1, and a web proxy cannot reach nodes.
    ("grpc.enable_http_proxy", 0),
    # The first and the longest pause after a failed attempt. gRPC varies each by a fifth, so a node
    # that returns is reached within a second.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 800),
    # Despite its name, this is the time limit of one attempt.
    ("grpc.min_reconnect_backoff_ms", int(CONNECT_TIMEOUT_S * 1000)),
)
"""The options of every channel to a node."""

PROBE_OPTIONS: Final[Options] = (
    *PEER_OPTIONS,
    # Always a new connection, to find out whether a node accepts one.
    ("grpc.use_local_subchannel_pool", 1),
)

CLIENT_OPTIONS: Final[Options] = (
    *PEER_OPTIONS,
    # Two clients in one process must not share a connection, because closing one would affect the
    # other.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_retries", 0),
)

RELAY_OPTIONS: Final[Options] = (
    *CLIENT_OPTIONS,
    # Otherwise gRPC would read megabytes ahead for each stream of a stalled client.
    ("grpc.http2.bdp_probe", 0),
)

TARGET_KEY: Final = "quorumlog-node"
"""Metadata with the address of the node that a call is for. Any other node relays the call."""


def open_channel(
    address: str, options: Options = PEER_OPTIONS, certificates: Certificates | None = None
) -> grpc.aio.Channel:
    """Open a channel to ``HOST:PORT`` for a single attempt. Use :class:`NodeChannel` for several
    calls. Without ``certificates``, it uses clear text.

    Raises:
        WrongContext: this process was forked from one that was using gRPC.
    """
    check_grpc()
    target = routes.get(address, address)
    # TID251 keeps these functions of gRPC out of all other modules.
    if certificates is None:
        return registered(grpc.aio.insecure_channel(target, options))  # noqa: TID251
    secured = _secured(address, options, certificates)
    return registered(grpc.aio.secure_channel(target, *secured))  # noqa: TID251


def _secured(address: str, options: Options, certificates: Certificates) -> tuple[Any, Any]:
    """Return the credentials and the options of a channel with TLS."""
    pem = certificates.current().pem
    credentials = grpc.ssl_channel_credentials(pem.ca, pem.key or None, pem.cert or None)
    host = address.rpartition(":")[0]
    return credentials, (
        *options,
        ("grpc.ssl_target_name_override", certificates.server_name(host)),
    )


def diagnosis_of(address: str, certificates: Certificates | None) -> Diagnosis:
    """Return the diagnosis for the channels of :func:`open_channel` with these arguments."""
    return Diagnosis(address, routes.get(address, address), certificates)


def other_port(address: str, port: int) -> str:
    """Return the ``HOST:PORT`` to connect to for ``port`` of the node at ``address``."""
    other = f"{address.rpartition(':')[0]}:{port}"
    return routes.get(other, other)


def open_blocking_channel(address: str, tls: Tls | None = None) -> grpc.Channel:
    """Open a channel for code without an event loop."""
    check_grpc()
    if tls is None:
        return grpc.insecure_channel(address, CLIENT_OPTIONS)  # noqa: TID251
    secured = _secured(address, CLIENT_OPTIONS, Certificates(tls))
    return grpc.secure_channel(address, *secured)  # noqa: TID251


def reader_of(call: Any) -> Callable[[], Awaitable[bytes | None]]:
    """Return a function that reads the next undecoded message of a call, or of the context of a
    handler. At the end of the stream it returns None."""

    async def read() -> bytes | None:
        message = await call.read()
        return message if isinstance(message, bytes) else None

    return read


async def _refuse(_: object, context: grpc.aio.ServicerContext) -> None:
    await context.abort(grpc.StatusCode.UNAVAILABLE, "the node has not started")


_REFUSING: Final = grpc.stream_stream_rpc_method_handler(_refuse)


class _NotServing(grpc.GenericRpcHandler):  # type: ignore[misc]  # grpc has no types
    """Refuses each call so that its client retries. Without it, gRPC says UNIMPLEMENTED."""

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        return _REFUSING


class _OwnQueues(grpc.aio.ServerInterceptor):  # type: ignore[misc]  # grpc has no types
    """gRPC gives each registered method a queue of its own, but also a fixed handler. This lets a
    generic handler choose one for each call, as it does for all other methods."""

    def __init__(self) -> None:
        self.handlers: dict[str, grpc.GenericRpcHandler] = {}

    async def intercept_service(self, continuation: Any, details: grpc.HandlerCallDetails) -> Any:
        generic = self.handlers.get(details.method)
        return await continuation(details) if generic is None else generic.service(details)


@dataclass(slots=True)
class Endpoint:
    """A gRPC server with its bound port. Add the services to ``server``, then call ``start``."""

    server: grpc.aio.Server
    port: int
    shared: SharedPort | None = None
    _has_started: bool = False
    inner_ports: tuple[int, ...] = ()
    """Where gRPC itself listens behind ``shared``."""
    _own_queues: _OwnQueues = field(default_factory=_OwnQueues)

    def serve(self, handlers: grpc.GenericRpcHandler, own_queues: Collection[str]) -> None:
        """Add ``handlers``. New calls of each method in ``own_queues``, which has paths, wait apart
        from all others."""
        self.server.add_generic_rpc_handlers([handlers])
        for path in own_queues:
            self._own_queues.handlers[path] = handlers
            _, service, name = path.split("/")
            self.server.add_registered_method_handlers(service, {name: _REFUSING})

    async def start(self) -> None:
        self._has_started = True
        await self.server.start()
        if self.shared is not None:
            await self.shared.start()

    async def stop(self, grace_s: float) -> None:
        """Give running calls ``grace_s`` to end. Can be called without ``start``."""
        if not self._has_started:
            # gRPC would keep the port of a server that has never run until it is garbage.
            self._has_started = True
            self.server.add_generic_rpc_handlers([_NotServing()])
            await self.server.start()
        if self.shared is None:
            await self.server.stop(grace_s)
            return
        self.shared.stop_accepting()
        try:
            await self.server.stop(grace_s)
        finally:
            await self.shared.close()


def listen_at(
    address: str,
    setting: str,
    certificates: NodeCertificates | None = None,
    max_connections: int = 0,
    window_bytes: int | None = None,
) -> Endpoint:
    """Bind a server to ``HOST:PORT`` without starting it.

    Args:
        setting: the name of the setting that contains ``address``, for errors.
        max_connections: further ones are closed before their handshake. 0: no limit.
        window_bytes: what a call receives before its handler reads. None: gRPC chooses.

    Raises:
        AddressInUse: the port is in use, or this machine does not have the address.
        WrongContext: this process was forked from one that was using gRPC.
    """
    check_grpc()
    try:
        _try_to_bind(address)
        limit = (("grpc.max_allowed_incoming_connections", max_connections),)
        options = SERVER_OPTIONS + (limit if max_connections else ())
        if window_bytes is not None:
            options += (("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", window_bytes))
        queues = _OwnQueues()
        server = registered(grpc.aio.server(options=options, interceptors=[queues]))
        if certificates is None:
            return Endpoint(server, server.add_insecure_port(address), _own_queues=queues)
        credentials = _server_credentials(certificates)
        if not certificates.accepts_clear_text:
            return Endpoint(
                server, server.add_secure_port(address, credentials), _own_queues=queues
            )
        tls_port = server.add_secure_port(f"{INNER_HOST}:0", credentials)
        clear_port = server.add_insecure_port(f"{INNER_HOST}:0")
        listening = listening_socket(*parse_address(setting, address))
        shared = SharedPort(listening, tls_port=tls_port, clear_port=clear_port)
        return Endpoint(
            server,
            listening.getsockname()[1],
            shared,
            inner_ports=(tls_port, clear_port),
            _own_queues=queues,
        )
    except (OSError, RuntimeError) as error:
        reason = f"{error}: choose an address of this machine"
        if isinstance(error, OSError) and error.errno == errno.EADDRINUSE:
            reason = "another process listens there: stop it, or choose another address"
        raise AddressInUse(f"{address} cannot be listened on: {reason} with {setting}") from error


def _server_credentials(certificates: NodeCertificates) -> grpc.ServerCredentials:
    in_use = certificates.current().pem

    def configuration() -> Any:
        return grpc.ssl_server_certificate_configuration([(in_use.key, in_use.cert)], in_use.ca)

    def changed() -> Any:
        """gRPC calls this in one of its threads before each handshake. None: no change."""
        nonlocal in_use
        pem = certificates.current(RELOAD_WAIT_S).pem
        if pem == in_use:
            return None
        in_use = pem
        return configuration()

    return grpc.dynamic_ssl_server_credentials(
        configuration(), changed, require_client_authentication=certificates.asks_clients
    )


def _try_to_bind(address: str) -> None:
    """Raise OSError if gRPC could not listen. gRPC itself reports the reason only on stderr."""
    host, _, port = address.rpartition(":")
    failure: OSError | None = None
    is_free = False
    for family, kind, _, _, place in socket.getaddrinfo(
        host.strip("[]"), int(port), type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    ):
        try:
            with socket.socket(family, kind) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(place)
            is_free = True
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise
            failure = error
    # One of several addresses is sufficient.
    if failure is not None and not is_free:
        raise failure


class NodeChannel:
    """A channel to ``HOST:PORT`` that works after the address of a host name or the
    certificates have changed.

    gRPC resolves a host name again only after 30 s, and after up to 120 s if the name did not exist
    meanwhile, as when a Kubernetes pod restarts. A new channel resolves it immediately, so this
    class replaces a channel that cannot connect. A channel also keeps its certificates, so it is
    replaced after a change of their files, but only while it has no connection.
    """

    def __init__(
        self,
        address: str,
        options: Options = PEER_OPTIONS,
        certificates: Certificates | None = None,
    ) -> None:
        self.diagnosis = diagnosis_of(address, certificates)
        self._certificates = certificates
        self._address = address
        self._options = options
        self._is_name = not is_ip_address(address.rpartition(":")[0])
        self._draining: set[asyncio.Task[None]] = set()
        self._closed = False
        self._open()

    def _open(self) -> None:
        self._loaded = self._certificates and self._certificates.current()
        self._channel: Any = open_channel(self._address, self._options, self._certificates)
        self._opened_s = time.monotonic()

    def current(self) -> Any:
        """Return the ``grpc.aio.Channel`` for the next call."""
        if not self._closed and (self._has_old_address() or self._has_old_certificates()):
            self._replace(_DRAIN_S)
        return self._channel

    def reconnect(self) -> None:
        """Use a new connection for further calls, which a proxy can give to another node. Running
        unary calls continue. A connection that is new itself stays."""
        if self._closed or time.monotonic() < self._opened_s + RECONNECT_S:
            return
        if self._channel.get_state() is grpc.ChannelConnectivity.READY:
            self._replace(_LONGEST_CALL_S)

    def _replace(self, drain_s: float) -> None:
        task = start_task(_drain(self._channel, drain_s))
        self._draining.add(task)
        task.add_done_callback(self._draining.discard)
        self._open()

    def _has_old_certificates(self) -> bool:
        return (
            self._certificates is not None
            and self._channel.get_state() is not grpc.ChannelConnectivity.READY
            and self._certificates.current() is not self._loaded
        )

    def _has_old_address(self) -> bool:
        if not self._is_name or time.monotonic() < self._opened_s + RESOLVE_AGAIN_S:
            return False
        # An idle channel has lost its connection. It would connect to the old address, and stay
        # there if that is another node's by now.
        states = grpc.ChannelConnectivity
        return self._channel.get_state() in (states.TRANSIENT_FAILURE, states.IDLE)

    async def close(self) -> None:
        """Cancel running calls and close the connection. Can be called again."""
        self._closed = True
        for task in self._draining:
            task.cancel()
        if self._draining:
            await asyncio.wait(self._draining)
        await self._channel.close()


async def _drain(channel: Any, drain_s: float) -> None:
    try:
        await channel.close(drain_s)
    except asyncio.CancelledError:
        await channel.close()
        raise
