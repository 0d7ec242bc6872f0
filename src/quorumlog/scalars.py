"""Converts the numbers and times of numpy to those of Python, without importing numpy.

pandas returns the numbers of numpy, and its ``Timestamp`` is a ``datetime``.
"""

from dataclasses import fields
from datetime import UTC, date, datetime
from math import isnan
from operator import index
from typing import Any, Final

from quorumlog.errors import InvalidArgument

_BUILTIN: Final = frozenset((int, float, str, bytes, bool, type(None), datetime))


def builtin(value: Any) -> Any:
    """Return the int, float, bool, str, date or datetime that is equal to ``value``.

    Other values are returned as they are, so that the caller's check of the type refuses them.
    """
    if type(value) in _BUILTIN:
        return value
    kind = _numpy_kind(value)
    if kind is None:
        try:
            return index(value)
        except TypeError:
            return value
    if kind == "M":
        # With a unit below microseconds, `item` returns an int.
        rounded = value.astype("datetime64[us]") if type(value.item()) is int else value
        return rounded.item() if isinstance(rounded.item(), date) and rounded == value else value
    if kind == "f":
        # A longdouble may have more digits than a float.
        return float(value) if isnan(value) or float(value) == value else value
    # Not timedelta64, whose `item` may be a number of nanoseconds.
    return value.item() if kind in "biuU" else value


def argument(value: Any) -> Any:
    """As :func:`builtin`, for a position, a limit or a setting.

    A ``datetime64`` has no time zone. It is taken as UTC, to which pandas converts, and is rounded
    down to microseconds.
    """
    if type(value) in _BUILTIN:
        return value
    if _numpy_kind(value) != "M":
        return builtin(value)
    converted = value.astype("datetime64[us]").item()
    return converted.replace(tzinfo=UTC) if isinstance(converted, datetime) else value


def real_number(value: Any) -> float | None:
    """Return ``value`` as an int or a float, or None if it is not a number."""
    value = builtin(value)
    if isinstance(value, int | float):
        return value
    # A timedelta64 would give the number of its own units.
    if not hasattr(value, "__float__") or _numpy_kind(value) not in (None, "f"):
        return None
    try:
        return float(value)  # a Decimal, for example
    except TypeError:
        return None


def convert_fields(settings: Any) -> None:
    """Apply :func:`argument` to each field of a dataclass, which may be frozen.

    The numbers of numpy must not be kept: they overflow, and a sum with a float32 is a float32.
    """
    for field in fields(settings):
        object.__setattr__(settings, field.name, argument(getattr(settings, field.name)))


def whole(name: str, number: object) -> int:
    """``number`` as an int. Accepts the integer types of other libraries, such as numpy.

    A fraction has to be refused here: it could be compared with offsets, and would reach the file.

    Raises:
        InvalidArgument: it is not a whole number.
    """
    try:
        # The argument may have any type: this is the check.
        return index(number)  # type: ignore[arg-type]
    except TypeError:
        raise InvalidArgument(f"{name} must be a whole number, not {number!r}") from None


def time_in_ms(time: int | datetime) -> int:
    """A time as milliseconds since 1970.

    Raises:
        InvalidArgument: it is neither a whole number nor a datetime, or a datetime without a time
            zone.
    """
    time = argument(time)
    if not isinstance(time, datetime):
        return whole("a time that is not a datetime", time)
    if time.tzinfo is None:
        raise InvalidArgument(f"the time {time.isoformat()} must have a time zone: add tzinfo")
    return max(0, round(time.timestamp() * 1000))


def as_bytes(name: str, content: object) -> bytes:
    """A key or the value of a header as bytes, in UTF-8 if it is a str. Raises InvalidArgument."""
    if type(content) is bytes:
        return content
    if isinstance(content, str):
        try:
            return content.encode()
        except UnicodeEncodeError as error:
            raise InvalidArgument(f"{name} cannot be encoded as UTF-8: {error.reason}") from None
    if isinstance(content, bytes | bytearray | memoryview):
        return bytes(content)
    raise InvalidArgument(f"{name} must be bytes or str, not {type(content).__name__}")


def _numpy_kind(value: Any) -> str | None:
    """Return the letter for the type of a single value of numpy, or None for other values."""
    if getattr(value, "shape", None) != ():
        return None
    return getattr(getattr(value, "dtype", None), "kind", None)
