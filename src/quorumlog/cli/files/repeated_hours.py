"""Tells the two occurrences of a local time apart, in the hour when the clocks go back.

The order of the rows shows which one a row means. Consecutive rows with times of a repeated hour
are a *run*. A run is decided if the rows before and after it have ordered times, and

- its times go back exactly once, as the clocks do: 02:30, 02:45, 02:00, 02:15; or
- it is part of an hourly series, and has its only time twice for each key: 01:00, 02:00, 02:00.

The same holds in reverse for a file whose newest row comes first. Any other run, such as a single
row or one whose times have not gone back yet, is left to ``--ambiguous-time``.

The readers of files call :meth:`RepeatedHours.fold_of` when the time of a row raises
``RepeatedTime``, and convert that time again with the result. The *fold* is 0 for the first
occurrence and 1 for the second.
"""

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from datetime import datetime, timedelta, tzinfo
from itertools import pairwise
from typing import Final, NamedTuple

from quorumlog.cli.files.rows import Notify, ReadOptions
from quorumlog.cli.files.times import RepeatedTime, clock_change_at, parse_time
from quorumlog.errors import InvalidArgument

_EARLIEST: Final = 0
_LATEST: Final = 1
"""The two values of ``datetime.fold``."""
_FOLD_OF_OPTION: Final = {"earliest": _EARLIEST, "latest": _LATEST}
_JITTER: Final = timedelta(minutes=10)
"""A step back of at most this length may be a row that was written late. If the clocks had
caused it, the file would have no row for 50 minutes."""


class TimeCell(NamedTuple):
    """The time of a row as the file has it, with the number and the key of the row."""

    number: int
    text: str
    key: Hashable


class _Row(NamedTuple):
    """A row whose time has no offset."""

    number: int
    local: datetime
    key: Hashable


class RepeatedHours:
    """The repeated hours in one field of a file.

    Args:
        time_format: as ``parse_time`` takes it.
        cells: begins a pass through the field. It is called once, and only if the field has a
            repeated time. It yields nothing if the input cannot be read twice.
    """

    def __init__(
        self,
        options: ReadOptions,
        time_format: str | None,
        cells: Callable[[], Iterable[TimeCell]],
        notify: Notify,
    ) -> None:
        self._options = options
        self._time_format = time_format
        self._cells = cells
        self._notify = notify
        self._folds: dict[int, int] | None = None
        """By the number of the row, for the runs that are decided."""

    def fold_of(self, number: int, error: RepeatedTime) -> int:
        """Return the ``fold`` for the row whose time has raised ``error``, or raise it again."""
        if self._folds is None:
            self._folds = self._read_folds(error.zone)
        if number in self._folds:
            self._notify(f"an hour occurs twice in {error.zone}: the order of the rows shows which")
            return self._folds[number]
        if self._options.ambiguous_time is None:
            raise error
        return _FOLD_OF_OPTION[self._options.ambiguous_time]

    def _read_folds(self, zone: tzinfo) -> dict[int, int]:
        folds: dict[int, int] = {}
        before: datetime | None = None
        run: list[_Row] = []
        for row in self._rows():
            if clock_change_at(row.local, zone) < timedelta(0):
                run.append(row)
                continue
            if run:
                folds.update(_folds_of(run, before, row.local, zone))
                run = []
            before = row.local
        if run:
            folds.update(_folds_of(run, before, None, zone))
        return folds

    def _rows(self) -> Iterator[_Row]:
        for cell in self._cells():
            try:
                time = parse_time(cell.text, self._time_format, None)
            except InvalidArgument:
                continue  # the reader reports it
            if time.moment.tzinfo is None and not time.is_date:
                yield _Row(cell.number, time.moment, cell.key)


def _folds_of(
    run: Sequence[_Row], before: datetime | None, after: datetime | None, zone: tzinfo
) -> dict[int, int]:
    """Return the fold of each row of ``run`` by its number, or nothing if it is not decided.

    ``before`` and ``after`` are the times of the rows around the run, if the file has such rows.
    """
    if before is None and after is None:
        return {}  # nothing shows whether the file begins with its oldest or its newest row
    some_time = run[0].local
    if (before is None or before < some_time) and (after is None or some_time < after):
        return _folds_in_order(run, before or after, zone)
    if (before is None or before > some_time) and (after is None or some_time > after):
        return _folds_in_order(run[::-1], before or after, zone)
    return {}


def _folds_in_order(
    run: Sequence[_Row], neighbour: datetime | None, zone: tzinfo
) -> dict[int, int]:
    """Decide a run whose oldest row comes first. ``neighbour`` is the time of a row beside it."""
    steps = [later.local - earlier.local for earlier, later in pairwise(run)]
    steps_back = [position for position, step in enumerate(steps) if step < timedelta(0)]
    if len(steps_back) == 1 and -steps[steps_back[0]] > _JITTER:
        return {
            row.number: _EARLIEST if position <= steps_back[0] else _LATEST
            for position, row in enumerate(run)
        }

    # Without the series, two rows with one time may well be two events in the same minute.
    time = run[0].local
    is_hourly = neighbour is not None and abs(neighbour - time) == -clock_change_at(time, zone)
    has_each_key_twice = set(Counter(row.key for row in run).values()) == {2}
    if any(steps) or not is_hourly or not has_each_key_twice:
        return {}
    folds = {}
    seen_keys = set()
    for row in run:
        folds[row.number] = _LATEST if row.key in seen_keys else _EARLIEST
        seen_keys.add(row.key)
    return folds
