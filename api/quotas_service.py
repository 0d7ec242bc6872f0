"""``quorumlog.quotas.v1.Quotas``: sets and lists quotas, and lists connected clients, at any node.

Quotas are stored in the metadata. Each node knows only its own rates and connections. So the node
that serves ``ListQuotas`` or ``ListClients`` asks all others with ``NodeUse`` or ``NodeClients``,
which only nodes may call, and combines their responses.

The quota with the subject ``DEFAULT`` gives limits to principals, and has no use of its own. The
permissions of ``caller`` are checked before a handler runs (``access/call_rules.py``).
"""

from operator import attrgetter
from typing import Any, Final

from quorumlog._base.runtime.tasks import gather
from quorumlog._shared.net.peer_calls import QUICK_TIMEOUT_S, PeerCalls
from quorumlog.errors import InvalidArgument, NotFound
from quorumlog.protocol._pb import quotas_pb2 as pb
from quorumlog.protocol.quotas import DEFAULT, MAX_LISTED_CLIENTS, check_limits
from quorumlog.server.access.callers import Caller
from quorumlog.server.access.quotas.storage import Storage
from quorumlog.server.access.quotas.tenants import Tenants
from quorumlog.server.admin.metadata_commands import apply_command
from quorumlog.server.broker.roles.cluster import StatusBroker
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.commands import BARRIER
from quorumlog.server.metadata.model import NodeInfo
from quorumlog.server.metadata.quotas import MAX_QUOTAS
from quorumlog.types import NodeId

QUOTAS: Final = pb.DESCRIPTOR.services_by_name["Quotas"]


class QuotasService:
    """The handlers of the Quotas service."""

    def __init__(
        self, broker: StatusBroker, storage: Storage, tenants: Tenants, calls: PeerCalls, name: str
    ) -> None:
        """``name`` is that of this node."""
        self._broker = broker
        self._storage = storage
        self._tenants = tenants
        self._calls = calls
        self._name = name

    async def SetQuota(self, request: pb.SetQuotaRequest, caller: Caller) -> pb.QuotaChanged:
        check_limits(request.subject, request.limits)
        command = metadata_pb2.SetQuota(subject=request.subject)
        for name, value in sorted(request.limits.items()):
            command.limits.add(name=name, value=value)
        await apply_command(self._broker, metadata_pb2.Command(set_quota=command))
        return pb.QuotaChanged()

    async def DeleteQuota(self, request: pb.DeleteQuotaRequest, caller: Caller) -> pb.QuotaChanged:
        # With outdated metadata, this node could deny that a new quota exists.
        await apply_command(self._broker, BARRIER)
        if request.subject not in self._broker.metadata.quotas.by_subject:
            raise NotFound(f"{request.subject!r:.300} has no quota: see `quorumlog quota list`")
        # A command without limits deletes the quota.
        command = metadata_pb2.SetQuota(subject=request.subject)
        await apply_command(self._broker, metadata_pb2.Command(set_quota=command))
        return pb.QuotaChanged()

    async def ListQuotas(
        self, request: pb.ListQuotasRequest, caller: Caller
    ) -> pb.ListQuotasResponse:
        """Return each quota with its present use. Principals that are active under the default
        quota are listed too."""
        broker = self._broker
        metadata = broker.metadata
        if not metadata.quotas.by_subject:
            return pb.ListQuotasResponse()
        _, reports = await gather(
            self._storage.measure(broker.usage), self._ask_others("NodeUse", request)
        )
        # `used` has the present use by subject and name of the limit.
        used = self._tenants.use_in_cluster(self._storage.used) | self._tenants.use_here()
        for report in reports.values():
            for quota in report.quotas:
                for name, value in quota.used.items():
                    # Rates and connections are limited on each node, so the busiest node counts.
                    used[quota.subject, name] = max(value, used.get((quota.subject, name), 0))
        quotas = metadata.quotas
        response = pb.ListQuotasResponse()
        # The subjects that have limits only through the default quota.
        others = {subject for subject, _ in used if quotas.limits_of(subject, metadata.policy)}
        others.difference_update(quotas.by_subject)
        for subject in sorted([*quotas.by_subject, *sorted(others)[:MAX_QUOTAS]]):
            limits = quotas.limits_of(subject, metadata.policy)
            response.quotas.add(
                subject=subject,
                limits={**quotas.by_subject.get(subject, {}), **limits},
                used={name: used.get((subject, name), 0) for name in limits if subject != DEFAULT},
                is_default=subject in others,
            )
        return response

    async def NodeUse(self, request: pb.ListQuotasRequest, caller: Caller) -> pb.ListQuotasResponse:
        """Return the rates and connections on this node only."""
        used = self._tenants.use_here().items()
        return pb.ListQuotasResponse(
            quotas=[
                pb.Quota(subject=subject, used={name: value}) for (subject, name), value in used
            ]
        )

    async def ListClients(
        self, request: pb.ListClientsRequest, caller: Caller
    ) -> pb.ListClientsResponse:
        """Return the oldest connections of the cluster, and name the nodes that did not respond."""
        if request.limit > MAX_LISTED_CLIENTS:
            raise InvalidArgument(f"limit must be 0 to {MAX_LISTED_CLIENTS}, not {request.limit}")
        others = self._other_nodes()
        replies = await self._ask_others("NodeClients", request)
        reports = [await self.NodeClients(request, caller), *replies.values()]
        clients = [client for report in reports for client in report.clients]
        clients.sort(key=attrgetter("since_ms"))
        return pb.ListClientsResponse(
            clients=clients[: request.limit],
            total=sum(report.total for report in reports),
            silent_nodes=[node.name or node.id for node in others if node.id not in replies],
        )

    async def NodeClients(
        self, request: pb.ListClientsRequest, caller: Caller
    ) -> pb.ListClientsResponse:
        """Return the oldest connections to this node only, and the number of all."""
        connections = self._tenants.connections.all()
        if request.principal:
            connections = [
                (peer, since_ms)
                for peer, since_ms in connections
                if peer.principal == request.principal
            ]
        response = pb.ListClientsResponse(total=len(connections))
        for peer, since_ms in connections[: request.limit]:
            response.clients.add(node=self._name, since_ms=since_ms, **peer._asdict())
        return response

    async def _ask_others(self, method: str, request: Any) -> dict[NodeId, Any]:
        """The responses of the other nodes. The call does not wait for nodes that are down."""
        alive = self._broker.alive_nodes()
        nodes = [node.id for node in self._other_nodes() if node.id in alive]
        return await self._calls.ask_nodes(method, request, nodes, QUICK_TIMEOUT_S)

    def _other_nodes(self) -> list[NodeInfo]:
        nodes = self._broker.known_metadata.nodes()
        return [node for node in nodes if node.id != self._broker.node_id]
