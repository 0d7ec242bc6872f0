"""The types of events: their names, classes, codecs and versions.

Each stored event has the name of its type, the name of its codec, and its *schema*: the version
that the type had at the append. A reader finds the class by that name. If the schema is older than
the class, the data is decoded as *plain data*, such as a dict, and the registered upgrades bring it
to the present version one step at a time.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar, get_args, get_type_hints

from quorumlog._base.read_back import Misfit, cause_of, check_read_back, unequal_sequence
from quorumlog._base.runtime import callables
from quorumlog._base.scalars import builtin
from quorumlog._base.signal_handlers import reraise_interruption
from quorumlog.codec import Codec
from quorumlog.errors import (
    CodecUnavailable,
    ConfigError,
    InvalidArgument,
    UndecodableEvent,
    UnknownEventType,
)
from quorumlog.eventstore.class_codecs import EVENT_JSON, MSGPACK, PROTOBUF, ClassCodec, class_codec
from quorumlog.eventstore.limits import MAX_TYPE_BYTES, encoded_name
from quorumlog.eventstore.models import CODEC, SCHEMA, STREAM_DELETED, TYPE, NewEvent
from quorumlog.types import KeyState, VersionedRecord

if TYPE_CHECKING:
    from quorumlog.eventstore.tags import TagTemplate

T = TypeVar("T")
Upgrade = Callable[[Any], Any]

_MAX_DECODERS: Final = 1000
"""A store without registered classes can have any number of types."""


class EncodedData(NamedTuple):
    """The data of an event as it is stored, with what is needed to decode it."""

    type: str
    codec: str
    schema: int
    value: bytes
    subject: str | None = None
    tags: Sequence[str] = ()


class _EventType:
    """One registered type. Its codec is made when it is first used, because the annotations of a
    dataclass may name classes that are defined after it."""

    def __init__(
        self, cls: type, name: str, version: int, codec: tuple[str, Codec[Any]], subject: str | None
    ) -> None:
        self.cls = cls
        self.name = name
        self.version = version
        self.subject = subject
        self.tags: Sequence[TagTemplate] = ()
        self._plain_codec = codec
        self._codec: ClassCodec | None = None
        self._has_warned = False

    @property
    def codec(self) -> ClassCodec:
        if self._codec is None:
            self._codec = class_codec(self.cls, *self._plain_codec)
        return self._codec

    def encode(self, data: Any) -> bytes:
        value, read = _encoded(self.name, self.codec, data)
        if self.cls is dict or self._has_warned:
            return value
        with suppress(RecursionError):  # objects may refer to each other
            if difference := unequal_sequence(data, read):
                from quorumlog._base.program_warnings import warn_of_loss

                self._has_warned = True
                warn_of_loss(
                    f"an event of type {self.name!r} will not equal the appended one: "
                    f"{difference}. Declare tuple[X, ...] for a tuple, and list or Sequence "
                    "for a list",
                    may_raise=False,
                )
        return value

    def subject_of(self, data: Any) -> str | None:
        if self.subject is None:
            return None
        try:
            subject = data[self.subject] if self.cls is dict else getattr(data, self.subject)
        except (KeyError, TypeError, AttributeError):
            raise InvalidArgument(
                f"an event of type {self.name!r} has no field {self.subject!r}, which names its "
                "subject: add the field, or set it to None to store the event unencrypted"
            ) from None
        return None if subject is None else str(subject)

    def tags_of(self, data: Any) -> list[str]:
        return [tag for template in self.tags for tag in template.tags_of(data, self.name)]


class EventTypes:
    """The classes of the events of a store, by the names of their types. Pass it as ``types`` to
    ``client.event_store`` or ``open_event_store`` to append and read instances of your classes.

    A store without registered classes takes and returns plain data, such as dicts. As soon as one
    class is registered, all types have to be. So a misspelt name is an error.

    An append refuses a value that would be read back changed:

    - pydantic's ``SecretStr``, or an excluded field with a value. Use ``str`` with a subject, or
      remove the value.
    - Infinity and NaN in JSON. Use None, or the codec ``msgpack``.
    - A time, ``UUID``, set or model in a field of type ``Any``. Declare the type of the field.
    - A value that fits another member of its union, such as a UUID's text. Use the exact type, and
      give dataclasses with the same fields a ``Literal`` field.
    - A subclass in a field of its base class. Declare a union of the subclasses.
    - A value that a validator changes each time it runs. Convert it before you create the event.

    Args:
        codec: the name of the codec for new events whose class names none: ``json``,
            ``msgpack``, or one of ``codecs``.
        codecs: further codecs by their names. The name is stored with each event.

    Raises:
        CodecUnavailable: there is no codec of this name.
    """

    def __init__(
        self, *, codec: str = "json", codecs: Mapping[str, Codec[Any]] | None = None
    ) -> None:
        self._codecs: dict[str, Codec[Any]] = {
            "json": EVENT_JSON,
            "msgpack": MSGPACK,
            **(codecs or {}),
        }
        self._default_codec = codec
        self._plain_codec = class_codec(dict, codec, self._codec_of(codec))
        self._by_name: dict[str, _EventType] = {}
        self._by_class: dict[type, _EventType] = {}
        self._upgrades: dict[tuple[str, int], Upgrade] = {}
        self._decoders: dict[tuple[bytes, bytes, bytes], Callable[[bytes], Any]] = {}
        """The results of ``_decoder``, by the headers with the type, the codec and the version."""

    def _is_subject_class(self, cls: type) -> bool:
        """Whether a subject field is declared as ``cls``, alone or in a union."""
        for each in self._by_name.values():
            with suppress(NameError):  # an annotation names a local class
                hint = get_type_hints(each.cls).get(each.subject) if each.subject else None
                if cls is hint or cls in get_args(hint):
                    return True
        return False

    def event(
        self,
        name: str,
        *,
        version: int = 1,
        codec: str | None = None,
        subject: str | None = None,
        tags: Iterable[str] = (),
    ) -> Callable[[type[T]], type[T]]:
        """A decorator that registers a class. Arguments and errors as for :meth:`add`."""

        def register(cls: type[T]) -> type[T]:
            self.add(cls, name, version=version, codec=codec, subject=subject, tags=tags)
            return cls

        return register

    def add(
        self,
        cls: type,
        name: str,
        *,
        version: int = 1,
        codec: str | None = None,
        subject: str | None = None,
        tags: Iterable[str] = (),
    ) -> None:
        """Register ``cls`` for the events of type ``name``.

        The fields of a dataclass can be simple types, ``datetime``, ``timedelta``, ``UUID``,
        ``Decimal``, enums, other dataclasses, and lists, tuples, sets, dicts and unions of these. A
        ``type`` alias must not be generic or recursive.

        Args:
            cls: a dataclass, a pydantic model, a class of protobuf messages, or ``dict`` for plain
                data.
            name: is stored with each event. Keep it when the class gets another name.
            version: increase it when older events do not fit the class any more, and register an
                :meth:`upgrade`.
            codec: the codec for new events. None: that of this object.
            subject: the attribute that names the person whom the data is about, see
                :meth:`EventStore.forget`.
            tags: those of each new event, with its attributes in braces: ``"course:{course_id}"``.
                An attribute with None gives no tag, and a list gives one for each item.

        Raises:
            ConfigError: the name or the class is registered already, the class is not supported, or
                the version is not a positive number.
            CodecUnavailable: there is no codec of this name.
        """
        encoded_name("the type of an event", name, MAX_TYPE_BYTES)
        if name in self._by_name or name == STREAM_DELETED:
            raise ConfigError(f"the event type {name!r} is registered already: use another name")
        if cls in self._by_class:
            raise ConfigError(
                f"{cls.__name__} is registered already, for {self._by_class[cls].name!r}: use one "
                "class for each type"
            )
        version = builtin(version)
        if type(version) is not int or version < 1:
            raise ConfigError(f"the version of an event type must be 1 or more, not {version!r}")
        codec = codec or self._default_codec
        added = _EventType(cls, name, version, (codec, self._codec_of(codec)), subject)
        if tags != ():
            from quorumlog.eventstore.tags import TagTemplate, tag_list

            added.tags = [TagTemplate(text) for text in tag_list(tags)]
        with suppress(NameError):
            # Reports unsupported classes now, unless an annotation names a class defined later.
            _ = added.codec
        self._by_name[name] = added
        self._decoders = {}
        if cls is not dict:
            self._by_class[cls] = added

    def upgrade(self, name: str, from_version: int) -> Callable[[Upgrade], Upgrade]:
        """A decorator that registers how the data of an old event becomes one version newer.

        The function takes the plain data of ``from_version``, for example a dict, and returns that
        of the next version. Several functions are called one after the other. Stored events do not
        change.
        """

        def register(function: Upgrade) -> Upgrade:
            callables.check_plain(f"the upgrade of {name!r}", function)
            self._upgrades[name, builtin(from_version)] = function
            return function

        return register

    def _names_of(self, types: object) -> frozenset[bytes]:
        """The encoded names of ``types``: names or registered classes.

        Raises:
            UnknownEventType: a class or a name is not registered.
        """
        if isinstance(types, str | type) or not hasattr(types, "__iter__"):
            raise InvalidArgument(f"types must be a list of names or classes, not {types!r}")
        return frozenset(self._name_of(each).encode() for each in types)

    def _name_of(self, kind: object) -> str:
        if isinstance(kind, type):
            return self._of_class(kind).name
        encoded_name("the type of an event", kind, MAX_TYPE_BYTES)
        name = str(kind)
        if self._by_name and name not in self._by_name and name != STREAM_DELETED:
            raise self._unknown(name)
        return name

    def _is_event(self, value: object) -> bool:
        """Whether ``value`` is a ``NewEvent`` or an instance of a registered class."""
        return type(value) in self._by_class or type(value) is NewEvent

    def _encode(self, name: str | None, data: Any, *, subject: str | None = None) -> EncodedData:
        """Encode the data of a new event. ``name`` is its type, or None: that of its class.
        With ``subject``, the data need not name one.

        Raises:
            UnknownEventType: the class, or the name, is not registered.
            InvalidArgument: the data does not fit the annotations of its class or the codec, or
                would not be read back as it is.
        """
        if name is None:
            known = self._of_class(type(data))
        elif not self._by_name:
            encoded_name("the type of an event", name, MAX_TYPE_BYTES)
            value, _ = _encoded(name, self._plain_codec, data)
            return EncodedData(name, self._default_codec, 1, value)
        else:
            found = self._by_name.get(name)
            if found is None:
                raise self._unknown(name)
            known = found
            if known.cls is not dict and type(data) is not known.cls:
                raise InvalidArgument(
                    f"an event of type {name!r} must have a {known.cls.__name__}, not a "
                    f"{type(data).__name__}"
                )
        value = known.encode(data)
        subject = subject or known.subject_of(data)
        tags = known.tags_of(data) if known.tags else ()
        return EncodedData(known.name, known.codec.name, known.version, value, subject, tags)

    def _decode(self, stored: EncodedData) -> Any:
        """Decode the data of a stored event.

        Raises:
            UnknownEventType, CodecUnavailable, UndecodableEvent: see :attr:`Event.data`.
        """
        return self._decoder(stored.type, stored.codec, stored.schema)(stored.value)

    def _data_of(self, record: VersionedRecord) -> Any:
        """As :meth:`_decode`, for the decrypted record of an event."""
        headers = record.headers
        decoders = self._decoders
        kind = headers.get(TYPE, b""), headers.get(CODEC, b"json"), headers.get(SCHEMA, b"1")
        decoder = decoders.get(kind)
        if decoder is None:
            name, codec, schema = kind
            decoder = self._decoder(name.decode(), codec.decode(), int(schema))
            if len(decoders) >= _MAX_DECODERS:
                decoders.clear()
            decoders[kind] = decoder
        return decoder(record.value or b"")

    def _decoder(self, name: str, codec: str, schema: int) -> Callable[[bytes], Any]:
        """The function that decodes the data of all stored events with this type, codec and
        version. Both raise the errors of :meth:`_decode`."""
        known = self._by_name.get(name)
        if known is None and self._by_name:
            raise self._unknown(name)
        if known is not None and schema > known.version:
            raise UndecodableEvent(
                name,
                f"it has version {schema}, and this program knows the type up to version "
                f"{known.version}: use the newer program",
            )
        if known is not None and codec == known.codec.name and schema == known.version:
            return partial(_decoded, name, known.codec.decode)
        decode_plain = partial(_decoded, name, self._codec_of(codec).decode)
        if known is None:
            return decode_plain
        return lambda value: self._upgraded(known, schema, decode_plain(value))

    def _upgraded(self, known: _EventType, schema: int, plain: Any) -> Any:
        """An instance of the class for the plain data of version ``schema``."""
        name = known.name
        for version in range(schema, known.version):
            upgrade = self._upgrades.get((name, version))
            if upgrade is None:
                raise UndecodableEvent(
                    name,
                    f"it has version {version}: register a function that upgrades it, with "
                    f"EventTypes.upgrade({name!r}, {version})",
                )
            plain = callables.ran(f"the upgrade of {name!r}", upgrade(plain))
        return _decoded(name, known.codec.from_plain, plain)

    def _of_class(self, cls: type) -> _EventType:
        known = self._by_class.get(cls)
        if known is None:
            raise UnknownEventType(
                f"{cls.__name__} is not the class of an event type: {_remedy_for(cls)}"
            )
        return known

    def _unknown(self, name: str) -> UnknownEventType:
        return UnknownEventType(
            f"the event type {name!r} is not registered: register a class for it with "
            "EventTypes.event, or dict with EventTypes.add"
        )

    def _codec_of(self, name: str) -> Codec[Any]:
        codec = self._codecs.get(name)
        if codec is None:
            hint = (
                "register the class of its messages with EventTypes.add"
                if name == PROTOBUF
                else "pass it to EventTypes as one of codecs"
            )
            raise CodecUnavailable(f"the codec {name!r} of an event is unknown: {hint}")
        return codec


def _remedy_for(cls: type) -> str:
    """Return the advice for a program that has passed an instance of ``cls`` as an event."""
    if cls in (list, tuple) or issubclass(cls, Iterator):
        return "pass each event by itself, as in append(stream, *events)"
    if cls in (int, KeyState):
        return "pass a version as expected=version, and data as NewEvent(data, type)"
    if issubclass(cls, type):
        return "pass an instance of the event's class"
    return "register it with EventTypes.event, or pass NewEvent(data, type)"


def _encoded(name: str, codec: ClassCodec, data: Any) -> tuple[bytes, Any]:
    """Return the bytes of ``data``, and what a reader gets from them."""
    try:
        value = codec.encode(data)
    except Exception as error:
        reraise_interruption(error)
        raise InvalidArgument(
            f"the data of an event of type {name!r} cannot be encoded: {cause_of(error)}"
        ) from error
    if not codec.verify:
        return value, data
    try:
        return value, check_read_back(data, value, codec.decode)
    except Misfit as error:
        # Without a cause, the bytes were decoded. A set with a NaN equals no copy of itself.
        if codec.is_exact and error.__cause__ is None:
            read = codec.decode(value)
            with suppress(Misfit):
                if codec.encode(read) == value:
                    return value, read
        raise InvalidArgument(
            f"the data of an event of type {name!r} cannot be stored as it is: {error}. "
            "Change the value, or the type, serializer or validator of its field"
        ) from error


def _decoded(name: str, decode: Callable[[Any], Any], value: Any) -> Any:
    try:
        return decode(value)
    except Exception as error:
        reraise_interruption(error)
        raise UndecodableEvent(
            name,
            f"{cause_of(error)}. If its class has changed, increase the version and register an "
            "upgrade",
        ) from error


def checked_types(types: EventTypes | None) -> EventTypes:
    """Return ``types``, or a new instance. Raises InvalidArgument for another type."""
    if not isinstance(types, EventTypes | None):
        raise InvalidArgument(f"types must be an EventTypes, not {type(types).__name__}")
    return types or EventTypes()
