"""What an event store takes and returns."""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final, Generic, NamedTuple
from uuid import UUID

from quorumlog._base.scalars import event_time_in_ms
from quorumlog.eventstore.event_ids import new_event_id
from quorumlog.log.format.indexed import CODEC as CODEC
from quorumlog.log.format.indexed import DELETION_TYPE, tags_of
from quorumlog.log.format.indexed import TAGS as TAGS
from quorumlog.log.format.indexed import TYPE as TYPE
from quorumlog.types import ABSENT, RECORD_ID, KeyState, VersionedRecord, subscriptable
from quorumlog.types import SUBJECT as SUBJECT

if TYPE_CHECKING:
    from typing_extensions import TypeVar

    D_co = TypeVar("D_co", default=Any, covariant=True)
else:
    from typing import TypeVar

    D_co = TypeVar("D_co", covariant=True)
D = TypeVar("D")

Expected = int | KeyState
"""The expected version of a stream: that of its newest event, ``ABSENT`` or ``PRESENT``. It is the
type of ``expected`` in ``store.append``."""

STREAM_DELETED: Final = DELETION_TYPE.decode()
"""The type of the event that :meth:`EventStore.delete` appends. It has no data. Compare
``event.type`` with it in a subscription, to remove what you have derived from the stream."""

SCHEMA: Final = "schema"
CORRELATION_ID: Final = "correlation-id"
CAUSATION_ID: Final = "causation-id"
METADATA_PREFIX: Final = "meta-"


@dataclass(frozen=True, slots=True)
class NewEvent:
    """An event for ``store.append``. Use it for plain data with a ``type``, or to set a field such
    as the id. An instance of a registered class can be appended without it.

    Attributes:
        data: an instance of a registered class. With ``type``, also data that the codec can encode
            directly: for JSON a dict, list, str, number, True, False or None.
        type: the name of the event's type. None: the name under which the class is registered.
        id: identifies the event. An append whose events are all in the store appends nothing.
        metadata: further information, which is never encrypted.
        correlation_id: the same for all events of one business transaction. A ``UUID`` is
            stored as its text.
        causation_id: the id of the event or command that caused this event.
        subject: the person whom the data is about. The data is encrypted with the key of the
            subject, see :meth:`EventStore.forget`. None: the subject that the class names, if any.
        timestamp: when the event happened, see :attr:`Event.event_time`: a datetime with a time
            zone, or milliseconds since 1970.
        tags: by which a ``Query`` finds the event, in addition to those of its class. They are
            never encrypted.
    """

    data: object = None
    type: str | None = None
    id: UUID = field(default_factory=new_event_id)
    metadata: Mapping[str, str] = field(default_factory=dict)
    correlation_id: str | UUID | None = None
    causation_id: str | UUID | None = None
    subject: str | None = None
    timestamp: datetime | int | None = field(default=None, kw_only=True)
    tags: Collection[str] = field(default=(), kw_only=True)

    def __post_init__(self) -> None:
        if self.timestamp is not None:
            event_time_in_ms(self.timestamp)  # so that the error is at the line with the mistake
        if type(self.tags) is not tuple and isinstance(self.tags, Iterator):
            object.__setattr__(self, "tags", tuple(self.tags))  # or a retry would have none


_NOT_DECODED: Final = object()


class Event(Generic[D_co]):
    """An immutable event, as the reads and subscriptions of a store return it. To append one, use
    ``NewEvent`` or an instance of a registered class.

    The data is decoded when it is used for the first time. So a program can read events whose types
    it does not know, as long as it does not use their data.

    For type checkers, the data of an ``Event[Deposited]`` is a ``Deposited``, and that of an
    ``Event`` is ``Any``.
    """

    __slots__ = ("_data", "_decode", "_record")

    def __init__(self, record: VersionedRecord, decode: Callable[[VersionedRecord], Any]) -> None:
        """Event stores create events. ``decode`` returns the data of ``record``."""
        self._record = record
        self._decode = decode
        self._data: Any = _NOT_DECODED

    def _unread(self) -> "Event[Any]":
        """The same event, without what the program has changed in its data."""
        return Event(self._record, self._decode)

    @property
    def stream(self) -> str:
        """Empty for an event without a stream."""
        return (self._record.key or b"").decode()

    @property
    def version(self) -> int:
        """The number of the event in its stream, or among those without one, from 0."""
        return self._record.version

    @property
    def position(self) -> int:
        """The number of the event in the store. Later events have higher positions."""
        return self._record.offset

    @property
    def type(self) -> str:
        return self._record.headers.get(TYPE, b"").decode()

    @property
    def data(self) -> D_co:
        """An instance of the class that is registered for the type. Without registered classes:
        what the codec returns, such as a dict. None if the event is erased.

        Raises:
            UnknownEventType: no class is registered for the type.
            CodecUnavailable: no codec of that name is registered.
            UndecodableEvent: the stored data does not fit the class.
        """
        if self._data is _NOT_DECODED:
            self._data = None if self._record.value is None else self._decode(self._record)
        data: D_co = self._data
        return data

    @property
    def is_erased(self) -> bool:
        """Whether the data is lost because its subject was forgotten."""
        return self.record.value is None and self.type != STREAM_DELETED

    @property
    def id(self) -> UUID:
        return UUID(bytes=self._record.headers[RECORD_ID])

    @property
    def time(self) -> datetime:
        """When the event was appended. Never decreases from one position to the next."""
        return datetime.fromtimestamp(self._record.timestamp_ms / 1000, UTC)

    @property
    def event_time(self) -> datetime:
        """When the event happened, in UTC: the ``timestamp`` of its ``NewEvent``, or ``time``."""
        return self._record.event_time

    @property
    def event_time_ms(self) -> int:
        """``event_time`` in milliseconds since 1970."""
        return self._record.event_time_ms

    @property
    def metadata(self) -> dict[str, str]:
        at = len(METADATA_PREFIX)
        return {
            name[at:]: value.decode()
            for name, value in self._record.headers.items()
            if name.startswith(METADATA_PREFIX)
        }

    @property
    def tags(self) -> frozenset[str]:
        tags = tags_of(self._record.key, self._record.headers)
        return frozenset(tag.decode(errors="replace") for tag in tags)

    @property
    def correlation_id(self) -> str | None:
        return self._text(CORRELATION_ID)

    @property
    def causation_id(self) -> str | None:
        return self._text(CAUSATION_ID)

    @property
    def subject(self) -> str | None:
        """The person whom the data is about."""
        return self._text(SUBJECT)

    @property
    def record(self) -> VersionedRecord:
        """The record that stores the event, after decryption."""
        return self._record

    def _text(self, name: str) -> str | None:
        value = self._record.headers.get(name)
        return None if value is None else value.decode()

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Event) and self.record == other.record

    def __hash__(self) -> int:
        return hash((self._record.offset, self._record.key))

    def __repr__(self) -> str:
        return f"<Event {self.position}: {self.type} {self._record.version} of {self.stream!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        # The registered classes are not sent to the other process, only the decoded data.
        return _event_with, (self.record, self.data)


def _event_with(record: VersionedRecord, data: Any) -> Event:
    return Event(record, lambda _: data)


class CaughtUp(NamedTuple):
    """What a subscription returns once among its events: it has returned all before ``position``,
    which was the end of the store. Tell it from an ``Event`` with ``isinstance``.

    It follows the last event of the history. The events after it are returned as they are appended.
    """

    position: int


class AppendedEvents(NamedTuple):
    """The result of ``append`` and ``append_batch`` of an event store.

    Attributes:
        position: the position of the first event.
        versions: the version of each event in its stream. -1: scavenging has removed the event
            since an earlier call appended it.
        is_duplicate: an earlier call had appended these events, and this one appended nothing.
    """

    position: int
    versions: tuple[int, ...]
    is_duplicate: bool = False

    @property
    def version(self) -> int:
        """The version of the last event, which the next append to the stream can expect."""
        return self.versions[-1]

    @property
    def next_position(self) -> int:
        """The position after the last event."""
        return self.position + len(self.versions)


@subscriptable
@dataclass(frozen=True, slots=True)
class LoadedStream(Generic[D_co]):
    """The result of ``store.load``: the events of a stream, oldest first.

    Attributes:
        version: what the next append has to expect if it depends on these events: the version of
            the newest one, or ``ABSENT`` if the stream does not exist.
    """

    name: str
    events: Sequence[Event[D_co]]
    _newest: VersionedRecord | None = field(default=None, kw_only=True, repr=False, compare=False)

    @property
    def version(self) -> int | KeyState:
        # A producer can append a record that is no event, and that takes a version too.
        if self._newest is not None and self._newest.value is not None:
            return self._newest.version
        return self.events[-1].version if self.events else ABSENT

    def of(self, cls: type[D]) -> list[Event[D]]:
        """The events whose data is an instance of ``cls``, and so is not erased. Decodes all
        events, with the errors of :attr:`Event.data`."""
        events: Sequence[Event] = self.events
        return [event for event in events if isinstance(event.data, cls)]

    def __iter__(self) -> Iterator[Event[D_co]]:
        return iter(self.events)

    def __len__(self) -> int:
        return len(self.events)
