"""A *lot*: records that have left the backlog together, for a call and for its retries."""

from collections.abc import Callable, Hashable, Sequence
from math import inf
from typing import NamedTuple


class Run(NamedTuple):
    """The records of a lot in one partition. ``keys`` has at least theirs, by offset. It is empty
    if the whole partition is one lane."""

    partition: Hashable
    offsets: list[int]
    keys: dict[int, Hashable]

    def lane_of(self, offset: int) -> Hashable:
        key = self.keys.get(offset, b"")
        return self.partition, offset if key is None else key


def part_of(runs: Sequence[Run], start: int, stop: int) -> list[Run]:
    """The records of ``runs`` between two indexes."""
    part = []
    for run in runs:
        size = len(run.offsets)
        if start <= 0 and size <= stop:
            part.append(run)
        elif max(start, 0) < min(stop, size):
            part.append(Run(run.partition, run.offsets[max(start, 0) : stop], run.keys))
        start, stop = start - size, stop - size
    return part


class Lot:
    """No later record of its lanes begins until it has been given back to the backlog.

    Attributes:
        attempts: the failed calls of its first input, without those that said "not now".
        postponed_at_s: the first of those. ``inf``: the last call has not said so.
        due_s: its next call begins no earlier. ``-inf``: its first input has not failed.
        pieces: the sizes of its next calls, the last one first, if a batch of one lane was split.
    """

    __slots__ = ("attempts", "due_s", "pieces", "postponed_at_s", "runs", "size")

    runs: list[Run]
    size: int

    def __init__(self, runs: list[Run]) -> None:
        self.pieces: list[int] = []
        self.attempts, self.postponed_at_s, self.due_s = 0, inf, -inf
        self._set(runs)

    @property
    def call_size(self) -> int:
        return min(self.pieces[-1], self.size) if self.pieces else self.size

    def remove_first(self, count: int) -> list[Run]:
        if count == self.size:
            removed, self.runs, self.size = self.runs, [], 0
            return removed
        removed = part_of(self.runs, 0, count)
        self._set(part_of(self.runs, count, self.size))
        if count:
            self._reset_attempts()
        if self.pieces and (rest := self.pieces.pop() - count):
            self.pieces.append(rest)
        return removed

    def remove_after(self, count: int) -> "Lot":
        removed = Lot(part_of(self.runs, count, self.size))
        self._set(part_of(self.runs, 0, count))
        return removed

    def remove_if(self, is_chosen: Callable[[Run, int], bool]) -> "Lot":
        """``is_chosen`` gets each record as its run and its offset."""
        kept: list[Run] = []
        chosen: list[Run] = []
        for run in self.runs:
            for runs, wanted in (kept, False), (chosen, True):
                if offsets := [each for each in run.offsets if is_chosen(run, each) == wanted]:
                    runs.append(run._replace(offsets=offsets))
        self._set(kept)
        removed = Lot(chosen)
        removed.attempts, removed.due_s = self.attempts, self.due_s
        removed.postponed_at_s = self.postponed_at_s
        return removed

    def halves(self) -> list["Lot"]:
        """Split a failed batch. Halves without a common lane do not wait for each other."""
        self._reset_attempts()
        halves = self.by_lanes(2)
        if len(halves) == 1:
            size = self.call_size
            self.pieces[-1:] = size - size // 2, size // 2
        return halves

    def by_lanes(self, count: int, part_lanes: int | None = None) -> list["Lot"]:
        """Divide it into up to ``count`` lots without a common lane. It is the first of them. The
        others have ``part_lanes`` each, or else equal shares."""
        lanes = {run.lane_of(each): None for run in self.runs for each in run.offsets}
        count = min(count, len(lanes))
        share = part_lanes or len(lanes) / count
        numbers = {
            lane: count - 1 - int(index // share) for index, lane in enumerate(reversed(lanes))
        }

        def remove(number: int) -> Lot:
            return self.remove_if(lambda run, offset: numbers[run.lane_of(offset)] == number)

        return [self, *map(remove, range(1, count))]

    def _set(self, runs: list[Run]) -> None:
        self.runs, self.size = runs, 0
        for run in runs:
            self.size += len(run.offsets)

    def _reset_attempts(self) -> None:
        self.attempts, self.postponed_at_s, self.due_s = 0, inf, -inf
