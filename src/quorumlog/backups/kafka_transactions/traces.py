"""What the copy of one log has of Kafka's transactions: its *trace*. This module does no I/O.

The table of transactional ids *decides* each transaction, at a *revision*. Its *targets* are
partitions and consumer groups, which then get its end. Until that, the transaction is open in a
partition, and has *pending* offsets in a group. Its *key* is the same in all these logs: the id of
its producer, and the revision of that producer's previous decision.

A restore removes no batch from before ``oldest_ms``. So a trace needs little of those.
"""

from collections.abc import Set
from typing import Final, NamedTuple

from quorumlog._shared.tables.rows import RESTORED, Row, decode_rows
from quorumlog.backups.cut import Place
from quorumlog.log.format.batch import SPARSE, TRANSACTIONAL, Batch, BatchHeader, Kind
from quorumlog.log.format.transaction_end import Outcome, TransactionEnd, is_transaction_end
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.transaction_keys import ENDING, IDLE, OPEN, PACKED, Ending, Entry
from quorumlog.server.partition.producer_snapshot import AppliedBatch
from quorumlog.server.partition.start_command import StartCommand, repeats_transactions
from quorumlog.server.partition.transaction_state import TransactionState
from quorumlog.server.partition.transaction_values import NO_END
from quorumlog.server.transactions.packs import entries_in
from quorumlog.server.transactions.pending_offsets import PendingCommit, TransactionKey, parse_key

NO_KEY: Final = TransactionKey(0, 0)

_PENDING: Final = keys.KAFKA_PENDING.encode()
_POSITION: Final = keys.POSITION.encode()
_ENTRIES: Final = OPEN.encode(), IDLE.encode()


class Commit(NamedTuple):
    """A batch that makes a transaction take effect in one target.

    Attributes:
        key: ``NO_KEY`` for the transactions whose ends have left the log.
        revision: that of the decision. It is 0 in a group, which does not store it.
        place: the place before the batch.
        first_offset: where the transaction begins in a partition.
    """

    key: TransactionKey
    revision: int
    place: Place
    time_ms: int
    first_offset: int = 0


class Trace:
    """What all targets have in common. By itself, it is the trace of an empty log.

    Attributes:
        commits: in the order of the log. Of those before ``oldest_ms``, it has only the last.
        written: for each transaction, the offset after its last write since ``oldest_ms``.
        reached_revision: the log has a batch that was appended after this decision. So it has all
            writes of the transactions that were committed up to there.
        last_ms: the time of the last batch.
    """

    def __init__(self, oldest_ms: int = 0) -> None:
        self.commits: list[Commit] = []
        self.written: dict[TransactionKey, int] = {}
        self.reached_revision = 0
        self.last_ms = 0
        self._oldest_ms = oldest_ms

    @property
    def open(self) -> list[TransactionKey]:
        """The transactions that have no end yet."""
        return []

    def _note_write(self, key: TransactionKey, header: BatchHeader) -> None:
        if header.timestamp_ms >= self._oldest_ms:
            self.written[key] = header.next_offset

    def _note_commit(self, commit: Commit) -> None:
        if commit.time_ms < self._oldest_ms and commit.key != NO_KEY:
            self.commits.clear()
        self.commits.append(commit)


class PartitionTrace(Trace):
    """The trace of a partition.

    Attributes:
        state: that of a replica which has applied the batches. None: there was no transaction.
    """

    def __init__(self, oldest_ms: int) -> None:
        super().__init__(oldest_ms)
        self.state: TransactionState | None = None
        self._cleaned_to = 0

    @property
    def open(self) -> list[TransactionKey]:
        opened = () if self.state is None else self.state.open.values()
        return [TransactionKey(each.producer_id, each.after_revision) for each in opened]

    @property
    def last_final_commit(self) -> Commit | None:
        """The last commit that cannot be undone: it is old, or its records may have been uploaded,
        or have replaced others in a compaction."""
        final = (
            each
            for each in reversed(self.commits)
            if each.key == NO_KEY
            or each.time_ms < self._oldest_ms
            or each.first_offset < self._cleaned_to
        )
        return next(final, None)

    def add(self, batch: Batch) -> None:
        """Add the next batch. Raises ProtocolError."""
        header = batch.header
        self.last_ms = header.timestamp_ms
        if header.flags & TRANSACTIONAL:
            self._add_records(header)
        elif header.kind is Kind.COMMAND and is_transaction_end(batch.body):
            self._add_end(TransactionEnd.decode(batch.body), header)
        elif header.kind is Kind.COMMAND and repeats_transactions(batch.body):
            self._add_start(StartCommand.decode(batch.body), header)

    def _add_records(self, header: BatchHeader) -> None:
        state = self.state = self.state or TransactionState()
        applied = AppliedBatch(
            header.sequence, header.record_count, header.base_offset, header.timestamp_ms
        )
        state.add_batch(header.producer_id, header.producer_epoch, applied)
        after_revision = state.open[header.producer_id].after_revision
        self._note_write(TransactionKey(header.producer_id, after_revision), header)

    def _add_end(self, end: TransactionEnd, header: BatchHeader) -> None:
        state = self.state = self.state or TransactionState()
        self.reached_revision = max(self.reached_revision, end.revision)
        if end.outcome is Outcome.COMMIT and end.first_offset is not None:
            # Commits arrive in order, so a lower revision means that the table was created again.
            self.reached_revision = end.revision
            opened = state.open.get(end.producer_id)
            key = TransactionKey(end.producer_id, opened.after_revision if opened else 0)
            place = Place(header.index, header.base_offset)
            self._note_commit(
                Commit(key, end.revision, place, header.timestamp_ms, end.first_offset)
            )
        state.add_end(end, header.base_offset, header.timestamp_ms)

    def _add_start(self, command: StartCommand, header: BatchHeader) -> None:
        """Take the state that the command repeats. It shows the ends that the log has lost."""
        seen = {} if self.state is None else self.state.last_ends
        self.state = TransactionState.decode(command.transactions)
        self._cleaned_to = max(
            self._cleaned_to, command.start_offset, command.compaction.compacted_to
        )
        removed = [
            (end.timestamp_ms, end.revision)
            for producer_id, end in self.state.last_ends.items()
            if end.revision > seen.get(producer_id, NO_END).revision
        ]
        if removed:
            time_ms, _ = max(removed)
            revision = max(revision for _, revision in removed)
            self.reached_revision = max(self.reached_revision, revision)
            place = Place(header.index, header.base_offset)
            self._note_commit(Commit(NO_KEY, revision, place, time_ms))


class InGroup(NamedTuple):
    """A transaction in one group. ``scope`` is that of the group in the shared table, or empty."""

    scope: str
    key: TransactionKey


class PendingOffset(NamedTuple):
    """The position that a group gets in ``source`` if the transaction commits."""

    transaction: InGroup
    source: Source
    position: int


class GroupTrace(Trace):
    """The trace of the table of one consumer group, or of the table that many share.

    Attributes:
        pending: by the key of its row.
        ended: the transactions whose pending offsets were deleted, and whether that has set a
            position. If not, it has aborted, was superseded, or has moved away with its group.
    """

    def __init__(self, oldest_ms: int) -> None:
        super().__init__(oldest_ms)
        self.pending: dict[bytes, PendingOffset] = {}
        self.ended: dict[InGroup, bool] = {}
        self._deleted: InGroup | None = None
        self._deleted_revision = 0

    @property
    def open(self) -> list[TransactionKey]:
        return sorted({each.transaction.key for each in self.pending.values()})

    def add_row(self, header: BatchHeader, scope: bytes, key: bytes, row: Row) -> None:
        """Add the next row. Its key is ``scope`` and ``key`` together."""
        if key.startswith(_PENDING):
            self._add_pending(header, scope, key, row)
        elif key.startswith(_POSITION) and row.revision == self._deleted_revision:
            # A commit deletes the pending offset and sets the position in one revision.
            transaction = self._deleted
            if transaction and row.value is not None and not self.ended[transaction]:
                self.ended[transaction] = True
                place = Place(header.index, header.base_offset)
                self._note_commit(Commit(transaction.key, 0, place, header.timestamp_ms))

    def _add_pending(self, header: BatchHeader, scope: bytes, key: bytes, row: Row) -> None:
        parsed = parse_key(key.decode())
        if parsed is None:
            return
        source, transaction_key = parsed
        transaction = InGroup(scope.decode(), transaction_key)
        if row.value is None:
            self.pending.pop(scope + key, None)
            self.ended.setdefault(transaction, False)
            self._deleted, self._deleted_revision = transaction, row.revision
            return
        commit = keys.decode(PendingCommit, row.value)
        position = 0 if commit is None else commit.position
        self.pending[scope + key] = PendingOffset(transaction, source, position)
        self.reached_revision = transaction_key.after_revision
        self._note_write(transaction_key, header)


class Decided(NamedTuple):
    """A commit in the table of transactional ids, with the index and the time of its batch."""

    ending: Ending
    batch_index: int
    time_ms: int


class TableTrace:
    """The trace of the table of transactional ids.

    Attributes:
        commits: by revision. Those from before an earlier restore are left out: it has ended them.
        decided: the transactions whose commit or abort the log has.
        end: no revision in the log is higher.
        forgotten_to: the decisions up to this revision may be missing, because of compaction.
    """

    def __init__(self) -> None:
        self.commits: dict[int, Decided] = {}
        self.decided: set[TransactionKey] = set()
        self.end = 0
        self.forgotten_to = 0
        self._next: dict[bytes, TransactionKey] = {}
        """By transactional id: its open transaction, or else its next one."""
        self._packs: dict[bytes, bytes] = {}
        """The rows with further ids. There can be millions, so they stay compressed."""

    def undecided(self, producer_ids: Set[int]) -> set[TransactionKey]:
        """The open or next transactions of these producers."""
        found = {key for key in self._next.values() if key.producer_id in producer_ids}
        for key, value in self._packs.items():
            for transactional_id, entry in entries_in(key, value, producer_ids):
                if transactional_id not in self._next:
                    found.add(key_of(entry))
        return found

    def add(self, batch: Batch) -> None:
        """Add the next batch. Raises ProtocolError."""
        header = batch.header
        self.end = header.next_offset
        if header.kind is Kind.GAP or header.flags & SPARSE:
            self.forgotten_to = header.next_offset
        for key, row, *_ in decode_rows(batch, 0):
            if key == RESTORED:
                self.commits.clear()
            elif key.startswith(_ENTRIES) and (entry := keys.decode(Entry, row.value)):
                _, _, transactional_id = key.partition(b"/")
                self._next[transactional_id] = key_of(entry)
            elif key.startswith(PACKED.encode()) and row.value is not None:
                self._packs[key] = row.value
            elif key.startswith(ENDING.encode()) and (ending := keys.decode(Ending, row.value)):
                self.decided.add(key_of(ending))
                if ending.is_commit:
                    self.commits[ending.revision] = Decided(
                        ending, header.index, header.timestamp_ms
                    )


def key_of(row: Entry | Ending) -> TransactionKey:
    return TransactionKey(row.producer_id, row.after_revision)
