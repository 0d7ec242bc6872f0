from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Columns(_message.Message):
    __slots__ = ("keys", "values", "headers", "times")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    HEADERS_FIELD_NUMBER: _ClassVar[int]
    TIMES_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    values: _containers.RepeatedScalarFieldContainer[bytes]
    headers: _containers.RepeatedScalarFieldContainer[bytes]
    times: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, keys: _Optional[_Iterable[bytes]] = ..., values: _Optional[_Iterable[bytes]] = ..., headers: _Optional[_Iterable[bytes]] = ..., times: _Optional[_Iterable[int]] = ...) -> None: ...

class MergedBatch(_message.Message):
    __slots__ = ("records",)
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    records: Columns
    def __init__(self, records: _Optional[_Union[Columns, _Mapping]] = ...) -> None: ...

class TimesBatch(_message.Message):
    __slots__ = ("records",)
    class Record(_message.Message):
        __slots__ = ("time",)
        TIME_FIELD_NUMBER: _ClassVar[int]
        time: int
        def __init__(self, time: _Optional[int] = ...) -> None: ...
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    records: _containers.RepeatedCompositeFieldContainer[TimesBatch.Record]
    def __init__(self, records: _Optional[_Iterable[_Union[TimesBatch.Record, _Mapping]]] = ...) -> None: ...

class PlacedBatch(_message.Message):
    __slots__ = ("records", "offset_deltas", "key_versions")
    class Header(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    class Record(_message.Message):
        __slots__ = ("key", "value", "headers", "partition", "offset", "timestamp_ms", "event_time_ms")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        HEADERS_FIELD_NUMBER: _ClassVar[int]
        PARTITION_FIELD_NUMBER: _ClassVar[int]
        OFFSET_FIELD_NUMBER: _ClassVar[int]
        TIMESTAMP_MS_FIELD_NUMBER: _ClassVar[int]
        EVENT_TIME_MS_FIELD_NUMBER: _ClassVar[int]
        key: bytes
        value: bytes
        headers: _containers.RepeatedCompositeFieldContainer[PlacedBatch.Header]
        partition: int
        offset: int
        timestamp_ms: int
        event_time_ms: int
        def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., headers: _Optional[_Iterable[_Union[PlacedBatch.Header, _Mapping]]] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ..., timestamp_ms: _Optional[int] = ..., event_time_ms: _Optional[int] = ...) -> None: ...
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    OFFSET_DELTAS_FIELD_NUMBER: _ClassVar[int]
    KEY_VERSIONS_FIELD_NUMBER: _ClassVar[int]
    records: _containers.RepeatedCompositeFieldContainer[PlacedBatch.Record]
    offset_deltas: _containers.RepeatedScalarFieldContainer[int]
    key_versions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, records: _Optional[_Iterable[_Union[PlacedBatch.Record, _Mapping]]] = ..., offset_deltas: _Optional[_Iterable[int]] = ..., key_versions: _Optional[_Iterable[int]] = ...) -> None: ...

class EncodedBatch(_message.Message):
    __slots__ = ("records", "offset_deltas", "key_versions")
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    OFFSET_DELTAS_FIELD_NUMBER: _ClassVar[int]
    KEY_VERSIONS_FIELD_NUMBER: _ClassVar[int]
    records: _containers.RepeatedScalarFieldContainer[bytes]
    offset_deltas: _containers.RepeatedScalarFieldContainer[int]
    key_versions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, records: _Optional[_Iterable[bytes]] = ..., offset_deltas: _Optional[_Iterable[int]] = ..., key_versions: _Optional[_Iterable[int]] = ...) -> None: ...
