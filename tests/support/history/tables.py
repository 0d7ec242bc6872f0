"""Record the operations on a table and its locks, and check linearizability and mutual exclusion.

The revisions of a table name the order of its writes, so the check needs no search. Each write has
the place of its revision. Each read takes the earliest place that explains its result, after all
operations that had ended when it began. An earlier place never rules out another operation.
"""

import heapq
import math
import random
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from quorumlog.coordination.locks import AsyncHeldLock
from quorumlog.coordination.models import Change, Entry
from quorumlog.coordination.table import AsyncTable
from quorumlog.coordination.transactions import AsyncTransaction
from quorumlog.errors import Closed, ComparisonFailed, OutcomeUnknown, QuorumlogError

REGISTERS: Final = "register "
"""The prefix of the keys whose operations are recorded."""

_KEYS: Final = tuple(REGISTERS + name for name in "abc")


class Contradiction(AssertionError):
    """No correct table or lock could have given these results."""


@dataclass(slots=True, eq=False)
class TableOperation:
    """A read, or a write with conditions. A refused write is a read of its conditions."""

    client: str
    start_s: float
    end_s: float = math.inf
    """Infinite if the outcome is unknown."""
    revisions: dict[str, int] = field(default_factory=dict)
    """The revisions that it has read, or requires. 0: the key does not exist."""
    values: dict[str, bytes] = field(default_factory=dict)
    """The values that it has read."""
    writes: dict[str, bytes | None] = field(default_factory=dict)
    """No other operation writes these values. None deletes the key."""
    revision: int = 0
    """That of the write, if it is known."""


class RegisterClient:
    """Reads and writes a few keys at random, and adds each operation to ``operations``."""

    def __init__(
        self,
        name: str,
        rng: random.Random,
        now_s: Callable[[], float],
        operations: list[TableOperation],
    ) -> None:
        self._name = name
        self._rng = rng
        self._now_s = now_s
        self._operations = operations
        self._known = dict.fromkeys(_KEYS, 0)
        self._count = 0

    async def read(self, table: AsyncTable[bytes]) -> None:
        """Raises the errors of the read."""
        operation = TableOperation(self._name, self._now_s())
        keys = self._rng.sample(_KEYS, self._rng.choice((1, 1, 2, 3)))
        entries: Iterable[Entry[bytes] | None]
        if len(keys) == 1:
            entries = [await table.get(keys[0])]
        elif len(keys) == len(_KEYS):
            entries = await table.list(REGISTERS)
        else:
            entries = (await table.get_many(keys)).values()
        operation.revisions = dict.fromkeys(keys, 0)
        for entry in filter(None, entries):
            operation.revisions[entry.key] = entry.revision
            operation.values[entry.key] = entry.value
        operation.end_s = self._now_s()
        self._known |= operation.revisions
        self._operations.append(operation)

    async def write(self, table: AsyncTable[bytes]) -> None:
        """Put, delete, or compare and swap, one key or two."""
        rng, transaction = self._rng, table.transaction()
        operation = TableOperation(self._name, self._now_s())
        for key in rng.sample(_KEYS, rng.choice((0, 0, 1, 1, 2))):
            operation.revisions[key] = rng.choice((0, self._known[key], self._known[key]))
            transaction.if_revision(key, operation.revisions[key])
        for key in rng.sample(_KEYS, rng.choice((1, 1, 2))):
            self._count += 1
            value = None if rng.random() < 0.3 else f"{self._name} {self._count}".encode()
            operation.writes[key] = value
            transaction.delete(key) if value is None else transaction.put(key, value)
        self._operations.append(operation)
        try:
            revision, failed = await _revision_of(transaction), ()
        except ComparisonFailed as error:
            revision, failed = 0, error.failed
        except (OutcomeUnknown, Closed):
            return
        except QuorumlogError:
            self._operations.remove(operation)  # so that it explains no revision
            return
        operation.end_s, operation.revision = self._now_s(), revision
        if revision:
            self._known |= {key: revision if new else 0 for key, new in operation.writes.items()}
            return
        if not failed:
            if any(operation.writes.values()) or any(
                map(operation.revisions.get, operation.writes)
            ):
                raise Contradiction(f"{operation} is committed without a revision")
            operation.revisions |= dict.fromkeys(operation.writes, 0)
        operation.revisions |= {each.key: each.actual or 0 for each in failed}
        operation.writes = {}


async def _revision_of(transaction: AsyncTransaction[bytes]) -> int:
    """Commit, and once more if the outcome is unknown."""
    try:
        return (await transaction.commit()).revision
    except OutcomeUnknown:
        return (await transaction.commit()).revision


def check_table(operations: Sequence[TableOperation], changes: Iterable[Change[bytes]]) -> None:
    """Check that ``operations`` are linearizable, and explain ``changes``: all that were committed
    to their keys, in order.

    Raises:
        Contradiction
    """
    timeline = _Timeline(changes)
    places = _places_of_writes(operations, timeline)
    ended: list[tuple[float, int, int]] = []
    ordered = sorted(operations, key=lambda each: each.start_s)
    lowest, witness = 0, None
    for number, operation in enumerate(ordered):
        while ended and ended[0][0] < operation.start_s:
            _, place, earlier = heapq.heappop(ended)
            if place > lowest:
                lowest, witness = place, ordered[earlier]
        if not operation.writes:
            found = timeline.earliest_place(operation, lowest)
        elif operation in places:
            found = places[operation] if places[operation] > lowest else None
        else:
            continue
        if found is None:
            raise Contradiction(f"{operation} has no place after revision {lowest} of {witness}")
        heapq.heappush(ended, (operation.end_s, found, number))


class _Timeline:
    """The keys after each revision."""

    def __init__(self, changes: Iterable[Change[bytes]]) -> None:
        self.written: dict[int, dict[str, bytes | None]] = {}
        self._revisions: dict[str, list[int]] = {}
        for change in changes:
            self.written.setdefault(change.revision, {})[change.key] = change.value
            self._revisions.setdefault(change.key, []).append(change.revision)

    def _revision_of(self, key: str, place: int) -> int:
        revisions = self._revisions.get(key, [])
        count = bisect_right(revisions, place)
        exists = count and self.written[revisions[count - 1]][key] is not None
        return revisions[count - 1] if exists else 0

    def _fits(self, operation: TableOperation, place: int) -> bool:
        revisions = operation.revisions
        return all(self._revision_of(key, place) == revisions[key] for key in revisions) and all(
            self.written[revisions[key]][key] == value for key, value in operation.values.items()
        )

    def earliest_place(self, read: TableOperation, lowest: int) -> int | None:
        if self._fits(read, lowest):
            return lowest
        of_keys = (self._revisions.get(key, []) for key in read.revisions)
        later = heapq.merge(*(each[bisect_right(each, lowest) :] for each in of_keys))
        return next((place for place in later if self._fits(read, place)), None)

    def explains(self, write: TableOperation, revision: int) -> bool:
        effects = {
            key: value
            for key, value in write.writes.items()
            if value is not None or self._revision_of(key, revision - 1)
        }
        return effects == self.written.get(revision) and self._fits(write, revision - 1)


def _places_of_writes(
    operations: Sequence[TableOperation], timeline: _Timeline
) -> dict[TableOperation, int]:
    """Find the write of each revision. Unanswered deletions cannot be told apart, so they get no
    place."""
    places = {each: each.revision for each in operations if each.revision}
    for write, revision in places.items():
        if not timeline.explains(write, revision):
            raise Contradiction(f"{write} does not fit {timeline.written.get(revision)}")
    answered = set(places.values())
    if len(answered) < len(places):
        raise Contradiction("two writes have the same revision")
    unknown = [each for each in operations if each.end_s == math.inf]
    for revision, written in timeline.written.items():
        if revision in answered:
            continue
        found = next((each for each in unknown if timeline.explains(each, revision)), None)
        if found is None or found in places:
            raise Contradiction(f"no operation explains revision {revision}: {written}")
        if any(written.values()):
            places.setdefault(found, revision)
    return places


class Exclusion:
    """The holders of one lock. A holder that is not valid never becomes valid again, so it is
    enough to compare them whenever there is a new one."""

    def __init__(self, name: str) -> None:
        self.count = 0
        self._name = name
        self._holders: list[tuple[AsyncHeldLock, float]] = []
        self._newest_token = 0
        self._newest_exclusive_token = 0

    def after_restore(self) -> "Exclusion":
        """Return the lock in a restored cluster: it has no holders, and its tokens go on."""
        restored = Exclusion(self._name)
        restored._newest_token = restored._newest_exclusive_token = self._newest_token
        return restored

    def acquired(self, held: AsyncHeldLock, permits: float) -> None:
        """Note a holder that tolerates ``permits`` holders. Raises Contradiction."""
        if not held.is_valid:
            return
        self.count += 1
        self._holders = [each for each in self._holders if each[0].is_valid] + [(held, permits)]
        if len(self._holders) > min(limit for _, limit in self._holders):
            tokens = [each.token for each, _ in self._holders]
            raise Contradiction(f"lock {self._name!r} has the valid holders {tokens} at once")
        before = self._newest_token if permits == 1 else self._newest_exclusive_token
        if held.token <= before:
            raise Contradiction(f"lock {self._name!r} has token {held.token} after {before}")
        self._newest_token = max(self._newest_token, held.token)
        if permits == 1:
            self._newest_exclusive_token = held.token


def check_fenced(what: str, values: Iterable[bytes | None]) -> None:
    """Check that no value follows one with a newer token. Each begins with its token."""
    tokens = [int(value.split()[0]) for value in values if value is not None]
    if tokens != sorted(tokens):
        raise Contradiction(f"{what} has accepted an older token after a newer one: {tokens}")
