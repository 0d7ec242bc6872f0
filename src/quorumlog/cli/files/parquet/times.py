"""Writes the counts that Parquet stores for times as ISO 8601, over their whole range.

Python's own types would lose nanoseconds, and end at the years 1 and 9999.

``cells.py`` calls these functions when it turns the columns of a Parquet file into JSON. *INT96* is
an old type of timestamp: a Julian day number, and the nanoseconds within that day.
"""

import re
import struct
from collections.abc import Callable
from datetime import date
from functools import lru_cache
from typing import Final

from quorumlog.cli.files.times import NANOSECONDS

_SECOND_NS: Final = NANOSECONDS["s"]
_DAY_NS: Final = 86400 * _SECOND_NS
_EPOCH_ORDINAL: Final = date(1970, 1, 1).toordinal()
_CYCLE_YEARS: Final = 400
_CYCLE_DAYS: Final = 146097
"""The calendar repeats after 400 years, which have this many days."""

_INT96_END_NS: Final = (2**31 - 2440588) * _DAY_NS
"""INT96 counts days in 31 bits, and 1970 begins with its day 2440588."""

_FREQUENCY: Final = re.compile(r"\d*(?P<unit>[A-Za-z]+)(?:-(?P<anchor>[A-Z]{3}))?")
_MONTHS: Final = (
    *("JAN", "FEB", "MAR", "APR", "MAY", "JUN"),
    *("JUL", "AUG", "SEP", "OCT", "NOV", "DEC"),
)
_WEEKDAYS: Final = ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT")
# Before version 2.2, pandas called the units A, H, T, S, L, U and N.
_PERIOD_MONTHS: Final = {"Y": 12, "A": 12, "Q": 3, "M": 1}
_PERIOD_NS: Final = {
    **NANOSECONDS,
    **dict.fromkeys(("h", "H"), 3600 * _SECOND_NS),
    **dict.fromkeys(("min", "T"), 60 * _SECOND_NS),
    **{"S": _SECOND_NS, "L": 10**6, "U": 10**3, "N": 1},
}


@lru_cache(maxsize=4096)
def date_text(days: int) -> str:
    """Return the date ``days`` after the start of 1970."""
    # Move the day into the years 1 to 400, which `date` can hold, and add the cycles to the year.
    cycles, day_in_cycle = divmod(days + _EPOCH_ORDINAL - 1, _CYCLE_DAYS)
    day = date.fromordinal(day_in_cycle + 1)
    return f"{_year_text(day.year + cycles * _CYCLE_YEARS)}-{day.month:02}-{day.day:02}"


def clock_text(count_ns: int) -> str:
    """Return the time ``count_ns`` after midnight. It does not wrap: SQL has the time 24:00:00."""
    sign = "-" if count_ns < 0 else ""
    seconds, fraction_ns = divmod(abs(count_ns), _SECOND_NS)
    text = f"{sign}{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}"
    if not fraction_ns:
        return text
    # Three, six or nine digits.
    return f"{text}.{fraction_ns:09}".removesuffix("000").removesuffix("000")


def timestamp_text(count_ns: int) -> str:
    """Return the time ``count_ns`` after the start of 1970, without a zone."""
    days, clock_ns = divmod(count_ns, _DAY_NS)
    return f"{date_text(days)}T{clock_text(clock_ns)}"


def interval_text(data: bytes) -> str:
    """Return an INTERVAL of Parquet. Its months and days have no fixed length in seconds."""
    months, days, milliseconds = struct.unpack("<III", data)
    return f"P{months}M{days}DT{milliseconds // 1000}.{milliseconds % 1000:03}S"


def int96_ns(count_ns: int, count_ms: int, arrow_unit: str | None, is_by_arrow: bool) -> int | None:
    """Return the nanoseconds since 1970 of an INT96 time, from pyarrow's two readings of it.

    None if its number of the day is negative. Writers store that after an overflow too, so the
    time is not known.

    Args:
        count_ns: the reading in nanoseconds. It is right except for a multiple of 2**64.
        count_ms: the reading in milliseconds, which does not overflow.
        arrow_unit: the unit that the column had in Arrow, if the file tells it.
        is_by_arrow: whether pyarrow, or its library in C++, has written the file.
    """
    if arrow_unit == "ns":
        return count_ns
    coarse_ns = count_ms * NANOSECONDS["ms"]
    # The difference, without the overflows, is the part below one millisecond.
    exact_ns = coarse_ns + (count_ns - coarse_ns) % 2**64
    if exact_ns >= _INT96_END_NS:
        return None
    # Before 1970, pyarrow 21 writes a negative time of day, which is read 2**64 ns too late. That
    # is no whole number of microseconds. So it shows wherever Arrow cannot have had nanoseconds: in
    # a coarser unit, or beyond their range.
    had_whole_microseconds = is_by_arrow and (arrow_unit is not None or exact_ns != count_ns)
    if had_whole_microseconds and exact_ns % 1000:
        return exact_ns - 2**64
    return exact_ns


def period_start(frequency: str) -> Callable[[int], str] | None:
    """Return the function that writes when a period of pandas begins. None for an unknown unit.

    pandas stores the number of the period. Number 0 is about the start of 1970. A multiple, as in
    ``2D``, makes a period longer and does not change its number. An anchor, as in ``Q-MAR`` or
    ``W-FRI``, is the last month of the year or the last day of the week.
    """
    found = _FREQUENCY.fullmatch(frequency)
    if found is None:
        return None
    unit, anchor = found["unit"], found["anchor"]
    if unit in _PERIOD_MONTHS and anchor in (*_MONTHS, None):
        months_early = 11 - _MONTHS.index(anchor or "DEC")
        return lambda number: _month_start(number * _PERIOD_MONTHS[unit] - months_early)
    if unit == "W" and anchor in _WEEKDAYS:
        # Week 0 of W-SUN begins on Monday, 22 December 1969.
        first_day = -10 + _WEEKDAYS.index(anchor)
        return lambda number: date_text(first_day + 7 * number)
    if unit == "B":
        return _business_day
    if unit == "D":
        return date_text
    if unit in _PERIOD_NS:
        return lambda number: timestamp_text(number * _PERIOD_NS[unit])
    return None


def _year_text(year: int) -> str:
    """A year that does not have four digits gets a sign and six or more, as JavaScript reads it."""
    return f"{year:04}" if 0 <= year <= 9999 else f"{year:+07}"


def _month_start(months: int) -> str:
    """Return the first day of the month that is ``months`` after January 1970."""
    years, month = divmod(months, 12)
    return f"{_year_text(1970 + years)}-{month + 1:02}-01"


def _business_day(number: int) -> str:
    """Return a day by its number among the days from Monday to Friday."""
    days_since_monday = 3  # 1970 began on a Thursday
    weeks, weekday = divmod(number + days_since_monday, 5)
    return date_text(7 * weeks + weekday - days_since_monday)
