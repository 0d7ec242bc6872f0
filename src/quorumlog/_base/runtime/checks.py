"""Checks of the arguments that programs pass to the public API.

A wrong value must fail in the call that passes it, with an error that names the argument, and not
later in a background task. Each function gets the name of the argument and its value. It returns
the value to use, which is a plain Python value also for a number of numpy, or raises
``InvalidArgument``.
"""

import math
import sys
from collections.abc import Mapping
from operator import index
from typing import Any, Final, TypeVar

from quorumlog._base.scalars import real_number
from quorumlog.errors import InvalidArgument

T = TypeVar("T")

_MAX_NUMBER: Final = 2**63 - 1


def text(name: str, value: object) -> str:
    """Return ``value`` if it is a str that UTF-8 can encode, which excludes lone surrogates."""
    if not isinstance(value, str):
        raise wrong_type(name, "a str", value)
    if not value.isascii():
        try:
            value.encode()
        except UnicodeEncodeError:
            raise InvalidArgument(f"{name} must be text in Unicode, not {value!a:.80}") from None
    return value


def whole_number(name: str, value: object) -> int:
    """Return ``value`` as an int. It may be an integer of numpy. Raises InvalidArgument."""
    try:
        if not isinstance(value, bool):
            return index(value)  # type: ignore[arg-type]  # other types raise TypeError
    except TypeError:
        pass
    raise wrong_type(name, "a whole number", value)


def number(name: str, value: Any, lowest: int = 1, highest: int = _MAX_NUMBER) -> int:
    """Return ``value`` as an int from ``lowest`` to ``highest``. By default, it must be
    positive."""
    try:
        integer = whole_number(name, value)
    except InvalidArgument:
        integer = None
    if integer is None or not lowest <= integer <= highest:
        limit = "2^63 - 1" if highest == _MAX_NUMBER else highest
        raise InvalidArgument(
            f"{name} must be a number from {lowest} to {limit}, not {value!r:.80}"
        )
    return integer


def flag(name: str, value: object) -> bool:
    if value not in (False, True):  # of numpy, too
        raise wrong_type(name, "a bool", value)
    return bool(value)


def time_limit(timeout_s: object) -> float | None:
    """Check the argument ``timeout_s``. None means no limit."""
    return None if timeout_s is None else seconds("timeout_s", timeout_s)


def seconds(name: str, value: Any) -> float:
    """Return ``value`` as a duration of 0 or more seconds. It may be infinite, but not NaN."""
    duration_s = real_number(value)
    if duration_s is None or isinstance(duration_s, bool) or not duration_s >= 0:
        raise InvalidArgument(f"{name} must be 0 or more seconds, not {value!r:.80}")
    # An int can be too large for a float.
    return math.inf if duration_s > sys.float_info.max else float(duration_s)


def number_of_seconds(name: str, value: float) -> float:
    """Return ``value`` if it is a number, also a negative one; raises InvalidArgument."""
    if (seconds := real_number(value)) is None:
        raise wrong_type(name, "a number of seconds", value)
    return seconds


def codec(name: str, value: Any) -> Any:
    """Return ``value`` if it has the methods ``encode`` and ``decode``."""
    if not (callable(getattr(value, "encode", None)) and callable(getattr(value, "decode", None))):
        raise wrong_type(name, "a Codec, for example quorumlog.JSON", value)
    return value


def many_records(records: T) -> T:
    """Return ``records``, unless it is one value, whose parts would become the records."""
    if type(records) is list:
        return records
    if isinstance(records, Mapping):
        harm = "only its keys would be stored: pass [value] for one record, or list(value.items())"
    elif isinstance(records, str | bytes | bytearray):
        harm = "each character would become a record: pass [value]"
    elif hasattr(type(records), "columns"):  # a data frame or a table of Arrow
        harm = 'its columns would become the records: pass its rows, such as to_dict("records")'
    else:
        return records
    raise InvalidArgument(
        f"records must be a list of records, not a single {type(records).__name__}; {harm}"
    )


def wrong_type(name: str, wanted: str, value: object) -> InvalidArgument:
    # Without the value: it may be a record.
    return InvalidArgument(f"{name} must be {wanted}, not {type(value).__name__}")
