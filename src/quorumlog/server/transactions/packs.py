"""Keeps idle transactional ids that count upwards in little memory. This module does no I/O.

Flink takes a new id for each subtask and checkpoint, such as ``sink-3-1742``, and needs all of them
until they expire. A recovery repeats the commits of its checkpoint, and fails if an id is unknown.
It then initializes the following ids to abort their transactions, until one gets the epoch 0. So
no id may be forgotten early, and none that was never used may seem known.

A *pack* is one row with the entries of the ids that differ only in their last two digits. It loses
nothing, and each entry keeps its own expiry. A row of the id itself is newer than its entry in a
pack, and expires later. So a request never has to change a pack.

The value is JSON, compressed with zlib: a list of numbers for each of ``_COLUMNS``. Each number is
the difference to the previous one, which is small and often the same.
"""

import json
import zlib
from collections.abc import Iterator, Mapping, Set
from itertools import accumulate, pairwise
from typing import Any, Final, NamedTuple

from quorumlog._shared.tables.changes import Changes
from quorumlog._shared.tables.clock import deadline_ms
from quorumlog._shared.tables.state import TableState
from quorumlog.protocol.group_keys import decode
from quorumlog.protocol.transaction_keys import ABORTED, COMMITTED, EMPTY, IDLE, PACKED, Entry
from quorumlog.server.transactions import limits

_SUFFIXES: Final = [f"{number:02}" for number in range(100)]
_NUMBERS: Final = {suffix: number for number, suffix in enumerate(_SUFFIXES)}
_STATES: Final = (EMPTY, COMMITTED, ABORTED)
_COLUMNS: Final = (
    *("number", "expires_at_ms", "state", "producer_id", "previous_id", "epoch"),
    *("previous_epoch", "timeout_ms", "after_revision", "began_ms", "began_wall_ms"),
)

_FEWEST_IDS: Final = 10
"""Of a new pack. Fewer ids do not count upwards, and a pack would save little."""
_ROWS_PER_BATCH: Final = 200
_VISITS_PER_BATCH: Final = 300
"""These two keep a batch at some milliseconds of the event loop."""


class _Member(NamedTuple):
    entry: Entry
    expires_at_ms: int


def packed_entry(state: TableState, transactional_id: str, now_ms: int) -> Entry | None:
    """The entry of an id without a row of its own. ``now_ms`` is from the clock of the table."""
    stem, suffix = transactional_id[:-2], transactional_id[-2:]
    if suffix not in _NUMBERS:
        return None
    member = _members_of(state, stem, now_ms).get(_NUMBERS[suffix])
    return None if member is None else member.entry


def entries_in(key: bytes, value: bytes, producer_ids: Set[int]) -> Iterator[tuple[bytes, Entry]]:
    """The ids in this row of a pack that have one of ``producer_ids``, with their entries."""
    columns = _columns_in(value)
    if not producer_ids.isdisjoint(accumulate(columns["producer_id"])):
        for number, (entry, _) in _members_in(columns):
            if entry.producer_id in producer_ids:
                yield key.removeprefix(PACKED.encode()) + _SUFFIXES[number].encode(), entry


class Packer:
    """Goes through the idle ids during one leadership, the oldest first."""

    def __init__(self) -> None:
        self._visited = (0, b"")
        """The deadline and the key of the last row that it has looked at."""

    def is_due(self, state: TableState, now_ms: int) -> bool:
        """Whether :meth:`pack` has a row to look at. Only a large table needs packing."""
        if state.size_bytes <= limits.PACK_ABOVE_BYTES:
            return False
        following = state.deadline_after(self._visited)
        return following is not None and _idle_ms(following[0], now_ms) >= limits.PACK_AFTER_MS

    def pack(self, changes: Changes) -> None:
        """Move some ids into packs. If ``changes`` is undone, use a new packer."""
        state, now_ms = changes.state, changes.now_ms
        for _ in range(_VISITS_PER_BATCH):
            following = state.deadline_after(self._visited)
            if following is None or len(changes) >= _ROWS_PER_BATCH:
                return
            if not self.is_due(state, now_ms):
                return
            expires_at_ms, key = self._visited = following
            if key.startswith(IDLE.encode()):
                transactional_id = key.decode().removeprefix(IDLE)
                if transactional_id[-2:] in _NUMBERS:
                    # Later ids come along, so that a pack is written once and not for each id.
                    _pack(changes, transactional_id[:-2], _idle_ms(expires_at_ms, now_ms) // 2)


def _idle_ms(expires_at_ms: int, now_ms: int) -> int:
    return deadline_ms(now_ms, limits.ID_EXPIRY_MS) - expires_at_ms


def _pack(changes: Changes, stem: str, min_idle_ms: int) -> None:
    """Move the ids of ``stem`` that have been idle for ``min_idle_ms`` into their pack."""
    state, now_ms = changes.state, changes.now_ms
    moved: dict[int, _Member] = {}
    for number, suffix in enumerate(_SUFFIXES):
        row = state.rows.get((IDLE + stem + suffix).encode())
        if row is not None and _idle_ms(row.expires_at_ms, now_ms) >= min_idle_ms:
            entry = decode(Entry, row.value)
            if entry is not None and entry.state in _STATES:
                moved[number] = _Member(entry, row.expires_at_ms)
    members = _members_of(state, stem, now_ms) | moved
    if not moved or len(members) < _FEWEST_IDS:
        return
    changes.begin()
    expires_at_ms = max(member.expires_at_ms for member in members.values())
    changes.write((PACKED + stem).encode(), _encoded(members), expires_at_ms=expires_at_ms)
    for number in moved:
        changes.write((IDLE + stem + _SUFFIXES[number]).encode(), None)


def _encoded(members: Mapping[int, _Member]) -> bytes:
    rows = []
    for number, (entry, expires_at_ms) in sorted(members.items()):
        state = _STATES.index(entry.state)
        rows.append(
            entry._asdict() | {"number": number, "expires_at_ms": expires_at_ms, "state": state}
        )
    columns = {
        name: [b - a for a, b in pairwise([0, *(row[name] for row in rows)])] for name in _COLUMNS
    }
    return zlib.compress(json.dumps(columns, separators=(",", ":")).encode())


def _members_of(state: TableState, stem: str, now_ms: int) -> dict[int, _Member]:
    """The entries in the pack of ``stem`` that have not expired, by their last two digits."""
    row = state.rows.get((PACKED + stem).encode())
    if row is None or row.value is None:
        return {}
    members = _members_in(_columns_in(row.value))
    return {number: member for number, member in members if member.expires_at_ms > now_ms}


def _columns_in(value: bytes) -> dict[str, list[int]]:
    columns: dict[str, list[int]] = json.loads(zlib.decompress(value))
    return columns


def _members_in(columns: Mapping[str, list[int]]) -> Iterator[tuple[int, _Member]]:
    for values in zip(*(accumulate(columns[name]) for name in _COLUMNS), strict=True):
        fields: dict[str, Any] = dict(zip(_COLUMNS, values, strict=True))
        number, expires_at_ms = fields.pop("number"), fields.pop("expires_at_ms")
        fields["state"] = _STATES[fields["state"]]
        yield number, _Member(Entry(**fields, partitions=[], groups=[]), expires_at_ms)
