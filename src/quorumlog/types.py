"""The basic types and limits. Separate types keep offsets, Raft indexes and terms apart."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from enum import Enum
from functools import cache, partial
from types import GenericAlias, MappingProxyType
from typing import TYPE_CHECKING, Any, Final, Generic, Literal, NamedTuple, NewType, TypeAlias

from quorumlog._base.scalars import as_bytes, datetime_of, event_time_in_ms, known_ms
from quorumlog.errors import InvalidArgument

if TYPE_CHECKING:
    from typing_extensions import TypeVar

    V = TypeVar("V", default=bytes | None)
    V_co = TypeVar("V_co", default=bytes | None, covariant=True)
else:
    from typing import TypeVar

    V = TypeVar("V")
    """The type of a record's value in the program: bytes, or the type of its codec."""
    V_co = TypeVar("V_co", covariant=True)

_C = TypeVar("_C", bound=type)
_R = TypeVar("_R", bound=tuple[Any, ...])

Offset = NewType("Offset", int)
"""The number of a record in its partition, without gaps from 0. Users see offsets."""

Index = NewType("Index", int)
"""The number of a batch in the Raft log of its partition, without gaps from 1."""

Term = NewType("Term", int)
"""A Raft term. It is 0 before the first election."""

NodeId = NewType("NodeId", str)
"""The permanent id of a node, which its data directory stores (32 hexadecimal digits). The id of a
further worker process of the node begins with it (``protocol/workers.py``)."""

RaftGroupId = NewType("RaftGroupId", int)
"""The number of a Raft group: 0 for the cluster's metadata, and another one for each partition."""

Buffer = bytes | bytearray | memoryview

METADATA_GROUP = RaftGroupId(0)

DEFAULT_TOPIC = "default"
"""The topic of the proglog-compatible service ``log.v1.Log``."""

COMPRESSION_METHODS = ("uncompressed", "gzip", "snappy", "lz4", "zstd")
"""The names of the methods, in the order of their numbers in the attributes of a Kafka batch."""

MAX_RECORD_BYTES = 1024 * 1024
"""Default of the setting ``max_record_bytes`` of nodes, and limit of records in other logs."""

MAX_CONFIGURED_RECORD_BYTES = 3 * 1024 * 1024
"""The highest value of that setting. A record has to fit into a batch."""

MAX_BATCH_BYTES = 4 * 1024 * 1024
"""Limit of the body of a batch, for clients, leaders and followers."""

MAX_MESSAGE_BYTES = 16 * 1024 * 1024
"""Limit of a gRPC message, which can contain several batches."""

LOSS_STEP: Final = 1_000_000_000
"""After a loss, a topic continues at a multiple of this offset, which people recognise."""

LOSS_JUMP: Final = 100_000_000
"""A recovery skips more offsets than this, and so does a repair after the loss of a log's end."""

PAGE_BYTES = 4 * 1024 * 1024
"""A page of a list ends with the item that reaches this size. No item is larger than a batch, so
a page always fits into a message."""

MAX_PACKED_REQUESTS = 128
"""Maximum number of produce requests in one message of a stream. A node processes those without
compression in one turn of its event loop, which takes some milliseconds."""

MAX_PACKED_BYTES = 64 * 1024
"""Maximum size of the full batches that a client packs into one message. A larger one is sent
alone. A node adds no further response to a message of Tail that has this size."""

MAX_LISTED_PARTITIONS = 256
"""Maximum number of partitions in one request of ListOffsets or GetNotes."""

MAX_SUBSCRIPTIONS = 4096
"""Maximum number of subscriptions in one stream of Tail, the call that reads many partitions."""


NO_HEADERS: Mapping[str, bytes] = MappingProxyType({})
"""The headers of all records without headers. This mapping is read-only."""

SUBJECT: Final = "subject"
"""The header of an event that names the person with whose key its data is encrypted."""

RECORD_ID: Final = "quorumlog-id"
"""The header with the id of a record. A record whose id is in the index is not appended again."""

TRACE_PARENT: Final = "traceparent"
TRACE_HEADERS: Final = (TRACE_PARENT, "tracestate")
"""The headers with the context of a trace (W3C Trace Context)."""


class Record(NamedTuple, Generic[V_co]):
    """A record that ``read`` of an embedded log returns. Consumers return a ``ConsumedRecord``, and
    a record to write is a ``RecordData``.

    ``timestamp_ms`` is the time at which the leader appended it, in milliseconds since the Unix
    epoch. It never decreases within a partition. A record without a value is a tombstone.
    """

    # A tuple, because it takes half the time of a frozen dataclass, and readers create millions.

    offset: Offset
    value: V_co
    key: bytes | None = None
    headers: Mapping[str, bytes] = NO_HEADERS
    timestamp_ms: int = 0

    @property
    def event_time_ms(self) -> int:
        """The ``timestamp`` that the producer gave, or else ``timestamp_ms``."""
        return self.timestamp_ms

    @property
    def event_time(self) -> datetime:
        """``event_time_ms`` as a datetime in UTC."""
        return datetime_of(self.event_time_ms)

    def __reduce__(self) -> tuple[Any, ...]:
        return reduced_record(self, self.headers)


def reduced_record(record: tuple[Any, ...], headers: Mapping[str, bytes]) -> tuple[Any, ...]:
    """Implement ``__reduce__`` for a tuple whose fourth field is ``headers``. Pickle does not
    accept the read-only view there."""
    return _record_of, (type(record), (*record[:3], dict(headers), *record[4:]))


def _record_of(kind: type[tuple[Any, ...]], fields: tuple[Any, ...]) -> tuple[Any, ...]:
    """Rebuild a record from its pickle, with read-only headers as its fourth field."""
    headers = MappingProxyType(fields[3]) if fields[3] else NO_HEADERS
    return tuple.__new__(kind, (*fields[:3], headers, *fields[4:]))


class _Timed(tuple[Any, ...]):
    """The first base of a record whose producer gave an event time.

    The time is an attribute and not an item, because programs unpack records. For each class of
    records, :func:`timed_class` makes a subclass with this base and the same name. So the property
    ``event_time_ms`` of :class:`Record` runs only for records without such a time.
    """

    __slots__ = ()

    _untimed: Any
    """The second base: the class of such a record without a time."""
    event_time_ms = 0
    """Hides the property of that class, so that each record can have the attribute."""

    # Libraries copy a named tuple by passing its items to its class. Such a copy has no time.

    def __new__(cls, *items: Any, **named: Any) -> Any:
        return cls._untimed(*items, **named)

    @classmethod
    def _make(cls, items: Iterable[Any]) -> Any:
        return cls._untimed._make(items)

    def __repr__(self) -> str:
        return f"{super().__repr__()[:-1]}, event_time_ms={self.event_time_ms})"

    def __reduce__(self) -> tuple[Any, ...]:
        return with_event_time, (self._make(self), self.event_time_ms)

    def _replace(self, /, **changes: Any) -> Any:
        return with_event_time(self._make(self)._replace(**changes), self.event_time_ms)

    __replace__ = _replace


@cache
def timed_class(kind: type) -> Any:
    """The subclass of a class of records whose instances each need an ``event_time_ms``."""
    if issubclass(kind, _Timed):
        return kind
    return type(kind.__name__, (_Timed, kind), {"_untimed": kind})


def with_event_time(record: _R, time_ms: int | None) -> _R:
    """A copy of a record that was read, with this event time. For None, the record itself."""
    if time_ms is None:
        return record
    kind: type = type(record)
    timed = tuple.__new__(timed_class(kind), record)
    timed.event_time_ms = time_ms
    return timed  # type: ignore[no-any-return]  # a subclass of its class


def given_time_ms(record: tuple[Any, ...]) -> int | None:
    """The event time of a record that was read, or None if its producer gave none."""
    return known_ms(record.event_time_ms) if isinstance(record, _Timed) else None


def subscriptable(kind: _C) -> _C:
    """Let a generic, frozen dataclass with slots be created as in ``RecordData[Order](...)``.

    Before Python 3.11.9 and 3.12.3, the alias of ``typing`` fails to set ``__orig_class__`` on such
    a value. The built-in alias ignores that.
    """
    kind.__class_getitem__ = classmethod(GenericAlias)  # type: ignore[attr-defined]  # of Generic
    return kind


@subscriptable
@dataclass(frozen=True, slots=True, init=False)
class RecordData(Generic[V_co]):
    """A record to write. The log assigns the offset and the time of the append.

    Use it for a record with headers or a timestamp in calls that take many records, such as
    ``send_many`` and ``append_batch``. Otherwise a value or ``(key, value)`` is enough.

    A key or the value of a header may be a str, which is stored as UTF-8 and read back as bytes.
    ``timestamp`` is the time of the event: a datetime with a time zone, or milliseconds since 1970.
    The attribute has the milliseconds. Readers get it as ``event_time``.
    """

    value: V_co
    key: bytes | None = None
    headers: Mapping[str, bytes | str] | None = None
    timestamp: int | None = field(default=None, kw_only=True)

    def __init__(
        self,
        value: V_co,
        key: bytes | str | None = None,
        headers: Mapping[str, bytes | str] | None = None,
        *,
        timestamp: datetime | int | None = None,
    ) -> None:
        if key is not None and type(key) is not bytes and isinstance(key, str):
            key = as_bytes("a key", key)
        _set_value(self, value)
        _set_key(self, key)
        _set_headers(self, headers)
        _set_timestamp(self, None if timestamp is None else event_time_in_ms(timestamp))

    def __reduce__(self) -> tuple[Any, ...]:
        # The headers may be the read-only view of a record that was read.
        headers = None if self.headers is None else dict(self.headers)
        # As a number, a time in early 1970 would be refused.
        timestamp = None if self.timestamp is None else datetime_of(self.timestamp)
        create = RecordData if timestamp is None else partial(RecordData, timestamp=timestamp)
        return create, (self.value, self.key, headers)


# The class is frozen, and these are faster than `object.__setattr__`.
_set_value, _set_key, _set_headers, _set_timestamp = (
    getattr(RecordData, name).__set__ for name in RecordData.__slots__
)


class KeyState(Enum):
    """The type of ``quorumlog.ABSENT`` and ``quorumlog.PRESENT``, which are conditions of a write.
    Use it in annotations, and these two names in calls."""

    ABSENT = "absent"
    """The key has no record, or its newest record is a tombstone."""
    PRESENT = "present"
    """The newest record of the key has a value."""


MAX_GROUPED_APPENDS: Final = 1000
"""The most keyed appends in one call."""
MAX_GROUPED_READS: Final = 64
"""The most reads by key in one call."""

MAX_VERSION: Final = (1 << 63) - 1
"""No record has a greater version."""

ABSENT: Final = KeyState.ABSENT
"""The condition that a stream or a key does not exist. Expect it in the write that creates one, as
in ``store.append(stream, event, expected=ABSENT)``."""

PRESENT: Final = KeyState.PRESENT
"""The condition that a stream or a key exists, at any version. If the write depends on what you
have read, expect that version instead."""


class KeySpan(NamedTuple):
    """The condition that a key has the same records as when its writer last saw it. A version does
    not say that: old records may have been deleted, and versions can begin again.

    A log may also refuse it when it is met, if it cannot be sure, as after a restart of the node.
    Only the aggregates of releases 0.4 and 0.5 use it, to append without reading first.

    Attributes:
        first_offset: the key still has this record, and so all later ones.
        last_offset: its newest record.
        incarnation: the run of the node that has appended it. During one run, an offset never gets
            another record.
    """

    first_offset: int
    last_offset: int
    incarnation: int


Expectation = int | KeyState | KeySpan

ExpectedVersions = Mapping[bytes, Expectation]
"""Conditions of an append: the version of the newest record of each key, or its state. In a log
with a key index, the records of each key have the *versions* 0, 1, 2 and so on."""

Conditions = (
    Mapping[bytes, int | KeyState]
    | Mapping[str, int | KeyState]
    | Mapping[bytes | str, int | KeyState]
)
"""``ExpectedVersions`` as a program passes them: a key may be a str."""


Start = Literal["earliest", "latest"] | int | datetime
"""Where to begin to read: ``earliest``, ``latest`` (only records that are appended from now on), an
offset, or a time: the first record that was appended at or after it."""


class CheckpointMove(NamedTuple):
    """A checkpoint that moves from ``start`` to ``end`` together with the records of an append.
    Pass it as ``checkpoint`` to ``client.append_keyed``, so that each input has its outputs exactly
    once.

    The append is refused if the checkpoint exists and is not at ``start``. The checkpoint is stored
    in the partition of the records. Its numbers may be offsets of another partition.
    """

    name: str
    start: int
    end: int


class Appended(NamedTuple):
    """The result of ``append_keyed``, on a client or an embedded log.

    Attributes:
        offset: the offset of the first record.
        versions: the version of each record that has a key, in their order. -1: compaction has
            removed the record since an earlier call appended it.
        is_duplicate: the records were appended by an earlier call, which had the same record ids.
    """

    offset: Offset
    versions: tuple[int, ...]
    is_duplicate: bool = False


class Receipt(NamedTuple):
    """All that a writer needs to know its records without reading them.

    Attributes:
        records: as they were stored. Tracing may have added headers.
        timestamp_ms: the time of the append. Not reliable for a duplicate.
    """

    appended: Appended
    records: Sequence[RecordData]
    timestamp_ms: int


class VersionedRecord(NamedTuple, Generic[V_co]):
    """A ``Record`` with its version among the records of its key, as ``read_key``, ``newest`` and
    ``read_versioned`` return it. A record without a key has the version -1."""

    offset: Offset
    value: V_co
    key: bytes | None = None
    headers: Mapping[str, bytes] = NO_HEADERS
    timestamp_ms: int = 0
    version: int = -1

    @property
    def event_time_ms(self) -> int:
        """The ``timestamp`` that the producer gave, or else ``timestamp_ms``."""
        return self.timestamp_ms

    @property
    def event_time(self) -> datetime:
        """``event_time_ms`` as a datetime in UTC."""
        return datetime_of(self.event_time_ms)

    def __reduce__(self) -> tuple[Any, ...]:
        return reduced_record(self, self.headers)


RecordLike = RecordData | Buffer | tuple[Buffer | str | None, Buffer | None]
"""A record to write: a ``RecordData``, a value, or ``(key, value)``. Use it to annotate the items
for ``send_many`` or ``append_batch``."""

ValueItem: TypeAlias = RecordData[V] | tuple[Buffer | str | None, V | None] | V
"""Like ``RecordLike``, with a value that a codec encodes."""


def record_data(record: RecordLike) -> RecordData:
    """Convert a :data:`RecordLike` to RecordData. Raises InvalidArgument for other types."""
    if isinstance(record, RecordData):
        return record
    if isinstance(record, bytes | bytearray | memoryview):
        return RecordData(bytes(record))
    if isinstance(record, tuple) and len(record) == 2:
        key, value = record
        return RecordData(
            _bytes_or_none(value),
            key if key is None or type(key) is bytes else as_bytes("a key", key),
        )
    raise InvalidArgument(
        f"a record must be bytes, a tuple (key, value) or a RecordData, not {type(record).__name__}"
        + _remedy(record)
    )


def value_as_bytes(content: object) -> bytes:
    """Convert a bytes-like object to bytes. Raises InvalidArgument for all other types.

    Other objects with a buffer are refused, because their length may count items instead of bytes,
    as that of an ``array`` of numbers. Then the batch could not be decoded.
    """
    if isinstance(content, bytes | bytearray | memoryview):
        return bytes(content)
    raise InvalidArgument(
        f"a value must be bytes or None, not {type(content).__name__}{_remedy(content)}"
    )


def _bytes_or_none(content: Buffer | None) -> bytes | None:
    # Other types are refused later, when the record is encoded.
    return bytes(content) if isinstance(content, bytearray | memoryview) else content


def _remedy(value: object) -> str:
    """The end of the error for a value that is not bytes."""
    if isinstance(value, str):
        return ". Pass `value.encode()`, or use `codec=quorumlog.Codec(str.encode, bytes.decode)`"
    return ". Encode it, or create the producer or log with `codec=quorumlog.JSON`"


def without_losses(offsets: range, losses: Iterable[range]) -> list[range]:
    """The parts of ``offsets`` that no recovery has skipped. ``losses`` are in order."""
    parts, start = [], offsets.start
    for loss in losses:
        parts.append(range(start, min(loss.start, offsets.stop)))
        start = max(start, loss.stop)
    parts.append(range(start, offsets.stop))
    return [part for part in parts if part]


def count_without_losses(offsets: range, losses: Iterable[range]) -> int:
    return sum(map(len, without_losses(offsets, losses)))
