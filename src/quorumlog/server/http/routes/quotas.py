"""The routes that list, set and delete quotas, and list the clients that are connected.

Each handler passes its request on to ``call.client``, a client with the permissions of the caller.
In ``route``, ``needs`` names the gRPC methods whose rules decide who may use the route, and
``members`` are the members of the JSON body. ``call.reserve`` reserves memory for a response that
may be large.
"""

from typing import Any, Final

from quorumlog.client.admin.quotas import ClientsInfo, QuotaInfo
from quorumlog.protocol.quotas import HIGHEST, LOWEST, MAX_LISTED_CLIENTS, NO_LIMIT
from quorumlog.server.http.parameters import (
    TEXT,
    Parameter,
    integer,
    optional,
    required,
    with_default,
)
from quorumlog.server.http.route import Call, route
from quorumlog.server.http.schemas import DELETED, STRING, object_of, schema_of

_PATH: Final = "/v1/quotas/{subject}"
_SUBJECT: Final = required("subject", TEXT, "`principal:NAME`, `prefix:TEXT` or `principal:*`.")
_LIMITS: Final[list[Parameter[Any]]] = [
    optional(name, integer(NO_LIMIT, HIGHEST), f"At least {lowest}, or -1 for no limit.")
    for name, lowest in LOWEST.items()
]
_PRINCIPAL: Final = optional("principal", TEXT, "Only the connections of this principal.")
_LIMIT: Final = with_default(
    "limit", integer(0, MAX_LISTED_CLIENTS), 1000, "Return at most this number. 0: only count."
)


@route("GET", "/v1/quotas", needs=["Quotas/ListQuotas"], returns=schema_of(list[QuotaInfo]))
async def list_quotas(call: Call) -> object:
    """List the quotas, with the use of each limit."""
    await call.reserve()
    return await call.client.list_quotas()


@route(
    "PATCH",
    _PATH,
    _SUBJECT,
    members=_LIMITS,
    needs=["Quotas/SetQuota"],
    returns=object_of("QuotaSet", subject=STRING),
)
async def set_quota(call: Call) -> object:
    """Set limits of a quota, which need not exist yet. Its other limits keep their values."""
    await call.client.set_quota(call[_SUBJECT], **{limit.name: call[limit] for limit in _LIMITS})
    return {"subject": call[_SUBJECT]}


@route("DELETE", _PATH, _SUBJECT, needs=["Quotas/DeleteQuota"], returns=DELETED)
async def delete_quota(call: Call) -> object:
    """Delete a quota."""
    await call.client.delete_quota(call[_SUBJECT])
    return {"deleted": call[_SUBJECT]}


@route(
    "GET",
    "/v1/cluster/clients",
    _PRINCIPAL,
    _LIMIT,
    needs=["Quotas/ListClients"],
    returns=schema_of(ClientsInfo),
)
async def list_clients(call: Call) -> object:
    """List the connections of clients to all nodes, the oldest first."""
    await call.reserve()
    return await call.client.list_clients(principal=call[_PRINCIPAL], limit=call[_LIMIT])
