"""The time by which a node without other nodes deletes records and topics.

No second wall clock can confirm this node's. But the monotonic clock of a machine runs on between
two processes, and so confirms the time between two starts. After a reboot, a suspension or a step
of the wall clock, some time remains that only the wall clock has seen: a *gap*. The first hour of
that time counts at once. The rest counts after a day, in which a wrong clock can be corrected.

For example, a node stops at 10:00, and its clock shows 18:00 after a reboot. The gap is from about
11:00 to 18:00. A record of 09:00 then counts as two hours old, and gets its full age at 18:00 on
the next day. Retention and the purge of deleted topics use these ages.
"""

from typing import Final, NamedTuple

from quorumlog._base.ports import Clock
from quorumlog.log.cleaning.record_ages import MAX_GAP_S, MAX_STEP_S, SteadyClock

DOUBT_MS: Final = 24 * 3600 * 1000
"""A gap does not count until the wall clock has continued from its end for this time."""

_LATER_GAP_MS: Final = 5 * 3600 * 1000
"""A later gap adds at most this much to that time. So a second step of a wrong clock does not
confirm the first, and yet records expire on a machine that is off most of the time."""

MAX_GAPS: Final = 16
"""Further gaps are joined with the newest one. Records are then kept longer."""


class Gap(NamedTuple):
    """A period of the wall clock that nothing confirms."""

    start_ms: int
    end_ms: int


class ClockState(NamedTuple):
    """What one process leaves to the next.

    Attributes:
        wall_ms, monotonic_ms: both clocks at one moment. None: only the wall clock is known.
        gaps: those before that moment, oldest first.
    """

    wall_ms: int
    monotonic_ms: int | None = None
    gaps: tuple[Gap, ...] = ()


class LoneClock:
    """A clock that measures how much time has certainly passed.

    The controller creates it when the node starts. ``before`` is the :meth:`state` of an earlier
    process, which only the node of a directory stores (``local/node/last_run.py``). Otherwise it
    has only the time of the newest batch of the metadata.

    Gaps arise only at the start. Later, ``SteadyClock`` ignores forward steps of the wall clock.
    """

    def __init__(self, clock: Clock, before: ClockState) -> None:
        self._clock = SteadyClock(clock)
        self._gaps = _gaps_until(self._clock.wall_ms(), self._monotonic_ms(), before)

    def state(self) -> ClockState:
        now_ms = self._clock.wall_ms()
        return ClockState(now_ms, self._monotonic_ms(), self._doubted(now_ms))

    def age_ms(self, timestamp_ms: int) -> int:
        """The time since ``timestamp_ms``, without the gaps."""
        now_ms = self._clock.wall_ms()
        later = (gap for gap in self._doubted(now_ms) if gap.end_ms > timestamp_ms)
        doubted_ms = sum(gap.end_ms - max(gap.start_ms, timestamp_ms) for gap in later)
        return now_ms - timestamp_ms - doubted_ms

    def earliest_now_ms(self) -> int:
        """The present time, if all gaps were errors of the wall clock."""
        now_ms = self._clock.wall_ms()
        return now_ms - sum(gap.end_ms - gap.start_ms for gap in self._doubted(now_ms))

    def _doubted(self, now_ms: int) -> tuple[Gap, ...]:
        """The gaps that do not count yet, oldest first."""
        doubted: list[Gap] = []
        ignored_ms = 0  # of the gaps after the one at hand
        for gap in reversed(self._gaps):
            if now_ms - gap.end_ms - ignored_ms >= DOUBT_MS:
                break
            doubted.append(gap)
            ignored_ms += max(gap.end_ms - gap.start_ms - _LATER_GAP_MS, 0)
        return tuple(reversed(doubted))

    def _monotonic_ms(self) -> int:
        return int(self._clock.monotonic_s() * 1000)


def _gaps_until(wall_ms: int, monotonic_ms: int, before: ClockState) -> list[Gap]:
    """The gaps of ``before``, and a new one if the time since then is not confirmed."""
    # If the wall clock was set back, the gaps end at the present.
    gaps = [
        Gap(gap.start_ms, min(gap.end_ms, wall_ms)) for gap in before.gaps if gap.start_ms < wall_ms
    ]
    # After a reboot, the difference of the monotonic clocks is less than the time that has passed.
    confirmed_ms = 0 if before.monotonic_ms is None else max(monotonic_ms - before.monotonic_ms, 0)
    # `MAX_GAP_S` is the hour that counts at once. A rest of up to `MAX_STEP_S`, 5 s, counts too.
    start_ms = before.wall_ms + confirmed_ms + round(1000 * MAX_GAP_S)
    if wall_ms - start_ms > 1000 * MAX_STEP_S:
        if len(gaps) == MAX_GAPS:
            start_ms = gaps.pop().start_ms
        gaps.append(Gap(start_ms, wall_ms))
    return gaps
