"""Rules, and the principals, operations and resources that they name."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from quorumlog.errors import InvalidArgument
from quorumlog.protocol.names import MAX_NAME_CHARACTERS, dead_letter_topic

DESCRIBE: Final = "describe"
READ: Final = "read"
WRITE: Final = "write"
CREATE: Final = "create"
MANAGE: Final = "manage"
GRANT: Final = "grant"
ALL: Final = "all"

# The operations that only Kafka's ACLs need. With them, each ACL is one rule.
DELETE: Final = "delete"
ALTER: Final = "alter"
ALTER_CONFIGS: Final = "alter-configs"
DESCRIBE_CONFIGS: Final = "describe-configs"
CONSUME: Final = "consume"
CREATE_TOPICS: Final = "create-topics"
IDEMPOTENT_WRITE: Final = "idempotent-write"

PARTS_OF_MANAGE: Final = (DELETE, ALTER, ALTER_CONFIGS)
_INCLUDED: Final[Mapping[str, tuple[str, ...]]] = {
    MANAGE: PARTS_OF_MANAGE,
    CONSUME: (READ, WRITE, CREATE),
    CREATE_TOPICS: (CREATE,),
}
"""The other operations that a rule with an operation allows or denies."""

TOPIC: Final = "topic"
GROUP: Final = "group"
TABLE: Final = "table"
TRANSACTIONAL_ID: Final = "transactional-id"
CLUSTER: Final = "cluster"

_ON_DATA: Final = (DESCRIBE, READ, WRITE, CREATE, MANAGE)
OPERATIONS: Final[Mapping[str, tuple[str, ...]]] = {
    TOPIC: _ON_DATA,
    GROUP: _ON_DATA,
    TABLE: _ON_DATA,
    TRANSACTIONAL_ID: (DESCRIBE, WRITE),
    CLUSTER: (DESCRIBE, MANAGE, GRANT),
}
"""By the kind of a resource."""
ACL_OPERATIONS: Final[Mapping[str, tuple[str, ...]]] = {
    TOPIC: (*PARTS_OF_MANAGE, DESCRIBE_CONFIGS),
    GROUP: (CONSUME,),
    CLUSTER: (ALTER_CONFIGS, DESCRIBE_CONFIGS, CREATE_TOPICS, IDEMPOTENT_WRITE),
}
"""The further operations that a rule can have from feature level 0.4 on."""

ALLOW: Final = "allow"
DENY: Final = "deny"

WILDCARD: Final = "*"
ANONYMOUS: Final = "anonymous"
"""The principal of a caller without a token or a certificate."""
NODE: Final = "node"
"""The principal of the nodes. No rule applies to it."""

_MAX_PRINCIPAL_CHARACTERS: Final = 128
_NAME: Final = re.compile(r"[^*\x00-\x1f\x7f-\x9f\u2028-\u202e\ud800-\udfff]+")
"""Not ``isprintable``, which differs between releases of Python. All nodes must decide alike."""
_UNWRITABLE: Final = re.compile(r"[*\x00-\x1f\x7f-\x9f\u2028-\u202e]|\A | \Z")
"""The characters of a name that a resource has as an escape, such as ``*{2A}`` for ``*``."""
_ESCAPE: Final = re.compile(r"\*\{([0189][0-9A-F]|20|2A|7F|202[89A-E])\}")
"""Earlier releases allow no ``*`` inside a name, so none of their rules gets another meaning."""
_DECIDING_CHARACTERS: Final = MAX_NAME_CHARACTERS + 1
_LONGEST_ESCAPE: Final = len("*{2028}")


@dataclass(frozen=True, slots=True, order=True)
class Rule:
    """Allows or denies a principal an operation on a resource. A rule that denies always wins. Pass
    rules to ``add`` and ``remove`` of ``client.permissions``.

    Attributes:
        principal: a name, ``anonymous``, or ``*`` for all. ``*`` includes ``anonymous`` only in a
            rule that denies.
        operation: describe, read, write, create, manage, grant, ``all``, or one of those that
            Kafka's ACLs add.
        resource: ``topic:NAME``, ``group:NAME``, ``table:NAME``, ``transactional-id:NAME``,
            ``cluster``, or ``*`` for all. A name that ends with ``*`` is a prefix. ``*{2A}`` in a
            name is the character ``*``.
        effect: ``allow`` or ``deny``.

    Raises:
        InvalidArgument: one of these is invalid.
    """

    principal: str
    operation: str
    resource: str
    effect: str = ALLOW

    def __post_init__(self) -> None:
        if self.principal not in (WILDCARD, ANONYMOUS):
            check_principal(self.principal)
        if self.effect not in (ALLOW, DENY):
            raise InvalidArgument(f"the effect must be allow or deny, not {self.effect!r:.80}")
        operations: tuple[str, ...] = (*_ON_DATA, GRANT)
        if self.resource != WILDCARD:
            kind = _kind_of(self.resource, may_be_prefix=True)
            operations = OPERATIONS[kind]
            if self.operation in ACL_OPERATIONS.get(kind, ()):
                operations = ACL_OPERATIONS[kind]
        _check_operation(self.operation, self.resource, (*operations, ALL))
        if (self.effect, self.operation) == (DENY, DESCRIBE_CONFIGS):
            raise InvalidArgument(
                "describe-configs cannot be denied, because describe shows the settings too: deny "
                "describe"
            )

    def __str__(self) -> str:
        return f"{self.effect} {self.principal} {self.operation} {self.resource}"

    @staticmethod
    def producer(principal: str, topic: str) -> "list[Rule]":
        """Return the rules for appending to ``topic``, which may be a prefix with ``*``."""
        return [Rule(principal, WRITE, f"{TOPIC}:{topic}")]

    @staticmethod
    def consumer(principal: str, topic: str, group: str | None = None) -> "list[Rule]":
        """Return the rules for reading ``topic``, also in the consumer group or with the checkpoint
        ``group``. Both may be prefixes with ``*``."""
        rules = [Rule(principal, READ, f"{TOPIC}:{topic}")]
        if group is not None:
            rules += [Rule(principal, each, f"{GROUP}:{group}") for each in (READ, WRITE, CREATE)]
        return rules

    @staticmethod
    def worker(principal: str, topic: str, group: str) -> "list[Rule]":
        """Return the rules for working on ``topic`` in the queue ``group``."""
        if WILDCARD in f"{topic}{group}":
            raise InvalidArgument(
                "the topic and the group of a worker must be names, not prefixes, because they "
                "name its dead-letter topic"
            )
        dead_letters = f"{TOPIC}:{dead_letter_topic(topic, group)}"
        own = [Rule(principal, each, dead_letters) for each in (READ, CREATE)]
        return Rule.consumer(principal, topic, group) + own

    @staticmethod
    def operator(principal: str) -> "list[Rule]":
        """Return the rule that allows everything."""
        return [Rule(principal, ALL, WILDCARD)]


def covers(rule: Rule, operation: str) -> bool:
    """Whether ``rule`` allows or denies ``operation``."""
    if rule.operation in (operation, ALL) or operation in _INCLUDED.get(rule.operation, ()):
        return True
    # Otherwise a caller that may not delete a topic could still purge it.
    return rule.effect == DENY and operation == MANAGE and rule.operation in PARTS_OF_MANAGE


def is_of_release_0_4(operation: str, resource: str) -> bool:
    """Whether earlier releases take a rule with these for invalid."""
    kind = resource.partition(":")[0]
    has_escape = _ESCAPE.search(resource) is not None
    return kind == TRANSACTIONAL_ID or operation in ACL_OPERATIONS.get(kind, ()) or has_escape


def resource_of(kind: str, name: str) -> str:
    """Return the resource for ``name``, which may be any text: ``group:a*{2A}b`` for ``a*b``."""
    return f"{kind}:{_UNWRITABLE.sub(_escape, name)}"


def question_about(kind: str, name: str) -> str:
    """As :func:`resource_of`, but short enough for a question. No rule tells the two apart."""
    return resource_of(kind, name[:_DECIDING_CHARACTERS])


def name_in(resource: str) -> str:
    """Return the name or the prefix in ``resource``, without escapes and without the ``*``."""
    return _ESCAPE.sub(_unescape, resource.partition(":")[2].removesuffix(WILDCARD))


def canonical(resource: str) -> str:
    """Return ``resource`` with one spelling for each character, so that a prefix of a name gives a
    prefix of its resource. Only the space has two."""
    return resource.replace("*{20}", " ")


def _escape(character: re.Match[str]) -> str:
    return f"*{{{ord(character[0]):02X}}}"


def _unescape(escape: re.Match[str]) -> str:
    return chr(int(escape[1], 16))


def check_principal(name: str) -> None:
    """Raise InvalidArgument unless a token or a certificate can have the principal ``name``."""
    if name in (NODE, ANONYMOUS):
        raise InvalidArgument(f"the principal {name!r} is reserved: use another name")
    if not _is_name(name, _MAX_PRINCIPAL_CHARACTERS):
        raise InvalidArgument(
            f"a principal must have 1 to {_MAX_PRINCIPAL_CHARACTERS} printable characters other "
            f"than *, not {name!r:.150}"
        )


def check_question(operation: str, resource: str) -> None:
    """Raise InvalidArgument unless ``resource`` is a single one, and has ``operation``."""
    kind = _kind_of(resource, may_be_prefix=False)
    if not (kind == TOPIC and operation in PARTS_OF_MANAGE):
        _check_operation(operation, resource, OPERATIONS[kind])


def _kind_of(resource: str, *, may_be_prefix: bool) -> str:
    if resource == CLUSTER:
        return CLUSTER
    kind, _, name = resource.partition(":") if isinstance(resource, str) else ("", "", "")
    if may_be_prefix and name.endswith(WILDCARD):
        name = name[:-1] or "any"
    has_names = kind in OPERATIONS and kind != CLUSTER
    is_valid = _is_escaped_name(name, MAX_NAME_CHARACTERS)
    if kind == GROUP and not may_be_prefix:
        # Kafka's clients choose ids that only a prefix can name: long ones, and the empty one.
        is_valid = not name or _is_escaped_name(name, _DECIDING_CHARACTERS * _LONGEST_ESCAPE)
    if not has_names or not is_valid:
        prefixes = ", with * only at the end" if may_be_prefix else ", without *"
        raise InvalidArgument(
            f"a resource must be topic:NAME, group:NAME, table:NAME, transactional-id:NAME or "
            f"cluster{prefixes}, not {resource!r:.300}"
        )
    return kind


def _check_operation(operation: str, resource: str, operations: tuple[str, ...]) -> None:
    if operation not in operations:
        raise InvalidArgument(
            f"an operation on {resource} must be {', '.join(operations[:-1])} or "
            f"{operations[-1]}, not {operation!r:.80}"
        )


def _is_escaped_name(name: str, max_characters: int) -> bool:
    return len(name) <= max_characters and _is_name(_ESCAPE.sub("_", name), max_characters)


def _is_name(name: str, max_characters: int) -> bool:
    return (
        isinstance(name, str)
        and len(name) <= max_characters
        and name == name.strip(" ")
        and _NAME.fullmatch(name) is not None
    )
