"""Events whose records are decoded only if the program asks for more than stream, type and data.

``log/format/loops/plain/loads.py`` cuts them out of the records that have the usual layout.
"""

from collections.abc import Callable, Iterable
from typing import Any

from quorumlog.eventstore.event_types import EventTypes
from quorumlog.eventstore.models import _NOT_DECODED, CODEC, SCHEMA, SUBJECT, TYPE, Event
from quorumlog.log.format.loops import loads
from quorumlog.log.key_index.reading import EncodedRecord, decoded
from quorumlog.types import VersionedRecord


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

    def events_of(self, records: Iterable[EncodedRecord]) -> "list[LazyEvent | EncodedRecord]":
        """A record stays as it is if it has another layout, is encrypted, or is no event."""
        return loads.cut_events(records, self, LazyEvent)

    def __missing__(self, encoded: bytes) -> Kind | None:
        kind = self[encoded] = self._parse(encoded)
        return kind

    def _parse(self, encoded: bytes) -> Kind | None:
        rest = decoded(encoded, 0, 0, 0)
        headers = rest.headers
        if rest.key is not None or rest.value is not None or SUBJECT in headers:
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
