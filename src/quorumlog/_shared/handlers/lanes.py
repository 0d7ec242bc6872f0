"""Decides which waiting records of one partition may begin. Without tasks or a clock.

The records of a *lane* are handled in order. With one handler, the partition is one lane. With
several, each key is one, and so is each record without a key.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Hashable, Iterable, Sized

from quorumlog._shared.handlers.lots import Run


class Lanes(ABC):
    """The waiting records of a partition, as offsets.

    Attributes:
        fresh: those that are not known to wait for an earlier one of their key.
    """

    fresh: Sized

    @property
    @abstractmethod
    def is_idle(self) -> bool:
        """Whether no record waits or is taken."""

    @abstractmethod
    def add(self, offsets: list[int], keys: Iterable[Hashable]) -> None: ...

    @abstractmethod
    def take(self, run: Run, count: int, max_passed: float) -> None:
        """Add up to ``count`` records to ``run``, of its own lanes and of free ones. They overtake
        at most ``max_passed`` records of any other lane."""

    @abstractmethod
    def occupy(self, run: Run) -> None:
        """Count records that were never added as taken. Only before any :meth:`take`."""

    @abstractmethod
    def release(self, run: Run) -> None:
        """These records hold up their lanes no longer."""

    @abstractmethod
    def put_back(self, run: Run) -> None:
        """Undo :meth:`take`. No later record of these lanes may be taken."""

    @abstractmethod
    def discard(self, start: float) -> None:
        """Drop the waiting records from this offset on."""


class OneLane(Lanes):
    """A partition whose records all keep their order."""

    fresh: list[int]

    def __init__(self) -> None:
        self.fresh = []
        self._taken_count = 0

    @property
    def is_idle(self) -> bool:
        return not (self.fresh or self._taken_count)

    def add(self, offsets: list[int], keys: Iterable[Hashable]) -> None:
        self.fresh += offsets

    def take(self, run: Run, count: int, max_passed: float) -> None:
        if self._taken_count == len(run.offsets):
            run.offsets.extend(self.fresh[:count])
            del self.fresh[:count]
            self._taken_count = len(run.offsets)

    def occupy(self, run: Run) -> None:
        self._taken_count += len(run.offsets)

    def release(self, run: Run) -> None:
        self._taken_count -= len(run.offsets)

    def put_back(self, run: Run) -> None:
        self.fresh[:0] = run.offsets
        self.release(run)

    def discard(self, start: float) -> None:
        self.fresh = [each for each in self.fresh if each < start]


class KeyLanes(Lanes):
    """A partition whose records keep their order within each key."""

    fresh: deque[tuple[int, Hashable]]

    def __init__(self) -> None:
        self.fresh = deque()
        self._taken_counts: dict[Hashable, int] = {}
        self._passed: dict[Hashable, list[int]] = {}
        """The records whose key was taken when it was their turn."""
        self._freed: deque[Hashable] = deque()
        """The keys of ``_passed`` that are free now. They come before the fresh records."""

    @property
    def is_idle(self) -> bool:
        return not (self.fresh or self._taken_counts or self._passed)

    def add(self, offsets: list[int], keys: Iterable[Hashable]) -> None:
        self.fresh.extend(zip(offsets, keys, strict=True))

    def take(self, run: Run, count: int, max_passed: float) -> None:
        fresh, taken, passed, chosen = self.fresh, self._taken_counts, self._passed, run.keys
        wanted = len(chosen) + count
        while self._freed and len(chosen) < wanted:
            key = self._freed.popleft()
            offsets = passed[key][: wanted - len(chosen)]
            del passed[key][: len(offsets)]
            if not passed[key]:
                del passed[key]
            taken[key] = len(offsets)
            chosen.update(dict.fromkeys(offsets, key))
        own = {None, *chosen.values()}
        while fresh and len(chosen) < wanted:
            offset, key = fresh[0]
            if key in own or key not in taken:
                own.add(key)
                taken[key] = taken.get(key, 0) + 1
                chosen[offset] = key
            elif len(passed.get(key, ())) < max_passed:
                passed.setdefault(key, []).append(offset)
            else:
                break
            fresh.popleft()
        run.offsets[:] = sorted(chosen)

    def occupy(self, run: Run) -> None:
        for key in run.keys.values():
            self._taken_counts[key] = self._taken_counts.get(key, 0) + 1

    def release(self, run: Run) -> None:
        taken = self._taken_counts
        for offset in run.offsets:
            key = run.keys[offset]
            taken[key] -= 1
            if not taken[key]:
                del taken[key]
                if key in self._passed:
                    self._freed.append(key)

    def put_back(self, run: Run) -> None:
        for offset in reversed(run.offsets):
            if (key := run.keys[offset]) is None:
                self.fresh.appendleft((offset, None))
            else:
                self._passed.setdefault(key, []).insert(0, offset)
        self.release(run)

    def discard(self, start: float) -> None:
        self.fresh = deque(each for each in self.fresh if each[0] < start)
        self._passed = {
            key: kept
            for key, offsets in self._passed.items()
            if (kept := [each for each in offsets if each < start])
        }
        self._freed = deque(key for key in self._freed if key in self._passed)
