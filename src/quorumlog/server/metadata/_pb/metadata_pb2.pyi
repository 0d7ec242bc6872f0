from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Node(_message.Message):
    __slots__ = ("id", "name", "address", "version")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    id: str
    name: str
    address: str
    version: str
    def __init__(self, id: _Optional[str] = ..., name: _Optional[str] = ..., address: _Optional[str] = ..., version: _Optional[str] = ...) -> None: ...

class RegisterNode(_message.Message):
    __slots__ = ("node",)
    NODE_FIELD_NUMBER: _ClassVar[int]
    node: Node
    def __init__(self, node: _Optional[_Union[Node, _Mapping]] = ...) -> None: ...

class TopicConfig(_message.Message):
    __slots__ = ("fsync", "retention_ms", "retention_bytes", "retention_records", "segment_bytes", "key_index", "cleanup", "min_compaction_lag_ms", "max_compaction_lag_ms", "tombstone_retention_ms", "max_tombstone_retention_ms", "table", "protected", "local_retention_ms", "local_retention_bytes", "compression", "kafka_settings", "loss_guard")
    FSYNC_FIELD_NUMBER: _ClassVar[int]
    RETENTION_MS_FIELD_NUMBER: _ClassVar[int]
    RETENTION_BYTES_FIELD_NUMBER: _ClassVar[int]
    RETENTION_RECORDS_FIELD_NUMBER: _ClassVar[int]
    SEGMENT_BYTES_FIELD_NUMBER: _ClassVar[int]
    KEY_INDEX_FIELD_NUMBER: _ClassVar[int]
    CLEANUP_FIELD_NUMBER: _ClassVar[int]
    MIN_COMPACTION_LAG_MS_FIELD_NUMBER: _ClassVar[int]
    MAX_COMPACTION_LAG_MS_FIELD_NUMBER: _ClassVar[int]
    TOMBSTONE_RETENTION_MS_FIELD_NUMBER: _ClassVar[int]
    MAX_TOMBSTONE_RETENTION_MS_FIELD_NUMBER: _ClassVar[int]
    TABLE_FIELD_NUMBER: _ClassVar[int]
    PROTECTED_FIELD_NUMBER: _ClassVar[int]
    LOCAL_RETENTION_MS_FIELD_NUMBER: _ClassVar[int]
    LOCAL_RETENTION_BYTES_FIELD_NUMBER: _ClassVar[int]
    COMPRESSION_FIELD_NUMBER: _ClassVar[int]
    KAFKA_SETTINGS_FIELD_NUMBER: _ClassVar[int]
    LOSS_GUARD_FIELD_NUMBER: _ClassVar[int]
    fsync: str
    retention_ms: int
    retention_bytes: int
    retention_records: int
    segment_bytes: int
    key_index: bool
    cleanup: str
    min_compaction_lag_ms: int
    max_compaction_lag_ms: int
    tombstone_retention_ms: int
    max_tombstone_retention_ms: int
    table: bool
    protected: bool
    local_retention_ms: int
    local_retention_bytes: int
    compression: str
    kafka_settings: _containers.RepeatedScalarFieldContainer[str]
    loss_guard: bool
    def __init__(self, fsync: _Optional[str] = ..., retention_ms: _Optional[int] = ..., retention_bytes: _Optional[int] = ..., retention_records: _Optional[int] = ..., segment_bytes: _Optional[int] = ..., key_index: bool = ..., cleanup: _Optional[str] = ..., min_compaction_lag_ms: _Optional[int] = ..., max_compaction_lag_ms: _Optional[int] = ..., tombstone_retention_ms: _Optional[int] = ..., max_tombstone_retention_ms: _Optional[int] = ..., table: bool = ..., protected: bool = ..., local_retention_ms: _Optional[int] = ..., local_retention_bytes: _Optional[int] = ..., compression: _Optional[str] = ..., kafka_settings: _Optional[_Iterable[str]] = ..., loss_guard: bool = ...) -> None: ...

class Assignment(_message.Message):
    __slots__ = ("nodes",)
    NODES_FIELD_NUMBER: _ClassVar[int]
    nodes: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, nodes: _Optional[_Iterable[str]] = ...) -> None: ...

class CreateTopic(_message.Message):
    __slots__ = ("name", "partitions", "replicas", "config", "candidates", "target_replicas", "owner", "staged_until_ms", "assignments", "uses_drained")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    CANDIDATES_FIELD_NUMBER: _ClassVar[int]
    TARGET_REPLICAS_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    STAGED_UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    ASSIGNMENTS_FIELD_NUMBER: _ClassVar[int]
    USES_DRAINED_FIELD_NUMBER: _ClassVar[int]
    name: str
    partitions: int
    replicas: int
    config: TopicConfig
    candidates: _containers.RepeatedScalarFieldContainer[str]
    target_replicas: int
    owner: str
    staged_until_ms: int
    assignments: _containers.RepeatedCompositeFieldContainer[Assignment]
    uses_drained: bool
    def __init__(self, name: _Optional[str] = ..., partitions: _Optional[int] = ..., replicas: _Optional[int] = ..., config: _Optional[_Union[TopicConfig, _Mapping]] = ..., candidates: _Optional[_Iterable[str]] = ..., target_replicas: _Optional[int] = ..., owner: _Optional[str] = ..., staged_until_ms: _Optional[int] = ..., assignments: _Optional[_Iterable[_Union[Assignment, _Mapping]]] = ..., uses_drained: bool = ...) -> None: ...

class AlterTopic(_message.Message):
    __slots__ = ("name", "partitions", "config", "candidates", "replicas", "first_group", "assignments", "uses_drained", "expected", "moves_nothing")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    CANDIDATES_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    FIRST_GROUP_FIELD_NUMBER: _ClassVar[int]
    ASSIGNMENTS_FIELD_NUMBER: _ClassVar[int]
    USES_DRAINED_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_FIELD_NUMBER: _ClassVar[int]
    MOVES_NOTHING_FIELD_NUMBER: _ClassVar[int]
    name: str
    partitions: int
    config: TopicConfig
    candidates: _containers.RepeatedScalarFieldContainer[str]
    replicas: int
    first_group: int
    assignments: _containers.RepeatedCompositeFieldContainer[Assignment]
    uses_drained: bool
    expected: TopicConfig
    moves_nothing: bool
    def __init__(self, name: _Optional[str] = ..., partitions: _Optional[int] = ..., config: _Optional[_Union[TopicConfig, _Mapping]] = ..., candidates: _Optional[_Iterable[str]] = ..., replicas: _Optional[int] = ..., first_group: _Optional[int] = ..., assignments: _Optional[_Iterable[_Union[Assignment, _Mapping]]] = ..., uses_drained: bool = ..., expected: _Optional[_Union[TopicConfig, _Mapping]] = ..., moves_nothing: bool = ...) -> None: ...

class DeleteTopic(_message.Message):
    __slots__ = ("name", "first_group", "kept_until_ms")
    NAME_FIELD_NUMBER: _ClassVar[int]
    FIRST_GROUP_FIELD_NUMBER: _ClassVar[int]
    KEPT_UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    name: str
    first_group: int
    kept_until_ms: int
    def __init__(self, name: _Optional[str] = ..., first_group: _Optional[int] = ..., kept_until_ms: _Optional[int] = ...) -> None: ...

class UndeleteTopic(_message.Message):
    __slots__ = ("first_group", "name", "candidates")
    FIRST_GROUP_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    CANDIDATES_FIELD_NUMBER: _ClassVar[int]
    first_group: int
    name: str
    candidates: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, first_group: _Optional[int] = ..., name: _Optional[str] = ..., candidates: _Optional[_Iterable[str]] = ...) -> None: ...

class PurgeTopics(_message.Message):
    __slots__ = ("deletions",)
    class Deletion(_message.Message):
        __slots__ = ("first_group", "kept_until_ms")
        FIRST_GROUP_FIELD_NUMBER: _ClassVar[int]
        KEPT_UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
        first_group: int
        kept_until_ms: int
        def __init__(self, first_group: _Optional[int] = ..., kept_until_ms: _Optional[int] = ...) -> None: ...
    DELETIONS_FIELD_NUMBER: _ClassVar[int]
    deletions: _containers.RepeatedCompositeFieldContainer[PurgeTopics.Deletion]
    def __init__(self, deletions: _Optional[_Iterable[_Union[PurgeTopics.Deletion, _Mapping]]] = ...) -> None: ...

class AllocateProducer(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class AssignReplicas(_message.Message):
    __slots__ = ("group", "wanted", "pin")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    WANTED_FIELD_NUMBER: _ClassVar[int]
    PIN_FIELD_NUMBER: _ClassVar[int]
    group: int
    wanted: _containers.RepeatedScalarFieldContainer[str]
    pin: bool
    def __init__(self, group: _Optional[int] = ..., wanted: _Optional[_Iterable[str]] = ..., pin: bool = ...) -> None: ...

class BalanceReplicas(_message.Message):
    __slots__ = ("moves",)
    class Move(_message.Message):
        __slots__ = ("group", "present", "wanted")
        GROUP_FIELD_NUMBER: _ClassVar[int]
        PRESENT_FIELD_NUMBER: _ClassVar[int]
        WANTED_FIELD_NUMBER: _ClassVar[int]
        group: int
        present: _containers.RepeatedScalarFieldContainer[str]
        wanted: _containers.RepeatedScalarFieldContainer[str]
        def __init__(self, group: _Optional[int] = ..., present: _Optional[_Iterable[str]] = ..., wanted: _Optional[_Iterable[str]] = ...) -> None: ...
    MOVES_FIELD_NUMBER: _ClassVar[int]
    moves: _containers.RepeatedCompositeFieldContainer[BalanceReplicas.Move]
    def __init__(self, moves: _Optional[_Iterable[_Union[BalanceReplicas.Move, _Mapping]]] = ...) -> None: ...

class AddReplicas(_message.Message):
    __slots__ = ("partitions",)
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    partitions: _containers.RepeatedCompositeFieldContainer[AssignReplicas]
    def __init__(self, partitions: _Optional[_Iterable[_Union[AssignReplicas, _Mapping]]] = ...) -> None: ...

class ReplicasMoved(_message.Message):
    __slots__ = ("moved",)
    class Moved(_message.Message):
        __slots__ = ("group", "move", "replicas", "settled_index")
        GROUP_FIELD_NUMBER: _ClassVar[int]
        MOVE_FIELD_NUMBER: _ClassVar[int]
        REPLICAS_FIELD_NUMBER: _ClassVar[int]
        SETTLED_INDEX_FIELD_NUMBER: _ClassVar[int]
        group: int
        move: int
        replicas: _containers.RepeatedScalarFieldContainer[str]
        settled_index: int
        def __init__(self, group: _Optional[int] = ..., move: _Optional[int] = ..., replicas: _Optional[_Iterable[str]] = ..., settled_index: _Optional[int] = ...) -> None: ...
    MOVED_FIELD_NUMBER: _ClassVar[int]
    moved: _containers.RepeatedCompositeFieldContainer[ReplicasMoved.Moved]
    def __init__(self, moved: _Optional[_Iterable[_Union[ReplicasMoved.Moved, _Mapping]]] = ...) -> None: ...

class DrainNode(_message.Message):
    __slots__ = ("node", "undo", "replicas", "candidates")
    NODE_FIELD_NUMBER: _ClassVar[int]
    UNDO_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    CANDIDATES_FIELD_NUMBER: _ClassVar[int]
    node: str
    undo: bool
    replicas: bool
    candidates: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, node: _Optional[str] = ..., undo: bool = ..., replicas: bool = ..., candidates: _Optional[_Iterable[str]] = ...) -> None: ...

class RemoveNode(_message.Message):
    __slots__ = ("node", "replacement", "candidates", "voters", "voters_index")
    NODE_FIELD_NUMBER: _ClassVar[int]
    REPLACEMENT_FIELD_NUMBER: _ClassVar[int]
    CANDIDATES_FIELD_NUMBER: _ClassVar[int]
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    VOTERS_INDEX_FIELD_NUMBER: _ClassVar[int]
    node: str
    replacement: str
    candidates: _containers.RepeatedScalarFieldContainer[str]
    voters: _containers.RepeatedScalarFieldContainer[str]
    voters_index: int
    def __init__(self, node: _Optional[str] = ..., replacement: _Optional[str] = ..., candidates: _Optional[_Iterable[str]] = ..., voters: _Optional[_Iterable[str]] = ..., voters_index: _Optional[int] = ...) -> None: ...

class ForgetNode(_message.Message):
    __slots__ = ("node",)
    NODE_FIELD_NUMBER: _ClassVar[int]
    node: str
    def __init__(self, node: _Optional[str] = ...) -> None: ...

class SetVoters(_message.Message):
    __slots__ = ("voters", "voters_index")
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    VOTERS_INDEX_FIELD_NUMBER: _ClassVar[int]
    voters: _containers.RepeatedScalarFieldContainer[str]
    voters_index: int
    def __init__(self, voters: _Optional[_Iterable[str]] = ..., voters_index: _Optional[int] = ...) -> None: ...

class SetCluster(_message.Message):
    __slots__ = ("replace_failed_after_s", "metadata_voters", "named_voters", "balance", "keep_deleted_s", "expire_groups_after_s")
    REPLACE_FAILED_AFTER_S_FIELD_NUMBER: _ClassVar[int]
    METADATA_VOTERS_FIELD_NUMBER: _ClassVar[int]
    NAMED_VOTERS_FIELD_NUMBER: _ClassVar[int]
    BALANCE_FIELD_NUMBER: _ClassVar[int]
    KEEP_DELETED_S_FIELD_NUMBER: _ClassVar[int]
    EXPIRE_GROUPS_AFTER_S_FIELD_NUMBER: _ClassVar[int]
    replace_failed_after_s: int
    metadata_voters: int
    named_voters: NamedVoters
    balance: bool
    keep_deleted_s: int
    expire_groups_after_s: int
    def __init__(self, replace_failed_after_s: _Optional[int] = ..., metadata_voters: _Optional[int] = ..., named_voters: _Optional[_Union[NamedVoters, _Mapping]] = ..., balance: bool = ..., keep_deleted_s: _Optional[int] = ..., expire_groups_after_s: _Optional[int] = ...) -> None: ...

class NamedVoters(_message.Message):
    __slots__ = ("nodes",)
    NODES_FIELD_NUMBER: _ClassVar[int]
    nodes: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, nodes: _Optional[_Iterable[str]] = ...) -> None: ...

class NotePresence(_message.Message):
    __slots__ = ("node", "presence", "absent_since_ms")
    NODE_FIELD_NUMBER: _ClassVar[int]
    PRESENCE_FIELD_NUMBER: _ClassVar[int]
    ABSENT_SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    node: str
    presence: str
    absent_since_ms: int
    def __init__(self, node: _Optional[str] = ..., presence: _Optional[str] = ..., absent_since_ms: _Optional[int] = ...) -> None: ...

class TrimLog(_message.Message):
    __slots__ = ("free_index",)
    FREE_INDEX_FIELD_NUMBER: _ClassVar[int]
    free_index: int
    def __init__(self, free_index: _Optional[int] = ...) -> None: ...

class Rule(_message.Message):
    __slots__ = ("principal", "operation", "resource", "effect")
    PRINCIPAL_FIELD_NUMBER: _ClassVar[int]
    OPERATION_FIELD_NUMBER: _ClassVar[int]
    RESOURCE_FIELD_NUMBER: _ClassVar[int]
    EFFECT_FIELD_NUMBER: _ClassVar[int]
    principal: str
    operation: str
    resource: str
    effect: str
    def __init__(self, principal: _Optional[str] = ..., operation: _Optional[str] = ..., resource: _Optional[str] = ..., effect: _Optional[str] = ...) -> None: ...

class NewToken(_message.Message):
    __slots__ = ("name", "principal", "digest", "ttl_ms", "verifier")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PRINCIPAL_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    VERIFIER_FIELD_NUMBER: _ClassVar[int]
    name: str
    principal: str
    digest: str
    ttl_ms: int
    verifier: str
    def __init__(self, name: _Optional[str] = ..., principal: _Optional[str] = ..., digest: _Optional[str] = ..., ttl_ms: _Optional[int] = ..., verifier: _Optional[str] = ...) -> None: ...

class SubjectRule(_message.Message):
    __slots__ = ("pattern", "principal")
    PATTERN_FIELD_NUMBER: _ClassVar[int]
    PRINCIPAL_FIELD_NUMBER: _ClassVar[int]
    pattern: str
    principal: str
    def __init__(self, pattern: _Optional[str] = ..., principal: _Optional[str] = ...) -> None: ...

class SubjectRules(_message.Message):
    __slots__ = ("rules",)
    RULES_FIELD_NUMBER: _ClassVar[int]
    rules: _containers.RepeatedCompositeFieldContainer[SubjectRule]
    def __init__(self, rules: _Optional[_Iterable[_Union[SubjectRule, _Mapping]]] = ...) -> None: ...

class ChangePermissions(_message.Message):
    __slots__ = ("now_ms", "subject", "enabled", "add_rules", "remove_rules", "add_token", "revoke_token", "subject_rules", "decoy_key")
    NOW_MS_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    ENABLED_FIELD_NUMBER: _ClassVar[int]
    ADD_RULES_FIELD_NUMBER: _ClassVar[int]
    REMOVE_RULES_FIELD_NUMBER: _ClassVar[int]
    ADD_TOKEN_FIELD_NUMBER: _ClassVar[int]
    REVOKE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_RULES_FIELD_NUMBER: _ClassVar[int]
    DECOY_KEY_FIELD_NUMBER: _ClassVar[int]
    now_ms: int
    subject: str
    enabled: bool
    add_rules: _containers.RepeatedCompositeFieldContainer[Rule]
    remove_rules: _containers.RepeatedCompositeFieldContainer[Rule]
    add_token: NewToken
    revoke_token: str
    subject_rules: SubjectRules
    decoy_key: str
    def __init__(self, now_ms: _Optional[int] = ..., subject: _Optional[str] = ..., enabled: bool = ..., add_rules: _Optional[_Iterable[_Union[Rule, _Mapping]]] = ..., remove_rules: _Optional[_Iterable[_Union[Rule, _Mapping]]] = ..., add_token: _Optional[_Union[NewToken, _Mapping]] = ..., revoke_token: _Optional[str] = ..., subject_rules: _Optional[_Union[SubjectRules, _Mapping]] = ..., decoy_key: _Optional[str] = ...) -> None: ...

class RaiseLevel(_message.Message):
    __slots__ = ("level",)
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    level: str
    def __init__(self, level: _Optional[str] = ...) -> None: ...

class SetQuota(_message.Message):
    __slots__ = ("subject", "limits")
    class Limit(_message.Message):
        __slots__ = ("name", "value")
        NAME_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        name: str
        value: int
        def __init__(self, name: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    subject: str
    limits: _containers.RepeatedCompositeFieldContainer[SetQuota.Limit]
    def __init__(self, subject: _Optional[str] = ..., limits: _Optional[_Iterable[_Union[SetQuota.Limit, _Mapping]]] = ...) -> None: ...

class NoteBackup(_message.Message):
    __slots__ = ("time_ms", "max_age_s")
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    MAX_AGE_S_FIELD_NUMBER: _ClassVar[int]
    time_ms: int
    max_age_s: int
    def __init__(self, time_ms: _Optional[int] = ..., max_age_s: _Optional[int] = ...) -> None: ...

class Rack(_message.Message):
    __slots__ = ("node", "rack")
    NODE_FIELD_NUMBER: _ClassVar[int]
    RACK_FIELD_NUMBER: _ClassVar[int]
    node: str
    rack: str
    def __init__(self, node: _Optional[str] = ..., rack: _Optional[str] = ...) -> None: ...

class Command(_message.Message):
    __slots__ = ("register_node", "create_topic", "alter_topic", "delete_topic", "allocate_producer", "assign_replicas", "replicas_moved", "drain_node", "remove_node", "forget_node", "set_voters", "set_cluster", "trim_log", "note_presence", "change_permissions", "raise_level", "add_replicas", "balance_replicas", "undelete_topic", "purge_topics", "set_quota", "note_backup", "racks")
    REGISTER_NODE_FIELD_NUMBER: _ClassVar[int]
    CREATE_TOPIC_FIELD_NUMBER: _ClassVar[int]
    ALTER_TOPIC_FIELD_NUMBER: _ClassVar[int]
    DELETE_TOPIC_FIELD_NUMBER: _ClassVar[int]
    ALLOCATE_PRODUCER_FIELD_NUMBER: _ClassVar[int]
    ASSIGN_REPLICAS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_MOVED_FIELD_NUMBER: _ClassVar[int]
    DRAIN_NODE_FIELD_NUMBER: _ClassVar[int]
    REMOVE_NODE_FIELD_NUMBER: _ClassVar[int]
    FORGET_NODE_FIELD_NUMBER: _ClassVar[int]
    SET_VOTERS_FIELD_NUMBER: _ClassVar[int]
    SET_CLUSTER_FIELD_NUMBER: _ClassVar[int]
    TRIM_LOG_FIELD_NUMBER: _ClassVar[int]
    NOTE_PRESENCE_FIELD_NUMBER: _ClassVar[int]
    CHANGE_PERMISSIONS_FIELD_NUMBER: _ClassVar[int]
    RAISE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    ADD_REPLICAS_FIELD_NUMBER: _ClassVar[int]
    BALANCE_REPLICAS_FIELD_NUMBER: _ClassVar[int]
    UNDELETE_TOPIC_FIELD_NUMBER: _ClassVar[int]
    PURGE_TOPICS_FIELD_NUMBER: _ClassVar[int]
    SET_QUOTA_FIELD_NUMBER: _ClassVar[int]
    NOTE_BACKUP_FIELD_NUMBER: _ClassVar[int]
    RACKS_FIELD_NUMBER: _ClassVar[int]
    register_node: RegisterNode
    create_topic: CreateTopic
    alter_topic: AlterTopic
    delete_topic: DeleteTopic
    allocate_producer: AllocateProducer
    assign_replicas: AssignReplicas
    replicas_moved: ReplicasMoved
    drain_node: DrainNode
    remove_node: RemoveNode
    forget_node: ForgetNode
    set_voters: SetVoters
    set_cluster: SetCluster
    trim_log: TrimLog
    note_presence: NotePresence
    change_permissions: ChangePermissions
    raise_level: RaiseLevel
    add_replicas: AddReplicas
    balance_replicas: BalanceReplicas
    undelete_topic: UndeleteTopic
    purge_topics: PurgeTopics
    set_quota: SetQuota
    note_backup: NoteBackup
    racks: _containers.RepeatedCompositeFieldContainer[Rack]
    def __init__(self, register_node: _Optional[_Union[RegisterNode, _Mapping]] = ..., create_topic: _Optional[_Union[CreateTopic, _Mapping]] = ..., alter_topic: _Optional[_Union[AlterTopic, _Mapping]] = ..., delete_topic: _Optional[_Union[DeleteTopic, _Mapping]] = ..., allocate_producer: _Optional[_Union[AllocateProducer, _Mapping]] = ..., assign_replicas: _Optional[_Union[AssignReplicas, _Mapping]] = ..., replicas_moved: _Optional[_Union[ReplicasMoved, _Mapping]] = ..., drain_node: _Optional[_Union[DrainNode, _Mapping]] = ..., remove_node: _Optional[_Union[RemoveNode, _Mapping]] = ..., forget_node: _Optional[_Union[ForgetNode, _Mapping]] = ..., set_voters: _Optional[_Union[SetVoters, _Mapping]] = ..., set_cluster: _Optional[_Union[SetCluster, _Mapping]] = ..., trim_log: _Optional[_Union[TrimLog, _Mapping]] = ..., note_presence: _Optional[_Union[NotePresence, _Mapping]] = ..., change_permissions: _Optional[_Union[ChangePermissions, _Mapping]] = ..., raise_level: _Optional[_Union[RaiseLevel, _Mapping]] = ..., add_replicas: _Optional[_Union[AddReplicas, _Mapping]] = ..., balance_replicas: _Optional[_Union[BalanceReplicas, _Mapping]] = ..., undelete_topic: _Optional[_Union[UndeleteTopic, _Mapping]] = ..., purge_topics: _Optional[_Union[PurgeTopics, _Mapping]] = ..., set_quota: _Optional[_Union[SetQuota, _Mapping]] = ..., note_backup: _Optional[_Union[NoteBackup, _Mapping]] = ..., racks: _Optional[_Iterable[_Union[Rack, _Mapping]]] = ...) -> None: ...

class Result(_message.Message):
    __slots__ = ("error", "message", "details", "producer_id", "index")
    class DetailsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ERROR_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    DETAILS_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    error: str
    message: str
    details: _containers.ScalarMap[str, str]
    producer_id: int
    index: int
    def __init__(self, error: _Optional[str] = ..., message: _Optional[str] = ..., details: _Optional[_Mapping[str, str]] = ..., producer_id: _Optional[int] = ..., index: _Optional[int] = ...) -> None: ...
