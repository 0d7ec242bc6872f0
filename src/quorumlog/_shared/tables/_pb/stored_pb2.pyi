from quorumlog.protocol._pb import table_pb2 as _table_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Header(_message.Message):
    __slots__ = ("time_ms", "number", "created_revision", "previous", "lease", "expires_at_ms", "fencing_token", "request_id", "expired", "stamp")
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    CREATED_REVISION_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_MS_FIELD_NUMBER: _ClassVar[int]
    FENCING_TOKEN_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    EXPIRED_FIELD_NUMBER: _ClassVar[int]
    STAMP_FIELD_NUMBER: _ClassVar[int]
    time_ms: int
    number: int
    created_revision: int
    previous: int
    lease: int
    expires_at_ms: int
    fencing_token: int
    request_id: bytes
    expired: bool
    stamp: bytes
    def __init__(self, time_ms: _Optional[int] = ..., number: _Optional[int] = ..., created_revision: _Optional[int] = ..., previous: _Optional[int] = ..., lease: _Optional[int] = ..., expires_at_ms: _Optional[int] = ..., fencing_token: _Optional[int] = ..., request_id: _Optional[bytes] = ..., expired: bool = ..., stamp: _Optional[bytes] = ...) -> None: ...

class Lease(_message.Message):
    __slots__ = ("ttl_ms", "lock", "max_holders", "value", "value_revision")
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    LOCK_FIELD_NUMBER: _ClassVar[int]
    MAX_HOLDERS_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VALUE_REVISION_FIELD_NUMBER: _ClassVar[int]
    ttl_ms: int
    lock: str
    max_holders: int
    value: str
    value_revision: int
    def __init__(self, ttl_ms: _Optional[int] = ..., lock: _Optional[str] = ..., max_holders: _Optional[int] = ..., value: _Optional[str] = ..., value_revision: _Optional[int] = ...) -> None: ...

class Parts(_message.Message):
    __slots__ = ("parts",)
    PARTS_FIELD_NUMBER: _ClassVar[int]
    parts: _containers.RepeatedCompositeFieldContainer[_table_pb2.Part]
    def __init__(self, parts: _Optional[_Iterable[_Union[_table_pb2.Part, _Mapping]]] = ...) -> None: ...

class Records(_message.Message):
    __slots__ = ("records",)
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    records: _containers.RepeatedCompositeFieldContainer[_table_pb2.Record]
    def __init__(self, records: _Optional[_Iterable[_Union[_table_pb2.Record, _Mapping]]] = ...) -> None: ...
