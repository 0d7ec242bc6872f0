"""Chooses the records of the next call. Without tasks or a clock.

Partitions take turns. A lot that waits for its retry keeps its lanes, but no handler. Once due, it
comes first, unless failed retries have lately taken more of the handlers' time than other calls.
"""

from collections import OrderedDict
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from itertools import count
from math import inf
from typing import Any, Final

from quorumlog._shared.handlers.lanes import KeyLanes, Lanes, OneLane
from quorumlog._shared.handlers.lots import Lot, Run
from quorumlog._shared.handlers.options import RecordOptions

MIN_STREAK: Final = 32
PROBE_S: Final = 1.0
NOT_NOW_PROBE_S: Final = 0.1
"""Such a probe risks no attempt, and a healthy key may be behind hundreds that have to wait."""
_PARTS: Final = 8
_SHORTEST_CALL_S: Final = 0.001


@dataclass(slots=True)
class _Streak:
    """The lots of a partition that have failed since its last success, and wait for their retries.

    Many of them mean that no key is at fault. The partition then begins one further lot in
    ``interval_s``, so that an outage does not use up the attempts of its whole window.
    """

    lots: set[Lot] = field(default_factory=set)
    probe_at_s: float = -inf
    split_at_s: float = -inf
    interval_s: float = PROBE_S


class Backlog:
    """The records that wait for a handler.

    Attributes:
        turns: the partitions that may have a record to begin.
        changed: the partitions from which records were taken. The caller empties it.
    """

    def __init__(self, options: RecordOptions, max_passed: Callable[[Hashable], float]) -> None:
        """``max_passed``: how many records of a key others may overtake, in a partition."""
        self.turns: OrderedDict[Hashable, None] = OrderedDict()
        self.changed: set[Hashable] = set()
        self._max_passed = max_passed
        self._max_streak = max(MIN_STREAK, options.concurrency)
        self._new_lanes = OneLane if options.concurrency == 1 else KeyLanes
        self._lanes: dict[Hashable, Lanes] = {}
        self._paused: set[Hashable] = set()
        self._streaks: dict[Hashable, _Streak] = {}
        self._lots: dict[Lot, None] = {}
        """Those that wait for another call."""
        self._due: OrderedDict[Lot, None] = OrderedDict()
        self._retry_debt_s = 0.0
        self._delayed: set[Hashable] = set()
        self._timers: list[tuple[float, int, Hashable]] = []
        """A heap of the times at which those in ``_delayed`` get their turns."""
        self._numbers = count()
        self._next: dict[Hashable, Run] = {}
        """The next lot, while it is being filled."""
        self._next_size = 0
        self._added_s = -inf
        self._waiting_since_s = inf

    def fresh_count(self, partition: Hashable) -> int:
        return len(self._lanes[partition].fresh) if partition in self._lanes else 0

    def can_begin(self, partitions: Collection[Hashable], until_s: float) -> bool:
        """Whether a record of these partitions may be due by that time."""
        chosen = set(partitions) - self._paused
        return any(each in self.turns or each in self._next for each in chosen) or any(
            lot.due_s <= until_s and run.partition in chosen
            for lot in self._lots
            for run in lot.runs
        )

    def add(
        self, partition: Hashable, offsets: list[int], keys: Iterable[Hashable], now_s: float
    ) -> None:
        if partition not in self._lanes:
            self._lanes[partition] = self._new_lanes()
        self._lanes[partition].add(offsets, keys)
        self.turns[partition] = None
        self._added_s, self._waiting_since_s = now_s, min(self._waiting_since_s, now_s)

    def occupy(self, runs: list[Run]) -> Lot:
        """Hold up the lanes of a call of an earlier ``work``, until :meth:`advance`."""
        for run in runs:
            self._lanes.setdefault(run.partition, self._new_lanes()).occupy(run)
        return Lot(runs)

    # -- for a free handler --------------------------------------------------------------------

    def take(self, size: int, wait_s: float, now_s: float) -> Lot | float:
        """Return a lot to call, or else when to ask again. A new one has ``size`` records, or
        has waited for ``wait_s``."""
        turns, timers = self.turns, self._timers
        while timers and timers[0][0] <= now_s:
            due = heappop(timers)[2]
            self._delayed.remove(due)
            if isinstance(due, Lot):
                self._due[due] = None
            else:
                turns[due] = None
        if self._due and not self._retry_debt_s and (lot := self._take_due(now_s)):
            return lot
        while turns and self._next_size < size:
            self._fill(turns.popitem(last=False)[0], size - self._next_size, now_s)
        if self._next_size >= size or (self._next and self._waiting_since_s + wait_s <= now_s):
            self._waiting_since_s = self._added_s if turns else inf
            return self._end_filling()
        if self._due and (lot := self._take_due(now_s)):
            self._retry_debt_s = 0.0
            return lot
        if not self._next:
            self._waiting_since_s = inf
        return min(self._waiting_since_s + wait_s, timers[0][0] if timers else inf)

    def _take_due(self, now_s: float) -> Lot | None:
        while self._due:
            lot, _ = self._due.popitem(last=False)
            if self._may_repeat(lot, now_s):
                del self._lots[lot]
                return lot
        return None

    def _fill(self, partition: Hashable, wanted: int, now_s: float) -> None:
        lanes = self._lanes.get(partition)
        if lanes is None or partition in self._paused:
            return
        if partition in self._streaks and self._is_braked(partition, partition, now_s):
            return
        run = self._next.get(partition) or Run(partition, [], {})
        before = len(run.offsets)
        lanes.take(run, wanted, self._max_passed(partition))
        self.changed.add(partition)
        if taken := len(run.offsets) - before:
            self._next[partition] = run
            self._next_size += taken
            self._waiting_since_s = min(self._waiting_since_s, self._added_s)
        if taken == wanted:
            self.turns[partition] = None

    def _end_filling(self) -> Lot:
        lot = Lot(list(self._next.values()))
        self._next, self._next_size = {}, 0
        return lot

    def _may_repeat(self, lot: Lot, now_s: float) -> bool:
        """What is paused stays in ``_lots`` without a turn."""
        are_paused = [run.partition in self._paused for run in lot.runs]
        if all(are_paused):
            return False
        if any(are_paused):
            self._end_streak(lot)
            self._lots[lot.remove_if(lambda run, _: run.partition in self._paused)] = None
        return lot.due_s > -inf or not self._is_braked(lot.runs[0].partition, lot, now_s)

    def _is_braked(self, partition: Hashable, turn: Hashable, now_s: float) -> bool:
        streak = self._streaks.get(partition)
        if streak is None or len(streak.lots) < self._max_streak:
            return False
        if streak.probe_at_s <= now_s:
            streak.probe_at_s = now_s + streak.interval_s
            return False
        self._delay(turn, streak.probe_at_s)
        return True

    # -- after a call --------------------------------------------------------------------------

    def note_call(self, duration_s: float, *, is_failed_retry: bool) -> None:
        if is_failed_retry:
            self._retry_debt_s += max(duration_s, _SHORTEST_CALL_S)
        elif self._retry_debt_s:
            self._retry_debt_s = max(self._retry_debt_s - max(duration_s, _SHORTEST_CALL_S), 0.0)

    def advance(self, lot: Lot, done_count: int, *, is_success: bool) -> None:
        """The first records of ``lot`` are handled, or else they are dead letters."""
        if self._streaks:
            self._end_streak(lot)
        for run in lot.remove_first(done_count):
            self._lanes[run.partition].release(run)
            self.turns[run.partition] = None
            if is_success:
                self._streaks.pop(run.partition, None)

    def put_back(self, lot: Lot) -> None:
        """Let its records wait like others. Their partitions have not used their turns."""
        for run in reversed(lot.runs):
            self._lanes[run.partition].put_back(run)
            _put_first(self.turns, run.partition)

    def end_turn(self, partition: Hashable) -> None:
        if partition in self.turns:
            self.turns.move_to_end(partition)

    def note_failure(self, lot: Lot, retry_at_s: float) -> None:
        if lot.due_s == -inf:
            self._join_streak(lot)
        lot.due_s = retry_at_s

    def repeat(self, lot: Lot) -> None:
        """Let ``lot`` wait for another call."""
        self._lots[lot] = None
        if lot.due_s > -inf:
            self._delay(lot, lot.due_s)
        else:
            self._due[lot] = None

    def repeat_in_parts(self, lot: Lot, now_s: float) -> None:
        """For a batch that keeps failing, so that one key does not hold up its others. In a long
        streak only a probe is split off, or an outage would grind it into single records."""
        streak = self._streaks.get(lot.runs[0].partition)
        if streak is None or len(streak.lots) < self._max_streak:
            first, *others = lot.by_lanes(_PARTS)
        elif streak.split_at_s <= now_s and lot.size > 1:
            streak.split_at_s = now_s + PROBE_S
            first, *others = lot.by_lanes(2, part_lanes=1)
        else:
            first, others = lot, []
        self.repeat(first)
        for part in others:
            self._join_streak(part)
            self.repeat(part)

    def split(self, lot: Lot) -> None:
        """Depth first, so that an outage shows as a streak after a few calls."""
        self._end_streak(lot)
        for half in reversed(lot.halves()):
            self._lots[half] = None
            _put_first(self._due, half)

    def trim(self, lot: Lot, starts: Mapping[Hashable, float]) -> None:
        """Drop its records from these offsets on."""
        if any(run.partition in starts for run in lot.runs):
            self._end_streak(lot)
            dropped = lot.remove_if(lambda run, offset: offset >= starts.get(run.partition, inf))
            self.advance(dropped, dropped.size, is_success=False)

    # -- changes of the consumer ---------------------------------------------------------------

    def set_paused(self, partitions: Collection[Hashable], is_paused: bool) -> None:
        if is_paused:
            self._paused.update(partitions)
            self.put_back(self._end_filling())
        elif resumed := [each for each in partitions if each in self._paused]:
            self._paused.difference_update(resumed)
            due = [each for each in self._lots if each not in self._delayed]
            self._due.update(dict.fromkeys(due))
            self.turns.update(dict.fromkeys(resumed))

    def hurry(self, partition: Hashable, offset: int) -> None:
        """If this record waits for its retry, that is due now."""
        for lot in self._lots:
            if lot in self._delayed and any(
                run.partition == partition and offset in run.offsets for run in lot.runs
            ):
                self._delayed.remove(lot)
                self._due[lot] = None
                self._drop_unused_timers()

    def discard(self, starts: Mapping[Hashable, float]) -> None:
        """Drop the waiting records from these offsets on."""
        self.put_back(self._end_filling())
        for partition, start in starts.items():
            if partition in self._lanes:
                self._lanes[partition].discard(start)
        for lot in list(self._lots):
            self.trim(lot, starts)
            if not lot.size:
                del self._lots[lot]
                self._delayed.discard(lot)
        self._drop_unused_timers()
        self.changed.update(starts)
        self.forget_idle()

    def _drop_unused_timers(self) -> None:
        self._timers = [each for each in self._timers if each[2] in self._delayed]
        heapify(self._timers)

    def forget_idle(self) -> None:
        for partition in [at for at, lanes in self._lanes.items() if lanes.is_idle]:
            del self._lanes[partition]
            self.turns.pop(partition, None)
            self._streaks.pop(partition, None)

    def _delay(self, turn: Hashable, until_s: float) -> None:
        if turn not in self._delayed:
            self._delayed.add(turn)
            heappush(self._timers, (until_s, next(self._numbers), turn))

    def _join_streak(self, lot: Lot) -> None:
        partition, offsets, _ = lot.runs[0]
        if offsets[-1] >= 0:  # redriven records that fail again say nothing about the others
            streak = self._streaks.setdefault(partition, _Streak())
            streak.lots.add(lot)
            streak.interval_s = PROBE_S if lot.attempts else NOT_NOW_PROBE_S

    def _end_streak(self, lot: Lot) -> None:
        for run in lot.runs:
            if run.partition in self._streaks:
                self._streaks[run.partition].lots.discard(lot)


def _put_first(turns: OrderedDict[Any, None], turn: Hashable) -> None:
    turns[turn] = None
    turns.move_to_end(turn, last=False)
