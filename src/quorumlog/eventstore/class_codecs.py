"""Chooses how the instances of an event class become bytes, for ``EventTypes``.

A class can be ``dict``, a dataclass, a pydantic model or a protobuf message. The first three become
*plain data* (dicts, lists, text and numbers), which a codec such as JSON encodes. Models and
messages are recognized by their methods, so this module imports neither library.
"""

from collections.abc import Callable
from dataclasses import is_dataclass
from functools import partial
from inspect import signature
from json import JSONDecoder, JSONEncoder
from typing import Any, Final, NamedTuple

import msgpack

from quorumlog.codec import JSON, Codec, is_verified, plain_number
from quorumlog.errors import ConfigError

PROTOBUF = "protobuf"
"""The name of the codec of all protobuf messages."""

_raw_decode: Final = JSONDecoder().raw_decode
_to_text: Final = JSONEncoder(ensure_ascii=False, default=plain_number).encode
"""Unlike ``JSON.encode``, it passes on infinity and keys that are numbers, which pydantic reads."""


def _from_json(data: bytes) -> Any:
    """As ``JSON.decode``. Without white space around the value, it takes half the time."""
    try:
        text = data.decode()
        value, end = _raw_decode(text)
    except ValueError:
        return JSON.decode(data)
    return value if end == len(text) else JSON.decode(data)


EVENT_JSON: Final[Codec[Any]] = Codec(JSON.encode, _from_json, verify=False)
"""The codec ``json`` of event stores."""

MSGPACK: Final[Codec[Any]] = Codec(
    partial(msgpack.packb, default=plain_number), partial(msgpack.unpackb, strict_map_key=False)
)
"""The codec ``msgpack`` of event stores."""


class ClassCodec(NamedTuple):
    """How the instances of one class are encoded.

    Attributes:
        name: the name of the codec.
        encode: returns the bytes of an instance.
        decode: returns the instance for bytes that ``encode`` returned.
        from_plain: returns the instance for plain data, such as a dict.
        verify: whether ``encode`` may accept what ``decode`` does not return.
        is_exact: whether instances with the same bytes are the same.
    """

    name: str
    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]
    from_plain: Callable[[Any], Any]
    verify: bool = True
    is_exact: bool = False


def class_codec(cls: Any, name: str, codec: Codec[Any]) -> ClassCodec:
    """The codec of ``cls``. Classes that need plain data use ``codec``, which has this name.

    Raises:
        ConfigError: the class is not supported.
        NameError: an annotation names a class that is not defined yet.
    """
    if cls is dict:
        return ClassCodec(name, codec.encode, codec.decode, _same, is_verified(codec))
    verify = is_verified(codec) or codec in (JSON, EVENT_JSON)
    if isinstance(cls, type) and is_dataclass(cls):
        from quorumlog.eventstore.dataclass_codec import dataclass_converter

        to_plain, from_plain, _, is_exact = dataclass_converter(cls)
        return ClassCodec(
            name,
            lambda data: codec.encode(to_plain(data)),
            lambda value: from_plain(codec.decode(value)),
            from_plain,
            verify,
            is_exact and codec in (JSON, EVENT_JSON, MSGPACK),
        )
    if hasattr(cls, "model_validate_json"):
        return _of_pydantic(cls, name, codec)._replace(verify=verify)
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
    from quorumlog.eventstore.pydantic_input import input_converter

    to_input = input_converter(cls)
    # Since pydantic 2.11.
    has_fallback = all(
        "fallback" in signature(each).parameters for each in (cls.model_dump, cls.model_dump_json)
    )
    options = {"fallback": plain_number} if has_fallback else {}

    def from_plain(plain: Any) -> Any:
        # As JSON, because a strict model accepts the str of a date only there.
        return cls.model_validate_json(_to_text(to_input(plain) if to_input else plain))

    def decode(value: bytes) -> Any:
        return from_plain(codec.decode(value))

    if codec in (JSON, EVENT_JSON):
        return ClassCodec(
            name,
            lambda data: data.model_dump_json(**options).encode(),
            decode if to_input else cls.model_validate_json,
            from_plain,
        )
    return ClassCodec(
        name, lambda data: codec.encode(data.model_dump(mode="json", **options)), decode, from_plain
    )


def _same(plain: Any) -> Any:
    return plain


def _refuse_plain(plain: Any) -> Any:
    raise TypeError("a protobuf message cannot be made of plain data")
