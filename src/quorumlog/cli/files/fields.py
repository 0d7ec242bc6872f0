"""Takes the key and the event time of a record from a row of JSON lines or Parquet.

``--key-field user.id`` names the field ``id`` inside the field ``user``, as in DuckDB. The name of
a field may itself have dots, at any depth.

In all functions, ``place`` is what an error message calls the row or the field.
"""

import re
from collections.abc import Callable, Collection, Iterable
from functools import lru_cache
from typing import Any, Final, NamedTuple

from quorumlog._base.runtime.json_fields import Number
from quorumlog._base.scalars import event_time_in_ms, known_ms
from quorumlog.cli.files.repeated_hours import RepeatedHours, TimeCell
from quorumlog.cli.files.rows import Notify, ReadOptions, key_of_number, no_field, shown
from quorumlog.cli.files.times import RepeatedTime, parse_time
from quorumlog.errors import InvalidArgument

_SIGNED_YEAR: Final = re.compile(r"[+-]\d{6,}-\d\d-|0000-\d\d-")
"""A date of ISO 8601 whose year ``datetime`` cannot hold: one with a sign and six or more digits,
or the year 0."""


class Step(NamedTuple):
    """The first part of the way to a field.

    Attributes:
        name: the field to enter.
        rest: the name of the wanted field inside it. None if it is the wanted field itself.
    """

    name: str
    rest: str | None


def first_step(wanted: str, names: Collection[str], place: str) -> Step:
    """Return the step towards ``wanted`` among ``names``, the fields of ``place``.

    The longest name wins: ``a.b`` is the field of this name if there is one, and otherwise ``b``
    inside ``a``. Raises InvalidArgument if there is neither.
    """
    if wanted in names:
        return Step(wanted, None)
    end = len(wanted)
    while (end := wanted.rfind(".", 0, end)) >= 0:
        if wanted[:end] in names:
            return Step(wanted[:end], wanted[end + 1 :])
    raise no_field(place, wanted, list(names))


def text_at(value: Any, wanted: str | None, place: str) -> str | None:
    """Return the field ``wanted`` of a decoded JSON value, or the value itself for None.

    The result is a string, a :class:`Number`, ``true`` or ``false``. It is None if the field or an
    object around it is null. Raises InvalidArgument if the field is absent, an object or an array.

    Args:
        value: its integers must be decoded as strings, and its other numbers as :class:`Number`.
        place: what a message calls ``value``.
    """
    while wanted is not None and value is not None:
        step = first_step(wanted, value if isinstance(value, dict) else (), place)
        value, wanted, place = value[step.name], step.rest, f"the field {step.name!r}"
    if isinstance(value, dict | list):
        raise not_scalar(place)
    if isinstance(value, bool):
        return "true" if value else "false"
    text: str | None = value
    return text


def not_scalar(place: str) -> InvalidArgument:
    return InvalidArgument(
        f"{place} is nested, but a key or a time must be a string or a number: name another "
        "field, or one inside an object as OUTER.INNER"
    )


def key_of(text: str | None) -> bytes | None:
    """Return the key for a result of :func:`text_at`."""
    if text is None:
        return None
    if isinstance(text, Number):
        return key_of_number(text)
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise InvalidArgument(f"the key {shown(text)} is not valid Unicode: correct it") from None


class EventTimes:
    """Reads the time fields of the rows of one file.

    A local time occurs twice in the hour when the clocks go back. ``RepeatedHours`` decides by the
    order of the rows which occurrence a row means: its ``fold``, as in ``datetime``. For that it
    calls ``cells``, which begins another pass through the times of the file.
    """

    def __init__(
        self, options: ReadOptions, cells: Callable[[], Iterable[TimeCell]], notify: Notify
    ) -> None:
        self._options = options
        self._repeated_hours = RepeatedHours(options, options.time_format, cells, notify)
        # Neighbouring rows often have the same time.
        self._cached_ms = lru_cache(maxsize=1024)(self._parse_ms)

    def time_ms(self, text: str | None, number: int) -> int:
        """Return the milliseconds since 1970 for a result of :func:`text_at` in row ``number``."""
        if text is None:
            raise InvalidArgument("the time is missing or null: give each row a time")
        try:
            return self._cached_ms(text)
        except RepeatedTime as error:
            return self._parse_ms(text, self._repeated_hours.fold_of(number, error))

    def _parse_ms(self, text: str, fold: int | None = None) -> int:
        if _SIGNED_YEAR.match(text):
            raise InvalidArgument(f"the time {shown(text)} must be in the years 1 to 9999")
        time = parse_time(text, self._options.time_format, self._options.time_zone, fold)
        time_ms = time.since_1970_ms()
        if self._options.time_format == "ms" and text.strip().isdigit():
            return _checked_count(time_ms)
        return known_ms(time_ms)


def _checked_count(time_ms: int) -> int:
    try:
        return event_time_in_ms(time_ms)
    except InvalidArgument:
        raise InvalidArgument(
            f"the time {time_ms} looks like seconds: pass --time-format s, or write a time in "
            "early 1970 as a date"
        ) from None
