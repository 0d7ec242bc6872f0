"""Decides when compaction is due and which segments it reads. All functions are pure.

Each segment stores how far it is clean. ``cleaned_to`` means: a record of this segment before that
offset is the newest of its key among all records before that offset. The *clean point* of a log is
the smallest of these offsets. Before it, each key has one record. A pass has to read the keys after
it. Passes clean the oldest segments first. So after a crash the first segments may be cleaner than
later ones, and the next pass first brings the others to the same offset.

A tombstone may be removed when the older records of its key have been gone for
``tombstone_delay_s``. This gives a reader that has seen an older record the time to reach the
tombstone. Segments with tombstones store in their *horizon* since when this is the case.

- A pass sets a new horizon only when the old one is due. Otherwise frequent passes would postpone
  the removal.
- The horizon applies to the whole log, because otherwise new segments would postpone it too.
- A horizon in the future comes from a clock that was ahead, and would keep tombstones forever. It
  is replaced.

The replicas of a partition decide none of this themselves. Each follows the same :class:`Order`.
There, the horizon of a segment only says which tombstones were removed from it.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence, Set
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from quorumlog._base.scalars import convert_fields
from quorumlog.errors import ConfigError
from quorumlog.log.cleaning.retention import ROLLS_PER_LIMIT, SegmentExtent
from quorumlog.protocol.retention import Retention
from quorumlog.types import Index, Offset

if TYPE_CHECKING:
    from quorumlog.log.format.batch import BatchHeader
    from quorumlog.log.reading.aborted import AbortedRanges

_MIB: Final = 1024 * 1024
_MAX_S: Final = 1000 * 366 * 86_400


@dataclass(frozen=True, slots=True)
class Compaction:
    """How a log is compacted. At least the newest record of each key is kept. Pass it as
    ``compaction`` to ``quorumlog.open``. A topic takes a ``TopicConfig`` instead.

    Attributes:
        min_dirty_ratio: a pass is due when this fraction of the sealed segments, by size, was never
            cleaned (0 to 1). Smaller values use less disk space, larger ones cause less work.
        min_lag_s: records younger than this are not compacted, in seconds (0 or more).
        max_lag_s: a pass is due, whatever the ratio is, when a record has waited this long. The
            active segment is rolled for it. None: no limit. At least ``min_lag_s``.
        tombstone_delay_s: how long a tombstone is kept after all older records of its key are gone,
            in seconds (0 or more). It must be longer than any reader needs from the start to the
            end, and than any replica is offline. One that misses a tombstone keeps the deleted
            record.
        map_bytes: memory of a pass (4 KiB to 64 GiB), 37 bytes per key. When it is full, the pass
            ends there, and the next one continues.
        bytes_s: the most bytes that a pass reads and writes per second (1 KiB or more). The default
            takes about a quarter of a core with records of 100 bytes.
        keeps_history: remove only the records that a tombstone or ``truncate_key`` has deleted, and
            keep all others and the tombstones. Needs a key index. Event stores set this.
    """

    min_dirty_ratio: float = 0.5
    min_lag_s: float = 0.0
    max_lag_s: float | None = None
    tombstone_delay_s: float = 86_400.0
    map_bytes: int = 64 * _MIB
    bytes_s: int = 16 * _MIB
    keeps_history: bool = False

    def __post_init__(self) -> None:
        convert_fields(self)
        _check_range("min_dirty_ratio", self.min_dirty_ratio, 0, 1)
        _check_range("min_lag_s", self.min_lag_s, 0, _MAX_S)
        if self.max_lag_s is not None:
            _check_range("max_lag_s", self.max_lag_s, self.min_lag_s, _MAX_S)
        _check_range("tombstone_delay_s", self.tombstone_delay_s, 0, _MAX_S)
        _check_range("map_bytes", self.map_bytes, 4096, 64 * 1024 * _MIB)
        _check_range("bytes_s", self.bytes_s, 1024, 1024**4)


def _check_range(name: str, number: float, low: float, high: float) -> None:
    if not low <= number <= high:
        raise ConfigError(f"compaction {name} must be {low:g} to {high:g}, not {number}")


class CleanableSegment(SegmentExtent, Protocol):
    """What a plan needs to know of a segment, see
    :class:`quorumlog.log.writing.segment_maintenance.SegmentInfo`."""

    @property
    def first_index(self) -> Index: ...
    @property
    def next_index(self) -> Index: ...
    @property
    def key_id(self) -> str: ...
    @property
    def cleaned_to(self) -> Offset: ...
    @property
    def horizon_offset(self) -> Offset: ...
    @property
    def horizon_ms(self) -> int: ...
    @property
    def is_active(self) -> bool: ...


class Horizon(NamedTuple):
    """Since ``since_ms``, no older records exist for the tombstones before ``offset``. 0: no
    tombstones."""

    offset: Offset
    since_ms: int


NO_HORIZON: Final = Horizon(Offset(0), 0)


class CleanState(NamedTuple):
    """What the mark of a segment says about compaction."""

    cleaned_to: Offset
    horizon: Horizon


def clean_state_of(segment: CleanableSegment) -> CleanState:
    return CleanState(segment.cleaned_to, Horizon(segment.horizon_offset, segment.horizon_ms))


def joined_state(run: Sequence[CleanableSegment]) -> CleanState:
    """The state of a segment that contains the batches of all of ``run``."""
    since_ms = max(segment.horizon_ms for segment in run)
    offset = min((each.horizon_offset for each in run if each.horizon_ms), default=Offset(0))
    return CleanState(min(segment.cleaned_to for segment in run), Horizon(offset, since_ms))


@dataclass(frozen=True, slots=True)
class Order:
    """What the committed state of a partition lets each of its replicas remove.

    Attributes:
        offset: a record is removed if its key has a newer one before this offset.
        tombstones_before: the tombstones before this offset are removed.
        commands_through: the commands through this index are removed, except truncations of keys.
            A later command repeats their effects.
        applied_index: the state is that after this batch. Nothing is removed before this batch is
            in a sealed segment, because only then it is synced with every setting of ``fsync``.
        remembered: the base offsets of the batches that the state remembers of producers. Their
            headers are kept, so that every replica can rebuild the state.
        kept_from: the records from this offset on are not deleted, even if the log starts later.
            They are in object storage, and a key index may read them from the segments.
        aborted: the aborted transactions. No transaction before ``offset`` is open. None: the
            partition has had no transaction.
    """

    offset: Offset
    tombstones_before: Offset
    commands_through: Index
    applied_index: Index
    remembered: Set[int] = frozenset()
    kept_from: Offset | None = None
    aborted: "AbortedRanges | None" = None

    def removes_as_aborted(self, header: "BatchHeader") -> bool:
        """Whether the batch is removed because it is aborted. It then supersedes no record."""
        if self.aborted is None or header.base_offset >= self.offset:
            return False
        return self.aborted.has_batch(header)


@dataclass(frozen=True, slots=True)
class PurgeOrder:
    """Lets a replica remove the batches of aborted transactions, and nothing else (:mod:`.purge`).

    Attributes:
        offsets: where it removes them. Earlier ones are already removed, or are deleted.
        aborted, remembered: as in :class:`Order`.
        max_copy_bytes: for a full disk. A segment of which more would remain is skipped, and the
            pass is then incomplete. None: no limit.
    """

    offsets: range
    aborted: "AbortedRanges"
    remembered: Set[int]
    max_copy_bytes: int | None = None

    def removes_as_aborted(self, header: "BatchHeader") -> bool:
        return header.base_offset < self.offsets.stop and self.aborted.has_batch(header)

    def concerned(self, segments: Sequence[SegmentExtent]) -> list[int]:
        """The places of those of the consecutive ``segments`` that may have a batch to remove."""
        base_offsets = [segment.base_offset for segment in segments]
        next_offsets = [segment.next_offset for segment in segments]
        numbers: set[int] = set()
        for aborted in self.aborted:
            start = max(aborted.first_offset, self.offsets.start)
            end = min(aborted.end_offset, self.offsets.stop)
            if start < end:
                first = bisect_right(next_offsets, start)
                numbers.update(range(first, bisect_left(base_offsets, end)))
        return sorted(numbers)


class Plan(NamedTuple):
    """The plan of one pass.

    Attributes:
        ready: number of segments, from the oldest, that the pass may read and rewrite.
        clean_point: before this offset, each key has one record.
        map_from: the key map begins here. This is after the clean point if the map of the last
            pass was full, and the clean point cannot advance.
        goal: the pass cleans up to this offset, if the map is large enough.
        horizon: the horizon to keep. None: the pass sets a new one.
        now_ms: the start time of the pass.
        order: the order that the pass follows. None: the log has no other replicas.
        revisits: also read the segments that are clean up to ``goal``. A truncation after the last
            record may have deleted their records since.
    """

    ready: int
    clean_point: Offset
    map_from: Offset
    goal: Offset
    horizon: Horizon | None
    now_ms: int
    order: Order | None = None
    revisits: bool = False


def plan_pass(
    segments: Sequence[CleanableSegment],
    settings: Compaction,
    now_ms: int,
    commit_floor: int,
    finished_to: int = 0,
    key_id: str = "",
    full_at: int = 0,
) -> Plan | None:
    """The pass that is due now, or None.

    Args:
        segments: all segments of the log, in order.
        settings: the settings of compaction.
        now_ms: the time of the clock that stamps the batches.
        commit_floor: segments with a batch after this index are not compacted.
        finished_to: the offset at which the last pass ended. Segments that are not clean up to
            there could not be cleaned.
        key_id: the active key, or empty. Segments with another key are rewritten.
        full_at: the offset at which the map of the last pass was full, or 0.
    """
    ready = _ready(segments, settings, now_ms, commit_floor)
    if not ready:
        return None
    clean_point = clean_point_of(ready)
    furthest = max(segment.cleaned_to for segment in ready)
    end = ready[-1].next_offset
    was_interrupted = furthest > max(clean_point, finished_to)
    if not (
        was_interrupted
        or any(is_horizon_due(segment, settings, now_ms) for segment in ready)
        or any(segment.key_id != key_id for segment in ready)
        or _is_dirty(ready, max(clean_point, finished_to), settings, now_ms)
    ):
        return None
    goal = max(min(furthest, end) if was_interrupted else end, clean_point)
    map_from = Offset(max(min(full_at, goal), clean_point))
    horizon = _horizon_to_keep(ready, clean_point, settings, now_ms)
    return Plan(len(ready), clean_point, map_from, goal, horizon, now_ms)


def plan_now(
    segments: Sequence[CleanableSegment], commit_floor: int, now_ms: int, full_at: int = 0
) -> Plan | None:
    """A pass over all sealed segments, whatever the lags and the dirty ratio are. None: there are
    none. The arguments are those of :func:`plan_pass`."""
    ready = _ready(segments, Compaction(), now_ms, commit_floor)
    if not ready:
        return None
    clean_point = clean_point_of(ready)
    goal = max(ready[-1].next_offset, clean_point)
    map_from = Offset(max(min(full_at, goal), clean_point))
    return Plan(len(ready), clean_point, map_from, goal, None, now_ms, revisits=True)


def plan_order(
    segments: Sequence[CleanableSegment],
    order: Order,
    commit_floor: int,
    finished_to: int = 0,
    full_at: int = 0,
) -> Plan | None:
    """The next pass for ``order``. None: it is carried out, or the segments that it needs are not
    sealed and committed yet. The other arguments are those of :func:`plan_pass`."""
    sealed = _ready(segments, Compaction(), 0, commit_floor)
    if not sealed or sealed[-1].next_index <= order.applied_index:
        return None
    if is_carried_out(sealed, order, finished_to):
        return None
    ready = [segment for segment in sealed if segment.base_offset < order.offset]
    clean_point = clean_point_of(ready)
    goal = max(order.offset, clean_point)
    map_from = Offset(max(min(full_at, goal), clean_point))
    # A tombstone is removed only after the older records of its key. The time only has to be above
    # 0, which means that a segment has no tombstones.
    horizon = Horizon(min(order.tombstones_before, clean_point), 1)
    return Plan(len(ready), clean_point, map_from, goal, horizon, 0, order)


def is_carried_out(
    segments: Sequence[CleanableSegment], order: Order, finished_to: int = 0
) -> bool:
    """Whether no pass can remove more for ``order``. For ``finished_to`` see :func:`plan_pass`."""
    clean_point = clean_point_of(segments)
    before = min(order.tombstones_before, clean_point)
    return max(clean_point, finished_to) >= order.offset and not any(
        has_tombstones_before(segment, before) for segment in segments
    )


def clean_point_of(segments: Sequence[CleanableSegment]) -> Offset:
    """The offset before which each key has one record in ``segments``."""
    return min(max(segment.cleaned_to, segment.base_offset) for segment in segments)


def has_tombstones_before(segment: CleanableSegment, offset: int) -> bool:
    """Whether a segment of a replica may have tombstones before ``offset``."""
    return segment.horizon_ms > 0 and max(segment.horizon_offset, segment.base_offset) < offset


def is_horizon_due(segment: CleanableSegment, settings: Compaction, now_ms: int) -> bool:
    """Whether a segment has tombstones that may be removed, or a horizon that must be replaced."""
    since_ms = segment.horizon_ms
    return since_ms > 0 and (
        is_delay_over(since_ms, settings, now_ms) or _is_ahead(since_ms, settings, now_ms)
    )


def is_delay_over(since_ms: int, settings: Compaction, now_ms: int) -> bool:
    """Whether the older records of the tombstones have been gone for ``tombstone_delay_s``."""
    # After a tombstone that is kept, the versions of its key continue.
    return not settings.keeps_history and now_ms - since_ms >= settings.tombstone_delay_s * 1000


def should_roll_to_compact(active: CleanableSegment, settings: Compaction, now_ms: int) -> bool:
    """Whether the active segment contains a batch that has waited for ``max_lag_s``."""
    return _has_waited(active.first_timestamp_ms, settings, now_ms)


def is_within_retention(
    first: SegmentExtent, last: SegmentExtent, records: int, limits: Retention
) -> bool:
    """Whether one segment may replace those from ``first`` to ``last``. Retention deletes a segment
    when its newest record is due. So it must cover no more than the active segment may.
    ``records`` is their number of records, or a higher one."""
    began_ms = (
        first.last_timestamp_ms if first.first_timestamp_ms is None else first.first_timestamp_ms
    )
    spans = (
        (limits.age_s, (last.last_timestamp_ms - began_ms) / 1000),
        (limits.records, records),
    )
    return all(limit is None or span <= limit / ROLLS_PER_LIMIT for limit, span in spans)


def runs_to_join(
    sizes: Sequence[int], limit_bytes: int, fits: Callable[[int, int], bool] = lambda *_: True
) -> Iterator[tuple[int, int]]:
    """The runs ``[begin, end)`` of segments to join, by their sizes in bytes.

    A run has at most ``limit_bytes``, and at least twice the size of its largest segment. So a
    record is copied only once for each doubling of its segment. Of the possible runs that begin
    with the same segment, the longest is chosen. So a large segment does not prevent the joining of
    the small ones before it. ``fits`` tells whether a run may have these first and last segments.
    """
    begin = 0
    while begin < len(sizes):
        end = begin
        total_bytes = largest_bytes = 0
        for number in range(begin, len(sizes)):
            total_bytes += sizes[number]
            largest_bytes = max(largest_bytes, sizes[number])
            if total_bytes > limit_bytes or not fits(begin, number):
                break
            if number > begin and total_bytes >= 2 * largest_bytes:
                end = number + 1
        if end > begin:
            yield begin, end
        begin = max(end, begin + 1)


def _ready(
    segments: Sequence[CleanableSegment], settings: Compaction, now_ms: int, commit_floor: int
) -> Sequence[CleanableSegment]:
    """The sealed segments, oldest first, that are committed and older than ``min_lag_s``."""
    # Without a lag the time is ignored, because batches may have timestamps of a clock that was
    # ahead.
    youngest_ms = now_ms - settings.min_lag_s * 1000 if settings.min_lag_s else inf
    for number, segment in enumerate(segments):
        if (
            segment.is_active
            or segment.next_index - 1 > commit_floor
            or segment.last_timestamp_ms > youngest_ms
        ):
            return segments[:number]
    return segments


def _horizon_to_keep(
    ready: Sequence[CleanableSegment], clean_point: Offset, settings: Compaction, now_ms: int
) -> Horizon | None:
    horizon = joined_state(ready).horizon
    since_ms = [segment.horizon_ms for segment in ready if segment.horizon_ms]
    if (
        not since_ms
        or is_delay_over(horizon.since_ms, settings, now_ms)
        or any(_is_ahead(each, settings, now_ms) for each in since_ms)
    ):
        return None
    return Horizon(min(horizon.offset, clean_point), horizon.since_ms)


def _is_ahead(since_ms: int, settings: Compaction, now_ms: int) -> bool:
    """Whether the time is so far in the future that it must come from a wrong clock."""
    return since_ms - now_ms > settings.tombstone_delay_s * 1000


def _is_dirty(
    ready: Sequence[CleanableSegment], clean_to: int, settings: Compaction, now_ms: int
) -> bool:
    dirty = [segment for segment in ready if segment.next_offset > clean_to]
    if not dirty:
        return False
    if any(_has_waited(segment.first_timestamp_ms, settings, now_ms) for segment in dirty):
        return True
    dirty_bytes = sum(segment.size_bytes for segment in dirty)
    return dirty_bytes >= settings.min_dirty_ratio * sum(segment.size_bytes for segment in ready)


def _has_waited(since_ms: int | None, settings: Compaction, now_ms: int) -> bool:
    return (
        settings.max_lag_s is not None
        and since_ms is not None
        and now_ms - since_ms >= settings.max_lag_s * 1000
    )
