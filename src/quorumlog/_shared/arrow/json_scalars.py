"""Converts one JSON value to what an Arrow type without children stores, exactly or not at all.

The spellings are those that the import of Parquet files writes: times in ISO 8601, and durations in
seconds. pyarrow's own conversions are not used, because they round numbers, cut digits off times
and ignore time zones.

``json_arrays.py`` gets one function for each column from :func:`converter_of`, and applies it to
the values. ``kind`` is always the type of Arrow.
"""

import base64
import re
import uuid
from collections.abc import Callable
from decimal import Context, Decimal, Inexact, InvalidOperation
from functools import partial
from typing import Any, Final

import numpy as np
import pyarrow as pa
from pyarrow import types

from quorumlog._base.runtime.json_fields import Number, json_text
from quorumlog._shared.arrow.floats import to_float
from quorumlog._shared.arrow.json_values import KIND_NAMES

_SECONDS_PER_DAY: Final = 86_400
_UNIT_DIGITS: Final = {"s": 0, "ms": 3, "us": 6, "ns": 9}
"""For each unit of time: its number of decimal digits after the seconds."""

# A year outside 0 to 9999 has a sign, and more digits.
_DATE: Final = r"(?P<date>(?:\d{4}|[+-]\d{4,12})-\d\d-\d\d)"
_CLOCK: Final = r"(?P<hour>\d\d)(?::(?P<minute>\d\d)(?::(?P<second>\d\d)(?P<fraction>\.\d+)?)?)?"
# The offsets of local mean times, before there were time zones, have seconds.
_ZONE: Final = (
    r"(?P<zone>Z|(?P<sign>[+-])(?P<hours>\d\d)"
    r"(?::?(?P<minutes>\d\d)(?::(?P<seconds>\d\d))?)?)"
)
_DATE_PATTERN: Final = re.compile(_DATE, re.ASCII)
_CLOCK_PATTERN: Final = re.compile(_CLOCK, re.ASCII)
_TIMESTAMP_PATTERN: Final = re.compile(f"{_DATE}(?:[T ]{_CLOCK}{_ZONE}?)?", re.ASCII)
_INTERVAL_PATTERN: Final = re.compile(
    r"P(?P<months>-?\d+)M(?P<days>-?\d+)DT(?P<seconds>-?\d+(?:\.\d+)?)S", re.ASCII
)

_EXACT: Final = Context(prec=200, Emax=200, Emin=-200, traps=[Inexact, InvalidOperation])
"""Raises where a result would be rounded. The limits are beyond those of every type, and keep a
number such as 1e999999999 from being written out."""


class Unfit(Exception):
    """The type cannot hold the value. The message says what the value is, as in "a string"."""


def is_text(kind: pa.DataType) -> bool:
    return kind in (pa.string(), pa.large_string(), pa.string_view())


def is_bytes(kind: pa.DataType) -> bool:
    variable = (pa.binary(), pa.large_binary(), pa.binary_view())
    return kind in variable or bool(types.is_fixed_size_binary(kind))


def is_uuid(kind: pa.DataType) -> bool:
    return getattr(kind, "extension_name", None) == "arrow.uuid"


def converter_of(kind: pa.DataType, *, reads_base64: bool, is_nested: bool) -> Callable[[Any], Any]:
    """The function that turns a JSON value other than null into an item for ``pyarrow.array``. It
    raises Unfit. Dates, times and durations become counts of their unit.

    Args:
        reads_base64: a binary type decodes strings. Otherwise it holds their UTF-8.
        is_nested: the value is within a struct or a list. There a date may be a count of its unit,
            which programs for release 0.3 rely on. Elsewhere 20130701 is more likely a mistake.

    Raises:
        TypeError: JSON has no spelling for this type.
    """
    converters: list[tuple[Callable[[pa.DataType], bool], Callable[[Any, Any], Any]]] = [
        (is_text, _text),
        (types.is_integer, _integer),
        (types.is_floating, _float),
        (types.is_boolean, _boolean),
        (types.is_decimal, _decimal),
        (types.is_timestamp, _timestamp),
        (types.is_date, _date_or_count if is_nested else _date),
        (types.is_time, _time_of_day),
        (types.is_duration, _duration),
        (types.is_interval, _interval),
        (is_bytes, _from_base64 if reads_base64 else _utf8),
        (is_uuid, _uuid),
        (types.is_null, _nothing),
    ]
    for is_for, convert in converters:
        if is_for(kind):
            return partial(convert, kind)
    raise TypeError(f"JSON has no values of the type {kind}")


def require(value: Any, *kinds: type) -> None:
    """Raise Unfit unless the value is of one of these kinds. A boolean is no integer here, and a
    ``Number`` is no string."""
    if type(value) not in kinds:
        raise Unfit(KIND_NAMES[type(value)])


def _nothing(kind: pa.DataType, value: Any) -> None:
    require(value, type(None))


def _text(kind: pa.DataType, value: Any) -> str:
    """A text type takes every value: one that is no string becomes its JSON."""
    return value if type(value) is str else json_text(value)


def _boolean(kind: pa.DataType, value: Any) -> bool:
    require(value, bool)
    return bool(value)


def _integer(kind: pa.DataType, value: Any) -> int:
    require(value, int, Number)
    number = value if type(value) is int else _count(value, 0)
    return _within(number, kind.bit_width, is_signed=types.is_signed_integer(kind))


def _float(kind: pa.DataType, value: Any) -> float:
    require(value, int, Number)
    number = to_float(str(value), kind.bit_width)
    if number is None:
        raise Unfit("a number with too many digits, or out of range")
    return number


def _decimal(kind: pa.DataType, value: Any) -> Decimal:
    # Many programs write amounts as strings, to protect their digits.
    require(value, int, Number, str)
    count = _count(str(value), kind.scale)
    if abs(count) >= 10**kind.precision:
        raise Unfit("out of range")
    return Decimal(f"{count}e{-kind.scale}")


def _duration(kind: pa.DataType, value: Any) -> int:
    require(value, int, Number)
    return _within(_count(str(value), _UNIT_DIGITS[kind.unit]), 64)


def _interval(kind: pa.DataType, value: Any) -> pa.MonthDayNano:
    match = _match(_INTERVAL_PATTERN, value, "P14M3DT0.500S")
    months = _within(_count(match["months"], 0), 32)
    days = _within(_count(match["days"], 0), 32)
    nanoseconds = _within(_count(match["seconds"], _UNIT_DIGITS["ns"]), 64)
    return pa.MonthDayNano([months, days, nanoseconds])


def _date(kind: pa.DataType, value: Any) -> int:
    days = _days(_match(_DATE_PATTERN, value, "2013-07-01"))
    count = days if types.is_date32(kind) else days * _SECONDS_PER_DAY * 1000
    return _within(count, kind.bit_width)


def _date_or_count(kind: pa.DataType, value: Any) -> int:
    if type(value) is not int:
        return _date(kind, value)
    if types.is_date64(kind) and value % (_SECONDS_PER_DAY * 1000):
        raise Unfit("not the beginning of a day")
    return _within(value, kind.bit_width)


def _time_of_day(kind: pa.DataType, value: Any) -> int:
    digits = _UNIT_DIGITS[kind.unit]
    if type(value) is not int:
        return _since_midnight(_match(_CLOCK_PATTERN, value, "10:00:00"), digits)
    # An integer counts the unit of the type, as in Avro and in pyarrow's reader of JSON.
    if not 0 <= value < _SECONDS_PER_DAY * 10**digits:
        raise Unfit("out of range")
    return value


def _timestamp(kind: pa.DataType, value: Any) -> int:
    match = _match(_TIMESTAMP_PATTERN, value, "2013-07-01T10:00:00")
    if match["zone"] is None and kind.tz is not None:
        raise Unfit("a time without a zone, and needs a type without one")
    if match["zone"] is not None and kind.tz is None:
        raise Unfit("a time with a zone, and needs a type with one")
    offset_s = _seconds(match["hours"], match["minutes"], match["seconds"])
    if match["sign"] == "-":
        offset_s = -offset_s
    digits = _UNIT_DIGITS[kind.unit]
    midnight_s = _days(match) * _SECONDS_PER_DAY - offset_s
    return _within(midnight_s * 10**digits + _since_midnight(match, digits), 64)


def _utf8(kind: pa.DataType, value: Any) -> bytes:
    require(value, str)
    return _of_right_length(kind, value.encode())


def _from_base64(kind: pa.DataType, value: Any) -> bytes:
    require(value, str)
    try:
        data = base64.b64decode(value, validate=True)
    except ValueError:
        raise Unfit("a string that is not Base64") from None
    # The decoder ignores the spare bits of the last character, which ordinary words have set.
    if base64.b64encode(data).decode() != value:
        raise Unfit("a string that is not Base64")
    return _of_right_length(kind, data)


def _of_right_length(kind: pa.DataType, data: bytes) -> bytes:
    if types.is_fixed_size_binary(kind) and len(data) != kind.byte_width:
        raise Unfit(f"{len(data)} bytes long")
    return data


def _uuid(kind: pa.DataType, value: Any) -> bytes:
    require(value, str)
    try:
        return uuid.UUID(value).bytes
    except ValueError:
        raise Unfit("a string that is not a UUID") from None


def _count(text: str, digits: int) -> int:
    """The number times ``10**digits``, which must be whole."""
    try:
        scaled = _EXACT.scaleb(_EXACT.create_decimal(text), digits)
        return int(_EXACT.to_integral_exact(scaled))
    except Inexact:
        raise Unfit("a value with too many digits") from None
    except (ArithmeticError, ValueError):
        raise Unfit("not a finite number") from None


def _within(number: int, bits: int, *, is_signed: bool = True) -> int:
    """Return ``number`` if an integer of ``bits`` bits can hold it. Raises Unfit otherwise."""
    lowest = -(2 ** (bits - 1)) if is_signed else 0
    if not lowest <= number < lowest + 2**bits:
        raise Unfit("out of range")
    return number


def _match(pattern: re.Pattern[str], value: Any, example: str) -> re.Match[str]:
    require(value, str)
    match = pattern.fullmatch(value)
    if match is None:
        raise Unfit(f"a string that is not written like {example}")
    return match


def _days(found: re.Match[str]) -> int:
    """The days since 1970. ``datetime`` has only the years 1 to 9999, numpy has all."""
    try:
        return int(np.datetime64(found["date"], "D").astype(np.int64))
    except ValueError:
        raise Unfit("a date that does not exist") from None


def _since_midnight(found: re.Match[str], digits: int) -> int:
    """The time of day, in units of ``10**-digits`` seconds."""
    whole_s = _seconds(found["hour"], found["minute"], found["second"])
    return _count(f"{whole_s}{found['fraction'] or ''}", digits)


def _seconds(hour: str | None, minute: str | None, second: str | None) -> int:
    """The seconds of a time of day, or of the offset of a zone. A missing part is zero."""
    hours, minutes, seconds = (int(each or 0) for each in (hour, minute, second))
    if hours > 23 or minutes > 59 or seconds > 59:
        raise Unfit("a time that does not exist")
    return hours * 3600 + minutes * 60 + seconds
