"""The committed rows of a table in true time, and the checks of each new one.

The rules of leases and locks are written here a second time, without the code of the product.
"""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import takewhile
from typing import Final

from quorumlog._shared.tables._pb import stored_pb2 as stored
from quorumlog._shared.tables.commands import TOKENS_PER_TABLE
from quorumlog._shared.tables.rows import FENCE, LEASE, OWN, PARTS, StoredRow, decode_rows
from quorumlog._shared.tables.state import TableState
from quorumlog.coordination.leases import AsyncLease
from quorumlog.coordination.models import Change, Entry
from quorumlog.log.format.batch import Batch
from sim.history import GroupHistory, Violation

EXPIRING: Final = "expiring "
"""The values of these keys begin with their time to live in milliseconds."""

OWNER: Final = "owner"
"""This key is written with ``if_held``. Its values begin with the token."""


@dataclass(frozen=True, slots=True)
class _Lease:
    lock: str
    max_holders: int
    ttl_s: float
    renewed_s: float


class Ledger:
    """Listens to the history of a table's group. Its methods raise Violation."""

    def __init__(self, name: str, history: GroupHistory, now_s: Callable[[], float]) -> None:
        self.name = name
        self.history = history
        self.rows: list[StoredRow] = []
        """By offset, unless a restore has skipped offsets."""
        self.changes: list[Change[bytes]] = []
        """Those of the programs' keys."""
        self.expirations = 0
        self._now_s = now_s
        self._first_token = history.group * TOKENS_PER_TABLE
        self._appended_s: dict[tuple[int, int], float] = {}
        self._live: dict[bytes, tuple[StoredRow, float]] = {}
        """The row of each key that exists, and when it was appended."""
        self._leases: dict[int, _Lease] = {}
        """By token, the oldest first."""
        self._clients: dict[int, AsyncLease] = {}
        history.on_append, history.on_commit = self._appended, self._committed

    # -- rows of a restored table --------------------------------------------------------------

    def take_over(self) -> None:
        """Begin with the rows that the history has already. Their times are not known."""
        for batch in self.history.committed:
            for found in decode_rows(batch, 0):
                self.rows.append(found)
                if not found.key.startswith(OWN):
                    self.changes.append(_change_of(found))
                self._keep(found, -math.inf)
        for found, _ in sorted(self._live.values(), key=lambda each: each[0].row.created_revision):
            self._restored(found)

    def _restored(self, found: StoredRow) -> None:
        """Is called with each row that exists after a restore, the oldest first."""
        if found.key.startswith(LEASE):
            token = self._first_token + int(found.key[len(LEASE) :])
            self._leases[token] = _lease_of(found, -math.inf)

    # -- new rows ------------------------------------------------------------------------------

    def _appended(self, batch: Batch) -> None:
        self._appended_s.setdefault((batch.header.index, batch.header.term), self._now_s())

    def _committed(self, batch: Batch) -> None:
        appended_s = self._appended_s.get((batch.header.index, batch.header.term), self._now_s())
        for found in decode_rows(batch, 0):
            self.rows.append(found)
            if found.key.startswith(LEASE):
                self._lease_changed(found, appended_s)
            elif not found.key.startswith(OWN):
                self._key_changed(found, appended_s)
            self._keep(found, appended_s)

    def _keep(self, found: StoredRow, appended_s: float) -> None:
        if found.row.value is None:
            self._live.pop(found.key, None)
        else:
            self._live[found.key] = found, appended_s

    def _key_changed(self, found: StoredRow, appended_s: float) -> None:
        key, row = found.key.decode(), found.row
        self.changes.append(_change_of(found))
        if row.lease and self._first_token + row.lease not in self._leases:
            raise Violation(f"{self.name}: {found} belongs to a lease that has ended")
        if key == OWNER and row.value and not self._holds(int(row.value.split()[0])):
            raise Violation(f"{self.name}: {found} was written without its lock")
        if found.expired:
            before, written_s = self._live[found.key]
            if before.row.lease:
                lease = self._leases[self._first_token + before.row.lease]
                self._check_age(found, appended_s - lease.renewed_s, lease.ttl_s)
            elif key.startswith(EXPIRING):
                ttl_s = int(before.row.value.split()[0]) / 1000
                self._check_age(found, appended_s - written_s, ttl_s)
            else:
                raise Violation(f"{self.name}: {before} has expired without a time to live")

    def _lease_changed(self, found: StoredRow, appended_s: float) -> None:
        number = int(found.key[len(LEASE) :])
        token = self._first_token + number
        if found.row.value is not None:
            if token not in self._leases and number != found.row.revision:
                raise Violation(f"{self.name}: lease {token} is renewed after its end")
            self._leases[token] = _lease_of(found, appended_s)
            return
        lease = self._leases.pop(token)
        if found.expired:
            self._check_age(found, appended_s - lease.renewed_s, lease.ttl_s)
        if token in self._clients and self._clients.pop(token).is_valid:
            raise Violation(f"{self.name}: lease {token} has ended, but is valid for its client")
        if keys := [key for key, (each, _) in self._live.items() if each.row.lease == number]:
            raise Violation(f"{self.name}: lease {token} has ended without its keys {keys}")

    def _check_age(self, found: StoredRow, age_s: float, ttl_s: float) -> None:
        self.expirations += 1
        if age_s < ttl_s:
            raise Violation(f"{self.name}: {found.key!r} expires after {age_s:.4f} of {ttl_s} s")

    def _holds(self, token: int) -> bool:
        """Whether the lease exists, and it and all earlier ones of its lock tolerate each other."""
        if token not in self._leases:
            return False
        lock = self._leases[token].lock
        queue = [each for at, each in self._leases.items() if each.lock == lock and at <= token]
        return not lock or all(not 0 < each.max_holders < len(queue) for each in queue)

    # -- what clients are told -----------------------------------------------------------------

    def check_lease(self, lease: AsyncLease, drift: float) -> None:
        """Check that a valid lease is committed, has overtaken no other one, and counts from a
        committed renewal. ``drift`` is that of the client's clock."""
        if not lease.is_valid:
            return
        if not self._holds(lease.id):
            raise Violation(f"{self.name}: {lease.id} is held, but the leases are {self._leases}")
        self._clients[lease.id] = lease
        renewed_s = self._now_s() - (lease.ttl_s - lease.remaining_s) / (1 + drift)
        if renewed_s > self._leases[lease.id].renewed_s + 1e-6:
            raise Violation(f"{self.name}: the last renewal of {lease.id} is not committed")

    def check_listing(self, entries: Iterable[Entry[bytes]], revision: int) -> None:
        """Check that ``entries`` are all keys at a committed revision."""
        newest = {each.key: each for each in self.changes if each.revision <= revision}
        expected = [
            (key, each.value, each.revision)
            for key, each in sorted(newest.items())
            if not each.is_deleted
        ]
        found = [(each.key, each.value, each.revision) for each in entries]
        if revision > len(self.rows) or found != expected:
            raise Violation(
                f"{self.name} has {len(self.rows)} committed rows, and lists {found} instead of "
                f"{expected} at revision {revision}"
            )

    def check_entry(self, entry: Entry[bytes]) -> None:
        """Check that ``entry`` was committed."""
        wanted = entry.key, entry.value, entry.revision
        if not any((each.key, each.value, each.revision) == wanted for each in self.changes):
            raise Violation(f"{self.name}: {entry} is not committed")

    def check_watched(self, found: list[Change[bytes]], prefix: str, start: int, end: int) -> None:
        """Check that ``found`` are all changes with the revisions from ``start`` to ``end``."""
        expected = [
            each
            for each in self.changes
            if start <= each.revision < end and each.key.startswith(prefix)
        ]
        if found != expected or not start <= end <= len(self.rows) + 1:
            raise Violation(
                f"{self.name}: a watch from {start} to {end} has {found} instead of {expected}"
            )

    def may_lack(self, offset: int) -> bool:
        """Whether compaction may have removed a row from ``offset`` on."""
        state = self.history.compaction
        rows = self.rows[offset : state.compacted_to]
        return len({each.key for each in rows}) < len(rows) or any(
            each.row.value is None and each.row.offset < state.tombstones_before for each in rows
        )

    # -- the end -------------------------------------------------------------------------------

    @property
    def expiring(self) -> list[bytes]:
        """The leases, and the keys with a time to live or a lease."""
        return [
            key
            for key, (each, _) in self._live.items()
            if (each.row.expires_at_ms or each.row.lease) and not key.startswith(FENCE)
        ]

    @property
    def has_pending_parts(self) -> bool:
        return any(key.startswith(PARTS) for key in self._live)

    def check_state(self, node: str, state: TableState) -> None:
        """Check that ``state`` is the result of the rows before its end, without compaction."""
        replayed = TableState()
        for each in takewhile(lambda found: found.row.offset < state.end, self.rows):
            replayed.set(each.key, each.row)
        for name, part in _PARTS_OF_STATE.items():
            if part(state) != part(replayed):
                raise Violation(
                    f"{node}: table {self.name} has the {name} {part(state)} instead of "
                    f"{part(replayed)}"
                )


def _change_of(found: StoredRow) -> Change[bytes]:
    key, row = found.key.decode(), found.row
    return Change(
        key, row.value, row.revision, found.timestamp_ms, row.value is None, found.expired
    )


def _lease_of(found: StoredRow, renewed_s: float) -> _Lease:
    lease = stored.Lease.FromString(found.row.value or b"")
    return _Lease(lease.lock, lease.max_holders, lease.ttl_ms / 1000, renewed_s)


_PARTS_OF_STATE: Final[dict[str, Callable[[TableState], object]]] = {
    "rows": lambda state: state.rows,
    "keys": lambda state: state.keys.page(b"", b"", 1 << 30),
    "size": lambda state: state.size_bytes,
    "leases": lambda state: (state.leases, state.lease_keys),
    "queues": lambda state: state.queues,
    "transactions": lambda state: state.parts,
    "deadline": TableState.next_deadline,
}
