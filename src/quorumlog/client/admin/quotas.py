"""The calls of ``AsyncClient`` that manage quotas, and list the connected clients.

A quota is a set of limits for one subject: a principal, or all names with a prefix. Any node
takes these calls, and a call goes to one node after the other until one responds.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from quorumlog.client.admin.cluster import AdminClient
from quorumlog.client.arguments import checks_arguments, count_of
from quorumlog.client.transport import QUOTAS_SERVICE
from quorumlog.errors import NotFound
from quorumlog.protocol.doubt import Doubt
from quorumlog.protocol.quotas import LOWEST, check_limits

_SURVEY_S: Final = 2.0
"""The client adds this to the time limit of each attempt to get a list, because the node first asks
the other running nodes. The node does not get this value: it has its own, shorter limits
(``net/peer_calls.py``), such as one second for the list of clients."""


@dataclass(frozen=True, slots=True)
class QuotaInfo:
    """The quota of one subject, and how much of it is used. ``client.list_quotas`` returns these.

    Attributes:
        limits: by the names of the arguments of ``set_quota``. -1: no limit.
        used: by the same names. Rates and connections are those of the node that has the most.
        is_default: the principal has no quota of its own, so it has that of ``principal:*``.
    """

    subject: str
    limits: dict[str, int]
    used: dict[str, int]
    is_default: bool


@dataclass(frozen=True, slots=True)
class ConnectedClient:
    """One connection to a node, in ``client.list_clients().clients``.

    Attributes:
        address: ``HOST:PORT``, as the node sees it.
        protocol: ``grpc``, ``http`` or ``kafka``.
        principal: None while permissions are off.
        since_ms: the time of its first request, in ms since the Unix epoch.
    """

    node: str
    address: str
    protocol: str
    principal: str | None
    since_ms: int


@dataclass(frozen=True, slots=True)
class ClientsInfo:
    """The result of ``client.list_clients``: the connections of clients to all nodes.

    Attributes:
        clients: the oldest first.
        total: their number, with those beyond the limit of the call.
        silent_nodes: the names of the nodes whose clients are missing.
    """

    clients: tuple[ConnectedClient, ...]
    total: int
    silent_nodes: tuple[str, ...]


@checks_arguments
class QuotaClient(AdminClient):
    """Base of :class:`~quorumlog.client.client.AsyncClient`; not for use alone."""

    async def set_quota(
        self,
        subject: str,
        *,
        stored_bytes: int | None = None,
        partitions: int | None = None,
        groups: int | None = None,
        write_bytes_s: int | None = None,
        read_bytes_s: int | None = None,
        requests_s: int | None = None,
        connections: int | None = None,
    ) -> None:
        """Set limits of a quota. -1 means no limit, and None keeps the present value.

        The first three are for the whole cluster, and the others for each node. A rate slows
        callers down. Beyond another limit, calls raise ``QuotaExceeded``.

        Args:
            subject: ``principal:NAME``, ``prefix:TEXT`` for the topics, tables and groups whose
                names begin with it, or ``principal:*`` for the default of each principal.
        """
        from quorumlog.protocol._pb import quotas_pb2 as pb

        given = {
            "stored_bytes": stored_bytes,
            "partitions": partitions,
            "groups": groups,
            "write_bytes_s": write_bytes_s,
            "read_bytes_s": read_bytes_s,
            "requests_s": requests_s,
            "connections": connections,
        }
        limits = {name: value for name, value in given.items() if value is not None}
        check_limits(subject, limits)
        request = pb.SetQuotaRequest(subject=subject, limits=limits)
        timeout_s = self._request_timeout_s
        await self._nodes.write(QUOTAS_SERVICE + "SetQuota", request, pb.QuotaChanged, timeout_s)

    async def delete_quota(self, subject: str) -> None:
        """Delete a quota. Raises NotFound."""
        from quorumlog.protocol._pb import quotas_pb2 as pb

        request = pb.DeleteQuotaRequest(subject=subject)
        timeout_s = self._request_timeout_s
        # The call is repeated after a lost response. `doubt` tells whether that may have happened.
        with Doubt() as doubt:
            try:
                method = QUOTAS_SERVICE + "DeleteQuota"
                await self._nodes.call(method, request, pb.QuotaChanged, timeout_s, doubt)
            except NotFound:
                if not doubt.exists:  # otherwise an earlier attempt has deleted it
                    raise

    async def list_quotas(self) -> list[QuotaInfo]:
        """Return all quotas with their use, and up to 1000 principals that use the default."""
        from quorumlog.protocol._pb import quotas_pb2 as pb

        response = await self._nodes.call(
            QUOTAS_SERVICE + "ListQuotas",
            pb.ListQuotasRequest(),
            pb.ListQuotasResponse,
            self._request_timeout_s,
            held_s=_SURVEY_S,
        )
        return [
            QuotaInfo(each.subject, _ordered(each.limits), _ordered(each.used), each.is_default)
            for each in response.quotas
        ]

    async def list_clients(self, *, principal: str | None = None, limit: int = 1000) -> ClientsInfo:
        """Return the connections of clients to all nodes.

        A connection of gRPC or HTTP is listed until 10 s after its last request or stream.

        Args:
            principal: only the connections of this one.
            limit: at most 10,000. With 0, this only counts, which needs ``describe`` on
                ``cluster`` instead of ``manage``.
        """
        from quorumlog.protocol._pb import quotas_pb2 as pb

        response = await self._nodes.call(
            QUOTAS_SERVICE + "ListClients",
            pb.ListClientsRequest(limit=count_of(limit, "limit"), principal=principal),
            pb.ListClientsResponse,
            self._request_timeout_s,
            held_s=_SURVEY_S,
        )
        clients = (
            ConnectedClient(
                client.node,
                client.address,
                client.protocol,
                client.principal or None,
                client.since_ms,
            )
            for client in response.clients
        )
        return ClientsInfo(tuple(clients), response.total, tuple(response.silent_nodes))


def _ordered(values: Mapping[str, int]) -> dict[str, int]:
    """Return ``values`` in the order of ``set_quota``. Limits of later releases come last."""
    return {name: values[name] for name in (*LOWEST, *sorted(values)) if name in values}
