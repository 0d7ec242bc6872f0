from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Batch(_message.Message):
    __slots__ = ("body", "record_count", "body_crc", "codec", "producer_id", "producer_epoch", "sequence", "fencing_token")
    BODY_FIELD_NUMBER: _ClassVar[int]
    RECORD_COUNT_FIELD_NUMBER: _ClassVar[int]
    BODY_CRC_FIELD_NUMBER: _ClassVar[int]
    CODEC_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    FENCING_TOKEN_FIELD_NUMBER: _ClassVar[int]
    body: bytes
    record_count: int
    body_crc: int
    codec: int
    producer_id: int
    producer_epoch: int
    sequence: int
    fencing_token: int
    def __init__(self, body: _Optional[bytes] = ..., record_count: _Optional[int] = ..., body_crc: _Optional[int] = ..., codec: _Optional[int] = ..., producer_id: _Optional[int] = ..., producer_epoch: _Optional[int] = ..., sequence: _Optional[int] = ..., fencing_token: _Optional[int] = ...) -> None: ...

class ProduceRequest(_message.Message):
    __slots__ = ("topic", "partition", "batch", "request_id", "more", "takes_packed", "topic_id", "takes_throttle")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    TAKES_PACKED_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    TAKES_THROTTLE_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    batch: Batch
    request_id: int
    more: _containers.RepeatedCompositeFieldContainer[ProduceRequest]
    takes_packed: bool
    topic_id: int
    takes_throttle: bool
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., batch: _Optional[_Union[Batch, _Mapping]] = ..., request_id: _Optional[int] = ..., more: _Optional[_Iterable[_Union[ProduceRequest, _Mapping]]] = ..., takes_packed: bool = ..., topic_id: _Optional[int] = ..., takes_throttle: bool = ...) -> None: ...

class ProduceResponse(_message.Message):
    __slots__ = ("request_id", "base_offset", "timestamp_ms", "error", "more", "takes_packed", "topic_partitions", "throttled_ms")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    BASE_OFFSET_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_MS_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    TAKES_PACKED_FIELD_NUMBER: _ClassVar[int]
    TOPIC_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    THROTTLED_MS_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    base_offset: int
    timestamp_ms: int
    error: Error
    more: _containers.RepeatedCompositeFieldContainer[ProduceResponse]
    takes_packed: bool
    topic_partitions: int
    throttled_ms: int
    def __init__(self, request_id: _Optional[int] = ..., base_offset: _Optional[int] = ..., timestamp_ms: _Optional[int] = ..., error: _Optional[_Union[Error, _Mapping]] = ..., more: _Optional[_Iterable[_Union[ProduceResponse, _Mapping]]] = ..., takes_packed: bool = ..., topic_partitions: _Optional[int] = ..., throttled_ms: _Optional[int] = ...) -> None: ...

class ProduceAtRequest(_message.Message):
    __slots__ = ("topic", "partition", "batch", "expected_end", "topic_id")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_END_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    batch: Batch
    expected_end: int
    topic_id: int
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., batch: _Optional[_Union[Batch, _Mapping]] = ..., expected_end: _Optional[int] = ..., topic_id: _Optional[int] = ...) -> None: ...

class KeyCondition(_message.Message):
    __slots__ = ("key", "version", "present", "span")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    PRESENT_FIELD_NUMBER: _ClassVar[int]
    SPAN_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    version: int
    present: bool
    span: KeySpan
    def __init__(self, key: _Optional[bytes] = ..., version: _Optional[int] = ..., present: bool = ..., span: _Optional[_Union[KeySpan, _Mapping]] = ...) -> None: ...

class KeySpan(_message.Message):
    __slots__ = ("first_offset", "last_offset", "incarnation")
    FIRST_OFFSET_FIELD_NUMBER: _ClassVar[int]
    LAST_OFFSET_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    first_offset: int
    last_offset: int
    incarnation: int
    def __init__(self, first_offset: _Optional[int] = ..., last_offset: _Optional[int] = ..., incarnation: _Optional[int] = ...) -> None: ...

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

class KeyedQuery(_message.Message):
    __slots__ = ("items", "start_offset", "stop_offset", "witness_keys", "witness_offsets")
    class Item(_message.Message):
        __slots__ = ("types", "tags", "key")
        TYPES_FIELD_NUMBER: _ClassVar[int]
        TAGS_FIELD_NUMBER: _ClassVar[int]
        KEY_FIELD_NUMBER: _ClassVar[int]
        types: _containers.RepeatedScalarFieldContainer[bytes]
        tags: _containers.RepeatedScalarFieldContainer[bytes]
        key: bytes
        def __init__(self, types: _Optional[_Iterable[bytes]] = ..., tags: _Optional[_Iterable[bytes]] = ..., key: _Optional[bytes] = ...) -> None: ...
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    START_OFFSET_FIELD_NUMBER: _ClassVar[int]
    STOP_OFFSET_FIELD_NUMBER: _ClassVar[int]
    WITNESS_KEYS_FIELD_NUMBER: _ClassVar[int]
    WITNESS_OFFSETS_FIELD_NUMBER: _ClassVar[int]
    items: _containers.RepeatedCompositeFieldContainer[KeyedQuery.Item]
    start_offset: int
    stop_offset: int
    witness_keys: _containers.RepeatedScalarFieldContainer[bytes]
    witness_offsets: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, items: _Optional[_Iterable[_Union[KeyedQuery.Item, _Mapping]]] = ..., start_offset: _Optional[int] = ..., stop_offset: _Optional[int] = ..., witness_keys: _Optional[_Iterable[bytes]] = ..., witness_offsets: _Optional[_Iterable[int]] = ...) -> None: ...

class KeyedQueryConflict(_message.Message):
    __slots__ = ("cause", "offset", "key", "type")
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    cause: str
    offset: int
    key: str
    type: str
    def __init__(self, cause: _Optional[str] = ..., offset: _Optional[int] = ..., key: _Optional[str] = ..., type: _Optional[str] = ...) -> None: ...

class AppendKeyedRequest(_message.Message):
    __slots__ = ("topic", "partition", "batch", "conditions", "expected_end", "topic_id", "checkpoint", "attempt", "unless", "seen_offsets")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    CONDITIONS_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_END_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    UNLESS_FIELD_NUMBER: _ClassVar[int]
    SEEN_OFFSETS_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    batch: Batch
    conditions: _containers.RepeatedCompositeFieldContainer[KeyCondition]
    expected_end: int
    topic_id: int
    checkpoint: CheckpointMove
    attempt: Attempt
    unless: KeyedQuery
    seen_offsets: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., batch: _Optional[_Union[Batch, _Mapping]] = ..., conditions: _Optional[_Iterable[_Union[KeyCondition, _Mapping]]] = ..., expected_end: _Optional[int] = ..., topic_id: _Optional[int] = ..., checkpoint: _Optional[_Union[CheckpointMove, _Mapping]] = ..., attempt: _Optional[_Union[Attempt, _Mapping]] = ..., unless: _Optional[_Union[KeyedQuery, _Mapping]] = ..., seen_offsets: _Optional[_Iterable[int]] = ...) -> None: ...

class CheckpointMove(_message.Message):
    __slots__ = ("name", "start", "end")
    NAME_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    name: str
    start: int
    end: int
    def __init__(self, name: _Optional[str] = ..., start: _Optional[int] = ..., end: _Optional[int] = ...) -> None: ...

class FailedCondition(_message.Message):
    __slots__ = ("key", "actual")
    KEY_FIELD_NUMBER: _ClassVar[int]
    ACTUAL_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    actual: int
    def __init__(self, key: _Optional[bytes] = ..., actual: _Optional[int] = ...) -> None: ...

class AppendKeyedResponse(_message.Message):
    __slots__ = ("base_offset", "timestamp_ms", "versions", "is_duplicate", "failed", "actual_checkpoint", "actual_end", "epoch", "may_be_forgotten", "has_stream", "incarnation", "conflict")
    BASE_OFFSET_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_MS_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    IS_DUPLICATE_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    ACTUAL_CHECKPOINT_FIELD_NUMBER: _ClassVar[int]
    ACTUAL_END_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    MAY_BE_FORGOTTEN_FIELD_NUMBER: _ClassVar[int]
    HAS_STREAM_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    CONFLICT_FIELD_NUMBER: _ClassVar[int]
    base_offset: int
    timestamp_ms: int
    versions: _containers.RepeatedScalarFieldContainer[int]
    is_duplicate: bool
    failed: _containers.RepeatedCompositeFieldContainer[FailedCondition]
    actual_checkpoint: int
    actual_end: int
    epoch: LeaderEpoch
    may_be_forgotten: bool
    has_stream: bool
    incarnation: int
    conflict: KeyedQueryConflict
    def __init__(self, base_offset: _Optional[int] = ..., timestamp_ms: _Optional[int] = ..., versions: _Optional[_Iterable[int]] = ..., is_duplicate: bool = ..., failed: _Optional[_Iterable[_Union[FailedCondition, _Mapping]]] = ..., actual_checkpoint: _Optional[int] = ..., actual_end: _Optional[int] = ..., epoch: _Optional[_Union[LeaderEpoch, _Mapping]] = ..., may_be_forgotten: bool = ..., has_stream: bool = ..., incarnation: _Optional[int] = ..., conflict: _Optional[_Union[KeyedQueryConflict, _Mapping]] = ...) -> None: ...

class AppendKeyedGroupRequest(_message.Message):
    __slots__ = ("topic", "partition", "appends", "topic_id", "attempt")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    APPENDS_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    appends: _containers.RepeatedCompositeFieldContainer[AppendKeyedRequest]
    topic_id: int
    attempt: Attempt
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., appends: _Optional[_Iterable[_Union[AppendKeyedRequest, _Mapping]]] = ..., topic_id: _Optional[int] = ..., attempt: _Optional[_Union[Attempt, _Mapping]] = ...) -> None: ...

class AppendKeyedGroupResponse(_message.Message):
    __slots__ = ("responses", "epoch", "has_stream")
    class ResponsesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: AppendKeyedResponse
        def __init__(self, key: _Optional[int] = ..., value: _Optional[_Union[AppendKeyedResponse, _Mapping]] = ...) -> None: ...
    RESPONSES_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    HAS_STREAM_FIELD_NUMBER: _ClassVar[int]
    responses: _containers.MessageMap[int, AppendKeyedResponse]
    epoch: LeaderEpoch
    has_stream: bool
    def __init__(self, responses: _Optional[_Mapping[int, AppendKeyedResponse]] = ..., epoch: _Optional[_Union[LeaderEpoch, _Mapping]] = ..., has_stream: bool = ...) -> None: ...

class ReadKeyRequest(_message.Message):
    __slots__ = ("topic", "partition", "key", "version", "reverse", "max_records", "topic_id", "min_offset", "query", "seen_offsets", "more")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    REVERSE_FIELD_NUMBER: _ClassVar[int]
    MAX_RECORDS_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    MIN_OFFSET_FIELD_NUMBER: _ClassVar[int]
    QUERY_FIELD_NUMBER: _ClassVar[int]
    SEEN_OFFSETS_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    key: bytes
    version: int
    reverse: bool
    max_records: int
    topic_id: int
    min_offset: int
    query: KeyedQuery
    seen_offsets: _containers.RepeatedScalarFieldContainer[int]
    more: _containers.RepeatedCompositeFieldContainer[ReadKeyRequest]
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., key: _Optional[bytes] = ..., version: _Optional[int] = ..., reverse: bool = ..., max_records: _Optional[int] = ..., topic_id: _Optional[int] = ..., min_offset: _Optional[int] = ..., query: _Optional[_Union[KeyedQuery, _Mapping]] = ..., seen_offsets: _Optional[_Iterable[int]] = ..., more: _Optional[_Iterable[_Union[ReadKeyRequest, _Mapping]]] = ...) -> None: ...

class TruncateKeyRequest(_message.Message):
    __slots__ = ("topic", "partition", "key", "before_version", "topic_id", "fencing_token")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    BEFORE_VERSION_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    FENCING_TOKEN_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    key: bytes
    before_version: int
    topic_id: int
    fencing_token: int
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., key: _Optional[bytes] = ..., before_version: _Optional[int] = ..., topic_id: _Optional[int] = ..., fencing_token: _Optional[int] = ...) -> None: ...

class TruncateKeyResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class KeyedRecord(_message.Message):
    __slots__ = ("offset", "version", "timestamp_ms", "record")
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_MS_FIELD_NUMBER: _ClassVar[int]
    RECORD_FIELD_NUMBER: _ClassVar[int]
    offset: int
    version: int
    timestamp_ms: int
    record: bytes
    def __init__(self, offset: _Optional[int] = ..., version: _Optional[int] = ..., timestamp_ms: _Optional[int] = ..., record: _Optional[bytes] = ...) -> None: ...

class ReadKeyResponse(_message.Message):
    __slots__ = ("records", "has_more", "has_stream", "takes_more", "pages", "end_offset")
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    HAS_MORE_FIELD_NUMBER: _ClassVar[int]
    HAS_STREAM_FIELD_NUMBER: _ClassVar[int]
    TAKES_MORE_FIELD_NUMBER: _ClassVar[int]
    PAGES_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    records: _containers.RepeatedCompositeFieldContainer[KeyedRecord]
    has_more: bool
    has_stream: bool
    takes_more: bool
    pages: _containers.RepeatedCompositeFieldContainer[KeyedPage]
    end_offset: int
    def __init__(self, records: _Optional[_Iterable[_Union[KeyedRecord, _Mapping]]] = ..., has_more: bool = ..., has_stream: bool = ..., takes_more: bool = ..., pages: _Optional[_Iterable[_Union[KeyedPage, _Mapping]]] = ..., end_offset: _Optional[int] = ...) -> None: ...

class KeyedPage(_message.Message):
    __slots__ = ("number", "records", "offsets", "timestamps_ms", "versions", "has_more", "end_offset", "start_offset", "next_offset", "deleted_key")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMPS_MS_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    HAS_MORE_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    START_OFFSET_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    DELETED_KEY_FIELD_NUMBER: _ClassVar[int]
    number: int
    records: _containers.RepeatedScalarFieldContainer[bytes]
    offsets: _containers.RepeatedScalarFieldContainer[int]
    timestamps_ms: _containers.RepeatedScalarFieldContainer[int]
    versions: _containers.RepeatedScalarFieldContainer[int]
    has_more: bool
    end_offset: int
    start_offset: int
    next_offset: int
    deleted_key: bytes
    def __init__(self, number: _Optional[int] = ..., records: _Optional[_Iterable[bytes]] = ..., offsets: _Optional[_Iterable[int]] = ..., timestamps_ms: _Optional[_Iterable[int]] = ..., versions: _Optional[_Iterable[int]] = ..., has_more: bool = ..., end_offset: _Optional[int] = ..., start_offset: _Optional[int] = ..., next_offset: _Optional[int] = ..., deleted_key: _Optional[bytes] = ...) -> None: ...

class GetRecordRequest(_message.Message):
    __slots__ = ("topic", "partition", "record_id", "topic_id")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    RECORD_ID_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    record_id: bytes
    topic_id: int
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., record_id: _Optional[bytes] = ..., topic_id: _Optional[int] = ...) -> None: ...

class GetRecordResponse(_message.Message):
    __slots__ = ("record",)
    RECORD_FIELD_NUMBER: _ClassVar[int]
    record: KeyedRecord
    def __init__(self, record: _Optional[_Union[KeyedRecord, _Mapping]] = ...) -> None: ...

class ListKeysRequest(_message.Message):
    __slots__ = ("topic", "partition", "prefix", "after", "max_keys", "topic_id")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    MAX_KEYS_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    prefix: bytes
    after: bytes
    max_keys: int
    topic_id: int
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., prefix: _Optional[bytes] = ..., after: _Optional[bytes] = ..., max_keys: _Optional[int] = ..., topic_id: _Optional[int] = ...) -> None: ...

class ListKeysResponse(_message.Message):
    __slots__ = ("keys", "next_after")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    NEXT_AFTER_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    next_after: bytes
    def __init__(self, keys: _Optional[_Iterable[bytes]] = ..., next_after: _Optional[bytes] = ...) -> None: ...

class Error(_message.Message):
    __slots__ = ("reason", "message", "retryable", "metadata")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    REASON_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    RETRYABLE_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    reason: str
    message: str
    retryable: bool
    metadata: _containers.ScalarMap[str, str]
    def __init__(self, reason: _Optional[str] = ..., message: _Optional[str] = ..., retryable: bool = ..., metadata: _Optional[_Mapping[str, str]] = ...) -> None: ...

class Start(_message.Message):
    __slots__ = ("offset", "timestamp_ms", "earliest", "latest")
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_MS_FIELD_NUMBER: _ClassVar[int]
    EARLIEST_FIELD_NUMBER: _ClassVar[int]
    LATEST_FIELD_NUMBER: _ClassVar[int]
    offset: int
    timestamp_ms: int
    earliest: bool
    latest: bool
    def __init__(self, offset: _Optional[int] = ..., timestamp_ms: _Optional[int] = ..., earliest: bool = ..., latest: bool = ...) -> None: ...

class FetchRequest(_message.Message):
    __slots__ = ("topic", "partition", "start", "max_bytes", "max_wait_ms", "topic_id", "allow_follower", "omit_batches", "filter", "methods", "search", "skip_body_check")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    MAX_BYTES_FIELD_NUMBER: _ClassVar[int]
    MAX_WAIT_MS_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    ALLOW_FOLLOWER_FIELD_NUMBER: _ClassVar[int]
    OMIT_BATCHES_FIELD_NUMBER: _ClassVar[int]
    FILTER_FIELD_NUMBER: _ClassVar[int]
    METHODS_FIELD_NUMBER: _ClassVar[int]
    SEARCH_FIELD_NUMBER: _ClassVar[int]
    SKIP_BODY_CHECK_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    start: Start
    max_bytes: int
    max_wait_ms: int
    topic_id: int
    allow_follower: bool
    omit_batches: bool
    filter: FetchFilter
    methods: int
    search: FetchSearch
    skip_body_check: bool
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., start: _Optional[_Union[Start, _Mapping]] = ..., max_bytes: _Optional[int] = ..., max_wait_ms: _Optional[int] = ..., topic_id: _Optional[int] = ..., allow_follower: bool = ..., omit_batches: bool = ..., filter: _Optional[_Union[FetchFilter, _Mapping]] = ..., methods: _Optional[int] = ..., search: _Optional[_Union[FetchSearch, _Mapping]] = ..., skip_body_check: bool = ...) -> None: ...

class FetchSearch(_message.Message):
    __slots__ = ("conditions", "end_offset", "items")
    class Condition(_message.Message):
        __slots__ = ("selectors",)
        SELECTORS_FIELD_NUMBER: _ClassVar[int]
        selectors: _containers.RepeatedCompositeFieldContainer[Selector]
        def __init__(self, selectors: _Optional[_Iterable[_Union[Selector, _Mapping]]] = ...) -> None: ...
    CONDITIONS_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    conditions: _containers.RepeatedCompositeFieldContainer[FetchSearch.Condition]
    end_offset: int
    items: _containers.RepeatedCompositeFieldContainer[KeyedQuery.Item]
    def __init__(self, conditions: _Optional[_Iterable[_Union[FetchSearch.Condition, _Mapping]]] = ..., end_offset: _Optional[int] = ..., items: _Optional[_Iterable[_Union[KeyedQuery.Item, _Mapping]]] = ...) -> None: ...

class FetchFilter(_message.Message):
    __slots__ = ("since_ms", "before_ms", "key", "contains")
    SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    BEFORE_MS_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    CONTAINS_FIELD_NUMBER: _ClassVar[int]
    since_ms: int
    before_ms: int
    key: bytes
    contains: bytes
    def __init__(self, since_ms: _Optional[int] = ..., before_ms: _Optional[int] = ..., key: _Optional[bytes] = ..., contains: _Optional[bytes] = ...) -> None: ...

class FetchResponse(_message.Message):
    __slots__ = ("batches", "next_offset", "log_start_offset", "high_watermark", "topic_partitions", "has_tail", "is_filtered", "has_allowance", "withheld_bytes", "scan_end_offset")
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    LOG_START_OFFSET_FIELD_NUMBER: _ClassVar[int]
    HIGH_WATERMARK_FIELD_NUMBER: _ClassVar[int]
    TOPIC_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    HAS_TAIL_FIELD_NUMBER: _ClassVar[int]
    IS_FILTERED_FIELD_NUMBER: _ClassVar[int]
    HAS_ALLOWANCE_FIELD_NUMBER: _ClassVar[int]
    WITHHELD_BYTES_FIELD_NUMBER: _ClassVar[int]
    SCAN_END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    batches: bytes
    next_offset: int
    log_start_offset: int
    high_watermark: int
    topic_partitions: int
    has_tail: bool
    is_filtered: bool
    has_allowance: bool
    withheld_bytes: int
    scan_end_offset: int
    def __init__(self, batches: _Optional[bytes] = ..., next_offset: _Optional[int] = ..., log_start_offset: _Optional[int] = ..., high_watermark: _Optional[int] = ..., topic_partitions: _Optional[int] = ..., has_tail: bool = ..., is_filtered: bool = ..., has_allowance: bool = ..., withheld_bytes: _Optional[int] = ..., scan_end_offset: _Optional[int] = ...) -> None: ...

class ConsumeRequest(_message.Message):
    __slots__ = ("topic", "partition", "start", "max_bytes", "follow", "topic_id", "filter", "methods", "max_lag_bytes", "allowance_bytes", "skip_body_check")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    MAX_BYTES_FIELD_NUMBER: _ClassVar[int]
    FOLLOW_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    FILTER_FIELD_NUMBER: _ClassVar[int]
    METHODS_FIELD_NUMBER: _ClassVar[int]
    MAX_LAG_BYTES_FIELD_NUMBER: _ClassVar[int]
    ALLOWANCE_BYTES_FIELD_NUMBER: _ClassVar[int]
    SKIP_BODY_CHECK_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    start: Start
    max_bytes: int
    follow: bool
    topic_id: int
    filter: FetchFilter
    methods: int
    max_lag_bytes: int
    allowance_bytes: int
    skip_body_check: bool
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., start: _Optional[_Union[Start, _Mapping]] = ..., max_bytes: _Optional[int] = ..., follow: bool = ..., topic_id: _Optional[int] = ..., filter: _Optional[_Union[FetchFilter, _Mapping]] = ..., methods: _Optional[int] = ..., max_lag_bytes: _Optional[int] = ..., allowance_bytes: _Optional[int] = ..., skip_body_check: bool = ...) -> None: ...

class TailRequest(_message.Message):
    __slots__ = ("id", "consume")
    ID_FIELD_NUMBER: _ClassVar[int]
    CONSUME_FIELD_NUMBER: _ClassVar[int]
    id: int
    consume: ConsumeRequest
    def __init__(self, id: _Optional[int] = ..., consume: _Optional[_Union[ConsumeRequest, _Mapping]] = ...) -> None: ...

class TailResponse(_message.Message):
    __slots__ = ("deliveries",)
    class Delivery(_message.Message):
        __slots__ = ("ids", "response")
        IDS_FIELD_NUMBER: _ClassVar[int]
        RESPONSE_FIELD_NUMBER: _ClassVar[int]
        ids: _containers.RepeatedScalarFieldContainer[int]
        response: bytes
        def __init__(self, ids: _Optional[_Iterable[int]] = ..., response: _Optional[bytes] = ...) -> None: ...
    DELIVERIES_FIELD_NUMBER: _ClassVar[int]
    deliveries: _containers.RepeatedCompositeFieldContainer[TailResponse.Delivery]
    def __init__(self, deliveries: _Optional[_Iterable[_Union[TailResponse.Delivery, _Mapping]]] = ...) -> None: ...

class Selector(_message.Message):
    __slots__ = ("value", "is_prefix", "header", "tags", "types")
    VALUE_FIELD_NUMBER: _ClassVar[int]
    IS_PREFIX_FIELD_NUMBER: _ClassVar[int]
    HEADER_FIELD_NUMBER: _ClassVar[int]
    TAGS_FIELD_NUMBER: _ClassVar[int]
    TYPES_FIELD_NUMBER: _ClassVar[int]
    value: bytes
    is_prefix: bool
    header: str
    tags: _containers.RepeatedScalarFieldContainer[bytes]
    types: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, value: _Optional[bytes] = ..., is_prefix: bool = ..., header: _Optional[str] = ..., tags: _Optional[_Iterable[bytes]] = ..., types: _Optional[_Iterable[bytes]] = ...) -> None: ...

class ConsumeSelectedRequest(_message.Message):
    __slots__ = ("topic", "partition", "topic_id", "allow_follower", "offset", "add", "remove", "number")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    ALLOW_FOLLOWER_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    ADD_FIELD_NUMBER: _ClassVar[int]
    REMOVE_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    topic_id: int
    allow_follower: bool
    offset: int
    add: _containers.RepeatedCompositeFieldContainer[Selector]
    remove: _containers.RepeatedCompositeFieldContainer[Selector]
    number: int
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., topic_id: _Optional[int] = ..., allow_follower: bool = ..., offset: _Optional[int] = ..., add: _Optional[_Iterable[_Union[Selector, _Mapping]]] = ..., remove: _Optional[_Iterable[_Union[Selector, _Mapping]]] = ..., number: _Optional[int] = ...) -> None: ...

class ConsumeSelectedResponse(_message.Message):
    __slots__ = ("batches", "next_offset", "number")
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    batches: bytes
    next_offset: int
    number: int
    def __init__(self, batches: _Optional[bytes] = ..., next_offset: _Optional[int] = ..., number: _Optional[int] = ...) -> None: ...

class ListOffsetsRequest(_message.Message):
    __slots__ = ("topic", "partition", "start", "topic_id", "more_partitions", "records_before", "count_from", "producer_id")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    MORE_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    RECORDS_BEFORE_FIELD_NUMBER: _ClassVar[int]
    COUNT_FROM_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    start: Start
    topic_id: int
    more_partitions: _containers.RepeatedScalarFieldContainer[int]
    records_before: int
    count_from: _containers.RepeatedScalarFieldContainer[int]
    producer_id: int
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., start: _Optional[_Union[Start, _Mapping]] = ..., topic_id: _Optional[int] = ..., more_partitions: _Optional[_Iterable[int]] = ..., records_before: _Optional[int] = ..., count_from: _Optional[_Iterable[int]] = ..., producer_id: _Optional[int] = ...) -> None: ...

class ListOffsetsResponse(_message.Message):
    __slots__ = ("offset", "log_start_offset", "high_watermark", "appended_by_ms", "more", "is_counted", "may_have_holes", "unread", "losses")
    class Unread(_message.Message):
        __slots__ = ("records", "first_offset")
        RECORDS_FIELD_NUMBER: _ClassVar[int]
        FIRST_OFFSET_FIELD_NUMBER: _ClassVar[int]
        records: int
        first_offset: int
        def __init__(self, records: _Optional[int] = ..., first_offset: _Optional[int] = ...) -> None: ...
    class MoreEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: ListOffsetsResponse
        def __init__(self, key: _Optional[int] = ..., value: _Optional[_Union[ListOffsetsResponse, _Mapping]] = ...) -> None: ...
    class UnreadEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: ListOffsetsResponse.Unread
        def __init__(self, key: _Optional[int] = ..., value: _Optional[_Union[ListOffsetsResponse.Unread, _Mapping]] = ...) -> None: ...
    class Loss(_message.Message):
        __slots__ = ("start", "end")
        START_FIELD_NUMBER: _ClassVar[int]
        END_FIELD_NUMBER: _ClassVar[int]
        start: int
        end: int
        def __init__(self, start: _Optional[int] = ..., end: _Optional[int] = ...) -> None: ...
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    LOG_START_OFFSET_FIELD_NUMBER: _ClassVar[int]
    HIGH_WATERMARK_FIELD_NUMBER: _ClassVar[int]
    APPENDED_BY_MS_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    IS_COUNTED_FIELD_NUMBER: _ClassVar[int]
    MAY_HAVE_HOLES_FIELD_NUMBER: _ClassVar[int]
    UNREAD_FIELD_NUMBER: _ClassVar[int]
    LOSSES_FIELD_NUMBER: _ClassVar[int]
    offset: int
    log_start_offset: int
    high_watermark: int
    appended_by_ms: int
    more: _containers.MessageMap[int, ListOffsetsResponse]
    is_counted: bool
    may_have_holes: bool
    unread: _containers.MessageMap[int, ListOffsetsResponse.Unread]
    losses: _containers.RepeatedCompositeFieldContainer[ListOffsetsResponse.Loss]
    def __init__(self, offset: _Optional[int] = ..., log_start_offset: _Optional[int] = ..., high_watermark: _Optional[int] = ..., appended_by_ms: _Optional[int] = ..., more: _Optional[_Mapping[int, ListOffsetsResponse]] = ..., is_counted: bool = ..., may_have_holes: bool = ..., unread: _Optional[_Mapping[int, ListOffsetsResponse.Unread]] = ..., losses: _Optional[_Iterable[_Union[ListOffsetsResponse.Loss, _Mapping]]] = ...) -> None: ...

class InitProducerRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class InitProducerResponse(_message.Message):
    __slots__ = ("producer_id", "producer_epoch")
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    producer_id: int
    producer_epoch: int
    def __init__(self, producer_id: _Optional[int] = ..., producer_epoch: _Optional[int] = ...) -> None: ...

class FenceRequest(_message.Message):
    __slots__ = ("topic", "partition", "token", "topic_id")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    token: int
    topic_id: int
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., token: _Optional[int] = ..., topic_id: _Optional[int] = ...) -> None: ...

class FenceResponse(_message.Message):
    __slots__ = ("token",)
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    token: int
    def __init__(self, token: _Optional[int] = ...) -> None: ...

class SetCheckpointRequest(_message.Message):
    __slots__ = ("topic", "partition", "name", "offset", "rewind", "topic_id", "fencing_token", "consumer_id")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    REWIND_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    FENCING_TOKEN_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_ID_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    name: str
    offset: int
    rewind: bool
    topic_id: int
    fencing_token: int
    consumer_id: int
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., name: _Optional[str] = ..., offset: _Optional[int] = ..., rewind: bool = ..., topic_id: _Optional[int] = ..., fencing_token: _Optional[int] = ..., consumer_id: _Optional[int] = ...) -> None: ...

class SetCheckpointResponse(_message.Message):
    __slots__ = ("offset", "previous_consumer_id")
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_CONSUMER_ID_FIELD_NUMBER: _ClassVar[int]
    offset: int
    previous_consumer_id: int
    def __init__(self, offset: _Optional[int] = ..., previous_consumer_id: _Optional[int] = ...) -> None: ...

class ForgetCheckpointRequest(_message.Message):
    __slots__ = ("topic", "partition", "name", "topic_id")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    name: str
    topic_id: int
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., name: _Optional[str] = ..., topic_id: _Optional[int] = ...) -> None: ...

class ForgetCheckpointResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class NotesRequest(_message.Message):
    __slots__ = ("topic", "partition", "topic_id", "more_partitions")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    MORE_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    topic_id: int
    more_partitions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., topic_id: _Optional[int] = ..., more_partitions: _Optional[_Iterable[int]] = ...) -> None: ...

class Notes(_message.Message):
    __slots__ = ("fencing_token", "checkpoints", "more")
    class CheckpointsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    class MoreEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: Notes
        def __init__(self, key: _Optional[int] = ..., value: _Optional[_Union[Notes, _Mapping]] = ...) -> None: ...
    FENCING_TOKEN_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINTS_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    fencing_token: int
    checkpoints: _containers.ScalarMap[str, int]
    more: _containers.MessageMap[int, Notes]
    def __init__(self, fencing_token: _Optional[int] = ..., checkpoints: _Optional[_Mapping[str, int]] = ..., more: _Optional[_Mapping[int, Notes]] = ...) -> None: ...

class TopicConfig(_message.Message):
    __slots__ = ("fsync", "retention_ms", "retention_bytes", "retention_records", "segment_bytes", "cleanup", "key_index", "min_compaction_lag_ms", "max_compaction_lag_ms", "tombstone_retention_ms", "max_tombstone_retention_ms", "table", "protected", "local_retention_ms", "local_retention_bytes", "compression", "kafka_settings", "loss_guard")
    FSYNC_FIELD_NUMBER: _ClassVar[int]
    RETENTION_MS_FIELD_NUMBER: _ClassVar[int]
    RETENTION_BYTES_FIELD_NUMBER: _ClassVar[int]
    RETENTION_RECORDS_FIELD_NUMBER: _ClassVar[int]
    SEGMENT_BYTES_FIELD_NUMBER: _ClassVar[int]
    CLEANUP_FIELD_NUMBER: _ClassVar[int]
    KEY_INDEX_FIELD_NUMBER: _ClassVar[int]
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
    cleanup: str
    key_index: bool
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
    def __init__(self, fsync: _Optional[str] = ..., retention_ms: _Optional[int] = ..., retention_bytes: _Optional[int] = ..., retention_records: _Optional[int] = ..., segment_bytes: _Optional[int] = ..., cleanup: _Optional[str] = ..., key_index: bool = ..., min_compaction_lag_ms: _Optional[int] = ..., max_compaction_lag_ms: _Optional[int] = ..., tombstone_retention_ms: _Optional[int] = ..., max_tombstone_retention_ms: _Optional[int] = ..., table: bool = ..., protected: bool = ..., local_retention_ms: _Optional[int] = ..., local_retention_bytes: _Optional[int] = ..., compression: _Optional[str] = ..., kafka_settings: _Optional[_Iterable[str]] = ..., loss_guard: bool = ...) -> None: ...

class Assignment(_message.Message):
    __slots__ = ("nodes",)
    NODES_FIELD_NUMBER: _ClassVar[int]
    nodes: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, nodes: _Optional[_Iterable[str]] = ...) -> None: ...

class CreateTopicRequest(_message.Message):
    __slots__ = ("name", "partitions", "replicas", "config", "assignments")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    ASSIGNMENTS_FIELD_NUMBER: _ClassVar[int]
    name: str
    partitions: int
    replicas: int
    config: TopicConfig
    assignments: _containers.RepeatedCompositeFieldContainer[Assignment]
    def __init__(self, name: _Optional[str] = ..., partitions: _Optional[int] = ..., replicas: _Optional[int] = ..., config: _Optional[_Union[TopicConfig, _Mapping]] = ..., assignments: _Optional[_Iterable[_Union[Assignment, _Mapping]]] = ...) -> None: ...

class AlterTopicRequest(_message.Message):
    __slots__ = ("name", "partitions", "config", "replicas", "topic_id", "force", "assignments", "expected")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    ASSIGNMENTS_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_FIELD_NUMBER: _ClassVar[int]
    name: str
    partitions: int
    config: TopicConfig
    replicas: int
    topic_id: int
    force: bool
    assignments: _containers.RepeatedCompositeFieldContainer[Assignment]
    expected: TopicConfig
    def __init__(self, name: _Optional[str] = ..., partitions: _Optional[int] = ..., config: _Optional[_Union[TopicConfig, _Mapping]] = ..., replicas: _Optional[int] = ..., topic_id: _Optional[int] = ..., force: bool = ..., assignments: _Optional[_Iterable[_Union[Assignment, _Mapping]]] = ..., expected: _Optional[_Union[TopicConfig, _Mapping]] = ...) -> None: ...

class DeleteTopicRequest(_message.Message):
    __slots__ = ("name", "topic_id", "force")
    NAME_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    name: str
    topic_id: int
    force: bool
    def __init__(self, name: _Optional[str] = ..., topic_id: _Optional[int] = ..., force: bool = ...) -> None: ...

class DeleteTopicResponse(_message.Message):
    __slots__ = ("kept_until_ms", "reason", "full_nodes")
    KEPT_UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    FULL_NODES_FIELD_NUMBER: _ClassVar[int]
    kept_until_ms: int
    reason: str
    full_nodes: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, kept_until_ms: _Optional[int] = ..., reason: _Optional[str] = ..., full_nodes: _Optional[_Iterable[str]] = ...) -> None: ...

class UndeleteTopicRequest(_message.Message):
    __slots__ = ("name", "topic_id", "new_name")
    NAME_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    NEW_NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    topic_id: int
    new_name: str
    def __init__(self, name: _Optional[str] = ..., topic_id: _Optional[int] = ..., new_name: _Optional[str] = ...) -> None: ...

class PurgeTopicRequest(_message.Message):
    __slots__ = ("name", "topic_id")
    NAME_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    name: str
    topic_id: int
    def __init__(self, name: _Optional[str] = ..., topic_id: _Optional[int] = ...) -> None: ...

class PurgeTopicResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class DescribeTopicRequest(_message.Message):
    __slots__ = ("name", "usage", "brief")
    NAME_FIELD_NUMBER: _ClassVar[int]
    USAGE_FIELD_NUMBER: _ClassVar[int]
    BRIEF_FIELD_NUMBER: _ClassVar[int]
    name: str
    usage: bool
    brief: bool
    def __init__(self, name: _Optional[str] = ..., usage: bool = ..., brief: bool = ...) -> None: ...

class ListTopicsRequest(_message.Message):
    __slots__ = ("cursor", "usage", "deleted")
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    USAGE_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    cursor: int
    usage: bool
    deleted: bool
    def __init__(self, cursor: _Optional[int] = ..., usage: bool = ..., deleted: bool = ...) -> None: ...

class ListTopicsResponse(_message.Message):
    __slots__ = ("topics", "cursor")
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    topics: _containers.RepeatedCompositeFieldContainer[Topic]
    cursor: int
    def __init__(self, topics: _Optional[_Iterable[_Union[Topic, _Mapping]]] = ..., cursor: _Optional[int] = ...) -> None: ...

class Topic(_message.Message):
    __slots__ = ("name", "partitions", "replicas", "config", "id", "size_bytes", "kept_until_ms", "rates", "object_bytes", "warnings")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    KEPT_UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    RATES_FIELD_NUMBER: _ClassVar[int]
    OBJECT_BYTES_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    name: str
    partitions: _containers.RepeatedCompositeFieldContainer[Partition]
    replicas: int
    config: TopicConfig
    id: int
    size_bytes: int
    kept_until_ms: int
    rates: Rates
    object_bytes: int
    warnings: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, name: _Optional[str] = ..., partitions: _Optional[_Iterable[_Union[Partition, _Mapping]]] = ..., replicas: _Optional[int] = ..., config: _Optional[_Union[TopicConfig, _Mapping]] = ..., id: _Optional[int] = ..., size_bytes: _Optional[int] = ..., kept_until_ms: _Optional[int] = ..., rates: _Optional[_Union[Rates, _Mapping]] = ..., object_bytes: _Optional[int] = ..., warnings: _Optional[_Iterable[str]] = ...) -> None: ...

class Rates(_message.Message):
    __slots__ = ("interval_s", "records_in", "bytes_in", "records_out", "bytes_out")
    INTERVAL_S_FIELD_NUMBER: _ClassVar[int]
    RECORDS_IN_FIELD_NUMBER: _ClassVar[int]
    BYTES_IN_FIELD_NUMBER: _ClassVar[int]
    RECORDS_OUT_FIELD_NUMBER: _ClassVar[int]
    BYTES_OUT_FIELD_NUMBER: _ClassVar[int]
    interval_s: int
    records_in: _containers.RepeatedScalarFieldContainer[float]
    bytes_in: _containers.RepeatedScalarFieldContainer[float]
    records_out: _containers.RepeatedScalarFieldContainer[float]
    bytes_out: _containers.RepeatedScalarFieldContainer[float]
    def __init__(self, interval_s: _Optional[int] = ..., records_in: _Optional[_Iterable[float]] = ..., bytes_in: _Optional[_Iterable[float]] = ..., records_out: _Optional[_Iterable[float]] = ..., bytes_out: _Optional[_Iterable[float]] = ...) -> None: ...

class Partition(_message.Message):
    __slots__ = ("partition", "group", "replicas", "leader", "term", "log_start_offset", "high_watermark", "exact", "wanted", "replica_states", "pinned", "open_transaction")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LOG_START_OFFSET_FIELD_NUMBER: _ClassVar[int]
    HIGH_WATERMARK_FIELD_NUMBER: _ClassVar[int]
    EXACT_FIELD_NUMBER: _ClassVar[int]
    WANTED_FIELD_NUMBER: _ClassVar[int]
    REPLICA_STATES_FIELD_NUMBER: _ClassVar[int]
    PINNED_FIELD_NUMBER: _ClassVar[int]
    OPEN_TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    partition: int
    group: int
    replicas: _containers.RepeatedScalarFieldContainer[str]
    leader: str
    term: int
    log_start_offset: int
    high_watermark: int
    exact: bool
    wanted: _containers.RepeatedScalarFieldContainer[str]
    replica_states: _containers.RepeatedCompositeFieldContainer[Replica]
    pinned: bool
    open_transaction: OpenTransaction
    def __init__(self, partition: _Optional[int] = ..., group: _Optional[int] = ..., replicas: _Optional[_Iterable[str]] = ..., leader: _Optional[str] = ..., term: _Optional[int] = ..., log_start_offset: _Optional[int] = ..., high_watermark: _Optional[int] = ..., exact: bool = ..., wanted: _Optional[_Iterable[str]] = ..., replica_states: _Optional[_Iterable[_Union[Replica, _Mapping]]] = ..., pinned: bool = ..., open_transaction: _Optional[_Union[OpenTransaction, _Mapping]] = ...) -> None: ...

class OpenTransaction(_message.Message):
    __slots__ = ("began_ms", "waiting_records", "transactional_id")
    BEGAN_MS_FIELD_NUMBER: _ClassVar[int]
    WAITING_RECORDS_FIELD_NUMBER: _ClassVar[int]
    TRANSACTIONAL_ID_FIELD_NUMBER: _ClassVar[int]
    began_ms: int
    waiting_records: int
    transactional_id: str
    def __init__(self, began_ms: _Optional[int] = ..., waiting_records: _Optional[int] = ..., transactional_id: _Optional[str] = ...) -> None: ...

class Replica(_message.Message):
    __slots__ = ("node", "state", "lag_records", "lag_bytes", "reason", "verified_ms")
    NODE_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    LAG_RECORDS_FIELD_NUMBER: _ClassVar[int]
    LAG_BYTES_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    VERIFIED_MS_FIELD_NUMBER: _ClassVar[int]
    node: str
    state: str
    lag_records: int
    lag_bytes: int
    reason: str
    verified_ms: int
    def __init__(self, node: _Optional[str] = ..., state: _Optional[str] = ..., lag_records: _Optional[int] = ..., lag_bytes: _Optional[int] = ..., reason: _Optional[str] = ..., verified_ms: _Optional[int] = ...) -> None: ...

class ClusterStatusRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ClusterStatus(_message.Message):
    __slots__ = ("cluster_id", "node_id", "version", "nodes", "leader", "term", "commit_index", "topics", "partitions", "partitions_without_leader", "partitions_moving", "settings", "others", "has_majority", "partitions_under_replicated", "partitions_unknown", "closed", "replicas_closed", "permissions", "feature_level", "available_feature_level", "problems", "reporting_nodes", "leaderless", "restored", "partitions_awaiting_repair")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    COMMIT_INDEX_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_WITHOUT_LEADER_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_MOVING_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    OTHERS_FIELD_NUMBER: _ClassVar[int]
    HAS_MAJORITY_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_UNDER_REPLICATED_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_UNKNOWN_FIELD_NUMBER: _ClassVar[int]
    CLOSED_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_CLOSED_FIELD_NUMBER: _ClassVar[int]
    PERMISSIONS_FIELD_NUMBER: _ClassVar[int]
    FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    AVAILABLE_FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    REPORTING_NODES_FIELD_NUMBER: _ClassVar[int]
    LEADERLESS_FIELD_NUMBER: _ClassVar[int]
    RESTORED_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_AWAITING_REPAIR_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    node_id: str
    version: str
    nodes: _containers.RepeatedCompositeFieldContainer[Node]
    leader: str
    term: int
    commit_index: int
    topics: int
    partitions: int
    partitions_without_leader: int
    partitions_moving: int
    settings: ClusterSettings
    others: _containers.RepeatedCompositeFieldContainer[GossipMember]
    has_majority: bool
    partitions_under_replicated: int
    partitions_unknown: int
    closed: _containers.RepeatedCompositeFieldContainer[ClosedReplica]
    replicas_closed: int
    permissions: bool
    feature_level: str
    available_feature_level: str
    problems: _containers.RepeatedCompositeFieldContainer[Problem]
    reporting_nodes: _containers.RepeatedScalarFieldContainer[str]
    leaderless: _containers.RepeatedScalarFieldContainer[str]
    restored: Restore
    partitions_awaiting_repair: int
    def __init__(self, cluster_id: _Optional[str] = ..., node_id: _Optional[str] = ..., version: _Optional[str] = ..., nodes: _Optional[_Iterable[_Union[Node, _Mapping]]] = ..., leader: _Optional[str] = ..., term: _Optional[int] = ..., commit_index: _Optional[int] = ..., topics: _Optional[int] = ..., partitions: _Optional[int] = ..., partitions_without_leader: _Optional[int] = ..., partitions_moving: _Optional[int] = ..., settings: _Optional[_Union[ClusterSettings, _Mapping]] = ..., others: _Optional[_Iterable[_Union[GossipMember, _Mapping]]] = ..., has_majority: bool = ..., partitions_under_replicated: _Optional[int] = ..., partitions_unknown: _Optional[int] = ..., closed: _Optional[_Iterable[_Union[ClosedReplica, _Mapping]]] = ..., replicas_closed: _Optional[int] = ..., permissions: bool = ..., feature_level: _Optional[str] = ..., available_feature_level: _Optional[str] = ..., problems: _Optional[_Iterable[_Union[Problem, _Mapping]]] = ..., reporting_nodes: _Optional[_Iterable[str]] = ..., leaderless: _Optional[_Iterable[str]] = ..., restored: _Optional[_Union[Restore, _Mapping]] = ..., partitions_awaiting_repair: _Optional[int] = ...) -> None: ...

class Problem(_message.Message):
    __slots__ = ("name", "severity", "message", "action", "node", "topic", "group")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SEVERITY_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    ACTION_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    name: str
    severity: str
    message: str
    action: str
    node: str
    topic: str
    group: str
    def __init__(self, name: _Optional[str] = ..., severity: _Optional[str] = ..., message: _Optional[str] = ..., action: _Optional[str] = ..., node: _Optional[str] = ..., topic: _Optional[str] = ..., group: _Optional[str] = ...) -> None: ...

class ClosedReplica(_message.Message):
    __slots__ = ("node", "topic", "partition", "reason")
    NODE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    node: str
    topic: str
    partition: int
    reason: str
    def __init__(self, node: _Optional[str] = ..., topic: _Optional[str] = ..., partition: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class GossipMember(_message.Message):
    __slots__ = ("name", "gossip", "state", "node_id", "cluster_id", "address", "version", "rack")
    NAME_FIELD_NUMBER: _ClassVar[int]
    GOSSIP_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    RACK_FIELD_NUMBER: _ClassVar[int]
    name: str
    gossip: str
    state: str
    node_id: str
    cluster_id: str
    address: str
    version: str
    rack: str
    def __init__(self, name: _Optional[str] = ..., gossip: _Optional[str] = ..., state: _Optional[str] = ..., node_id: _Optional[str] = ..., cluster_id: _Optional[str] = ..., address: _Optional[str] = ..., version: _Optional[str] = ..., rack: _Optional[str] = ...) -> None: ...

class ClusterSettings(_message.Message):
    __slots__ = ("replace_failed_after_s", "metadata_voters", "balance", "keep_deleted_s", "expire_groups_after_s")
    REPLACE_FAILED_AFTER_S_FIELD_NUMBER: _ClassVar[int]
    METADATA_VOTERS_FIELD_NUMBER: _ClassVar[int]
    BALANCE_FIELD_NUMBER: _ClassVar[int]
    KEEP_DELETED_S_FIELD_NUMBER: _ClassVar[int]
    EXPIRE_GROUPS_AFTER_S_FIELD_NUMBER: _ClassVar[int]
    replace_failed_after_s: int
    metadata_voters: int
    balance: bool
    keep_deleted_s: int
    expire_groups_after_s: int
    def __init__(self, replace_failed_after_s: _Optional[int] = ..., metadata_voters: _Optional[int] = ..., balance: bool = ..., keep_deleted_s: _Optional[int] = ..., expire_groups_after_s: _Optional[int] = ...) -> None: ...

class AlterClusterRequest(_message.Message):
    __slots__ = ("replace_failed_after_s", "metadata_voters", "balance", "keep_deleted_s", "expire_groups_after_s")
    REPLACE_FAILED_AFTER_S_FIELD_NUMBER: _ClassVar[int]
    METADATA_VOTERS_FIELD_NUMBER: _ClassVar[int]
    BALANCE_FIELD_NUMBER: _ClassVar[int]
    KEEP_DELETED_S_FIELD_NUMBER: _ClassVar[int]
    EXPIRE_GROUPS_AFTER_S_FIELD_NUMBER: _ClassVar[int]
    replace_failed_after_s: int
    metadata_voters: int
    balance: bool
    keep_deleted_s: int
    expire_groups_after_s: int
    def __init__(self, replace_failed_after_s: _Optional[int] = ..., metadata_voters: _Optional[int] = ..., balance: bool = ..., keep_deleted_s: _Optional[int] = ..., expire_groups_after_s: _Optional[int] = ...) -> None: ...

class CheckObjectsRequest(_message.Message):
    __slots__ = ("positions",)
    class Position(_message.Message):
        __slots__ = ("group", "page")
        GROUP_FIELD_NUMBER: _ClassVar[int]
        PAGE_FIELD_NUMBER: _ClassVar[int]
        group: int
        page: int
        def __init__(self, group: _Optional[int] = ..., page: _Optional[int] = ...) -> None: ...
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    positions: _containers.RepeatedCompositeFieldContainer[CheckObjectsRequest.Position]
    def __init__(self, positions: _Optional[_Iterable[_Union[CheckObjectsRequest.Position, _Mapping]]] = ...) -> None: ...

class CheckObjectsResponse(_message.Message):
    __slots__ = ("parts", "all_groups")
    class Lost(_message.Message):
        __slots__ = ("name", "cause", "next_offset")
        NAME_FIELD_NUMBER: _ClassVar[int]
        CAUSE_FIELD_NUMBER: _ClassVar[int]
        NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
        name: str
        cause: str
        next_offset: int
        def __init__(self, name: _Optional[str] = ..., cause: _Optional[str] = ..., next_offset: _Optional[int] = ...) -> None: ...
    class Part(_message.Message):
        __slots__ = ("group", "next_page", "error", "objects", "size_bytes", "folders", "keys", "lost")
        class FoldersEntry(_message.Message):
            __slots__ = ("key", "value")
            KEY_FIELD_NUMBER: _ClassVar[int]
            VALUE_FIELD_NUMBER: _ClassVar[int]
            key: str
            value: int
            def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
        class KeysEntry(_message.Message):
            __slots__ = ("key", "value")
            KEY_FIELD_NUMBER: _ClassVar[int]
            VALUE_FIELD_NUMBER: _ClassVar[int]
            key: str
            value: int
            def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
        GROUP_FIELD_NUMBER: _ClassVar[int]
        NEXT_PAGE_FIELD_NUMBER: _ClassVar[int]
        ERROR_FIELD_NUMBER: _ClassVar[int]
        OBJECTS_FIELD_NUMBER: _ClassVar[int]
        SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
        FOLDERS_FIELD_NUMBER: _ClassVar[int]
        KEYS_FIELD_NUMBER: _ClassVar[int]
        LOST_FIELD_NUMBER: _ClassVar[int]
        group: int
        next_page: int
        error: str
        objects: int
        size_bytes: int
        folders: _containers.ScalarMap[str, int]
        keys: _containers.ScalarMap[str, int]
        lost: _containers.RepeatedCompositeFieldContainer[CheckObjectsResponse.Lost]
        def __init__(self, group: _Optional[int] = ..., next_page: _Optional[int] = ..., error: _Optional[str] = ..., objects: _Optional[int] = ..., size_bytes: _Optional[int] = ..., folders: _Optional[_Mapping[str, int]] = ..., keys: _Optional[_Mapping[str, int]] = ..., lost: _Optional[_Iterable[_Union[CheckObjectsResponse.Lost, _Mapping]]] = ...) -> None: ...
    PARTS_FIELD_NUMBER: _ClassVar[int]
    ALL_GROUPS_FIELD_NUMBER: _ClassVar[int]
    parts: _containers.RepeatedCompositeFieldContainer[CheckObjectsResponse.Part]
    all_groups: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, parts: _Optional[_Iterable[_Union[CheckObjectsResponse.Part, _Mapping]]] = ..., all_groups: _Optional[_Iterable[int]] = ...) -> None: ...

class ScrubRequest(_message.Message):
    __slots__ = ("groups", "all")
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    ALL_FIELD_NUMBER: _ClassVar[int]
    groups: _containers.RepeatedScalarFieldContainer[int]
    all: bool
    def __init__(self, groups: _Optional[_Iterable[int]] = ..., all: bool = ...) -> None: ...

class ScrubResponse(_message.Message):
    __slots__ = ("read_bytes", "total_bytes", "checked_replicas", "corrupt", "unchecked", "is_done", "node_id")
    class Place(_message.Message):
        __slots__ = ("group", "file", "byte_position", "cause", "first_offset", "next_offset", "is_repaired")
        GROUP_FIELD_NUMBER: _ClassVar[int]
        FILE_FIELD_NUMBER: _ClassVar[int]
        BYTE_POSITION_FIELD_NUMBER: _ClassVar[int]
        CAUSE_FIELD_NUMBER: _ClassVar[int]
        FIRST_OFFSET_FIELD_NUMBER: _ClassVar[int]
        NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
        IS_REPAIRED_FIELD_NUMBER: _ClassVar[int]
        group: int
        file: str
        byte_position: int
        cause: str
        first_offset: int
        next_offset: int
        is_repaired: bool
        def __init__(self, group: _Optional[int] = ..., file: _Optional[str] = ..., byte_position: _Optional[int] = ..., cause: _Optional[str] = ..., first_offset: _Optional[int] = ..., next_offset: _Optional[int] = ..., is_repaired: bool = ...) -> None: ...
    class Unchecked(_message.Message):
        __slots__ = ("group", "reason")
        GROUP_FIELD_NUMBER: _ClassVar[int]
        REASON_FIELD_NUMBER: _ClassVar[int]
        group: int
        reason: str
        def __init__(self, group: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...
    READ_BYTES_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    CHECKED_REPLICAS_FIELD_NUMBER: _ClassVar[int]
    CORRUPT_FIELD_NUMBER: _ClassVar[int]
    UNCHECKED_FIELD_NUMBER: _ClassVar[int]
    IS_DONE_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    read_bytes: int
    total_bytes: int
    checked_replicas: int
    corrupt: _containers.RepeatedCompositeFieldContainer[ScrubResponse.Place]
    unchecked: _containers.RepeatedCompositeFieldContainer[ScrubResponse.Unchecked]
    is_done: bool
    node_id: str
    def __init__(self, read_bytes: _Optional[int] = ..., total_bytes: _Optional[int] = ..., checked_replicas: _Optional[int] = ..., corrupt: _Optional[_Iterable[_Union[ScrubResponse.Place, _Mapping]]] = ..., unchecked: _Optional[_Iterable[_Union[ScrubResponse.Unchecked, _Mapping]]] = ..., is_done: bool = ..., node_id: _Optional[str] = ...) -> None: ...

class LostBatches(_message.Message):
    __slots__ = ("first_index", "next_index", "first_offset", "next_offset", "content")
    FIRST_INDEX_FIELD_NUMBER: _ClassVar[int]
    NEXT_INDEX_FIELD_NUMBER: _ClassVar[int]
    FIRST_OFFSET_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    CONTENT_FIELD_NUMBER: _ClassVar[int]
    first_index: int
    next_index: int
    first_offset: int
    next_offset: int
    content: str
    def __init__(self, first_index: _Optional[int] = ..., next_index: _Optional[int] = ..., first_offset: _Optional[int] = ..., next_offset: _Optional[int] = ..., content: _Optional[str] = ...) -> None: ...

class AcceptLossRequest(_message.Message):
    __slots__ = ("topic", "partition", "group", "confirmed")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    CONFIRMED_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    group: int
    confirmed: _containers.RepeatedCompositeFieldContainer[LostBatches]
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., group: _Optional[int] = ..., confirmed: _Optional[_Iterable[_Union[LostBatches, _Mapping]]] = ...) -> None: ...

class AcceptLossResponse(_message.Message):
    __slots__ = ("group", "lost", "unanswered", "obstacles", "is_table", "sets_loss_guard", "offline_advice")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    UNANSWERED_FIELD_NUMBER: _ClassVar[int]
    OBSTACLES_FIELD_NUMBER: _ClassVar[int]
    IS_TABLE_FIELD_NUMBER: _ClassVar[int]
    SETS_LOSS_GUARD_FIELD_NUMBER: _ClassVar[int]
    OFFLINE_ADVICE_FIELD_NUMBER: _ClassVar[int]
    group: int
    lost: _containers.RepeatedCompositeFieldContainer[LostBatches]
    unanswered: _containers.RepeatedCompositeFieldContainer[Obstacle]
    obstacles: _containers.RepeatedCompositeFieldContainer[Obstacle]
    is_table: bool
    sets_loss_guard: bool
    offline_advice: str
    def __init__(self, group: _Optional[int] = ..., lost: _Optional[_Iterable[_Union[LostBatches, _Mapping]]] = ..., unanswered: _Optional[_Iterable[_Union[Obstacle, _Mapping]]] = ..., obstacles: _Optional[_Iterable[_Union[Obstacle, _Mapping]]] = ..., is_table: bool = ..., sets_loss_guard: bool = ..., offline_advice: _Optional[str] = ...) -> None: ...

class PlanBalanceRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class BalancePlan(_message.Message):
    __slots__ = ("moves", "obstacle", "pinned")
    class Move(_message.Message):
        __slots__ = ("topic", "partition", "replicas", "wanted", "reason", "copied_bytes")
        TOPIC_FIELD_NUMBER: _ClassVar[int]
        PARTITION_FIELD_NUMBER: _ClassVar[int]
        REPLICAS_FIELD_NUMBER: _ClassVar[int]
        WANTED_FIELD_NUMBER: _ClassVar[int]
        REASON_FIELD_NUMBER: _ClassVar[int]
        COPIED_BYTES_FIELD_NUMBER: _ClassVar[int]
        topic: str
        partition: int
        replicas: _containers.RepeatedScalarFieldContainer[str]
        wanted: _containers.RepeatedScalarFieldContainer[str]
        reason: str
        copied_bytes: int
        def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., replicas: _Optional[_Iterable[str]] = ..., wanted: _Optional[_Iterable[str]] = ..., reason: _Optional[str] = ..., copied_bytes: _Optional[int] = ...) -> None: ...
    MOVES_FIELD_NUMBER: _ClassVar[int]
    OBSTACLE_FIELD_NUMBER: _ClassVar[int]
    PINNED_FIELD_NUMBER: _ClassVar[int]
    moves: _containers.RepeatedCompositeFieldContainer[BalancePlan.Move]
    obstacle: str
    pinned: int
    def __init__(self, moves: _Optional[_Iterable[_Union[BalancePlan.Move, _Mapping]]] = ..., obstacle: _Optional[str] = ..., pinned: _Optional[int] = ...) -> None: ...

class RaiseFeatureLevelRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class RaiseFeatureLevelResponse(_message.Message):
    __slots__ = ("feature_level",)
    FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    feature_level: str
    def __init__(self, feature_level: _Optional[str] = ...) -> None: ...

class Replacement(_message.Message):
    __slots__ = ("stage", "silent_s", "remaining_s", "partitions", "reason")
    STAGE_FIELD_NUMBER: _ClassVar[int]
    SILENT_S_FIELD_NUMBER: _ClassVar[int]
    REMAINING_S_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    stage: str
    silent_s: float
    remaining_s: float
    partitions: int
    reason: str
    def __init__(self, stage: _Optional[str] = ..., silent_s: _Optional[float] = ..., remaining_s: _Optional[float] = ..., partitions: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class Node(_message.Message):
    __slots__ = ("id", "name", "address", "role", "state", "version", "leads", "replicas", "gossip_address", "standing", "replacement", "rack", "presence", "absent_since_ms", "claimed_by", "gossip_name", "replicas_in_sync", "lag_records", "lag_bytes", "clock", "clock_ahead_ms", "unreachable", "tls_mode", "exposed", "unauthenticated", "stored_bytes", "disk_bytes", "free_bytes", "rates", "http_address", "workers", "verified_ms")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    LEADS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    GOSSIP_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    STANDING_FIELD_NUMBER: _ClassVar[int]
    REPLACEMENT_FIELD_NUMBER: _ClassVar[int]
    RACK_FIELD_NUMBER: _ClassVar[int]
    PRESENCE_FIELD_NUMBER: _ClassVar[int]
    ABSENT_SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    CLAIMED_BY_FIELD_NUMBER: _ClassVar[int]
    GOSSIP_NAME_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_IN_SYNC_FIELD_NUMBER: _ClassVar[int]
    LAG_RECORDS_FIELD_NUMBER: _ClassVar[int]
    LAG_BYTES_FIELD_NUMBER: _ClassVar[int]
    CLOCK_FIELD_NUMBER: _ClassVar[int]
    CLOCK_AHEAD_MS_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    TLS_MODE_FIELD_NUMBER: _ClassVar[int]
    EXPOSED_FIELD_NUMBER: _ClassVar[int]
    UNAUTHENTICATED_FIELD_NUMBER: _ClassVar[int]
    STORED_BYTES_FIELD_NUMBER: _ClassVar[int]
    DISK_BYTES_FIELD_NUMBER: _ClassVar[int]
    FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    RATES_FIELD_NUMBER: _ClassVar[int]
    HTTP_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    VERIFIED_MS_FIELD_NUMBER: _ClassVar[int]
    id: str
    name: str
    address: str
    role: str
    state: str
    version: str
    leads: int
    replicas: int
    gossip_address: str
    standing: str
    replacement: Replacement
    rack: str
    presence: str
    absent_since_ms: int
    claimed_by: _containers.RepeatedScalarFieldContainer[str]
    gossip_name: str
    replicas_in_sync: int
    lag_records: int
    lag_bytes: int
    clock: str
    clock_ahead_ms: int
    unreachable: str
    tls_mode: str
    exposed: bool
    unauthenticated: bool
    stored_bytes: int
    disk_bytes: int
    free_bytes: int
    rates: Rates
    http_address: str
    workers: _containers.RepeatedCompositeFieldContainer[Node]
    verified_ms: int
    def __init__(self, id: _Optional[str] = ..., name: _Optional[str] = ..., address: _Optional[str] = ..., role: _Optional[str] = ..., state: _Optional[str] = ..., version: _Optional[str] = ..., leads: _Optional[int] = ..., replicas: _Optional[int] = ..., gossip_address: _Optional[str] = ..., standing: _Optional[str] = ..., replacement: _Optional[_Union[Replacement, _Mapping]] = ..., rack: _Optional[str] = ..., presence: _Optional[str] = ..., absent_since_ms: _Optional[int] = ..., claimed_by: _Optional[_Iterable[str]] = ..., gossip_name: _Optional[str] = ..., replicas_in_sync: _Optional[int] = ..., lag_records: _Optional[int] = ..., lag_bytes: _Optional[int] = ..., clock: _Optional[str] = ..., clock_ahead_ms: _Optional[int] = ..., unreachable: _Optional[str] = ..., tls_mode: _Optional[str] = ..., exposed: bool = ..., unauthenticated: bool = ..., stored_bytes: _Optional[int] = ..., disk_bytes: _Optional[int] = ..., free_bytes: _Optional[int] = ..., rates: _Optional[_Union[Rates, _Mapping]] = ..., http_address: _Optional[str] = ..., workers: _Optional[_Iterable[_Union[Node, _Mapping]]] = ..., verified_ms: _Optional[int] = ...) -> None: ...

class MetadataRequest(_message.Message):
    __slots__ = ("topics", "min_partitions")
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    MIN_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    topics: _containers.RepeatedScalarFieldContainer[str]
    min_partitions: int
    def __init__(self, topics: _Optional[_Iterable[str]] = ..., min_partitions: _Optional[int] = ...) -> None: ...

class Metadata(_message.Message):
    __slots__ = ("cluster_id", "nodes", "topics", "unknown_topics", "max_record_bytes", "leader", "restored", "feature_level", "responder", "is_current")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    UNKNOWN_TOPICS_FIELD_NUMBER: _ClassVar[int]
    MAX_RECORD_BYTES_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    RESTORED_FIELD_NUMBER: _ClassVar[int]
    FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    RESPONDER_FIELD_NUMBER: _ClassVar[int]
    IS_CURRENT_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    nodes: _containers.RepeatedCompositeFieldContainer[Node]
    topics: _containers.RepeatedCompositeFieldContainer[Topic]
    unknown_topics: _containers.RepeatedScalarFieldContainer[str]
    max_record_bytes: int
    leader: str
    restored: Restore
    feature_level: str
    responder: str
    is_current: bool
    def __init__(self, cluster_id: _Optional[str] = ..., nodes: _Optional[_Iterable[_Union[Node, _Mapping]]] = ..., topics: _Optional[_Iterable[_Union[Topic, _Mapping]]] = ..., unknown_topics: _Optional[_Iterable[str]] = ..., max_record_bytes: _Optional[int] = ..., leader: _Optional[str] = ..., restored: _Optional[_Union[Restore, _Mapping]] = ..., feature_level: _Optional[str] = ..., responder: _Optional[str] = ..., is_current: bool = ...) -> None: ...

class Restore(_message.Message):
    __slots__ = ("cluster_id", "backup_ms", "restore_ms")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    BACKUP_MS_FIELD_NUMBER: _ClassVar[int]
    RESTORE_MS_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    backup_ms: int
    restore_ms: int
    def __init__(self, cluster_id: _Optional[str] = ..., backup_ms: _Optional[int] = ..., restore_ms: _Optional[int] = ...) -> None: ...

class TransferLeadershipRequest(_message.Message):
    __slots__ = ("topic", "partition", "target", "topic_id")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    target: str
    topic_id: int
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., target: _Optional[str] = ..., topic_id: _Optional[int] = ...) -> None: ...

class TransferLeadershipResponse(_message.Message):
    __slots__ = ("leader",)
    LEADER_FIELD_NUMBER: _ClassVar[int]
    leader: str
    def __init__(self, leader: _Optional[str] = ...) -> None: ...

class DeleteBeforeRequest(_message.Message):
    __slots__ = ("topic", "partition", "offset", "topic_id", "force")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    offset: int
    topic_id: int
    force: bool
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ..., topic_id: _Optional[int] = ..., force: bool = ...) -> None: ...

class DeleteBeforeResponse(_message.Message):
    __slots__ = ("log_start_offset",)
    LOG_START_OFFSET_FIELD_NUMBER: _ClassVar[int]
    log_start_offset: int
    def __init__(self, log_start_offset: _Optional[int] = ...) -> None: ...

class ScavengeRequest(_message.Message):
    __slots__ = ("topic", "partition", "topic_id")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    topic_id: int
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., topic_id: _Optional[int] = ...) -> None: ...

class ScavengeResponse(_message.Message):
    __slots__ = ("before_offset", "ends_in_truncation")
    BEFORE_OFFSET_FIELD_NUMBER: _ClassVar[int]
    ENDS_IN_TRUNCATION_FIELD_NUMBER: _ClassVar[int]
    before_offset: int
    ends_in_truncation: bool
    def __init__(self, before_offset: _Optional[int] = ..., ends_in_truncation: bool = ...) -> None: ...

class GetScavengeProgressRequest(_message.Message):
    __slots__ = ("topic", "partition", "topic_id", "before_offset")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    BEFORE_OFFSET_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    topic_id: int
    before_offset: int
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., topic_id: _Optional[int] = ..., before_offset: _Optional[int] = ...) -> None: ...

class GetScavengeProgressResponse(_message.Message):
    __slots__ = ("cleaning", "missing", "in_bucket", "former_folders")
    CLEANING_FIELD_NUMBER: _ClassVar[int]
    MISSING_FIELD_NUMBER: _ClassVar[int]
    IN_BUCKET_FIELD_NUMBER: _ClassVar[int]
    FORMER_FOLDERS_FIELD_NUMBER: _ClassVar[int]
    cleaning: _containers.RepeatedScalarFieldContainer[str]
    missing: _containers.RepeatedScalarFieldContainer[str]
    in_bucket: bool
    former_folders: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, cleaning: _Optional[_Iterable[str]] = ..., missing: _Optional[_Iterable[str]] = ..., in_bucket: bool = ..., former_folders: _Optional[_Iterable[str]] = ...) -> None: ...

class AssignReplicasRequest(_message.Message):
    __slots__ = ("topic", "partition", "replicas", "unpinned")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    UNPINNED_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    replicas: _containers.RepeatedScalarFieldContainer[str]
    unpinned: bool
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., replicas: _Optional[_Iterable[str]] = ..., unpinned: bool = ...) -> None: ...

class AddVoterRequest(_message.Message):
    __slots__ = ("node",)
    NODE_FIELD_NUMBER: _ClassVar[int]
    node: str
    def __init__(self, node: _Optional[str] = ...) -> None: ...

class AddVoterResponse(_message.Message):
    __slots__ = ("voters",)
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    voters: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, voters: _Optional[_Iterable[str]] = ...) -> None: ...

class RemoveNodeRequest(_message.Message):
    __slots__ = ("node", "replacement")
    NODE_FIELD_NUMBER: _ClassVar[int]
    REPLACEMENT_FIELD_NUMBER: _ClassVar[int]
    node: str
    replacement: str
    def __init__(self, node: _Optional[str] = ..., replacement: _Optional[str] = ...) -> None: ...

class RemoveNodeResponse(_message.Message):
    __slots__ = ("moving",)
    MOVING_FIELD_NUMBER: _ClassVar[int]
    moving: int
    def __init__(self, moving: _Optional[int] = ...) -> None: ...

class RecoverPartitionsRequest(_message.Message):
    __slots__ = ("topics", "allow_missing", "confirmed")
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    ALLOW_MISSING_FIELD_NUMBER: _ClassVar[int]
    CONFIRMED_FIELD_NUMBER: _ClassVar[int]
    topics: _containers.RepeatedScalarFieldContainer[str]
    allow_missing: bool
    confirmed: _containers.RepeatedCompositeFieldContainer[PartitionRecovery]
    def __init__(self, topics: _Optional[_Iterable[str]] = ..., allow_missing: bool = ..., confirmed: _Optional[_Iterable[_Union[PartitionRecovery, _Mapping]]] = ...) -> None: ...

class RecoverPartitionsResponse(_message.Message):
    __slots__ = ("partitions", "omitted")
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    OMITTED_FIELD_NUMBER: _ClassVar[int]
    partitions: _containers.RepeatedCompositeFieldContainer[PartitionRecovery]
    omitted: int
    def __init__(self, partitions: _Optional[_Iterable[_Union[PartitionRecovery, _Mapping]]] = ..., omitted: _Optional[int] = ...) -> None: ...

class PartitionRecovery(_message.Message):
    __slots__ = ("topic", "partition", "is_table", "down", "obstacle", "node", "loss", "end_offset", "last_write_ms", "reuses_offsets", "records_loss", "removed_retention_records", "sets_loss_guard", "quarantined_directory", "missing_offsets", "first_missing", "unused_directories")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    IS_TABLE_FIELD_NUMBER: _ClassVar[int]
    DOWN_FIELD_NUMBER: _ClassVar[int]
    OBSTACLE_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    LAST_WRITE_MS_FIELD_NUMBER: _ClassVar[int]
    REUSES_OFFSETS_FIELD_NUMBER: _ClassVar[int]
    RECORDS_LOSS_FIELD_NUMBER: _ClassVar[int]
    REMOVED_RETENTION_RECORDS_FIELD_NUMBER: _ClassVar[int]
    SETS_LOSS_GUARD_FIELD_NUMBER: _ClassVar[int]
    QUARANTINED_DIRECTORY_FIELD_NUMBER: _ClassVar[int]
    MISSING_OFFSETS_FIELD_NUMBER: _ClassVar[int]
    FIRST_MISSING_FIELD_NUMBER: _ClassVar[int]
    UNUSED_DIRECTORIES_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    is_table: bool
    down: _containers.RepeatedScalarFieldContainer[str]
    obstacle: str
    node: str
    loss: str
    end_offset: int
    last_write_ms: int
    reuses_offsets: bool
    records_loss: bool
    removed_retention_records: int
    sets_loss_guard: bool
    quarantined_directory: str
    missing_offsets: int
    first_missing: int
    unused_directories: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., is_table: bool = ..., down: _Optional[_Iterable[str]] = ..., obstacle: _Optional[str] = ..., node: _Optional[str] = ..., loss: _Optional[str] = ..., end_offset: _Optional[int] = ..., last_write_ms: _Optional[int] = ..., reuses_offsets: bool = ..., records_loss: bool = ..., removed_retention_records: _Optional[int] = ..., sets_loss_guard: bool = ..., quarantined_directory: _Optional[str] = ..., missing_offsets: _Optional[int] = ..., first_missing: _Optional[int] = ..., unused_directories: _Optional[_Iterable[str]] = ...) -> None: ...

class DrainNodeRequest(_message.Message):
    __slots__ = ("node", "undo", "replicas")
    NODE_FIELD_NUMBER: _ClassVar[int]
    UNDO_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    node: str
    undo: bool
    replicas: bool
    def __init__(self, node: _Optional[str] = ..., undo: bool = ..., replicas: bool = ...) -> None: ...

class DrainNodeResponse(_message.Message):
    __slots__ = ("moving",)
    MOVING_FIELD_NUMBER: _ClassVar[int]
    moving: int
    def __init__(self, moving: _Optional[int] = ...) -> None: ...

class CanStopRequest(_message.Message):
    __slots__ = ("node", "allow_unavailable")
    NODE_FIELD_NUMBER: _ClassVar[int]
    ALLOW_UNAVAILABLE_FIELD_NUMBER: _ClassVar[int]
    node: str
    allow_unavailable: bool
    def __init__(self, node: _Optional[str] = ..., allow_unavailable: bool = ...) -> None: ...

class CanStopResponse(_message.Message):
    __slots__ = ("can_stop", "obstacles", "obstacle_count", "unavailable", "unavailable_count", "actions")
    CAN_STOP_FIELD_NUMBER: _ClassVar[int]
    OBSTACLES_FIELD_NUMBER: _ClassVar[int]
    OBSTACLE_COUNT_FIELD_NUMBER: _ClassVar[int]
    UNAVAILABLE_FIELD_NUMBER: _ClassVar[int]
    UNAVAILABLE_COUNT_FIELD_NUMBER: _ClassVar[int]
    ACTIONS_FIELD_NUMBER: _ClassVar[int]
    can_stop: bool
    obstacles: _containers.RepeatedCompositeFieldContainer[Obstacle]
    obstacle_count: int
    unavailable: _containers.RepeatedScalarFieldContainer[str]
    unavailable_count: int
    actions: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, can_stop: bool = ..., obstacles: _Optional[_Iterable[_Union[Obstacle, _Mapping]]] = ..., obstacle_count: _Optional[int] = ..., unavailable: _Optional[_Iterable[str]] = ..., unavailable_count: _Optional[int] = ..., actions: _Optional[_Iterable[str]] = ...) -> None: ...

class Obstacle(_message.Message):
    __slots__ = ("name", "reason")
    NAME_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    name: str
    reason: str
    def __init__(self, name: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...
