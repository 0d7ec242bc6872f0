"""Converts the numbers and times of users to those of Python, without importing numpy.

pandas returns the numbers of numpy, and its ``Timestamp`` is a ``datetime``. The numbers of numpy
fail checks such as ``isinstance(value, int)``, and can overflow. So public calls pass their
arguments through :func:`argument`, and codecs pass data through :func:`builtin`.
"""

import re
from dataclasses import fields
from datetime import UTC, date, datetime, timedelta, tzinfo
from math import isnan
from operator import index
from threading import TIMEOUT_MAX
from typing import Any, Final, Literal

from quorumlog.errors import InvalidArgument

_BUILTIN: Final = frozenset((int, float, str, bytes, bool, type(None), datetime))

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND: Final = timedelta(milliseconds=1)
MIN_TIME_MS: Final = (datetime.min.replace(tzinfo=UTC) - _EPOCH) // _MILLISECOND
MAX_TIME_MS: Final = (datetime.max.replace(tzinfo=UTC) - _EPOCH) // _MILLISECOND
_FIRST_SECONDS: Final = 10**8
_END_SECONDS: Final = 10**10
"""As seconds, these are the years 1973 to 2286. As milliseconds, they are January to April 1970."""
_ISO: Final = (
    r"(?a)\d{4}-?(?:\d\d-?\d\d|W\d\d(?:-?\d)?)"
    r"(?:[Tt _]\d\d(?::?\d\d(?::?\d\d(?:[.,]\d+)?)?)? ?(?:Z|[-+][\d:]+)?)?"
)
"""Not compiled here, which would take every program two milliseconds."""

_MAX_OFFSET_DIGITS: Final = 19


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
    if kind == "M":  # datetime64
        # With a unit below microseconds, `item` returns an int.
        rounded = value.astype("datetime64[us]") if type(value.item()) is int else value
        return rounded.item() if isinstance(rounded.item(), date) and rounded == value else value
    if kind == "f":  # a float of any size
        # A longdouble may have more digits than a float.
        return float(value) if isnan(value) or float(value) == value else value
    # bool, int, unsigned int and str. Not timedelta64, whose `item` may be a number of nanoseconds.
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


def thread_timeout(timeout_s: float | None) -> float | None:
    """Return the argument ``timeout_s`` for a wait of a thread. Unlike asyncio, locks refuse a
    timeout such as ``math.inf``, so that becomes None."""
    timeout_s = argument(timeout_s)
    return None if timeout_s is None or timeout_s >= TIMEOUT_MAX else timeout_s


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
    """A time as milliseconds since 1970. A datetime is rounded to the nearest one, and gives 0 if
    it is before 1970.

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


class _Milliseconds(int):
    """A time in early 1970 whose unit is known, although it looks like seconds."""

    __slots__ = ()


def known_ms(time_ms: int) -> int:
    """Mark a time that was stored, or was computed from a date, so that it can be passed on to
    :func:`event_time_in_ms`."""
    return _Milliseconds(time_ms) if _FIRST_SECONDS <= time_ms < _END_SECONDS else time_ms


def event_time_in_ms(time: int | datetime, name: str = "timestamp") -> int:
    """An event time as milliseconds since 1970, rounded down. It is negative before 1970. This
    function accepts its own results.

    Raises:
        InvalidArgument: it is neither a whole number nor a datetime with a time zone, is outside
            the years 1 to 9999, or is a number of seconds. The message calls it ``name``.
    """
    if type(time) is not int:
        if type(time) is _Milliseconds:
            return time
        time = time if isinstance(time, datetime) else argument(time)
        # The NaT of pandas is a datetime that is not equal to itself.
        if isinstance(time, datetime) and time == time:
            if time.utcoffset() is None:
                raise InvalidArgument(
                    f"{name} must have a time zone, but {time.isoformat()} has none: add tzinfo"
                )
            # The subtraction of pandas takes many times as long.
            time = known_ms(datetime.__sub__(time, _EPOCH) // _MILLISECOND)
        elif type(time) is not int:
            raise InvalidArgument(
                f"{name} must be a datetime or a whole number of milliseconds since 1970, "
                f"not {time!r}"
            )
    if not MIN_TIME_MS <= time <= MAX_TIME_MS:
        raise InvalidArgument(
            f"{name} must be within the years 1 to 9999, not {time} milliseconds since 1970"
        )
    if time < _END_SECONDS and time >= _FIRST_SECONDS and type(time) is int:
        raise InvalidArgument(
            f"{name} counts milliseconds, but {time} looks like seconds: multiply it by 1000. "
            f"If you mean {datetime_of(time):%Y-%m-%d}, pass a datetime"
        )
    return time


def datetime_of(time_ms: int) -> datetime:
    """The time in UTC, limited to the years 1 to 9999. A program that encodes its own batches can
    store any number, and that must not stop the readers."""
    return _EPOCH + min(max(time_ms, MIN_TIME_MS), MAX_TIME_MS) * _MILLISECOND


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


def start_of(
    text: str, zone: tzinfo | None = None
) -> Literal["earliest", "latest"] | int | datetime:
    """Parse ``earliest``, ``latest``, an offset, or an ISO 8601 time. Raises InvalidArgument.

    Args:
        zone: the time zone for times that have none. None: the local time zone.
    """
    if text == "earliest":
        return "earliest"
    if text == "latest":
        return "latest"
    # No offset has more digits, and Python refuses to parse numbers with thousands of digits.
    if text.isascii() and text.isdigit() and len(text) <= _MAX_OFFSET_DIGITS:
        return int(text)
    try:
        time = parse_iso(text)
        return time.replace(tzinfo=time.tzinfo or zone).astimezone()
    except (ValueError, OverflowError):  # OverflowError: the local time is after the year 9999
        raise InvalidArgument(
            f"{text!r} is not earliest, latest, an offset, or a time like 2026-01-31T12:00Z"
        ) from None


def parse_iso(text: str) -> datetime:
    """Parse a date or time in ISO 8601. Raises ValueError.

    ``fromisoformat`` alone would read ``10.30`` as 10:00:00.3, and the offset in
    ``2013-07-01+02:00`` as the time of day.
    """
    if not re.fullmatch(_ISO, text):
        raise ValueError(text)
    return datetime.fromisoformat(text)
