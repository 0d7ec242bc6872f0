"""Codecs convert the values of a program to the bytes of records, and back.

To *read back* a value is to decode its bytes and compare the result with the value. ``Misfit`` is
the internal error for a difference, which :func:`encoded` turns into InvalidArgument. The subclass
``RecordCodec`` (``client/consuming/consumed.py``) makes a value of a whole record, also of one that
has no value.
"""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass, field, is_dataclass, replace
from datetime import date, time
from typing import Any, Final, Generic

from quorumlog._base.read_back import Misfit, cause_of, check_read_back, field_name
from quorumlog._base.runtime import callables
from quorumlog._base.scalars import builtin
from quorumlog._base.signal_handlers import reraise_interruption
from quorumlog.errors import InvalidArgument
from quorumlog.types import RecordData, RecordLike, V


@dataclass(frozen=True)
class Codec(Generic[V]):
    """A function that encodes a value, and one that decodes it. Pass it as ``codec`` to a producer,
    consumer, queue, table or log whose values are not bytes.

    For example ``quorumlog.JSON``, or ``Codec(str.encode, bytes.decode)`` for text.

    The functions are not called for records without a value, so they never get None.

    Attributes:
        verify: decode each value before it is written, and refuse it if it would be read back
            changed, or not at all. Turn it off for a codec that is meant to lose something, such as
            precision, or to save the time.
    """

    encode: Callable[[V], bytes]
    decode: Callable[[bytes], V]
    verify: bool = field(default=True, kw_only=True)

    def __post_init__(self) -> None:
        # A `decode` that is a generator yields the parts of its value.
        for name, function in (("encode", self.encode), ("decode", self.decode)):
            if callables.is_async(function):
                callables.check_plain(f"the codec's `{name}`", function)


def encoded(codec: Codec[V], value: V | None) -> bytes | None:
    """Encode ``value``. Raises InvalidArgument if the codec fails, or would change the value."""
    if value is None:
        return None
    try:
        data = codec.encode(value)
    except Exception as error:
        reraise_interruption(error)
        raise InvalidArgument(
            f"the codec cannot encode a value of type {type(value).__name__}: {cause_of(error)}"
        ) from error
    if type(data) is not bytes:
        if not isinstance(data, bytes | bytearray | memoryview):
            raise InvalidArgument(
                f"the codec's `encode` must return bytes, not {type(data).__name__}"
            )
        data = bytes(data)
    if is_verified(codec):
        try:
            check_read_back(value, data, codec.decode, may_convert=True)
        except Misfit as error:
            raise InvalidArgument(
                f"the codec does not preserve a value of type {type(value).__name__}: {error}. "
                "Change the value or the codec, or create the codec with verify=False"
            ) from error
    return data


def encoded_item(codec: Codec[V], item: Any) -> RecordLike:
    """Encode the value in a ``RecordData``, in a pair ``(key, value)``, or a bare value. The result
    has the same form. Raises InvalidArgument."""
    if isinstance(item, RecordData):
        return replace(item, value=encoded(codec, item.value))
    if isinstance(item, tuple) and len(item) == 2:
        key, value = item
        # A subclass of tuple, such as a named tuple, may be meant as one value.
        if type(item) is not tuple and isinstance(key, str):
            raise InvalidArgument(
                f"a {type(item).__name__} could be a value or (key, value): pass a RecordData"
            )
        return key, encoded(codec, value)
    value = encoded(codec, item)
    if value is None:
        raise InvalidArgument("a record without a value is (key, None) or RecordData(None)")
    return value


def is_verified(codec: Codec[Any]) -> bool:
    """Whether to read values back. Any object with ``encode`` and ``decode`` serves as a codec."""
    return getattr(codec, "verify", True) and callable(getattr(codec, "decode", None))


def plain_number(value: object) -> Any:
    """The hook of encoders for unknown types: converts the numbers of numpy. Raises Misfit."""
    number = builtin(value)
    if type(number) not in (int, float, bool):
        raise Misfit(f"it contains a {type(value).__name__}")
    return number


def _json_default(value: object) -> Any:
    """As :func:`plain_number`, with the remedy for common types."""
    try:
        return plain_number(value)
    except Misfit as error:
        remedy = "convert it to a str, number, list or dict"
        if isinstance(value, date | time):
            remedy = "convert it with its `isoformat()`"
        elif is_dataclass(value):
            remedy = "convert it with `dataclasses.asdict`"
        raise Misfit(f"{error}, which JSON does not have: {remedy}") from None


def _to_json(value: object) -> bytes:
    try:
        data = _PLAIN.encode(value).encode()
    except UnicodeEncodeError:
        # Half of a surrogate pair, which JSON can only represent as an escape.
        data = _ESCAPED.encode(value).encode()
        # Two halves in a row would be read as one character.
        check_read_back(value, data, _from_json)
    except ValueError as error:
        if not str(error).startswith("Out of range float"):
            raise
        raise Misfit(
            "it contains NaN or infinity, which JSON does not have: replace it with None"
        ) from error
    if _find_converted_key(data):
        _check_keys(value)
    return data


def _check_keys(value: object) -> None:
    """Raise Misfit if a dict in ``value`` has a key that is no str. JSON would make one of it."""
    if isinstance(value, dict):
        for key in value:
            if not isinstance(key, str):
                raise Misfit(f"keys in JSON must be str, not {type(key).__name__}")
    elif not isinstance(value, list | tuple):
        return
    for key, part in value.items() if isinstance(value, dict) else enumerate(value):
        try:
            _check_keys(part)
        except Misfit as error:
            raise Misfit(f"{field_name(key)}: {error}") from None


_OPTIONS: Final[dict[str, Any]] = {
    "allow_nan": False,
    "separators": (",", ":"),
    "default": _json_default,
}
_PLAIN: Final = json.JSONEncoder(ensure_ascii=False, **_OPTIONS)
_ESCAPED: Final = json.JSONEncoder(**_OPTIONS)
_find_converted_key: Final = re.compile(
    rb'":(?<=[\del]":)(?:(?<=\d":)|(?<=true":|alse":|null":))'
).search
"""Finds keys that ``json`` may have made of a number, a bool or None. This is faster than looking
at each key of the value."""


def _from_json(data: bytes) -> Any:
    try:
        # Faster than `json.loads(data)`, which first finds out the encoding.
        return json.loads(data.decode())
    except ValueError:
        # Stored values cannot be converted, and may have a byte order mark, or be UTF-16 or UTF-32.
        return json.loads(data)


JSON: Final[Codec[Any]] = Codec(_to_json, _from_json, verify=False)
"""The codec for JSON. Pass ``codec=quorumlog.JSON`` to both the writer and the readers.

It encodes values in UTF-8: dicts with str keys, lists, str, numbers, True, False, and None
inside of them. Tuples are read back as lists, and the numbers of numpy as those of Python.

Its ``encode`` refuses everything else that would be read back changed, so it needs no ``verify``.
``NaN`` and infinity are refused, because other languages cannot read them.
"""
