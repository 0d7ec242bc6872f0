"""Transactions: conditions on one table, and writes to any tables and topics.

A transaction is built in the client, and sent as one command to the leader of its table. That
leader checks the conditions and commits. Writes to other tables and to topics are the parts of
the transaction, one for each partition. They are committed in the table's log too, and the leader
delivers them afterwards. The command has a request id, so repeating it has no second effect.
"""

import uuid
from collections.abc import Awaitable, Callable, Iterable, Mapping
from datetime import datetime
from typing import Any, Final, Generic, Protocol, Self, TypeVar

from quorumlog._base.runtime import checks
from quorumlog._base.runtime.background_loop import BackgroundLoop
from quorumlog._base.scalars import as_bytes
from quorumlog.coordination import arguments
from quorumlog.coordination.arguments import HasId, Values
from quorumlog.coordination.models import Committed, V
from quorumlog.coordination.ports import AcquiredLock, TablePort
from quorumlog.errors import (
    ComparisonFailed,
    FailedComparison,
    InvalidArgument,
    LockLost,
    NotFound,
    OutcomeUnknown,
    QuorumlogError,
    StaleFencingToken,
)
from quorumlog.log.format.records import encode_fields
from quorumlog.protocol import table_limits as limits
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.doubt import Doubt
from quorumlog.protocol.partitioning import partition_of_key
from quorumlog.tracing import hooks

W = TypeVar("W")

_RECORDS_TAG: Final = bytes([pb.Part.RECORDS_FIELD_NUMBER << 3 | 2])
"""A record has the same encoding in a part as in a batch, except for this first byte."""


class AnyTable(Protocol[W]):
    """A table for asyncio or for threads."""

    @property
    def _port(self) -> TablePort: ...

    @property
    def _values(self) -> Values[W]: ...


class TransactionBuilder(Generic[V]):
    """Collects conditions and writes. The methods return the transaction, for chaining."""

    def __init__(self, port: TablePort, values: Values[V], fencing_token: int | None) -> None:
        self._port = port
        self._values = values
        self._command = pb.Command(request_id=uuid.uuid4().bytes)
        self._own = self._command.transaction
        self._own.SetInParent()
        self._lock: AcquiredLock | None = None
        """The lock whose token this has, if this client has acquired it."""
        if fencing_token is not None:
            self._own.fencing_token = checks.number("fencing_token", fencing_token)
            self._lock = port.held_locks.get(self._own.fencing_token)
        self._tables: dict[str, tuple[TablePort, list[pb.Change]]] = {}
        """By the name of another table: its port, and the changes to it."""
        self._records: dict[str, list[tuple[int | None, bytes | None, bytes]]] = {}
        """By topic: partition, key, and the encoded record without its tag."""
        self._outgoing = hooks.tracer.outgoing()
        self._is_sent = False
        self._doubt = Doubt()
        """Whether an attempt may have taken effect, over all calls of ``commit``."""
        self._committed: pb.Result | None = None

    def _untraced(self) -> Self:
        # For other parts of quorumlog that have spans of their own for the records. The
        # documentation lists only methods with a docstring.
        self._outgoing = hooks.NO_OUTGOING
        return self

    def if_revision(self, key: str, revision: int) -> Self:
        """Require that the last change of ``key`` has this revision. 0: the key does not exist."""
        if revision is None:
            raise InvalidArgument(
                "a revision cannot be None: write 0 for a key that must be absent, as in "
                "`entry.revision if entry else 0`, or omit `if_revision` for no condition"
            )
        return self._compare(key, revision=checks.number("a revision", revision, 0))

    def if_absent(self, key: str) -> Self:
        """Require that ``key`` does not exist."""
        return self._compare(key, present=False)

    def if_present(self, key: str) -> Self:
        """Require that ``key`` exists."""
        return self._compare(key, present=True)

    def if_value(self, key: str, value: V) -> Self:
        """Require that ``key`` has this value. The encoded bytes are compared."""
        return self._compare(key, value=self._values.encode(value))

    def if_held(self, held: HasId | int) -> Self:
        """Require that a lock or a lease of this table is still held."""
        self._check_not_sent()
        self._own.held.append(arguments.lease_id(held, self._port.name))
        return self

    def _compare(self, key: str, **expected: Any) -> Self:
        self._check_not_sent()
        self._own.comparisons.add(key=arguments.checked_key(key), **expected)
        return self

    def put(
        self, key: str, value: V, *, ttl_s: float | None = None, lease: HasId | int | None = None
    ) -> Self:
        """Set ``key`` in this table. The arguments are those of the table's ``put``."""
        change = _put(key, self._values.encode(value), ttl_s)
        if lease is not None:
            change.lease = arguments.lease_id(lease, self._port.name)
        return self._change(self._port, change)

    def delete(self, key: str) -> Self:
        """Delete ``key`` from this table, if it exists."""
        return self._change(self._port, pb.Change(key=arguments.checked_key(key)))

    def put_in(self, table: AnyTable[W], key: str, value: W, *, ttl_s: float | None = None) -> Self:
        """Set ``key`` in another table of the same client."""
        port = self._port_of(table)
        return self._change(port, _put(key, table._values.encode(value), ttl_s))

    def delete_in(self, table: AnyTable[Any], key: str) -> Self:
        """Delete ``key`` from another table of the same client, if it exists."""
        return self._change(self._port_of(table), pb.Change(key=arguments.checked_key(key)))

    def _port_of(self, table: AnyTable[Any]) -> TablePort:
        if not (hasattr(table, "_port") and hasattr(table, "_values")):
            raise checks.wrong_type("table", "what `client.table(name)` returns", table)
        if table._port.owner is not self._port.owner:
            raise InvalidArgument(
                f"table {table._port.name!r} belongs to another client: get all tables of a "
                "transaction from one client"
            )
        return table._port

    def _change(self, port: TablePort, change: pb.Change) -> Self:
        self._check_not_sent()
        if port.name == self._port.name:
            self._own.changes.append(change)
        else:
            _, changes = self._tables.setdefault(port.name, (port, []))
            changes.append(change)
        return self

    def append(
        self,
        topic: str,
        value: bytes | None,
        *,
        key: bytes | str | None = None,
        headers: Mapping[str, bytes | str] | None = None,
        partition: int | None = None,
        timestamp: datetime | int | None = None,
    ) -> Self:
        """Append a record to a topic, which must exist.

        Args:
            partition: None: the partition of ``key``. All records without a key go to one.
            timestamp: the time of the event, as in ``Producer.send``.
        """
        self._check_not_sent()
        if headers is not None and not isinstance(headers, Mapping):
            raise checks.wrong_type("headers", "a dict", headers)
        if key is not None and type(key) is not bytes:
            key = as_bytes("the key of a record", key)
        if value is not None and type(value) is not bytes:
            value = arguments.raw("the value of a record", value)
        if partition is not None:
            partition = checks.number("partition", partition, 0, (1 << 32) - 1)
        topic = checks.text("topic", topic)
        headers = self._outgoing.create(topic, headers)
        encoded = encode_fields(value, key, headers, limits.MAX_COMMAND_BYTES, timestamp)
        self._records.setdefault(topic, []).append((partition, key, encoded[1:]))
        return self

    def _append_encoded(
        self, topic: str, records: Iterable[tuple[int | None, bytes | None, bytes]]
    ) -> Self:
        # For imports of files: the partition, the key and the result of `encode_record`.
        own = self._records.setdefault(topic, [])
        own += ((partition, key, encoded[1:]) for partition, key, encoded in records)
        return self

    def _check_not_sent(self) -> None:
        if self._is_sent:
            raise InvalidArgument("a transaction cannot be changed after `commit`: begin a new one")

    async def _commit(self) -> Committed:
        with self._outgoing.send():
            return await self._commit_all()

    async def _commit_all(self) -> Committed:
        result = await self._decide()
        if result.has_pending_parts:
            return Committed(result.revision, await self._is_delivered(result.revision))
        return Committed(result.revision)

    async def _decide(self) -> pb.Result:
        """Commit, without waiting for parts that are delayed. The outbox calls this too."""
        self._is_sent = True
        lock = self._lock
        result = self._committed or await (self._write_under(lock) if lock else self._write())
        if result.failed:
            # The leader would repeat this result for the same id.
            self._command.request_id = uuid.uuid4().bytes
            comparisons = self._own.comparisons
            raise ComparisonFailed([_failed(comparisons[f.number], f) for f in result.failed])
        self._committed = result
        return result

    async def _write_under(self, lock: AcquiredLock) -> pb.Result:
        """Write only while ``lock`` is held. The token alone stops a former holder only after its
        successor's first write, and the successor may have read the key before that."""
        if lock._port.name == self._port.name:
            return await self._write_if_held(lock.id)
        # An earlier attempt may have taken effect, and only the write can tell.
        if not self._doubt.exists and not await lock._is_still_held():
            raise _stale(lock.id)
        result = await self._write()
        if not result.failed and not lock.is_valid:
            self._committed = result
            raise OutcomeUnknown(
                f"the lock with token {lock.id} was lost during a write to table "
                f"{self._port.name!r}. The write was applied, but the next holder may have read "
                "the old value and may overwrite the new one: acquire the lock again, and read it"
            )
        return result

    async def _write_if_held(self, token: int) -> pb.Result:
        if token in self._own.held:
            return await self._write()
        self._own.held.append(token)
        try:
            return await self._write()
        except LockLost as error:
            if error.lease != token:
                raise
            raise _stale(token) from None
        finally:
            self._own.held.remove(token)

    def _write(self) -> Awaitable[pb.Result]:
        if self._tables or self._records:
            return self._write_with_parts()
        return self._port.write(self._command, self._doubt)

    async def _write_with_parts(self) -> pb.Result:
        with self._doubt:
            try:
                return await self._send(is_cached=True)
            except NotFound:
                if not self._own.parts:
                    raise
                # The client may know a target that was deleted since, or created again.
                return await self._send(is_cached=False)

    async def _send(self, *, is_cached: bool) -> pb.Result:
        parts = await self._parts(is_cached)
        del self._own.parts[:]
        self._own.parts.extend(parts)
        return await self._port.write(self._command, self._doubt)

    async def _parts(self, is_cached: bool) -> list[pb.Part]:
        """The writes to other tables and to topics, as one part for each partition."""
        parts = {
            (name, 0): pb.Part(
                topic=name, topic_id=await port.open(is_cached=is_cached), changes=changes
            )
            for name, (port, changes) in self._tables.items()
        }
        for topic, records in self._records.items():
            topic_id, partitions = await self._port.topic(topic, is_cached=is_cached)
            choose: Callable[[bytes, int], int] = partition_of_key
            if partitions > 1 and any(at is None and key is not None for at, key, _ in records):
                choose = await self._port.partitioner(topic, (topic_id, partitions))
            bodies: dict[int, list[bytes]] = {}
            # By the request id, so that a repetition chooses the same partition.
            without_key = partition_of_key(self._command.request_id, partitions)
            for partition, key, encoded in records:
                if partition is None:
                    partition = without_key if key is None else choose(key, partitions)
                bodies.setdefault(partition, []).append(encoded)
            for partition, body in bodies.items():
                part = pb.Part(topic=topic, partition=partition, topic_id=topic_id)
                part = parts.setdefault((topic, partition), part)
                part.MergeFromString(_RECORDS_TAG + _RECORDS_TAG.join(body))
        return list(parts.values())

    async def _is_delivered(self, revision: int) -> bool:
        """Wait for the parts of the committed transaction. Returns whether all have arrived."""
        port = self._port
        deadline_s = port.now_s() + port.timeout_s
        try:
            while (await port.write(pb.Command(await_parts=revision))).has_pending_parts:
                if port.now_s() >= deadline_s:
                    return False
        except QuorumlogError:
            return False  # an error would suggest that the transaction is not committed
        return True


class AsyncTransaction(TransactionBuilder[V]):
    """A transaction of :meth:`AsyncTable.transaction`. Nothing happens before ``commit``."""

    async def commit(self) -> Committed:
        """Check all conditions, and then carry out all writes, or none.

        Returns when the writes can be read in all tables and topics.

        Raises:
            ComparisonFailed: lists all comparisons that are not met. Nothing was changed.
            LockLost, LeaseEnded, StaleFencingToken, TableFull, UnknownTopic, InvalidArgument:
                nothing was changed.
            OutcomeUnknown: an attempt got no result. Call ``commit`` again soon to find out: the
                transaction takes effect once.
        """
        return await self._commit()


class Transaction(TransactionBuilder[V]):
    """A transaction of :meth:`Table.transaction`. Nothing happens before ``commit``."""

    def __init__(
        self,
        port: TablePort,
        values: Values[V],
        fencing_token: int | None,
        background: BackgroundLoop,
    ) -> None:
        """Use ``table.transaction``."""
        super().__init__(port, values, fencing_token)
        self._background = background

    def commit(self) -> Committed:
        """Check all conditions, and then carry out all writes, or none.

        Returns when the writes can be read in all tables and topics.

        Raises:
            ComparisonFailed: lists all comparisons that are not met. Nothing was changed.
            LockLost, LeaseEnded, StaleFencingToken, TableFull, UnknownTopic, InvalidArgument:
                nothing was changed.
            OutcomeUnknown: an attempt got no result. Call ``commit`` again soon to find out: the
                transaction takes effect once.
        """
        return self._background.run_direct(self._commit())


def _stale(token: int) -> StaleFencingToken:
    error = StaleFencingToken(token, token + 1)  # the lowest token that a successor can have
    error.args = (
        f"fencing token {token} is stale, because its lock has ended. Stop writing, and acquire "
        "the lock again to get a newer token",
    )
    return error


def _put(key: str, value: bytes, ttl_s: float | None) -> pb.Change:
    ttl_ms = None if ttl_s is None else arguments.ttl_ms(ttl_s)
    return pb.Change(key=arguments.checked_key(key), value=value, ttl_ms=ttl_ms)


def _failed(comparison: pb.Comparison, failed: pb.FailedComparison) -> FailedComparison:
    kind = comparison.WhichOneof("expected")
    expected: int | str
    if kind == "revision":
        expected = comparison.revision or "absent"
    elif kind == "value":
        expected = "value"
    else:
        expected = "present" if comparison.present else "absent"
    return FailedComparison(comparison.key, expected, failed.revision or None)
