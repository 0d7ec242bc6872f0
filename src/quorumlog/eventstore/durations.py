"""Converts a ``timedelta`` to a duration in ISO 8601, such as ``-P3DT4H0.5S``, and back.

Days are the largest unit that is written, because years and months have no fixed length. Both
directions count in whole microseconds: a float has too few digits for a long duration.
"""

import re
from datetime import timedelta
from typing import Any, Final

from quorumlog._base.read_back import Misfit

_SECOND_US: Final = 1_000_000
_DAY_US: Final = 86_400 * _SECOND_US
_UNITS_US: Final = {
    "years": 365 * _DAY_US,  # as pydantic writes them
    "weeks": 7 * _DAY_US,
    "days": _DAY_US,
    "hours": 3600 * _SECOND_US,
    "minutes": 60 * _SECOND_US,
    "seconds": _SECOND_US,
}
_NUMBER: Final = r"-?\d{1,20}"
"""Java writes the sign before each number."""
_DURATION: Final = re.compile(
    rf"(?P<sign>[-+])?P(?!\Z)"
    rf"(?:(?P<years>{_NUMBER})Y)?(?:(?P<weeks>{_NUMBER})W)?(?:(?P<days>{_NUMBER})D)?"
    rf"(?:T(?!\Z)(?:(?P<hours>{_NUMBER})H)?(?:(?P<minutes>{_NUMBER})M)?"
    rf"(?:(?P<seconds>{_NUMBER})(?:[.,](?P<fraction>\d+))?S)?)?",
    re.ASCII,
)


def duration_text(value: Any) -> str:
    """Raises Misfit unless ``value`` is a ``timedelta`` in whole microseconds."""
    if not isinstance(value, timedelta):
        raise Misfit("not timedelta")
    exact = timedelta(value.days, value.seconds, value.microseconds)
    if value != exact:  # the Timedelta of pandas has nanoseconds
        raise Misfit("not a duration in whole microseconds")
    length = abs(exact)
    hours, rest_s = divmod(length.seconds, 3600)
    minutes, seconds = divmod(rest_s, 60)
    clock = (f"{hours}H" if hours else "") + (f"{minutes}M" if minutes else "")
    if seconds or length.microseconds or not length:
        clock += f"{seconds}.{length.microseconds:06}".rstrip("0").rstrip(".") + "S"
    sign = "-" if exact.days < 0 else ""
    return f"{sign}P" + (f"{length.days}D" if length.days else "") + (f"T{clock}" if clock else "")


def parse_duration(text: Any) -> timedelta:
    """Digits beyond microseconds are dropped, as for a ``datetime``. Raises Misfit."""
    found = _DURATION.fullmatch(text) if isinstance(text, str) else None
    if found is None:
        raise Misfit("not a duration in ISO 8601 without months")
    total_us = sum(int(found[name] or 0) * unit_us for name, unit_us in _UNITS_US.items())
    if found["fraction"]:
        fraction_us = int(found["fraction"][:6].ljust(6, "0"))
        total_us += -fraction_us if found["seconds"].startswith("-") else fraction_us
    try:
        return timedelta(microseconds=-total_us if found["sign"] == "-" else total_us)
    except OverflowError:
        raise Misfit("the duration is too long for a timedelta") from None
