"""Makes records of their fields, in the form that a reader returns."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import repeat, tee
from operator import itemgetter, length_hint
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from quorumlog.types import NO_HEADERS, Record, timed_class, with_event_time

Fields = tuple[
    Sequence[bytes | None],
    Sequence[bytes | None],
    Sequence[Mapping[str, bytes]],
    Sequence[int | None],
]
"""The values, the keys and the headers of some records, and the event times that producers gave.
The last list is empty if there are none."""


class RecordForm(NamedTuple):
    """A class of records that begins with the five fields of ``Record``, and its further fields."""

    kind: type[tuple[Any, ...]]
    suffix: tuple[Any, ...] = ()
    has_read_only_headers: bool = False


STORED: Final = RecordForm(Record, has_read_only_headers=True)
"""The records of an embedded log."""


class _LazyRecords(map):  # type: ignore[type-arg]  # `map` takes no argument at run time
    """A list of all records would take twice as long, because the garbage collector visits them."""

    __slots__ = ("offsets",)
    offsets: Iterator[int]

    def __length_hint__(self) -> int:
        return length_hint(self.offsets)


def records_of(
    fields: Fields, offsets: Sequence[int], timestamps_ms: Sequence[int], form: RecordForm
) -> Iterator[Any]:
    """An iterator that knows its length, and runs no Python code. So no signal handler can run
    between taking a record and returning it."""
    values, keys, headers, times = fields
    if form.has_read_only_headers and any(headers):
        headers = [MappingProxyType(each) if each else NO_HEADERS for each in headers]
    remaining = iter(offsets)
    rows = zip(
        remaining, values, keys, headers, timestamps_ms, *map(repeat, form.suffix), strict=False
    )
    if None in times:  # only some have an event time, which is rare
        return iter(list(map(with_event_time, map(tuple.__new__, repeat(form.kind), rows), times)))
    if times:
        # The event time is an attribute outside of the tuple. A second iterator sets it.
        created, same = tee(map(tuple.__new__, repeat(timed_class(form.kind)), rows))
        setting = map(setattr, same, repeat("event_time_ms"), times)
        records = _LazyRecords(itemgetter(0), zip(created, setting, strict=True))
    else:
        records = _LazyRecords(tuple.__new__, repeat(form.kind), rows)
    records.offsets = remaining
    return records
