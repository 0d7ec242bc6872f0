from quorumlog.protocol._pb import quorumlog_pb2 as _quorumlog_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Done(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class DescribeClusterRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ClusterDescription(_message.Message):
    __slots__ = ("cluster_id", "time_ms", "metadata", "encrypted")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    ENCRYPTED_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    time_ms: int
    metadata: bytes
    encrypted: bool
    def __init__(self, cluster_id: _Optional[str] = ..., time_ms: _Optional[int] = ..., metadata: _Optional[bytes] = ..., encrypted: bool = ...) -> None: ...

class Origin(_message.Message):
    __slots__ = ("start_index", "base_offset", "prev_term", "prev_timestamp_ms")
    START_INDEX_FIELD_NUMBER: _ClassVar[int]
    BASE_OFFSET_FIELD_NUMBER: _ClassVar[int]
    PREV_TERM_FIELD_NUMBER: _ClassVar[int]
    PREV_TIMESTAMP_MS_FIELD_NUMBER: _ClassVar[int]
    start_index: int
    base_offset: int
    prev_term: int
    prev_timestamp_ms: int
    def __init__(self, start_index: _Optional[int] = ..., base_offset: _Optional[int] = ..., prev_term: _Optional[int] = ..., prev_timestamp_ms: _Optional[int] = ...) -> None: ...

class ReadLogRequest(_message.Message):
    __slots__ = ("cluster_id", "group", "index", "state", "deleted", "any_replica")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    ANY_REPLICA_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    group: int
    index: int
    state: bool
    deleted: bool
    any_replica: bool
    def __init__(self, cluster_id: _Optional[str] = ..., group: _Optional[int] = ..., index: _Optional[int] = ..., state: bool = ..., deleted: bool = ..., any_replica: bool = ...) -> None: ...

class ReadLogResponse(_message.Message):
    __slots__ = ("origin", "last_index", "last_term", "last_timestamp_ms", "prev_term", "batches", "state", "size_bytes", "horizon_offset", "tombstones_before", "encrypted")
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    LAST_INDEX_FIELD_NUMBER: _ClassVar[int]
    LAST_TERM_FIELD_NUMBER: _ClassVar[int]
    LAST_TIMESTAMP_MS_FIELD_NUMBER: _ClassVar[int]
    PREV_TERM_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    HORIZON_OFFSET_FIELD_NUMBER: _ClassVar[int]
    TOMBSTONES_BEFORE_FIELD_NUMBER: _ClassVar[int]
    ENCRYPTED_FIELD_NUMBER: _ClassVar[int]
    origin: Origin
    last_index: int
    last_term: int
    last_timestamp_ms: int
    prev_term: int
    batches: bytes
    state: bytes
    size_bytes: int
    horizon_offset: int
    tombstones_before: int
    encrypted: bool
    def __init__(self, origin: _Optional[_Union[Origin, _Mapping]] = ..., last_index: _Optional[int] = ..., last_term: _Optional[int] = ..., last_timestamp_ms: _Optional[int] = ..., prev_term: _Optional[int] = ..., batches: _Optional[bytes] = ..., state: _Optional[bytes] = ..., size_bytes: _Optional[int] = ..., horizon_offset: _Optional[int] = ..., tombstones_before: _Optional[int] = ..., encrypted: bool = ...) -> None: ...

class NoteBackupRequest(_message.Message):
    __slots__ = ("cluster_id", "time_ms", "max_age_s")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    MAX_AGE_S_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    time_ms: int
    max_age_s: int
    def __init__(self, cluster_id: _Optional[str] = ..., time_ms: _Optional[int] = ..., max_age_s: _Optional[int] = ...) -> None: ...

class StageTopicRequest(_message.Message):
    __slots__ = ("name", "partitions", "replicas", "config", "owner")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    name: str
    partitions: int
    replicas: int
    config: _quorumlog_pb2.TopicConfig
    owner: str
    def __init__(self, name: _Optional[str] = ..., partitions: _Optional[int] = ..., replicas: _Optional[int] = ..., config: _Optional[_Union[_quorumlog_pb2.TopicConfig, _Mapping]] = ..., owner: _Optional[str] = ...) -> None: ...

class StagedTopic(_message.Message):
    __slots__ = ("first_group",)
    FIRST_GROUP_FIELD_NUMBER: _ClassVar[int]
    first_group: int
    def __init__(self, first_group: _Optional[int] = ...) -> None: ...

class WriteLogRequest(_message.Message):
    __slots__ = ("cluster_id", "group", "origin", "batches", "state", "is_last")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    IS_LAST_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    group: int
    origin: Origin
    batches: bytes
    state: bytes
    is_last: bool
    def __init__(self, cluster_id: _Optional[str] = ..., group: _Optional[int] = ..., origin: _Optional[_Union[Origin, _Mapping]] = ..., batches: _Optional[bytes] = ..., state: _Optional[bytes] = ..., is_last: bool = ...) -> None: ...

class ActivateTopicRequest(_message.Message):
    __slots__ = ("name", "first_group")
    NAME_FIELD_NUMBER: _ClassVar[int]
    FIRST_GROUP_FIELD_NUMBER: _ClassVar[int]
    name: str
    first_group: int
    def __init__(self, name: _Optional[str] = ..., first_group: _Optional[int] = ...) -> None: ...

class ListObjectsRequest(_message.Message):
    __slots__ = ("cluster_id", "group", "catalog", "page")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    CATALOG_FIELD_NUMBER: _ClassVar[int]
    PAGE_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    group: int
    catalog: bytes
    page: int
    def __init__(self, cluster_id: _Optional[str] = ..., group: _Optional[int] = ..., catalog: _Optional[bytes] = ..., page: _Optional[int] = ...) -> None: ...

class ListObjectsResponse(_message.Message):
    __slots__ = ("failure", "extents")
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    EXTENTS_FIELD_NUMBER: _ClassVar[int]
    failure: str
    extents: bytes
    def __init__(self, failure: _Optional[str] = ..., extents: _Optional[bytes] = ...) -> None: ...

class ReadObjectRequest(_message.Message):
    __slots__ = ("cluster_id", "group", "catalog", "number", "extent", "block", "check")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    CATALOG_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    EXTENT_FIELD_NUMBER: _ClassVar[int]
    BLOCK_FIELD_NUMBER: _ClassVar[int]
    CHECK_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    group: int
    catalog: bytes
    number: int
    extent: bytes
    block: int
    check: bool
    def __init__(self, cluster_id: _Optional[str] = ..., group: _Optional[int] = ..., catalog: _Optional[bytes] = ..., number: _Optional[int] = ..., extent: _Optional[bytes] = ..., block: _Optional[int] = ..., check: bool = ...) -> None: ...

class ReadObjectResponse(_message.Message):
    __slots__ = ("failure", "extents", "blocks", "is_last", "head", "crc", "object_storage")
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    EXTENTS_FIELD_NUMBER: _ClassVar[int]
    BLOCKS_FIELD_NUMBER: _ClassVar[int]
    IS_LAST_FIELD_NUMBER: _ClassVar[int]
    HEAD_FIELD_NUMBER: _ClassVar[int]
    CRC_FIELD_NUMBER: _ClassVar[int]
    OBJECT_STORAGE_FIELD_NUMBER: _ClassVar[int]
    failure: str
    extents: bytes
    blocks: _containers.RepeatedScalarFieldContainer[bytes]
    is_last: bool
    head: bytes
    crc: int
    object_storage: str
    def __init__(self, failure: _Optional[str] = ..., extents: _Optional[bytes] = ..., blocks: _Optional[_Iterable[bytes]] = ..., is_last: bool = ..., head: _Optional[bytes] = ..., crc: _Optional[int] = ..., object_storage: _Optional[str] = ...) -> None: ...

class WriteObjectRequest(_message.Message):
    __slots__ = ("cluster_id", "group", "catalog", "batches")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    CATALOG_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    group: int
    catalog: bytes
    batches: bytes
    def __init__(self, cluster_id: _Optional[str] = ..., group: _Optional[int] = ..., catalog: _Optional[bytes] = ..., batches: _Optional[bytes] = ...) -> None: ...

class WriteObjectResponse(_message.Message):
    __slots__ = ("catalog",)
    CATALOG_FIELD_NUMBER: _ClassVar[int]
    catalog: bytes
    def __init__(self, catalog: _Optional[bytes] = ...) -> None: ...
