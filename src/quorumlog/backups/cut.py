"""Finds the newest state of all logs that a cluster could have had. It does no I/O.

A backup copies one log after the other, so the copies end at different times. A restore calls
:func:`cut` to choose an end for each log. Those ends together are a *cut*::

    orders         0  1  2  3  4 |                    copied first, ends at offset 5
    billing        position 3    |  position 8        copied later
                                 ^ the cut

Here the consumer group ``billing`` has committed position 8 in ``orders``, which the copy of that
topic does not reach. The reference *dangles*, so the cut is before that batch. In the code below, a
``group`` is always the number of a Raft group, which identifies a log.

A batch can *refer* to another log: it exists only because that log had reached a certain offset.
A cut is consistent if no batch before it refers to anything after it. The union of two consistent
cuts is consistent, so there is a newest one. It is found by removing batches until no reference
dangles (rollback propagation, Elnozahy et al. 2002).

Some batches are *fixed*: they cannot be removed, for example because compaction has already removed
the records that they replace. What they refer to is kept too. If one of them dangles, removing
later ones would not help. So ``repair.py``, the caller, mends the references between these two logs
by appending batches. ``history.py`` reads each log, and makes its :class:`Outline`.

Each reference is looked at a constant number of times.
"""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

UNKNOWN: Final = -1
"""The Raft group of all partitions that the restored metadata does not have yet. Its log is shorter
than any reference needs."""


class Place(NamedTuple):
    """The place before a batch: its index, and its first offset."""

    index: int  # type: ignore[assignment]  # hides the method of tuples
    offset: int


class Reference(NamedTuple):
    """A dependency on another log: the batch after ``place`` needs the log of ``group`` to end at
    the offset ``end`` or later.
    """

    place: Place
    group: int
    end: int


@dataclass(slots=True)
class Outline:
    """What the cut needs to know of one log.

    Attributes:
        end: where the log ends. :func:`cut` moves it back.
        trusted_end: the records from this offset on may not be those that were committed. They
            stay in the log, but a reference to them dangles.
        fixed_index, fixed_offset: the batches through this index, and the records before this
            offset, cannot be removed.
        wanted: the log should end at the earliest of these places that is possible, such as the
            time that the operator wants to restore.
        references: in the order of the log.
    """

    end: Place
    trusted_end: int
    fixed_index: int = 0
    fixed_offset: int = 0
    wanted: list[Place] = field(default_factory=list)
    references: list[Reference] = field(default_factory=list)

    def can_end_at(self, place: Place) -> bool:
        """Whether all batches after ``place`` may be removed."""
        return place.index > self.fixed_index and place.offset >= self.fixed_offset

    @property
    def usable_end(self) -> int:
        """A reference to a later offset than this dangles."""
        return min(self.end.offset, self.trusted_end)


def cut(logs: Mapping[int, Outline]) -> None:
    """Move the end of each log back as far as necessary. References to groups that are neither in
    ``logs`` nor ``UNKNOWN`` are ignored."""
    logs = {**logs, UNKNOWN: Outline(Place(0, -1), -1, fixed_offset=-1)}
    _fix_needed(logs)
    # For each log: the logs that refer to it, with those references in ascending order.
    referrers: dict[int, list[tuple[int, list[Reference]]]] = defaultdict(list)
    for group, log in logs.items():
        for target, references in _removable(log, logs).items():
            referrers[target].append((group, references))
        log.end = min([log.end, *filter(log.can_end_at, log.wanted)])
    # Shortening a log can make references to it dangle, so it is then looked at again. The dict is
    # a set with a fixed order.
    shortened = dict.fromkeys(logs)
    while shortened:
        target, _ = shortened.popitem()
        for group, references in referrers[target]:
            while references and references[-1].end > logs[target].usable_end:
                place = references.pop().place
                if place < logs[group].end:
                    logs[group].end = place
                    shortened[group] = None


def _fix_needed(logs: Mapping[int, Outline]) -> None:
    """Raise ``fixed_offset`` of each log to cover the records that a fixed batch refers to. That
    fixes more batches, whose references then count too.
    """
    done = dict.fromkeys(logs, 0)  # how many references of each log have been followed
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
                    logs[target].fixed_offset = needed
                    changed[target] = None


def _removable(log: Outline, logs: Mapping[int, Outline]) -> dict[int, list[Reference]]:
    """Return the references of ``log`` at which it may have to be cut, by the log that they need.

    A reference that needs no more than an earlier one is left out: if it dangles, so does the
    earlier one, and the cut is before both.
    """
    by_target: dict[int, list[Reference]] = defaultdict(list)
    dangling: set[int] = set()
    for reference in log.references:
        target = reference.group
        if target not in logs or target in dangling:
            continue
        if not log.can_end_at(reference.place):
            if reference.end > logs[target].end.offset:
                dangling.add(target)
            continue
        earlier = by_target[target]
        needed_so_far = earlier[-1].end if earlier else logs[target].fixed_offset
        if reference.end > needed_so_far:
            earlier.append(reference)
    return by_target
