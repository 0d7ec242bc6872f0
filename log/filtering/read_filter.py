"""The conditions of a filtered read: ``since``, ``before``, ``key`` and ``contains``.

Clients and embedded logs make a :class:`ReadFilter` from the arguments of a read, and a node makes
one from a request. :mod:`quorumlog.log.filtering.matching` applies it to records.

The *event time* of a record is the time that its producer gave it, or else the time of its append.
Event times need not increase with the offsets.
"""

from datetime import datetime
from typing import Any, Final, NamedTuple

from quorumlog._base.scalars import as_bytes, datetime_of, event_time_in_ms, known_ms
from quorumlog.errors import InvalidArgument

MAX_CONTAINS_BYTES: Final = 1024

_ALL_TIMES_MS: Final = range(-(1 << 63), 1 << 63)
"""An event time is a signed number of 64 bits."""


class TimeSpan(NamedTuple):
    """The offsets ``[start, end)``, in which no record has an event time above ``max_ms``."""

    start: int
    end: int
    max_ms: int


class ReadFilter(NamedTuple):
    """The conditions of one read. A record matches if it meets all that are not None. The message
    ``filter`` of a request has fields with the same names.

    Attributes:
        since_ms, before_ms: its event time is in ``[since_ms, before_ms)``.
        key: it has this key.
        contains: it has a value with these bytes in it.
    """

    since_ms: int | None = None
    before_ms: int | None = None
    key: bytes | None = None
    contains: bytes | None = None

    @staticmethod
    def of(
        since: datetime | int | None,
        before: datetime | int | None,
        key: bytes | str | None,
        contains: bytes | str | None,
    ) -> "ReadFilter | None":
        """The filter for the arguments of a read, or None if it has none. Raises
        InvalidArgument."""
        if since is None and before is None and key is None and contains is None:
            return None
        since = None if since is None else event_time_in_ms(since, "since")
        before = None if before is None else event_time_in_ms(before, "before")
        if since is not None and before is not None and since > before:
            raise InvalidArgument(
                f"since ({datetime_of(since)}) must not be later than before "
                f"({datetime_of(before)})"
            )
        contains = None if contains is None else as_bytes("contains", contains)
        if contains and len(contains) > MAX_CONTAINS_BYTES:
            raise InvalidArgument(
                f"contains must have at most {MAX_CONTAINS_BYTES} bytes, not {len(contains)}"
            )
        return ReadFilter(since, before, None if key is None else as_bytes("key", key), contains)

    @staticmethod
    def in_request(request: Any) -> "ReadFilter | None":
        """The filter in the field ``filter`` of a protobuf message, or None. Raises
        InvalidArgument."""
        if not request.HasField("filter"):
            return None
        # ListFields leaves out the fields that are not set, which then become None.
        given = {field.name: value for field, value in request.filter.ListFields()}
        given |= {name: known_ms(given[name]) for name in given.keys() & {"since_ms", "before_ms"}}
        return ReadFilter.of(*map(given.get, ReadFilter._fields))

    @property
    def has_times(self) -> bool:
        """Whether the filter has a condition on the event time."""
        return self.since_ms is not None or self.before_ms is not None

    @property
    def times(self) -> range:
        """The event times that match."""
        return range(
            _ALL_TIMES_MS.start if self.since_ms is None else self.since_ms,
            _ALL_TIMES_MS.stop if self.before_ms is None else self.before_ms,
        )

    def without_times(self) -> "ReadFilter":
        """The other conditions, for records whose times are known to match."""
        return ReadFilter(key=self.key, contains=self.contains)

    def excludes(self, min_ms: int, max_ms: int) -> bool:
        """Whether no time from ``min_ms`` through ``max_ms`` matches.

        The arguments are the lowest and the highest event time of some records, such as a batch. If
        the result is true, the caller skips these records.
        """
        return (self.since_ms is not None and max_ms < self.since_ms) or (
            self.before_ms is not None and min_ms >= self.before_ms
        )

    def includes(self, min_ms: int, max_ms: int) -> bool:
        """Whether all times from ``min_ms`` through ``max_ms`` match.

        If so, the caller need not compare the time of each record between these bounds.
        """
        return (self.since_ms is None or min_ms >= self.since_ms) and (
            self.before_ms is None or max_ms < self.before_ms
        )
