"""The gRPC server of a node, with all services on one port."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import grpc
from grpc_reflection.v1alpha import reflection

import quorumlog
from quorumlog._base.runtime.metrics import RequestMetrics
from quorumlog._shared.net.accepted_sockets import AcceptedSockets
from quorumlog._shared.net.addresses import parse_address
from quorumlog._shared.net.channels import Endpoint, listen_at
from quorumlog._shared.net.grpc_use import check_grpc
from quorumlog._shared.net.tcp_streams.listener import StreamListener
from quorumlog._shared.net.tls.certificates import NodeCertificates
from quorumlog.api.admin_service import AskProblems, ScrubNow
from quorumlog.api.health_service import HEALTH, HealthService
from quorumlog.api.peers.calls import GrpcPeerCalls
from quorumlog.api.peers.service import PEER, PeerPort, PeerService
from quorumlog.api.services import Services
from quorumlog.api.serving.cut_off import StrandedClients
from quorumlog.api.serving.grpc_handlers import BULK_METHODS, GrpcHandlers
from quorumlog.api.serving.grpc_relay import GrpcRelay
from quorumlog.api.serving.reflected_symbols import ReflectedSymbols
from quorumlog.protocol._pb import plain_pb2
from quorumlog.server.access.gate import Gate
from quorumlog.server.broker.broker import Broker
from quorumlog.server.broker.limits import Limits
from quorumlog.server.gateway.services import GatewayServices, NewClient
from quorumlog.server.node.config import NodeConfig

_READINESS: Final = (
    "",
    "readiness",
    "quorumlog.v1.Log",
    "quorumlog.v1.Records",
    "quorumlog.v1.GroupService",
    "quorumlog.v1.EventService",
    "quorumlog.v1.Admin",
    "quorumlog.tables.v1.Tables",
    "log.v1.Log",
)
"""The names under which the health service reports whether the node is ready for clients."""
_ALL: Final = (*_READINESS, "liveness", "startup")


@dataclass(frozen=True, slots=True)
class Health:
    """The status of a node in the gRPC health service, with the names of Kubernetes' probes."""

    liveness: bool = True
    """The process responds and has not failed, so a restart would not help. This does not depend on
    other nodes."""
    startup: bool = False
    """The node has opened the partitions on its disk. This does not depend on other nodes."""
    readiness: bool = False
    """The node is in a cluster and receives messages from a leader of its metadata, which needs a
    majority."""

    def of(self, service: str) -> bool:
        """Return whether ``service`` is SERVING. The public services, and ``""`` for the whole
        server, have the status of ``readiness``."""
        return {"liveness": self.liveness, "startup": self.startup}.get(service, self.readiness)


class NodeServer:
    """A server whose port is already bound. It serves requests after :meth:`start`."""

    def __init__(self, endpoint: Endpoint) -> None:
        self.port = endpoint.port
        self._endpoint = endpoint
        self.requests = RequestMetrics()
        self._health = HealthService()
        self._reported: Health | None = None
        self._relay: GrpcRelay | None = None
        self._stranded: StrandedClients | None = None

    async def start(
        self,
        broker: Broker,
        peer_port: PeerPort,
        calls: GrpcPeerCalls,
        replication: grpc.GenericRpcHandler,
        listener: StreamListener,
        relay: GrpcRelay,
        gate: Gate,
        config: NodeConfig,
        name: str,
        problems: AskProblems,
        new_client: NewClient,
        is_cut_off: Callable[[], bool],
        scrub: ScrubNow,
    ) -> None:
        """Create ``services``, and begin to answer calls.

        Args:
            peer_port, replication: handle the requests of other nodes, and their Raft messages.
            relay: is closed with this server.
            problems: asks nodes for the problems that the status shows.
        """
        self._relay = relay
        server = self._endpoint.server
        limits = Limits(max_record_bytes=config.max_record_bytes)
        release = quorumlog.__version__
        self.services = services = Services(
            broker,
            gate,
            limits,
            calls,
            name,
            problems,
            release=release,
            requests=self.requests,
            scrub=scrub,
        )
        self.gateway = GatewayServices(services, new_client)
        for service in ("GroupService", "EventService"):
            services.add(plain_pb2.DESCRIPTOR.services_by_name[service], self.gateway)
        services.add(PEER, PeerService(peer_port))
        services.add(HEALTH, self._health)
        sockets = AcceptedSockets(self._endpoint.inner_ports or [self._endpoint.port])
        self._stranded = StrandedClients(sockets, is_cut_off)
        handlers = GrpcHandlers(services, replication, listener, relay, sockets, self._stranded)
        self._endpoint.serve(handlers, own_queues=BULK_METHODS)
        names = {path.split("/")[1] for path in services.methods}
        reflection.enable_server_reflection(sorted(names), server, ReflectedSymbols())
        await self.set_health(Health())
        await self._endpoint.start()

    async def set_health(self, now: Health) -> None:
        """Set the status. Clients that watch it are notified of changes."""
        if now == self._reported:
            return
        self._health.set({service: now.of(service) for service in _ALL})
        self._reported = now

    def is_serving(self, service: str) -> bool:
        """Return the status that the health service reports for ``service`` until :meth:`stop`."""
        return self._reported is not None and self._reported.of(service)

    async def stop(self, grace_s: float) -> None:
        """Set the status to NOT_SERVING, so that load balancers use other nodes, and give running
        calls ``grace_s`` to end."""
        self._health.shut_down()
        try:
            await self._endpoint.stop(grace_s)
        finally:
            if self._stranded is not None:
                self._stranded.close()
            if self._relay is not None:
                await self._relay.close()


def load_certificates(config: NodeConfig) -> NodeCertificates | None:
    """Read the files for TLS, or return None without TLS. This blocks. Raises ``ConfigError``."""
    if config.tls is None:
        return None
    host, _ = parse_address("advertise", config.advertise or config.listen)
    check_grpc()
    asks_clients = not config.uses_tokens
    certificates = NodeCertificates(config.tls, config.tls_mode, host, asks_clients=asks_clients)
    certificates.try_with_grpc()
    return certificates


def bind_server(
    config: NodeConfig,
    certificates: NodeCertificates | None,
    max_connections: int = 0,
    window_bytes: int | None = None,
) -> tuple[NodeServer, str]:
    """Bind the gRPC port. Returns the server and its advertised address.

    Raises as :func:`~quorumlog._shared.net.channels.listen_at`.
    """
    host, _ = parse_address("listen", config.listen)
    endpoint = listen_at(config.listen, "--listen", certificates, max_connections, window_bytes)
    port = endpoint.port
    if config.advertise:
        host, advertised_port = parse_address("advertise", config.advertise)
        port = advertised_port or port
    shown_host = f"[{host}]" if ":" in host else host
    return NodeServer(endpoint), f"{shown_host}:{port}"
