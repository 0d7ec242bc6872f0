"""Decides the needs of a call by the rules, and by what the names mean in the metadata.

A *need* is one permission that a request requires: an operation, a kind and a name, as
``call_rules.py`` takes them from a request. A rule names a *resource*, such as ``topic:orders`` or
``group:billing``. This module translates the first into the second. The ``Gate`` calls it, and
remembers the results.
"""

from quorumlog._shared.permissions.rules import (
    ALL,
    ALLOW,
    ANONYMOUS,
    CLUSTER,
    CREATE,
    DELETE,
    DESCRIBE,
    GROUP,
    MANAGE,
    PARTS_OF_MANAGE,
    READ,
    TABLE,
    TOPIC,
    TRANSACTIONAL_ID,
    WRITE,
    Rule,
    resource_of,
)
from quorumlog.errors import PermissionDenied, Unauthenticated, UnknownTopic
from quorumlog.protocol.names import (
    IDS_TABLE,
    KAFKA_TRANSACTIONS,
    SHARED_GROUPS,
    group_of_table,
)
from quorumlog.server.access.call_rules import MISSING_TOPIC, NODES_KEY, SOME_TOPIC, STORED, Need
from quorumlog.server.access.denials import EVENTS, OFFSETS, UNDENIED
from quorumlog.server.metadata.state import MetadataState

HOW_TO_AUTHENTICATE = (
    "pass a token (QUORUMLOG_TOKEN, `token=` in Python, or the header `Authorization: Bearer`)"
)

_HAS_OTHER_DATA = (
    "it has what transactions write to other topics and tables, so it needs `read` on `*`: read "
    "its keys with `client.table` or `quorumlog kv`"
)


def check_need(metadata: MetadataState, principal: str, need: Need) -> None:
    """Raise PermissionDenied unless the rules give ``principal`` what it needs.

    Raises:
        UnknownTopic: this node cannot tell whether the name is that of a topic or a table.
    """
    operation, kind, name = need
    policy = metadata.policy
    if kind in (EVENTS, OFFSETS, UNDENIED):
        _check_not_denied(metadata, principal, need)
        return
    if kind == NODES_KEY:
        raise _refusal(principal, operation, f"the keys {name}", "only nodes write them")
    if kind == SOME_TOPIC:
        if not policy.writes_some_topic(principal):
            raise _refusal(principal, operation, "any topic", "no rule allows it")
        return
    if name == SHARED_GROUPS and _means_shared_table(metadata, kind):
        _check_shared_table(metadata, principal, operation)
        return
    if name == KAFKA_TRANSACTIONS and kind in (STORED, TABLE, TOPIC) and operation != DESCRIBE:
        # Otherwise a rule about tables would bypass those about transactional ids.
        check_permission(metadata, principal, MANAGE, CLUSTER)
        return
    if operation in PARTS_OF_MANAGE:
        if _allows_part(metadata, principal, need):
            return
        operation = MANAGE
    if kind == MISSING_TOPIC and metadata.has_topic(name):
        return
    if kind == STORED and metadata.has_topic(name):
        kind = TABLE if metadata.topic(name).config.table else TOPIC
        if (operation, kind) == (READ, TABLE) and not policy.reads_all_data(principal):
            check_permission(metadata, principal, *permission_of(operation, kind, name))
            raise _refusal(principal, operation, f"the log of {name}", _HAS_OTHER_DATA)
    elif kind == STORED and operation in (DESCRIBE, MANAGE):
        allowed = [
            policy.allows(principal, *permission_of(operation, each, name))
            for each in (TOPIC, TABLE)
        ]
        if operation == MANAGE and any(allowed) and not all(allowed):
            # The leader may know the name already, as that of the other kind.
            raise UnknownTopic(name)
        if any(allowed):
            return
        resource = permission_of(operation, TOPIC, name)[1]
        if resource == f"{TOPIC}:{name}" and not policy.deciding_rule(
            principal, operation, resource
        ):
            raise _refusal(
                principal, operation, resource, "no rule allows it for a topic or a table"
            )
    check_permission(metadata, principal, *permission_of(operation, kind, name))


def _check_not_denied(metadata: MetadataState, principal: str, need: Need) -> None:
    operation, kind, name = need
    policy = metadata.policy
    resource = name if kind == UNDENIED else resource_of(TOPIC, name)
    denials = policy.denials(principal, operation, resource)
    if kind == EVENTS:
        # A denial of `manage` is older than the operation `delete`, and keeps its meaning. In other
        # topics, a tombstone is a write, as in Kafka. The leader may know a topic that this node
        # does not.
        if metadata.has_topic(name) and not metadata.topic(name).config._can_hold_events:
            return
        denials = [rule for rule in denials if rule.operation in (DELETE, ALL)]
    elif kind == OFFSETS and not policy.allows(principal, DESCRIBE, resource):
        # A denial of `read` hides a topic too, unless another permission shows it.
        denials += policy.denials(principal, DESCRIBE, resource)
        denials += policy.denials(principal, READ, resource)
    if denials:
        raise _refusal(principal, operation, resource, _reason(denials[0]))


def _means_shared_table(metadata: MetadataState, kind: str) -> bool:
    """Earlier releases could give its name to a plain topic, which keeps its rules."""
    if kind in (STORED, TOPIC) and metadata.has_topic(SHARED_GROUPS):
        return metadata.topic(SHARED_GROUPS).config.table
    return kind in (STORED, TOPIC, TABLE)


def _check_shared_table(metadata: MetadataState, principal: str, operation: str) -> None:
    """The shared table has many groups, so no rule about tables opens it as a whole. Every client
    may find its leader."""
    if operation == READ and not metadata.policy.reads_all_data(principal):
        reason = "it has many groups, so it needs `read` on `*`: use `quorumlog group describe`"
        raise _refusal(principal, operation, f"{TABLE}:{SHARED_GROUPS}", reason)
    if operation in (READ, DESCRIBE):
        return
    check_permission(metadata, principal, MANAGE, CLUSTER)
    if operation in PARTS_OF_MANAGE:
        operation = MANAGE
    if not metadata.policy.allows_on_all(principal, operation, GROUP):
        reason = f"it has many groups, so it also needs `{operation}` on every group"
        raise _refusal(principal, operation, f"{TABLE}:{SHARED_GROUPS}", reason)


def _allows_part(metadata: MetadataState, principal: str, need: Need) -> bool:
    """Whether the rules allow a part of `manage`. Tables and groups have no such parts."""
    part, kind, name = need
    if kind == CLUSTER:
        return metadata.policy.allows(principal, part, CLUSTER)
    _, resource = permission_of(part, TOPIC, name)
    if resource != f"{TOPIC}:{name}" or not metadata.policy.allows(principal, part, resource):
        return False
    if metadata.has_topic(name):
        return not metadata.topic(name).config.table
    if not metadata.policy.allows(principal, MANAGE, f"{TABLE}:{name}"):
        # The leader may know the name already, as that of a table.
        raise UnknownTopic(name)
    return True


def check_permission(
    metadata: MetadataState, principal: str, operation: str, resource: str
) -> None:
    allowed, reason = decide(metadata, principal, operation, resource)
    if not allowed:
        raise _refusal(principal, operation, resource, reason)


def decide(
    metadata: MetadataState, principal: str, operation: str, resource: str
) -> tuple[bool, str]:
    """Return whether the rules allow this, and the reason."""
    rule = metadata.policy.deciding_rule(principal, operation, resource)
    if rule is None:
        return False, "no rule allows it"
    return rule.effect == ALLOW, _reason(rule)


def _reason(rule: Rule) -> str:
    return f"the rule `{rule}` {'allows' if rule.effect == ALLOW else 'denies'} it"


def permission_of(operation: str, kind: str, name: str) -> tuple[str, str]:
    """Return the operation and the resource, as rules name them. The tables that quorumlog keeps
    for a group or a topic belong to that, by whichever call they are reached. A part of
    `manage` gives `manage`, which is enough on every kind of resource."""
    if operation in PARTS_OF_MANAGE:
        operation = MANAGE
    if kind == CLUSTER:
        return operation, CLUSTER
    if kind in (GROUP, TRANSACTIONAL_ID):
        return operation, resource_of(kind, name)
    if (group := group_of_table(name)) is not None:
        return operation, resource_of(GROUP, group)
    if name.startswith(IDS_TABLE):
        operation = WRITE if operation in (READ, CREATE) else operation
        return operation, f"{TOPIC}:{name.removeprefix(IDS_TABLE)}"
    return operation, f"{TABLE if kind == TABLE else TOPIC}:{name}"


def _refusal(principal: str, operation: str, resource: str, reason: str) -> PermissionDenied:
    # The name comes from a request, and may be as long as a message.
    shown = resource[:300] if resource[:300].isprintable() else ascii(resource[:300])
    text = f"{principal} may not {operation} {shown}, because {reason}"
    if principal == ANONYMOUS:
        return Unauthenticated(f"{text}: {HOW_TO_AUTHENTICATE}", principal, operation, shown)
    return PermissionDenied(text, principal, operation, shown)
