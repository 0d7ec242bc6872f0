"""Positions and times as users type them: ``--from``, ``--until``, ``--since`` and ``--before``.

A position is ``earliest``, ``latest``, an offset, a time, a count such as ``-10``, or an age such
as ``-1h30m``. The ``parse_`` functions are callbacks of click's options. A count needs the ends of
the partitions, so :func:`resolve` converts it later, with a client.

A record has two times. Positions go by the time of its *append*, and ``--since`` and ``--before``
by its *event time*, which its producer gives it.
"""

import re
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Final

import click

from quorumlog._base.scalars import parse_iso, start_of
from quorumlog.cli.output import local_time
from quorumlog.errors import InvalidArgument
from quorumlog.types import Start

if TYPE_CHECKING:
    from quorumlog.client.client import AsyncClient

Position = Start | timedelta
"""A negative number counts from the end of each partition, and a timedelta back from now."""

_UNITS_S: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400, "w": 604_800}
_COUNT: Final = re.compile(r"-\d{1,18}", re.ASCII)
_AGE: Final = re.compile(r"-(?:\d{1,9}(?:\.\d{1,9})?[smhdw])+", re.ASCII)
_HISTORY_MS: Final = 60_000
"""An event that is older than this when it is appended counts as imported history."""


def parse_start(
    context: click.Context, parameter: click.Parameter, value: str | None
) -> Start | None:
    try:
        return None if value is None else start_of(value)
    except InvalidArgument as error:
        raise click.BadParameter(str(error)) from None


def parse_position(
    context: click.Context, parameter: click.Parameter, value: str | None
) -> Position | None:
    if value is None or not value.startswith("-"):
        return parse_start(context, parameter, value)
    if _COUNT.fullmatch(value):
        # -0 means the end, and must not become the offset 0.
        return int(value) or "latest"
    if _AGE.fullmatch(value):
        return _age(value)
    raise click.BadParameter(f"{value!r} is not a number of records like -10, or an age like -1h")


def parse_event_time(
    context: click.Context, parameter: click.Parameter, value: str | None
) -> datetime | None:
    """The result has no time zone if ``value`` has none."""
    if value is None:
        return None
    if _AGE.fullmatch(value):
        return datetime.now(UTC) - _age(value)
    try:
        # A number could be a date, or a count of milliseconds.
        if not value.isdigit():
            time = parse_iso(value)
            time.astimezone(UTC)  # raises beyond the years 1 to 9999
            return time
    except (ValueError, OverflowError):
        pass
    raise click.BadParameter(f"{value!r} is not a time like 2026-01-31T12:00Z, or an age like -1h")


def _age(text: str) -> timedelta:
    age_s = sum(float(count) * _UNITS_S[unit] for count, unit in re.findall(r"([\d.]+)(\w)", text))
    if age_s > datetime.now(UTC).timestamp():
        raise click.BadParameter(f"{text} is before 1970: pass a shorter age, or a time")
    return timedelta(seconds=age_s)


def absolute(position: Position) -> Start:
    """Turn an age into a time. Other positions stay as they are."""
    return datetime.now(UTC) - position if isinstance(position, timedelta) else position


async def resolve(
    client: "AsyncClient", topic: str, partitions: Sequence[int], position: Position
) -> Start | dict[int, Start]:
    """Return ``position`` as a consumer takes it. No ``partitions`` means all.

    A count becomes a start for each partition.
    """
    if not isinstance(position, int) or position >= 0:
        return absolute(position)
    return await client._fetch_calls.starts_of_last(topic, -position, partitions)


async def event_time_hint(
    client: "AsyncClient", topic: str, partitions: Sequence[int], time: datetime
) -> str | None:
    """Return a hint if the user has probably meant an event time with ``--from`` or ``--until``.

    That is so if ``time`` precedes the appends of a topic that begins with older events, as
    after old data was loaded from a file. Only the first batch that is found is examined.
    """
    for partition in partitions:
        for batch in await client.fetch(topic, partition, max_bytes=1):
            appended_ms = batch.timestamp_ms
            oldest_ms = min(record.event_time_ms for record in batch)
            if max(oldest_ms, time.timestamp() * 1000) > appended_ms - _HISTORY_MS:
                return None
            return (
                "--from and --until go by the time of the append, and these records were appended "
                f"from {local_time(appended_ms)} on: to select by event time, pass --since and "
                "--before"
            )
    return None
