"""Finds out how to encode the instances of a class. Imports no library for it."""

from collections.abc import Callable
from dataclasses import is_dataclass
from json import JSONDecoder
from typing import Any, Final, NamedTuple

from quorumlog.codec import JSON, Codec
from quorumlog.errors import ConfigError
from quorumlog.eventstore.dataclass_codec import dataclass_converter

PROTOBUF = "protobuf"
"""The name of the codec of all protobuf messages."""

_scan_json: Final = JSONDecoder().raw_decode


def _from_json(data: bytes) -> Any:
    """As ``JSON.decode``. Without white space around the value, it takes a third of the time."""
    try:
        text = data.decode()
        value, end = _scan_json(text)
    except ValueError:
        return JSON.decode(data)
    return value if end == len(text) else JSON.decode(data)


EVENT_JSON: Final[Codec[Any]] = Codec(JSON.encode, _from_json)
"""The codec ``json`` of event stores."""


class ClassCodec(NamedTuple):
    """How the instances of one class are encoded.

    Attributes:
        name: the name of the codec.
        encode: returns the bytes of an instance.
        decode: returns the instance for bytes that ``encode`` returned.
        from_plain: returns the instance for plain data, such as a dict.
    """

    name: str
    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]
    from_plain: Callable[[Any], Any]


def class_codec(cls: Any, name: str, codec: Codec[Any]) -> ClassCodec:
    """The codec of ``cls``. Classes that need plain data use ``codec``, which has this name.

    Raises:
        ConfigError: the class is not supported.
        NameError: an annotation names a class that is not defined yet.
    """
    if cls is dict:
        return ClassCodec(name, codec.encode, codec.decode, _same)
    if isinstance(cls, type) and is_dataclass(cls):
        to_plain, from_plain = dataclass_converter(cls)
        return ClassCodec(
            name,
            lambda data: codec.encode(to_plain(data)),
            lambda value: from_plain(codec.decode(value)),
            from_plain,
        )
    if hasattr(cls, "model_validate_json"):
        return _of_pydantic(cls, name, codec)
    if hasattr(cls, "FromString") and hasattr(cls, "DESCRIPTOR"):
        return ClassCodec(
            PROTOBUF,
            lambda data: data.SerializeToString(deterministic=True),
            cls.FromString,
            _refuse_plain,
        )
    raise ConfigError(
        f"the class {cls.__name__} of events must be a dataclass, a pydantic model, a protobuf "
        "message or dict"
    )


def _of_pydantic(cls: Any, name: str, codec: Codec[Any]) -> ClassCodec:
    def from_plain(plain: Any) -> Any:
        # As JSON, because a strict model accepts the str of a date only there.
        return cls.model_validate_json(JSON.encode(plain))

    if codec in (JSON, EVENT_JSON):
        return ClassCodec(
            name, lambda data: data.model_dump_json().encode(), cls.model_validate_json, from_plain
        )
    return ClassCodec(
        name,
        lambda data: codec.encode(data.model_dump(mode="json")),
        lambda value: from_plain(codec.decode(value)),
        from_plain,
    )


def _same(plain: Any) -> Any:
    return plain


def _refuse_plain(plain: Any) -> Any:
    raise TypeError("a protobuf message cannot be made of plain data")
