"""The limits of tables, and the checks of a command that need no state."""

from collections.abc import Iterable, Sequence
from typing import Final

from quorumlog.errors import InvalidArgument, RecordTooLarge
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.types import MAX_CONFIGURED_RECORD_BYTES

MAX_KEY_BYTES: Final = 1024
"""Also of the name of a lock."""
MAX_VALUE_BYTES: Final = 1024 * 1024
MAX_LEASE_VALUE_BYTES: Final = 4096
MAX_REQUEST_ID_BYTES: Final = 64

MAX_OPERATIONS: Final = 1000
"""Of keys in a read, commands in a call, and comparisons or writes in a transaction."""
MAX_COMMAND_BYTES: Final = 2 * 1024 * 1024
"""With the records that the table adds, a command fits into one batch."""
MAX_RECORDS: Final = 100_000
"""That a transaction appends to topics."""
MAX_DELIVERY_BYTES: Final = MAX_CONFIGURED_RECORD_BYTES + 256 * 1024
"""The largest record must fit, as a dead letter."""
ALL_TRANSACTIONS: Final = (1 << 63) - 1
"""As ``await_parts``."""

MAX_TABLE_BYTES: Final = 512 * 1024 * 1024
"""Of the memory that the keys, values and leases of a table take on each replica."""
MAX_LEASE_KEYS: Final = 1000
"""The end of a lease deletes its keys in one batch."""
MAX_LOCK_QUEUE: Final = 10_000
MAX_PENDING_TRANSACTIONS: Final = 10_000

MIN_LEASE_TTL_MS: Final = 100
MAX_TTL_MS: Final = 10 * 366 * 86_400_000
MAX_WAIT_MS: Final = 30_000
MAX_TOKEN: Final = (1 << 63) - 1

SEGMENT_BYTES: Final = 8 * 1024 * 1024
"""The default. Small segments keep the log short, which a replica reads when it starts."""
MIN_COMPACTION_LAG_MS: Final = 300_000
"""The default. Watches can continue, and repeated commands are recognized, within this time."""


def check_key(key: str, what: str = "a key") -> bytes:
    """Return ``key`` in UTF-8. Raises InvalidArgument, as all checks do."""
    encoded = key.encode()
    if not 1 <= len(encoded) <= MAX_KEY_BYTES:
        raise InvalidArgument(f"{what} must have 1 to {MAX_KEY_BYTES} bytes, not {len(encoded)}")
    return encoded


def check_count(count: int, what: str) -> None:
    if count > MAX_OPERATIONS:
        raise InvalidArgument(f"there may be at most {MAX_OPERATIONS} {what}, not {count}")


def check_command(command: pb.Command) -> None:
    if len(command.request_id) > MAX_REQUEST_ID_BYTES:
        raise InvalidArgument(
            f"a request id must have at most {MAX_REQUEST_ID_BYTES} bytes, not "
            f"{len(command.request_id)}"
        )
    match command.WhichOneof("kind"):
        case "transaction":
            _check_transaction(command.transaction)
        case "grant":
            _check_grant(command.grant)
        case "announce":
            _check_lease_value(command.announce.value)
        case None:
            raise InvalidArgument("the command is empty, or needs a newer release of the server")


def _check_transaction(transaction: pb.Transaction) -> None:
    if transaction.fencing_token > MAX_TOKEN:
        raise InvalidArgument(
            f"a fencing token must be 1 to 2^63 - 1, not {transaction.fencing_token}"
        )
    comparisons, changes = transaction.comparisons[:], transaction.changes[:]
    check_count(len(comparisons) + len(transaction.held), "conditions in a transaction")
    for comparison in comparisons:
        check_key(comparison.key)
        if comparison.WhichOneof("expected") is None:
            raise InvalidArgument(f"the comparison of key {comparison.key!r} expects nothing")
    if parts := transaction.parts:
        check_writes(len(changes), parts)
        _check_parts(parts)
    else:
        check_count(len(changes), "changes in a transaction")
    check_changes(changes)
    if transaction.ByteSize() > MAX_COMMAND_BYTES:
        raise InvalidArgument(
            f"the transaction has {transaction.ByteSize()} bytes, and the limit is "
            f"{MAX_COMMAND_BYTES}: split it"
        )


def check_writes(changes: int, parts: Sequence[pb.Part]) -> None:
    check_count(changes + sum(len(part.changes) for part in parts), "changes in a transaction")
    if (records := sum(len(part.records) for part in parts)) > MAX_RECORDS:
        raise InvalidArgument(
            f"there may be at most {MAX_RECORDS} records in a transaction, not {records}"
        )


def check_changes(changes: Iterable[pb.Change]) -> None:
    seen = set()
    for change in changes:
        key = change.key
        check_key(key)
        if key in seen:
            raise InvalidArgument(f"a transaction must change key {key!r} only once")
        seen.add(key)
        if len(change.value) > MAX_VALUE_BYTES:
            raise RecordTooLarge(len(change.value), MAX_VALUE_BYTES)
        if change.ttl_ms or change.lease:
            _check_ttl(change.ttl_ms, 0)
            if change.ttl_ms and change.lease:
                raise InvalidArgument(f"key {key!r} must have a time to live or a lease, not both")
            if not change.HasField("value"):
                raise InvalidArgument(f"the deletion of key {key!r} cannot expire")


def _check_parts(parts: Iterable[pb.Part]) -> None:
    seen = set()
    for part in parts:
        target = f"{part.topic}/{part.partition}"
        if target in seen:
            raise InvalidArgument(f"a transaction must have only one part for {target}")
        seen.add(target)
        if bool(part.changes) == bool(part.records):
            raise InvalidArgument(f"the part for {target} must have either changes or records")
        check_changes(part.changes)
        if any(change.lease for change in part.changes):
            raise InvalidArgument(
                f"a key in table {part.topic!r} cannot have a lease here: a transaction can check "
                "only the leases of its own table"
            )


def _check_grant(grant: pb.Grant) -> None:
    _check_ttl(grant.ttl_ms, MIN_LEASE_TTL_MS)
    _check_lease_value(grant.value)
    if grant.lock:
        check_key(grant.lock, "the name of a lock")


def _check_ttl(ttl_ms: int, lowest_ms: int) -> None:
    if not lowest_ms <= ttl_ms <= MAX_TTL_MS:
        raise InvalidArgument(
            f"a time to live must be {max(lowest_ms, 1) / 1000:g} s to ten years, not "
            f"{ttl_ms / 1000:g} s"
        )


def _check_lease_value(value: str) -> None:
    if (size_bytes := len(value.encode())) > MAX_LEASE_VALUE_BYTES:
        raise InvalidArgument(
            f"the value of a holder must have at most {MAX_LEASE_VALUE_BYTES} bytes, not "
            f"{size_bytes}"
        )


def keeps_leases(commands: Sequence[pb.Command]) -> bool:
    """Whether the commands only renew or revoke leases. Those wait behind no other work."""
    return all(command.renew or command.revoke for command in commands)
