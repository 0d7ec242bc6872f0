"""The age of records, even if a wall clock is wrong.

Timestamps and the present time come from wall clocks. A clock that is two days ahead makes new
records look two days old. So an age that leads to a deletion needs a second source:

- **The monotonic clock.** Records that this process has seen in the log for the whole age are that
  old, whatever the wall clocks say.
- **Other nodes.** Timestamps are compared with the time on which the clocks of several nodes agree.
- **Without other nodes**, time before the start of the process counts only up to a limit. If the
  wall clock was set forward, or is far ahead of the newest timestamp found at the start, it counts
  only as far as the monotonic clock confirms it.

The records of a restored log have become old in their backup. So the restore leaves an empty file
``restored``, the first open with an age limit writes its time there, and ages count from that time.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Protocol

from quorumlog._base.ports import Clock, Disk
from quorumlog._base.runtime.durable_files import read_file, replace_file
from quorumlog.log.cleaning.retention import ROLLS_PER_LIMIT, SegmentExtent, should_roll
from quorumlog.log.segments.paths import RESTORED_NAME
from quorumlog.protocol.retention import Retention
from quorumlog.types import Offset

MAX_GAP_S: Final = 3600.0
"""Without other clocks, at most this much of the time between the newest record found at the start
and the start itself counts as age. So a machine whose clock is set wrong while it is down deletes
records at most this much too early. Records from before a longer pause are kept longer."""

MAX_STEP_S: Final = 5.0
"""If the wall clock is ahead of the monotonic clock by more than this, it was set."""

_PARTS: Final = 64
"""The times at which offsets were first seen are stored with a resolution of the age divided by
this."""


def mark_restored(disk: Disk, directory: str) -> None:
    """Mark the embedded log in ``directory`` as restored, durably."""
    replace_file(disk, f"{directory}/{RESTORED_NAME}", b"")


def first_use_ms(disk: Disk, directory: str, now_ms: int) -> int:
    """Return when this was first called for a restored log. 0: the log was not restored."""
    path = f"{directory}/{RESTORED_NAME}"
    if not disk.exists(path):
        return 0
    with suppress(OSError, ValueError):
        return int(read_file(disk, path))
    with suppress(OSError):  # the next open tries again, and the records stay longer
        replace_file(disk, path, b"%d" % now_ms)
    return now_ms


class SteadyClock:
    """A wall clock that is never ahead of the monotonic time since the start.

    For decisions about deletion: it ignores steps forward, and follows steps back.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._began_s, self._began_ms = clock.monotonic_s(), clock.wall_ms()

    def monotonic_s(self) -> float:
        return self._clock.monotonic_s()

    def wall_ms(self) -> int:
        wall_ms = self._clock.wall_ms()
        steady_ms = self._began_ms + int((self._clock.monotonic_s() - self._began_s) * 1000)
        return wall_ms if wall_ms - steady_ms <= MAX_STEP_S * 1000 else steady_ms


class Aged(Protocol):
    """A piece of a log that may be deleted by age, such as a segment."""

    @property
    def next_offset(self) -> Offset: ...
    @property
    def last_timestamp_ms(self) -> int: ...


IsOlder = Callable[[Aged], bool]


class RecordAges:
    """The ages of the records of one log while a process has it open. Times in arguments are those
    of ``clock``."""

    def __init__(self, clock: Clock, end_offset: int, newest_timestamp_ms: int) -> None:
        """``end_offset`` and ``newest_timestamp_ms`` are those of the log when it was opened."""
        self._clock = clock
        self._steady = SteadyClock(clock)
        self._found_end = end_offset
        self._found_newest_ms = newest_timestamp_ms
        self._found_at_s = clock.monotonic_s()
        self._seen: deque[tuple[float, int]] = deque()
        """Pairs of a time and an offset that the log had reached by then. Both increase."""

    def observe(self, committed_offset: int, age_s: float) -> None:
        """Store that all records before ``committed_offset`` exist now.

        Call this regularly. Of the observations older than ``age_s``, only the newest is kept.
        """
        now_s, seen = self._clock.monotonic_s(), self._seen
        if not seen or (committed_offset > seen[-1][1] and now_s - seen[-1][0] >= age_s / _PARTS):
            seen.append((now_s, committed_offset))
        while len(seen) > 1 and now_s - seen[1][0] > age_s:
            seen.popleft()

    def by_monotonic_clock(self, age_s: float) -> IsOlder:
        """A function that tells whether this process has seen all records of a segment for
        ``age_s``."""
        known = self._known(age_s)
        return lambda segment: segment.next_offset <= known

    def should_roll(self, active: SegmentExtent, limits: Retention) -> bool:
        """Whether to roll the active segment, see
        :func:`~quorumlog.log.cleaning.retention.should_roll`. Also true if this process has seen
        the first records of the segment for that long, because their timestamps may be in the
        future."""
        if should_roll(active, limits, self._clock.wall_ms()):
            return True
        age_s = limits.age_s
        return age_s is not None and active.base_offset < self._known(age_s / ROLLS_PER_LIMIT)

    def _known(self, age_s: float) -> int:
        """This process has seen the records before this offset for ``age_s``."""
        oldest_s = self._clock.monotonic_s() - age_s
        return max((offset for at_s, offset in self._seen if at_s < oldest_s), default=-1)

    def by_cluster_time(self, age_s: float, now_ms: int) -> IsOlder:
        """A function that also uses timestamps. ``now_ms`` is a time on which several nodes
        agree."""
        is_known = self.by_monotonic_clock(age_s)
        youngest_ms = now_ms - age_s * 1000
        return lambda segment: segment.last_timestamp_ms < youngest_ms or is_known(segment)

    def by_local_clock(self, age_s: float, restore_ms: int = 0) -> IsOlder:
        """A function that uses timestamps as far as the clocks of this machine confirm each
        other. No record counts as older than ``restore_ms``."""
        is_known = self.by_monotonic_clock(age_s)
        now_ms = self._steady.wall_ms()
        if restore_ms and now_ms - restore_ms <= age_s * 1000:
            return is_known
        lived_s = self._clock.monotonic_s() - self._found_at_s
        found_now_ms = min(now_ms, self._found_newest_ms + (MAX_GAP_S + lived_s) * 1000)

        def is_older(segment: Aged) -> bool:
            was_found = segment.next_offset <= self._found_end
            reference_ms = found_now_ms if was_found else now_ms
            return reference_ms - segment.last_timestamp_ms > age_s * 1000 or is_known(segment)

        return is_older
