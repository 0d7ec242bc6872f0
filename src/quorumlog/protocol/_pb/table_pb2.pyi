from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Entry(_message.Message):
    __slots__ = ("key", "value", "revision", "created_revision", "lease", "expires_in_ms", "fencing_token")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    CREATED_REVISION_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_IN_MS_FIELD_NUMBER: _ClassVar[int]
    FENCING_TOKEN_FIELD_NUMBER: _ClassVar[int]
    key: str
    value: bytes
    revision: int
    created_revision: int
    lease: int
    expires_in_ms: int
    fencing_token: int
    def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ..., revision: _Optional[int] = ..., created_revision: _Optional[int] = ..., lease: _Optional[int] = ..., expires_in_ms: _Optional[int] = ..., fencing_token: _Optional[int] = ...) -> None: ...

class GetRequest(_message.Message):
    __slots__ = ("table", "topic_id", "direct", "keys", "local")
    TABLE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    LOCAL_FIELD_NUMBER: _ClassVar[int]
    table: str
    topic_id: int
    direct: bool
    keys: _containers.RepeatedScalarFieldContainer[str]
    local: bool
    def __init__(self, table: _Optional[str] = ..., topic_id: _Optional[int] = ..., direct: bool = ..., keys: _Optional[_Iterable[str]] = ..., local: bool = ...) -> None: ...

class GetResponse(_message.Message):
    __slots__ = ("topic_id", "revision", "entries")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    topic_id: int
    revision: int
    entries: _containers.RepeatedCompositeFieldContainer[Entry]
    def __init__(self, topic_id: _Optional[int] = ..., revision: _Optional[int] = ..., entries: _Optional[_Iterable[_Union[Entry, _Mapping]]] = ...) -> None: ...

class ListRequest(_message.Message):
    __slots__ = ("table", "topic_id", "direct", "prefix", "local", "after", "limit")
    TABLE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    LOCAL_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    table: str
    topic_id: int
    direct: bool
    prefix: str
    local: bool
    after: str
    limit: int
    def __init__(self, table: _Optional[str] = ..., topic_id: _Optional[int] = ..., direct: bool = ..., prefix: _Optional[str] = ..., local: bool = ..., after: _Optional[str] = ..., limit: _Optional[int] = ...) -> None: ...

class ListResponse(_message.Message):
    __slots__ = ("topic_id", "revision", "entries", "has_more")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    HAS_MORE_FIELD_NUMBER: _ClassVar[int]
    topic_id: int
    revision: int
    entries: _containers.RepeatedCompositeFieldContainer[Entry]
    has_more: bool
    def __init__(self, topic_id: _Optional[int] = ..., revision: _Optional[int] = ..., entries: _Optional[_Iterable[_Union[Entry, _Mapping]]] = ..., has_more: bool = ...) -> None: ...

class Event(_message.Message):
    __slots__ = ("key", "value", "revision", "timestamp_ms", "expired")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_MS_FIELD_NUMBER: _ClassVar[int]
    EXPIRED_FIELD_NUMBER: _ClassVar[int]
    key: str
    value: bytes
    revision: int
    timestamp_ms: int
    expired: bool
    def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ..., revision: _Optional[int] = ..., timestamp_ms: _Optional[int] = ..., expired: bool = ...) -> None: ...

class HistoryRequest(_message.Message):
    __slots__ = ("table", "topic_id", "direct", "key", "cursor")
    TABLE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    table: str
    topic_id: int
    direct: bool
    key: str
    cursor: int
    def __init__(self, table: _Optional[str] = ..., topic_id: _Optional[int] = ..., direct: bool = ..., key: _Optional[str] = ..., cursor: _Optional[int] = ...) -> None: ...

class HistoryResponse(_message.Message):
    __slots__ = ("topic_id", "events", "cursor")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    topic_id: int
    events: _containers.RepeatedCompositeFieldContainer[Event]
    cursor: int
    def __init__(self, topic_id: _Optional[int] = ..., events: _Optional[_Iterable[_Union[Event, _Mapping]]] = ..., cursor: _Optional[int] = ...) -> None: ...

class WatchRequest(_message.Message):
    __slots__ = ("table", "topic_id", "direct", "prefix", "exact", "start_revision", "wait_ms")
    TABLE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    EXACT_FIELD_NUMBER: _ClassVar[int]
    START_REVISION_FIELD_NUMBER: _ClassVar[int]
    WAIT_MS_FIELD_NUMBER: _ClassVar[int]
    table: str
    topic_id: int
    direct: bool
    prefix: str
    exact: bool
    start_revision: int
    wait_ms: int
    def __init__(self, table: _Optional[str] = ..., topic_id: _Optional[int] = ..., direct: bool = ..., prefix: _Optional[str] = ..., exact: bool = ..., start_revision: _Optional[int] = ..., wait_ms: _Optional[int] = ...) -> None: ...

class WatchResponse(_message.Message):
    __slots__ = ("topic_id", "events", "next_revision", "revision")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    NEXT_REVISION_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    topic_id: int
    events: _containers.RepeatedCompositeFieldContainer[Event]
    next_revision: int
    revision: int
    def __init__(self, topic_id: _Optional[int] = ..., events: _Optional[_Iterable[_Union[Event, _Mapping]]] = ..., next_revision: _Optional[int] = ..., revision: _Optional[int] = ...) -> None: ...

class ReadLockRequest(_message.Message):
    __slots__ = ("table", "topic_id", "direct", "lock", "lease", "known_revision", "wait_ms")
    TABLE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    LOCK_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    KNOWN_REVISION_FIELD_NUMBER: _ClassVar[int]
    WAIT_MS_FIELD_NUMBER: _ClassVar[int]
    table: str
    topic_id: int
    direct: bool
    lock: str
    lease: int
    known_revision: int
    wait_ms: int
    def __init__(self, table: _Optional[str] = ..., topic_id: _Optional[int] = ..., direct: bool = ..., lock: _Optional[str] = ..., lease: _Optional[int] = ..., known_revision: _Optional[int] = ..., wait_ms: _Optional[int] = ...) -> None: ...

class Holder(_message.Message):
    __slots__ = ("token", "value", "revision")
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    token: int
    value: str
    revision: int
    def __init__(self, token: _Optional[int] = ..., value: _Optional[str] = ..., revision: _Optional[int] = ...) -> None: ...

class ReadLockResponse(_message.Message):
    __slots__ = ("topic_id", "holders", "waiting")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    HOLDERS_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    topic_id: int
    holders: _containers.RepeatedCompositeFieldContainer[Holder]
    waiting: int
    def __init__(self, topic_id: _Optional[int] = ..., holders: _Optional[_Iterable[_Union[Holder, _Mapping]]] = ..., waiting: _Optional[int] = ...) -> None: ...

class ListLocksRequest(_message.Message):
    __slots__ = ("table", "topic_id", "direct", "prefix", "after", "limit")
    TABLE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    table: str
    topic_id: int
    direct: bool
    prefix: str
    after: str
    limit: int
    def __init__(self, table: _Optional[str] = ..., topic_id: _Optional[int] = ..., direct: bool = ..., prefix: _Optional[str] = ..., after: _Optional[str] = ..., limit: _Optional[int] = ...) -> None: ...

class Lock(_message.Message):
    __slots__ = ("name", "holders", "holder_count", "waiting")
    NAME_FIELD_NUMBER: _ClassVar[int]
    HOLDERS_FIELD_NUMBER: _ClassVar[int]
    HOLDER_COUNT_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    name: str
    holders: _containers.RepeatedCompositeFieldContainer[Holder]
    holder_count: int
    waiting: int
    def __init__(self, name: _Optional[str] = ..., holders: _Optional[_Iterable[_Union[Holder, _Mapping]]] = ..., holder_count: _Optional[int] = ..., waiting: _Optional[int] = ...) -> None: ...

class ListLocksResponse(_message.Message):
    __slots__ = ("topic_id", "locks", "has_more")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    LOCKS_FIELD_NUMBER: _ClassVar[int]
    HAS_MORE_FIELD_NUMBER: _ClassVar[int]
    topic_id: int
    locks: _containers.RepeatedCompositeFieldContainer[Lock]
    has_more: bool
    def __init__(self, topic_id: _Optional[int] = ..., locks: _Optional[_Iterable[_Union[Lock, _Mapping]]] = ..., has_more: bool = ...) -> None: ...

class Comparison(_message.Message):
    __slots__ = ("key", "revision", "present", "value")
    KEY_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    PRESENT_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    key: str
    revision: int
    present: bool
    value: bytes
    def __init__(self, key: _Optional[str] = ..., revision: _Optional[int] = ..., present: bool = ..., value: _Optional[bytes] = ...) -> None: ...

class Change(_message.Message):
    __slots__ = ("key", "value", "ttl_ms", "lease")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    key: str
    value: bytes
    ttl_ms: int
    lease: int
    def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ..., ttl_ms: _Optional[int] = ..., lease: _Optional[int] = ...) -> None: ...

class Record(_message.Message):
    __slots__ = ("key", "value", "headers", "event_time_ms")
    class HeadersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    HEADERS_FIELD_NUMBER: _ClassVar[int]
    EVENT_TIME_MS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    headers: _containers.ScalarMap[str, bytes]
    event_time_ms: int
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., headers: _Optional[_Mapping[str, bytes]] = ..., event_time_ms: _Optional[int] = ...) -> None: ...

class Part(_message.Message):
    __slots__ = ("topic", "partition", "topic_id", "changes", "records")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    topic_id: int
    changes: _containers.RepeatedCompositeFieldContainer[Change]
    records: _containers.RepeatedCompositeFieldContainer[Record]
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., topic_id: _Optional[int] = ..., changes: _Optional[_Iterable[_Union[Change, _Mapping]]] = ..., records: _Optional[_Iterable[_Union[Record, _Mapping]]] = ...) -> None: ...

class Transaction(_message.Message):
    __slots__ = ("comparisons", "changes", "fencing_token", "held", "parts")
    COMPARISONS_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    FENCING_TOKEN_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    comparisons: _containers.RepeatedCompositeFieldContainer[Comparison]
    changes: _containers.RepeatedCompositeFieldContainer[Change]
    fencing_token: int
    held: _containers.RepeatedScalarFieldContainer[int]
    parts: _containers.RepeatedCompositeFieldContainer[Part]
    def __init__(self, comparisons: _Optional[_Iterable[_Union[Comparison, _Mapping]]] = ..., changes: _Optional[_Iterable[_Union[Change, _Mapping]]] = ..., fencing_token: _Optional[int] = ..., held: _Optional[_Iterable[int]] = ..., parts: _Optional[_Iterable[_Union[Part, _Mapping]]] = ...) -> None: ...

class Grant(_message.Message):
    __slots__ = ("ttl_ms", "lock", "max_holders", "value", "only_if_free")
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    LOCK_FIELD_NUMBER: _ClassVar[int]
    MAX_HOLDERS_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    ONLY_IF_FREE_FIELD_NUMBER: _ClassVar[int]
    ttl_ms: int
    lock: str
    max_holders: int
    value: str
    only_if_free: bool
    def __init__(self, ttl_ms: _Optional[int] = ..., lock: _Optional[str] = ..., max_holders: _Optional[int] = ..., value: _Optional[str] = ..., only_if_free: bool = ...) -> None: ...

class Announce(_message.Message):
    __slots__ = ("lease", "value")
    LEASE_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    lease: int
    value: str
    def __init__(self, lease: _Optional[int] = ..., value: _Optional[str] = ...) -> None: ...

class Command(_message.Message):
    __slots__ = ("request_id", "transaction", "grant", "renew", "revoke", "announce", "await_parts")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    GRANT_FIELD_NUMBER: _ClassVar[int]
    RENEW_FIELD_NUMBER: _ClassVar[int]
    REVOKE_FIELD_NUMBER: _ClassVar[int]
    ANNOUNCE_FIELD_NUMBER: _ClassVar[int]
    AWAIT_PARTS_FIELD_NUMBER: _ClassVar[int]
    request_id: bytes
    transaction: Transaction
    grant: Grant
    renew: int
    revoke: int
    announce: Announce
    await_parts: int
    def __init__(self, request_id: _Optional[bytes] = ..., transaction: _Optional[_Union[Transaction, _Mapping]] = ..., grant: _Optional[_Union[Grant, _Mapping]] = ..., renew: _Optional[int] = ..., revoke: _Optional[int] = ..., announce: _Optional[_Union[Announce, _Mapping]] = ..., await_parts: _Optional[int] = ...) -> None: ...

class FailedComparison(_message.Message):
    __slots__ = ("number", "revision")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    number: int
    revision: int
    def __init__(self, number: _Optional[int] = ..., revision: _Optional[int] = ...) -> None: ...

class Error(_message.Message):
    __slots__ = ("reason", "message", "metadata", "retryable")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    REASON_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    RETRYABLE_FIELD_NUMBER: _ClassVar[int]
    reason: str
    message: str
    metadata: _containers.ScalarMap[str, str]
    retryable: bool
    def __init__(self, reason: _Optional[str] = ..., message: _Optional[str] = ..., metadata: _Optional[_Mapping[str, str]] = ..., retryable: bool = ...) -> None: ...

class Result(_message.Message):
    __slots__ = ("error", "revision", "failed", "lease", "is_holder", "has_pending_parts", "delayed")
    ERROR_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    IS_HOLDER_FIELD_NUMBER: _ClassVar[int]
    HAS_PENDING_PARTS_FIELD_NUMBER: _ClassVar[int]
    DELAYED_FIELD_NUMBER: _ClassVar[int]
    error: Error
    revision: int
    failed: _containers.RepeatedCompositeFieldContainer[FailedComparison]
    lease: int
    is_holder: bool
    has_pending_parts: bool
    delayed: _containers.RepeatedCompositeFieldContainer[Part]
    def __init__(self, error: _Optional[_Union[Error, _Mapping]] = ..., revision: _Optional[int] = ..., failed: _Optional[_Iterable[_Union[FailedComparison, _Mapping]]] = ..., lease: _Optional[int] = ..., is_holder: bool = ..., has_pending_parts: bool = ..., delayed: _Optional[_Iterable[_Union[Part, _Mapping]]] = ...) -> None: ...

class Attempt(_message.Message):
    __slots__ = ("epoch", "ends_epoch", "since", "caller")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    ENDS_EPOCH_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    CALLER_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    ends_epoch: bool
    since: int
    caller: int
    def __init__(self, epoch: _Optional[int] = ..., ends_epoch: bool = ..., since: _Optional[int] = ..., caller: _Optional[int] = ...) -> None: ...

class LeaderEpoch(_message.Message):
    __slots__ = ("number", "end", "is_enforced", "is_stale")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    IS_ENFORCED_FIELD_NUMBER: _ClassVar[int]
    IS_STALE_FIELD_NUMBER: _ClassVar[int]
    number: int
    end: int
    is_enforced: bool
    is_stale: bool
    def __init__(self, number: _Optional[int] = ..., end: _Optional[int] = ..., is_enforced: bool = ..., is_stale: bool = ...) -> None: ...

class WriteRequest(_message.Message):
    __slots__ = ("table", "topic_id", "direct", "commands", "attempt")
    TABLE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    COMMANDS_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    table: str
    topic_id: int
    direct: bool
    commands: _containers.RepeatedCompositeFieldContainer[Command]
    attempt: Attempt
    def __init__(self, table: _Optional[str] = ..., topic_id: _Optional[int] = ..., direct: bool = ..., commands: _Optional[_Iterable[_Union[Command, _Mapping]]] = ..., attempt: _Optional[_Union[Attempt, _Mapping]] = ...) -> None: ...

class WriteResponse(_message.Message):
    __slots__ = ("topic_id", "results", "epoch")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    topic_id: int
    results: _containers.RepeatedCompositeFieldContainer[Result]
    epoch: LeaderEpoch
    def __init__(self, topic_id: _Optional[int] = ..., results: _Optional[_Iterable[_Union[Result, _Mapping]]] = ..., epoch: _Optional[_Union[LeaderEpoch, _Mapping]] = ...) -> None: ...

class ReceiveRequest(_message.Message):
    __slots__ = ("table", "topic_id", "direct", "topic", "lease", "sequence", "max_records", "wait_ms")
    TABLE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    MAX_RECORDS_FIELD_NUMBER: _ClassVar[int]
    WAIT_MS_FIELD_NUMBER: _ClassVar[int]
    table: str
    topic_id: int
    direct: bool
    topic: str
    lease: int
    sequence: int
    max_records: int
    wait_ms: int
    def __init__(self, table: _Optional[str] = ..., topic_id: _Optional[int] = ..., direct: bool = ..., topic: _Optional[str] = ..., lease: _Optional[int] = ..., sequence: _Optional[int] = ..., max_records: _Optional[int] = ..., wait_ms: _Optional[int] = ...) -> None: ...

class Job(_message.Message):
    __slots__ = ("key", "value", "headers", "partition", "offset", "timestamp_ms", "attempt", "is_redriven", "event_time_ms", "version")
    class HeadersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    HEADERS_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_MS_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    IS_REDRIVEN_FIELD_NUMBER: _ClassVar[int]
    EVENT_TIME_MS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    headers: _containers.ScalarMap[str, bytes]
    partition: int
    offset: int
    timestamp_ms: int
    attempt: int
    is_redriven: bool
    event_time_ms: int
    version: int
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., headers: _Optional[_Mapping[str, bytes]] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ..., timestamp_ms: _Optional[int] = ..., attempt: _Optional[int] = ..., is_redriven: bool = ..., event_time_ms: _Optional[int] = ..., version: _Optional[int] = ...) -> None: ...

class ReceiveResponse(_message.Message):
    __slots__ = ("topic_id", "jobs", "is_delivered", "can_postpone")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    JOBS_FIELD_NUMBER: _ClassVar[int]
    IS_DELIVERED_FIELD_NUMBER: _ClassVar[int]
    CAN_POSTPONE_FIELD_NUMBER: _ClassVar[int]
    topic_id: int
    jobs: _containers.RepeatedCompositeFieldContainer[Job]
    is_delivered: bool
    can_postpone: bool
    def __init__(self, topic_id: _Optional[int] = ..., jobs: _Optional[_Iterable[_Union[Job, _Mapping]]] = ..., is_delivered: bool = ..., can_postpone: bool = ...) -> None: ...

class Settlement(_message.Message):
    __slots__ = ("sequence", "partition", "is_redriven", "offsets", "outcome", "delay_ms", "reason")
    class Outcome(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        ACCEPT: _ClassVar[Settlement.Outcome]
        RELEASE: _ClassVar[Settlement.Outcome]
        REJECT: _ClassVar[Settlement.Outcome]
        GIVE_BACK: _ClassVar[Settlement.Outcome]
    ACCEPT: Settlement.Outcome
    RELEASE: Settlement.Outcome
    REJECT: Settlement.Outcome
    GIVE_BACK: Settlement.Outcome
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    IS_REDRIVEN_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    DELAY_MS_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    sequence: int
    partition: int
    is_redriven: bool
    offsets: _containers.RepeatedScalarFieldContainer[int]
    outcome: Settlement.Outcome
    delay_ms: int
    reason: str
    def __init__(self, sequence: _Optional[int] = ..., partition: _Optional[int] = ..., is_redriven: bool = ..., offsets: _Optional[_Iterable[int]] = ..., outcome: _Optional[_Union[Settlement.Outcome, str]] = ..., delay_ms: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class SettleRequest(_message.Message):
    __slots__ = ("table", "topic_id", "direct", "topic", "lease", "settlements", "abandoned_sequence")
    TABLE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    SETTLEMENTS_FIELD_NUMBER: _ClassVar[int]
    ABANDONED_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    table: str
    topic_id: int
    direct: bool
    topic: str
    lease: int
    settlements: _containers.RepeatedCompositeFieldContainer[Settlement]
    abandoned_sequence: int
    def __init__(self, table: _Optional[str] = ..., topic_id: _Optional[int] = ..., direct: bool = ..., topic: _Optional[str] = ..., lease: _Optional[int] = ..., settlements: _Optional[_Iterable[_Union[Settlement, _Mapping]]] = ..., abandoned_sequence: _Optional[int] = ...) -> None: ...

class SettleResponse(_message.Message):
    __slots__ = ("topic_id",)
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    topic_id: int
    def __init__(self, topic_id: _Optional[int] = ...) -> None: ...

class AlterQueueRequest(_message.Message):
    __slots__ = ("table", "topic_id", "direct", "topic", "action", "in_dead_letters", "records_id", "partition", "offset", "count")
    class Action(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        ACTION_UNSPECIFIED: _ClassVar[AlterQueueRequest.Action]
        ACTION_SKIP: _ClassVar[AlterQueueRequest.Action]
        ACTION_REDRIVE: _ClassVar[AlterQueueRequest.Action]
        ACTION_DISCARD: _ClassVar[AlterQueueRequest.Action]
        ACTION_ACCEPT_LOSS: _ClassVar[AlterQueueRequest.Action]
    ACTION_UNSPECIFIED: AlterQueueRequest.Action
    ACTION_SKIP: AlterQueueRequest.Action
    ACTION_REDRIVE: AlterQueueRequest.Action
    ACTION_DISCARD: AlterQueueRequest.Action
    ACTION_ACCEPT_LOSS: AlterQueueRequest.Action
    TABLE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    ACTION_FIELD_NUMBER: _ClassVar[int]
    IN_DEAD_LETTERS_FIELD_NUMBER: _ClassVar[int]
    RECORDS_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    table: str
    topic_id: int
    direct: bool
    topic: str
    action: AlterQueueRequest.Action
    in_dead_letters: bool
    records_id: int
    partition: int
    offset: int
    count: int
    def __init__(self, table: _Optional[str] = ..., topic_id: _Optional[int] = ..., direct: bool = ..., topic: _Optional[str] = ..., action: _Optional[_Union[AlterQueueRequest.Action, str]] = ..., in_dead_letters: bool = ..., records_id: _Optional[int] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ..., count: _Optional[int] = ...) -> None: ...

class AlterQueueResponse(_message.Message):
    __slots__ = ("topic_id", "is_changed")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    IS_CHANGED_FIELD_NUMBER: _ClassVar[int]
    topic_id: int
    is_changed: bool
    def __init__(self, topic_id: _Optional[int] = ..., is_changed: bool = ...) -> None: ...

class SharedGroupRequest(_message.Message):
    __slots__ = ("table", "topic_id", "direct")
    TABLE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    table: str
    topic_id: int
    direct: bool
    def __init__(self, table: _Optional[str] = ..., topic_id: _Optional[int] = ..., direct: bool = ...) -> None: ...

class SharedGroupResponse(_message.Message):
    __slots__ = ("topic_id",)
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    topic_id: int
    def __init__(self, topic_id: _Optional[int] = ...) -> None: ...

class ListSharedGroupsRequest(_message.Message):
    __slots__ = ("table", "topic_id", "direct", "cursor")
    TABLE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    table: str
    topic_id: int
    direct: bool
    cursor: str
    def __init__(self, table: _Optional[str] = ..., topic_id: _Optional[int] = ..., direct: bool = ..., cursor: _Optional[str] = ...) -> None: ...

class ListSharedGroupsResponse(_message.Message):
    __slots__ = ("topic_id", "groups", "cursor")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    topic_id: int
    groups: _containers.RepeatedScalarFieldContainer[str]
    cursor: str
    def __init__(self, topic_id: _Optional[int] = ..., groups: _Optional[_Iterable[str]] = ..., cursor: _Optional[str] = ...) -> None: ...

class DeliverRequest(_message.Message):
    __slots__ = ("source", "revisions", "parts")
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    REVISIONS_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    source: int
    revisions: _containers.RepeatedScalarFieldContainer[int]
    parts: _containers.RepeatedCompositeFieldContainer[Part]
    def __init__(self, source: _Optional[int] = ..., revisions: _Optional[_Iterable[int]] = ..., parts: _Optional[_Iterable[_Union[Part, _Mapping]]] = ...) -> None: ...

class DeliverResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class SealRequest(_message.Message):
    __slots__ = ("table", "topic_id", "direct")
    TABLE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    table: str
    topic_id: int
    direct: bool
    def __init__(self, table: _Optional[str] = ..., topic_id: _Optional[int] = ..., direct: bool = ...) -> None: ...

class SealResponse(_message.Message):
    __slots__ = ("topic_id",)
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    topic_id: int
    def __init__(self, topic_id: _Optional[int] = ...) -> None: ...

class MoveSharedGroupRequest(_message.Message):
    __slots__ = ("table", "topic_id", "direct", "target", "after", "copied_end")
    TABLE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    COPIED_END_FIELD_NUMBER: _ClassVar[int]
    table: str
    topic_id: int
    direct: bool
    target: int
    after: str
    copied_end: int
    def __init__(self, table: _Optional[str] = ..., topic_id: _Optional[int] = ..., direct: bool = ..., target: _Optional[int] = ..., after: _Optional[str] = ..., copied_end: _Optional[int] = ...) -> None: ...

class ConfirmTransactionRequest(_message.Message):
    __slots__ = ("transactional_id", "producer_id", "epoch", "partitions", "groups", "adds")
    TRANSACTIONAL_ID_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    ADDS_FIELD_NUMBER: _ClassVar[int]
    transactional_id: str
    producer_id: int
    epoch: int
    partitions: _containers.RepeatedScalarFieldContainer[int]
    groups: _containers.RepeatedScalarFieldContainer[str]
    adds: bool
    def __init__(self, transactional_id: _Optional[str] = ..., producer_id: _Optional[int] = ..., epoch: _Optional[int] = ..., partitions: _Optional[_Iterable[int]] = ..., groups: _Optional[_Iterable[str]] = ..., adds: bool = ...) -> None: ...

class ConfirmTransactionResponse(_message.Message):
    __slots__ = ("refusal", "message", "after_revision", "missing_partitions", "missing_groups", "delayed_partitions")
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    AFTER_REVISION_FIELD_NUMBER: _ClassVar[int]
    MISSING_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    MISSING_GROUPS_FIELD_NUMBER: _ClassVar[int]
    DELAYED_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    refusal: str
    message: str
    after_revision: int
    missing_partitions: _containers.RepeatedScalarFieldContainer[int]
    missing_groups: _containers.RepeatedScalarFieldContainer[str]
    delayed_partitions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, refusal: _Optional[str] = ..., message: _Optional[str] = ..., after_revision: _Optional[int] = ..., missing_partitions: _Optional[_Iterable[int]] = ..., missing_groups: _Optional[_Iterable[str]] = ..., delayed_partitions: _Optional[_Iterable[int]] = ...) -> None: ...

class End(_message.Message):
    __slots__ = ("producer_id", "epoch", "is_commit", "after_revision", "revision")
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    IS_COMMIT_FIELD_NUMBER: _ClassVar[int]
    AFTER_REVISION_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    producer_id: int
    epoch: int
    is_commit: bool
    after_revision: int
    revision: int
    def __init__(self, producer_id: _Optional[int] = ..., epoch: _Optional[int] = ..., is_commit: bool = ..., after_revision: _Optional[int] = ..., revision: _Optional[int] = ...) -> None: ...

class TargetEnds(_message.Message):
    __slots__ = ("raft_group", "group", "ends")
    RAFT_GROUP_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    ENDS_FIELD_NUMBER: _ClassVar[int]
    raft_group: int
    group: str
    ends: _containers.RepeatedCompositeFieldContainer[End]
    def __init__(self, raft_group: _Optional[int] = ..., group: _Optional[str] = ..., ends: _Optional[_Iterable[_Union[End, _Mapping]]] = ...) -> None: ...

class EndTransactionsRequest(_message.Message):
    __slots__ = ("targets",)
    TARGETS_FIELD_NUMBER: _ClassVar[int]
    targets: _containers.RepeatedCompositeFieldContainer[TargetEnds]
    def __init__(self, targets: _Optional[_Iterable[_Union[TargetEnds, _Mapping]]] = ...) -> None: ...

class TargetResult(_message.Message):
    __slots__ = ("error", "had_offsets")
    ERROR_FIELD_NUMBER: _ClassVar[int]
    HAD_OFFSETS_FIELD_NUMBER: _ClassVar[int]
    error: Error
    had_offsets: bool
    def __init__(self, error: _Optional[_Union[Error, _Mapping]] = ..., had_offsets: bool = ...) -> None: ...

class EndTransactionsResponse(_message.Message):
    __slots__ = ("results",)
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[TargetResult]
    def __init__(self, results: _Optional[_Iterable[_Union[TargetResult, _Mapping]]] = ...) -> None: ...

class HeldTransaction(_message.Message):
    __slots__ = ("partition", "group", "producer_id", "after_revision")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    AFTER_REVISION_FIELD_NUMBER: _ClassVar[int]
    partition: int
    group: str
    producer_id: int
    after_revision: int
    def __init__(self, partition: _Optional[int] = ..., group: _Optional[str] = ..., producer_id: _Optional[int] = ..., after_revision: _Optional[int] = ...) -> None: ...

class FindTransactionsRequest(_message.Message):
    __slots__ = ("topic_id", "transactions")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    TRANSACTIONS_FIELD_NUMBER: _ClassVar[int]
    topic_id: int
    transactions: _containers.RepeatedCompositeFieldContainer[HeldTransaction]
    def __init__(self, topic_id: _Optional[int] = ..., transactions: _Optional[_Iterable[_Union[HeldTransaction, _Mapping]]] = ...) -> None: ...

class FindTransactionsResponse(_message.Message):
    __slots__ = ("transactional_ids",)
    TRANSACTIONAL_IDS_FIELD_NUMBER: _ClassVar[int]
    transactional_ids: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, transactional_ids: _Optional[_Iterable[str]] = ...) -> None: ...

class KafkaTransaction(_message.Message):
    __slots__ = ("transactional_id", "revision", "began_ms", "timeout_ms", "topics", "groups", "hidden")
    class Partitions(_message.Message):
        __slots__ = ("partitions",)
        PARTITIONS_FIELD_NUMBER: _ClassVar[int]
        partitions: _containers.RepeatedScalarFieldContainer[int]
        def __init__(self, partitions: _Optional[_Iterable[int]] = ...) -> None: ...
    class TopicsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: KafkaTransaction.Partitions
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[KafkaTransaction.Partitions, _Mapping]] = ...) -> None: ...
    TRANSACTIONAL_ID_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    BEGAN_MS_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    HIDDEN_FIELD_NUMBER: _ClassVar[int]
    transactional_id: str
    revision: int
    began_ms: int
    timeout_ms: int
    topics: _containers.MessageMap[str, KafkaTransaction.Partitions]
    groups: _containers.RepeatedScalarFieldContainer[str]
    hidden: int
    def __init__(self, transactional_id: _Optional[str] = ..., revision: _Optional[int] = ..., began_ms: _Optional[int] = ..., timeout_ms: _Optional[int] = ..., topics: _Optional[_Mapping[str, KafkaTransaction.Partitions]] = ..., groups: _Optional[_Iterable[str]] = ..., hidden: _Optional[int] = ...) -> None: ...

class ListTransactionsRequest(_message.Message):
    __slots__ = ("table", "topic_id", "direct", "transactional_id", "cursor")
    TABLE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    TRANSACTIONAL_ID_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    table: str
    topic_id: int
    direct: bool
    transactional_id: str
    cursor: int
    def __init__(self, table: _Optional[str] = ..., topic_id: _Optional[int] = ..., direct: bool = ..., transactional_id: _Optional[str] = ..., cursor: _Optional[int] = ...) -> None: ...

class ListTransactionsResponse(_message.Message):
    __slots__ = ("topic_id", "transactions", "cursor")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    TRANSACTIONS_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    topic_id: int
    transactions: _containers.RepeatedCompositeFieldContainer[KafkaTransaction]
    cursor: int
    def __init__(self, topic_id: _Optional[int] = ..., transactions: _Optional[_Iterable[_Union[KafkaTransaction, _Mapping]]] = ..., cursor: _Optional[int] = ...) -> None: ...

class AbortTransactionRequest(_message.Message):
    __slots__ = ("table", "topic_id", "direct", "transactional_id", "revision")
    TABLE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    TRANSACTIONAL_ID_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    table: str
    topic_id: int
    direct: bool
    transactional_id: str
    revision: int
    def __init__(self, table: _Optional[str] = ..., topic_id: _Optional[int] = ..., direct: bool = ..., transactional_id: _Optional[str] = ..., revision: _Optional[int] = ...) -> None: ...

class AbortTransactionResponse(_message.Message):
    __slots__ = ("topic_id", "was_open")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    WAS_OPEN_FIELD_NUMBER: _ClassVar[int]
    topic_id: int
    was_open: bool
    def __init__(self, topic_id: _Optional[int] = ..., was_open: bool = ...) -> None: ...
