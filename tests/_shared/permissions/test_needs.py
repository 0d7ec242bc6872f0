"""What the rules give for the shared table of groups and for the parts of `manage`."""

from types import SimpleNamespace

import pytest

from quorumlog import PermissionDenied, Rule, TopicConfig
from quorumlog._shared.permissions.policy import Policy
from quorumlog._shared.permissions.rules import check_question
from quorumlog.protocol._pb.quorumlog_pb2 import AlterTopicRequest
from quorumlog.protocol.names import SHARED_GROUPS
from quorumlog.server.access.call_rules import RULES, STORED
from quorumlog.server.access.needs import check_need, decide


def metadata_with(*rules, is_table):
    """Every name exists in it. A rule is text, such as "allow read topic:t"."""
    words = (rule.split() for rule in rules)
    parsed = [Rule("ann", operation, resource, effect) for effect, operation, resource in words]
    topic = SimpleNamespace(config=TopicConfig(table=is_table))
    return SimpleNamespace(
        policy=Policy(True, frozenset(parsed)), has_topic=lambda _: True, topic=lambda _: topic
    )


def allows(metadata, *needs):
    try:
        for need in needs:
            check_need(metadata, "ann", need)
    except PermissionDenied:
        return False
    return True


@pytest.mark.parametrize(
    ("rules", "allowed"),
    [
        (["allow all *"], "read write delete"),
        (["allow all *", "deny all transactional-id:x"], "read write delete"),
        (["allow all *", "deny write group:g"], "read delete"),
        (["allow all *", "deny consume group:g"], "delete"),
        (["allow all *", "deny manage group:g*"], "read write"),
        (["allow all cluster", "allow all table:*", "allow all topic:*"], ""),
        (["allow all group:*"], ""),
    ],
)
def test_the_shared_table_gives_no_way_around_the_rules_of_its_groups(rules, allowed):
    metadata = metadata_with(*rules, is_table=True)
    needs = [("read", "table"), ("write", "table"), ("delete", STORED)]
    found = [
        operation for operation, kind in needs if allows(metadata, (operation, kind, SHARED_GROUPS))
    ]
    assert found == allowed.split()


def test_a_plain_topic_with_the_name_of_the_shared_table_keeps_its_rules():
    owner = metadata_with(f"allow write topic:{SHARED_GROUPS}", is_table=False)
    assert allows(owner, ("write", STORED, SHARED_GROUPS))
    assert not allows(metadata_with(is_table=False), ("describe", STORED, SHARED_GROUPS))


@pytest.mark.parametrize(("operation", "is_allowed"), [("alter-configs", False), ("manage", True)])
def test_only_manage_turns_a_topic_into_a_table(operation, is_allowed):
    request = AlterTopicRequest(name="t", config={"table": True})
    needs = RULES["/quorumlog.v1.Admin/AlterTopic"].needs(request)
    assert allows(metadata_with(f"allow {operation} topic:t", is_table=False), *needs) == is_allowed


def test_a_question_can_name_a_part_of_manage():
    metadata = metadata_with("allow manage topic:t", "deny delete topic:t", is_table=False)
    for operation, is_allowed in {"alter": True, "alter-configs": True, "delete": False}.items():
        check_question(operation, "topic:t")
        assert decide(metadata, "ann", operation, "topic:t")[0] == is_allowed
