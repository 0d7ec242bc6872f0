"""Translates between Kafka's ACLs and the cluster's rules (docs/design/security.md).

Only rules are stored. :func:`rule_of` gives the one rule for an ACL, and :func:`acls_of` gives that
ACL back. A rule that was added natively may be wider than any ACL, and is then shown as several.
Rules about tables have no ACL.
"""

from dataclasses import dataclass
from enum import IntEnum
from typing import Final, Protocol

from quorumlog._shared.permissions import rules
from quorumlog._shared.permissions.rules import WILDCARD, Rule
from quorumlog.errors import InvalidArgument

ANY: Final = 1
"""In a filter, this number matches every resource type, pattern type, operation and permission."""


class Resource(IntEnum):
    """The types of Kafka's resources that exist here."""

    TOPIC = 2
    GROUP = 3
    CLUSTER = 4
    TRANSACTIONAL_ID = 5


class Pattern(IntEnum):
    """How the name in an ACL is meant. ``MATCH`` is for filters: all ACLs that apply to a name."""

    MATCH = 2
    LITERAL = 3
    PREFIXED = 4


class Operation(IntEnum):
    """An operation of Kafka's access control."""

    ALL = 2
    READ = 3
    WRITE = 4
    CREATE = 5
    DELETE = 6
    ALTER = 7
    DESCRIBE = 8
    CLUSTER_ACTION = 9
    DESCRIBE_CONFIGS = 10
    ALTER_CONFIGS = 11
    IDEMPOTENT_WRITE = 12


ALLOWS: Final = 3
"""The permission type of an ACL that allows."""
_EFFECTS: Final = {2: rules.DENY, ALLOWS: rules.ALLOW}
_PERMISSION_TYPES: Final = {effect: number for number, effect in _EFFECTS.items()}

_KINDS: Final[dict[int, str]] = {
    Resource.TOPIC: rules.TOPIC,
    Resource.GROUP: rules.GROUP,
    Resource.CLUSTER: rules.CLUSTER,
    Resource.TRANSACTIONAL_ID: rules.TRANSACTIONAL_ID,
}

_OPERATIONS: Final[dict[int, dict[Operation, str]]] = {
    Resource.TOPIC: {
        Operation.ALL: rules.ALL,
        Operation.READ: rules.READ,
        Operation.WRITE: rules.WRITE,
        Operation.CREATE: rules.CREATE,
        Operation.DELETE: rules.DELETE,
        Operation.ALTER: rules.ALTER,
        Operation.DESCRIBE: rules.DESCRIBE,
        Operation.DESCRIBE_CONFIGS: rules.DESCRIBE_CONFIGS,
        Operation.ALTER_CONFIGS: rules.ALTER_CONFIGS,
    },
    Resource.GROUP: {
        Operation.ALL: rules.ALL,
        Operation.READ: rules.CONSUME,
        Operation.DELETE: rules.MANAGE,
        Operation.DESCRIBE: rules.READ,
    },
    Resource.CLUSTER: {
        Operation.ALL: rules.ALL,
        Operation.CREATE: rules.CREATE_TOPICS,
        Operation.ALTER: rules.GRANT,
        Operation.DESCRIBE: rules.DESCRIBE,
        Operation.CLUSTER_ACTION: rules.MANAGE,
        Operation.DESCRIBE_CONFIGS: rules.DESCRIBE_CONFIGS,
        Operation.ALTER_CONFIGS: rules.ALTER_CONFIGS,
        Operation.IDEMPOTENT_WRITE: rules.IDEMPOTENT_WRITE,
    },
    Resource.TRANSACTIONAL_ID: {
        Operation.ALL: rules.ALL,
        Operation.WRITE: rules.WRITE,
        Operation.DESCRIBE: rules.DESCRIBE,
    },
}
"""The operation of the rule for each ACL."""

_SHOWN_AS: Final[dict[tuple[int, str], tuple[Operation, ...]]] = {
    **{
        (resource, own): (operation,)
        for resource, operations in _OPERATIONS.items()
        for operation, own in operations.items()
    },
    (Resource.TOPIC, rules.MANAGE): (Operation.DELETE, Operation.ALTER, Operation.ALTER_CONFIGS),
    # These are less than an ACL. A list must not hide what a principal may do.
    (Resource.GROUP, rules.WRITE): (Operation.READ,),
    (Resource.GROUP, rules.CREATE): (Operation.READ,),
    (Resource.GROUP, rules.DESCRIBE): (Operation.DESCRIBE,),
}
"""The operations of the ACLs for each rule."""

_CLUSTER_NAME: Final = "kafka-cluster"
_USER: Final = "User:"
_ANONYMOUS: Final = "ANONYMOUS"


@dataclass(frozen=True, slots=True, order=True)
class Acl:
    """An ACL, with the names and numbers that requests have."""

    resource_type: int
    resource_name: str
    pattern_type: int
    principal: str
    host: str
    operation: int
    permission_type: int


class Filter(Protocol):
    """The filter in DescribeAcls and DeleteAcls. None and ``ANY`` match everything."""

    resource_type_filter: int
    resource_name_filter: str | None
    pattern_type_filter: int
    principal_filter: str | None
    host_filter: str | None
    operation: int
    permission_type: int


def rule_of(acl: Acl) -> Rule:
    """Raises InvalidArgument if no rule means the same as ``acl``."""
    if acl.host != WILDCARD:
        raise InvalidArgument(
            f"a rule applies to all hosts, so the host must be *, not {acl.host!r:.80}"
        )
    if acl.resource_type not in _KINDS:
        raise InvalidArgument(
            "an ACL must be for a topic, a group, a transactional id or the cluster"
        )
    if acl.permission_type not in _EFFECTS:
        raise InvalidArgument("the permission type must be ALLOW or DENY")
    operations = _OPERATIONS[acl.resource_type]
    if acl.operation not in operations:
        raise InvalidArgument(
            f"an operation on a {_KINDS[acl.resource_type]} must be one of "
            + ", ".join(operation.name for operation in operations)
        )
    operation = operations[Operation(acl.operation)]
    return Rule(_principal(acl), operation, _resource(acl), _EFFECTS[acl.permission_type])


def _principal(acl: Acl) -> str:
    if not acl.principal.startswith(_USER):
        raise InvalidArgument(f"a principal must be User:NAME, not {acl.principal!r:.150}")
    name = acl.principal.removeprefix(_USER)
    if name == _ANONYMOUS:
        return rules.ANONYMOUS
    if name != WILDCARD:
        # In Kafka, `User:anonymous` is an ordinary user. Its rule would be for every stranger.
        rules.check_principal(name)
    return name


def _resource(acl: Acl) -> str:
    kind, name = _KINDS[acl.resource_type], acl.resource_name
    if acl.pattern_type not in (Pattern.LITERAL, Pattern.PREFIXED):
        raise InvalidArgument("the pattern type must be LITERAL or PREFIXED")
    if not name:
        raise InvalidArgument("the name of a resource must not be empty: use * for all")
    if kind == rules.CLUSTER:
        if (name, acl.pattern_type) != (_CLUSTER_NAME, Pattern.LITERAL):
            raise InvalidArgument(f"the cluster must have the literal name {_CLUSTER_NAME}")
        return rules.CLUSTER
    if acl.pattern_type == Pattern.PREFIXED:
        return rules.resource_of(kind, name) + WILDCARD
    return f"{kind}:{WILDCARD}" if name == WILDCARD else rules.resource_of(kind, name)


def acls_of(rule: Rule) -> list[Acl]:
    """Return the ACLs as which ``rule`` is shown."""
    principal = _USER + (_ANONYMOUS if rule.principal == rules.ANONYMOUS else rule.principal)
    permission_type = _PERMISSION_TYPES[rule.effect]
    acls = []
    for resource_type, kind in _KINDS.items():
        if rule.resource.partition(":")[0] not in (kind, WILDCARD):
            continue
        name, pattern_type = _pattern(kind, rule.resource)
        acls += [
            Acl(resource_type, name, pattern_type, principal, WILDCARD, operation, permission_type)
            for operation in _SHOWN_AS.get((resource_type, rule.operation), ())
        ]
    return acls


def _pattern(kind: str, resource: str) -> tuple[str, Pattern]:
    """Return Kafka's name and pattern type for the resource of a rule."""
    if kind == rules.CLUSTER:
        return _CLUSTER_NAME, Pattern.LITERAL
    name = rules.name_in(resource)
    if not name:
        return WILDCARD, Pattern.LITERAL
    return name, Pattern.PREFIXED if resource.endswith(WILDCARD) else Pattern.LITERAL


def matches(wanted: Filter, acl: Acl) -> bool:
    return (
        wanted.resource_type_filter in (ANY, acl.resource_type)
        and wanted.principal_filter in (None, acl.principal)
        and wanted.host_filter in (None, acl.host)
        and wanted.operation in (ANY, acl.operation)
        and wanted.permission_type in (ANY, acl.permission_type)
        and _matches_name(wanted, acl)
    )


def _matches_name(wanted: Filter, acl: Acl) -> bool:
    name = wanted.resource_name_filter
    if wanted.pattern_type_filter != Pattern.MATCH:
        has_type = wanted.pattern_type_filter in (ANY, acl.pattern_type)
        return has_type and name in (None, acl.resource_name)
    if name is None:
        return True
    if acl.pattern_type == Pattern.PREFIXED:
        return name.startswith(acl.resource_name)
    return acl.resource_name in (name, WILDCARD)
