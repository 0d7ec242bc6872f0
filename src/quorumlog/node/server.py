"""The gRPC server of a node, with all services on one port."""

from dataclasses import dataclass
from typing import Final

import grpc
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

import quorumlog
from quorumlog.api import permissions_service
from quorumlog.api.admin_service import AdminService, AskProblems
from quorumlog.api.gate import Gate
from quorumlog.api.handler_registry import HandlerRegistry
from quorumlog.api.leader_relay import LeaderRelay
from quorumlog.api.limits import Limits
from quorumlog.api.log_service import LogService, add_log_service
from quorumlog.api.peer_calls import GrpcPeerCalls
from quorumlog.api.peer_service import PeerPort, PeerService
from quorumlog.api.proglog_service import ProglogService
from quorumlog.api.records_service import RecordsService, add_records_service
from quorumlog.api.reflected_symbols import ReflectedSymbols
from quorumlog.api.table_service import TABLES, TableService, add_table_service
from quorumlog.api.topic_guard import TopicGuard
from quorumlog.broker.broker import Broker
from quorumlog.net.addresses import parse_address
from quorumlog.net.channels import Endpoint, check_grpc, listen_at
from quorumlog.net.tcp_streams.listener import StreamListener
from quorumlog.net.tls.certificates import NodeCertificates
from quorumlog.node.config import NodeConfig
from quorumlog.protocol._pb import (
    peer_pb2,
    peer_pb2_grpc,
    permissions_pb2_grpc,
    plain_pb2,
    proglog_pb2,
    proglog_pb2_grpc,
    quorumlog_pb2,
    quorumlog_pb2_grpc,
)
from quorumlog.runtime.metrics import RequestMetrics

_READINESS: Final = (
    "",
    "readiness",
    "quorumlog.v1.Log",
    "quorumlog.v1.Records",
    "quorumlog.v1.Admin",
    "quorumlog.tables.v1.Tables",
    "log.v1.Log",
)
_ALL: Final = (*_READINESS, "liveness", "startup")
_STATUS: Final = {
    True: health_pb2.HealthCheckResponse.SERVING,
    False: health_pb2.HealthCheckResponse.NOT_SERVING,
}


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
        self._health = health.aio.HealthServicer()
        self._reported: Health | None = None

    async def start(
        self,
        broker: Broker,
        peer_port: PeerPort,
        calls: GrpcPeerCalls,
        replication: grpc.GenericRpcHandler,
        listener: StreamListener,
        gate: Gate,
        config: NodeConfig,
        name: str,
        problems: AskProblems,
    ) -> None:
        server = self._endpoint.server
        limits = Limits(max_record_bytes=config.max_record_bytes)
        release = quorumlog.__version__
        node = f"node {name} (release {release})"
        registry = HandlerRegistry(server, listener, self.requests, gate, node)
        relay = LeaderRelay(broker, calls)
        add_log_service(LogService(broker, limits, self.requests, gate), registry)
        add_records_service(RecordsService(broker, relay, limits), registry)
        self.tables = TableService(
            broker, broker.tables, relay, calls.call_tables, limits, self.requests
        )
        add_table_service(self.tables, registry)
        admin = AdminService(broker, limits, TopicGuard(broker, relay, self.tables), problems)
        quorumlog_pb2_grpc.add_AdminServicer_to_server(admin, registry)
        permissions = permissions_service.PermissionsService(
            broker, gate, calls.await_change, release
        )
        permissions_pb2_grpc.add_PermissionsServicer_to_server(permissions, registry)
        proglog = ProglogService(broker, relay, limits, self.requests)
        proglog_pb2_grpc.add_LogServicer_to_server(proglog, registry)
        peer_pb2_grpc.add_PeerServicer_to_server(PeerService(peer_port), registry)
        registry.add_generic_rpc_handlers((replication,))
        health_pb2_grpc.add_HealthServicer_to_server(self._health, registry)
        reflection.enable_server_reflection(
            [*_service_names(), health.SERVICE_NAME], server, ReflectedSymbols()
        )
        await self.set_health(Health())
        await self._endpoint.start()

    async def set_health(self, now: Health) -> None:
        """Set the status. Clients that watch it are notified of changes."""
        if now == self._reported:
            return
        for service in _ALL:
            if self._reported is None or self._reported.of(service) != now.of(service):
                await self._health.set(service, _STATUS[now.of(service)])
        self._reported = now

    def is_serving(self, service: str) -> bool:
        """Return the status that the health service reports for ``service`` until :meth:`stop`."""
        return self._reported is not None and self._reported.of(service)

    async def stop(self, grace_s: float) -> None:
        """Set the status to NOT_SERVING, so that load balancers use other nodes, and give running
        calls ``grace_s`` to end."""
        await self._health.enter_graceful_shutdown()
        await self._endpoint.stop(grace_s)


def _service_names() -> list[str]:
    services = (
        *quorumlog_pb2.DESCRIPTOR.services_by_name.values(),
        *plain_pb2.DESCRIPTOR.services_by_name.values(),
        TABLES,
        *proglog_pb2.DESCRIPTOR.services_by_name.values(),
        *peer_pb2.DESCRIPTOR.services_by_name.values(),
    )
    return [*(service.full_name for service in services), permissions_service.SERVICE]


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
    config: NodeConfig, certificates: NodeCertificates | None
) -> tuple[NodeServer, str]:
    """Bind the gRPC port. Returns the server and its advertised address.

    Raises as :func:`~quorumlog.net.channels.listen_at`.
    """
    host, _ = parse_address("listen", config.listen)
    endpoint = listen_at(config.listen, "--listen", certificates)
    port = endpoint.port
    if config.advertise:
        host, advertised_port = parse_address("advertise", config.advertise)
        port = advertised_port or port
    shown_host = f"[{host}]" if ":" in host else host
    return NodeServer(endpoint), f"{shown_host}:{port}"
