"""Parses the place at which a read begins, from text such as the argument of a command."""

from datetime import tzinfo
from typing import Final

from quorumlog._base.scalars import parse_iso
from quorumlog.errors import InvalidArgument
from quorumlog.types import Start

_MAX_OFFSET_DIGITS: Final = 19


def start_of(text: str, zone: tzinfo | None = None) -> Start:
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
