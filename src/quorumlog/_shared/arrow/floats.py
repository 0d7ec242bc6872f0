"""Decides whether a float holds a number that is written in decimal digits.

Almost no decimal fraction is exactly a float, not even 0.1. So a float *holds* a number if it can
be printed as that number again: either with the fewest digits, or with as many digits as the number
has. 0.1 and 0.10000000000000001 are held by the same float64. 99999999999999.99 is held by none:
the nearest one prints as 99999999999999.98. An integer, which has neither a point nor an exponent,
may be an id, so only an equal float holds it.

The conversion of JSON values to Arrow columns must not change a number silently. It calls
:func:`float64_holds` when it infers the type of a column, and :func:`to_float` for a value whose
column has a float type. ``text`` is always the number as the JSON has it.
"""

import math
import sys
from decimal import MAX_PREC, Context, Decimal, InvalidOperation
from typing import Final

import numpy as np

MAX_EXACT_INTEGER: Final = 2**53
"""float64 has every integer up to this one."""
SAFE_DIGITS: Final = 15
"""float64 holds every number with this many significant digits, within its range."""
NOT_FINITE: Final = frozenset({"NaN", "Infinity", "-Infinity"})

_PRINTED_DIGITS: Final = 17
"""This many significant digits identify a float64."""
_EXACT: Final = Context(prec=MAX_PREC)
_NARROW_TYPES: Final[dict[int, type[np.float16 | np.float32]]] = {16: np.float16, 32: np.float32}


def float64_holds(text: str) -> bool:
    """Whether the nearest float64 holds this JSON number."""
    if len(text) <= SAFE_DIGITS and "e" not in text and "E" not in text:
        return True
    number = float(text)
    if _is_integer(text):
        return Decimal(text) == Decimal.from_float(number)
    return repr(number) == text or _prints_as(number, repr(number), text)


def to_float(text: str, bits: int) -> float | None:
    """The value of a JSON number in a column for which the user has named a float type. None: the
    type would change the number."""
    number = float(text)
    if bits == 64:
        return number if float64_holds(text) or _may_be_a_printed_float(text) else None
    with np.errstate(over="ignore", under="ignore"):
        narrow = _NARROW_TYPES[bits](number)
    widened = float(narrow)
    if _is_integer(text):
        return widened if Decimal(text) == Decimal.from_float(widened) else None
    # Python prints a float32 with the digits of the equal float64: 0.10000000149011612.
    if _prints_as(widened, str(narrow), text) or _prints_as(widened, repr(widened), text):
        return widened
    return None


def _is_integer(text: str) -> bool:
    return text.lstrip("-").isdigit()


def _prints_as(number: float, shortest: str, text: str) -> bool:
    """Whether ``text`` has the value of ``shortest``, which is a printed form of ``number``, or of
    ``number`` rounded to as many digits as ``text`` has."""
    if not math.isfinite(number):
        return text in NOT_FINITE
    try:
        written = Decimal(text)
    except InvalidOperation:  # an exponent with about 19 digits or more
        return False
    if written == Decimal(shortest):
        return True
    digit_count = len(written.as_tuple().digits)
    return written == Context(prec=digit_count).create_decimal_from_float(number)


def _may_be_a_printed_float(text: str) -> bool:
    """Whether another program may have printed a float64 as ``text``, which no float64 holds.

    Some printers of floats, such as those that use Grisu2, choose a last digit that identifies
    the float but is not the nearest one. pandas prints further digits, and may round the last one
    the wrong way. Only the user can tell such a number from an amount.
    """
    whole, _, fraction = text.partition(".")
    if _is_integer(whole) and not fraction.strip("0"):
        return False
    if not sys.float_info.min <= abs(float(text)) <= sys.float_info.max:
        return False
    significand = text.lower().partition("e")[0]
    if len(significand.replace(".", "").strip("-0")) <= _PRINTED_DIGITS:
        return True
    written = Decimal(text)
    last_place = Decimal((0, (1,), int(written.as_tuple().exponent)))
    return _EXACT.subtract(written, Decimal.from_float(float(text))).copy_abs() < last_place
