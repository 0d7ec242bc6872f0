"""Applies the command ``ChangePermissions``, and puts its result into snapshots."""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import astuple, replace
from typing import TYPE_CHECKING, Any, Final

from quorumlog._shared.permissions.policy import Policy
from quorumlog._shared.permissions.rules import Rule
from quorumlog._shared.permissions.subjects import SubjectRule, principal_of
from quorumlog._shared.permissions.tokens import Token, check_token, check_token_name
from quorumlog.errors import InvalidArgument, NotFound, UnsafeChange
from quorumlog.server.metadata._pb import metadata_pb2

if TYPE_CHECKING:
    from quorumlog._shared.permissions.passwords import Verifier

MAX_RULES: Final = 10_000
MAX_TOKENS: Final = 10_000
MAX_PER_COMMAND: Final = 100
"""Of rules, and of subject rules."""


def check_change(change: metadata_pb2.ChangePermissions) -> None:
    """Raise InvalidArgument if no state could accept ``change``."""
    for rules in (change.add_rules, change.remove_rules, change.subject_rules.rules):
        check_rule_count(len(rules))
    _rules([*change.add_rules, *change.remove_rules])
    _subject_rules(change)
    if change.HasField("add_token"):
        _check_new_token(change.add_token)


def _check_new_token(new: metadata_pb2.NewToken) -> None:
    if not new.verifier:
        check_token_name(new.name)
    elif new.name != _verifier(new.verifier).token_name(new.principal):
        raise InvalidArgument("the name of a token with a verifier must be MECHANISM:PRINCIPAL")
    check_token(new.principal, new.digest)


def check_rule_count(count: int) -> None:
    if count > MAX_PER_COMMAND:
        raise InvalidArgument(f"a change must have at most {MAX_PER_COMMAND} rules, not {count}")


def changed(policy: Policy, change: metadata_pb2.ChangePermissions) -> Policy:
    """Return ``policy`` after ``change``.

    Raises:
        InvalidArgument: a limit would be exceeded, or another token has the name.
        NotFound: the rule or the token to remove does not exist.
        UnsafeChange: nobody could change the permissions afterwards.
    """
    removed = _rules(change.remove_rules)
    if missing := sorted(removed - policy.rules):
        raise NotFound(
            f"there is no rule `{missing[0]}`, so nothing was removed: `quorumlog permissions "
            "list` prints all rules"
        )
    after = replace(
        policy,
        rules=policy.rules - removed | _rules(change.add_rules),
        tokens=_tokens_after(policy, change),
        verifiers=_verifiers_after(policy, change),
        decoy_key=policy.decoy_key or change.decoy_key,
        password_ids=_password_ids_after(policy, change),
        is_on=change.enabled if change.HasField("enabled") else policy.is_on,
    )
    if change.HasField("subject_rules"):
        after = replace(after, subject_rules=_subject_rules(change))
    if len(after.rules) > MAX_RULES or len(after.tokens) > MAX_TOKENS:
        raise InvalidArgument(
            f"there can be at most {MAX_RULES} rules and {MAX_TOKENS} tokens: use prefixes in "
            "rules, and revoke tokens that have expired"
        )
    # A cluster that has no operator any more must accept the steps to a new one.
    had_operator = not policy.is_on or _has_operator(policy, change)
    if after.is_on and had_operator and not _has_operator(after, change):
        raise UnsafeChange(
            "after this change, no valid token and not your certificate could change the "
            "permissions: first run `quorumlog token create NAME` and `quorumlog permissions allow "
            "NAME --operator`"
        )
    return after


def _tokens_after(policy: Policy, change: metadata_pb2.ChangePermissions) -> dict[str, Token]:
    tokens = dict(policy.tokens)
    digests = {token.name: digest for digest, token in tokens.items()}
    if change.HasField("revoke_token"):
        if change.revoke_token not in digests:
            raise NotFound(
                f"there is no token {change.revoke_token!r:.150}: `quorumlog token list` prints "
                "their names"
            )
        del tokens[digests[change.revoke_token]]
    if change.HasField("add_token"):
        new = change.add_token
        if new.verifier and digests.get(new.name, new.digest) != new.digest:
            # A new password replaces the old one.
            tokens.pop(digests.pop(new.name), None)
        expires_ms = change.now_ms + new.ttl_ms if new.ttl_ms else None
        # The same token again is a repeated request.
        token = tokens.setdefault(
            new.digest, Token(new.name, new.principal, change.now_ms, expires_ms)
        )
        if (token.name, token.principal) != (new.name, new.principal):
            raise InvalidArgument("another token has this secret: generate a new one")
        if digests.get(new.name, new.digest) != new.digest:
            raise InvalidArgument(
                f"a token with the name {new.name!r} exists: use another name, or revoke it first"
            )
    return tokens


def _verifiers_after(
    policy: Policy, change: metadata_pb2.ChangePermissions
) -> "dict[str, Verifier]":
    verifiers = dict(policy.verifiers)
    verifiers.pop(change.revoke_token, None)
    if change.add_token.verifier:
        verifiers[change.add_token.name] = _verifier(change.add_token.verifier)
    return verifiers


def _password_ids_after(policy: Policy, change: metadata_pb2.ChangePermissions) -> dict[str, str]:
    """The id of a password is the digest that it had first."""
    ids = dict(policy.password_ids)
    ids.pop(change.revoke_token, None)
    if change.add_token.verifier:
        ids.setdefault(change.add_token.name, change.add_token.digest)
    return ids


def _verifier(text: str) -> "Verifier":
    # A node without passwords does not load this module.
    from quorumlog._shared.permissions.passwords import parse_verifier

    return parse_verifier(text)


def _has_operator(policy: Policy, change: metadata_pb2.ChangePermissions) -> bool:
    """Whether a principal that can authenticate may change the permissions. The only certificate
    that is known to exist is that of the caller. A password does not count, because the commands
    cannot use it."""
    principals = {
        token.principal for token in policy.native_tokens() if not token.is_expired(change.now_ms)
    }
    if change.subject:
        with suppress(InvalidArgument):
            principals.add(principal_of(change.subject, policy.subject_rules))
    return policy.may_any_grant(principals)


def _rules(messages: Iterable[metadata_pb2.Rule]) -> frozenset[Rule]:
    return frozenset(
        Rule(each.principal, each.operation, each.resource, each.effect) for each in messages
    )


def _subject_rules(change: metadata_pb2.ChangePermissions) -> tuple[SubjectRule, ...]:
    return tuple(SubjectRule(each.pattern, each.principal) for each in change.subject_rules.rules)


def encode_policy(policy: Policy) -> dict[str, Any]:
    tree: dict[str, Any] = {
        "on": policy.is_on,
        "rules": sorted(
            (rule.principal, rule.operation, rule.resource, rule.effect) for rule in policy.rules
        ),
        "tokens": {
            digest: (token.name, token.principal, token.created_ms, token.expires_ms)
            for digest, token in policy.tokens.items()
        },
        "subjects": [astuple(rule) for rule in policy.subject_rules],
    }
    if policy.verifiers:
        tree["verifiers"] = {name: each.encode() for name, each in policy.verifiers.items()}
    if policy.decoy_key:
        tree["decoy_key"] = policy.decoy_key
    return tree


def decode_policy(tree: dict[str, Any]) -> Policy:
    """Raises ValueError, KeyError, TypeError or OverflowError if ``tree`` is invalid."""
    policy = Policy(
        bool(tree["on"]),
        frozenset(Rule(*each) for each in tree["rules"]),
        {
            str(digest): Token(str(name), str(principal), int(created), ends and int(ends))
            for digest, (name, principal, created, ends) in dict(tree["tokens"]).items()
        },
        tuple(SubjectRule(*each) for each in tree["subjects"]),
        {str(name): _verifier(text) for name, text in dict(tree.get("verifiers", {})).items()},
        str(tree.get("decoy_key", "")),
    )
    digests = {token.name: digest for digest, token in policy.tokens.items()}
    return replace(policy, password_ids={name: digests[name] for name in policy.passwords})
