"""Finds the newest state of all logs that a cluster could have had. It does no I/O.

A batch can *refer* to another log: it exists only because that log had reached a certain offset.
A cut is consistent if no batch before it refers to anything after it. The union of two consistent
cuts is consistent, so there is a newest one. It is found by removing batches until no reference
dangles (rollback propagation, Elnozahy et al. 2002).

Some batches cannot be removed. What they refer to is kept too. If one of them dangles, removing
later ones would not help, so the references between these two logs are left to the repair.

Each reference is looked at a constant number of times.
"""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import field
from typing import Final, NamedTuple

from quorumlog._dataclasses import dataclass

UNKNOWN: Final = -1
"""The group of all partitions that the metadata does not have yet."""


class Place(NamedTuple):
    """The place before a batch."""

    index: int  # type: ignore[assignment]  # hides the method of tuples
    offset: int


class Reference(NamedTuple):
    """The batch after ``place`` needs the log of ``group`` to end at ``end`` or later."""

    place: Place
    group: int
    end: int


@dataclass(slots=True)
class Outline:
    """What the cut needs to know of one log.

    Attributes:
        end: where the log ends. :func:`cut` moves it back.
        trusted_end: the records from this offset on may not be those that were committed.
        fixed_index, fixed_offset: the batches through this index, and the records before this
            offset, cannot be removed.
        wanted: the log should end at the first of these places that is possible.
        references: in the order of the log.
    """

    end: Place
    trusted_end: int
    fixed_index: int = 0
    fixed_offset: int = 0
    wanted: list[Place] = field(default_factory=list)
    references: list[Reference] = field(default_factory=list)

    def can_end_at(self, place: Place) -> bool:
        return place.index > self.fixed_index and place.offset >= self.fixed_offset

    @property
    def usable_end(self) -> int:
        return min(self.end.offset, self.trusted_end)


def cut(logs: Mapping[int, Outline]) -> None:
    """Move the end of each log back as far as necessary. References to groups that are neither in
    ``logs`` nor ``UNKNOWN`` are ignored."""
    logs = {**logs, UNKNOWN: Outline(Place(0, -1), -1, fixed_offset=-1)}
    _fix_needed(logs)
    referrers: dict[int, list[tuple[int, list[Reference]]]] = defaultdict(list)
    for group, log in logs.items():
        for target, references in _removable(log, logs).items():
            referrers[target].append((group, references))
        log.end = min([log.end, *filter(log.can_end_at, log.wanted)])
    shortened = dict.fromkeys(logs)
    while shortened:
        target, _ = shortened.popitem()
        for group, references in referrers[target]:
            while references and references[-1].end > logs[target].usable_end:
                if (place := references.pop().place) < logs[group].end:
                    logs[group].end, shortened[group] = place, None


def _fix_needed(logs: Mapping[int, Outline]) -> None:
    """Keep the records to which a batch refers that cannot be removed."""
    done = dict.fromkeys(logs, 0)
    changed = dict.fromkeys(logs)
    while changed:
        group, _ = changed.popitem()
        log = logs[group]
        while done[group] < len(log.references):
            place, target, end = log.references[done[group]]
            if log.can_end_at(place):
                break
            done[group] += 1
            if target in logs:
                needed = min(end, logs[target].end.offset)
                if needed > logs[target].fixed_offset:
                    logs[target].fixed_offset, changed[target] = needed, None


def _removable(log: Outline, logs: Mapping[int, Outline]) -> dict[int, list[Reference]]:
    """For each group, the references that are the first to need their end."""
    found: dict[int, list[Reference]] = defaultdict(list)
    dangling: set[int] = set()
    for reference in log.references:
        place, target, end = reference
        if target not in logs or target in dangling:
            continue
        if not log.can_end_at(place):
            if end > logs[target].end.offset:
                dangling.add(target)
        elif end > (found[target][-1].end if found[target] else logs[target].fixed_offset):
            found[target].append(reference)
    return found
