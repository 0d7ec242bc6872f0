"""The feature levels of a cluster, and the level of each metadata command.

A level has the number of the release that added it. A cluster stores only what the release of its
level can read, so a node can go back to that release.

For example, a cluster whose nodes were all upgraded to 0.4 stays at level 0.3 until an operator
raises it. Until then, the metadata's leader refuses every command with a field of level 0.4
(:func:`check_level`). So each new field of ``metadata.proto`` needs an entry in :data:`FIELDS`.
"""

from collections.abc import Iterator
from typing import Final

from google.protobuf.message import Message

from quorumlog._shared.permissions.rules import is_of_release_0_4
from quorumlog.errors import InvalidArgument
from quorumlog.protocol.releases import Level, level_text
from quorumlog.protocol.topic_config import SETTINGS_BY_LEVEL
from quorumlog.protocol.workers import is_further_worker
from quorumlog.server.metadata._pb import metadata_pb2

LEVEL_0_1: Final = (0, 1)
LEVEL_0_2: Final = (0, 2)
"""A cluster has it as soon as every node runs release 0.2, which has no command to raise it."""
LEVEL_0_3: Final = (0, 3)
LEVEL_0_4: Final = (0, 4)
LEVEL_0_6: Final = (0, 6)
"""Release 0.5 has no level of its own."""

LEVELS: Final = (LEVEL_0_1, LEVEL_0_2, LEVEL_0_3, LEVEL_0_4, LEVEL_0_6)
OLDEST: Final = LEVEL_0_6
"""This release stores the formats of this level in every cluster, and raises one that is below."""
NEWEST: Final = LEVELS[-1]

SCAVENGE_IN_BUCKET: Final = "cleanup scavenge with object storage"
"""The name of this feature of level 0.4 in errors."""

FIELDS: Final[dict[str, dict[Level, str]]] = {
    "Command": {
        LEVEL_0_1: "register_node create_topic alter_topic delete_topic allocate_producer "
        "assign_replicas replicas_moved drain_node remove_node forget_node set_voters set_cluster "
        "trim_log note_presence",
        LEVEL_0_2: "change_permissions",
        LEVEL_0_3: "raise_level add_replicas balance_replicas undelete_topic purge_topics racks "
        "set_quota note_backup",
    },
    "AddReplicas": {LEVEL_0_3: "partitions"},
    "AlterTopic": {
        LEVEL_0_1: "name partitions config candidates replicas",
        LEVEL_0_2: "first_group",
        LEVEL_0_4: "assignments uses_drained expected moves_nothing",
    },
    "Assignment": {LEVEL_0_4: "nodes"},
    "AssignReplicas": {LEVEL_0_1: "group wanted", LEVEL_0_3: "pin"},
    "BalanceReplicas": {LEVEL_0_3: "moves"},
    "ChangePermissions": {
        LEVEL_0_2: "now_ms subject enabled add_rules remove_rules add_token revoke_token "
        "subject_rules",
        LEVEL_0_4: "decoy_key",
    },
    "CreateTopic": {
        LEVEL_0_1: "name partitions replicas config candidates",
        LEVEL_0_3: "target_replicas owner staged_until_ms",
        LEVEL_0_4: "assignments uses_drained",
    },
    "DeleteTopic": {LEVEL_0_1: "name", LEVEL_0_2: "first_group", LEVEL_0_3: "kept_until_ms"},
    "Deletion": {LEVEL_0_3: "first_group kept_until_ms"},
    "DrainNode": {LEVEL_0_1: "node undo replicas candidates"},
    "ForgetNode": {LEVEL_0_1: "node"},
    "Limit": {LEVEL_0_3: "name value"},
    "Move": {LEVEL_0_3: "group present wanted"},
    "Moved": {LEVEL_0_1: "group move replicas settled_index"},
    "NamedVoters": {LEVEL_0_2: "nodes"},
    "NewToken": {LEVEL_0_2: "name principal digest ttl_ms", LEVEL_0_4: "verifier"},
    "Node": {LEVEL_0_1: "id name address version"},
    "NoteBackup": {LEVEL_0_3: "time_ms max_age_s"},
    "NotePresence": {LEVEL_0_1: "node presence absent_since_ms"},
    "PurgeTopics": {LEVEL_0_3: "deletions"},
    "Rack": {LEVEL_0_3: "node rack"},
    "RaiseLevel": {LEVEL_0_3: "level"},
    "RegisterNode": {LEVEL_0_1: "node"},
    "RemoveNode": {LEVEL_0_1: "node replacement candidates voters voters_index"},
    "ReplicasMoved": {LEVEL_0_1: "moved"},
    "Rule": {LEVEL_0_2: "principal operation resource effect"},
    "SetCluster": {
        LEVEL_0_1: "replace_failed_after_s",
        LEVEL_0_2: "metadata_voters named_voters",
        LEVEL_0_3: "balance keep_deleted_s",
        LEVEL_0_4: "expire_groups_after_s",
    },
    "SetQuota": {LEVEL_0_3: "subject limits"},
    "SetVoters": {LEVEL_0_1: "voters voters_index"},
    "SubjectRule": {LEVEL_0_2: "pattern principal"},
    "SubjectRules": {LEVEL_0_2: "rules"},
    "TopicConfig": SETTINGS_BY_LEVEL,
    "TrimLog": {LEVEL_0_1: "free_index"},
    "UndeleteTopic": {LEVEL_0_3: "first_group name candidates"},
}
"""For each message of ``metadata.proto``, the names of the fields that each level has added,
separated by spaces. A node stops at a command with a field that it does not know, so no command
above the cluster's level is proposed."""

_LEVEL_OF: Final = {
    (message, field): level
    for message, added in FIELDS.items()
    for level, fields in added.items()
    for field in fields.split()
}
""":data:`FIELDS` turned around: the level for the name of a message and of its field."""


def parse_level(text: str) -> Level:
    """Raises InvalidArgument: this release has no such level."""
    for level in LEVELS:
        if text == level_text(level):
            return level
    raise InvalidArgument(
        f"this release knows the feature levels up to {level_text(NEWEST)}, not {text!r}"
    )


def level_of(message: str, field: str) -> Level:
    """Raises InvalidArgument: the field is not in :data:`FIELDS`."""
    level = _LEVEL_OF.get((message, field))
    if level is None:
        raise InvalidArgument(f"{message}.{field} has no feature level, so it cannot be proposed")
    return level


def check_level(command: metadata_pb2.Command, level: Level) -> None:
    """Raise InvalidArgument if a cluster at ``level`` must not store ``command``."""
    for message, field in _fields_in(command):
        needed = level_of(message, field)
        if needed > level:
            raise too_low(level, field, needed)
    # A further worker is an additional process of a node, and registers with an id of its own.
    # Earlier releases would take it for a machine, and give it a second replica of a partition.
    if level < LEVEL_0_3 and is_further_worker(command.register_node.node.id):
        raise too_low(level, "a further worker", LEVEL_0_3)
    change = command.change_permissions
    for rule in (*change.add_rules, *change.remove_rules):
        check_rule_level(rule.operation, rule.resource, level)


def check_rule_level(operation: str, resource: str, level: Level) -> None:
    """Raise InvalidArgument if a cluster at ``level`` must not store such a rule."""
    if level < LEVEL_0_4 and is_of_release_0_4(operation, resource):
        raise too_low(level, f"a rule for `{operation:.80} {resource:.300}`", LEVEL_0_4)


def _fields_in(message: Message) -> Iterator[tuple[str, str]]:
    """The message name and field name of each field that is set, also in nested messages."""
    for field, value in message.ListFields():
        yield message.DESCRIPTOR.name, field.name
        if field.message_type is not None:
            # The value of a repeated field is a sequence of messages.
            nested_messages = [value] if isinstance(value, Message) else value
            for nested in nested_messages:
                yield from _fields_in(nested)


def too_low(level: Level, feature: str, needed: Level) -> InvalidArgument:
    """The error for a ``feature`` that a cluster at ``level`` does not have."""
    then = ", then run `quorumlog cluster raise-level`" if needed > LEVEL_0_2 else ""
    return InvalidArgument(
        f"{feature} needs feature level {level_text(needed)}, but the current level is "
        f"{level_text(level)}: upgrade quorumlog everywhere to release {level_text(needed)} or "
        f"later{then}"
    )


def raise_command(level: Level) -> metadata_pb2.Command:
    """The command that raises the cluster's feature level to ``level``."""
    return metadata_pb2.Command(raise_level=metadata_pb2.RaiseLevel(level=level_text(level)))
