"""Checks of the arguments that programs pass.

Each gets the name and the value, and returns the value to use or raises ``InvalidArgument``.
"""

import math
import sys
from operator import index
from typing import Any, Final

from quorumlog.errors import InvalidArgument
from quorumlog.scalars import real_number

_MAX_NUMBER: Final = 2**63 - 1


def text(name: str, value: object) -> str:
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
    try:
        found = whole_number(name, value)
    except InvalidArgument:
        found = None
    if found is None or not lowest <= found <= highest:
        limit = "2^63 - 1" if highest == _MAX_NUMBER else highest
        raise InvalidArgument(
            f"{name} must be a number from {lowest} to {limit}, not {value!r:.80}"
        )
    return found


def flag(name: str, value: object) -> bool:
    if value not in (False, True):  # of numpy, too
        raise wrong_type(name, "a bool", value)
    return bool(value)


def time_limit(timeout_s: object) -> float | None:
    return None if timeout_s is None else seconds("timeout_s", timeout_s)


def seconds(name: str, value: Any) -> float:
    found = real_number(value)
    if found is None or isinstance(found, bool) or not found >= 0:
        raise InvalidArgument(f"{name} must be 0 or more seconds, not {value!r:.80}")
    return math.inf if found > sys.float_info.max else float(found)


def number_of_seconds(name: str, value: float) -> float:
    """Return ``value`` if it is a number, also a negative one; raises InvalidArgument."""
    if (seconds := real_number(value)) is None:
        raise wrong_type(name, "a number of seconds", value)
    return seconds


def codec(name: str, value: Any) -> Any:
    if not (callable(getattr(value, "encode", None)) and callable(getattr(value, "decode", None))):
        raise wrong_type(name, "a Codec, for example quorumlog.JSON", value)
    return value


def wrong_type(name: str, wanted: str, value: object) -> InvalidArgument:
    # Without the value: it may be a record.
    return InvalidArgument(f"{name} must be {wanted}, not {type(value).__name__}")
