"""Events whose records are decoded only if the program asks for more than stream, type and data.

A record is a protobuf message. An event store usually writes these bytes::

    0A  size  key       the stream; a size below 128 has one byte
    12  size  value     the data; a size below 16,384 has one or two bytes
    _ID_HEAD  id        the first header
    headers             the others, which many events have in common
"""

from collections.abc import Callable
from typing import Any, Final

from quorumlog.eventstore.event_types import EventTypes
from quorumlog.eventstore.models import _NOT_DECODED, CODEC, SCHEMA, SUBJECT, TYPE, Event
from quorumlog.log.format.messages import parse_record
from quorumlog.log.key_index.reading import EncodedRecord, decoded
from quorumlog.types import RECORD_ID, VersionedRecord

_KEY_TAG: Final = 0x0A
_VALUE_TAG: Final = 0x12
_MORE: Final = 0x80
"""This bit of a varint says that another byte follows."""
_ID_HEAD: Final = b"\x1a\x20\x0a\x0c" + RECORD_ID.encode() + b"\x12\x10"
"""A header of 32 bytes (``1A 20``), its name of 12 (``0A 0C``), and a value of 16 (``12 10``)."""
_ID_HEADER_BYTES: Final = len(_ID_HEAD) + 16


class Kind:
    """What the events of one type, codec and version have in common."""

    def __init__(self, types: EventTypes, name: bytes, codec: bytes, schema: bytes) -> None:
        self.name = name
        self.type = name.decode()
        self.decoder: Callable[[bytes], Any] | None = None
        self._types = types
        self._codec = codec.decode()
        self._schema = int(schema)

    def find_decoder(self) -> Callable[[bytes], Any]:
        """Not in the constructor, because a program can read events of unknown types."""
        self.decoder = self._types._decoder(self.type, self._codec, self._schema)
        return self.decoder


class Kinds(dict[bytes, Kind | None]):
    """The kinds of events by their encoded headers, which are parsed at the first lookup."""

    def __init__(self, types: EventTypes) -> None:
        self._types = types
        self._by_names: dict[tuple[bytes, bytes, bytes], Kind] = {}
        self._class_count = len(types._by_name)

    @property
    def is_current(self) -> bool:
        """False once the program has registered another class, which can change the decoders."""
        return self._class_count == len(self._types._by_name)

    def event_of(self, stored: EncodedRecord) -> "LazyEvent | None":
        """Return None if the record has another layout, is encrypted, or is no event."""
        message = stored[0]
        try:
            key_size = message[1]
            key_end = 2 + key_size
            if message[0] != _KEY_TAG or key_size >= _MORE or message[key_end] != _VALUE_TAG:
                return None
            value_size = message[key_end + 1]
            value_begin = key_end + 2
            if value_size >= _MORE:
                high_bits = message[value_begin]
                if high_bits >= _MORE:
                    return None
                value_size += (high_bits << 7) - _MORE
                value_begin += 1
        except IndexError:
            return None
        value_end = value_begin + value_size
        if not message.startswith(_ID_HEAD, value_end):
            return None
        kind = self[message[value_end + _ID_HEADER_BYTES :]]
        if kind is None:
            return None
        return LazyEvent(stored, kind, message[2:key_end], message[value_begin:value_end])

    def __missing__(self, encoded: bytes) -> Kind | None:
        kind = self[encoded] = self._parse(encoded)
        return kind

    def _parse(self, encoded: bytes) -> Kind | None:
        fields = parse_record(encoded)
        headers = {header.key: header.value for header in fields.headers[:]}
        if fields.HasField("key") or fields.HasField("value") or SUBJECT in headers:
            return None
        try:
            names = headers[TYPE], headers[CODEC], headers.get(SCHEMA, b"1")
            if names not in self._by_names:
                self._by_names[names] = Kind(self._types, *names)
        except (KeyError, ValueError):
            return None
        return self._by_names[names]


class LazyEvent(Event[Any]):
    """An event that was cut out of its encoded record. It has a value and no subject."""

    __slots__ = ("_key", "_kind", "_stored", "_value", "_whole")

    is_erased = False

    def __init__(self, stored: EncodedRecord, kind: Kind, key: bytes, value: bytes) -> None:
        self._stored = stored
        self._kind = kind
        self._key = key
        self._value = value
        self._data = _NOT_DECODED
        self._whole: VersionedRecord | None = None

    def _unread(self) -> "LazyEvent":
        return LazyEvent(self._stored, self._kind, self._key, self._value)

    @property
    def _record(self) -> VersionedRecord:  # type: ignore[override]  # nothing sets it
        if self._whole is None:
            self._whole = decoded(*self._stored)
        return self._whole

    @property
    def stream(self) -> str:
        return self._key.decode()

    @property
    def type(self) -> str:
        return self._kind.type

    @property
    def version(self) -> int:
        _, _, _, version = self._stored
        return version

    @property
    def position(self) -> int:
        _, offset, _, _ = self._stored
        return offset

    @property
    def data(self) -> Any:
        if self._data is _NOT_DECODED:
            decode = self._kind.decoder or self._kind.find_decoder()
            self._data = decode(self._value)
        return self._data
