"""All tokens and rules of a cluster, and what they allow."""

from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Final

from quorumlog._shared.permissions.rules import (
    ACL_OPERATIONS,
    ALL,
    ALLOW,
    ANONYMOUS,
    CLUSTER,
    CREATE_TOPICS,
    DENY,
    DESCRIBE,
    GRANT,
    GROUP,
    IDEMPOTENT_WRITE,
    OPERATIONS,
    READ,
    TABLE,
    TOPIC,
    WILDCARD,
    WRITE,
    Rule,
    canonical,
    covers,
)
from quorumlog._shared.permissions.subjects import SubjectRule
from quorumlog._shared.permissions.tokens import Token

if TYPE_CHECKING:
    # A node without passwords does not load this module.
    from quorumlog._shared.permissions.passwords import Shape, Verifier

_SHOW_NOTHING: Final = (IDEMPOTENT_WRITE, CREATE_TOPICS)
"""Kafka's producers often have these, which would otherwise show them every topic."""


@dataclass(frozen=True)
class Policy:
    """A change gives a new object. The methods decide as if permissions were on.

    Attributes:
        tokens: by the digest of their secret.
        verifiers: of the tokens that are passwords, by the name of the token.
        decoy_key: the secret for the salts of unknown users. Empty until the first password.
        password_ids: by the name of the token. An id stays when its password is replaced, and ends
            when that is deleted. It is not stored, so a snapshot of the metadata can change it.
    """

    is_on: bool = False
    rules: frozenset[Rule] = frozenset()
    tokens: Mapping[str, Token] = field(default_factory=dict)
    subject_rules: tuple[SubjectRule, ...] = ()
    verifiers: "Mapping[str, Verifier]" = field(default_factory=dict)
    decoy_key: str = field(default="", repr=False)
    password_ids: Mapping[str, str] = field(default_factory=dict, repr=False, compare=False)

    def allows(self, principal: str, operation: str, resource: str) -> bool:
        rule = self.deciding_rule(principal, operation, resource)
        return rule is not None and rule.effect == ALLOW

    def deciding_rule(self, principal: str, operation: str, resource: str) -> Rule | None:
        """Return the rule that allows or denies this. None: no rule allows it.

        A principal may describe a resource if it may do anything else with it."""
        rules = sorted(self._rules_for(principal, canonical(resource)))
        found = _deciding(rules, operation)
        if found is None and operation == DESCRIBE and rules:
            return _implying_describe(rules, resource.partition(":")[0])
        return found

    def denials(self, principal: str, operation: str, resource: str) -> list[Rule]:
        """Return all rules that deny this, sorted."""
        rules = self._rules_for(principal, canonical(resource))
        return sorted(rule for rule in rules if rule.effect == DENY and covers(rule, operation))

    def has_denials(self, principal: str) -> bool:
        """Whether any rule denies ``principal`` something."""
        return principal in self._denied or WILDCARD in self._denied

    def writes_some_topic(self, principal: str) -> bool:
        # As a name, a prefix matches only the rules that cover all of its topics.
        patterns = {rule.resource for rule in self._rules_of(principal, WRITE, ALLOW)}
        topics = (f"{TOPIC}:{WILDCARD}" if each == WILDCARD else each for each in patterns)
        return any(self.allows(principal, WRITE, each) for each in topics if each.startswith(TOPIC))

    def reads_all_data(self, principal: str) -> bool:
        """Whether ``principal`` may read every topic, table and group."""
        return all(self.allows_on_all(principal, READ, kind) for kind in (TOPIC, TABLE, GROUP))

    def allows_on_all(self, principal: str, operation: str, kind: str) -> bool:
        """Whether ``principal`` may do ``operation`` on every resource of ``kind``."""
        denials = self._rules_of(principal, operation, DENY)
        has_exception = any(rule.resource.startswith(f"{kind}:") for rule in denials)
        return not has_exception and self.allows(principal, operation, f"{kind}:{WILDCARD}")

    def may_any_grant(self, principals: Set[str]) -> bool:
        """Each change asks this, also in a replay of the log. So it indexes only a few rules."""
        rules = frozenset(rule for rule in self.rules if rule.resource in (CLUSTER, WILDCARD))
        named = {rule.principal for rule in rules if rule.operation in (GRANT, ALL)}
        few = Policy(rules=rules)
        candidates = principals if WILDCARD in named else named & principals
        return any(few.allows(principal, GRANT, CLUSTER) for principal in candidates)

    def native_tokens(self) -> list[Token]:
        """The tokens that are not passwords, and so work with every client."""
        return [token for token in self.tokens.values() if token.name not in self.verifiers]

    @cached_property
    def passwords(self) -> Mapping[str, Token]:
        """The tokens that are passwords, by their names."""
        return {token.name: token for token in self.tokens.values() if token.name in self.verifiers}

    def decoy_verifier(self, mechanism: str, principal: str) -> "Verifier":
        """The verifier that a login shows if ``principal`` has no password."""
        from quorumlog._shared.permissions.passwords import decoy

        return decoy(self.decoy_key, mechanism, principal, self._shapes.get(mechanism, ()))

    @cached_property
    def _shapes(self) -> "Mapping[str, list[Shape]]":
        """The different shapes of the verifiers of each mechanism."""
        shapes: dict[str, set[Shape]] = {}
        for verifier in self.verifiers.values():
            shapes.setdefault(verifier.mechanism, set()).add(verifier.shape)
        return {mechanism: sorted(found) for mechanism, found in shapes.items()}

    @cached_property
    def admits_anonymous(self) -> bool:
        return any(rule.principal == ANONYMOUS and rule.effect == ALLOW for rule in self.rules)

    @cached_property
    def _denied(self) -> frozenset[str]:
        return frozenset(rule.principal for rule in self.rules if rule.effect == DENY)

    def _rules_of(self, principal: str, operation: str, effect: str) -> Iterator[Rule]:
        for rule in self.rules:
            if rule.effect == effect and _is_for(rule, principal) and covers(rule, operation):
                yield rule

    def _rules_for(self, principal: str, resource: str) -> Iterator[Rule]:
        prefixes = [resource[:size] + WILDCARD for size in self._sizes if size <= len(resource)]
        for pattern in [CLUSTER, WILDCARD] if resource == CLUSTER else [resource, *prefixes]:
            for name in (principal, WILDCARD):
                for rule in self._index.get((name, pattern), ()):
                    if _is_for(rule, principal) and not self._is_cancelled(rule, principal):
                        yield rule

    def _is_cancelled(self, rule: Rule, principal: str) -> bool:
        """``create-topics`` is an operation on the cluster, so denying all of those ends it."""
        is_on_cluster = rule.operation == CREATE_TOPICS and rule.effect == ALLOW
        return is_on_cluster and bool(self.denials(principal, ALL, CLUSTER))

    @cached_property
    def _index(self) -> Mapping[tuple[str, str], list[Rule]]:
        index: dict[tuple[str, str], list[Rule]] = {}
        for rule in self.rules:
            # Kafka names the cluster for the permission to create every topic.
            is_on_topics = rule.operation == CREATE_TOPICS
            pattern = f"{TOPIC}:{WILDCARD}" if is_on_topics else canonical(rule.resource)
            index.setdefault((rule.principal, pattern), []).append(rule)
        return index

    @cached_property
    def _sizes(self) -> frozenset[int]:
        """The lengths of all prefixes."""
        patterns = (pattern for _, pattern in self._index)
        return frozenset(len(each) - 1 for each in patterns if each.endswith(WILDCARD))


def _is_for(rule: Rule, principal: str) -> bool:
    if rule.principal == WILDCARD:
        return principal != ANONYMOUS or rule.effect == DENY
    return rule.principal == principal


def _deciding(rules: list[Rule], operation: str) -> Rule | None:
    matching = [rule for rule in rules if covers(rule, operation)]
    return min(matching, key=lambda rule: rule.effect != DENY, default=None)


def _implying_describe(rules: list[Rule], kind: str) -> Rule | None:
    """Return one of ``rules`` that allows another operation on a resource of ``kind``."""
    rules = [rule for rule in rules if rule.effect == DENY or rule.operation not in _SHOW_NOTHING]
    for operation in (*OPERATIONS[kind], *ACL_OPERATIONS.get(kind, ())):
        rule = _deciding(rules, operation)
        if rule is not None and rule.effect == ALLOW:
            return rule
    return None
