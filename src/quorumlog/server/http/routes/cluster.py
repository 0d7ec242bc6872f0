"""The cluster, and the caller."""

from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions.answers import Decision, Identity
from quorumlog.client.admin.models import BalanceInfo, ClusterInfo, GossipMemberInfo, NodeInfo
from quorumlog.client.reports.documents import members_document
from quorumlog.errors import InvalidArgument
from quorumlog.server.http.json_input import documents
from quorumlog.server.http.openapi import body_schema
from quorumlog.server.http.parameters import TEXT, parse_object, required
from quorumlog.server.http.responses import JSON
from quorumlog.server.http.route import Call, route
from quorumlog.server.http.schemas import STRING, array_of, enum, extended, nullable, schema_of

# These are low, because a caller needs no credentials.
_MAX_QUESTIONS: Final = 100
_MAX_VALUES: Final = 10
_MAX_BODY_BYTES: Final = 64 * 1024

_OPERATION: Final = required("operation", TEXT, "Such as `read`.")
_RESOURCE: Final = required("resource", TEXT, "Such as `topic:orders`.")
_QUESTION: Final = _OPERATION, _RESOURCE

_MEMBER: Final = {
    "oneOf": [
        extended(schema_of(NodeInfo), "NodeMember", kind=enum("node"), difference=nullable(STRING)),
        extended(
            schema_of(GossipMemberInfo),
            "OtherMember",
            kind=enum("agent", "unformed", "foreign", "former"),
            difference=STRING,
        ),
    ]
}


@route("GET", "/v1/cluster", needs=["Admin/Status"], returns=schema_of(ClusterInfo))
async def cluster_status(call: Call) -> object:
    """Return the nodes of the cluster, and all that needs an operator."""
    return await call.client.cluster_status()


@route("GET", "/v1/cluster/members", needs=["Admin/Status"], returns=array_of(_MEMBER))
async def list_members(call: Call) -> object:
    """List the nodes according to gossip and to the metadata, and the differences."""
    return members_document(await call.client.cluster_status())


@route("GET", "/v1/cluster/balance", needs=["Admin/PlanBalance"], returns=schema_of(BalanceInfo))
async def plan_balance(call: Call) -> object:
    """Return the moves that would spread replicas and leaders evenly. This changes nothing."""
    return await call.client.plan_balance()


@route("GET", "/v1/whoami", needs=["Permissions/WhoAmI"], returns=schema_of(Identity))
async def whoami(call: Call) -> object:
    """Return the principal of the caller, and whether permissions are on."""
    return await call.client.whoami()


@route("GET", "/v1/can-i", *_QUESTION, needs=["Permissions/Decide"], returns=schema_of(Decision))
async def can_i(call: Call) -> object:
    """Return whether the caller may do an operation on a resource."""
    return await call.client.can_i(call[_OPERATION], call[_RESOURCE])


@route(
    "POST",
    "/v1/can-i",
    body={JSON: array_of(body_schema(_QUESTION))},
    body_bytes=_MAX_BODY_BYTES,
    needs=["Permissions/Decide"],
    returns=schema_of(list[Decision]),
)
async def can_i_all(call: Call) -> object:
    """Answer up to 100 such questions."""
    questions: list[tuple[str, str]] = []
    for document in documents(call.body, _MAX_VALUES):
        await defer_if_long(Work.REQUEST)
        if len(questions) == _MAX_QUESTIONS:
            raise InvalidArgument(f"a request must have at most {_MAX_QUESTIONS} questions")
        found = parse_object(_QUESTION, document)
        questions.append((found[_OPERATION], found[_RESOURCE]))
    return await call.client.permissions.decide(questions)
