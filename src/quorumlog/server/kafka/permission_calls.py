"""The steps that Kafka's requests about ACLs and SCRAM credentials share.

They read this node's copy of the rules and tokens, and change them through the native calls with
the caller's permissions. So the same limits, guards and audit log apply.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions.policy import Policy
from quorumlog._shared.permissions.rules import CLUSTER, DESCRIBE, GRANT, Rule
from quorumlog.errors import NotFound, PermissionDenied, QuorumlogError
from quorumlog.server.access.denials import UNDENIED
from quorumlog.server.admin.metadata_commands import apply_command
from quorumlog.server.kafka.acls import Acl, acls_of
from quorumlog.server.kafka.call import Call
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.topic_changes import Outcome, outcome_of
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.metadata.commands import BARRIER
from quorumlog.server.metadata.permissions import MAX_PER_COMMAND

SCRAM_MECHANISMS: Final = {1: "SCRAM-SHA-256", 2: "SCRAM-SHA-512"}
"""By their numbers in requests."""


DESCRIBING: Final = (DESCRIBE, UNDENIED, CLUSTER)
"""Kafka's listings require Describe on the cluster, so a denial of it refuses them here too."""


async def current_policy(call: Call) -> Policy:
    """Return the rules and tokens with all changes so far, if the caller may see and change them.

    A deletion that looked at an older copy could miss a rule, and still report success."""
    call.check((GRANT, CLUSTER, ""))
    await apply_command(call.node.broker, BARRIER)
    return call.node.broker.metadata.policy


async def enforced_policy(call: Call) -> Policy:
    """As :func:`current_policy`. While permissions are off, it refuses as Kafka does without an
    authorizer, so that no tool shows ACLs that have no effect."""
    policy = await current_policy(call)
    if not policy.is_on:
        raise Refusal(
            Code.SECURITY_DISABLED, "permissions are off: run `quorumlog permissions enable`"
        )
    return policy


async def acls_by_rule(call: Call, policy: Policy) -> dict[Rule, list[Acl]]:
    """Return the rules that Kafka's clients see."""
    shown = {}
    for rule in policy.rules:
        await defer_if_long(Work.REQUEST)
        if acls := acls_of(rule):
            shown[rule] = acls
    return shown


async def change_rules(
    call: Call, change: Callable[..., Awaitable[None]], rules: Sequence[Rule]
) -> dict[Rule, Outcome]:
    """Call ``change`` with as many ``rules`` at a time as a command takes, in their order. After an
    error, the others are not tried, and get that error."""
    outcomes = dict.fromkeys(rules, Outcome())
    for first in range(0, len(rules), MAX_PER_COMMAND):
        try:
            await change(*rules[first : first + MAX_PER_COMMAND])
        except QuorumlogError as error:
            return outcomes | dict.fromkeys(rules[first:], failure(call, error))
    return outcomes


def failure(call: Call, error: QuorumlogError) -> Outcome:
    """Count ``error``, and return its code and message."""
    return outcome_of(call, as_refusal(error))


def as_refusal(error: QuorumlogError) -> QuorumlogError:
    """Give ``error`` the code that it has in these requests, if that differs from a topic's."""
    if isinstance(error, PermissionDenied) and not error._is_lost_login:
        return Refusal(Code.CLUSTER_AUTHORIZATION_FAILED, str(error))
    if isinstance(error, NotFound):
        return Refusal(Code.RESOURCE_NOT_FOUND, str(error))
    return error
