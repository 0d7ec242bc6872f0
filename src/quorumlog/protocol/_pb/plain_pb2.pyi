from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Record(_message.Message):
    __slots__ = ("key", "value", "headers", "event_time_ms", "partition", "offset", "timestamp_ms")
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
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_MS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    headers: _containers.ScalarMap[str, bytes]
    event_time_ms: int
    partition: int
    offset: int
    timestamp_ms: int
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., headers: _Optional[_Mapping[str, bytes]] = ..., event_time_ms: _Optional[int] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ..., timestamp_ms: _Optional[int] = ...) -> None: ...

class AppendRequest(_message.Message):
    __slots__ = ("topic", "records", "partition", "producer_id", "request_number", "fencing_token")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    REQUEST_NUMBER_FIELD_NUMBER: _ClassVar[int]
    FENCING_TOKEN_FIELD_NUMBER: _ClassVar[int]
    topic: str
    records: _containers.RepeatedCompositeFieldContainer[Record]
    partition: int
    producer_id: int
    request_number: int
    fencing_token: int
    def __init__(self, topic: _Optional[str] = ..., records: _Optional[_Iterable[_Union[Record, _Mapping]]] = ..., partition: _Optional[int] = ..., producer_id: _Optional[int] = ..., request_number: _Optional[int] = ..., fencing_token: _Optional[int] = ...) -> None: ...

class AppendResponse(_message.Message):
    __slots__ = ("positions", "keeps_event_times")
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    KEEPS_EVENT_TIMES_FIELD_NUMBER: _ClassVar[int]
    positions: _containers.RepeatedCompositeFieldContainer[Position]
    keeps_event_times: bool
    def __init__(self, positions: _Optional[_Iterable[_Union[Position, _Mapping]]] = ..., keeps_event_times: bool = ...) -> None: ...

class Position(_message.Message):
    __slots__ = ("partition", "offset")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    partition: int
    offset: int
    def __init__(self, partition: _Optional[int] = ..., offset: _Optional[int] = ...) -> None: ...

class ReadRequest(_message.Message):
    __slots__ = ("topic", "partition", "offset", "timestamp_ms", "latest", "next_offsets", "follow", "topic_id", "filter")
    class NextOffsetsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_MS_FIELD_NUMBER: _ClassVar[int]
    LATEST_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSETS_FIELD_NUMBER: _ClassVar[int]
    FOLLOW_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    FILTER_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    offset: int
    timestamp_ms: int
    latest: bool
    next_offsets: _containers.ScalarMap[int, int]
    follow: bool
    topic_id: int
    filter: ReadFilter
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ..., timestamp_ms: _Optional[int] = ..., latest: bool = ..., next_offsets: _Optional[_Mapping[int, int]] = ..., follow: bool = ..., topic_id: _Optional[int] = ..., filter: _Optional[_Union[ReadFilter, _Mapping]] = ...) -> None: ...

class ReadFilter(_message.Message):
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

class ReadResponse(_message.Message):
    __slots__ = ("records", "next_offsets", "topic_id")
    class NextOffsetsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSETS_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    records: _containers.RepeatedCompositeFieldContainer[Record]
    next_offsets: _containers.ScalarMap[int, int]
    topic_id: int
    def __init__(self, records: _Optional[_Iterable[_Union[Record, _Mapping]]] = ..., next_offsets: _Optional[_Mapping[int, int]] = ..., topic_id: _Optional[int] = ...) -> None: ...

class NewProducerRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class NewProducerResponse(_message.Message):
    __slots__ = ("producer_id",)
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    producer_id: int
    def __init__(self, producer_id: _Optional[int] = ...) -> None: ...

class GetCheckpointRequest(_message.Message):
    __slots__ = ("topic", "name")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    topic: str
    name: str
    def __init__(self, topic: _Optional[str] = ..., name: _Optional[str] = ...) -> None: ...

class GetCheckpointResponse(_message.Message):
    __slots__ = ("next_offsets", "topic_id")
    class NextOffsetsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    NEXT_OFFSETS_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    next_offsets: _containers.ScalarMap[int, int]
    topic_id: int
    def __init__(self, next_offsets: _Optional[_Mapping[int, int]] = ..., topic_id: _Optional[int] = ...) -> None: ...

class CommitCheckpointRequest(_message.Message):
    __slots__ = ("topic", "name", "next_offsets", "topic_id")
    class NextOffsetsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSETS_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    topic: str
    name: str
    next_offsets: _containers.ScalarMap[int, int]
    topic_id: int
    def __init__(self, topic: _Optional[str] = ..., name: _Optional[str] = ..., next_offsets: _Optional[_Mapping[int, int]] = ..., topic_id: _Optional[int] = ...) -> None: ...

class CommitCheckpointResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class JoinGroupRequest(_message.Message):
    __slots__ = ("join", "ack_through", "ack_ids", "failures", "stop")
    class Join(_message.Message):
        __slots__ = ("topic", "group", "queue", "latest", "window", "timeout_ms", "partition_window")
        TOPIC_FIELD_NUMBER: _ClassVar[int]
        GROUP_FIELD_NUMBER: _ClassVar[int]
        QUEUE_FIELD_NUMBER: _ClassVar[int]
        LATEST_FIELD_NUMBER: _ClassVar[int]
        WINDOW_FIELD_NUMBER: _ClassVar[int]
        TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
        PARTITION_WINDOW_FIELD_NUMBER: _ClassVar[int]
        topic: str
        group: str
        queue: JoinGroupRequest.Queue
        latest: bool
        window: int
        timeout_ms: int
        partition_window: int
        def __init__(self, topic: _Optional[str] = ..., group: _Optional[str] = ..., queue: _Optional[_Union[JoinGroupRequest.Queue, _Mapping]] = ..., latest: bool = ..., window: _Optional[int] = ..., timeout_ms: _Optional[int] = ..., partition_window: _Optional[int] = ...) -> None: ...
    class Queue(_message.Message):
        __slots__ = ("max_attempts", "ordered")
        MAX_ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
        ORDERED_FIELD_NUMBER: _ClassVar[int]
        max_attempts: int
        ordered: bool
        def __init__(self, max_attempts: _Optional[int] = ..., ordered: bool = ...) -> None: ...
    class Failure(_message.Message):
        __slots__ = ("id", "reason", "delay_ms", "reject", "retry_later")
        ID_FIELD_NUMBER: _ClassVar[int]
        REASON_FIELD_NUMBER: _ClassVar[int]
        DELAY_MS_FIELD_NUMBER: _ClassVar[int]
        REJECT_FIELD_NUMBER: _ClassVar[int]
        RETRY_LATER_FIELD_NUMBER: _ClassVar[int]
        id: int
        reason: str
        delay_ms: int
        reject: bool
        retry_later: bool
        def __init__(self, id: _Optional[int] = ..., reason: _Optional[str] = ..., delay_ms: _Optional[int] = ..., reject: bool = ..., retry_later: bool = ...) -> None: ...
    JOIN_FIELD_NUMBER: _ClassVar[int]
    ACK_THROUGH_FIELD_NUMBER: _ClassVar[int]
    ACK_IDS_FIELD_NUMBER: _ClassVar[int]
    FAILURES_FIELD_NUMBER: _ClassVar[int]
    STOP_FIELD_NUMBER: _ClassVar[int]
    join: JoinGroupRequest.Join
    ack_through: int
    ack_ids: _containers.RepeatedScalarFieldContainer[int]
    failures: _containers.RepeatedCompositeFieldContainer[JoinGroupRequest.Failure]
    stop: bool
    def __init__(self, join: _Optional[_Union[JoinGroupRequest.Join, _Mapping]] = ..., ack_through: _Optional[int] = ..., ack_ids: _Optional[_Iterable[int]] = ..., failures: _Optional[_Iterable[_Union[JoinGroupRequest.Failure, _Mapping]]] = ..., stop: bool = ...) -> None: ...

class JoinGroupResponse(_message.Message):
    __slots__ = ("records", "first_id", "attempts", "assignment", "is_stopped")
    class Assignment(_message.Message):
        __slots__ = ("partitions",)
        PARTITIONS_FIELD_NUMBER: _ClassVar[int]
        partitions: _containers.RepeatedScalarFieldContainer[int]
        def __init__(self, partitions: _Optional[_Iterable[int]] = ...) -> None: ...
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    FIRST_ID_FIELD_NUMBER: _ClassVar[int]
    ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    ASSIGNMENT_FIELD_NUMBER: _ClassVar[int]
    IS_STOPPED_FIELD_NUMBER: _ClassVar[int]
    records: _containers.RepeatedCompositeFieldContainer[Record]
    first_id: int
    attempts: _containers.RepeatedScalarFieldContainer[int]
    assignment: JoinGroupResponse.Assignment
    is_stopped: bool
    def __init__(self, records: _Optional[_Iterable[_Union[Record, _Mapping]]] = ..., first_id: _Optional[int] = ..., attempts: _Optional[_Iterable[int]] = ..., assignment: _Optional[_Union[JoinGroupResponse.Assignment, _Mapping]] = ..., is_stopped: bool = ...) -> None: ...

class Event(_message.Message):
    __slots__ = ("id", "type", "data", "codec", "schema", "metadata", "correlation_id", "causation_id", "event_time_ms", "subject", "tags", "stream", "version", "position", "timestamp_ms")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    CODEC_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    CORRELATION_ID_FIELD_NUMBER: _ClassVar[int]
    CAUSATION_ID_FIELD_NUMBER: _ClassVar[int]
    EVENT_TIME_MS_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    TAGS_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_MS_FIELD_NUMBER: _ClassVar[int]
    id: str
    type: str
    data: bytes
    codec: str
    schema: int
    metadata: _containers.ScalarMap[str, str]
    correlation_id: str
    causation_id: str
    event_time_ms: int
    subject: str
    tags: _containers.RepeatedScalarFieldContainer[str]
    stream: str
    version: int
    position: int
    timestamp_ms: int
    def __init__(self, id: _Optional[str] = ..., type: _Optional[str] = ..., data: _Optional[bytes] = ..., codec: _Optional[str] = ..., schema: _Optional[int] = ..., metadata: _Optional[_Mapping[str, str]] = ..., correlation_id: _Optional[str] = ..., causation_id: _Optional[str] = ..., event_time_ms: _Optional[int] = ..., subject: _Optional[str] = ..., tags: _Optional[_Iterable[str]] = ..., stream: _Optional[str] = ..., version: _Optional[int] = ..., position: _Optional[int] = ..., timestamp_ms: _Optional[int] = ...) -> None: ...

class EventQuery(_message.Message):
    __slots__ = ("items",)
    class Item(_message.Message):
        __slots__ = ("types", "tags", "stream")
        TYPES_FIELD_NUMBER: _ClassVar[int]
        TAGS_FIELD_NUMBER: _ClassVar[int]
        STREAM_FIELD_NUMBER: _ClassVar[int]
        types: _containers.RepeatedScalarFieldContainer[str]
        tags: _containers.RepeatedScalarFieldContainer[str]
        stream: str
        def __init__(self, types: _Optional[_Iterable[str]] = ..., tags: _Optional[_Iterable[str]] = ..., stream: _Optional[str] = ...) -> None: ...
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    items: _containers.RepeatedCompositeFieldContainer[EventQuery.Item]
    def __init__(self, items: _Optional[_Iterable[_Union[EventQuery.Item, _Mapping]]] = ...) -> None: ...

class QueryCursor(_message.Message):
    __slots__ = ("position", "topic_id", "next_position", "event_count", "streams", "oldest_positions", "has_too_many_streams")
    POSITION_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    NEXT_POSITION_FIELD_NUMBER: _ClassVar[int]
    EVENT_COUNT_FIELD_NUMBER: _ClassVar[int]
    STREAMS_FIELD_NUMBER: _ClassVar[int]
    OLDEST_POSITIONS_FIELD_NUMBER: _ClassVar[int]
    HAS_TOO_MANY_STREAMS_FIELD_NUMBER: _ClassVar[int]
    position: int
    topic_id: int
    next_position: int
    event_count: int
    streams: _containers.RepeatedScalarFieldContainer[bytes]
    oldest_positions: _containers.RepeatedScalarFieldContainer[int]
    has_too_many_streams: bool
    def __init__(self, position: _Optional[int] = ..., topic_id: _Optional[int] = ..., next_position: _Optional[int] = ..., event_count: _Optional[int] = ..., streams: _Optional[_Iterable[bytes]] = ..., oldest_positions: _Optional[_Iterable[int]] = ..., has_too_many_streams: bool = ...) -> None: ...

class AppendEventsRequest(_message.Message):
    __slots__ = ("topic", "stream", "events", "expected_version", "use_event_streams", "expected_versions", "unless", "after_read", "after_position")
    class ExpectedVersionsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_VERSION_FIELD_NUMBER: _ClassVar[int]
    USE_EVENT_STREAMS_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_VERSIONS_FIELD_NUMBER: _ClassVar[int]
    UNLESS_FIELD_NUMBER: _ClassVar[int]
    AFTER_READ_FIELD_NUMBER: _ClassVar[int]
    AFTER_POSITION_FIELD_NUMBER: _ClassVar[int]
    topic: str
    stream: str
    events: _containers.RepeatedCompositeFieldContainer[Event]
    expected_version: int
    use_event_streams: bool
    expected_versions: _containers.ScalarMap[str, int]
    unless: EventQuery
    after_read: QueryCursor
    after_position: int
    def __init__(self, topic: _Optional[str] = ..., stream: _Optional[str] = ..., events: _Optional[_Iterable[_Union[Event, _Mapping]]] = ..., expected_version: _Optional[int] = ..., use_event_streams: bool = ..., expected_versions: _Optional[_Mapping[str, int]] = ..., unless: _Optional[_Union[EventQuery, _Mapping]] = ..., after_read: _Optional[_Union[QueryCursor, _Mapping]] = ..., after_position: _Optional[int] = ...) -> None: ...

class AppendEventsResponse(_message.Message):
    __slots__ = ("version", "position", "is_duplicate", "versions")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    IS_DUPLICATE_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    version: int
    position: int
    is_duplicate: bool
    versions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, version: _Optional[int] = ..., position: _Optional[int] = ..., is_duplicate: bool = ..., versions: _Optional[_Iterable[int]] = ...) -> None: ...

class ReadStreamRequest(_message.Message):
    __slots__ = ("topic", "stream", "from_version")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    FROM_VERSION_FIELD_NUMBER: _ClassVar[int]
    topic: str
    stream: str
    from_version: int
    def __init__(self, topic: _Optional[str] = ..., stream: _Optional[str] = ..., from_version: _Optional[int] = ...) -> None: ...

class ReadStreamResponse(_message.Message):
    __slots__ = ("events", "version", "has_more")
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    HAS_MORE_FIELD_NUMBER: _ClassVar[int]
    events: _containers.RepeatedCompositeFieldContainer[Event]
    version: int
    has_more: bool
    def __init__(self, events: _Optional[_Iterable[_Union[Event, _Mapping]]] = ..., version: _Optional[int] = ..., has_more: bool = ...) -> None: ...

class ReadQueryRequest(_message.Message):
    __slots__ = ("topic", "query", "position", "reverse", "limit", "cursor")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    QUERY_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    REVERSE_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    topic: str
    query: EventQuery
    position: int
    reverse: bool
    limit: int
    cursor: QueryCursor
    def __init__(self, topic: _Optional[str] = ..., query: _Optional[_Union[EventQuery, _Mapping]] = ..., position: _Optional[int] = ..., reverse: bool = ..., limit: _Optional[int] = ..., cursor: _Optional[_Union[QueryCursor, _Mapping]] = ...) -> None: ...

class ReadQueryResponse(_message.Message):
    __slots__ = ("events", "cursor", "has_more")
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    HAS_MORE_FIELD_NUMBER: _ClassVar[int]
    events: _containers.RepeatedCompositeFieldContainer[Event]
    cursor: QueryCursor
    has_more: bool
    def __init__(self, events: _Optional[_Iterable[_Union[Event, _Mapping]]] = ..., cursor: _Optional[_Union[QueryCursor, _Mapping]] = ..., has_more: bool = ...) -> None: ...

class ReadEventsRequest(_message.Message):
    __slots__ = ("topic", "position", "latest", "follow", "topic_id", "stream", "prefix", "types", "correlation_id", "query")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    LATEST_FIELD_NUMBER: _ClassVar[int]
    FOLLOW_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    TYPES_FIELD_NUMBER: _ClassVar[int]
    CORRELATION_ID_FIELD_NUMBER: _ClassVar[int]
    QUERY_FIELD_NUMBER: _ClassVar[int]
    topic: str
    position: int
    latest: bool
    follow: bool
    topic_id: int
    stream: str
    prefix: str
    types: _containers.RepeatedScalarFieldContainer[str]
    correlation_id: str
    query: EventQuery
    def __init__(self, topic: _Optional[str] = ..., position: _Optional[int] = ..., latest: bool = ..., follow: bool = ..., topic_id: _Optional[int] = ..., stream: _Optional[str] = ..., prefix: _Optional[str] = ..., types: _Optional[_Iterable[str]] = ..., correlation_id: _Optional[str] = ..., query: _Optional[_Union[EventQuery, _Mapping]] = ...) -> None: ...

class ReadEventsResponse(_message.Message):
    __slots__ = ("events", "next_position", "topic_id", "is_caught_up")
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    NEXT_POSITION_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    IS_CAUGHT_UP_FIELD_NUMBER: _ClassVar[int]
    events: _containers.RepeatedCompositeFieldContainer[Event]
    next_position: int
    topic_id: int
    is_caught_up: bool
    def __init__(self, events: _Optional[_Iterable[_Union[Event, _Mapping]]] = ..., next_position: _Optional[int] = ..., topic_id: _Optional[int] = ..., is_caught_up: bool = ...) -> None: ...
