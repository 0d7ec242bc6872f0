"""Rules, subjects, and their changes in the metadata, without a node."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumlog import ConfigError, InvalidArgument, NotFound, Rule, SubjectRule, UnsafeChange
from quorumlog._shared.permissions.policy import Policy
from quorumlog._shared.permissions.rules import OPERATIONS, name_in, resource_of
from quorumlog._shared.permissions.subjects import principal_of
from quorumlog._shared.permissions.tokens import chosen_token, digest_of
from quorumlog.server.metadata import permissions
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.server.metadata.commands import raise_for
from quorumlog.server.metadata.state import MetadataState

PRINCIPALS = st.sampled_from(["a", "b", "anonymous"])
RESOURCES = [
    "topic:a",
    "topic:ab",
    "topic:b",
    "table:a",
    "group:a",
    "transactional-id:a",
    "cluster",
]
PATTERNS = [*RESOURCES, "*", "topic:*", "topic:a*", "topic:ab*", "group:*"]


def operations_of(resource):
    return OPERATIONS.get(resource.partition(":")[0], ("describe", "read", "grant"))


@st.composite
def rules(draw):
    pattern = draw(st.sampled_from(PATTERNS))
    operation = draw(st.sampled_from([*operations_of(pattern), "all"]))
    effect = draw(st.sampled_from(["allow", "allow", "deny"]))
    return Rule(draw(PRINCIPALS | st.just("*")), operation, pattern, effect)


def plainly_allowed(all_rules, principal, operation, resource):
    def has(effect, wanted):
        everyone = ["*"] if effect == "deny" or principal != "anonymous" else []
        return any(
            rule.effect == effect
            and rule.principal in [principal, *everyone]
            and rule.operation in (wanted, "all")
            and (
                resource.startswith(rule.resource[:-1])
                if rule.resource.endswith("*")
                else resource == rule.resource
            )
            for rule in all_rules
        )

    implying = operations_of(resource) if operation == "describe" else [operation]
    return not has("deny", operation) and any(
        has("allow", each) and not has("deny", each) for each in implying
    )


@pytest.mark.long
@given(st.frozensets(rules(), max_size=8), PRINCIPALS)
def test_the_index_decides_as_a_plain_search_of_all_rules(all_rules, principal):
    policy = Policy(True, all_rules)
    for resource in RESOURCES:
        for operation in operations_of(resource):
            expected = plainly_allowed(all_rules, principal, operation, resource)
            assert policy.allows(principal, operation, resource) == expected


@given(st.text(" {}*2A0\n\x85\u2028é", max_size=6), st.text(" {*a", min_size=1, max_size=2))
def test_a_rule_can_name_any_text_and_any_prefix_of_it(start, end):
    first, whole = (resource_of("transactional-id", each) for each in (start, start + end))
    assert name_in(whole) == start + end
    exact, prefix = (
        Policy(True, frozenset([Rule("a", "write", it)])) for it in (whole, f"{first}*")
    )
    assert exact.allows("a", "write", whole)
    assert prefix.allows("a", "describe", whole)
    assert not exact.allows("a", "write", first)
    assert not exact.allows("a", "write", whole + "x")


@pytest.mark.parametrize("spelling", ["group:5% off", "group:5%*{20}off", "group:5% o*"])
def test_a_rule_applies_in_each_spelling_of_its_name(spelling):
    policy = Policy(True, frozenset([*Rule.operator("a"), Rule("a", "read", spelling, "deny")]))
    assert not policy.allows("a", "read", resource_of("group", "5% off"))


def test_a_rule_of_an_earlier_release_names_the_same_checkpoint():
    names = ["a b", "a%20b", "a%2520b", "a%2Fb", "a/b", "a%", "a%25", "a{20}b"]
    for name in names:
        policy = Policy(True, frozenset([Rule("a", "write", f"group:{name}")]))
        assert [it for it in names if policy.allows("a", "write", resource_of("group", it))] == [
            name
        ]


@pytest.mark.parametrize("name", ["a*b", "a**", "a*{41}", "a*{2a}", "a*{2A", "a*{D800}"])
def test_a_star_inside_a_name_must_begin_an_escape(name):
    with pytest.raises(InvalidArgument, match="only at the end"):
        Rule("a", "read", f"group:{name}")


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        (("a", "read", "orders"), "a resource must be topic:NAME"),
        (("a", "read", "topic:"), "a resource must be"),
        (("a", "read", "topic:*.eu"), "only at the end"),
        (("a", "read", "cluster"), "must be describe, manage, grant or all, not 'read'"),
        (("a", "grant", "topic:a"), "an operation on topic:a must be"),
        (("node", "read", "topic:a"), "is reserved"),
        (("team-*", "read", "topic:a"), "other than"),
        (("a\n", "read", "topic:a"), "printable"),
        ((None, "read", "topic:a"), "a principal must have"),
        (("a", "read", None), "a resource must be"),
        (("a", "read", "topic:a", "forbid"), "allow or deny"),
    ],
)
def test_an_invalid_rule_is_refused(fields, message):
    with pytest.raises(InvalidArgument, match=message):
        Rule(*fields)


SUBJECT_RULES = (SubjectRule("CN=root,O=Ops", "ops"), SubjectRule("CN=*,OU=*,O=Shop", "$2/$1"))


@pytest.mark.parametrize(
    ("subject", "subject_rules", "principal"),
    [
        ("CN=billing,O=Shop", (), "billing"),
        (r"O=x\,CN=ops", (), None),
        ("CN=a,CN=b", (), None),
        ("CN=node", (), None),
        ("CN=anonymous", (), None),
        ("CN=*", (), None),
        ("CN=root,O=Ops", SUBJECT_RULES, "ops"),
        ("CN=web,OU=eu,O=Shop", SUBJECT_RULES, "eu/web"),
        ("CN=web,OU=eu,O=Shop,C=DE", SUBJECT_RULES, None),
        (r"CN=root\,O=Ops", SUBJECT_RULES, None),
        ("CN=billing", SUBJECT_RULES, None),
    ],
)
def test_the_principal_of_a_subject(subject, subject_rules, principal):
    if principal is None:
        with pytest.raises(InvalidArgument):
            principal_of(subject, subject_rules)
    else:
        assert principal_of(subject, subject_rules) == principal


@pytest.mark.parametrize("fields", [("billing", "a"), ("CN=a*", "a"), ("CN=*", "$2"), ("", "a")])
def test_an_invalid_subject_rule_is_refused(fields):
    with pytest.raises(InvalidArgument):
        SubjectRule(*fields)


def test_the_token_of_a_client_comes_from_the_environment_unless_it_is_passed():
    environment = {"QUORUMLOG_TOKEN": "qlt_a\n"}
    assert [chosen_token(each, environment) for each in (None, "", "b")] == ["qlt_a", "", "b"]
    with pytest.raises(ConfigError) as caught:
        chosen_token("two secrets")
    assert "secrets" not in str(caught.value)


def change(state, **fields):
    command = pb.Command(change_permissions=pb.ChangePermissions(**{"now_ms": 1000} | fields))
    raise_for(state.apply(command.SerializeToString(), state.applied_index + 1))


def token(name, principal="ops", ttl_ms=0, secret=None):
    return {
        "name": name,
        "principal": principal,
        "digest": digest_of(secret or name),
        "ttl_ms": ttl_ms,
    }


OPERATOR = {"principal": "ops", "operation": "all", "resource": "*", "effect": "allow"}


@pytest.fixture
def state():
    state = MetadataState()
    change(state, add_token=token("first", ttl_ms=500), add_rules=[OPERATOR], enabled=True)
    return state


@pytest.mark.parametrize(
    "fields",
    [
        {"revoke_token": "first"},
        {"remove_rules": [OPERATOR]},
        {"add_rules": [OPERATOR | {"principal": "*", "effect": "deny"}]},
        {
            "now_ms": 2000,
            "subject": "CN=ops",
            "subject_rules": {"rules": [{"pattern": "O=x", "principal": "ops"}]},
        },
    ],
)
def test_the_last_operator_cannot_be_locked_out(state, fields):
    before = state.policy
    with pytest.raises(UnsafeChange, match="--operator"):
        change(state, **fields)
    assert state.policy is before


def test_permissions_are_not_turned_on_without_a_valid_operator(state):
    change(state, enabled=False)
    with pytest.raises(UnsafeChange):
        change(state, enabled=True, now_ms=1500)
    change(state, enabled=True, now_ms=1500, subject="CN=ops")


def test_a_cluster_without_an_operator_accepts_the_steps_to_a_new_one(state):
    change(state, now_ms=1500, add_token=token("second", "other"))
    change(state, now_ms=1500, add_rules=[OPERATOR | {"principal": "other"}])
    change(state, now_ms=1500, revoke_token="first")


def test_a_repeated_creation_keeps_the_token_and_a_name_is_used_once(state):
    before = state.policy
    change(state, add_token=token("first", ttl_ms=500), now_ms=1200)
    assert state.policy == before
    with pytest.raises(InvalidArgument, match="name 'first' exists"):
        change(state, add_token=token("first", secret="other"))
    with pytest.raises(InvalidArgument, match="another token has this secret"):
        change(state, add_token=token("second", secret="first"))


def test_removing_what_does_not_exist_is_an_error(state):
    with pytest.raises(NotFound, match="no token 'frist'"):
        change(state, revoke_token="frist")
    with pytest.raises(NotFound, match="no rule `allow ops grant"):
        change(state, remove_rules=[OPERATOR | {"operation": "grant"}])


def test_rules_and_tokens_have_limits(state, monkeypatch):
    with pytest.raises(InvalidArgument, match="at most 100 rules"):
        change(state, add_rules=[OPERATOR] * 101)
    monkeypatch.setattr(permissions, "MAX_RULES", 1)
    monkeypatch.setattr(permissions, "MAX_TOKENS", 1)
    for fields in ({"add_rules": [OPERATOR | {"principal": "a"}]}, {"add_token": token("second")}):
        with pytest.raises(InvalidArgument, match="there can be at most"):
            change(state, **fields)


def test_a_snapshot_with_permissions_is_read_also_in_format_6(state):
    change(state, subject_rules={"rules": [{"pattern": "CN=*", "principal": "$1"}]})
    change(state, add_token=token("forever"))
    restored = MetadataState()
    restored.restore(state.snapshot())
    assert (restored.policy, restored.snapshot()) == (state.policy, state.snapshot())
    tree = json.loads(state.snapshot()) | {"format": 6}
    del tree["level"]
    restored = MetadataState()
    restored.restore(json.dumps(tree).encode())
    assert restored.snapshot() == state.snapshot()
