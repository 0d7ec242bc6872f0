"""Decides what a command does: checks its conditions, and writes its rows. It does no I/O.

Each command is checked completely before its first row is written. So one that raises an error has
changed nothing.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from quorumlog._shared.tables._pb import stored_pb2 as stored
from quorumlog._shared.tables.changes import Changes
from quorumlog._shared.tables.clock import TICK_MS, deadline_ms
from quorumlog._shared.tables.rows import (
    DELIVERED,
    FENCE,
    LEASE,
    OWN,
    PARTS,
    TIME,
    WAIT,
    Row,
    number_in,
    numbered,
)
from quorumlog._shared.tables.state import TableState, size_of
from quorumlog.errors import (
    InvalidArgument,
    LeaseEnded,
    LockLost,
    Overloaded,
    StaleFencingToken,
    TableFull,
)
from quorumlog.protocol import table_limits as limits
from quorumlog.protocol._pb import table_pb2 as pb

TOKENS_PER_TABLE: Final = 10**13
"""The tokens of a table begin at this number times its Raft group. At 10,000 records per second,
it takes 30 years to use them up."""

FENCE_TTL_MS: Final = 86_400_000
"""A deleted key remembers its fencing token for this time."""


class Commands:
    """The commands of one table.

    Clients know a lease by its token: the revision that created it, plus ``first_token``.
    """

    def __init__(self, name: str, group: int) -> None:
        self._name = name
        self.first_token = group * TOKENS_PER_TABLE

    def execute(self, changes: Changes, command: pb.Command) -> pb.Result:
        """Carry out a command that ``limits.check_command`` has accepted.

        Raises:
            StaleFencingToken, LeaseEnded, LockLost, TableFull, Overloaded, InvalidArgument
        """
        kind = command.WhichOneof("kind")
        revision = changes.state.requests.get(command.request_id)
        if revision is None:
            # A repeated renewal does no harm, and the ids of renewals would displace the others.
            changes.begin(b"" if kind == "renew" else command.request_id)
            if kind == "transaction":
                if failed := self._transact(changes, command.transaction):
                    return pb.Result(failed=failed)
            elif kind == "grant":
                self._grant(changes, command.grant)
            elif kind == "renew":
                self._renew(changes, command.renew)
            elif kind == "revoke":
                _end_lease(changes, command.revoke - self.first_token)
            elif kind == "announce":
                self._announce(changes, command.announce)
            revision = changes.written_revision
        if kind == "grant" and revision:
            is_holder = bool(command.grant.lock) and changes.state.is_holder(revision)
            lease = self.first_token + revision
            return pb.Result(revision=revision, lease=lease, is_holder=is_holder)
        return pb.Result(revision=revision)

    # -- transactions --------------------------------------------------------------------------

    def _transact(self, changes: Changes, transaction: pb.Transaction) -> list[pb.FailedComparison]:
        state, token, writes = changes.state, transaction.fencing_token, transaction.changes[:]
        for held in transaction.held[:]:
            if not state.is_holder(held - self.first_token):
                raise LockLost(held)
        if token:
            for change in writes:
                newest = _fencing_token(state, change.key.encode())
                if token < newest:
                    raise StaleFencingToken(token, newest, f"key {change.key!r}")
        if failed := _failed(state, transaction.comparisons[:]):
            return failed
        self._check_leases(state, writes)
        self._check_room(state, transaction)
        for change in writes:
            lease = change.lease and change.lease - self.first_token
            _change(changes, change, lease, token)
        write_parts(changes, transaction.parts)
        return []

    def _check_leases(self, state: TableState, writes: Sequence[pb.Change]) -> None:
        leased = [change for change in writes if change.lease]
        if not leased:
            return
        added: Counter[int] = Counter()
        for change in leased:
            number = self._existing(state, change.lease)
            attached = state.lease_keys.get(number, ())
            added[number] += change.key.encode() not in attached
            if len(attached) + added[number] > limits.MAX_LEASE_KEYS:
                raise InvalidArgument(
                    f"a lease can have at most {limits.MAX_LEASE_KEYS} keys: use several leases"
                )

    def _check_room(self, state: TableState, transaction: pb.Transaction) -> None:
        if transaction.parts and len(state.parts) >= limits.MAX_PENDING_TRANSACTIONS:
            raise Overloaded(
                f"{len(state.parts)} transactions of table {self._name!r} are waiting for other "
                "partitions, which is the limit: check that those partitions are available"
            )
        if state.size_bytes > limits.MAX_TABLE_BYTES and (
            transaction.parts or _growth(state, transaction) > 0
        ):
            raise TableFull(self._name, limits.MAX_TABLE_BYTES)

    # -- leases --------------------------------------------------------------------------------

    def _grant(self, changes: Changes, grant: pb.Grant) -> None:
        state, queue = changes.state, changes.state.queue(grant.lock)
        max_holders = grant.max_holders if grant.HasField("max_holders") else 1
        if grant.only_if_free and not queue.is_free(max_holders):
            return
        if len(queue.leases) >= limits.MAX_LOCK_QUEUE:
            raise Overloaded(
                f"{limits.MAX_LOCK_QUEUE} leases hold or wait for lock {grant.lock!r}, which is "
                "the limit: try again later"
            )
        if state.size_bytes > limits.MAX_TABLE_BYTES:
            raise TableFull(self._name, limits.MAX_TABLE_BYTES)
        if self.first_token + changes.revision > limits.MAX_TOKEN:
            raise InvalidArgument(
                f"table {self._name!r} cannot have leases, because its tokens would exceed 2^63 - "
                f"1. The limit is {limits.MAX_TOKEN // TOKENS_PER_TABLE} partitions created in "
                "total: use a table that was created earlier"
            )
        lease = stored.Lease(
            ttl_ms=grant.ttl_ms,
            lock=grant.lock,
            max_holders=max_holders,
            value=grant.value,
            value_revision=changes.revision,
        )
        _write_lease(changes, changes.revision, lease)

    def _renew(self, changes: Changes, token: int) -> None:
        number = self._existing(changes.state, token)
        _write_lease(changes, number, changes.state.leases[number])
        changes.renewals += 1

    def _announce(self, changes: Changes, announce: pb.Announce) -> None:
        number = announce.lease - self.first_token
        if not changes.state.is_holder(number):
            raise LockLost(announce.lease)
        lease = stored.Lease()
        lease.CopyFrom(changes.state.leases[number])
        lease.value, lease.value_revision = announce.value, changes.revision
        _write_lease(changes, number, lease)

    def _existing(self, state: TableState, token: int) -> int:
        if state.usable_lease(token - self.first_token) is None:
            raise LeaseEnded(token)
        return token - self.first_token


def write_parts(changes: Changes, parts: Sequence[pb.Part]) -> None:
    """Let the present command also take effect in other partitions, which are resolved."""
    if parts:
        changes.write(
            numbered(PARTS, changes.revision), stored.Parts(parts=parts).SerializeToString()
        )
        changes.transactions.append(changes.revision)


def deliver(changes: Changes, source: int, revision: int, part: pb.Part) -> None:
    """Apply the part of another table's transaction, unless it was applied before.

    The transaction is committed, so no limit can refuse the part.
    """
    key = numbered(DELIVERED, source)
    delivered = changes.state.rows.get(key)
    if delivered is None or number_in(delivered.value or b"") < revision:
        changes.begin()
        for change in part.changes:
            _change(changes, change, 0, 0)
        changes.write(key, b"%d" % revision)


def forget_parts(changes: Changes, revisions: Iterable[int]) -> None:
    """Delete the records of transactions whose parts are all delivered."""
    changes.begin()
    for revision in revisions:
        changes.write(numbered(PARTS, revision), None)


def expire_next(changes: Changes) -> bool:
    """Delete the key or end the lease with the earliest deadline. False: none has passed."""
    deadline = changes.state.next_deadline()
    if deadline is None or deadline[0] > changes.now_ms:
        return False
    key = deadline[1]
    changes.begin()
    if key.startswith(LEASE):
        _end_lease(changes, number_in(key[len(LEASE) :]), expired=True)
    elif key.startswith(OWN):
        changes.write(key, None)
    else:
        _delete(changes, key, 0, expired=True)
    return True


def write_time(changes: Changes) -> None:
    changes.begin()
    changes.write(TIME, b"")


def keep_time(changes: Changes, until_ms: int) -> None:
    """Let the leader write the time until ``until_ms``, as it does before a deadline of a row."""
    row = changes.state.rows.get(WAIT)
    if until_ms > (0 if row is None else row.expires_at_ms):
        # A little longer, so that a busy table rarely writes this row.
        changes.write(WAIT, b"", expires_at_ms=until_ms + TICK_MS)


def _failed(state: TableState, comparisons: Sequence[pb.Comparison]) -> list[pb.FailedComparison]:
    failed = []
    for number, comparison in enumerate(comparisons):
        row = state.rows.get(comparison.key.encode())
        if not _is_met(comparison, row):
            failed.append(pb.FailedComparison(number=number, revision=row.revision if row else 0))
    return failed


def _is_met(comparison: pb.Comparison, row: Row | None) -> bool:
    match comparison.WhichOneof("expected"):
        case "revision":
            return comparison.revision == (0 if row is None else row.revision)
        case "present":
            return comparison.present == (row is not None)
        case _:
            return row is not None and row.value == comparison.value


def _growth(state: TableState, transaction: pb.Transaction) -> int:
    growth = 0
    for change in transaction.changes:
        key = change.key.encode()
        if (row := state.rows.get(key)) is not None:
            growth -= size_of(key, row.value)
        if change.HasField("value"):
            growth += size_of(key, change.value)
        elif row is None and transaction.fencing_token:
            growth += size_of(FENCE + key, b"")
    return growth


def _fencing_token(state: TableState, key: bytes) -> int:
    row = state.rows.get(key) or state.rows.get(FENCE + key)
    return 0 if row is None else row.fencing_token


def _change(changes: Changes, change: pb.Change, lease: int, token: int) -> None:
    key, rows = change.key.encode(), changes.state.rows
    if not change.HasField("value"):
        _delete(changes, key, token)
        return
    token = max(token, _fencing_token(changes.state, key))
    if token and FENCE + key in rows:
        changes.write(FENCE + key, None)
    expires_at_ms = change.ttl_ms and deadline_ms(changes.now_ms, change.ttl_ms)
    changes.write(key, change.value, lease=lease, expires_at_ms=expires_at_ms, fencing_token=token)


def _delete(changes: Changes, key: bytes, token: int, *, expired: bool = False) -> None:
    newest, exists = _fencing_token(changes.state, key), key in changes.state.rows
    if exists:
        changes.write(key, None, expired=expired)
    if token > newest or (exists and newest):
        # Otherwise a stale holder could create the key again.
        expires_at_ms = deadline_ms(changes.now_ms, FENCE_TTL_MS)
        changes.write(
            FENCE + key, b"", expires_at_ms=expires_at_ms, fencing_token=max(token, newest)
        )


def _write_lease(changes: Changes, number: int, lease: stored.Lease) -> None:
    expires_at_ms = deadline_ms(changes.now_ms, lease.ttl_ms)
    changes.write(numbered(LEASE, number), lease.SerializeToString(), expires_at_ms=expires_at_ms)


def _end_lease(changes: Changes, number: int, *, expired: bool = False) -> None:
    if numbered(LEASE, number) in changes.state.rows:
        for key in sorted(changes.state.lease_keys.get(number, ())):
            _delete(changes, key, 0, expired=expired)
        changes.write(numbered(LEASE, number), None, expired=expired)
