"""DeleteAcls: removes the rules that match any of its filters, and lists their ACLs by filter.

``kafka-acls --remove``, Terraform and consoles send it. A rule that is shown as several ACLs is
removed only if the request matches them all. Otherwise those that it matches get an error.

Nobody may gain by a request more than it says. So if an ACL that allows has to stay, the denials
stay too. And a denial on ``*`` stays while it limits a rule on tables, which no ACL shows.
"""

from dataclasses import asdict
from typing import Final

from quorumlog._base.quoting import shell_words
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions.policy import Policy
from quorumlog._shared.permissions.rules import ALL, DENY, DESCRIBE, TABLE, WILDCARD, Rule
from quorumlog.errors import InvalidArgument, QuorumlogError
from quorumlog.server.kafka.acls import Acl, matches
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.groups.calls import check_count
from quorumlog.server.kafka.permission_calls import (
    acls_by_rule,
    change_rules,
    enforced_policy,
    failure,
)
from quorumlog.server.kafka.topic_changes import Outcome
from quorumlog.server.kafka.wire.messages.delete_acls import (
    DeleteAclsFilter,
    DeleteAclsFilterResult,
    DeleteAclsMatchingAcl,
    DeleteAclsRequest,
    DeleteAclsResponse,
)

_MAX_FILTERS: Final = 1000
_MAX_MATCHES: Final = 100_000
"""Of all filters together. This bounds the size of the response."""
_KEPT: Final = (
    "this denial stays, because an ACL that allows cannot be removed by the same request: follow "
    "the advice in that ACL's error, and send the request again"
)


async def _handle(call: Call, request: DeleteAclsRequest) -> DeleteAclsResponse:
    try:
        policy = await enforced_policy(call)
        shown = await acls_by_rule(call, policy)
        by_filter = await _matching(call, request.filters, shown)
    except QuorumlogError as error:
        code, message = failure(call, error)
        refused = DeleteAclsFilterResult(error_code=code, error_message=message)
        return DeleteAclsResponse(filter_results=[refused] * len(request.filters))
    failures = await _remove(call, policy, shown, {acl for acls in by_filter for acl in acls})
    results = []
    for acls in by_filter:
        matching = []
        for acl in acls:
            await defer_if_long(Work.REQUEST)
            code, message = failures.get(acl, Outcome())
            matching.append(
                DeleteAclsMatchingAcl(error_code=code, error_message=message, **asdict(acl))
            )
        results.append(DeleteAclsFilterResult(error_message=None, matching_acls=matching))
    return DeleteAclsResponse(filter_results=results)


async def _matching(
    call: Call, filters: list[DeleteAclsFilter], shown: dict[Rule, list[Acl]]
) -> list[list[Acl]]:
    """Return the ACLs that each filter matches."""
    check_count(len(filters), _MAX_FILTERS, "filters")
    existing = sorted({acl for acls in shown.values() for acl in acls})
    by_filter = []
    for wanted in filters:
        await defer_if_long(Work.REQUEST)
        by_filter.append([acl for acl in existing if matches(wanted, acl)])
        check_count(sum(map(len, by_filter)), _MAX_MATCHES, "ACLs with its filters")
    return by_filter


async def _remove(
    call: Call, policy: Policy, shown: dict[Rule, list[Acl]], matched: set[Acl]
) -> dict[Acl, Outcome]:
    """Remove the rules of the ``matched`` ACLs. Returns the errors of the ACLs that remain."""
    outcomes: dict[Rule, Outcome] = {}
    whole = set()
    for rule, acls in shown.items():
        if matched.issuperset(acls):
            whole.add(rule)
        elif not matched.isdisjoint(acls):
            outcomes[rule] = failure(call, _is_part_of(rule))
    keeps_permission = any(rule.effect != DENY for rule in outcomes)
    on_tables = [rule for rule in policy.rules - whole if _allows_on_tables(rule)]
    for denial in [rule for rule in whole if rule.effect == DENY]:
        await defer_if_long(Work.REQUEST)
        if keeps_permission:
            outcomes[denial] = failure(call, InvalidArgument(_KEPT))
        elif denial.resource == WILDCARD and any(_limits(denial, rule) for rule in on_tables):
            outcomes[denial] = failure(call, _is_part_of(denial))
    # Those that deny come last, so that a request that fails halfway allows nothing new.
    removed = sorted(whole - outcomes.keys(), key=lambda rule: (rule.effect == DENY, rule))
    outcomes |= await change_rules(call, call.client.permissions.remove, removed)
    return {
        acl: outcome for rule, outcome in outcomes.items() if outcome.code for acl in shown[rule]
    }


def _allows_on_tables(rule: Rule) -> bool:
    return rule.effect != DENY and rule.resource.startswith(f"{TABLE}:")


def _limits(denial: Rule, rule: Rule) -> bool:
    """Whether ``denial``, which is on all resources, takes something from ``rule``."""
    principals = {denial.principal, rule.principal}
    is_for_same = len(principals) == 1 or WILDCARD in principals
    operations = {denial.operation, rule.operation}
    # Each operation implies `describe`.
    return is_for_same and (
        len(operations) == 1 or ALL in operations or denial.operation == DESCRIBE
    )


def _is_part_of(rule: Rule) -> InvalidArgument:
    flags = ["--deny"] if rule.effect == DENY else []
    words = [*flags, "--", rule.principal, rule.operation, rule.resource]
    return InvalidArgument(
        f"this ACL is only a part of the rule `{rule}`: remove that with `quorumlog permissions "
        f"remove {shell_words(words)}`"
    )


API: Final = Api(DeleteAclsRequest, CHECKED, _handle)
