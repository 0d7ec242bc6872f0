"""DescribeAcls: lists the rules that match a filter, as ACLs.

``kafka-acls --list``, Terraform and consoles send it. ``acls.py`` has the translation.
"""

from itertools import groupby
from operator import attrgetter
from typing import Final

from quorumlog.errors import QuorumlogError
from quorumlog.server.kafka.acls import Acl, matches
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.permission_calls import (
    DESCRIBING,
    acls_by_rule,
    enforced_policy,
    failure,
)
from quorumlog.server.kafka.wire.messages.describe_acls import (
    AclDescription,
    DescribeAclsRequest,
    DescribeAclsResource,
    DescribeAclsResponse,
)

_PATTERN: Final = attrgetter("resource_type", "resource_name", "pattern_type")


async def _handle(call: Call, request: DescribeAclsRequest) -> DescribeAclsResponse:
    try:
        call.check(DESCRIBING)
        shown = await acls_by_rule(call, await enforced_policy(call))
    except QuorumlogError as error:
        code, message = failure(call, error)
        return DescribeAclsResponse(error_code=code, error_message=message)
    # A set, because two rules can be shown as the same ACL.
    found = {acl for acls in shown.values() for acl in acls if matches(request, acl)}
    resources = [
        DescribeAclsResource(
            resource_type=resource_type,
            resource_name=name,
            pattern_type=pattern_type,
            acls=[_description(acl) for acl in acls],
        )
        for (resource_type, name, pattern_type), acls in groupby(sorted(found), _PATTERN)
    ]
    return DescribeAclsResponse(error_message=None, resources=resources)


def _description(acl: Acl) -> AclDescription:
    return AclDescription(
        principal=acl.principal,
        host=acl.host,
        operation=acl.operation,
        permission_type=acl.permission_type,
    )


API: Final = Api(DescribeAclsRequest, CHECKED, _handle)
