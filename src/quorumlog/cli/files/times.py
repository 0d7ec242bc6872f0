"""Reads dates and times as people and programs spell them, and refuses ambiguous ones.

An import uses :func:`parse_time` for event times, and for the columns of CSV that hold times. A
text is read in the first of these ways that applies:

1. By the pattern of ``--time-format``, if that has a ``%``.
2. As a number since 1970, whose unit ``--time-format`` must name.
3. As one of ``_SPELLINGS``, such as ``Jul 1, 2013 10:00 pm``.
4. As any other form of ISO 8601.

Nothing is guessed. ``01/07/2013`` can begin with the day or the month, and a local time occurs
twice when the clocks go back. The error then names the option that decides.
"""

import re
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from fractions import Fraction
from typing import Final, NamedTuple

from quorumlog._base.scalars import parse_iso
from quorumlog.cli.files.rows import shown
from quorumlog.errors import InvalidArgument

NANOSECONDS: Final = {"s": 10**9, "ms": 10**6, "us": 10**3, "ns": 1}
"""The length of each unit, in nanoseconds."""
ORDERS: Final = ("dmy", "mdy")
"""The orders of a date in digits: day first, or month first."""

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND: Final = timedelta(milliseconds=1)
_MONTHS: Final = (
    *("january", "february", "march", "april", "may", "june", "july"),
    *("august", "september", "october", "november", "december"),
)

_WHOLE_PART: Final = r"-?\d{1,20}"
_DECIMALS: Final = r"\.\d{1,20}"
_EXPONENT: Final = r"[eE]\+?\d\d?"
_NUMBER: Final = re.compile(f"{_WHOLE_PART}({_DECIMALS})?({_EXPONENT})?", re.ASCII)
"""A count since 1970, such as ``1372672800``, ``-0.5`` or ``1.37e9``."""
_MOST_DIGITS: Final = 29
"""After the seconds: a ``_NUMBER`` has up to 20 after its point, and may count nanoseconds."""
_FRACTION: Final = re.compile(r"[.,](\d+)")
"""The digits after the seconds in a time of ISO 8601."""

# The parts of a date.
_WEEKDAY: Final = r"(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*,? "
_YEAR: Final = r"(?P<year>\d{4})"
_MONTH_NUMBER: Final = r"(?P<month>\d\d?)"
_MONTH_NAME: Final = r"(?P<month>[a-z]{3,9})"
_DAY: Final = r"(?P<day>\d\d?)"
_ORDINAL_ENDINGS: Final = "st|nd|rd|th"
_BETWEEN_NUMBERS: Final = "[-/.]"
_AROUND_NAME: Final = "[-/ ]"

_YEAR_FIRST_DATE: Final = f"{_YEAR}{_BETWEEN_NUMBERS}{_MONTH_NUMBER}{_BETWEEN_NUMBERS}{_DAY}"
"""Such as ``2013-07-01``."""
_YEAR_LAST_DATE: Final = (
    rf"(?P<one>\d\d?){_BETWEEN_NUMBERS}(?P<other>\d\d?){_BETWEEN_NUMBERS}{_YEAR}"
)
"""Such as ``01/07/2013``. Either ``one`` or ``other`` is the day."""
_DAY_AND_NAME_DATE: Final = (
    rf"{_DAY}(?:{_ORDINAL_ENDINGS}|\.)?{_AROUND_NAME}{_MONTH_NAME}[.,]?{_AROUND_NAME}{_YEAR}"
)
"""Such as ``1st July 2013`` or ``01-Jul-2013``."""
_NAME_AND_DAY_DATE: Final = rf"{_MONTH_NAME}\.? {_DAY}(?:{_ORDINAL_ENDINGS})?,? {_YEAR}"
"""Such as ``Jul 1, 2013``."""

# The parts of the time of day after a date.
_AFTER_DATE: Final = "(?:[T:]|,? )"
_HOUR_AND_MINUTE: Final = r"(?P<hour>\d\d?):(?P<minute>\d\d)"
_SECOND: Final = r":(?P<second>\d\d)(?:[.,](?P<fraction>\d+))?"
_AM_OR_PM: Final = " ?(?P<half>[ap])m"
_UTC_NAME: Final = "(?P<utc>Z|UTC|GMT)"
_ZONE_OFFSET: Final = r"(?P<sign>[+-])(?P<hours>\d\d)(?::?(?P<minutes>[0-5]\d))?"

_CLOCK: Final = (
    f"{_AFTER_DATE}{_HOUR_AND_MINUTE}(?:{_SECOND})?(?:{_AM_OR_PM})?"
    f" ?{_UTC_NAME}?(?:{_ZONE_OFFSET})?"
)
"""Such as ``T22:00:00.5+02:00`` or ``, 10:00 pm UTC``. All after the minute is optional."""


def _spelling(date: str) -> re.Pattern[str]:
    """Return the expression for ``date`` with an optional weekday and an optional time of day."""
    return re.compile(f"(?:{_WEEKDAY})?{date}(?:{_CLOCK})?", re.ASCII | re.IGNORECASE)


_DAY_OR_MONTH_FIRST: Final = _spelling(_YEAR_LAST_DATE)
_SPELLINGS: Final = [
    _spelling(_YEAR_FIRST_DATE),
    _DAY_OR_MONTH_FIRST,
    _spelling(_DAY_AND_NAME_DATE),
    _spelling(_NAME_AND_DAY_DATE),
]

_YEAR_DIRECTIVE: Final = "%[YyGcxFD]"
"""Finds a directive of ``strptime`` that includes the year."""
_CLOCK_DIRECTIVE: Final = "%[HIMSfRTXcklr]"
"""Finds a directive of ``strptime`` that includes a part of the time of day."""


class Time(NamedTuple):
    """A date or a time as the file has it. ``fraction`` has all digits after the seconds."""

    moment: datetime
    fraction: str = ""
    is_date: bool = False

    def iso(self) -> str:
        """Return ISO 8601, with the digits of the fraction in groups of three."""
        text = self.moment.isoformat(timespec="seconds")
        # `text` has the date in its first 10 characters, and the zone after the first 19.
        if self.is_date:
            return text[:10]
        digits = self.fraction.rstrip("0")
        fraction = f".{digits}{'0' * (-len(digits) % 3)}" if digits else ""
        return text[:19] + fraction + ("Z" if text[19:] == "+00:00" else text[19:])

    def since_1970_ms(self) -> int:
        if self.moment.tzinfo is None:
            raise InvalidArgument(
                f"{self.iso()!r} has no time zone: pass one, such as --time-zone UTC or "
                "--time-zone America/New_York"
            )
        return (self.moment - _EPOCH) // _MILLISECOND


class RepeatedTime(InvalidArgument):
    """A local time occurs twice, because the clocks go back. ``RepeatedHours``
    (``repeated_hours.py``) tries to tell from the order of the rows which one is meant."""

    def __init__(self, time: Time, zone: tzinfo) -> None:
        super().__init__(
            f"{time.iso()!r} occurs twice in {zone}, because the clocks go back, and the order of "
            "the rows does not show which is meant: pass --ambiguous-time earliest or "
            "--ambiguous-time latest for such rows"
        )
        self.zone = zone


def time_of_count(count_ns: int) -> Time:
    """Return the time ``count_ns`` after the start of 1970. Raises OverflowError."""
    moment = _EPOCH + timedelta(microseconds=count_ns // 1000)
    return Time(moment, f"{count_ns % 10**9:09}")


def order_shown_by(text: str) -> str | None:
    """Return ``dmy`` or ``mdy`` if ``text`` is a date in only this order."""
    match = _DAY_OR_MONTH_FIRST.fullmatch(" ".join(text.split()))
    if match is None:
        return None
    if int(match["one"]) > 12:
        return "dmy"
    return "mdy" if int(match["other"]) > 12 else None


def parse_time(text: str, form: str | None, zone: tzinfo | None, fold: int | None = None) -> Time:
    """Return the time that ``text`` spells. Raises InvalidArgument with the option that is missing.

    Args:
        form: the value of ``--time-format``: a unit of ``NANOSECONDS`` for numbers, one of
            ``ORDERS`` for dates such as 01/07/2013, or a pattern of ``strptime``.
        zone: the time zone for times that have none.
        fold: 0 for the first occurrence of a time that ``zone`` repeats, and 1 for the second.
            With None, such a time raises ``RepeatedTime``.
    """
    text = " ".join(text.split())
    try:
        time = _parse(text, form)
        if time.moment.tzinfo is None and zone is not None:
            time = time._replace(moment=_in_zone(time, zone, fold))
        if time.moment.tzinfo is not None:
            time.moment.astimezone(UTC)  # raises beyond the years 1 to 9999
    except InvalidArgument:
        raise
    except (ValueError, OverflowError, re.error):
        what = f"a time in the format {form!r}" if form else "a valid time in a known format"
        raise InvalidArgument(
            f"{shown(text)} is not {what}: correct it, or pass a pattern such as "
            "--time-format '%d.%m.%y %H:%M'"
        ) from None
    return time


def _parse(text: str, form: str | None) -> Time:
    if form is not None and "%" in form:
        return _time_by_pattern(text, form)
    if _NUMBER.fullmatch(text):
        if form is None or form not in NANOSECONDS:
            raise InvalidArgument(
                f"the time {text} is a number: pass its unit since 1970 with --time-format s, ms, "
                "us or ns, or a pattern such as --time-format %Y%m%d; in a spreadsheet, format the "
                "cells as dates"
            )
        if text.isdigit():  # the common case, for which Fraction is too slow
            return time_of_count(int(text) * NANOSECONDS[form])
        return _time_of_seconds(Fraction(text) * NANOSECONDS[form] / 10**9)
    for spelling in _SPELLINGS:
        if match := spelling.fullmatch(text):
            return _time_of(match, form)
    # The other forms of ISO 8601, such as 20130701T100000Z. A datetime has only six digits.
    fraction = _FRACTION.search(text)
    return Time(parse_iso(text), fraction[1] if fraction else "")


def _time_by_pattern(text: str, pattern: str) -> Time:
    """Return what ``strptime`` reads, without the changes that it makes silently."""
    if not re.search(_YEAR_DIRECTIVE, pattern):
        # It would be 1900.
        raise InvalidArgument(
            f"the format {pattern!r} has no year: add the year to the times, and %Y to "
            "--time-format"
        )
    moment = datetime.strptime(text, pattern)  # noqa: DTZ007  # the zone may be in the text
    # With %H, it ignores AM and PM.
    if "%p" in pattern and f"{moment:%p}".lower() not in text.lower():
        raise InvalidArgument(
            f"{shown(text)} has a clock of 12 hours: write %I for the hour in --time-format"
        )
    # It drops the name of a zone. The only others that it accepts are those of this machine.
    if "%Z" in pattern and moment.tzinfo is None and re.search("UTC|GMT", text.upper()):
        moment = moment.replace(tzinfo=UTC)
    has_clock = re.search(_CLOCK_DIRECTIVE, pattern) is not None
    return Time(moment, f"{moment.microsecond:06}", is_date=not has_clock)


def _time_of_seconds(seconds: Fraction) -> Time:
    """Return the time ``seconds`` after the start of 1970, with all its digits."""
    moment = _EPOCH + timedelta(microseconds=seconds * 10**6 // 1)
    digits = seconds % 1 * 10**_MOST_DIGITS // 1
    return Time(moment, f"{digits:0{_MOST_DIGITS}}")


def _time_of(found: re.Match[str], form: str | None) -> Time:
    """Return the time that one of ``_SPELLINGS`` has found."""
    hour, fraction = int(found["hour"] or 0), found["fraction"] or ""
    if found["half"]:
        if not 1 <= hour <= 12:
            raise ValueError(hour)
        hour = hour % 12 + (12 if found["half"] in "pP" else 0)
    zone = UTC if found["utc"] else None
    if found["sign"]:
        offset = timedelta(hours=int(found["hours"]), minutes=int(found["minutes"] or 0))
        zone = timezone(-offset if found["sign"] == "-" else offset)
    month, day = _month_and_day(found, form)
    minute, second = int(found["minute"] or 0), int(found["second"] or 0)
    microsecond = int(fraction[:6].ljust(6, "0"))
    moment = datetime(int(found["year"]), month, day, hour, minute, second, microsecond, zone)
    return Time(moment, fraction, found["hour"] is None)


def _month_and_day(found: re.Match[str], form: str | None) -> tuple[int, int]:
    """Return the month and the day of a match of ``_SPELLINGS``. The name of a month may be
    abbreviated."""
    if found.re is not _DAY_OR_MONTH_FIRST:
        month = found["month"].lower()
        if month.isdigit():
            return int(month), int(found["day"])
        abbreviations = [name[: len(month)] for name in _MONTHS]
        return abbreviations.index(month) + 1, int(found["day"])
    one, other = int(found["one"]), int(found["other"])
    order = form if form in ORDERS else order_shown_by(found[0])
    if order is None and one != other:
        raise InvalidArgument(
            f"{shown(found[0])} can begin with the day or the month: pass --time-format dmy or "
            "--time-format mdy"
        )
    return (other, one) if order == "dmy" else (one, other)


def clock_change_at(local: datetime, zone: tzinfo) -> timedelta:
    """Return how far the clocks of ``zone`` jump over the time ``local``: forward if they skip it,
    back (negative) if they repeat it, and zero for all other times."""
    offset_before = zone.utcoffset(local) or timedelta(0)
    offset_after = zone.utcoffset(local.replace(fold=1)) or timedelta(0)
    return offset_after - offset_before


def _in_zone(time: Time, zone: tzinfo, fold: int | None) -> datetime:
    """Give a local time its ``zone``. Raises InvalidArgument if the clocks skip that time, and
    RepeatedTime if they repeat it and ``fold`` is None. A date alone is always accepted."""
    moment = time.moment.replace(tzinfo=zone)
    change = clock_change_at(time.moment, zone)
    if time.is_date or not change:
        return moment
    if change > timedelta(0):
        raise InvalidArgument(
            f"{time.iso()!r} does not exist in {zone}, because the clocks skip it: correct it, or "
            f"pass --time-zone {moment:%z} if the clock of this file keeps that offset all year"
        )
    if fold is None:
        raise RepeatedTime(time, zone)
    return moment.replace(fold=fold)
