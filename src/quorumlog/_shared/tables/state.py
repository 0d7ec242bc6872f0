"""The state of a table: its newest rows, and what is derived from them. It does no I/O."""

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any, Final, TypeVar

from google.protobuf.message import DecodeError, Message

from quorumlog._shared.tables._pb import stored_pb2 as stored
from quorumlog._shared.tables.containers import Recent, SortedKeys, SortedSet
from quorumlog._shared.tables.lock_queue import LockQueue
from quorumlog._shared.tables.rows import LEASE, OWN, PARTS, RESTORED, Row, number_in
from quorumlog.errors import ProtocolError

M = TypeVar("M", bound=Message)

_ROW_BYTES: Final = 300
"""About the memory that a row takes beside its key and value."""

REMEMBERED_REQUESTS: Final = 250_000
REMEMBERED_DELETIONS: Final = 50_000
"""The history of a deleted key is found as long as it is among these."""


_Fields = tuple[Any, ...]
"""A row as a plain tuple. The garbage collector ceases to visit those, but never a named one. With
250,000 named tuples, a full collection would stop the node for an election timeout."""

_row_of: Final = partial(tuple.__new__, Row)


class Rows(Mapping[bytes, Row]):
    """A view of the rows of a table, by their keys."""

    def __init__(self, fields: Mapping[bytes, _Fields]) -> None:
        self._fields = fields

    def get(self, key: bytes) -> Row | None:  # type: ignore[override]
        fields = self._fields.get(key)
        return None if fields is None else _row_of(fields)

    def __getitem__(self, key: bytes) -> Row:
        return _row_of(self._fields[key])

    def __contains__(self, key: object) -> bool:
        return key in self._fields

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._fields)

    def __len__(self) -> int:
        return len(self._fields)


class TableState:
    """A function of the newest row of each key. So a compacted log gives the same state as the
    whole log, and setting the previous row of a key undoes a change.

    Leases and transactions are known by the revision that created them.
    """

    def __init__(self) -> None:
        self._fields: dict[bytes, _Fields] = {}
        self.rows = Rows(self._fields)
        """Without tombstones."""
        self.end = 0
        """The offset after the last row. No revision is greater."""
        self.skipped = range(0)
        """The offsets that the last restore has skipped. Its end is the revision of the restore."""
        self.size_bytes = 0
        self.keys = SortedKeys()
        """Those of programs."""
        self.requests: Recent[int] = Recent(REMEMBERED_REQUESTS)
        """The revision of each command, by its request id."""
        self.leases: dict[int, stored.Lease] = {}
        self.lease_keys: dict[int, set[bytes]] = {}
        self.queues: dict[str, LockQueue] = {}
        self.locks = SortedKeys()
        """The names of ``queues``."""
        self.changed_leases: dict[str, list[int]] = {}
        """By lock: the leases that have begun, ended or got a value. The owner clears this."""
        self.parts: dict[int, stored.Parts] = {}
        self._deleted: Recent[_Fields] = Recent(REMEMBERED_DELETIONS)
        self._deadlines: SortedSet[tuple[int, bytes]] = SortedSet()

    def newest(self, key: bytes) -> Row | None:
        """The newest row of ``key``, which may be a recent tombstone."""
        fields = self._fields.get(key) or self._deleted.get(key)
        return None if fields is None else _row_of(fields)

    def next_deadline(self) -> tuple[int, bytes] | None:
        """The earliest time at which a row expires, and its key."""
        return self._deadlines.first()

    def deadline_after(self, deadline: tuple[int, bytes]) -> tuple[int, bytes] | None:
        """As :meth:`next_deadline`, among the rows that follow this time and key."""
        expires_at_ms, key = deadline
        return self._deadlines.first_from((expires_at_ms, key + b"\0"))

    def set(self, key: bytes, row: Row | None) -> None:
        """Make ``row`` the newest one of ``key``. None: the key never had one.

        Raises:
            ProtocolError: the row is not one that a table writes. Nothing was changed.
        """
        before = self.rows.get(key)
        after = None if row is None or row.value is None else row
        if key.startswith(OWN):
            self._set_own(key, before, after)
        else:
            self._set_key(key, before, row)
        if before is not None:
            self.size_bytes -= size_of(key, before.value)
            if before.expires_at_ms:
                self._deadlines.remove((before.expires_at_ms, key))
        if after is None:
            self._fields.pop(key, None)
        else:
            self._fields[key] = after[:]
            self.size_bytes += size_of(key, after.value)
            if after.expires_at_ms:
                self._deadlines.add((after.expires_at_ms, key))

    def _set_key(self, key: bytes, before: Row | None, row: Row | None) -> None:
        if before is not None and before.lease:
            attached = self.lease_keys[before.lease]
            attached.remove(key)
            if not attached:
                del self.lease_keys[before.lease]
        if row is not None and row.value is not None:
            if before is None:
                self.keys.add(key)
            if row.lease:
                self.lease_keys.setdefault(row.lease, set()).add(key)
            return
        if before is not None:
            self.keys.remove(key)
        if row is None:
            self._deleted.discard(key)
        else:
            self._deleted.add(key, row[:])

    def _set_own(self, key: bytes, before: Row | None, after: Row | None) -> None:
        value = None if after is None else after.value
        if value == (None if before is None else before.value):
            return  # as in a renewal
        if key.startswith(LEASE):
            lease = None if value is None else _parse(stored.Lease, value)
            self._set_lease(number_in(key[len(LEASE) :]), lease)
        elif key.startswith(PARTS):
            revision = number_in(key[len(PARTS) :])
            if value is None:
                self.parts.pop(revision, None)
            else:
                self.parts[revision] = _parse(stored.Parts, value)
        elif key == RESTORED and after is not None:
            self.skipped = range(after.offset + 1, number_in(value or b""))

    # -- locks ---------------------------------------------------------------------------------

    def _set_lease(self, number: int, lease: stored.Lease | None) -> None:
        before = self.leases.pop(number, None)
        if before is not None and before.lock:
            queue = self.queues[before.lock]
            queue.remove(number, before.max_holders)
            if not queue.leases:
                del self.queues[before.lock]
                self.locks.remove(before.lock.encode())
            self.changed_leases.setdefault(before.lock, []).append(number)
        if lease is not None:
            self.leases[number] = lease
            if lease.lock:
                if lease.lock not in self.queues:
                    self.queues[lease.lock] = LockQueue()
                    self.locks.add(lease.lock.encode())
                self.queues[lease.lock].add(number, lease.max_holders)
                self.changed_leases.setdefault(lease.lock, []).append(number)

    def queue(self, lock: str) -> LockQueue:
        return self.queues.get(lock) or LockQueue()

    def usable_lease(self, number: int) -> stored.Lease | None:
        """The lease, unless it has ended or is from before a restore. Such a lease only waits for
        its expiry: its holder may have lost it in the history that the backup lacks."""
        return self.leases.get(number) if number > self.skipped.stop else None

    def is_holder(self, number: int) -> bool:
        """Whether the lease is usable, and holds its lock if it has one."""
        lease = self.usable_lease(number)
        return lease is not None and (not lease.lock or self.queue(lease.lock).is_holder(number))


def size_of(key: bytes, value: bytes | None) -> int:
    """About the memory that a row takes, in bytes."""
    return 0 if value is None else _ROW_BYTES + len(key) + len(value)


def _parse(kind: type[M], value: bytes) -> M:
    try:
        return kind.FromString(value)
    except DecodeError as error:
        raise ProtocolError(f"a record of a table cannot be decoded: {error}") from error
