from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class BootstrapState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    BOOTSTRAP_STATE_UNSPECIFIED: _ClassVar[BootstrapState]
    BOOTSTRAP_STATE_ACCEPTED: _ClassVar[BootstrapState]
    BOOTSTRAP_STATE_DECIDED: _ClassVar[BootstrapState]
    BOOTSTRAP_STATE_ABORTED: _ClassVar[BootstrapState]
    BOOTSTRAP_STATE_REFUSED: _ClassVar[BootstrapState]
BOOTSTRAP_STATE_UNSPECIFIED: BootstrapState
BOOTSTRAP_STATE_ACCEPTED: BootstrapState
BOOTSTRAP_STATE_DECIDED: BootstrapState
BOOTSTRAP_STATE_ABORTED: BootstrapState
BOOTSTRAP_STATE_REFUSED: BootstrapState

class Hello(_message.Message):
    __slots__ = ("format", "cluster_id", "node_id", "process_id", "address", "callee_id", "release")
    FORMAT_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    PROCESS_ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    CALLEE_ID_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    format: int
    cluster_id: str
    node_id: str
    process_id: str
    address: str
    callee_id: str
    release: str
    def __init__(self, format: _Optional[int] = ..., cluster_id: _Optional[str] = ..., node_id: _Optional[str] = ..., process_id: _Optional[str] = ..., address: _Optional[str] = ..., callee_id: _Optional[str] = ..., release: _Optional[str] = ...) -> None: ...

class HelloReply(_message.Message):
    __slots__ = ("hello", "error", "message", "tcp_offer")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    TCP_OFFER_FIELD_NUMBER: _ClassVar[int]
    hello: Hello
    error: str
    message: str
    tcp_offer: str
    def __init__(self, hello: _Optional[_Union[Hello, _Mapping]] = ..., error: _Optional[str] = ..., message: _Optional[str] = ..., tcp_offer: _Optional[str] = ...) -> None: ...

class BootstrapMember(_message.Message):
    __slots__ = ("node_id", "name", "address")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    node_id: str
    name: str
    address: str
    def __init__(self, node_id: _Optional[str] = ..., name: _Optional[str] = ..., address: _Optional[str] = ...) -> None: ...

class BootstrapProposal(_message.Message):
    __slots__ = ("cluster_id", "coordinator", "members", "level")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    COORDINATOR_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    coordinator: str
    members: _containers.RepeatedCompositeFieldContainer[BootstrapMember]
    level: str
    def __init__(self, cluster_id: _Optional[str] = ..., coordinator: _Optional[str] = ..., members: _Optional[_Iterable[_Union[BootstrapMember, _Mapping]]] = ..., level: _Optional[str] = ...) -> None: ...

class BootstrapReply(_message.Message):
    __slots__ = ("state", "cluster_id", "node_id", "proposal")
    STATE_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    PROPOSAL_FIELD_NUMBER: _ClassVar[int]
    state: BootstrapState
    cluster_id: str
    node_id: str
    proposal: BootstrapProposal
    def __init__(self, state: _Optional[_Union[BootstrapState, str]] = ..., cluster_id: _Optional[str] = ..., node_id: _Optional[str] = ..., proposal: _Optional[_Union[BootstrapProposal, _Mapping]] = ...) -> None: ...

class BootstrapQuery(_message.Message):
    __slots__ = ("cluster_id", "node_id")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    node_id: str
    def __init__(self, cluster_id: _Optional[str] = ..., node_id: _Optional[str] = ...) -> None: ...

class JoinRequest(_message.Message):
    __slots__ = ("cluster_id", "node")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    node: BootstrapMember
    def __init__(self, cluster_id: _Optional[str] = ..., node: _Optional[_Union[BootstrapMember, _Mapping]] = ...) -> None: ...

class JoinReply(_message.Message):
    __slots__ = ("cluster_id", "members", "level")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    members: _containers.RepeatedCompositeFieldContainer[BootstrapMember]
    level: str
    def __init__(self, cluster_id: _Optional[str] = ..., members: _Optional[_Iterable[_Union[BootstrapMember, _Mapping]]] = ..., level: _Optional[str] = ...) -> None: ...

class RequireLevelRequest(_message.Message):
    __slots__ = ("node_id", "level", "is_trial")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    IS_TRIAL_FIELD_NUMBER: _ClassVar[int]
    node_id: str
    level: str
    is_trial: bool
    def __init__(self, node_id: _Optional[str] = ..., level: _Optional[str] = ..., is_trial: bool = ...) -> None: ...

class RequireLevelReply(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ProposeRequest(_message.Message):
    __slots__ = ("command",)
    COMMAND_FIELD_NUMBER: _ClassVar[int]
    command: bytes
    def __init__(self, command: _Optional[bytes] = ...) -> None: ...

class ProposeReply(_message.Message):
    __slots__ = ("result",)
    RESULT_FIELD_NUMBER: _ClassVar[int]
    result: bytes
    def __init__(self, result: _Optional[bytes] = ...) -> None: ...

class IdentifyRequest(_message.Message):
    __slots__ = ("node_id",)
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    node_id: str
    def __init__(self, node_id: _Optional[str] = ...) -> None: ...

class Introduction(_message.Message):
    __slots__ = ("node_id", "cluster_id", "address", "unreachable", "more_tags", "gossip_address")
    class MoreTagsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    MORE_TAGS_FIELD_NUMBER: _ClassVar[int]
    GOSSIP_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    node_id: str
    cluster_id: str
    address: str
    unreachable: UnreachableNodes
    more_tags: _containers.ScalarMap[str, str]
    gossip_address: str
    def __init__(self, node_id: _Optional[str] = ..., cluster_id: _Optional[str] = ..., address: _Optional[str] = ..., unreachable: _Optional[_Union[UnreachableNodes, _Mapping]] = ..., more_tags: _Optional[_Mapping[str, str]] = ..., gossip_address: _Optional[str] = ...) -> None: ...

class UnreachableNodes(_message.Message):
    __slots__ = ("nodes",)
    class Node(_message.Message):
        __slots__ = ("node_id", "address", "reason")
        NODE_ID_FIELD_NUMBER: _ClassVar[int]
        ADDRESS_FIELD_NUMBER: _ClassVar[int]
        REASON_FIELD_NUMBER: _ClassVar[int]
        node_id: str
        address: str
        reason: str
        def __init__(self, node_id: _Optional[str] = ..., address: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...
    NODES_FIELD_NUMBER: _ClassVar[int]
    nodes: _containers.RepeatedCompositeFieldContainer[UnreachableNodes.Node]
    def __init__(self, nodes: _Optional[_Iterable[_Union[UnreachableNodes.Node, _Mapping]]] = ...) -> None: ...

class ReplacementsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ReplacementsReply(_message.Message):
    __slots__ = ("replacements",)
    class Replacement(_message.Message):
        __slots__ = ("node", "stage", "silent_s", "remaining_s", "partitions", "reason")
        NODE_FIELD_NUMBER: _ClassVar[int]
        STAGE_FIELD_NUMBER: _ClassVar[int]
        SILENT_S_FIELD_NUMBER: _ClassVar[int]
        REMAINING_S_FIELD_NUMBER: _ClassVar[int]
        PARTITIONS_FIELD_NUMBER: _ClassVar[int]
        REASON_FIELD_NUMBER: _ClassVar[int]
        node: str
        stage: str
        silent_s: float
        remaining_s: float
        partitions: int
        reason: str
        def __init__(self, node: _Optional[str] = ..., stage: _Optional[str] = ..., silent_s: _Optional[float] = ..., remaining_s: _Optional[float] = ..., partitions: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...
    REPLACEMENTS_FIELD_NUMBER: _ClassVar[int]
    replacements: _containers.RepeatedCompositeFieldContainer[ReplacementsReply.Replacement]
    def __init__(self, replacements: _Optional[_Iterable[_Union[ReplacementsReply.Replacement, _Mapping]]] = ...) -> None: ...

class LedGroupsRequest(_message.Message):
    __slots__ = ("groups",)
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    groups: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, groups: _Optional[_Iterable[int]] = ...) -> None: ...

class LedGroupsReply(_message.Message):
    __slots__ = ("groups",)
    class Group(_message.Message):
        __slots__ = ("group", "term", "voters", "outgoing", "silent")
        GROUP_FIELD_NUMBER: _ClassVar[int]
        TERM_FIELD_NUMBER: _ClassVar[int]
        VOTERS_FIELD_NUMBER: _ClassVar[int]
        OUTGOING_FIELD_NUMBER: _ClassVar[int]
        SILENT_FIELD_NUMBER: _ClassVar[int]
        group: int
        term: int
        voters: _containers.RepeatedScalarFieldContainer[str]
        outgoing: _containers.RepeatedScalarFieldContainer[str]
        silent: _containers.RepeatedScalarFieldContainer[str]
        def __init__(self, group: _Optional[int] = ..., term: _Optional[int] = ..., voters: _Optional[_Iterable[str]] = ..., outgoing: _Optional[_Iterable[str]] = ..., silent: _Optional[_Iterable[str]] = ...) -> None: ...
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    groups: _containers.RepeatedCompositeFieldContainer[LedGroupsReply.Group]
    def __init__(self, groups: _Optional[_Iterable[_Union[LedGroupsReply.Group, _Mapping]]] = ...) -> None: ...

class ReplicaStatesRequest(_message.Message):
    __slots__ = ("groups",)
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    groups: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, groups: _Optional[_Iterable[int]] = ...) -> None: ...

class ReplicaStatesReply(_message.Message):
    __slots__ = ("led", "closed", "held_back", "clock", "recovering", "unheard_s", "loading", "verified_ms", "oldest_verified_ms", "damage")
    class Replica(_message.Message):
        __slots__ = ("node", "state", "lag_records", "lag_bytes")
        NODE_FIELD_NUMBER: _ClassVar[int]
        STATE_FIELD_NUMBER: _ClassVar[int]
        LAG_RECORDS_FIELD_NUMBER: _ClassVar[int]
        LAG_BYTES_FIELD_NUMBER: _ClassVar[int]
        node: str
        state: str
        lag_records: int
        lag_bytes: int
        def __init__(self, node: _Optional[str] = ..., state: _Optional[str] = ..., lag_records: _Optional[int] = ..., lag_bytes: _Optional[int] = ...) -> None: ...
    class Led(_message.Message):
        __slots__ = ("groups", "terms", "voters", "outgoing", "replicas")
        GROUPS_FIELD_NUMBER: _ClassVar[int]
        TERMS_FIELD_NUMBER: _ClassVar[int]
        VOTERS_FIELD_NUMBER: _ClassVar[int]
        OUTGOING_FIELD_NUMBER: _ClassVar[int]
        REPLICAS_FIELD_NUMBER: _ClassVar[int]
        groups: _containers.RepeatedScalarFieldContainer[int]
        terms: _containers.RepeatedScalarFieldContainer[int]
        voters: _containers.RepeatedScalarFieldContainer[str]
        outgoing: _containers.RepeatedScalarFieldContainer[str]
        replicas: _containers.RepeatedCompositeFieldContainer[ReplicaStatesReply.Replica]
        def __init__(self, groups: _Optional[_Iterable[int]] = ..., terms: _Optional[_Iterable[int]] = ..., voters: _Optional[_Iterable[str]] = ..., outgoing: _Optional[_Iterable[str]] = ..., replicas: _Optional[_Iterable[_Union[ReplicaStatesReply.Replica, _Mapping]]] = ...) -> None: ...
    class Closed(_message.Message):
        __slots__ = ("group", "reason")
        GROUP_FIELD_NUMBER: _ClassVar[int]
        REASON_FIELD_NUMBER: _ClassVar[int]
        group: int
        reason: str
        def __init__(self, group: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...
    class HeldBack(_message.Message):
        __slots__ = ("group", "began_ms", "waiting_records", "producer_id", "after_revision")
        GROUP_FIELD_NUMBER: _ClassVar[int]
        BEGAN_MS_FIELD_NUMBER: _ClassVar[int]
        WAITING_RECORDS_FIELD_NUMBER: _ClassVar[int]
        PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
        AFTER_REVISION_FIELD_NUMBER: _ClassVar[int]
        group: int
        began_ms: int
        waiting_records: int
        producer_id: int
        after_revision: int
        def __init__(self, group: _Optional[int] = ..., began_ms: _Optional[int] = ..., waiting_records: _Optional[int] = ..., producer_id: _Optional[int] = ..., after_revision: _Optional[int] = ...) -> None: ...
    class UnheardSEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    class Loading(_message.Message):
        __slots__ = ("group", "state", "done", "total", "error")
        GROUP_FIELD_NUMBER: _ClassVar[int]
        STATE_FIELD_NUMBER: _ClassVar[int]
        DONE_FIELD_NUMBER: _ClassVar[int]
        TOTAL_FIELD_NUMBER: _ClassVar[int]
        ERROR_FIELD_NUMBER: _ClassVar[int]
        group: int
        state: str
        done: int
        total: int
        error: str
        def __init__(self, group: _Optional[int] = ..., state: _Optional[str] = ..., done: _Optional[int] = ..., total: _Optional[int] = ..., error: _Optional[str] = ...) -> None: ...
    class VerifiedMsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    class Damage(_message.Message):
        __slots__ = ("group", "first_index", "next_index", "first_offset", "next_offset", "outlook", "content", "silent", "obstacle", "offline_advice")
        GROUP_FIELD_NUMBER: _ClassVar[int]
        FIRST_INDEX_FIELD_NUMBER: _ClassVar[int]
        NEXT_INDEX_FIELD_NUMBER: _ClassVar[int]
        FIRST_OFFSET_FIELD_NUMBER: _ClassVar[int]
        NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
        OUTLOOK_FIELD_NUMBER: _ClassVar[int]
        CONTENT_FIELD_NUMBER: _ClassVar[int]
        SILENT_FIELD_NUMBER: _ClassVar[int]
        OBSTACLE_FIELD_NUMBER: _ClassVar[int]
        OFFLINE_ADVICE_FIELD_NUMBER: _ClassVar[int]
        group: int
        first_index: int
        next_index: int
        first_offset: int
        next_offset: int
        outlook: str
        content: str
        silent: _containers.RepeatedScalarFieldContainer[str]
        obstacle: str
        offline_advice: str
        def __init__(self, group: _Optional[int] = ..., first_index: _Optional[int] = ..., next_index: _Optional[int] = ..., first_offset: _Optional[int] = ..., next_offset: _Optional[int] = ..., outlook: _Optional[str] = ..., content: _Optional[str] = ..., silent: _Optional[_Iterable[str]] = ..., obstacle: _Optional[str] = ..., offline_advice: _Optional[str] = ...) -> None: ...
    LED_FIELD_NUMBER: _ClassVar[int]
    CLOSED_FIELD_NUMBER: _ClassVar[int]
    HELD_BACK_FIELD_NUMBER: _ClassVar[int]
    CLOCK_FIELD_NUMBER: _ClassVar[int]
    RECOVERING_FIELD_NUMBER: _ClassVar[int]
    UNHEARD_S_FIELD_NUMBER: _ClassVar[int]
    LOADING_FIELD_NUMBER: _ClassVar[int]
    VERIFIED_MS_FIELD_NUMBER: _ClassVar[int]
    OLDEST_VERIFIED_MS_FIELD_NUMBER: _ClassVar[int]
    DAMAGE_FIELD_NUMBER: _ClassVar[int]
    led: _containers.RepeatedCompositeFieldContainer[ReplicaStatesReply.Led]
    closed: _containers.RepeatedCompositeFieldContainer[ReplicaStatesReply.Closed]
    held_back: _containers.RepeatedCompositeFieldContainer[ReplicaStatesReply.HeldBack]
    clock: str
    recovering: _containers.RepeatedScalarFieldContainer[int]
    unheard_s: _containers.ScalarMap[str, float]
    loading: _containers.RepeatedCompositeFieldContainer[ReplicaStatesReply.Loading]
    verified_ms: _containers.ScalarMap[int, int]
    oldest_verified_ms: int
    damage: _containers.RepeatedCompositeFieldContainer[ReplicaStatesReply.Damage]
    def __init__(self, led: _Optional[_Iterable[_Union[ReplicaStatesReply.Led, _Mapping]]] = ..., closed: _Optional[_Iterable[_Union[ReplicaStatesReply.Closed, _Mapping]]] = ..., held_back: _Optional[_Iterable[_Union[ReplicaStatesReply.HeldBack, _Mapping]]] = ..., clock: _Optional[str] = ..., recovering: _Optional[_Iterable[int]] = ..., unheard_s: _Optional[_Mapping[str, float]] = ..., loading: _Optional[_Iterable[_Union[ReplicaStatesReply.Loading, _Mapping]]] = ..., verified_ms: _Optional[_Mapping[int, int]] = ..., oldest_verified_ms: _Optional[int] = ..., damage: _Optional[_Iterable[_Union[ReplicaStatesReply.Damage, _Mapping]]] = ...) -> None: ...

class UsageRequest(_message.Message):
    __slots__ = ("topic",)
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    topic: int
    def __init__(self, topic: _Optional[int] = ...) -> None: ...

class UsageReply(_message.Message):
    __slots__ = ("groups", "sizes", "total_bytes", "free_bytes", "is_disk_full", "rates", "topics", "topic_rates", "uploaded", "bucket", "index_sizes", "with_transactions")
    class UploadedEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    class IndexSizesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    SIZES_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    IS_DISK_FULL_FIELD_NUMBER: _ClassVar[int]
    RATES_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    TOPIC_RATES_FIELD_NUMBER: _ClassVar[int]
    UPLOADED_FIELD_NUMBER: _ClassVar[int]
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    INDEX_SIZES_FIELD_NUMBER: _ClassVar[int]
    WITH_TRANSACTIONS_FIELD_NUMBER: _ClassVar[int]
    groups: _containers.RepeatedScalarFieldContainer[int]
    sizes: _containers.RepeatedScalarFieldContainer[int]
    total_bytes: int
    free_bytes: int
    is_disk_full: bool
    rates: _containers.RepeatedScalarFieldContainer[float]
    topics: _containers.RepeatedScalarFieldContainer[int]
    topic_rates: _containers.RepeatedScalarFieldContainer[float]
    uploaded: _containers.ScalarMap[int, int]
    bucket: BucketReport
    index_sizes: _containers.ScalarMap[int, int]
    with_transactions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, groups: _Optional[_Iterable[int]] = ..., sizes: _Optional[_Iterable[int]] = ..., total_bytes: _Optional[int] = ..., free_bytes: _Optional[int] = ..., is_disk_full: bool = ..., rates: _Optional[_Iterable[float]] = ..., topics: _Optional[_Iterable[int]] = ..., topic_rates: _Optional[_Iterable[float]] = ..., uploaded: _Optional[_Mapping[int, int]] = ..., bucket: _Optional[_Union[BucketReport, _Mapping]] = ..., index_sizes: _Optional[_Mapping[int, int]] = ..., with_transactions: _Optional[_Iterable[int]] = ...) -> None: ...

class BucketReport(_message.Message):
    __slots__ = ("token", "fault", "reason", "is_announced", "is_confirmed", "keys", "kept", "known_groups", "newest_objects", "found_processes")
    class KeysEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class KeptEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    class NewestObjectsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    class FoundProcessesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bool
        def __init__(self, key: _Optional[str] = ..., value: bool = ...) -> None: ...
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    FAULT_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    IS_ANNOUNCED_FIELD_NUMBER: _ClassVar[int]
    IS_CONFIRMED_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    KEPT_FIELD_NUMBER: _ClassVar[int]
    KNOWN_GROUPS_FIELD_NUMBER: _ClassVar[int]
    NEWEST_OBJECTS_FIELD_NUMBER: _ClassVar[int]
    FOUND_PROCESSES_FIELD_NUMBER: _ClassVar[int]
    token: str
    fault: str
    reason: str
    is_announced: bool
    is_confirmed: bool
    keys: _containers.ScalarMap[str, str]
    kept: _containers.ScalarMap[int, int]
    known_groups: _containers.RepeatedScalarFieldContainer[int]
    newest_objects: _containers.ScalarMap[str, int]
    found_processes: _containers.ScalarMap[str, bool]
    def __init__(self, token: _Optional[str] = ..., fault: _Optional[str] = ..., reason: _Optional[str] = ..., is_announced: bool = ..., is_confirmed: bool = ..., keys: _Optional[_Mapping[str, str]] = ..., kept: _Optional[_Mapping[int, int]] = ..., known_groups: _Optional[_Iterable[int]] = ..., newest_objects: _Optional[_Mapping[str, int]] = ..., found_processes: _Optional[_Mapping[str, bool]] = ...) -> None: ...

class BacklogsRequest(_message.Message):
    __slots__ = ("positions",)
    class Position(_message.Message):
        __slots__ = ("group", "offset")
        GROUP_FIELD_NUMBER: _ClassVar[int]
        OFFSET_FIELD_NUMBER: _ClassVar[int]
        group: int
        offset: int
        def __init__(self, group: _Optional[int] = ..., offset: _Optional[int] = ...) -> None: ...
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    positions: _containers.RepeatedCompositeFieldContainer[BacklogsRequest.Position]
    def __init__(self, positions: _Optional[_Iterable[_Union[BacklogsRequest.Position, _Mapping]]] = ...) -> None: ...

class BacklogsReply(_message.Message):
    __slots__ = ("backlogs",)
    class Backlog(_message.Message):
        __slots__ = ("group", "offset", "start", "end", "age_ms", "holes", "skipped")
        GROUP_FIELD_NUMBER: _ClassVar[int]
        OFFSET_FIELD_NUMBER: _ClassVar[int]
        START_FIELD_NUMBER: _ClassVar[int]
        END_FIELD_NUMBER: _ClassVar[int]
        AGE_MS_FIELD_NUMBER: _ClassVar[int]
        HOLES_FIELD_NUMBER: _ClassVar[int]
        SKIPPED_FIELD_NUMBER: _ClassVar[int]
        group: int
        offset: int
        start: int
        end: int
        age_ms: int
        holes: int
        skipped: int
        def __init__(self, group: _Optional[int] = ..., offset: _Optional[int] = ..., start: _Optional[int] = ..., end: _Optional[int] = ..., age_ms: _Optional[int] = ..., holes: _Optional[int] = ..., skipped: _Optional[int] = ...) -> None: ...
    BACKLOGS_FIELD_NUMBER: _ClassVar[int]
    backlogs: _containers.RepeatedCompositeFieldContainer[BacklogsReply.Backlog]
    def __init__(self, backlogs: _Optional[_Iterable[_Union[BacklogsReply.Backlog, _Mapping]]] = ...) -> None: ...

class AcceptLossRequest(_message.Message):
    __slots__ = ("node_id", "group", "ranges", "has_commands")
    class Range(_message.Message):
        __slots__ = ("first_index", "next_index")
        FIRST_INDEX_FIELD_NUMBER: _ClassVar[int]
        NEXT_INDEX_FIELD_NUMBER: _ClassVar[int]
        first_index: int
        next_index: int
        def __init__(self, first_index: _Optional[int] = ..., next_index: _Optional[int] = ...) -> None: ...
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    RANGES_FIELD_NUMBER: _ClassVar[int]
    HAS_COMMANDS_FIELD_NUMBER: _ClassVar[int]
    node_id: str
    group: int
    ranges: _containers.RepeatedCompositeFieldContainer[AcceptLossRequest.Range]
    has_commands: bool
    def __init__(self, node_id: _Optional[str] = ..., group: _Optional[int] = ..., ranges: _Optional[_Iterable[_Union[AcceptLossRequest.Range, _Mapping]]] = ..., has_commands: bool = ...) -> None: ...

class AcceptLossResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CopiesRequest(_message.Message):
    __slots__ = ("groups", "committed_from")
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_FROM_FIELD_NUMBER: _ClassVar[int]
    groups: _containers.RepeatedScalarFieldContainer[int]
    committed_from: int
    def __init__(self, groups: _Optional[_Iterable[int]] = ..., committed_from: _Optional[int] = ...) -> None: ...

class CopiesReply(_message.Message):
    __slots__ = ("copies", "node_id", "committed")
    class Quarantined(_message.Message):
        __slots__ = ("is_reading", "error", "directory", "last_term", "last_index", "end_offset", "last_write_ms", "missing_offsets", "first_missing", "whole_term", "whole_index")
        IS_READING_FIELD_NUMBER: _ClassVar[int]
        ERROR_FIELD_NUMBER: _ClassVar[int]
        DIRECTORY_FIELD_NUMBER: _ClassVar[int]
        LAST_TERM_FIELD_NUMBER: _ClassVar[int]
        LAST_INDEX_FIELD_NUMBER: _ClassVar[int]
        END_OFFSET_FIELD_NUMBER: _ClassVar[int]
        LAST_WRITE_MS_FIELD_NUMBER: _ClassVar[int]
        MISSING_OFFSETS_FIELD_NUMBER: _ClassVar[int]
        FIRST_MISSING_FIELD_NUMBER: _ClassVar[int]
        WHOLE_TERM_FIELD_NUMBER: _ClassVar[int]
        WHOLE_INDEX_FIELD_NUMBER: _ClassVar[int]
        is_reading: bool
        error: str
        directory: str
        last_term: int
        last_index: int
        end_offset: int
        last_write_ms: int
        missing_offsets: int
        first_missing: int
        whole_term: int
        whole_index: int
        def __init__(self, is_reading: bool = ..., error: _Optional[str] = ..., directory: _Optional[str] = ..., last_term: _Optional[int] = ..., last_index: _Optional[int] = ..., end_offset: _Optional[int] = ..., last_write_ms: _Optional[int] = ..., missing_offsets: _Optional[int] = ..., first_missing: _Optional[int] = ..., whole_term: _Optional[int] = ..., whole_index: _Optional[int] = ...) -> None: ...
    class Committed(_message.Message):
        __slots__ = ("start_index", "base_offset", "prev_term", "prev_timestamp_ms", "last_index", "last_term", "headers")
        START_INDEX_FIELD_NUMBER: _ClassVar[int]
        BASE_OFFSET_FIELD_NUMBER: _ClassVar[int]
        PREV_TERM_FIELD_NUMBER: _ClassVar[int]
        PREV_TIMESTAMP_MS_FIELD_NUMBER: _ClassVar[int]
        LAST_INDEX_FIELD_NUMBER: _ClassVar[int]
        LAST_TERM_FIELD_NUMBER: _ClassVar[int]
        HEADERS_FIELD_NUMBER: _ClassVar[int]
        start_index: int
        base_offset: int
        prev_term: int
        prev_timestamp_ms: int
        last_index: int
        last_term: int
        headers: bytes
        def __init__(self, start_index: _Optional[int] = ..., base_offset: _Optional[int] = ..., prev_term: _Optional[int] = ..., prev_timestamp_ms: _Optional[int] = ..., last_index: _Optional[int] = ..., last_term: _Optional[int] = ..., headers: _Optional[bytes] = ...) -> None: ...
    class Copy(_message.Message):
        __slots__ = ("group", "closed", "term", "last_term", "last_index", "end_offset", "last_write_ms", "voters", "outgoing", "is_leader", "is_recovering", "quarantined")
        GROUP_FIELD_NUMBER: _ClassVar[int]
        CLOSED_FIELD_NUMBER: _ClassVar[int]
        TERM_FIELD_NUMBER: _ClassVar[int]
        LAST_TERM_FIELD_NUMBER: _ClassVar[int]
        LAST_INDEX_FIELD_NUMBER: _ClassVar[int]
        END_OFFSET_FIELD_NUMBER: _ClassVar[int]
        LAST_WRITE_MS_FIELD_NUMBER: _ClassVar[int]
        VOTERS_FIELD_NUMBER: _ClassVar[int]
        OUTGOING_FIELD_NUMBER: _ClassVar[int]
        IS_LEADER_FIELD_NUMBER: _ClassVar[int]
        IS_RECOVERING_FIELD_NUMBER: _ClassVar[int]
        QUARANTINED_FIELD_NUMBER: _ClassVar[int]
        group: int
        closed: str
        term: int
        last_term: int
        last_index: int
        end_offset: int
        last_write_ms: int
        voters: _containers.RepeatedScalarFieldContainer[str]
        outgoing: _containers.RepeatedScalarFieldContainer[str]
        is_leader: bool
        is_recovering: bool
        quarantined: CopiesReply.Quarantined
        def __init__(self, group: _Optional[int] = ..., closed: _Optional[str] = ..., term: _Optional[int] = ..., last_term: _Optional[int] = ..., last_index: _Optional[int] = ..., end_offset: _Optional[int] = ..., last_write_ms: _Optional[int] = ..., voters: _Optional[_Iterable[str]] = ..., outgoing: _Optional[_Iterable[str]] = ..., is_leader: bool = ..., is_recovering: bool = ..., quarantined: _Optional[_Union[CopiesReply.Quarantined, _Mapping]] = ...) -> None: ...
    COPIES_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_FIELD_NUMBER: _ClassVar[int]
    copies: _containers.RepeatedCompositeFieldContainer[CopiesReply.Copy]
    node_id: str
    committed: CopiesReply.Committed
    def __init__(self, copies: _Optional[_Iterable[_Union[CopiesReply.Copy, _Mapping]]] = ..., node_id: _Optional[str] = ..., committed: _Optional[_Union[CopiesReply.Committed, _Mapping]] = ...) -> None: ...

class ProblemsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ProblemsReply(_message.Message):
    __slots__ = ("problems",)
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    problems: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, problems: _Optional[_Iterable[bytes]] = ...) -> None: ...

class MetricsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class MetricsReply(_message.Message):
    __slots__ = ("text",)
    TEXT_FIELD_NUMBER: _ClassVar[int]
    text: bytes
    def __init__(self, text: _Optional[bytes] = ...) -> None: ...
