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

class EncodedBatch(_message.Message):
    __slots__ = ("records", "offset_deltas", "key_versions")
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    OFFSET_DELTAS_FIELD_NUMBER: _ClassVar[int]
    KEY_VERSIONS_FIELD_NUMBER: _ClassVar[int]
    records: _containers.RepeatedScalarFieldContainer[bytes]
    offset_deltas: _containers.RepeatedScalarFieldContainer[int]
    key_versions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, records: _Optional[_Iterable[bytes]] = ..., offset_deltas: _Optional[_Iterable[int]] = ..., key_versions: _Optional[_Iterable[int]] = ...) -> None: ...
