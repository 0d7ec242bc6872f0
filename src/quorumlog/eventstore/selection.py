"""Chooses the events that ``load``, ``read_all`` and subscriptions return, among some records.

A projection reads millions of events, and uses little more than their type and data. Decoding a
record with its headers takes longer than such a handler. So an event in the usual encoding is cut
out of its record, which is decoded only if the program asks for more.

A record is a protobuf message. In the *usual encoding*, it has these bytes::

    0A  size  key       the stream; the size has one byte, so it is below 128
    12  size  value     the data; the size has one or two bytes, so it is below 16,384
    _ID_HEAD  id        the first header: 18 constant bytes, and the 16 of the event's id
    rest                the other headers, which many events have in common

Each different rest is parsed only once for a page of records, and gives a ``_Kind``. A record in
any other encoding is decoded in the ordinary way.

For the stream ``a-1`` and the data ``{}``, the variables of ``plain_events`` are::

    byte    0   1   2  3  4   5   6   7  8   9 ... 26   27 ... 42   43 ...
            0A  03  a  -  1   12  02  {  }   _ID_HEAD   the id      rest
                              |       |      value_end = 9
                              |       value_begin = 7
                              key_end = 5

A *subject* is the person whose data an event has. An event with the header ``SUBJECT`` is encrypted
with the key of that person, so it is never cut out.
"""

from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import Any, Final

from quorumlog.eventstore.event_types import EventTypes
from quorumlog.eventstore.models import CODEC, SCHEMA, SUBJECT, TYPE, Event
from quorumlog.eventstore.translation import events_of, is_event, is_untyped_event, stream_prefix
from quorumlog.log.format.records import parse_record
from quorumlog.log.key_index.reading import EncodedRecord, EncodedRecords, decoded
from quorumlog.log.key_index.selectors import Selector
from quorumlog.log.key_index.versions import RECORD_ID
from quorumlog.types import VersionedRecord

_ID_HEAD: Final = b"\x1a\x20\x0a\x0c" + RECORD_ID.encode() + b"\x12\x10"
"""The header with the id of an event, without the 16 bytes of that id: a header of 32 bytes
(``1A 20``), its name of 12 bytes (``0A 0C``), and its value of 16 bytes (``12 10``)."""

_NOT_DECODED: Final = object()


class EventFilter:
    """A filter that chooses events by type and by the beginning of the stream's name."""

    def __init__(self, types: EventTypes, wanted: Iterable[str | type] | None, prefix: str) -> None:
        """``wanted`` is None for all types. Raises UnknownEventType and InvalidArgument."""
        self._types = types
        self._names = None if wanted is None else types._names_of(wanted)
        self._prefix = stream_prefix(prefix)

    @property
    def selectors(self) -> list[Selector]:
        """What a reader may wait for. They select at least the matching records. Empty: any record
        may match.
        """
        if self._prefix:
            return [Selector(self._prefix, is_prefix=True)]
        return [Selector(name, header=TYPE) for name in sorted(self._names or ())]

    def select(self, records: Sequence[VersionedRecord]) -> list[VersionedRecord]:
        """The matching ones of ``records``, without those that are no events."""
        names, prefix = self._names, self._prefix
        return [
            record
            for record in records
            if record.key is not None
            and record.key.startswith(prefix)
            and RECORD_ID in record.headers
            and (TYPE in record.headers or is_untyped_event(record, self._types))
            and (names is None or record.headers.get(TYPE) in names)
        ]

    def plain_events(self, records: Sequence[VersionedRecord]) -> list[Event] | None:
        """Return the events of the records that :meth:`select` would choose, without decoding
        these.

        Returns None if some are encrypted, or if the records are decoded already. Then the caller
        has to make the events from the result of :meth:`select`.
        """
        if not isinstance(records, EncodedRecords):
            return None
        events: list[Event] = []
        kinds: dict[bytes, _Kind | None] = {}  # by the rest of a record
        shared: dict[tuple[bytes, bytes, bytes], _Kind] = {}  # by type, codec and schema
        prefix = self._prefix
        new = object.__new__
        # This loop runs for each event, so its numbers are literals. The module's docstring has the
        # layout that they come from.
        for stored in records.encoded:
            raw = stored[0]  # the encoded message
            kind = None
            try:
                key_end = raw[1] + 2
                value_size = raw[key_end + 1]
                value_begin = key_end + 2
                if value_size > 0x7F:  # a varint with a second byte
                    value_size += (raw[value_begin] << 7) - 0x80
                    value_begin += 1
            except IndexError:
                pass  # too short for the usual encoding
            else:
                value_end = value_begin + value_size
                is_usual = (
                    raw[0] == 0x0A
                    and raw[key_end] == 0x12
                    and raw[value_end : value_end + 18] == _ID_HEAD
                )
                # A longer size has more bytes than were read above, so the byte positions would be
                # wrong. 130 is the end of a key of 128 bytes.
                if is_usual and key_end < 130 and value_size < 16384:
                    rest = raw[value_end + 34 :]  # after _ID_HEAD and the id
                    if (kind := kinds.get(rest)) is None:
                        kind = kinds[rest] = self._kind_of(rest, shared)
            if kind is None:
                # The ordinary way. An event with a subject is encrypted.
                chosen = self.select([decoded(*stored)])
                if chosen and SUBJECT in chosen[0].headers:
                    return None
                events += events_of(self._types, chosen)
            elif kind.is_wanted and (not prefix or raw.startswith(prefix, 2, key_end)):
                # Without a constructor, whose call would take a fifth of this loop.
                event = new(_CutEvent)
                event._stored, event._kind, event._value = stored, kind, raw[value_begin:value_end]
                event._data = _NOT_DECODED
                events.append(event)
        return events

    def _kind_of(
        self, rest: bytes, shared: "dict[tuple[bytes, bytes, bytes], _Kind]"
    ) -> "_Kind | None":
        """The kind of the events whose records end with ``rest``. None: they need a decoding."""
        fields = parse_record(rest)
        headers = {}
        for header in fields.headers[:]:
            headers[header.key] = header.value
        if fields.HasField("key") or fields.HasField("value") or SUBJECT in headers:
            return None
        try:
            names = headers[TYPE], headers[CODEC], headers.get(SCHEMA, b"1")
            if (kind := shared.get(names)) is None:
                type_name, codec, schema = names
                kind = _Kind(self._types, type_name.decode(), codec.decode(), int(schema))
                kind.is_wanted = self._names is None or type_name in self._names
                shared[names] = kind
        except (KeyError, ValueError):
            return None
        return kind


class StreamFilter(EventFilter):
    """A filter for the records of one stream. It omits the event that has deleted the stream."""

    def __init__(self, types: EventTypes) -> None:
        super().__init__(types, None, "")

    def select(self, records: Sequence[VersionedRecord]) -> list[VersionedRecord]:
        return [record for record in records if is_event(record, self._types)]


class _Kind:
    """What the events of one type, codec and version have in common."""

    __slots__ = ("decode", "is_wanted", "type")

    decode: Callable[[bytes], Any]
    is_wanted: bool

    def __init__(self, types: EventTypes, name: str, codec: str, schema: int) -> None:
        def decode_first(value: bytes) -> Any:
            # Not earlier, because a program can read events whose types it does not know.
            self.decode = types._decoder(name, codec, schema)
            return self.decode(value)

        self.type = name
        self.decode = decode_first


class _CutEvent(Event[Any]):
    """An event that was cut out of its encoded record. It has a value and no subject.

    Attributes:
        _stored: the encoded message, its offset, the time of its append, and its version.
        _value: the encoded data.
        _whole: the decoded record, once an attribute has needed it.
    """

    __slots__ = ("_kind", "_stored", "_value", "_whole")

    _kind: _Kind
    _stored: EncodedRecord
    _value: bytes
    _whole: VersionedRecord

    is_erased = False
    type = property(attrgetter("_kind.type"))

    @property
    def _record(self) -> VersionedRecord:  # type: ignore[override]  # nothing sets it
        if not hasattr(self, "_whole"):
            self._whole = decoded(*self._stored)
        return self._whole

    @property
    def stream(self) -> str:
        raw = self._stored[0]
        return raw[2 : raw[1] + 2].decode()

    @property
    def version(self) -> int:
        return self._stored[3]

    @property
    def position(self) -> int:
        return self._stored[1]

    @property
    def data(self) -> Any:
        data = self._data
        if data is _NOT_DECODED:
            data = self._data = self._kind.decode(self._value)
        return data
