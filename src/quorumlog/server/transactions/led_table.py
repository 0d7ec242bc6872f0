"""The table of transactional ids while one replica leads it: reads entries, and stores decisions.

A decision is appended in the step that makes it, so the next request sees it. Nothing may rely on
it before :meth:`LedTable.committed` has returned. When the leadership ends, the table undoes what
is not committed, and this object is dropped with all that it derived from the rows.
"""

from collections.abc import Iterator
from typing import Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.rate_limit import RateLimit
from quorumlog._shared.tables.changes import Changes
from quorumlog._shared.tables.clock import deadline_ms
from quorumlog._shared.tables.commands import keep_time
from quorumlog._shared.tables.containers import SortedSet
from quorumlog._shared.tables.replica import TableReplica
from quorumlog.protocol.group_keys import decode, encode
from quorumlog.protocol.names import KAFKA_TRANSACTIONS
from quorumlog.protocol.table_limits import MAX_TABLE_BYTES
from quorumlog.protocol.transaction_keys import ENDING, IDLE, ONGOING, OPEN, Ending, Entry
from quorumlog.server.groups.control import rows_in_pages, rows_of, value_of
from quorumlog.server.transactions import limits, rules
from quorumlog.server.transactions.deliveries import Deliveries, Send
from quorumlog.server.transactions.packs import Packer, packed_entry
from quorumlog.server.transactions.rules import Cause, Decision, TransactionRefused

_log = get_logger(__name__)

_FORGOTTEN_PER_WRITE: Final = 500
_WARNING_INTERVAL_S: Final = 10.0


class LedTable:
    """One leadership of the table. Create it while ``replica`` leads.

    Attributes:
        open: the entries of the open transactions, by their transactional ids.
        written_ms: when it has last appended rows, by the clock of the table.
    """

    def __init__(self, replica: TableReplica, send: Send) -> None:
        self.replica = replica
        self.open: dict[str, Entry] = {}
        self.deliveries = Deliveries(send, self.committed)
        self.written_ms = 0
        self._courier = replica.courier  # each leadership has its own
        self._deadlines: SortedSet[tuple[int, bytes]] = SortedSet()
        self._packer = Packer()
        self._warnings = RateLimit(_WARNING_INTERVAL_S)
        for key, row in rows_of(replica.state, OPEN):
            entry = decode(Entry, row.value)
            if entry is not None:
                self._index(key.removeprefix(OPEN), entry)
        endings = (decode(Ending, row.value) for _, row in rows_of(replica.state, ENDING))
        for ending in sorted(filter(None, endings), key=lambda ending: ending.revision):
            self.deliveries.add(ending)

    @property
    def is_current(self) -> bool:
        replica = self.replica
        return 0 < replica.term == replica.log.term and replica.courier is self._courier

    @property
    def restored_revision(self) -> int:
        return self.replica.state.skipped.stop

    # -- reading -------------------------------------------------------------------------------

    def entry(self, transactional_id: str) -> Entry | None:
        if transactional_id in self.open:
            return self.open[transactional_id]
        value = value_of(self.replica.state, IDLE + transactional_id)
        if value is None:
            return packed_entry(self.replica.state, transactional_id, self.replica.now_ms())
        return decode(Entry, value)

    def entries(self) -> Iterator[tuple[str, Entry]]:
        """The ids with their entries, except the packed ones, which no response could hold. The
        table may change between two of them, and an id whose state changes meanwhile may be
        missing."""
        were_open = self.open.copy()
        yield from were_open.items()
        for key, row in rows_in_pages(self.replica.state, IDLE):
            transactional_id = key.removeprefix(IDLE)
            entry = decode(Entry, row.value)
            if entry is not None and transactional_id not in were_open:
                yield transactional_id, entry

    def revision_of(self, transactional_id: str) -> int:
        """The revision on which an answer about the id rests."""
        state = self.replica.state
        prefix = OPEN if transactional_id in self.open else IDLE
        row = state.rows.get((prefix + transactional_id).encode())
        return state.end if row is None else row.revision

    def next_deadline(self) -> tuple[int, str] | None:
        """When the next transaction times out, and its transactional id."""
        first = self._deadlines.first()
        if first is None:
            return None
        due_ms, encoded_id = first
        return due_ms, encoded_id.decode()

    async def committed(self, revision: int) -> None:
        """Wait until ``revision`` is committed. Raises NotLeader and OutcomeUnknown."""
        if self.is_current and self.replica.committed_end < revision:
            await self.replica.committed()
        if not self.is_current:
            raise self.replica.log.not_leader()

    async def confirmed(self, revision: int) -> None:
        """As :meth:`committed`, for an answer that has appended nothing. A deposed leader that does
        not know of its successor would give it from an old state."""
        await self.replica.log.confirm()
        await self.committed(revision)

    # -- writing -------------------------------------------------------------------------------

    def check_room(self, transactional_id: str, before: Entry | None, after: Entry) -> None:
        """Raise TransactionRefused if a new id or transaction, or a further target, does not fit.
        An end always does."""
        size_bytes = self.replica.state.size_bytes
        if before is None and size_bytes > limits.ROOM_FOR_NEW_IDS_BYTES:
            may_pass = self._packer.is_due(self.replica.state, self.replica.now_ms())
            limit = f"{limits.ROOM_FOR_NEW_IDS_BYTES} bytes of transactional ids"
            raise self._full(Cause.BUSY if may_pass else Cause.LIMIT, limit)
        is_open = transactional_id in self.open
        has_row = is_open or (IDLE + transactional_id).encode() in self.replica.state.rows
        # A packed id gets a row again, and a recovery of Flink can do that to millions.
        if size_bytes > MAX_TABLE_BYTES and (after.state == ONGOING or not has_row):
            raise self._full(Cause.BUSY, f"{MAX_TABLE_BYTES} bytes")
        if after.state != ONGOING or is_open:
            return
        if len(self.open) + self.deliveries.count >= limits.MAX_UNFINISHED:
            raise self._full(Cause.BUSY, f"{limits.MAX_UNFINISHED} unfinished transactions")
        undelivered = sum(bool(each.awaited) for each in self.deliveries.of(transactional_id))
        if undelivered >= limits.MAX_UNDELIVERED_PER_ID:
            raise TransactionRefused(
                Cause.BUSY,
                f"{undelivered} transactions of {transactional_id!r} have not reached all their "
                "partitions and groups: check that those have leaders",
            )

    def store(self, transactional_id: str, decision: Decision) -> None:
        """Append a decision whose context had the next revision. Raises the errors of the log."""
        entry, ending = decision
        changes = self.replica.new_changes()
        changes.begin()
        key, other_key = ((prefix + transactional_id).encode() for prefix in (OPEN, IDLE))
        if entry.state == ONGOING:
            changes.write(key, encode(entry))
            keep_time(changes, rules.deadline_of(entry, self.restored_revision))
        else:
            key, other_key = other_key, key
            expires_at_ms = deadline_ms(changes.now_ms, limits.ID_EXPIRY_MS)
            changes.write(key, encode(entry), expires_at_ms=expires_at_ms)
        if other_key in changes.state.rows:
            changes.write(other_key, None)
        if ending is not None:
            changes.write(_ending_key(ending.revision), encode(ending))
        # An open transaction holds back retention, so a full disk must not refuse its end.
        is_end = transactional_id in self.open and entry.state != ONGOING
        self._append(changes, uses_reserve=is_end)
        self._index(transactional_id, entry)
        if ending is not None:
            self.deliveries.add(ending)

    def forget_delivered(self) -> None:
        changes = self.replica.new_changes()
        changes.begin()
        self._append(changes, uses_reserve=True)

    def pack(self) -> bool:
        """Pack some idle ids if the table is large. Returns whether there may be more."""
        replica = self.replica
        if not self._packer.is_due(replica.state, replica.now_ms()):
            return False
        changes = replica.new_changes()
        packer, self._packer = self._packer, Packer()  # begins again if the log refuses the batch
        packer.pack(changes)
        replica.append(changes)
        self._packer = packer
        return True

    def _append(self, changes: Changes, *, uses_reserve: bool) -> None:
        """Each write also deletes the delivered endings. So a busy table needs none for that."""
        finished = self.deliveries.finished
        for revision in finished[:_FORGOTTEN_PER_WRITE]:
            changes.write(_ending_key(revision), None)
        self.replica.append(changes, uses_reserve=uses_reserve)
        del finished[:_FORGOTTEN_PER_WRITE]
        self.written_ms = changes.now_ms

    def _index(self, transactional_id: str, entry: Entry) -> None:
        restored = self.restored_revision
        encoded_id = transactional_id.encode()
        before = self.open.pop(transactional_id, None)
        if before is not None:
            self._deadlines.remove((rules.deadline_of(before, restored), encoded_id))
        if entry.state == ONGOING:
            self.open[transactional_id] = entry
            self._deadlines.add((rules.deadline_of(entry, restored), encoded_id))

    def _full(self, cause: Cause, limit: str) -> TransactionRefused:
        # Kafka's clients get only a code.
        if self._warnings.allows(self.replica.now_ms() / 1000):
            _log.warning("kafka_transactions_full", table=KAFKA_TRANSACTIONS, limit=limit)
        return TransactionRefused(cause, f"table {KAFKA_TRANSACTIONS!r} has its limit of {limit}")


def _ending_key(revision: int) -> bytes:
    return f"{ENDING}{revision}".encode()
