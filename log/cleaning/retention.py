"""Retention: which segments may be deleted. A pure function of segments, limits and time.

Only whole segments are deleted, oldest first, and each limit keeps at least the amount that it
names. So that limits also work for a log that never fills a segment, the active segment is rolled
when it contains a quarter of what a limit keeps. Then at most a quarter more than the limit is
kept.
"""

from collections.abc import Callable, Sequence
from enum import Enum
from typing import Final, NamedTuple, Protocol

from quorumlog.protocol.retention import Retention
from quorumlog.types import Offset

ROLLS_PER_LIMIT: Final = 4
"""The active segment is rolled when it contains a limit divided by this."""

_MIN_FULL_BYTES: Final = 1024 * 1024
"""Appends roll no smaller segment, or a small limit would cost a file for each batch."""


class SegmentExtent(Protocol):
    """What retention needs to know of a segment, see
    :class:`quorumlog.log.writing.segment_maintenance.SegmentInfo`."""

    @property
    def base_offset(self) -> Offset: ...
    @property
    def next_offset(self) -> Offset: ...
    @property
    def first_timestamp_ms(self) -> int | None: ...
    @property
    def last_timestamp_ms(self) -> int: ...
    @property
    def size_bytes(self) -> int: ...


class Reason(Enum):
    """The limit that allows the deletion of records."""

    AGE = "age"
    BYTES = "bytes"
    RECORDS = "records"


class Deletable(NamedTuple):
    """The records before ``offset`` may be deleted, because of the limits ``reasons``."""

    offset: Offset
    reasons: tuple[Reason, ...]


def find_deletable(
    segments: Sequence[SegmentExtent],
    limits: Retention,
    is_older: Callable[[SegmentExtent], bool],
    commit_offset: int,
    newest_from: int | None = None,
) -> Deletable:
    """Find the base offset of the first segment that has to be kept.

    Args:
        segments: all segments of the log in order, at least one. The last one is active and is
            kept.
        limits: which records are kept.
        is_older: whether all records of a segment are older than ``limits.age_s``. Called only if
            there is such a limit. See :mod:`quorumlog.log.cleaning.record_ages`.
        commit_offset: the offset after the last committed record. The first segment that goes
            beyond it is kept, and all later ones.
        newest_from: the newest ``limits.records`` records are at this offset and later ones. None:
            each offset has a record.
    """
    newer_bytes = sum(segment.size_bytes for segment in segments)
    if newest_from is None and limits.records is not None:
        newest_from = segments[-1].next_offset - limits.records
    reasons: dict[Reason, None] = {}
    for segment in segments[:-1]:
        newer_bytes -= segment.size_bytes
        if limits.bytes is not None and newer_bytes >= limits.bytes:
            reason = Reason.BYTES
        elif newest_from is not None and segment.next_offset <= newest_from:
            reason = Reason.RECORDS
        elif limits.age_s is not None and is_older(segment):
            reason = Reason.AGE
        else:
            return Deletable(segment.base_offset, tuple(reasons))
        if segment.next_offset > commit_offset:
            return Deletable(segment.base_offset, tuple(reasons))
        reasons[reason] = None
    return Deletable(segments[-1].base_offset, tuple(reasons))


def should_roll(active: SegmentExtent, limits: Retention, now_ms: int) -> bool:
    """Whether the active segment contains a quarter of what a limit keeps."""
    if active.first_timestamp_ms is None:
        return False
    age_s = None if limits.age_s is None else limits.age_s / ROLLS_PER_LIMIT
    if age_s is not None and now_ms - active.first_timestamp_ms > age_s * 1000:
        return True
    return _has_quarter(limits, active.size_bytes, active.next_offset - active.base_offset)


def is_segment_full(limits: Retention, size_bytes: int, records: int) -> bool:
    """Whether an append rolls the active segment, without waiting for the next check of retention.

    By then one segment could fill the disk, and its newest records would keep it there for ever.
    """
    return size_bytes >= _MIN_FULL_BYTES and _has_quarter(limits, size_bytes, records)


def _has_quarter(limits: Retention, size_bytes: int, records: int) -> bool:
    if limits.bytes is not None and size_bytes * ROLLS_PER_LIMIT >= limits.bytes:
        return True
    return limits.records is not None and records * ROLLS_PER_LIMIT >= limits.records
