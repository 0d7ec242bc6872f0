"""Kafka's ACLs as a view of the rules, without a node."""

from contextlib import suppress
from dataclasses import replace
from itertools import product

import pytest

from quorumlog import InvalidArgument, Rule
from quorumlog._shared.permissions.policy import Policy
from quorumlog._shared.permissions.rules import OPERATIONS, PARTS_OF_MANAGE
from quorumlog.server.kafka.acls import Acl, Operation, Pattern, Resource, acls_of, rule_of

DENY, ALLOW = 2, 3
READS = Acl(Resource.TOPIC, "t", Pattern.LITERAL, "User:ann", "*", Operation.READ, ALLOW)
QUESTIONS = [
    *((each, f"{kind}:t") for kind in OPERATIONS if kind != "cluster" for each in OPERATIONS[kind]),
    *((each, "topic:t") for each in PARTS_OF_MANAGE),
    *((each, "cluster") for each in OPERATIONS["cluster"]),
]


def acl_for(resource, operation, permission=ALLOW):
    name = "kafka-cluster" if resource == Resource.CLUSTER else "t"
    return Acl(resource, name, Pattern.LITERAL, "User:ann", "*", operation, permission)


def allowed_by(*rules):
    policy = Policy(True, frozenset(rules))
    return {" ".join(question) for question in QUESTIONS if policy.allows("ann", *question)}


def test_each_accepted_acl_is_shown_as_itself():
    names = ["t", "*", "t*", "a b", "%41", "kafka-cluster"]
    principals = ["User:ann", "User:*", "User:ANONYMOUS"]
    accepted = 0
    for resource, name, pattern, principal, operation, permission in product(
        Resource, names, Pattern, principals, Operation, (DENY, ALLOW)
    ):
        acl = Acl(resource, name, pattern, principal, "*", operation, permission)
        with suppress(InvalidArgument):
            assert acls_of(rule_of(acl)) == [acl]
            accepted += 1
    assert accepted > 1000


@pytest.mark.parametrize(
    ("resource", "operation", "allowed"),
    [
        (Resource.TOPIC, Operation.DELETE, "delete topic:t,describe topic:t"),
        (Resource.TOPIC, Operation.ALTER, "alter topic:t,describe topic:t"),
        (Resource.TOPIC, Operation.ALTER_CONFIGS, "alter-configs topic:t,describe topic:t"),
        (Resource.TOPIC, Operation.DESCRIBE_CONFIGS, "describe topic:t"),
        (
            Resource.GROUP,
            Operation.READ,
            "read group:t,write group:t,create group:t,describe group:t",
        ),
        (Resource.GROUP, Operation.DESCRIBE, "read group:t,describe group:t"),
        (Resource.CLUSTER, Operation.CREATE, "create topic:t"),
        (Resource.CLUSTER, Operation.ALTER_CONFIGS, "describe cluster"),
        (Resource.CLUSTER, Operation.IDEMPOTENT_WRITE, ""),
    ],
)
def test_an_acl_allows_only_what_the_manual_says(resource, operation, allowed):
    assert allowed_by(rule_of(acl_for(resource, operation))) == set(allowed.split(",")) - {""}


@pytest.mark.parametrize(
    ("resource", "operation", "denied"),
    [
        (Resource.TOPIC, Operation.DELETE, "delete topic:t,manage topic:t"),
        (Resource.GROUP, Operation.READ, "read group:t,write group:t,create group:t"),
        (Resource.CLUSTER, Operation.CREATE, "create topic:t"),
        (Resource.TRANSACTIONAL_ID, Operation.WRITE, "write transactional-id:t"),
    ],
)
def test_an_acl_that_denies_wins_over_the_rule_of_an_operator(resource, operation, denied):
    [everything], denial = Rule.operator("ann"), rule_of(acl_for(resource, operation, DENY))
    assert allowed_by(everything) - allowed_by(everything, denial) == set(denied.split(","))


def test_denying_all_on_the_cluster_also_ends_the_creation_of_topics():
    creates = rule_of(acl_for(Resource.CLUSTER, Operation.CREATE))
    denial = rule_of(acl_for(Resource.CLUSTER, Operation.ALL, DENY))
    assert not allowed_by(creates, denial)
    assert "create topic:t" in allowed_by(creates, denial, Rule("ann", "create", "topic:t"))


def test_no_native_rule_is_hidden_unless_it_is_about_tables():
    for kind, operations in OPERATIONS.items():
        for operation in operations:
            rule = Rule("ann", operation, "cluster" if kind == "cluster" else f"{kind}:t")
            assert bool(acls_of(rule)) == (kind != "table")


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"host": "10.0.0.1"}, "the host must be"),
        ({"principal": "Group:ops"}, "must be User:NAME"),
        ({"principal": "User:anonymous"}, "is reserved"),
        ({"principal": "User:node"}, "is reserved"),
        ({"resource_name": ""}, "must not be empty"),
        ({"resource_type": 7}, "must be for a topic"),
        ({"resource_type": Resource.GROUP, "operation": Operation.WRITE}, "one of ALL, READ"),
        ({"permission_type": 1}, "ALLOW or DENY"),
        ({"operation": Operation.DESCRIBE_CONFIGS, "permission_type": DENY}, "cannot be denied"),
    ],
)
def test_an_acl_that_no_rule_can_express_is_refused(fields, message):
    with pytest.raises(InvalidArgument, match=message):
        rule_of(replace(READS, **fields))
