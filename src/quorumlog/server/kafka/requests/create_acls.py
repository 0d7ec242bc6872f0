"""CreateAcls: adds one rule for each ACL, each with its own error code in the response.

``kafka-acls --add``, Terraform and consoles send it. ``acls.py`` has the translation, and refuses
what no rule can express. An ACL that exists is no error.

A refused denial must not leave anybody with more than the request means. So no ACL of that request
allows anything new. And a denial for one user at one host is stored for all hosts, because the ACL
that it limits may come in another request. It still gets an error, which says so.
"""

from contextlib import suppress
from dataclasses import replace
from typing import Final

from quorumlog._base.quoting import shell_words
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions.rules import DENY, WILDCARD, Rule
from quorumlog.errors import InvalidArgument, QuorumlogError
from quorumlog.server.kafka.acls import ALLOWS, Acl, rule_of
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.groups.calls import check_count
from quorumlog.server.kafka.permission_calls import change_rules, enforced_policy, failure
from quorumlog.server.kafka.topic_changes import Outcome
from quorumlog.server.kafka.wire.messages.create_acls import (
    AclCreation,
    AclCreationResult,
    CreateAclsRequest,
    CreateAclsResponse,
)
from quorumlog.server.metadata.permissions import MAX_RULES

_WITHHELD: Final = (
    "this ACL was not stored, because a denial in the same request was refused: correct that "
    "denial, and send both again"
)


async def _handle(call: Call, request: CreateAclsRequest) -> CreateAclsResponse:
    try:
        policy = await enforced_policy(call)
        check_count(len(request.creations), MAX_RULES, "ACLs")
    except QuorumlogError as error:
        refused = _result(failure(call, error))
        return CreateAclsResponse(results=[refused] * len(request.creations))
    acls = list(map(_acl, request.creations))
    rules: dict[Acl, Rule] = {}
    errors: dict[Acl, Outcome] = {}
    for acl in acls:
        await defer_if_long(Work.REQUEST)
        try:
            rules[acl] = rule_of(acl)
        except InvalidArgument as error:
            wider = _for_all_hosts(acl)
            errors[acl] = failure(call, error if wider is None else _was_widened(wider))
            if wider is not None:
                rules[acl] = wider
    if any(acl.permission_type != ALLOWS and acl not in rules for acl in errors):
        for acl, rule in list(rules.items()):
            if rule.effect != DENY and rule not in policy.rules:
                errors[acl] = failure(call, InvalidArgument(_WITHHELD))
                del rules[acl]
    # Those that deny come first, so that a request that fails halfway allows no more than it says.
    ordered = sorted(set(rules.values()), key=lambda rule: (rule.effect != DENY, rule))
    added = await change_rules(call, call.client.permissions.add, ordered)
    errors |= {acl: added[rule] for acl, rule in rules.items() if added[rule].code}
    return CreateAclsResponse(results=[_result(errors.get(acl, Outcome())) for acl in acls])


def _acl(creation: AclCreation) -> Acl:
    return Acl(
        creation.resource_type,
        creation.resource_name,
        creation.resource_pattern_type,
        creation.principal,
        creation.host,
        creation.operation,
        creation.permission_type,
    )


def _for_all_hosts(acl: Acl) -> Rule | None:
    """Return the rule that stands in for a denial whose only fault is its host. A denial for all
    users has none, because it would stop every client."""
    with suppress(InvalidArgument):
        rule = rule_of(replace(acl, host=WILDCARD))
        if rule.effect == DENY and rule.principal != WILDCARD:
            return rule
    return None


def _was_widened(rule: Rule) -> InvalidArgument:
    words = [rule.principal, rule.operation, rule.resource]
    return InvalidArgument(
        "a rule applies to all hosts, so this denial was stored with the host *. To undo that, run "
        f"`quorumlog permissions remove --deny -- {shell_words(words)}`"
    )


def _result(outcome: Outcome) -> AclCreationResult:
    return AclCreationResult(error_code=outcome.code, error_message=outcome.message)


API: Final = Api(CreateAclsRequest, CHECKED, _handle)
